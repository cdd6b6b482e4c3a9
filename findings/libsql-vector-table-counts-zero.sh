#!/bin/sh
# libsql 0.5.29 (npm), and SQLite 3.55.0 via apsw 3.55.0.0.
#
# A libsql vector index appears in the schema as an ordinary index, but its b-tree is empty, because the entries are
# stored in shadow tables. Plain SQLite computes count(*) from the smallest index, so it silently counts 0 rows in such
# a table.
#
# Observed:
#   libsql counts 2
#   SQLite counts 0, and 2 with NOT INDEXED
set -eu
folder=$(mktemp -d)
trap 'rm -rf "$folder"' EXIT
cd "$folder"
npm install --silent --prefix . libsql@0.5.29
python3 -m venv .
bin/pip install --quiet --disable-pip-version-check apsw==3.55.0.0
node - <<'JS'
const db = new (require("libsql"))("notes.db");
db.exec(`CREATE TABLE notes(title TEXT, e F32_BLOB(2)); CREATE INDEX near ON notes(libsql_vector_idx(e));
         INSERT INTO notes VALUES('a', vector32('[1,0]')), ('b', vector32('[0,1]'))`);
const { n } = db.prepare("SELECT count(*) AS n FROM notes").get();
console.log("libsql counts", n);
require("assert").equal(n, 2);
JS
bin/python - <<'PYTHON'
import apsw

counts = [apsw.Connection("notes.db").execute(f"SELECT count(*) FROM notes {how}").get for how in ("", "NOT INDEXED")]
print("SQLite counts {}, and {} with NOT INDEXED".format(*counts))
assert counts == [0, 2], "the behaviour has changed"
PYTHON
