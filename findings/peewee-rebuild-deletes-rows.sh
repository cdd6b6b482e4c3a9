#!/bin/sh
# peewee 4.5.3, with playhouse.migrate.
#
# add_not_null() rebuilds the table without its triggers and its STRICT option. If foreign keys are enabled, DROP TABLE
# also triggers ON DELETE CASCADE, unless the migration runs inside migration_context().
#
# Observed:
#   alone: 0 of 1 posts, 0 of 1 triggers, strict = 0
#   migration_context: 1 of 1 posts, 0 of 1 triggers, strict = 0
set -eu
folder=$(mktemp -d)
trap 'rm -rf "$folder"' EXIT
cd "$folder"
python3 -m venv venv
venv/bin/pip install -q --disable-pip-version-check peewee==4.5.3
venv/bin/python - <<'PYTHON'
from contextlib import nullcontext

from peewee import SqliteDatabase
from playhouse.migrate import SqliteMigrator, migrate

results = []
for name in "alone", "migration_context":
    db = SqliteDatabase(f"{name}.db", pragmas={"foreign_keys": 1})
    db.connection().executescript("""
        CREATE TABLE users(id INTEGER PRIMARY KEY, age INTEGER) STRICT;
        CREATE TABLE posts(user INTEGER REFERENCES users ON DELETE CASCADE);
        CREATE TRIGGER keep BEFORE UPDATE ON users BEGIN SELECT RAISE(ABORT, 'read-only'); END;
        INSERT INTO users VALUES(1, 30);
        INSERT INTO posts VALUES(1);
    """)
    migrator = SqliteMigrator(db)
    with migrator.migration_context() if name == "migration_context" else nullcontext():
        migrate(migrator.add_not_null("users", "age"))
    results.append(db.execute_sql("""
        SELECT (SELECT count(*) FROM posts), (SELECT count(*) FROM sqlite_schema WHERE type = 'trigger'), strict
        FROM pragma_table_list('users')
    """).fetchone())
    print("{}: {} of 1 posts, {} of 1 triggers, strict = {}".format(name, *results[-1]))
assert results == [(0, 0, 0), (1, 0, 0)], "the behaviour has changed"
PYTHON
