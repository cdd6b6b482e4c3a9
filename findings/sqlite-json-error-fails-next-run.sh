#!/bin/sh
# SQLite 3.55.0, via apsw.
#
# If the result of json_group_object() is one byte longer than SQLITE_LIMIT_LENGTH, the statement succeeds with NULL. The
# error stays in the prepared statement, and fails its next run, whatever the arguments.
#
# Observed, with a limit of 1000 bytes:
#   a value of 993 bytes gives NULL; then a value of 1 byte raises "string or blob too big"; then that value works
set -eu
folder=$(mktemp -d)
trap 'rm -rf "$folder"' EXIT
python3 -m venv "$folder"
"$folder/bin/pip" install --quiet --disable-pip-version-check apsw==3.55.0.0
"$folder/bin/python" - <<'PYTHON'
import apsw

assert apsw.sqlite_lib_version() == "3.55.0"
connection = apsw.Connection(":memory:")
connection.limit(apsw.SQLITE_LIMIT_LENGTH, 1000)


def run(length):
    try:
        return connection.execute("SELECT length(json_group_object('a', ?))", ("x" * length,)).get
    except apsw.TooBigError as error:
        return str(error)


seen = [run(993), run(1), run(1)]
print(seen)
assert seen == [None, "string or blob too big", 9], "the behaviour has changed"
PYTHON
