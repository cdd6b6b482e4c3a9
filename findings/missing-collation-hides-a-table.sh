#!/bin/sh
# SQLite 3.51.3, 3.53.4 and 3.55.0, via apsw; an Anki collection from ankipandas 0.3.15.
#
# Anki's `fields` table is WITHOUT ROWID, and one non-key column uses a custom collation. Older SQLite versions can read
# the table without that collation. Newer ones cannot read any column, and the error does not mention the collation.
#
# Observed, for SELECT ord FROM fields NOT INDEXED:
#   3.51.3: 11 rows
#   3.53.4 and 3.55.0: "no query solution"; 11 rows with a collation of that name, which SQLite never calls
set -eu
folder=$(mktemp -d)
trap 'rm -rf "$folder"' EXIT
python3 -m venv "$folder"
for release in 3.51.3 3.53.4 3.55.0; do
    "$folder/bin/pip" install --quiet --disable-pip-version-check --no-deps "apsw==$release.0" ankipandas==0.3.15
    "$folder/bin/python" - "$folder"/lib/*/site-packages/ankipandas/test/data/few_basic_cards/collection_v1.anki2 <<'PYTHON'
import sys

import apsw


def read(has_collation):
    connection = apsw.Connection(sys.argv[1])
    if has_collation:
        connection.create_collation("unicase", lambda left, right: sys.exit("the collation was called"))
    try:
        return f"{len(connection.execute('SELECT ord FROM fields NOT INDEXED').fetchall())} rows"
    except apsw.SQLError as error:
        return str(error)


release, seen = apsw.sqlite_lib_version(), [read(False), read(True)]
print(f"{release}: {seen[0]}; with the collation: {seen[1]}")
assert seen == ["11 rows" if release == "3.51.3" else "no query solution", "11 rows"], "the behaviour has changed"
PYTHON
done
