"""Each function starts with a spare socket and schema."""

import ctypes
import os
import sqlite3
import subprocess
from contextlib import closing
from pathlib import Path

from cluster import statement_count

ENDPOINTS = os.environ["D3B_ENDPOINTS"].split(",")
api = ctypes.CDLL(None)
api.sqlite3_column_decltype.restype = ctypes.c_char_p


def connect():
    return closing(sqlite3.connect("app.db", isolation_level=None))


def once(*statements):
    """Runs statements on a new connection, and returns the rows of the last."""
    with connect() as db:
        return [db.execute(sql).fetchall() for sql in statements][-1]


def elsewhere(*arguments):
    subprocess.run(["d3bctl", *arguments], check=True, stdout=subprocess.DEVNULL)


def tcp_sockets():
    """Returns the inodes of this process's TCP sockets."""
    inodes = {line.split()[9] for line in Path("/proc/self/net/tcp").read_text().splitlines()[1:]}
    return {str(path.stat().st_ino) for path in Path("/proc/self/fd").iterdir() if path.exists()} & inodes


def declared_type(sql):
    """Returns what a new connection reports before the first step of a query, or `None` if the query fails."""
    db, stmt = ctypes.c_void_p(), ctypes.c_void_p()
    api.sqlite3_open(b"app.db", ctypes.byref(db))
    failed = api.sqlite3_prepare_v2(db, sql, -1, ctypes.byref(stmt), None)
    declared = None if failed else api.sqlite3_column_decltype(stmt, 0)
    if not failed and api.sqlite3_step(stmt) not in (sqlite3.SQLITE_ROW, sqlite3.SQLITE_DONE):
        declared = None
    api.sqlite3_finalize(stmt)
    api.sqlite3_close(db)
    return declared


def connecting_takes_no_request_and_no_socket():
    sockets, requests = tcp_sockets(), statement_count(ENDPOINTS)
    unclosed = [sqlite3.connect("app.db") for _ in range(3)]
    for db in unclosed:
        db.executescript("PRAGMA foreign_keys = ON; PRAGMA journal_mode = WAL; SELECT count(*) FROM t")
    assert (tcp_sockets(), statement_count(ENDPOINTS)) == (sockets, requests + 3) and sockets


def deferred_begin_takes_no_request():
    requests = statement_count(ENDPOINTS)
    once("BEGIN", "DELETE FROM t", "COMMIT")
    assert statement_count(ENDPOINTS) == requests + 2


def failure_of_deferred_begin_leaves_the_transaction_open():
    with connect() as db:
        db.execute("SELECT * FROM t")
        elsewhere("download", "app", "copy.db")
        elsewhere("upload", "--replace", "app", "copy.db")
        db.executescript("BEGIN; COMMIT")
        db.execute("BEGIN")
        try:
            db.execute("INSERT INTO t VALUES(1)")
        except sqlite3.OperationalError as error:
            assert "was replaced" in str(error) and db.in_transaction
        else:
            raise AssertionError("the connection has not noticed the replacement")
        db.execute("INSERT INTO t VALUES(2)")
        assert db.execute("SELECT a FROM t").fetchall() == [(2,)]
        db.execute("ROLLBACK")
    assert once("SELECT a FROM t") == []


def session_state_is_not_inherited():
    once("CREATE TEMP TABLE t(hidden)", "INSERT INTO t VALUES(1)", "PRAGMA foreign_keys = ON", "SELECT 1", "PRAGMA query_only = ON")
    once("BEGIN", "CREATE TABLE uncommitted(a)")
    assert once("SELECT total_changes(), foreign_keys FROM pragma_foreign_keys") == [(0, 0)]
    assert declared_type(b"SELECT hidden FROM t") is declared_type(b"SELECT a FROM uncommitted") is None
    once("DELETE FROM t")


def changes_by_other_clients_are_seen_before_the_first_step():
    for declared in "INT", "TEXT":
        elsewhere("query", "app", f"CREATE TABLE u(a {declared})")
        assert [declared_type(b"SELECT a FROM u") for _ in range(2)] == [declared.encode()] * 2
        elsewhere("query", "app", "DROP TABLE u")
    assert declared_type(b"SELECT a FROM u") is None


