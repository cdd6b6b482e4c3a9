//! Tests of the authorizer rules.

use d3b::{Code, Rejection};
use d3b_sqlite::connection::open_unfinished;
use d3b_sqlite::guard::{Guard, Mode};
use d3b_sqlite::prepare::prepare_single;
use d3b_sqlite::rejection::rejection;
use rusqlite::Connection;

use crate::database::create_reserved;

fn writer(directory: &tempfile::TempDir) -> (Connection, Guard) {
    let (connection, guard) = open_unfinished(&directory.path().join("db")).unwrap();
    connection.execute_batch("CREATE TABLE t(id INTEGER PRIMARY KEY, x); CREATE TABLE tables(x)").unwrap();
    create_reserved(&connection, "CREATE TABLE sqlite_d3b_state(x);").unwrap();
    (connection, guard)
}

fn run(connection: &Connection, guard: &Guard, mode: Mode, sql: &str) -> Result<(), Rejection> {
    if mode == Mode::WholeRows {
        guard.restrict(crate::database::catalogue_restriction());
    }
    guard.set(mode);
    guard.begin_operation();
    let mut statement = d3b_sqlite::error::split_error(prepare_single(connection, guard, &sql.into())).unwrap()?;
    let mut rows = statement.raw_query();
    loop {
        match rows.next() {
            Ok(Some(_)) => {}
            Ok(None) => return Ok(()),
            Err(error) => return Err(rejection(error, guard).unwrap()),
        }
    }
}

#[track_caller]
fn check(mode: Mode, expected: Option<Code>, texts: &[&str]) {
    let directory = tempfile::TempDir::new().unwrap();
    let (connection, guard) = writer(&directory);
    connection.execute_batch("ANALYZE").unwrap();
    for text in texts {
        let result = run(&connection, &guard, mode, text);
        assert_eq!(result.as_ref().err().map(|rejection| rejection.code), expected, "{text}: {result:?}");
    }
}

#[test]
fn statements_that_cannot_be_replicated_are_denied() {
    check(
        Mode::Write,
        Some(Code::StatementDenied),
        &[
            "ATTACH 'other' AS o",
            "DETACH main",
            "VACUUM",
            "vacuum into 'x'",
            "BEGIN",
            "COMMIT",
            "END",
            "ROLLBACK",
            "SAVEPOINT s",
            "SELECT load_extension('x')",
            "SELECT fts5_locale('en', 'x')",
            "INSERT INTO t(x) VALUES(fts5_source_id())",
            "PRAGMA foreign_keys=OFF",
            "PRAGMA data_version",
            "SELECT * FROM pragma_data_version",
            "SELECT * FROM dbstat",
            "SELECT * FROM sqlite_dbpage",
            "SELECT * FROM sqlite_d3b_state",
            "SELECT * FROM SQLITE_D3B_state",
            "INSERT INTO sqlite_d3b_state VALUES(1)",
            "UPDATE sqlite_d3b_state SET x = 1",
            "DELETE FROM sqlite_d3b_state",
            "DROP TABLE sqlite_d3b_state",
            "ALTER TABLE sqlite_d3b_state ADD COLUMN y",
            "CREATE TABLE sqlite_d3b_other(x)",
            "CREATE INDEX sqlite_d3b_i ON t(x)",
            "CREATE INDEX i ON sqlite_d3b_state(x)",
            "CREATE TRIGGER g AFTER INSERT ON sqlite_d3b_state BEGIN SELECT 1; END",
            "CREATE VIRTUAL TABLE v USING dbstat",
            "EXPLAIN DELETE FROM sqlite_d3b_state",
            "CREATE TABLE temp.sqlite_d3b_state(x)",
            "CREATE VIRTUAL TABLE temp.f USING fts5(x)",
            "PRAGMA temp.user_version = 5",
            "CREATE VIEW v AS SELECT * FROM sqlite_d3b_state",
            "CREATE VIEW v AS WITH a AS (SELECT * FROM \"sqlite_d3b_state\") SELECT * FROM a",
            "CREATE TRIGGER g AFTER INSERT ON t BEGIN DELETE FROM sqlite_d3b_state; END",
            "CREATE TABLE c(k REFERENCES sqlite_d3b_state(x) ON DELETE CASCADE)",
            "ALTER TABLE t ADD COLUMN k REFERENCES sqlite_d3b_state(x)",
            "ALTER TABLE t RENAME TO sqlite_d3b_t",
            "CREATE VIRTUAL TABLE f USING fts5(x, content='sqlite_d3b_state')",
            "CREATE VIRTUAL TABLE f USING fts5vocab(sqlite_d3b_f, 'row')",
            "WITH a AS (SELECT * FROM sqlite_d3b_state) SELECT * FROM a",
            "INSERT INTO sqlite_stat1 VALUES('t', NULL, '5')",
            ";DELETE FROM sqlite_stat1",
            "/**/; DELETE FROM sqlite_stat1",
        ],
    );
}

/// The function opens a savepoint, whose denial would report an unrelated cause.
#[test]
fn optimize_function_is_denied_with_its_alternative() {
    let directory = tempfile::TempDir::new().unwrap();
    let (connection, guard) = writer(&directory);
    connection.execute_batch("CREATE VIRTUAL TABLE f USING fts4(x); INSERT INTO f VALUES('a')").unwrap();
    for mode in [Mode::Read, Mode::Write] {
        let rejection = run(&connection, &guard, mode, "SELECT optimize(f) FROM f").unwrap_err();
        assert!(format!("{rejection:?}").contains("VALUES('optimize')"), "{rejection:?}");
    }
}

