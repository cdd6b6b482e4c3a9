#!/bin/sh
# SQLite 3.55.0, via apsw 3.55.0.0.
#
# FTS5 caches the list of its segments, and reloads it when a query or write starts. PRAGMA integrity_check does not
# reload it, so it reports corruption if another connection has written since this one last used the table.
#
# Observed:
#   after the other connection's insert: fts5: checksum mismatch for table "f"
#   after another search: ok
set -eu
folder=$(mktemp -d)
trap 'rm -rf "$folder"' EXIT
python3 -m venv "$folder"
"$folder/bin/pip" install --quiet --disable-pip-version-check apsw==3.55.0.0
"$folder/bin/python" - "$folder/test.db" <<'PYTHON'
import sys

import apsw

assert apsw.sqlite_lib_version() == "3.55.0"
writer, reader = apsw.Connection(sys.argv[1]), apsw.Connection(sys.argv[1])
writer.execute("CREATE VIRTUAL TABLE f USING fts5(x)")
list(reader.execute("SELECT * FROM f('tea')"))
writer.execute("INSERT INTO f VALUES('green tea')")
seen = [reader.execute("PRAGMA integrity_check").get]
list(reader.execute("SELECT * FROM f('tea')"))
seen.append(reader.execute("PRAGMA integrity_check").get)
print(*seen, sep="\n")
assert seen == ['fts5: checksum mismatch for table "f"', "ok"], "the behaviour has changed"
PYTHON
