//! Tests of interactive transactions: run on an overlay, then committed as a log entry.

use std::time::Duration;

use d3b::{Counters, Rejection, ResultParts, Ticket, Transaction};

use super::*;
use crate::overlay::{Overlay, StepResult, StepStamp};

/// The clock and seed for statements on overlays.
pub(super) const STAMP: StepStamp = StepStamp { time_ms: 946_684_800_000, seed: 7 };
pub(super) const TIME_MAX: Duration = Duration::from_secs(60);

pub(super) fn begin(lab: &mut Lab) -> Overlay {
    lab.begin("shop", true)
}

pub(super) fn run(overlay: &mut Overlay, sql: &str) -> StepResult {
    overlay.run(statement(sql, vec![]), ResultParts::ALL, STAMP, TIME_MAX)
}

#[track_caller]
pub(super) fn rows(overlay: &mut Overlay, sql: &str) -> Vec<Vec<Value>> {
    run(overlay, sql).result.unwrap().rows
}

#[track_caller]
fn error_of(step: StepResult) -> Rejection {
    step.result.unwrap_err()
}

pub(super) fn commit(lab: &mut Lab, overlay: Overlay) -> Applied {
    lab.one(commit_of(overlay))
}

#[track_caller]
pub(super) fn check_committed(applied: &Applied) {
    assert_eq!(applied.outcome, Some(Ok(OperationResult::Results(vec![]))));
}

#[test]
fn transaction_becomes_visible_at_commit() {
    let mut lab = shop();
    let mut overlay = begin(&mut lab);
    run(&mut overlay, "INSERT INTO t(x) VALUES('a'), ('b')").result.unwrap();
    run(&mut overlay, "CREATE TABLE more AS SELECT * FROM t").result.unwrap();
    assert_eq!(rows(&mut overlay, "SELECT count(*) FROM more"), [[Value::Integer(2)]]);
    assert_eq!(count(&mut lab), Value::Integer(0));
    check_committed(&commit(&mut lab, overlay));
    assert_eq!(count(&mut lab), Value::Integer(2));
    assert_eq!(lab.value("shop", "SELECT count(*) FROM more"), Value::Integer(2));
}

#[test]
fn value_read_from_diverged_replica_is_not_committed() {
    let mut lab = shop();
    lab.one(sql("shop", &["INSERT INTO t(id, x) VALUES(1, 10)"]));
    let mut diverged = lab.replica(10);
    let path = crate::database::path(&diverged.databases(), diverged.id("shop"));
    let (tamperer, _guard) = d3b_sqlite::connection::open_writer(&path).unwrap();
    tamperer.execute("UPDATE t SET x = 90", []).unwrap();
    let mut overlay = begin(&mut diverged);
    assert_eq!(rows(&mut overlay, "SELECT x FROM t"), [[Value::Integer(90)]]);
    run(&mut overlay, "UPDATE t SET x = 91").result.unwrap();
    check_code(&commit(&mut lab, overlay), Code::Conflict);
    assert_eq!(lab.value("shop", "SELECT x FROM t"), Value::Integer(10));
}

#[test]
fn dropped_overlay_has_no_effect() {
    let mut lab = shop();
    let mut overlay = begin(&mut lab);
    run(&mut overlay, "INSERT INTO t(x) VALUES('a')").result.unwrap();
    drop(overlay);
    assert_eq!(count(&mut lab), Value::Integer(0));
}

#[test]
fn only_observed_results_can_conflict() {
    let mut lab = shop();
    lab.one(sql("shop", &["INSERT INTO t(id, x) VALUES(1, 10), (2, 20)"]));
    let mut overlays: Vec<Overlay> = (0..3).map(|_| begin(&mut lab)).collect();
    for (overlay, text) in overlays.iter_mut().zip(["x", "id", "x + 0"]) {
        rows(overlay, &format!("SELECT {text} FROM t WHERE id = 1"));
        run(overlay, "UPDATE t SET x = x + 1 WHERE id = 2").result.unwrap();
    }
    lab.one(sql("shop", &["UPDATE t SET x = 11 WHERE id = 1"]));
    let outcomes: Vec<Applied> = overlays.into_iter().map(|overlay| commit(&mut lab, overlay)).collect();
    for lost in [&outcomes[0], &outcomes[2]] {
        check_code(lost, Code::Conflict);
        assert_eq!(rejected(lost).sqlite_code, Some(rusqlite::ffi::SQLITE_BUSY));
    }
    check_committed(&outcomes[1]);
    assert_eq!(lab.value("shop", "SELECT x FROM t WHERE id = 2"), Value::Integer(21));
}

