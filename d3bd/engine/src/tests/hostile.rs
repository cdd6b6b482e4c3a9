//! Hostile SQL must not stop a replica, access d3b's internal tables, or make replicas diverge.

use super::*;

#[test]
fn invalid_views_do_not_stop_the_replica() {
    let mut lab = shop();
    results(&lab.one(sql("shop", &["CREATE VIEW early AS SELECT * FROM nowhere"])));
    results(&lab.one(sql("shop", &["CREATE VIEW strange AS SELECT no_such_function(x) FROM t"])));
    check_code(&lab.one(sql("shop", &["SELECT * FROM early"])), Code::SqlError);
    let doubled: Vec<String> = std::iter::once("CREATE VIEW v0 AS SELECT 1 AS a".to_owned())
        .chain((0..17).map(|i| format!("CREATE VIEW v{} AS SELECT a FROM v{i} UNION ALL SELECT a FROM v{i}", i + 1)))
        .collect();
    for text in &doubled {
        results(&lab.one(sql("shop", &[text])));
    }
    check_code(&lab.one(sql("shop", &["SELECT count(*) FROM v17"])), Code::SqlError);
    results(&lab.one(sql("shop", &["CREATE TABLE nowhere(x)", "SELECT * FROM early"])));
}

#[test]
fn temp_trigger_with_qualified_name_ends_with_its_operation() {
    let mut lab = shop();
    let trigger = "CREATE TRIGGER temp.g AFTER INSERT ON t BEGIN DELETE FROM t; END";
    check_code(&lab.one(sql("shop", &[trigger])), Code::StatementDenied);
    results(&lab.one(sql("shop", &[trigger, "INSERT INTO t(x) VALUES(0)"])));
    results(&lab.one(sql("shop", &["INSERT INTO t(x) VALUES(1)", "CREATE TABLE u(x)"])));
    assert_eq!(lab.value("shop", "SELECT count(*) FROM t"), Value::Integer(1));
}

#[test]
fn leading_empty_statement_has_no_effect() {
    let mut lab = shop();
    results(&lab.one(sql("shop", &["INSERT INTO t(x) VALUES(1)", "CREATE INDEX i ON t(x)", "ANALYZE"])));
    check_code(&lab.one(sql("shop", &[";DELETE FROM sqlite_stat1"])), Code::StatementDenied);
    let inserted = results(&lab.one(sql("shop", &["; INSERT INTO t(x) VALUES(2)"])));
    assert_eq!((inserted[0].rows_affected, inserted[0].counters.last_insert_rowid), (1, 2));
}

#[test]
fn denies_replica_dependent_results() {
    let mut lab = shop();
    results(&lab.one(sql("shop", &["CREATE VIRTUAL TABLE f USING fts5(x)", "CREATE TABLE s(\"at 12:30000\")"])));
    for text in [
        // Bytecode for virtual tables contains process memory addresses.
        "EXPLAIN SELECT * FROM f",
        "EXPLAIN INSERT INTO t(x) VALUES(1)",
        "SELECT fts5_source_id()",
        "PRAGMA integrity_check",
        "PRAGMA quick_check(t)",
        "SELECT * FROM pragma_integrity_check",
    ] {
        let applied = lab.one(sql("shop", &[text]));
        assert_eq!(rejected(&applied).code, Code::StatementDenied, "{text}: {applied:?}");
    }
    for text in [
        "EXPLAIN QUERY PLAN SELECT * FROM f",
        "SELECT * FROM (SELECT 1 AS a, 2 AS a)",
        "SELECT 1 AS \"12:30000\"",
        "CREATE TABLE times(\"12:30\", \"12:31\")",
    ] {
        results(&lab.one(sql("shop", &[text])));
    }
}

#[test]
fn type_mismatch_is_a_constraint_violation() {
    let mut lab = shop();
    for text in ["INSERT INTO t(id) VALUES('one')", "UPDATE t SET id = 'two'"] {
        results(&lab.one(sql("shop", &["INSERT OR IGNORE INTO t(id) VALUES(1)"])));
        check_code(&lab.one(sql("shop", &[text])), Code::Constraint);
    }
}

#[test]
fn expired_statement_takes_as_many_steps_as_a_new_one() {
    let mut lab = shop();
    let id = lab.id("shop");
    let wide = format!("SELECT count(*) FROM t, (SELECT {})", ["1 a"; 1_990].join(","));
    let counts = [false, false, true].map(|expires| {
        if expires {
            lab.open_database(id).connection().execute_batch("PRAGMA cell_size_check=ON").unwrap();
        }
        results(&lab.one(sql("shop", &[&wide])));
        lab.open_database(id).guard.calls()
    });
    assert_eq!(counts, [counts[0]; 3]);
}

#[test]
fn statement_cache_does_not_change_step_count() {
    let mut lab = shop();
    // SQLite takes more steps to name these columns than to run the query.
    let wide = format!("SELECT count(*) FROM (SELECT {})", ["1 a"; 1_990].join(","));
    results(&lab.one(sql("shop", &["CREATE VIRTUAL TABLE f USING fts5(x)", "INSERT INTO t(x) VALUES(1), (2)"])));
    let fill =
        "INSERT INTO f WITH n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n LIMIT 777) SELECT 'word ' || i FROM n";
    let counts = [false, false, false, true, false].map(|restart| {
        if restart {
            lab.engine().checkpoint().unwrap();
            lab.restart();
        }
        let mut counts = Vec::new();
        for texts in [&[wide.as_str()][..], &[fill], &["DELETE FROM f"]] {
            let id = lab.one(sql("shop", texts)).database.unwrap();
            counts.push(lab.open_database(id).guard.calls());
        }
        counts
    });
    assert!(counts.iter().all(|count| *count == counts[0]), "{counts:?}");
}

#[test]
fn cached_statement_counts_steps_from_zero() {
    let mut lab = shop();
    let count =
        "SELECT count(*) FROM (WITH n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n LIMIT 777) SELECT i FROM n)";
    let counts = [(); 8].map(|()| {
        let id = lab.one(sql("shop", &[count])).database.unwrap();
        lab.open_database(id).guard.calls()
    });
    assert!(counts.iter().all(|count| *count == counts[0]), "{counts:?}");
}
