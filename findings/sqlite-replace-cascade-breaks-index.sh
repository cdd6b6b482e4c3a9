#!/bin/sh
# SQLite 3.54.1 and 3.55.0, via apsw.
#
# UPDATE OR REPLACE deletes the conflicting row, which can cascade to a trigger. If that trigger changes the row being updated, the
# UPDATE writes the old value back, but leaves the trigger's value in the index. No error is raised.
#
# Observed:
#   the table has d = 0; a search of the index finds the row under 7, and not under 0
#   PRAGMA integrity_check reports a row that is missing from the index
set -eu
folder=$(mktemp -d)
trap 'rm -rf "$folder"' EXIT
python3 -m venv "$folder"
for release in 3.54.1 3.55.0; do
    "$folder/bin/pip" install --quiet --disable-pip-version-check "apsw==$release.0"
    "$folder/bin/python" - "$release" <<'PYTHON'
import sys

import apsw

assert apsw.sqlite_lib_version() == sys.argv[1]
connection = apsw.Connection(":memory:")
connection.execute("""
    PRAGMA foreign_keys = ON;
    CREATE TABLE parent(id INTEGER PRIMARY KEY, c UNIQUE, d);
    CREATE INDEX by_d ON parent(d);
    CREATE TABLE child(c REFERENCES parent(c) ON DELETE CASCADE);
    CREATE TRIGGER note AFTER DELETE ON child BEGIN UPDATE parent SET d = 7 WHERE id = 1; END;
    INSERT INTO parent VALUES(1, 1, 0), (2, 2, 0);
    INSERT INTO child VALUES(2);
    UPDATE OR REPLACE parent SET c = 2 WHERE id = 1""")
queries = ["SELECT d FROM parent NOT INDEXED", "SELECT count(*) FROM parent WHERE d = 7", "SELECT count(*) FROM parent WHERE d = 0"]
seen = [connection.execute(sql).get for sql in queries + ["PRAGMA integrity_check"]]
print(sys.argv[1], seen)
assert seen == [0, 1, 0, "row 1 missing from index by_d"], "the behaviour has changed"
PYTHON
done