#[test]
fn error_messages_count_as_observed() {
    let mut lab = shop();
    let setup = [
        "CREATE TABLE u(name UNIQUE, mail UNIQUE, age CONSTRAINT old CHECK(age < 99) CONSTRAINT odd CHECK(age % 2))",
        "CREATE TABLE purse(cents)",
        "CREATE TRIGGER poor BEFORE DELETE ON purse BEGIN SELECT RAISE(ABORT, 'only ' || old.cents || ' cents'); END",
        "INSERT INTO u VALUES('ann', 'a@x', 1)",
        "INSERT INTO purse VALUES(5)",
    ];
    lab.one(sql("shop", &setup));
    for (text, concurrent) in [
        // The same error code, but a different column, constraint or value.
        ("INSERT INTO u(name, mail) VALUES('ann', 'new')", "UPDATE u SET name = 'anna', mail = 'new'"),
        ("INSERT INTO u(age) SELECT 95 + cents FROM purse", "UPDATE purse SET cents = 1"),
        ("DELETE FROM purse", "UPDATE purse SET cents = 7"),
        // An error that no longer occurs.
        ("SELECT * FROM later", "CREATE TABLE later(x)"),
        ("INSERT INTO later(x, y) VALUES(1, 2)", "ALTER TABLE later ADD COLUMN y"),
    ] {
        for changes in [false, true] {
            let mut overlay = begin(&mut lab);
            let seen = error_of(run(&mut overlay, text));
            run(&mut overlay, "INSERT INTO t(x) VALUES(NULL)").result.unwrap();
            if changes {
                results(&lab.one(sql("shop", &[concurrent])));
                check_code(&commit(&mut lab, overlay), Code::Conflict);
            } else {
                results(&lab.one(sql("shop", &["CREATE TABLE other(x)", "DROP TABLE other"])));
                assert_eq!(commit(&mut lab, overlay).outcome, Some(Ok(OperationResult::Results(vec![]))), "{seen:?}");
            }
        }
    }
}

#[test]
fn unobserved_results_may_change() {
    let mut lab = shop();
    lab.one(sql("shop", &["INSERT INTO t(x) VALUES(1)", "CREATE INDEX i ON t(x)"]));
    let [names, rows] = [(true, false), (false, true)].map(|(summary, rows)| ResultParts { rows, summary });
    for (text, concurrent, shown, commits) in [
        ("INSERT INTO t(x) VALUES('mine')", "INSERT INTO t(x) VALUES(2)", ResultParts::ALL, false),
        ("INSERT INTO t(x) VALUES('mine')", "INSERT INTO t(x) VALUES(3)", rows, true),
        ("INSERT INTO t(x) VALUES('mine') RETURNING id", "INSERT INTO t(x) VALUES(4)", rows, false),
        ("UPDATE t SET x = -x", "INSERT INTO t(x) VALUES(5)", names, false),
        ("UPDATE t SET x = -x", "INSERT INTO t(x) VALUES(6)", ResultParts::NOTHING, true),
        ("SELECT * FROM t", "INSERT INTO t(x) VALUES(7)", names, true),
        ("SELECT * FROM t", "ALTER TABLE t ADD COLUMN y", names, false),
        ("SELECT x FROM t", "INSERT INTO t(x) VALUES(8)", rows, false),
        ("EXPLAIN QUERY PLAN SELECT x FROM t WHERE x = 1", "DROP INDEX i", ResultParts::ALL, true),
    ] {
        let mut overlay = begin(&mut lab);
        // Every result with a summary includes the last rowid.
        for (text, shown) in [(text, shown), ("CREATE TABLE made(x)", ResultParts::NOTHING)] {
            overlay.run(statement(text, vec![]), shown, STAMP, TIME_MAX).result.unwrap();
        }
        results(&lab.one(sql("shop", &[concurrent])));
        let committed = commit(&mut lab, overlay);
        assert_eq!(
            committed.outcome == Some(Ok(OperationResult::Results(vec![]))),
            commits,
            "{text}, {concurrent}: {committed:?}"
        );
        lab.one(sql("shop", &["DROP TABLE IF EXISTS made", "DELETE FROM t WHERE x = 'mine'"]));
    }
}

