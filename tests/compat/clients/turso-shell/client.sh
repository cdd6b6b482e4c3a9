# The Turso shell (libsql-shell-go): bash client.sh URL
set -eu
url=$1
says() { # says INPUT PATTERN: the output, as one line, must match the pattern
  local said
  said=$(libsql-shell "$url" --exec "$1" 2>&1 | tr -s ' \n' ' ' | sed 's/^ //; s/ $//')
  [[ $said == $2 ]] || { echo "$1: expected $2, found $said"; exit 1; }
}

cat >birds.sql <<'SQL'
CREATE TABLE birds(id INTEGER PRIMARY KEY, name TEXT);
CREATE UNIQUE INDEX names ON birds(name);
BEGIN; INSERT INTO birds(name) VALUES('wren'), ('tern'); COMMIT;
BEGIN; DELETE FROM birds; ROLLBACK;
SQL
says '.read birds.sql' ''
says 'SELECT * FROM birds ORDER BY id' 'ID NAME 1 wren 2 tern'
says "INSERT INTO birds(name) VALUES('wren')" '*UNIQUE constraint failed: birds.name*'
says .tables birds
says '.indexes birds' names
says .schema '*CREATE TABLE birds(id INTEGER PRIMARY KEY, name TEXT);*'
# Known limitation (see docs/getting-started/clients.md): d3b does not serve dumps to this shell, and must suggest an
# alternative.
says .dump '*d3bctl dump*'
says 'DROP TABLE birds' ''
