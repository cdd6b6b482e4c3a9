#!/bin/sh
# SQLite 3.55.0, via apsw 3.55.0.0.
#
# A transaction creates and fills an FTS4 table that has `automerge`, rolls back to a savepoint, and drops the table.
# Every statement succeeds, but COMMIT fails. The rollback reloads the schema, the table's first instance stays in the
# transaction, and at COMMIT it tries to merge segments in shadow tables that no longer exist. Whether a merge is due
# depends on the number of new pages, so the same SQL commits with a larger page size.
#
# Observed:
#   page size 4096, with the rollback: SQL logic error
#   page size 4096, without it: committed
#   page size 65536, with the rollback: committed
set -eu
folder=$(mktemp -d)
trap 'rm -rf "$folder"' EXIT
python3 -m venv "$folder"
"$folder/bin/pip" install --quiet --disable-pip-version-check apsw==3.55.0.0
"$folder/bin/python" - <<'PYTHON'
import apsw

assert apsw.sqlite_lib_version() == "3.55.0"
rollback = "SAVEPOINT s; ROLLBACK TO s; RELEASE s;"
for name, page_size, middle, expected in [
    ("with the rollback", 4096, rollback, "SQL logic error"),
    ("without it", 4096, "", "committed"),
    ("with the rollback", 65536, rollback, "committed"),
]:
    connection = apsw.Connection(":memory:")
    connection.execute(f"PRAGMA page_size = {page_size}; BEGIN; CREATE VIRTUAL TABLE f USING fts4(x)")
    connection.execute("INSERT INTO f(f) VALUES('automerge=2')")
    connection.execute("INSERT INTO f VALUES(?)", [" ".join(f"w{i}" for i in range(10000))])
    connection.execute(middle + "DROP TABLE f")
    try:
        connection.execute("COMMIT")
        outcome = "committed"
    except apsw.SQLError as error:
        outcome = str(error).removeprefix("SQLError: ")
    print(f"page size {page_size}, {name}: {outcome}")
    assert outcome == expected, "the behaviour has changed"
PYTHON
