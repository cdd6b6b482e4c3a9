#!/bin/sh
# SQLite 3.55.0, via apsw 3.55.0.0.
#
# An external-content full-text index (`content='t'`) relies on the application to keep it in sync with its table. The
# documentation allows them to differ temporarily: https://www.sqlite.org/fts3.html#_external_content_fts4_tables_
# `PRAGMA integrity_check` and `quick_check` report such an FTS4 index as "malformed", even if it is new and not yet
# populated. The equivalent FTS5 index is "ok". A program that treats any result other than "ok" as corruption would
# discard intact databases.
#
# Observed:
#   fts4, not filled yet: malformed inverted index for FTS4 table main.f
#   fts4, filled: ok
#   fts4, one row changed since: malformed inverted index for FTS4 table main.f
#   fts5, not filled yet: ok
#   fts5, one row changed since: ok
set -eu
folder=$(mktemp -d)
trap 'rm -rf "$folder"' EXIT
python3 -m venv "$folder"
"$folder/bin/pip" install --quiet --disable-pip-version-check apsw==3.55.0.0
"$folder/bin/python" - <<'PYTHON'
import apsw

assert apsw.sqlite_lib_version() == "3.55.0"
table = "CREATE TABLE t(id INTEGER PRIMARY KEY, x); INSERT INTO t VALUES(1, 'one');"
fts4 = "CREATE VIRTUAL TABLE f USING fts4(content='t', x);"
fts5 = "CREATE VIRTUAL TABLE f USING fts5(x, content='t', content_rowid='id');"
fill = "INSERT INTO f(f) VALUES('rebuild');"
change = "UPDATE t SET x = 'two';"
malformed = "malformed inverted index for FTS4 table main.f"
for name, statements, expected in [
    ("fts4, not filled yet", fts4, malformed),
    ("fts4, filled", fts4 + fill, "ok"),
    ("fts4, one row changed since", fts4 + fill + change, malformed),
    ("fts5, not filled yet", fts5, "ok"),
    ("fts5, one row changed since", fts5 + fill + change, "ok"),
]:
    connection = apsw.Connection(":memory:")
    connection.execute(table + statements)
    answers = {list(connection.execute(f"PRAGMA {check}"))[0][0] for check in ("integrity_check", "quick_check")}
    print(f"{name}: {' / '.join(answers)}")
    assert answers == {expected}, "the behaviour has changed"
PYTHON
