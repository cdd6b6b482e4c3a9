#!/bin/sh
# SQLite 3.54.1 and 3.55.0, via apsw.
#
# Valid statements that 3.54.1 answers correctly, and 3.55.0 does not. d3b patches them; see docs/operations/sqlite-upgrades.md.
#
# Observed:
#                                       3.54.1     3.55.0
#   FILTER with 1 FOLLOWING             320        300
#   partial index on a virtual column   250        internal query planner error
#   partial index with a row value      1          internal query planner error
#   percentile above the maximum        0          1
#   UNION in a trigger                  2          1
#   recursive table after LEFT JOIN     3          1
set -eu
folder=$(mktemp -d)
trap 'rm -rf "$folder"' EXIT
python3 -m venv "$folder"
for release in 3.54.1 3.55.0; do
    "$folder/bin/pip" install --quiet --disable-pip-version-check "apsw==$release.0"
    "$folder/bin/python" - "$release" <<'PYTHON'
import sys

import apsw

assert apsw.sqlite_lib_version() == sys.argv[1]
PLANNER = "internal query planner error"
CASES = {
    "FILTER with 1 FOLLOWING": (320, 300, """
        CREATE TABLE t(id, amount, paid);
        INSERT INTO t VALUES(1, 1, 0), (2, 20, 1), (3, 300, 1);
        SELECT sum(amount) FILTER (WHERE paid) OVER (ORDER BY id ROWS BETWEEN 1 FOLLOWING AND 2 FOLLOWING) FROM t LIMIT 1"""),
    "partial index on a virtual column": (250, PLANNER, """
        CREATE TABLE t(amount, deleted_at, cents AS (CAST(amount AS INTEGER)));
        INSERT INTO t(amount) VALUES('250');
        CREATE INDEX live ON t(cents) WHERE deleted_at IS NULL;
        SELECT cents FROM t WHERE deleted_at IS NULL"""),
    "partial index with a row value": (1, PLANNER, """
        CREATE TABLE t(id, x, y);
        INSERT INTO t VALUES(1, 0, 0);
        CREATE INDEX origin ON t(id) WHERE (x, y) = (0, 0);
        SELECT id FROM t WHERE (x, y) = (0, 0)"""),
    "percentile above the maximum": (0, 1, "SELECT percentile(column1, 95) > max(column1) FROM (VALUES(29.95), (29.95), (29.95))"),
    "UNION in a trigger": (2, 1, """
        CREATE TABLE post(tag);
        CREATE TABLE page(tag);
        CREATE TABLE tags(tag);
        CREATE TRIGGER fill AFTER INSERT ON page BEGIN
            INSERT INTO tags SELECT tag FROM post UNION SELECT tag FROM page WHERE 0 ORDER BY 1 COLLATE NOCASE;
        END;
        INSERT INTO post VALUES('us'), ('US');
        INSERT INTO page VALUES('go');
        SELECT count(*) FROM tags"""),
    "recursive table after LEFT JOIN": (3, 1, """
        CREATE TABLE node(id, parent);
        INSERT INTO node VALUES(1, NULL), (2, 1), (3, 2);
        WITH RECURSIVE tree(id) AS (SELECT 1 UNION
            SELECT node.id FROM node LEFT JOIN tree ON parent = tree.id WHERE parent IS NULL OR parent = tree.id)
        SELECT count(*) FROM tree"""),
}
for name, (right, wrong, sql) in CASES.items():
    try:
        seen = apsw.Connection(":memory:").execute(sql).get
    except apsw.InternalError as error:
        seen = str(error)
    print(f"{sys.argv[1]}: {name}: {seen}")
    assert seen == (wrong if sys.argv[1] == "3.55.0" else right), "the behaviour has changed"
PYTHON
done
