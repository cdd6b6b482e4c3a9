#!/bin/sh
# dbmate 2.36.0, from npm, with SQLite.
#
# dbmate parses a file with two `migrate:up` sections, and runs each in a transaction that also records the file's version. The
# second one therefore fails and is rolled back. The version stays recorded, so the next run succeeds without it.
#
# Observed:
#   UNIQUE constraint failed: schema_migrations.version
#   tables after a second, successful run: first, schema_migrations
set -eu
folder=$(mktemp -d)
trap 'rm -rf "$folder"' EXIT
cd "$folder"
npm install --silent --ignore-scripts --prefix . dbmate@2.36.0
mkdir migrations
for table in first second; do
    printf -- '-- migrate:up\nCREATE TABLE %s(x);\n-- migrate:down\nDROP TABLE %s;\n' $table $table
done >migrations/20260101120000_tables.sql
up() { node_modules/.bin/dbmate --migrations-dir migrations --url sqlite:app.db --no-dump-schema up; }
up 2>&1 | grep -o 'UNIQUE constraint failed: schema_migrations.version'
up
python3 - <<'PYTHON'
import sqlite3

tables = [name for (name,) in sqlite3.connect("app.db").execute("SELECT name FROM sqlite_master WHERE type = 'table' ORDER BY 1")]
print("tables after a second, successful run:", ", ".join(tables))
assert tables == ["first", "schema_migrations"], "the behaviour has changed"
PYTHON
