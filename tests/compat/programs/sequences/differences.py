"""The differences between a file and a marker that remain by design. docs/reference/c-api.md lists them too.

Each rule gets the steps so far, and returns whether it applies to the last one and the marker reports what it must.
It excuses only the fields that it names. Each rule needs an example in mutants.py.
"""

import re

from c_api import DONE, ROW

ERROR = 1
LOCKED = 6
READONLY = 8
SCHEMA = 17
ABORT_ROLLBACK = 516
CONSTRAINT_FOREIGNKEY = 787
ENABLE_FKEY = 1002
TXN_NONE, TXN_READ, TXN_WRITE = range(3)
LEGACY = ["prepare", "prepare16"]
MESSAGES = {0: b"not an error", ERROR: b"SQL logic error", ROW: b"another row available", DONE: b"no more rows available"}

ERROR_FIELDS = ["errcode", "extended_errcode", "errmsg", "error_offset"]
COUNTERS = ["changes", "total_changes", "last_insert_rowid"]
OUTCOME = ["result", *ERROR_FIELDS, *COUNTERS, "get_autocommit", "txn_state", "stmt_busy", "data_count"]

DIFFERENCES = []


def difference(*fields, ends=False):
    """`ends` stops the sequence, because the two databases or connections no longer have the same state."""

    def register(function):
        function.fields, function.ends = set(fields), ends
        DIFFERENCES.append(function)
        return function

    return register


def through(steps, *call):
    """Returns the steps up to the last call that starts with these arguments."""
    return steps[: max((at + 1 for at, step in enumerate(steps) if step.call[: len(call)] == call), default=0)]


def prepared(steps, slot):
    """Returns the prepare function and the SQL of a statement, without its tail."""
    function, sql = found[-1].call[2:4] if (found := through(steps, "prepare", slot)) else (None, "")
    return function, sql.split(";")[0]


def statement(steps):
    """The same for the last step."""
    name, first, *_ = steps[-1].call
    return (name, first) if name in ("exec", "run") else prepared(steps, first)


def before(steps):
    """Returns the marker's state before the last step."""
    return steps[-2].marker if steps[1:] else dict.fromkeys([*COUNTERS, "txn_state"], 0) | {"stmt_busy": {}}


def code(observation):
    result = observation["result"]
    return result[0] if isinstance(result, tuple) else result


def reports(observation, *codes):
    """Whether a call has returned one of these codes, and left it with its default message."""
    result = code(observation)
    return result in codes and [observation[name] for name in ERROR_FIELDS] == [result, result, MESSAGES[result], -1]


def reports_failure(observation, *except_for):
    """Whether a call has failed with another code than these, and left that error."""
    result = code(observation) & 0xFF
    is_set = observation["errcode"] & 0xFF == observation["extended_errcode"] & 0xFF == result
    return result not in (0, ROW, DONE, *except_for) and is_set and observation["errmsg"] not in MESSAGES.values()


def is_legacy_failure(steps):
    """Such a step does not say why it has failed."""
    return steps[-1].call[0] == "step" and steps[-1].file["result"] == ERROR and statement(steps)[0] in LEGACY


def has_possible_effects(steps):
    """For a statement that only the marker has run: only writes change the counters, and only some statements start or end a transaction."""
    marker, previous, sql = steps[-1].marker, before(steps), statement(steps)[1]
    may_write = re.search("INSERT|UPDATE|DELETE|DROP", sql)
    may_control = re.search("BEGIN|COMMIT|END|ROLLBACK|SAVEPOINT|RELEASE|keyed", sql)
    fixed = ([] if may_write else COUNTERS) + ([] if may_control else ["get_autocommit"])
    return all(marker[name] == previous[name] for name in fixed)


@difference("errmsg")
def earlier_message_is_forgotten(steps):
    """A step that has no message of its own may keep an earlier one in SQLite."""
    return steps[-1].call[0] == "step" and reports(steps[-1].marker, ROW, DONE, *([ERROR] if is_legacy_failure(steps) else []))


@difference("error_offset")
def earlier_offset_is_forgotten(steps):
    """SQLite does not always clear the offset of an earlier error."""
    file, marker = steps[-1].file, steps[-1].marker
    is_old = len(steps) > 1 and steps[-2].file["error_offset"] == file["error_offset"]
    return is_old and steps[-1].call[0] not in ("prepare", "exec", "run") and marker["error_offset"] == -1


@difference(*ERROR_FIELDS)
def reset_repeats_every_error(steps):
    """If SQLite could not recompile a statement, reset returns the error without setting it."""
    name, slot, *_ = steps[-1].call
    if name not in ("reset", "finalize") or steps[-1].file["result"] != ERROR or statement(steps)[0] in LEGACY:
        return False
    failed = through(steps, "step", slot)[-1]
    return failed.has_expired and all(steps[-1].marker[name] == failed.file[name] for name in ERROR_FIELDS)