#[test]
fn ordinary_sql_is_allowed() {
    check(
        Mode::Write,
        None,
        &[
            "SELECT 1; -- and a comment",
            "/* first */ SELECT 1 /* unfinished",
            "VALUES(1), (2)",
            "INSERT INTO t(x) VALUES(random()), (hex(randomblob(3))), (datetime('now'))",
            "WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n LIMIT 9) INSERT INTO t(x) SELECT i FROM n",
            "UPDATE t SET x = 1",
            "DELETE FROM t",
            "CREATE TABLE u AS SELECT * FROM t",
            "CREATE INDEX i ON t(x)",
            "CREATE VIEW v AS SELECT x FROM t",
            "CREATE TRIGGER g AFTER INSERT ON t BEGIN DELETE FROM u; END",
            "INSERT INTO t(x) VALUES(1)",
            "ANALYZE",
            "ANALYZE t",
            "REINDEX",
            "ALTER TABLE t ADD COLUMN y",
            "ALTER TABLE t RENAME COLUMN y TO z",
            "ALTER TABLE u RENAME TO w",
            "ALTER TABLE w DROP COLUMN x",
            ";INSERT INTO t(x) VALUES('not sqlite_d3b_state')",
            "CREATE VIRTUAL TABLE f USING fts5(text)",
            "INSERT INTO f VALUES('hello')",
            "SELECT * FROM f WHERE f MATCH 'hello'",
            "INSERT INTO f(f) VALUES('optimize')",
            "DROP TABLE f",
            "CREATE VIRTUAL TABLE r USING rtree(id, a, b)",
            "INSERT INTO r VALUES(1, 2, 3)",
            "SELECT * FROM json_each('[1]')",
            "PRAGMA table_info(t)",
            "SELECT * FROM pragma_table_info('t')",
            "PRAGMA user_version",
            "PRAGMA user_version = 5",
            "PRAGMA foreign_key_check",
            "EXPLAIN SELECT * FROM t",
            "DROP TRIGGER g",
            "DROP VIEW v",
            "DROP TABLE w",
            "SELECT changes(), last_insert_rowid()",
        ],
    );
}

#[test]
fn statistics_are_written_by_analyze_only() {
    let directory = tempfile::TempDir::new().unwrap();
    let (connection, guard) = writer(&directory);
    connection.execute_batch("CREATE INDEX i ON t(x); INSERT INTO t VALUES(1, 2); ANALYZE").unwrap();
    for text in ["DELETE FROM sqlite_stat1", "UPDATE sqlite_stat1 SET stat = '9'", "DROP TABLE sqlite_stat1"] {
        assert!(run(&connection, &guard, Mode::Write, text).is_err(), "{text}");
    }
    run(&connection, &guard, Mode::Write, "DROP INDEX i").unwrap();
    run(&connection, &guard, Mode::Write, "SELECT * FROM sqlite_stat1").unwrap();
    let hidden = "SELECT count(*) FROM sqlite_stat1 WHERE tbl LIKE 'sqlite%'";
    guard.set(Mode::Internal);
    connection.execute_batch("INSERT INTO sqlite_d3b_state VALUES(1)").unwrap();
    run(&connection, &guard, Mode::Write, "ANALYZE").unwrap();
    assert_eq!(connection.query_row(hidden, [], |row| row.get::<_, i64>(0)).unwrap(), 0);
}

#[test]
fn read_mode_denies_writes() {
    check(Mode::Read, None, &["SELECT * FROM t", "PRAGMA page_count", "SELECT sqlite_version()", "EXPLAIN SELECT 1"]);
    let writes =
        ["INSERT INTO t(x) VALUES(1)", "CREATE TABLE u(x)", "ANALYZE", "DROP TABLE t", "PRAGMA user_version = 5"];
    check(Mode::Read, Some(Code::StatementDenied), &writes);
}

#[test]
fn raw_clients_may_only_insert_and_delete_in_tables() {
    check(Mode::WholeRows, None, &["INSERT INTO tables VALUES(1)", "DELETE FROM tables", "SELECT * FROM tables"]);
    let others = ["UPDATE tables SET x = 1", "INSERT INTO t(x) VALUES(1)", "CREATE TABLE u(x)", "DROP TABLE tables"];
    check(Mode::WholeRows, Some(Code::StatementDenied), &others);
}

#[test]
fn only_single_statements_are_accepted() {
    check(
        Mode::Write,
        Some(Code::BadRequest),
        &["", " ", ";", "-- nothing", "/* nothing */", "SELECT 1; SELECT 2", "SELECT 1; garbage", "SELECT 1\0"],
    );
    check(Mode::Write, Some(Code::SqlError), &["SELEC 1", "SELECT * FROM nowhere"]);
}

#[test]
fn long_statements_are_interrupted() {
    let long =
        "WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n LIMIT 5000000) SELECT i FROM n WHERE i < 0";
    check(Mode::Write, Some(Code::TooLarge), &[long]);
}
