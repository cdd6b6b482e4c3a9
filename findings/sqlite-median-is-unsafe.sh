#!/bin/sh
# SQLite 3.55.0, via apsw.
#
# With trusted_schema off, views and triggers may only call functions without side effects. The percentile functions are tagged
# SQLITE_INNOCUOUS, but for a built-in function that bit has the opposite meaning.
#
# Observed:
#   a view can call avg(), and fails with "unsafe use of median()"
set -eu
folder=$(mktemp -d)
trap 'rm -rf "$folder"' EXIT
python3 -m venv "$folder"
"$folder/bin/pip" install --quiet --disable-pip-version-check apsw==3.55.0.0
"$folder/bin/python" - <<'PYTHON'
import apsw

assert apsw.sqlite_lib_version() == "3.55.0"
seen = []
for function in "avg", "median":
    sql = f"PRAGMA trusted_schema = OFF; CREATE VIEW middle AS SELECT {function}(column1) FROM (VALUES(1), (3)); SELECT * FROM middle"
    try:
        seen.append(apsw.Connection(":memory:").execute(sql).get)
    except apsw.SQLError as error:
        seen.append(str(error))
print(seen)
assert seen == [2.0, "unsafe use of median()"], "the behaviour has changed"
PYTHON
