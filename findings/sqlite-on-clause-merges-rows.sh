#!/bin/sh
# SQLite 3.55.0, via apsw.
#
# For an inner join, a condition means the same in ON as in WHERE. But in ON, the collation of a compound's ORDER BY also decides
# which of its rows are duplicates.
#
# Observed:
#   the join has the rows US and us with WHERE, and only US with ON
set -eu
folder=$(mktemp -d)
trap 'rm -rf "$folder"' EXIT
python3 -m venv "$folder"
"$folder/bin/pip" install --quiet --disable-pip-version-check apsw==3.55.0.0
"$folder/bin/python" - <<'PYTHON'
import apsw

assert apsw.sqlite_lib_version() == "3.55.0"
database = apsw.Connection(":memory:")
database.execute("CREATE TABLE tags(tag); INSERT INTO tags VALUES('us'), ('US'); CREATE TABLE one AS SELECT 1")
condition = "tag IN (SELECT 'us' UNION SELECT 'US' ORDER BY 1 COLLATE NOCASE)"
seen = [sorted(database.execute(f"SELECT tag FROM one JOIN tags {clause} {condition}")) for clause in ("WHERE", "ON")]
print(seen)
assert seen == [[("US",), ("us",)], [("US",)]], "the behaviour has changed"
PYTHON
