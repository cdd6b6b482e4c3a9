//! Operation limits are identical on every replica. Tests lower them so that ordinary statements reach them.

use super::*;

/// Twenty rows.
const TWENTY: &str = "WITH n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n LIMIT 20)";

/// Runs each statement as an operation on two engines, which must agree. Returns each rejection code, if any.
#[track_caller]
fn codes(setup: &[&str], texts: &[&str]) -> Vec<Option<Code>> {
    let mut lab = Lab::with_database("shop");
    results(&lab.one(sql("shop", &["CREATE TABLE t(x)"])));
    if !setup.is_empty() {
        results(&lab.one(sql("shop", setup)));
    }
    let mut codes = Vec::new();
    for text in texts {
        let applied = lab.one(sql("shop", &[text]));
        codes.push(applied.outcome.unwrap().err().map(|rejection| rejection.code));
        results(&lab.one(sql("shop", &["INSERT INTO t VALUES('goes on')"])));
    }
    assert_eq!(lab.replica(7).fingerprints(), lab.fingerprints());
    codes
}

#[test]
fn memory_is_bounded() {
    let setup = format!("CREATE TABLE l AS {TWENTY} SELECT i, hex(randomblob(40000)) AS x FROM n");
    let concatenations: Vec<String> = (0..60).map(|i| format!("x || {i}")).collect();
    let concatenations = format!("SELECT max({}) FROM l WHERE i = 1", concatenations.join(", "));
    let found =
        codes(&[&setup], &["SELECT length(group_concat(x)) FROM l", &concatenations, "SELECT length(x) FROM l"]);
    assert_eq!(found, [Some(Code::TooLarge), Some(Code::TooLarge), None]);
}

#[test]
fn work_within_a_step_is_bounded() {
    // SQLite counts few steps here, but d3b also charges for the work within them.
    let random =
        "WITH n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n LIMIT 5000) SELECT count(randomblob(50000)) FROM n";
    assert_eq!(codes(&[], &[random]), [Some(Code::TooLarge)]);
}

#[test]
fn written_bytes_are_bounded() {
    let rows = format!("{TWENTY} SELECT randomblob(50000) AS b FROM n, (VALUES(1), (2), (3))");
    let found = codes(
        &[
            &format!("CREATE TABLE l AS {TWENTY} SELECT randomblob(60000) AS x FROM n"),
            &format!("CREATE TABLE k AS {TWENTY} SELECT i AS x FROM n"),
        ],
        &[
            &format!("INSERT INTO t {rows}"),
            &format!("CREATE TABLE s AS {rows}"),
            "UPDATE l SET x = x || x'00'",
            &format!("SELECT count(*) FROM (SELECT DISTINCT b FROM ({rows}))"),
            &format!("SELECT length(b) FROM ({rows}) ORDER BY b"),
            "DELETE FROM l",
            "CREATE INDEX i ON k(x || zeroblob(150000))",
        ],
    );
    assert_eq!(found[..5], [Some(Code::TooLarge); 5]);
    assert_eq!(found[5..], [None, Some(Code::TooLarge)]);
}

/// The write budget is part of the entry, so an operation that exceeds it has the same outcome on every replica.
#[test]
fn rejects_write_over_budget_on_every_replica() {
    const ROWS: &str = "WITH n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n LIMIT 200)";
    let mut lab = Lab::with_database("shop");
    let schema =
        ["CREATE TABLE plain(x)", "CREATE TABLE keyed(x UNIQUE)", "CREATE TABLE big AS SELECT zeroblob(90000) AS x"];
    results(&lab.one(sql("shop", &schema)));
    results(&lab.one(sql("shop", &[&format!("{ROWS} INSERT INTO keyed SELECT i * 31 % 997 FROM n")])));
    let texts = [
        (true, format!("{ROWS} INSERT INTO plain SELECT i FROM n")),
        (true, "DELETE FROM big".to_owned()),
        (true, "INSERT INTO keyed VALUES('one')".to_owned()),
        (true, "CREATE INDEX small ON plain(x)".to_owned()),
        (false, "INSERT INTO plain VALUES(zeroblob(90000))".to_owned()),
        (false, "CREATE TABLE copy AS SELECT zeroblob(90000) AS x".to_owned()),
        (false, "CREATE INDEX large ON plain(x || zeroblob(900))".to_owned()),
        (false, "UPDATE keyed SET x = -x".to_owned()),
        (false, "DELETE FROM keyed WHERE x NOT NULL".to_owned()),
    ];
    lab.budget = Some(WriteBudget { bytes: 100_000, database: 1 << 20 });
    for (fits, text) in &texts {
        match lab.one(sql("shop", &[text])).outcome.unwrap() {
            Ok(_) => assert!(fits, "{text}"),
            Err(rejection) => assert!(!fits && rejection.code == Code::DiskFull, "{text}: {rejection:?}"),
        }
    }
    // A small database keeps all its rows in a few pages.
    lab.budget = Some(WriteBudget { bytes: 100_000, database: 40_000 });
    results(&lab.one(sql("shop", &["DELETE FROM keyed WHERE x NOT NULL"])));
    lab.budget = Some(WriteBudget { bytes: 20_000, database: 1 << 20 });
    results(&lab.one(sql("shop", &["DROP TABLE keyed"])));
    assert_eq!(lab.replica(7).fingerprints(), lab.fingerprints());
    lab.budget = None;
    results(&lab.one(sql("shop", &["INSERT INTO plain VALUES(zeroblob(90000))"])));
}

