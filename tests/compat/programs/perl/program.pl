use strict;
use warnings;
use DBI;
use Digest::SHA 'sha256';

my $db = DBI->connect("dbi:SQLite:dbname=$ARGV[0]", '', '', { RaiseError => 1 });
$db->do('CREATE TABLE files(id INTEGER PRIMARY KEY, name TEXT UNIQUE, digest BLOB)');
$db->do('INSERT INTO files(name, digest) VALUES(?, ?)', undef, $_, sha256($_)) for "caf\xe9", "caf\xe8", 'plain';
$db->do('INSERT INTO files(name, digest) VALUES(' . $db->quote("l'\xe9t\xe9") . ", ?) -- \xe9", undef, 'quoted');
print $db->selectrow_array('SELECT id FROM files WHERE name = ' . $db->quote("caf\xe8")), "\n";

# Another connection renames a column.
$db->do('CREATE TABLE renamed AS SELECT 1 AS old');
DBI->connect("dbi:SQLite:dbname=$ARGV[0]")->do('ALTER TABLE renamed RENAME old TO new');
my $query = $db->prepare("SELECT * FROM renamed WHERE '\xe9' != ''");
$query->execute;
print keys %{ $query->fetchrow_hashref }, "\n";
$query->finish;
print unpack('H*', $_), "\n" for sort keys %{ $db->selectrow_hashref("SELECT *, '\xe9' FROM files") };

# A value that is read and written back must not change.
$db->begin_work;
for my $row (@{ $db->selectall_arrayref('SELECT name, digest FROM files') }) {
    print $db->do('UPDATE files SET name = ? WHERE digest = ?', undef, @$row), "\n";
}
$db->commit;
for my $row (@{ $db->selectall_arrayref('SELECT name, digest, typeof(digest) FROM files ORDER BY name') }) {
    print join(' ', map { unpack 'H*', $_ } @$row), "\n";
}
