//! Provokes errors that [`d3b::sql::message`] translates, so that a change of wording in SQLite is noticed.

use d3b::Reason;
use d3b::sql::message::translate;
use d3b_sqlite::error::message;
use rusqlite::Connection;

#[test]
fn translates_the_messages_of_the_bundled_sqlite() {
    let connection = Connection::open_in_memory().unwrap();
    connection.execute_batch("CREATE TABLE t(x); CREATE INDEX i ON t(x) WHERE x > 0; CREATE TABLE \"a b\"(x)").unwrap();
    for (sql, reason, name) in [
        ("SELEC 1", Reason::Syntax, None),
        ("SELECT 1 'a' 'no such table: t'", Reason::Syntax, None),
        ("SELECT 'open", Reason::Syntax, None),
        ("SELECT (", Reason::IncompleteInput, None),
        ("SELECT * FROM main.u", Reason::NoSuchTable, Some("main.u")),
        ("SELECT t.y FROM t", Reason::NoSuchColumn, Some("t.y")),
        ("INSERT INTO t(y) VALUES(1)", Reason::NoSuchColumn, Some("y")),
        ("ALTER TABLE t DROP COLUMN y", Reason::NoSuchColumn, Some("y")),
        ("DROP VIEW v", Reason::NoSuchObject, Some("v")),
        ("DROP INDEX j", Reason::NoSuchObject, Some("j")),
        ("DROP TRIGGER g", Reason::NoSuchObject, Some("g")),
        ("SELECT f(1)", Reason::NoSuchFunction, Some("f")),
        ("SELECT abs()", Reason::FunctionArity, Some("abs")),
        ("SELECT x FROM t ORDER BY x COLLATE c", Reason::NoSuchCollation, Some("c")),
        ("CREATE VIRTUAL TABLE v USING m", Reason::NoSuchModule, Some("m")),
        ("CREATE VIRTUAL TABLE v USING fts5(x, tokenize=k)", Reason::NoSuchTokenizer, Some("k")),
        ("CREATE VIRTUAL TABLE v USING fts4(x, tokenize=k)", Reason::NoSuchTokenizer, Some("k")),
        ("CREATE TABLE \"a b\"(x)", Reason::ObjectExists, Some("a b")),
        ("CREATE TABLE [a b](x)", Reason::ObjectExists, Some("a b")),
        ("CREATE TABLE sqlite_x(x)", Reason::ReservedName, Some("sqlite_x")),
        ("CREATE INDEX i ON t(x)", Reason::ObjectExists, Some("i")),
        ("SELECT * FROM t INDEXED BY i", Reason::NoQueryPlan, None),
        (
            "CREATE VIEW v AS SELECT f(); CREATE VIEW w AS SELECT * FROM v; ALTER TABLE t RENAME TO u",
            Reason::NoSuchFunction,
            Some("f"),
        ),
    ] {
        let error = connection.execute_batch(sql).unwrap_err();
        assert_eq!(message(&error).and_then(translate), Some((reason, name)), "{sql}: {error}");
    }
}
