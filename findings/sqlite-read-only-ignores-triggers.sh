#!/bin/sh
# SQLite 3.54.1 and 3.55.0, via apsw.
#
# In 3.55.0, a read-only connection no longer loads triggers, although sqlite_schema still lists them. Statements that
# only need to be prepared, such as EXPLAIN, now fail with misleading errors. d3b patches this, because it inspects
# writes on read-only connections.
#
# Observed:
#   3.54.1: EXPLAIN INSERT INTO v VALUES(1): ok
#   3.54.1: EXPLAIN DROP TRIGGER forward: ok
#   3.55.0: EXPLAIN INSERT INTO v VALUES(1): cannot modify v because it is a view
#   3.55.0: EXPLAIN DROP TRIGGER forward: no such trigger: forward
set -eu
folder=$(mktemp -d)
trap 'rm -rf "$folder"' EXIT
python3 -m venv "$folder"
for version in 3.54.1 3.55.0; do
  "$folder/bin/pip" install --quiet --disable-pip-version-check "apsw==$version.0"
  "$folder/bin/python" - "$folder/$version.db" <<'PYTHON'
import sys
import apsw

version = apsw.sqlite_lib_version()
apsw.Connection(sys.argv[1]).execute("""
    CREATE TABLE t(x);
    CREATE VIEW v AS SELECT x FROM t;
    CREATE TRIGGER forward INSTEAD OF INSERT ON v BEGIN INSERT INTO t VALUES(new.x); END;
""")
reader = apsw.Connection(sys.argv[1], flags=apsw.SQLITE_OPEN_READONLY)
assert reader.execute("SELECT name FROM sqlite_schema WHERE type = 'trigger'").fetchall() == [("forward",)]
for sql, error in [
    ("EXPLAIN INSERT INTO v VALUES(1)", "cannot modify v because it is a view"),
    ("EXPLAIN DROP TRIGGER forward", "no such trigger: forward"),
]:
    try:
        reader.execute(sql).fetchall()
        seen = "ok"
    except apsw.SQLError as failure:
        seen = str(failure).removeprefix("SQLError: ")
    print(f"{version}: {sql}: {seen}")
    assert seen == ("ok" if version == "3.54.1" else error), "the behaviour has changed"
PYTHON
done
