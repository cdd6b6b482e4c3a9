#!/bin/sh
# SQLite 3.55.0, via apsw 3.55.0.0.
#
# An application can override a built-in function such as upper(). CHECK constraints then call the override for inserted
# rows, but `ALTER TABLE ... ADD CONSTRAINT ... CHECK` validates existing rows with the built-in function. It can
# therefore reject a constraint that all rows satisfy, or accept one that all rows violate, which integrity_check then
# reports. `ALTER TABLE ... ADD COLUMN ... CHECK` calls the override.
#
# Observed:
#   INSERT INTO t VALUES('x') under CHECK(upper(a) = 'own x'): accepted
#   ADD CONSTRAINT CHECK(upper(a) = 'own x') with that row: constraint failed
#   ADD CONSTRAINT CHECK(upper(a) = 'X') with that row: accepted
#   integrity_check afterwards: CHECK constraint failed in t
#   ADD COLUMN b DEFAULT 'x' CHECK(upper(b) = 'own x'): accepted
set -eu
folder=$(mktemp -d)
trap 'rm -rf "$folder"' EXIT
python3 -m venv "$folder"
"$folder/bin/pip" install --quiet --disable-pip-version-check apsw==3.55.0.0
"$folder/bin/python" - <<'PYTHON'
import apsw

assert apsw.sqlite_lib_version() == "3.55.0"


def attempt(*statements):
    connection = apsw.Connection(":memory:")
    connection.create_scalar_function("upper", lambda text: f"own {text}", 1, deterministic=True)
    answer = "accepted"
    for statement in statements:
        try:
            rows = list(connection.execute(statement))
            answer = rows[0][0] if rows else "accepted"
        except apsw.Error as error:
            answer = str(error)
    return answer


row = ("CREATE TABLE t(a)", "INSERT INTO t VALUES('x')")
builtin = "ALTER TABLE t ADD CONSTRAINT k CHECK(upper(a) = 'X')"
seen = [
    attempt("CREATE TABLE t(a, CHECK(upper(a) = 'own x'))", "INSERT INTO t VALUES('x')"),
    attempt(*row, "ALTER TABLE t ADD CONSTRAINT k CHECK(upper(a) = 'own x')"),
    attempt(*row, builtin),
    attempt(*row, builtin, "PRAGMA integrity_check"),
    attempt(*row, "ALTER TABLE t ADD COLUMN b DEFAULT 'x' CHECK(upper(b) = 'own x')"),
]
print(*seen, sep="\n")
expected = ["accepted", "constraint failed", "accepted", "CHECK constraint failed in t", "accepted"]
assert seen == expected, "the behaviour has changed"
PYTHON