#[test]
fn transaction_inherits_connection_counters() {
    let mut lab = shop();
    lab.one(sql("shop", &["CREATE TABLE log(a DEFAULT (last_insert_rowid()), b, c)"]));
    let counters = Counters { last_insert_rowid: 42, changes: 3, total_changes: 9 };
    let mut overlay = lab.engine().readers().overlays.begin(&name("shop"), true, counters, EXECUTION, &soon()).unwrap();
    run(&mut overlay, "CREATE TABLE other(x)").result.unwrap();
    let step = run(&mut overlay, "INSERT INTO log(b, c) VALUES(changes(), total_changes())").result.unwrap();
    assert_eq!(step.counters, Counters { last_insert_rowid: 1, changes: 1, total_changes: 10 });
    let step = run(&mut overlay, "DELETE FROM t").result.unwrap();
    assert_eq!(step.counters, Counters { last_insert_rowid: 1, changes: 0, total_changes: 10 });
    run(&mut overlay, "INSERT INTO log(b, c) VALUES(changes(), total_changes())").result.unwrap();
    lab.one(sql("shop", &["INSERT INTO t(x) VALUES(1), (2)"]));
    lab.one(sql("shop", &["DELETE FROM t"]));
    check_committed(&commit(&mut lab, overlay));
    let expected = [[42, 3, 9], [1, 0, 10]].map(|row| row.map(Value::Integer).to_vec());
    assert_eq!(lab.rows("shop", "SELECT * FROM log"), expected);
}

/// The clock of the transaction's replica may be wrong, or the next leader's clock may be behind.
#[test]
fn never_stores_time_later_than_commit() {
    let mut lab = shop();
    let year_ms = 365 * 86_400_000;
    let insert = "INSERT INTO t(x) VALUES(strftime('%Y'))";
    let mut early = |text: &str| {
        let mut overlay = begin(&mut lab);
        let stamp = StepStamp { time_ms: lab.clock_ms + year_ms, seed: 7 };
        overlay.run(statement(text, vec![]), ResultParts::ALL, stamp, TIME_MAX).result.unwrap();
        run(&mut overlay, "INSERT INTO t(x) SELECT 'later ' || strftime('%Y')").result.unwrap();
        // An intervening write, so that the reads must be validated.
        lab.one(sql("shop", &["CREATE TABLE IF NOT EXISTS other(x)"]));
        commit(&mut lab, overlay)
    };
    check_committed(&early(insert));
    check_code(&early("SELECT strftime('%Y')"), Code::Conflict);
    let alone = lab.value("shop", "SELECT strftime('%Y')");
    assert_eq!(lab.value("shop", "SELECT x FROM t WHERE id = 1"), alone);
    assert_eq!(lab.value("shop", "SELECT substr(x, 7) FROM t WHERE id = 2"), alone);
}

/// SQLite chooses rowids at random after the maximum, so no row may have it, even if the inserting statement fails with
/// partial effects.
#[test]
fn failed_insert_of_max_rowid_has_no_effect() {
    let mut lab = shop();
    lab.one(sql("shop", &["INSERT INTO t(id, x) VALUES(1, 'a')"]));
    for conflict in ["ABORT", "FAIL"] {
        let mut overlay = begin(&mut lab);
        let insert = format!("INSERT OR {conflict} INTO t(id, x) VALUES(9223372036854775807, 'b'), (1, 'c')");
        assert_eq!(error_of(run(&mut overlay, &insert)).code, Code::Constraint);
        assert_eq!(rows(&mut overlay, "SELECT max(id) FROM t"), [[Value::Integer(1)]], "{conflict}");
        run(&mut overlay, "UPDATE t SET x = 'd'").result.unwrap();
        run(&mut overlay, &insert).result.unwrap_err();
        check_committed(&commit(&mut lab, overlay));
    }
}

