"""Test cases for differences.py. Each rule must excuse its example, but no mutant of the marker's last observation."""

import differences as rules


def sql(text):
    return ("exec", text, 0)


def prepare(text, function="prepare_v2"):
    return ("prepare", 0, function, text, False)


STEP = ("step", 0)
RESET = ("reset", 0)
SET_ROWID = ("call", "set_last_insert_rowid", 77)
FOREIGN_KEYS = sql("PRAGMA foreign_keys = ON")
QUERY = "SELECT * FROM v ORDER BY +id"
NO_ERROR = {"errcode": 0, "extended_errcode": 0, "errmsg": b"not an error", "error_offset": -1}


def failure(code, message):
    return {"result": code, "errcode": code, "extended_errcode": code, "errmsg": message}


# The calls, and the fields that each mutant replaces.
EXAMPLES = {
    rules.earlier_message_is_forgotten: (
        [prepare(QUERY), sql("SELECT missing"), STEP],
        [{"errmsg": b"SQL logic error"}, {"errmsg": b"no more rows available"}],
    ),
    rules.earlier_offset_is_forgotten: ([prepare(QUERY), sql("SELECT missing"), STEP], [{"error_offset": 17}]),
    rules.reset_repeats_every_error: (
        [prepare("CREATE TABLE extra(a)"), sql("CREATE TABLE extra(a)"), STEP, sql("SELECT 1"), RESET],
        [NO_ERROR | {"errcode": 1}, {"errmsg": b"SQL logic error"}, {"error_offset": 17}],
    ),
    rules.statements_do_not_expire: (
        [prepare(QUERY, "prepare"), FOREIGN_KEYS, STEP],
        [failure(rules.SCHEMA, b"database schema has changed"), NO_ERROR, {"changes": 9}, {"get_autocommit": 0}],
    ),
    rules.expired_statement_has_its_own_error: (
        [prepare("ROLLBACK", "prepare"), FOREIGN_KEYS, sql("SELECT * FROM missing"), STEP, RESET],
        [{"result": 0}, NO_ERROR],
    ),
    rules.options_apply_only_to_prepare: (
        [prepare(QUERY), ("db_config", 1015, 0), STEP],
        [failure(rules.ERROR, b"no such table: v"), NO_ERROR],
    ),
    rules.queries_hold_no_locks: (
        [prepare(QUERY), STEP, ("prepare", 1, "prepare_v2", "DROP TABLE typed", False), ("step", 1)],
        [failure(5, b"database is locked"), NO_ERROR],
    ),
    rules.foreign_keys_are_fixed_in_a_transaction: (
        [sql("BEGIN"), ("db_config", rules.ENABLE_FKEY, 1)],
        [{"result": (0, 0)}, NO_ERROR | {"errcode": 1}, {"get_autocommit": 1}],
    ),
    rules.write_fails_as_a_whole: (
        [FOREIGN_KEYS, ("run", "INSERT INTO child(later) VALUES(9) RETURNING id")],
        [{"result": (0, [])}, {"changes": 9}, {"total_changes": 9}, {"last_insert_rowid": 9}, {"errmsg": b"SQL logic error"}],
    ),
    rules.repeated_rowid_is_not_noticed: (
        [sql("INSERT INTO typed VALUES(1)"), SET_ROWID, sql("DELETE FROM typed; INSERT INTO typed VALUES(1)")],
        [{"last_insert_rowid": 9}],
    ),
    rules.vacuum_keeps_the_rowid: ([sql("VACUUM")], [{"last_insert_rowid": 1234}]),
    rules.sql_function_returns_the_rowid_of_the_server: (
        [SET_ROWID, sql("SELECT last_insert_rowid()")],
        [{"result": (0, None, [[(b"last_insert_rowid()", b"9")]])}, {"result": (0, None, [])}],
    ),
    rules.failed_statement_is_not_busy: (
        [FOREIGN_KEYS, sql("BEGIN; INSERT INTO child(later) VALUES(9)"), prepare("COMMIT"), ("prepare", 1, "prepare_v2", QUERY, False), STEP],
        [{"stmt_busy": {0: 0, 1: 1}}],
    ),
    rules.transaction_state_follows_the_kind_of_statement: ([sql("BEGIN"), sql("SELECT 1")], [{"txn_state": rules.TXN_WRITE}]),
}

# No rule applies to these calls, although they resemble an example.
COUNTEREXAMPLES = [
    ([prepare("SELECT abs(-9223372036854775807 - 1)"), STEP, RESET], NO_ERROR),
    ([prepare("INSERT INTO t(id) VALUES(1)"), STEP], {"errmsg": b"SQL logic error"}),
    ([sql("SELECT 1")], {"error_offset": 17}),
    ([sql("VACUUM"), sql("INSERT INTO t(id) VALUES(9)")], {"last_insert_rowid": 0}),
    ([sql("VACUUM; INSERT INTO t(id) VALUES(9)")], {"last_insert_rowid": 0}),
    ([SET_ROWID, sql("INSERT INTO t(id) VALUES(9)")], {"last_insert_rowid": 77}),
]
