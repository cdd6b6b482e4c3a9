#!/bin/sh
# wrangler 4.177.0, with a local database.
#
# `wrangler d1 export` passes values through JavaScript numbers, and writes a line break as \n without escaping backslashes.
# The export loads without an error, but has other values than the database.
#
# Observed:
#   9007199254740993 becomes 9007199254740992
#   2.0 becomes 2
#   'C:\\new\n' becomes 'C:\new\n'
#   'C:\\run\r' becomes 'C:\run\r'
set -eu
folder=$(mktemp -d)
trap 'rm -rf "$folder"' EXIT
cd "$folder"
micromamba create --quiet --yes --prefix "$folder/node" --channel conda-forge nodejs=22
export PATH="$folder/node/bin:$PATH" WRANGLER_SEND_METRICS=false XDG_CONFIG_HOME="$folder"
npm install --silent --prefix . wrangler@4.177.0
echo '{"name": "app", "d1_databases": [{"binding": "DB", "database_name": "db", "database_id": "db"}]}' >wrangler.json
cat >source.sql <<'SQL'
CREATE TABLE t(x);
INSERT INTO t VALUES(9007199254740993), (2.0), ('C:\new' || char(10)), ('C:\run' || char(13));
SQL
npx wrangler d1 execute db --local --file source.sql >/dev/null
npx wrangler d1 export db --local --output export.sql >/dev/null
python3 - <<'PYTHON'
import glob, sqlite3

(path,) = (it for it in glob.glob(".wrangler/state/v3/d1/*/*.sqlite") if not it.endswith("metadata.sqlite"))
copy = sqlite3.connect(":memory:")
copy.executescript(open("export.sql").read())
stored, exported = ([repr(x) for (x,) in db.execute("SELECT x FROM t")] for db in (sqlite3.connect(path), copy))
for before, after in zip(stored, exported):
    print(before, "becomes", after)
assert stored == ["9007199254740993", "2.0", r"'C:\\new\n'", r"'C:\\run\r'"]
assert exported == ["9007199254740992", "2", r"'C:\new\n'", r"'C:\run\r'"], "the behaviour has changed"
PYTHON