#[test]
fn nested_triggers_do_not_overflow_the_stack() {
    let mut lab = Lab::in_memory(Options::default());
    catalogue_result(&lab.one(create("shop")));
    let table = |i| format!("CREATE TABLE t{i}(x PRIMARY KEY, y)");
    let tables: Vec<String> = (0..=1_000).map(table).collect();
    let trigger = |i| {
        format!(
            "CREATE TRIGGER g{i} AFTER UPDATE ON t{i} BEGIN INSERT INTO t{next} SELECT x, y FROM (SELECT x, \
             max(y) OVER (PARTITION BY x) AS y FROM t{i}) WHERE true ON CONFLICT(x) DO UPDATE SET y = excluded.y; END",
            next = i + 1
        )
    };
    let triggers: Vec<String> = (0..1_000).map(trigger).collect();
    for texts in [tables, triggers] {
        results(&lab.one(sql("shop", &texts.iter().map(String::as_str).collect::<Vec<_>>())));
    }
    results(&lab.one(sql("shop", &["UPDATE t0 SET x = 1"])));
}

#[test]
fn denies_replica_dependent_catalogue_reads() {
    let mut lab = Lab::with_database("shop");
    for text in ["SELECT * FROM dbstat", "PRAGMA page_count", "SELECT fts5_source_id()", "PRAGMA freelist_count"] {
        check_code(&lab.one(sql("schemas", &[text])), Code::StatementDenied);
    }
    results(&lab.one(sql("schemas", &["SELECT name FROM tables"])));
}

#[test]
fn applies_entry_under_its_execution_version() {
    let mut lab = Lab::with_options(Options { execution: EXECUTION + 1, ..Options::default() });
    catalogue_result(&lab.one(create("shop")));
    results(&lab.one(sql("shop", &["CREATE TABLE t(at DEFAULT (strftime('%f', 'now')))"])));
    for execution in [EXECUTION, EXECUTION + 1, EXECUTION] {
        lab.execution = execution;
        results(&lab.one(sql("shop", &["INSERT INTO t DEFAULT VALUES"])));
    }
    let times = Value::Text("20.003,20.000,20.005".to_owned());
    assert_eq!(lab.value("shop", "SELECT group_concat(at) FROM t"), times);
    lab.engine = None;
    lab.restart();
    assert_eq!(lab.value("shop", "SELECT group_concat(at) FROM t"), times);
}

#[test]
fn catalogue_statements_have_lower_step_limit() {
    let mut lab = Lab::new();
    let count = |rows: u32| {
        let numbers = format!("WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n LIMIT {rows})");
        sql("schemas", &[&format!("{numbers} SELECT count(*) FROM n")])
    };
    results(&lab.one(count(20_000)));
    let rejection = rejected(&lab.one(count(200_000)));
    assert_eq!(rejection.code, Code::TooLarge, "{rejection:?}");
}

#[test]
fn write_limit_fails_the_statement_that_exceeds_it() {
    let mut lab = Lab::with_tables(Options::default(), ["shop", "other"]);
    let insert = "INSERT INTO t VALUES(zeroblob(900000))";
    for next in [insert, "SELECT missing"] {
        let rejection = lab.one(sql("shop", &[insert, insert, insert, next])).outcome.unwrap().unwrap_err();
        assert_eq!((rejection.code, rejection.statement), (Code::TooLarge, Some(2)));
    }
}
