#!/bin/sh
# SQLite 3.54.1, via apsw.
#
# `DROP COLUMN` fails if a trigger uses the column, and is rolled back. Inside a transaction, the connection keeps the
# altered schema in memory. Every statement that fires the trigger then fails, although the column exists, until
# another statement happens to reload the schema. In autocommit mode, the trigger keeps working.
#
# Observed:
#   autocommit: ['ok', 'ok', 'ok', 'ok']
#   transaction: ['no such column: old.b', 'no such column: old.b', 'ok', 'ok']
set -eu
folder=$(mktemp -d)
trap 'rm -rf "$folder"' EXIT
python3 -m venv "$folder"
"$folder/bin/pip" install --quiet --disable-pip-version-check apsw==3.54.1.0
"$folder/bin/python" - <<'PYTHON'
import apsw


def outcome(connection, sql):
    try:
        connection.execute(sql).fetchall()
        return "ok"
    except apsw.SQLError as error:
        return str(error).removeprefix("SQLError: ")


print("SQLite", apsw.sqlite_lib_version())
missing = "no such column: old.b"
for mode, expected in [("autocommit", ["ok"] * 4), ("transaction", [missing, missing, "ok", "ok"])]:
    connection = apsw.Connection(":memory:")
    connection.execute("""
        CREATE TABLE t(a, b);
        CREATE TABLE deleted(b);
        CREATE TRIGGER audit AFTER DELETE ON t BEGIN INSERT INTO deleted VALUES(old.b); END;
    """)
    if mode == "transaction":
        connection.execute("BEGIN")
    assert outcome(connection, "ALTER TABLE t DROP COLUMN b").startswith("error in trigger audit")
    seen = [outcome(connection, sql) for sql in ["DELETE FROM t", "DELETE FROM t", "SELECT b FROM t", "DELETE FROM t"]]
    print(f"{mode}: {seen}")
    assert seen == expected, "the behaviour has changed"
PYTHON