@difference(*OUTCOME, ends=True)
def statements_do_not_expire(steps):
    """The cluster compiles a statement when it runs, so sqlite3_prepare needs no SQLITE_SCHEMA."""
    return steps[-1].has_expired and is_legacy_failure(steps) and reports(steps[-1].marker, ROW, DONE, ERROR) and has_possible_effects(steps)


@difference("result", *ERROR_FIELDS, ends=True)
def expired_statement_has_its_own_error(steps):
    """If such a statement has failed on the marker too, the difference only shows when it is reset."""
    name, file, marker = steps[-1].call[0], steps[-1].file, steps[-1].marker
    if name == "reopen" and SCHEMA in file["result"] and len(file["result"]) == len(marker["result"]):
        is_own = all(ours not in (0, SCHEMA) if theirs == SCHEMA else ours == theirs for theirs, ours in zip(file["result"], marker["result"]))
        return is_own and all(file[name] == marker[name] for name in ERROR_FIELDS)
    return name in ("reset", "finalize") and file["result"] == SCHEMA and reports_failure(marker, SCHEMA)


@difference(*OUTCOME, ends=True)
def options_apply_only_to_prepare(steps):
    """The library checks options and limits once. SQLite checks them again when it recompiles a statement."""
    step = steps[-1]
    if not step.has_expired or not re.search(b"access to view|too many|too large|variable number", step.file["errmsg"]):
        return False
    since = steps[len(through(steps, "prepare", step.call[1])) :]
    has_run = reports(step.marker, ROW, DONE) or reports_failure(step.marker, ERROR)
    return has_run and has_possible_effects(steps) and bool(through(since, "db_config") or through(since, "call", "limit"))


@difference(*OUTCOME, ends=True)
def queries_hold_no_locks(steps):
    """A query has its own snapshot. It does not block DROP or VACUUM, and ROLLBACK does not abort it."""
    name, file, marker = steps[-1].call[0], steps[-1].file, steps[-1].marker
    if name not in ("step", "exec") or not any(before(steps)["stmt_busy"].values()) or not has_possible_effects(steps):
        return False
    if file["extended_errcode"] == ABORT_ROLLBACK:
        return name == "step" and reports(marker, ROW, DONE)
    sql = statement(steps)[1]
    is_blocked = code(file) == LOCKED or file["errmsg"] == b"cannot VACUUM - SQL statements in progress" or is_legacy_failure(steps)
    if not is_blocked or not re.search("DROP|VACUUM", sql):
        return False
    # The marker continues with the next statement, or finds that the connection is read-only.
    may_fail = re.search("(DROP|VACUUM).*;", sql) or code(marker) == READONLY
    has_other_error = may_fail and reports_failure(marker, LOCKED) and marker["errmsg"] != file["errmsg"]
    return reports(marker, DONE if name == "step" else 0) or has_other_error


@difference("result", *ERROR_FIELDS, ends=True)
def foreign_keys_are_fixed_in_a_transaction(steps):
    """The cluster sets them when the transaction starts."""
    call, marker = steps[-1].call, steps[-1].marker
    if call[:2] != ("db_config", ENABLE_FKEY) or call[2] < 0 or steps[-1].file["get_autocommit"]:
        return False
    has_message = b"ENABLE_FKEY inside a transaction" in marker["errmsg"] and marker["error_offset"] == -1
    return marker["result"] == (ERROR, -1) and reports_failure(marker) and has_message


@difference("result", *COUNTERS, ends=True)
def write_fails_as_a_whole(steps):
    """An autocommit write returns nothing until it has committed. If it is refused or cannot commit, the counters may not change."""
    file, marker = steps[-1].file, steps[-1].marker
    is_late = file["get_autocommit"] and (file["extended_errcode"] == CONSTRAINT_FOREIGNKEY or is_legacy_failure(steps))
    is_refused = file["errcode"] == READONLY or is_legacy_failure(steps) and file["total_changes"] == before(steps)["total_changes"]
    if not (is_late or is_refused) or not re.search("INSERT|UPDATE|DELETE", statement(steps)[1]):
        return False
    # `run` returns the results of prepare, the metadata and then the rows.
    result = (code(file), file["result"][1][:2]) if steps[-1].call[0] == "run" else file["result"]
    return marker["result"] == result and all(marker[name] in (file[name], before(steps)[name]) for name in COUNTERS)


def server_rowid(steps):
    """Returns the last value of the marker that does not come from sqlite3_set_last_insert_rowid."""
    for end in range(len(steps), 0, -1):
        call, rowid = steps[end - 1].call, steps[end - 1].marker["last_insert_rowid"]
        if call[0] == "reopen" or call[0] != "call" and rowid != before(steps[:end])["last_insert_rowid"]:
            return rowid
    return 0


