"""Generates sequences of calls. A call is the name of a method of `Connection` and its arguments.

Calls refer to statements by slot, and do nothing if it is empty. So every part of a sequence is valid too.
"""

import random

SLOTS = 3
SCHEMA = """
CREATE TABLE t(id INTEGER PRIMARY KEY, u TEXT UNIQUE COLLATE NOCASE, n INT NOT NULL DEFAULT 0 CHECK (n < 100));
CREATE TABLE child(id INTEGER PRIMARY KEY AUTOINCREMENT, now REFERENCES t ON DELETE CASCADE, later REFERENCES t DEFERRABLE INITIALLY DEFERRED);
CREATE TABLE keyed(k PRIMARY KEY ON CONFLICT ROLLBACK, v) WITHOUT ROWID;
CREATE TABLE typed(i INTEGER) STRICT;
CREATE VIEW v AS SELECT id, u AS name FROM t;
CREATE TRIGGER guard BEFORE INSERT ON keyed BEGIN
    INSERT INTO typed VALUES(0);
    SELECT CASE new.v WHEN 1 THEN raise(ABORT, 'one') WHEN 2 THEN raise(FAIL, 'two') WHEN 3 THEN raise(ROLLBACK, 'three') WHEN 4 THEN raise(IGNORE) END;
END;
INSERT INTO t VALUES(1, 'a', 1), (2, 'b', 2), (3, 'c', 3);
INSERT INTO child VALUES(1, 1, 2);
"""
# Statements are templates. Each field is replaced by one of these.
FIELDS = {
    "id": ["1", "2", "3", "4", "5", "NULL", "?", ":id"],
    "text": ["'a'", "'B'", "'d'", "'é'", "NULL", "?", "@text"],
    "number": ["0", "1", "7", "100", "NULL", "?2"],
    "conflict": ["", "", "OR ABORT", "OR FAIL", "OR IGNORE", "OR REPLACE", "OR ROLLBACK"],
    "key": ["now", "later"],
    "savepoint": ["a", "b"],
    "switch": ["ON", "OFF"],
    "flag": ["foreign_keys", "foreign_keys", "defer_foreign_keys", "query_only", "recursive_triggers", "ignore_check_constraints", "legacy_alter_table"],
    "setting": ["busy_timeout", "cache_size", "synchronous", "temp_store", "journal_mode"],
}
# SQLite does not define whether a query sees later writes, unless it has sorted its rows. `+` keeps it from using an index.
READS = [
    "SELECT * FROM t ORDER BY +id",
    "SELECT u, n + 0.5, CAST(u AS BLOB) AS bytes FROM t WHERE id >= {id} ORDER BY +id",
    "SELECT * FROM v ORDER BY +id",
    "SELECT * FROM child ORDER BY +id",
    "SELECT count(*), max(k) FROM keyed",
    "SELECT abs(-9223372036854775805 - n) FROM t WHERE id = {id}",
    "SELECT type, name FROM sqlite_schema ORDER BY name",
]
WRITES = [
    "INSERT {conflict} INTO t VALUES({id}, {text}, {number})",
    "INSERT {conflict} INTO t(id, u, n) VALUES(NULL, NULL, 1), ({id}, {text}, {number})",
    "INSERT INTO t(id, u) VALUES({id}, {text}) ON CONFLICT DO UPDATE SET n = n + 1",
    # If a row violates both keys, SQLite 3.40 rejects it but still counts the deferred violation.
    "INSERT {conflict} INTO child({key}) VALUES({id})",
    "INSERT {conflict} INTO keyed VALUES({text}, {id})",
    # With several rows, SQLite 3.40 may keep those before one of the wrong type.
    "INSERT {conflict} INTO typed VALUES({text})",
    "UPDATE {conflict} t SET n = n * 40 WHERE id >= {id}",
    "UPDATE {conflict} t SET u = {text}, id = {id} WHERE id = {id}",
    "DELETE FROM t WHERE id = {id}",
    "DELETE FROM child",
]
RETURNING = [
    "INSERT {conflict} INTO t(id, u) VALUES({id}, {text}) RETURNING id, u",
    "UPDATE t SET n = n + 1 RETURNING n",
]
CONTROL = ["BEGIN", "BEGIN", "BEGIN IMMEDIATE", "BEGIN EXCLUSIVE", "COMMIT", "END", "ROLLBACK"]
CONTROL += ["SAVEPOINT {savepoint}", "RELEASE {savepoint}", "ROLLBACK TO {savepoint}"]
DEFINITIONS = [
    "CREATE TABLE extra(a INT, b TEXT)",
    "CREATE TABLE IF NOT EXISTS extra(a INT, b TEXT)",
    "CREATE TABLE IF NOT EXISTS t(a)",
    "CREATE TABLE extra AS SELECT id AS a, u AS b FROM t",
    "DROP TABLE extra",
    "DROP TABLE IF EXISTS extra",
    "INSERT INTO extra(a) VALUES({id})",
    "SELECT * FROM extra ORDER BY +a",
    "ALTER TABLE child ADD COLUMN added TEXT DEFAULT 'x'",
    "ALTER TABLE child DROP COLUMN added",
    "ALTER TABLE t RENAME COLUMN n TO m",
    "CREATE UNIQUE INDEX by_n ON t(n)",
    "DROP INDEX by_n",
    "DROP VIEW v",
    "REINDEX t",
    "VACUUM",
    "VACUUM INTO ':memory:'",
]
TEMPORARY = [
    "CREATE TEMP TABLE scratch(a UNIQUE)",
    "CREATE TEMP TABLE IF NOT EXISTS scratch(a UNIQUE); INSERT INTO scratch VALUES({id})",
    "INSERT {conflict} INTO scratch VALUES({id}), ({id})",
    "SELECT * FROM scratch ORDER BY +a",
    "DROP TABLE scratch",
]
OTHERS = [
    "SELECT changes(), total_changes(), last_insert_rowid()",
    "SELECT {id}, {text}, {number}, x'00ff', 2.5",
    "VALUES(1), (2) UNION ALL SELECT 3",
    "SELECT * FROM pragma_database_list",
    "WITH own(name) AS (VALUES('main')) SELECT file FROM own JOIN pragma_database_list() USING (name)",
    "SELECT * FROM pragma_{flag}",
    "SELECT * FROM pragma_{setting}",
    "SELECT name, pk FROM pragma_table_info('t') ORDER BY +cid",
    "",
    " -- nothing\n;",
]
INVALID = ["SELECT missing FROM t", "SELECT * FROM missing", "SELECT 1 FROM WHERE", "SELECT (", "SELECT 'é', missing(1)", "SELECT abs(1, 2)"]
INVALID += ["INSERT INTO t VALUES(1)", "INSERT INTO t(missing) VALUES(1)", "DELETE FROM v", "CREATE TABLE t(a)", "SELECT 'open"]
PRAGMAS = ["PRAGMA {flag}", "PRAGMA {flag} = {switch}", "PRAGMA {flag} = {switch}", "PRAGMA foreign_keys = ON", "PRAGMA {setting}", "PRAGMA database_list"]
PRAGMAS += ["PRAGMA busy_timeout = 250", "PRAGMA cache_size = 100", "PRAGMA synchronous = NORMAL", "PRAGMA journal_mode = WAL", "PRAGMA user_version"]
PRAGMAS += ["PRAGMA user_version = 7", "PRAGMA table_info(child)", "PRAGMA foreign_key_check(child)", "PRAGMA encoding", "PRAGMA unknown"]

