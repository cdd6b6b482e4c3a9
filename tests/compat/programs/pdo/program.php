<?php
$db = new PDO("sqlite:$argv[1]");
$db->exec('CREATE TABLE notes(id INTEGER PRIMARY KEY, body TEXT UNIQUE, data BLOB)');
$insert = $db->prepare('INSERT INTO notes(body, data) VALUES(:body, :data)');
$insert->bindValue(':data', "\0\xff", PDO::PARAM_LOB);
foreach (['café' => 'commit', 'discarded' => 'rollBack', 'tea' => 'commit'] as $body => $end) {
    $db->beginTransaction();
    $insert->bindValue(':body', $body);
    $insert->execute();
    var_dump($db->lastInsertId(), $insert->rowCount());
    $db->$end();
}
try {
    $insert->execute();
} catch (PDOException $error) {
    var_dump($error->errorInfo);
}
$db->sqliteCreateFunction('shout', 'strtoupper', 1);
$db->sqliteCreateAggregate('letters', fn($sum, $row, $text) => $sum + strlen($text), fn($sum, $rows) => $sum, 1);
foreach ($db->query('SELECT id FROM notes') as [$id]) {
    var_dump($db->exec("UPDATE notes SET body = shout(body) WHERE id = $id"));
}
var_dump($db->query('SELECT letters(body) FROM notes')->fetchColumn());
$rows = $db->query('SELECT * FROM notes ORDER BY id');
var_dump($rows->getColumnMeta(1), $rows->fetchAll(PDO::FETCH_ASSOC));
