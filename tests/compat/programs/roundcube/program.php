<?php
define('INSTALL_PATH', getcwd() . '/');
require INSTALL_PATH . 'program/include/clisetup.php';

function show($value)
{
    echo json_encode($value), "\n";
}

$db = rcube::get_instance()->get_dbh();
$user = rcube_user::create($argv[1], 'localhost') or exit(1);
show([$user->ID, $user->save_prefs(['timezone' => 'Europe/Paris'], true), $user->list_emails()]);

$book = new rcube_contacts($db, $user->ID);
$ids = array_map(fn ($name) => $book->insert(['name' => $name, 'email' => ['shop@example.com']]), ['Zoë', 'Zack', 'Carl']);
show([$ids, $book->update($ids[0], ['name' => 'Zoë Ray']), $book->delete([$ids[1]])]);
show($book->add_to_group($book->create_group('Friends')['id'], $ids));
show(array_column($book->search('name', 'z')->records, 'name'));

foreach (['first', 'second'] as $value) {
    $cache = rcube_cache::factory('db', $user->ID, 'test', 600);
    show($cache->get('key'));
    $cache->set('key', $value);
    $cache->close();
}

// As in bin/deluser.sh, which relies on ON DELETE CASCADE.
show($db->affected_rows($db->query("DELETE FROM users WHERE username = 'ann' AND user_id <> ?", $user->ID)));
rcmail_utils::db_clean(7);
rcmail_utils::db_update(INSTALL_PATH . 'SQL', 'roundcube');