@difference("last_insert_rowid")
def repeated_rowid_is_not_noticed(steps):
    """The value of sqlite3_set_last_insert_rowid stays until the server's changes."""
    is_kept = steps[-1].marker["last_insert_rowid"] == before(steps)["last_insert_rowid"]
    return is_kept and "INSERT" in statement(steps)[1] and steps[-1].file["last_insert_rowid"] == server_rowid(steps)


@difference("last_insert_rowid")
def vacuum_keeps_the_rowid(steps):
    """In SQLite 3.40, VACUUM sets it."""
    step, (_, sql) = steps[-1], statement(steps)
    if step.call[0] not in ("exec", "step") or "VACUUM" not in sql:
        return False
    # Upserts and WITHOUT ROWID tables count changes without setting the rowid.
    may_insert = "INSERT" in sql and step.file["total_changes"] != before(steps)["total_changes"]
    if may_insert and re.search("INSERT.*VACUUM", sql):
        # The file has overwritten the rowid of the insert before it could be read.
        return True
    is_kept = step.marker["last_insert_rowid"] == before(steps)["last_insert_rowid"]
    return is_kept and (not may_insert or bool(re.search("keyed|DO UPDATE", sql)))


@difference("result")
def sql_function_returns_the_rowid_of_the_server(steps):
    """It sees neither sqlite3_set_last_insert_rowid nor VACUUM."""
    call, file, marker = steps[-1].call, steps[-1].file["result"], steps[-1].marker["result"]
    sql = statement(steps)[1]
    if call[0] == "columns" and "last_insert_rowid()" in sql:
        rowid = server_rowid(through(steps, "step", call[1]))
        return len(file) == 3 and marker == [*file[:2], (file[2][0], rowid, rowid, b"%d" % rowid)]
    if call[0] != "exec":
        return False
    rowid = b"%d" % server_rowid(steps[:-1] if sql.startswith("SELECT") else steps)
    return marker == (*file[:2], [[(name, rowid if name == b"last_insert_rowid()" else value) for name, value in row] for row in file[2]])


@difference("stmt_busy")
def failed_statement_is_not_busy(steps):
    """In SQLite, a COMMIT that can be repeated stays busy."""
    expected = {slot: 0 if re.match("COMMIT|END|RELEASE", prepared(steps, slot)[1]) else busy for slot, busy in steps[-1].file["stmt_busy"].items()}
    return steps[-1].marker["stmt_busy"] == expected


def kind(sql):
    """Returns the transaction state that a statement needs on a marker."""
    if re.match("BEGIN (IMMEDIATE|EXCLUSIVE)|INSERT|UPDATE|DELETE|CREATE|DROP|ALTER|REINDEX|VACUUM|PRAGMA user_version =", sql):
        return TXN_WRITE
    is_read = re.match("SELECT|VALUES|WITH|PRAGMA (user_version|table_info|foreign_key_check|encoding|database_list|unknown)", sql)
    return TXN_READ if is_read else TXN_NONE


@difference("txn_state")
def transaction_state_follows_the_kind_of_statement(steps):
    """SQLite follows what a statement does."""
    step = steps[-1]
    state = step.marker["txn_state"]
    if step.file["get_autocommit"]:
        return state == (TXN_READ if any(step.marker["stmt_busy"].values()) else TXN_NONE)
    start = before(steps)["txn_state"]
    if step.call[0] not in ("exec", "run", "step"):
        return state == start
    statements = [sql.strip() for sql in statement(steps)[1].split(";")]
    reopened = through(steps, "reopen")
    highest = TXN_READ if reopened and reopened[-1].call[1] == 1 else TXN_WRITE
    if statements[0] in ("COMMIT", "END", "ROLLBACK") and code(step.file) == 0:
        start = TXN_READ if any(step.marker["stmt_busy"].values()) else TXN_NONE
    needed = min(highest, max(start, *map(kind, statements)))
    if code(step.file) in (0, ROW, DONE):
        return state == needed
    is_nested = step.file["errmsg"] == b"cannot start a transaction within a transaction" or is_legacy_failure(steps)
    begins = [at for at, sql in enumerate(statements) if re.match("BEGIN (IMMEDIATE|EXCLUSIVE)", sql)]
    if is_nested and begins and state == max(start, TXN_READ, *map(kind, statements[: begins[0]])):
        return True
    # Any other statement can fail before or after it has taken its lock. It must have those that it took on the file.
    if code(step.file) == READONLY and len(statements) == 1:
        needed = max(start, TXN_READ)
    taken = step.file["txn_state"] if not steps[1:] or step.file["txn_state"] > steps[-2].file["txn_state"] else TXN_NONE
    return max(start, taken) <= state <= needed