#[test]
fn savepoints_and_failed_statements_behave_like_sqlite() {
    let mut lab = shop();
    let mut overlay = begin(&mut lab);
    let mut script = |steps: &[(&str, bool)]| {
        for (sql, succeeds) in steps {
            let step = run(&mut overlay, sql);
            assert_eq!(step.result.is_ok(), *succeeds, "{sql}: {step:?}");
            assert!(step.open, "{sql}");
        }
    };
    script(&[
        ("INSERT INTO t(id, x) VALUES(1, 'a')", true),
        ("SAVEPOINT one", true),
        ("CREATE TABLE gone(x)", true),
        ("INSERT INTO t(id, x) VALUES(2, 'b')", true),
        ("ROLLBACK TO one", true),
        ("SELECT * FROM gone", false),
        ("RELEASE one", true),
        ("RELEASE one", false),
        // The first row stays, as in SQLite.
        ("INSERT OR FAIL INTO t(id, x) VALUES(3, 'c'), (1, 'd'), (4, 'e')", false),
        ("INSERT INTO t(x) VALUES('f'), ('a')", false),
        ("BEGIN", false),
        ("COMMIT", false),
        ("ROLLBACK", false),
        ("SAVEPOINT sqlite_d3b_x", false),
        ("RELEASE sqlite_d3b_operation", false),
        ("INSERT INTO sqlite_d3b_state VALUES(1)", false),
    ]);
    check_committed(&commit(&mut lab, overlay));
    assert_eq!(lab.value("shop", "SELECT group_concat(id || x) FROM t"), Value::Text("1a,3c".to_owned()));
}

#[test]
fn or_rollback_ends_the_transaction() {
    let mut lab = shop();
    let mut overlay = begin(&mut lab);
    run(&mut overlay, "INSERT INTO t(id, x) VALUES(1, 'a')").result.unwrap();
    let step = run(&mut overlay, "INSERT OR ROLLBACK INTO t(id, x) VALUES(1, 'b')");
    assert!(!step.open);
    assert_eq!(error_of(step).code, Code::Constraint);
}

#[test]
fn deferred_foreign_keys_are_checked_at_the_commit() {
    let mut lab = shop();
    lab.one(sql("shop", &["CREATE TABLE c(t REFERENCES t(id))"]));
    let mut overlay = begin(&mut lab);
    assert_eq!(error_of(run(&mut overlay, "INSERT INTO c VALUES(1)")).code, Code::Constraint);
    run(&mut overlay, "PRAGMA defer_foreign_keys = ON").result.unwrap();
    run(&mut overlay, "INSERT INTO c VALUES(1)").result.unwrap();
    assert_eq!(overlay.check_commit().unwrap_err().code, Code::Constraint);
    run(&mut overlay, "INSERT INTO t(id) VALUES(1)").result.unwrap();
    overlay.check_commit().unwrap();
    lab.append(commit_of(overlay));
    // The next operation in the same batch gets the default rules again.
    lab.append(sql("shop", &["INSERT INTO c VALUES(2)", "INSERT INTO t(id) VALUES(2)"]));
    let applied = lab.catch_up(10);
    check_committed(&applied[0]);
    check_code(&applied[1], Code::Constraint);
}

#[test]
fn transaction_may_disable_foreign_keys() {
    let mut lab = shop();
    lab.one(sql("shop", &["CREATE TABLE c(t REFERENCES t(id))"]));
    let mut overlay = lab.begin("shop", false);
    run(&mut overlay, "INSERT INTO c VALUES(1)").result.unwrap();
    lab.append(commit_of(overlay));
    lab.append(sql("shop", &["INSERT INTO c VALUES(2)"]));
    let applied = lab.catch_up(10);
    check_committed(&applied[0]);
    check_code(&applied[1], Code::Constraint);
}

