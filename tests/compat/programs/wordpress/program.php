<?php
require 'wp-load.php';
require 'wp-admin/includes/upgrade.php';
wp_set_current_user(1);

function show($value)
{
    global $wpdb;
    echo json_encode($value), $wpdb->last_error, "\n";
}

foreach ([1, 2, 3] as $number) {
    $id = wp_insert_post([
        'post_title' => "Café $number", 'post_content' => 'Marmalade 🍊', 'post_status' => 'publish',
        'post_date' => "2020-0$number-15 12:00:00", 'tags_input' => ['jam', "tag$number"], 'meta_input' => ['price' => 5 * $number],
    ]);
    show(wp_insert_comment(['comment_post_ID' => $id, 'comment_content' => 'Bitter']));
}
show(wp_update_post(['ID' => $id, 'post_content' => 'More marmalade']));
show(wp_delete_post($id - 1, true)->post_title);
foreach ([
    ['s' => 'marmalade', 'posts_per_page' => 1],
    ['tag' => 'jam', 'year' => 2020, 'monthnum' => 3],
    ['meta_key' => 'price', 'meta_value' => 7, 'meta_compare' => '>', 'meta_type' => 'NUMERIC'],
    ['meta_key' => 'price', 'meta_value' => '^5', 'meta_compare' => 'REGEXP'],
    ['post_name__in' => ['cafe-3', 'cafe-1'], 'orderby' => 'post_name__in'],
] as $arguments) {
    $query = new WP_Query($arguments);
    show([$query->found_posts, wp_list_pluck($query->posts, 'post_title')]);
}
show(wp_get_archives(['echo' => false]));

// Plugins create and change their tables like this. The second call rebuilds the table.
show(dbDelta("CREATE TABLE wp_jars (\nid bigint NOT NULL AUTO_INCREMENT,\nname varchar(20),\nPRIMARY KEY  (id)\n)"));
show([$wpdb->insert('wp_jars', ['name' => 'small']), $wpdb->insert_id]);
show(dbDelta("CREATE TABLE wp_jars (\nid bigint NOT NULL AUTO_INCREMENT,\nname text,\nsize int DEFAULT 1,\nPRIMARY KEY  (id)\n)"));
show($wpdb->query("INSERT INTO wp_jars(id, name) VALUES(1, 'big') ON DUPLICATE KEY UPDATE size = size + 1"));
show($wpdb->get_results('CHECK TABLE wp_jars'));
show($wpdb->get_results('OPTIMIZE TABLE wp_posts'));
