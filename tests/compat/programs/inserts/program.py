"""Compares repeated inserts with those into a plain file, and makes queued ones fail."""

import itertools
import os
import signal
import sqlite3
import subprocess

from cluster import statement_count

ENDPOINTS = os.environ["D3B_ENDPOINTS"].split(",")
ROWS = [(number, f"text {number}") for number in range(1, 41)]
INSERT = "INSERT INTO t(a, b) VALUES(?, ?)"

SCHEMAS = [
    "CREATE TABLE t(a, b)",
    "CREATE TABLE t(id INTEGER PRIMARY KEY, a TEXT, b REAL, c DEFAULT 'x'); CREATE INDEX i ON t(a, b)",
    "CREATE TABLE t(id INTEGER PRIMARY KEY AUTOINCREMENT, a, b)",
    "CREATE TABLE t(a INTEGER PRIMARY KEY, b)",
    "CREATE TABLE t(a NOT NULL, b)",
    "CREATE TABLE t(a NOT NULL ON CONFLICT IGNORE, b)",
    "CREATE TABLE t(a UNIQUE, b)",
    "CREATE TABLE t(a PRIMARY KEY, b) WITHOUT ROWID",
    "CREATE TABLE t(a CHECK(a > 0), b)",
    "CREATE TABLE t(a INT, b ANY) STRICT",
    "CREATE TABLE t(a, b, c AS (json(a)) STORED)",
    "CREATE TABLE t(a, b); CREATE INDEX i ON t(json(a))",
    "CREATE TABLE p(id INTEGER PRIMARY KEY); INSERT INTO p VALUES(1); CREATE TABLE t(a REFERENCES p, b);"
    "WITH RECURSIVE c(n) AS (SELECT 2 UNION SELECT n + 1 FROM c LIMIT 39) INSERT INTO p SELECT n FROM c",
    "CREATE TABLE t(a, b); CREATE TRIGGER r BEFORE INSERT ON t WHEN new.a < 0 BEGIN SELECT RAISE(IGNORE); END",
    "CREATE TABLE t(a, b); CREATE TEMP TABLE t(a UNIQUE, b)",
]
STATEMENTS = [INSERT, "INSERT OR IGNORE INTO t(b, a) VALUES(?2, ?1);"]
# Each is refused or skipped by some schema.
ODD_VALUES = [None, 1, -1, "not a number"]


def connect(path="app.db"):
    return sqlite3.connect(path, isolation_level=None, timeout=60)


def elsewhere(*arguments):
    subprocess.run(["d3bctl", *arguments], check=True, stdout=subprocess.DEVNULL)


def outcome(work, *arguments):
    try:
        return work(*arguments)
    except sqlite3.Error as error:
        return error.sqlite_errorname, str(error)


def observe(db, schema, sql):
    db.executescript(f"PRAGMA foreign_keys = ON; BEGIN; {schema}")
    seen = []
    for value in ODD_VALUES:
        seen.append(outcome(lambda: db.executemany(sql, [*ROWS[:9], (value, "odd"), *ROWS[9:12]]).rowcount))
        seen += db.total_changes, db.execute("SELECT changes(), last_insert_rowid(), total_changes()").fetchall()
        seen.append(db.execute("SELECT *, typeof(a), typeof(b) FROM t").fetchall())
        db.execute("DELETE FROM t")
    seen.append([db.execute(sql, row).lastrowid for row in ROWS[:9]])
    db.executemany(sql, ROWS[9:])
    db.execute("ROLLBACK")
    return [*seen, db.total_changes]


def results_are_those_of_a_file():
    plain, linked = connect("plain.db"), connect()
    for case in itertools.product(SCHEMAS, STATEMENTS):
        expected, found = observe(plain, *case), observe(linked, *case)
        assert found == expected, (case, found, expected)


def start(rows=ROWS):
    """Returns a connection with queued rows."""
    db = connect()
    db.executescript("DROP TABLE IF EXISTS t; CREATE TABLE t(a, b); BEGIN")
    db.executemany(INSERT, rows)
    return db


def stored():
    return connect().execute("SELECT * FROM t").fetchall()


def many_rows_take_few_requests():
    rows = ROWS * 100 + [(0, b"large" * 100_000)] + ROWS
    requests = statement_count(ENDPOINTS)
    start(rows).execute("COMMIT")
    assert statement_count(ENDPOINTS) - requests < 30
    assert stored() == rows


def constraint_added_by_another_client_is_reported_for_its_row():
    db = start()
    db.execute("COMMIT")
    elsewhere("query", "app", "CREATE UNIQUE INDEX u ON t(a)")
    db.execute("BEGIN")
    rows = [(number, "") for number in range(60, 0, -1)]
    assert outcome(db.executemany, INSERT, rows)[0] == "SQLITE_CONSTRAINT_UNIQUE"
    db.execute("COMMIT")
    assert stored() == ROWS + rows[:20]


def check_constraint_counts_although_the_driver_caches_pragmas():
    db = connect()
    db.executescript("DROP TABLE t; CREATE TABLE t(a CHECK(a < 30), b)")
    for value in 0, 1, 0:
        db.execute(f"PRAGMA ignore_check_constraints = {value}")
    db.execute("BEGIN")
    assert db.executemany("INSERT OR IGNORE INTO t VALUES(?, ?)", ROWS).rowcount == 29
    db.close()


def queued_rows_follow_savepoints_and_closing():
    db = start()
    db.execute("SAVEPOINT a")
    db.executemany(INSERT, ROWS)
    for sql in "ROLLBACK TO a", "COMMIT", "BEGIN":
        db.execute(sql)
    db.executemany(INSERT, ROWS)
    db.close()
    assert stored() == ROWS


def failure_of_queued_rows_fails_the_transaction():
    # The first sends the queue from sqlite3_last_insert_rowid, which cannot report an error.
    for statement, arguments in (INSERT, ROWS[0]), ("SELECT 1", ()), ("COMMIT", ()):
        db = start()
        elsewhere("limits", "app", "--access", "suspended")
        outcome(db.execute, statement, arguments)
        elsewhere("limits", "app", "--access", "read-write")
        if statement != "COMMIT":
            assert "earlier INSERT" in outcome(db.execute, INSERT, ROWS[0])[1] and db.in_transaction
        assert "earlier INSERT" in outcome(db.execute, "COMMIT")[1]
        assert stored() == [] and not db.in_transaction


def queued_rows_survive_the_leader():
    db = start(ROWS * 30)
    os.kill(int(os.environ["LEADER_PID"]), signal.SIGKILL)
    db.execute("COMMIT")
    assert stored() == ROWS * 30


results_are_those_of_a_file()
many_rows_take_few_requests()
constraint_added_by_another_client_is_reported_for_its_row()
check_constraint_counts_although_the_driver_caches_pragmas()
queued_rows_follow_savepoints_and_closing()
failure_of_queued_rows_fails_the_transaction()
queued_rows_survive_the_leader()