#[test]
fn commit_reproduces_time_randomness_and_counters() {
    let mut lab = shop();
    lab.one(sql("shop", &["CREATE TABLE log(at DEFAULT CURRENT_TIMESTAMP, r DEFAULT (random()), n, id)"]));
    let mut overlay = begin(&mut lab);
    run(&mut overlay, "INSERT INTO t(id, x) VALUES(41, 1)").result.unwrap();
    run(&mut overlay, "INSERT INTO log(n, id) VALUES(changes() + total_changes(), last_insert_rowid())")
        .result
        .unwrap();
    let seen = rows(&mut overlay, "SELECT * FROM log");
    assert_eq!(seen[0][0], Value::Text("2000-01-01 00:00:00".to_owned()));
    lab.one(sql("shop", &["INSERT INTO t(x) VALUES(99)"]));
    check_committed(&commit(&mut lab, overlay));
    assert_eq!(lab.rows("shop", "SELECT * FROM log"), seen);
}

#[test]
fn commit_fails_after_database_is_replaced_or_dropped() {
    let mut lab = shop();
    let mut overlay = begin(&mut lab);
    run(&mut overlay, "CREATE TABLE new(x)").result.unwrap();
    lab.one(upload("shop", None, InsertMode::Replace));
    check_code(&commit(&mut lab, overlay), Code::Conflict);
    let mut overlay = begin(&mut lab);
    run(&mut overlay, "CREATE TABLE new(x)").result.unwrap();
    lab.one(delete("shop"));
    check_code(&commit(&mut lab, overlay), Code::DatabaseNotFound);
}

#[test]
fn aborted_transaction_cannot_be_committed_later() {
    let mut lab = shop();
    let mut overlay = begin(&mut lab);
    run(&mut overlay, "INSERT INTO t(x) VALUES(1)").result.unwrap();
    let transaction = overlay.transaction().clone();
    drop(overlay);
    let aborted = Transaction { steps: vec![], ..transaction.clone() };
    let request = Digest::of(b"the transaction");
    let mut send = |transaction: Transaction| {
        let operation = DatabaseOperation::Transaction(transaction).on(name("shop"));
        let keyed = KeyedOperation { key: IdempotencyKey::new("1-abc").unwrap(), request, operation };
        let origin = Origin { replica: ReplicaId(1), incarnation: 1, ticket: Ticket(0) };
        lab.append_bytes(Some(command::encode(&Command {
            origin,
            author: None,
            serial: None,
            counters: d3b::Counters::default(),
            limits: None,
            keyed,
        })));
        lab.catch_up(1).pop().unwrap()
    };
    for transaction in [aborted, transaction] {
        check_code(&send(transaction), Code::TransactionNotFound);
    }
    assert_eq!(count(&mut lab), Value::Integer(0));
}

#[test]
fn overlay_size_and_time_are_bounded() {
    let mut lab = shop();
    lab.one(sql("shop", &["CREATE TABLE big(x)"]));
    let mut overlay = begin(&mut lab);
    let insert = "INSERT INTO big SELECT zeroblob(1000000) FROM (VALUES(1),(2),(3),(4),(5),(6),(7),(8),(9),(10))";
    let step = (0..20).map(|_| run(&mut overlay, insert)).find(|step| step.result.is_err()).unwrap();
    assert!(!step.open);
    assert_eq!(error_of(step).code, Code::TooLarge);
    drop(overlay);
    let mut overlay = begin(&mut lab);
    let endless = "WITH RECURSIVE s(i) AS (VALUES(1) UNION ALL SELECT i + 1 FROM s) SELECT count(*) FROM s";
    let step = overlay.run(statement(endless, vec![]), ResultParts::ALL, STAMP, Duration::from_millis(20));
    assert_eq!(error_of(step).code, Code::RequestTimeout);
}

#[test]
fn users_cannot_read_the_pages_of_a_database() {
    let mut lab = shop();
    let mut overlay = begin(&mut lab);
    let pages = "SELECT data FROM sqlite_dbpage";
    assert_eq!(error_of(run(&mut overlay, pages)).code, Code::StatementDenied);
    check_code(&lab.one(sql("shop", &[pages])), Code::StatementDenied);
}
