"""The differences between a file and a marker that remain by design. docs/reference/c-api.md lists them too.

Each function gets the steps so far, and returns whether it explains the last one. It excuses only the fields that it names.
Without any, it ends the sequence, because the two databases or connections no longer have the same state.
"""

import re

from c_api import DONE, ROW

ERROR = 1
LOCKED = 6
READONLY = 8
ABORT_ROLLBACK = 516
CONSTRAINT_FOREIGNKEY = 787
ENABLE_FKEY = 1002
LEGACY = ["prepare", "prepare16"]

DIFFERENCES = []


def difference(*fields):
    def register(function):
        function.fields = set(fields)
        DIFFERENCES.append(function)
        return function

    return register


def prepared(steps, slot):
    """Returns the prepare function and the SQL of a statement."""
    return next((step.call[2:4] for step in reversed(steps) if step.call[:2] == ("prepare", slot)), (None, ""))


def statement(steps):
    """The same for the last step."""
    name, first, *_ = steps[-1].call
    return (name, first) if name in ("exec", "run") else prepared(steps, first)


def is_legacy_failure(steps):
    """Such a step does not say why it has failed."""
    return steps[-1].call[0] == "step" and steps[-1].file["result"] == ERROR and statement(steps)[0] in LEGACY


@difference("errmsg", "error_offset")
def earlier_error_is_forgotten(steps):
    """SQLite does not always clear the message and offset of an earlier error."""
    file, marker = steps[-1].file, steps[-1].marker
    is_generic = marker["errmsg"] in (b"another row available", b"no more rows available", b"SQL logic error")
    has_old_offset = any(step.file["error_offset"] == file["error_offset"] for step in steps[:-1])
    is_message_excused = file["errmsg"] == marker["errmsg"] or is_generic and steps[-1].call[0] == "step"
    return is_message_excused and (file["error_offset"] == marker["error_offset"] or has_old_offset)


@difference("errcode", "extended_errcode", "errmsg", "error_offset")
def reset_repeats_every_error(steps):
    """If SQLite could not recompile a statement, reset returns the error without setting it."""
    step = steps[-1]
    return step.call[0] in ("reset", "finalize") and step.file["result"] == ERROR and step.file["errmsg"] == steps[-2].file["errmsg"]


@difference()
def statements_do_not_expire(steps):
    """The cluster compiles a statement when it runs, so sqlite3_prepare needs no SQLITE_SCHEMA."""
    return any(step.has_expired and statement(steps[: at + 1])[0] in LEGACY for at, step in enumerate(steps))


@difference()
def options_apply_only_to_prepare(steps):
    """The library checks options and limits once. SQLite checks them again when it recompiles a statement."""
    if not steps[-1].has_expired:
        return False
    start = max(at for at, step in enumerate(steps) if step.call[:2] == ("prepare", steps[-1].call[1]))
    return any(step.call[0] == "db_config" or step.call[:2] == ("call", "limit") for step in steps[start:])


@difference()
def queries_hold_no_locks(steps):
    """A query has its own snapshot. It does not block DROP or VACUUM, and ROLLBACK does not abort it."""
    file = steps[-1].file
    if is_legacy_failure(steps) and any(file["stmt_busy"].values()) and re.match("DROP|VACUUM", statement(steps)[1]):
        return True
    return file["extended_errcode"] in (LOCKED, ABORT_ROLLBACK) or b"SQL statements in progress" in file["errmsg"]


@difference()
def foreign_keys_are_fixed_in_a_transaction(steps):
    """The cluster sets them when the transaction starts."""
    return steps[-1].call[:2] == ("db_config", ENABLE_FKEY) and steps[-1].call[2] >= 0 and not steps[-1].file["get_autocommit"]


@difference()
def write_fails_as_a_whole(steps):
    """An autocommit write returns nothing until it has committed. If it is refused or cannot commit, the counters may not change."""
    step = steps[-1]
    fields = step.new_differences(steps[-2] if steps[1:] else None)
    allowed = {"changes", "total_changes", "last_insert_rowid", "txn_state", "errmsg"} | ({"result"} if step.call[0] == "run" else set())
    is_late = step.file["extended_errcode"] == CONSTRAINT_FOREIGNKEY and step.file["get_autocommit"]
    return (is_legacy_failure(steps) or is_late or step.file["errcode"] == READONLY) and fields <= allowed and bool(fields - {"txn_state", "errmsg"})


@difference("last_insert_rowid", "result")
def rowid_is_only_set_by_inserts(steps):
    """The cluster does not learn of sqlite3_set_last_insert_rowid. In SQLite 3.40, VACUUM sets it too."""
    step = steps[-1]
    was_set = any(step.call[:2] == ("call", "set_last_insert_rowid") or "VACUUM" in str(step.call) for step in steps)
    return was_set and (step.file["result"] == step.marker["result"] or "last_insert_rowid()" in statement(steps)[1])


@difference("stmt_busy")
def failed_statement_is_not_busy(steps):
    """In SQLite, a COMMIT that can be repeated stays busy."""
    slots = [slot for slot, is_busy in steps[-1].file["stmt_busy"].items() if is_busy != steps[-1].marker["stmt_busy"][slot]]
    return all(re.match("COMMIT|END|RELEASE", prepared(steps, slot)[1]) for slot in slots)


@difference("txn_state")
def transaction_state_follows_the_kind_of_statement(steps):
    """SQLite follows what a statement does. The two agree if it succeeds, and uses the rows of a permanent table."""
    exact = r"\s*(BEGIN|COMMIT|END|ROLLBACK|SAVEPOINT|RELEASE|rest|(UPDATE|SELECT|INSERT|DELETE).* (t|v|child|keyed|typed)\b|$)"
    for end in range(len(steps), 0, -1):
        step = steps[end - 1]
        if step.file["txn_state"] == step.marker["txn_state"] == 0:
            break
        if step.call[0] in ("exec", "run", "step"):
            is_exact = all(re.match(exact, sql) for sql in statement(steps[:end])[1].split(";"))
            if not is_exact or step.file["errcode"] not in (0, ROW, DONE):
                return True
    return False
