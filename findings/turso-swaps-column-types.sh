#!/bin/sh
# pyturso 0.8.3, and SQLite 3.55.0 via apsw 3.55.0.0.
#
# In one of Turso's experimental WITHOUT ROWID tables whose key is not the first column, each value is converted to the
# type of the other column. Text loses its leading zeros, and SQLite does not find the row by its key.
#
# Observed:
#   ('007', 9) is stored as (7, '9')
#   SQLite finds 0 rows with id = 9
set -eu
folder=$(mktemp -d)
trap 'rm -rf "$folder"' EXIT
cd "$folder"
python3 -m venv .
bin/pip install --quiet --disable-pip-version-check pyturso==0.8.3 apsw==3.55.0.0
bin/python - <<'PYTHON'
import apsw, turso

db = turso.connect("app.db", isolation_level=None, experimental_features="without_rowid")
db.execute("CREATE TABLE t(name TEXT, id INTEGER PRIMARY KEY) WITHOUT ROWID")
db.execute("INSERT INTO t VALUES('007', 9)")
db.close()
db = apsw.Connection("app.db")
stored = db.execute("SELECT name, id FROM t").fetchone()
found = db.execute("SELECT count(*) FROM t WHERE id = 9").get
print(f"('007', 9) is stored as {stored}\nSQLite finds {found} rows with id = 9")
assert (stored, found) == ((7, "9"), 0), "the behaviour has changed"
PYTHON