PREPARES = ["prepare", "prepare_v2", "prepare_v2", "prepare_v3", "prepare16", "prepare16_v2", "prepare16_v3"]
VALUES = [None, 1, 2, 4, 100, 2**40, 1.5, "a", "é", "", b"\0\xff"]
# ENABLE_FKEY, ENABLE_TRIGGER, DEFENSIVE, LEGACY_ALTER_TABLE, DQS_DML and ENABLE_VIEW. -1 only reads the option.
OPTIONS = [(1002, -1), (1002, -1), (1002, 0), (1002, 1), (1003, -1), (1010, 1), (1012, -1), (1012, 1), (1013, 0), (1015, 0), (1015, 1)]
# SQL_LENGTH, COLUMN, EXPR_DEPTH, COMPOUND_SELECT, FUNCTION_ARG and VARIABLE_NUMBER.
LIMITS = [(1, 400), (2, 20), (3, 10), (4, 1), (6, 3), (9, 1), (9, -1)]
# READWRITE, also with EXRESCODE, and READONLY.
OPEN_FLAGS = [2, 2, 2, 2 | 0x02000000, 1]


def sequence(seed, length=40):
    rng = random.Random(seed)
    pick = rng.choice
    # Each sequence has its own emphasis.
    pools = [READS, WRITES, CONTROL, DEFINITIONS, TEMPORARY, OTHERS, INVALID]
    weights = [weight * pick([0.2, 1, 3]) for weight in (3, 6, 4, 2, 1, 2, 1)]

    class Fields:
        def __getitem__(self, name):
            return pick(FIELDS[name])

    def sql(pool=None):
        return pick(pool or rng.choices(pools, weights)[0]).format_map(Fields())

    def slot():
        return rng.randrange(SLOTS)

    def start():
        at = slot()
        calls = [("finalize", at), ("prepare", at, pick(PREPARES), sql() + pick(["", ";", "; rest"]), pick([False, True]))]
        calls += [("bind", at, index, pick(VALUES)) for index in range(1, pick([1, 3]))]
        return calls + [("step", at)] * pick([0, 1, 1, 2])

    choices = [
        (8, start),
        (4, lambda: [("step", slot())]),
        (2, lambda: [(name, at) for at in [slot()] for name in ["reset", "step", "metadata", "columns"]]),
        (3, lambda: [("reset", slot())]),
        (1, lambda: [("finalize", slot())]),
        (1, lambda: [("bind", slot(), pick([1, 1, 2, 9]), pick(VALUES))]),
        (1, lambda: [("clear_bindings", slot())]),
        (2, lambda: [("columns", slot())]),
        (2, lambda: [("metadata", slot())]),
        (6, lambda: [("exec", "; ".join(sql() for _ in range(pick([1, 1, 2]))), pick([0, 0, 0, 1]))]),
        # SQLite does not define when a PRAGMA takes effect between prepare and step.
        (4, lambda: [("exec", sql(PRAGMAS), 0)]),
        (1, lambda: [("run", sql(RETURNING))]),
        (0.5, lambda: [("table_column_metadata", pick(["t", "child", "extra", "scratch"]), pick(["id", "u", "a"]))]),
        (0.5, lambda: [("describe", pick([None, "main", "MAIN", "temp", "other"]))]),
        (1, lambda: [("call", "set_last_insert_rowid", pick([0, 77]))]),
        (1, lambda: [("call", "extended_result_codes", pick([0, 1]))]),
        (0.5, lambda: [("call", "busy_timeout", pick([-1, 0, 500]))]),
        (0.5, lambda: [("call", "limit", *pick(LIMITS))]),
        (1, lambda: [("db_config", *pick(OPTIONS))]),
        (0.7, lambda: [("reopen", pick(OPEN_FLAGS), pick(["close", "close_v2"]))]),
    ]
    preludes = [
        (0.5, ("exec", "CREATE TABLE extra(a INT, b TEXT); INSERT INTO extra VALUES(1, 'a'), (2, 'b')", 0)),
        (0.15, ("reopen", 1, "close")),
        (0.5, ("exec", "PRAGMA foreign_keys = ON", 0)),
        (0.2, ("exec", "CREATE TEMP TABLE scratch(a UNIQUE)", 0)),
    ]
    calls = [call for chance, call in preludes if rng.random() < chance]
    while len(calls) < length:
        calls += rng.choices([make for _, make in choices], [weight for weight, _ in choices])[0]()
    return [*calls, ("exec", "SELECT * FROM t; SELECT * FROM child; SELECT * FROM keyed; SELECT * FROM typed", 0)]
