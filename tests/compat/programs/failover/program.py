"""Uses only Python's sqlite3 module. The first endpoint is the leader, so it hosts the transactions."""

import os
import signal
import sqlite3
import threading
from concurrent.futures import ThreadPoolExecutor


def connect():
    return sqlite3.connect("app.db", timeout=120, isolation_level=None, check_same_thread=False)


def failure(action):
    try:
        action()
    except sqlite3.Error as error:
        return error
    raise AssertionError("expected an error")


def error_of(db, sql):
    return str(failure(lambda: db.execute(sql).fetchall()))


def value(sql):
    return connect().execute(sql).fetchone()[0]


db = connect()
db.executescript("CREATE TABLE counter(n); INSERT INTO counter VALUES(0); CREATE TABLE log(entry)")

# A result without an end can only be streamed. The program writes while it reads.
ENDLESS = "WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n) SELECT "
rows = db.execute(f"{ENDLESS} i FROM n")
assert rows.fetchmany(5000)[-1] == (5000,)
db.execute("INSERT INTO log VALUES('while reading')")
assert rows.fetchmany(5000)[-1] == (10000,)
rows.close()

# Interrupts are repeated, because one that precedes the statement has no effect.
with ThreadPoolExecutor() as pool:
    running, pause = pool.submit(error_of, db, f"{ENDLESS} count(*) FROM n"), threading.Event()
    while not running.done():
        pause.wait(0.3)
        db.interrupt()
    assert running.result() == "interrupted"

# An interrupt does not stop a running write.
writer = connect()
writer.create_function("interrupt", 0, lambda: writer.interrupt() or 0)
assert writer.execute("UPDATE counter SET n = interrupt() RETURNING n").fetchall() == [(0,)]

# Threads share one connection, and have their own.
with ThreadPoolExecutor(4) as pool:
    list(pool.map(lambda at: (db if at % 2 else connect()).execute(f"UPDATE counter SET n = n + 1 -- {at}"), range(20)))
assert value("SELECT n FROM counter") == 20

# A child can use an inherited connection, but cannot commit or roll back its parent's transaction.
db.executescript("BEGIN; INSERT INTO log VALUES('parent')")
if (child := os.fork()) == 0:
    is_refused = "belongs to the parent" in error_of(db, "COMMIT")
    db.execute("ROLLBACK")
    os._exit(0 if is_refused and db.execute("SELECT count(*) FROM log").fetchone() == (1,) else 1)
assert os.waitpid(child, 0)[1] == 0
db.execute("COMMIT")

# Another client's schema change does not mislabel columns.
connect().executescript("ALTER TABLE counter ADD COLUMN label DEFAULT 'new'")
assert [column[0] for column in db.execute("SELECT * FROM counter").description] == ["n", "label"]

# Temporary tables follow rollbacks, and hide ordinary ones.
other = connect()
other.executescript("BEGIN; CREATE TEMP TABLE w(a); ROLLBACK; CREATE TEMP TABLE w(a, b); INSERT INTO w VALUES(1, 2)")
other.execute("CREATE TEMP TABLE counter AS SELECT b FROM w")
assert other.execute("SELECT b FROM counter").fetchall() == [(2,)]

# A function's writes would be repeated with each attempt.
other = connect()
other.create_function("write", 0, lambda: error_of(other, "DELETE FROM counter"))
assert "writing from a user-defined function" in other.execute("SELECT write()").fetchone()[0]

# A trigger that another client has added does not ignore a redefined function.
other.create_function("lower", 1, str.lower)
connect().execute("CREATE TRIGGER folded AFTER UPDATE ON counter BEGIN INSERT INTO log VALUES(lower('A')); END")
assert "lower" in error_of(other, "UPDATE counter SET n = 0")

# A new connection does not ignore it in another client's view either.
connect().execute("CREATE VIEW shouted AS SELECT upper('a')")
reopened = connect()
reopened.create_function("upper", 1, lambda _: "redefined")
assert reopened.execute("SELECT * FROM shouted").fetchall() == [("redefined",)]

# ALTER TABLE checks another client's views with the program's functions.
migrating = connect()
migrating.create_function("answer", 0, lambda: 42)
migrating.execute("CREATE TABLE draft(x)")
connect().executescript("CREATE VIEW answers AS SELECT answer(); CREATE VIEW nested AS SELECT * FROM answers")
migrating.execute("ALTER TABLE draft RENAME TO final")
migrating.executescript("DROP VIEW nested; DROP VIEW answers; DROP TABLE final")

# In a transaction, or with a user-defined function, a result is limited to 64 MiB.
for start, column in [("BEGIN", "1"), ("", "one()")]:
    limited = connect()
    limited.create_function("one", 0, lambda: 1)
    limited.executescript(start)
    error = error_of(limited, f"{ENDLESS} {column}, zeroblob(1 << 20) FROM n LIMIT 65")
    assert "64 MiB" in error or str(64 << 20) in error, error
    limited.close()

# Only a transaction that has sent at most 16 MiB can be replayed.
small, large = connect(), connect()
for connection, size in [(small, 15 << 20), (large, 16 << 20)]:
    connection.execute("BEGIN")
    connection.execute("SELECT length(?)", ["x" * size]).fetchall()

# This query sends some rows, and then no more. Only the process that started it can read them.
rows = connect().execute(f"{ENDLESS} i FROM n WHERE i <= 20000")
if (child := os.fork()) == 0:
    os._exit(0 if "belongs to the parent" in str(failure(rows.fetchall)) else 1)
assert os.waitpid(child, 0)[1] == 0

# A lost transaction is replayed, unless the program has seen a result that is no longer true.
stale = connect()
stale.executescript("BEGIN; SELECT count(*) FROM log")
db.executescript("BEGIN; INSERT INTO log VALUES('before')")
# The replica dies between two rounds of this statement, which starts over.
victims = [int(os.environ["LEADER_PID"])]
other.create_function("kill", 0, lambda: victims and os.kill(victims.pop(), signal.SIGKILL) or 7)
assert other.execute("SELECT kill()").fetchall() == [(7,)]
db.execute("INSERT INTO log VALUES('after')")
db.execute("COMMIT")
for sql in ["INSERT INTO log VALUES('stale')", "COMMIT"]:
    assert "its results have changed" in error_of(stale, sql)
stale.execute("ROLLBACK")
assert stale.execute("SELECT group_concat(entry) FROM log").fetchone() == ("while reading,parent,before,after",)
assert small.execute("SELECT 1").fetchall() == [(1,)] and small.in_transaction
assert failure(lambda: large.execute("SELECT 1")).sqlite_errorname == "SQLITE_BUSY_SNAPSHOT"
assert failure(rows.fetchall).sqlite_errorname == "SQLITE_IOERR"