def reading_columns_early_causes_no_conflict():
    with connect() as holder:
        holder.executescript("BEGIN; CREATE INDEX unrelated ON t(a)")
        once("SELECT 1")
        db, stmt = ctypes.c_void_p(), ctypes.c_void_p()
        api.sqlite3_open(b"app.db", ctypes.byref(db))
        api.sqlite3_exec(db, b"BEGIN", None, None, None)
        api.sqlite3_prepare_v2(db, b"DELETE FROM t", -1, ctypes.byref(stmt), None)
        assert api.sqlite3_column_count(stmt) == 0
        holder.execute("COMMIT")
    assert api.sqlite3_step(stmt) == sqlite3.SQLITE_DONE
    api.sqlite3_finalize(stmt)
    api.sqlite3_close(db)
    once("DROP INDEX unrelated")


def authorizer_sees_the_current_schema():
    once("CREATE VIEW shown AS SELECT 1 AS x")
    once("SELECT x FROM shown")
    elsewhere("query", "app", "DROP VIEW shown")
    elsewhere("query", "app", "CREATE VIEW shown AS SELECT a AS x FROM t")
    read = []
    with connect() as db:
        db.set_authorizer(lambda _action, table, *_: read.append(table) or sqlite3.SQLITE_OK)
        db.execute("SELECT x FROM shown")
    assert "t" in read
    once("DROP VIEW shown")


def inherited_schema_can_be_changed():
    with connect() as db:
        db.executescript("ALTER TABLE t ADD b; CREATE VIRTUAL TABLE words USING fts5(w); CREATE INDEX i ON t(b)")
    for _ in range(2):
        assert once("SELECT b, w FROM t, words('x')") == []
    once("DROP TABLE words", "DROP INDEX i", "ALTER TABLE t DROP b")


def inherited_schema_still_calls_functions():
    for kind in "TABLE", "VIEW":
        once("DROP VIEW IF EXISTS v", f"CREATE {kind} v AS SELECT 1")
        once("SELECT * FROM v")
        elsewhere("query", "app", f"DROP {kind} v")
        elsewhere("query", "app", "CREATE VIEW v AS SELECT upper('a')")
        for _ in range(2):
            check_own_function()


def check_own_function():
    with connect() as db:
        db.create_function("upper", 1, lambda _: "own")
        assert db.execute("SELECT * FROM v").fetchall() == [("own",)]


def other_credentials_get_another_socket():
    sockets = tcp_sockets()
    os.environ["D3B_TOKEN"] = os.urandom(8).hex()
    try:
        once("SELECT 1")
    except sqlite3.Error:
        pass
    del os.environ["D3B_TOKEN"]
    assert tcp_sockets() - sockets


def child_opens_its_own_socket():
    sockets = tcp_sockets()
    if (child := os.fork()) == 0:
        once("SELECT 1")
        os._exit(0 if tcp_sockets() - sockets else 1)
    assert os.waitpid(child, 0)[1] == 0
    assert once("SELECT 1") == [(1,)] and tcp_sockets() == sockets


def program_may_close_every_descriptor():
    os.closerange(3, 1000)
    files = [os.open("own", os.O_RDWR | os.O_CREAT) for _ in range(50)]
    assert once("SELECT 1") == [(1,)]
    assert all(os.path.samestat(os.fstat(file), os.stat("own")) for file in files) and os.stat("own").st_size == 0


COUNT_SOCKETS = [
    connecting_takes_no_request_and_no_socket,
    deferred_begin_takes_no_request,
    other_credentials_get_another_socket,
    child_opens_its_own_socket,
]
once("CREATE TABLE t(a)")
for check in [
    *COUNT_SOCKETS,
    session_state_is_not_inherited,
    changes_by_other_clients_are_seen_before_the_first_step,
    reading_columns_early_causes_no_conflict,
    authorizer_sees_the_current_schema,
    failure_of_deferred_begin_leaves_the_transaction_open,
    inherited_schema_can_be_changed,
    inherited_schema_still_calls_functions,
    program_may_close_every_descriptor,
]:
    # A slow response is streamed, which costs the socket, and a slow test outlasts the spares.
    for attempts_left in reversed(range(5 if check in COUNT_SOCKETS else 1)):
        once("SELECT 1")
        try:
            check()
            break
        except AssertionError:
            if not attempts_left:
                raise
