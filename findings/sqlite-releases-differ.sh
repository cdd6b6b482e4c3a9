#!/bin/sh
# SQLite 3.51.3, 3.53.4, 3.54.1 and 3.55.0, via apsw.
#
# Functions that SQLite marks as deterministic can return different results in the next version. This script checks the
# tables in docs/operations/sqlite-upgrades.md against each version listed there. It then shows the effect on stored
# data: an index on such a function, built by 3.54.1, silently returns a wrong count in 3.55.0.
#
# Observed:
#   every cell of the tables matches
#   3.55.0 counts 1 without the index, 0 with it, and 1 after REINDEX EXPRESSIONS
set -eu
page=$(dirname "$0")/../docs/operations/sqlite-upgrades.md
folder=$(mktemp -d)
trap 'rm -rf "$folder"' EXIT
python3 -m venv "$folder"
for release in $(grep '^| SELECT |' "$page" | grep -o '3\.[0-9.]*'); do
    "$folder/bin/pip" install --quiet --disable-pip-version-check "apsw==$release.0"
    "$folder/bin/python" - "$page" "$folder/visits.db" <<'PYTHON'
import sys

import apsw

release, connection = apsw.sqlite_lib_version(), apsw.Connection(sys.argv[2])
page = open(sys.argv[1]).read()
example = apsw.Connection(":memory:")
example.execute("PRAGMA foreign_keys = ON;" + page.split("```sql")[1].split("```")[0])
rows = [[cell.strip(" `") for cell in line.split("|")[1:-1]] for line in page.splitlines() if line.startswith("| ")]
for row in rows:
    if release in row:
        head = row
        continue
    expected = [cell for cell in row[1 : head.index(release) + 1] if cell][-1]
    if head[0] == "Plan":
        steps = [step for *_, step in example.execute(f"EXPLAIN QUERY PLAN {row[0]}")]
        seen = "SEARCH" if any(step.startswith("SEARCH sale") for step in steps) else "SCAN"
    else:
        seen = example.execute(f"SELECT quote((SELECT {row[0]}))").get
    assert seen == expected, f"{release}: {row[0]} is {seen}, and not {expected}"
print(f"{release}: all {len(rows) - 2} results are those of the tables")

if release == "3.54.1":
    connection.execute("CREATE TABLE visit(at); CREATE INDEX next ON visit(date(at, '+24:00')); INSERT INTO visit VALUES('2024-01-30')")
if release == "3.55.0":
    count = "SELECT count(*) FROM visit {} WHERE date(at, '+24:00') = '2024-01-31'".format
    seen = [connection.execute(sql).get for sql in (count("NOT INDEXED"), count(""), "REINDEX EXPRESSIONS;" + count(""))]
    print("3.55.0 counts {} without the index, {} with it, and {} after REINDEX EXPRESSIONS".format(*seen))
    assert seen == [1, 0, 1], "the behaviour has changed"
PYTHON
done
