#!/bin/sh
# SQLite 3.54.1, via apsw.
#
# A statement that fails with a foreign key error is normally rolled back, but this DELETE is not. The parent key is
# TEXT and the child key is INT, so the child 3 matches both '3' and '03'. Deleting '03' sets the child to NULL and then
# fails. Inside a transaction, both changes remain and COMMIT persists them. In autocommit mode, the same statement
# changes nothing. In 3.55.0 it succeeds.
#
# Observed:
#   autocommit: FOREIGN KEY constraint failed; parents ['03', '3'], children [3]
#   transaction: FOREIGN KEY constraint failed; parents ['3'], children [None]
set -eu
folder=$(mktemp -d)
trap 'rm -rf "$folder"' EXIT
python3 -m venv "$folder"
"$folder/bin/pip" install --quiet --disable-pip-version-check apsw==3.54.1.0
"$folder/bin/python" - <<'PYTHON'
import apsw

print("SQLite", apsw.sqlite_lib_version())
for mode, expected in [("autocommit", (["03", "3"], [3])), ("transaction", (["3"], [None]))]:
    connection = apsw.Connection(":memory:")
    connection.execute("""
        PRAGMA foreign_keys = ON;
        CREATE TABLE parent(id TEXT PRIMARY KEY);
        CREATE TABLE child(parent INT REFERENCES parent ON DELETE SET NULL);
        INSERT INTO parent VALUES('03'), ('3');
        INSERT INTO child VALUES(3);
    """)
    if mode == "transaction":
        connection.execute("BEGIN")
    try:
        connection.execute("DELETE FROM parent WHERE id = '03'")
        raise AssertionError("the behaviour has changed: the DELETE succeeds")
    except apsw.ConstraintError as error:
        message = str(error).removeprefix("ConstraintError: ")
    if mode == "transaction":
        connection.execute("COMMIT")
    seen = tuple([value for (value,) in connection.execute(f"SELECT * FROM {table} ORDER BY 1")] for table in ("parent", "child"))
    print(f"{mode}: {message}; parents {seen[0]}, children {seen[1]}")
    assert seen == expected, "the behaviour has changed"
PYTHON
