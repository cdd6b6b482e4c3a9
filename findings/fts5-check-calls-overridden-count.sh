#!/bin/sh
# SQLite 3.55.0, via apsw 3.55.0.0.
#
# FTS5 counts the rows of its shadow tables with SQL, which calls an application's own count() if it has one. The integrity
# check then reports corruption in an intact index.
#
# Observed:
#   with the built-in count(): ok
#   with a count() that returns 7: CorruptError
#   on a new connection: ok
set -eu
folder=$(mktemp -d)
trap 'rm -rf "$folder"' EXIT
python3 -m venv "$folder"
"$folder/bin/pip" install --quiet --disable-pip-version-check apsw==3.55.0.0
"$folder/bin/python" - "$folder/test.db" <<'PYTHON'
import sys

import apsw

assert apsw.sqlite_lib_version() == "3.55.0"


def check(connection):
    try:
        connection.execute("INSERT INTO f(f) VALUES('integrity-check')")
        return "ok"
    except apsw.Error as error:
        return type(error).__name__


connection = apsw.Connection(sys.argv[1])
connection.execute("CREATE VIRTUAL TABLE f USING fts5(x); INSERT INTO f VALUES('word')")
seen = [check(connection)]
connection.create_scalar_function("count", lambda: 7, 0)
seen += [check(connection), check(apsw.Connection(sys.argv[1]))]
print(*seen, sep="\n")
assert seen == ["ok", "CorruptError", "ok"], "the behaviour has changed"
PYTHON
