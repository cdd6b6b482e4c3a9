#!/bin/sh
# SQLite 3.55.0, via apsw 3.55.0.0.
#
# PRAGMA index_list does not connect a virtual table. For an fts5vocab table, which declares a primary key, its result
# therefore depends on whether the connection has used the table before.
#
# Observed:
#   on a new connection: 0 indexes
#   after a SELECT from the table: 1 index
set -eu
folder=$(mktemp -d)
trap 'rm -rf "$folder"' EXIT
python3 -m venv "$folder"
"$folder/bin/pip" install --quiet --disable-pip-version-check apsw==3.55.0.0
"$folder/bin/python" - "$folder/test.db" <<'PYTHON'
import sys

import apsw

assert apsw.sqlite_lib_version() == "3.55.0"
apsw.Connection(sys.argv[1]).execute("CREATE VIRTUAL TABLE f USING fts5(x); CREATE VIRTUAL TABLE v USING fts5vocab(f, row)")
connection = apsw.Connection(sys.argv[1])
seen = [len(list(connection.execute("PRAGMA index_list(v)")))]
list(connection.execute("SELECT * FROM v"))
seen.append(len(list(connection.execute("PRAGMA index_list(v)"))))
print(*seen, sep="\n")
assert seen == [0, 1], "the behaviour has changed"
PYTHON
