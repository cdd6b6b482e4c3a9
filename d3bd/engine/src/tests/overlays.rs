//! Tests of pooled overlays.

use std::time::Duration;

use d3b::functions::{CallOutcome, CallResult, CallValue, Declaration, StepFunctions};
use d3b::{Counters, ResultParts};

use super::fault_injection::injector::{self, Fault};
use super::transactions::{STAMP, TIME_MAX, begin, check_committed, commit, rows, run};
use super::*;
use crate::overlay::{Overlay, StepResult};

/// Counts for many milliseconds.
const SLOW: &str =
    "(WITH RECURSIVE s(i) AS (VALUES(1) UNION ALL SELECT i + 1 FROM s WHERE i < 50000) SELECT max(i) FROM s)";

fn pooled(lab: &mut Lab) -> Option<Overlay> {
    lab.engine().readers().overlays.reuse(&name("shop"), true, Counters::default(), EXECUTION)
}

#[test]
fn pooled_connection_behaves_like_a_new_one() {
    let mut lab = shop();
    let schema =
        ["CREATE TABLE c(t REFERENCES t(id) DEFERRABLE INITIALLY DEFERRED)", "CREATE VIRTUAL TABLE f USING fts5(x)"];
    results(&lab.one(sql("shop", &schema)));
    let probes = [
        "SELECT last_insert_rowid(), changes(), total_changes(), (SELECT count(*) FROM sqlite_schema)",
        "SELECT count(*), sum(length(x)) FROM t",
        "RELEASE mine",
        "INSERT INTO t(x) VALUES(random()) RETURNING *",
        "SELECT 'a' LIKE 'A'",
    ];
    for (earlier, is_reused) in [
        (&["INSERT INTO t(x) VALUES(1), (2)"][..], true),
        (&["SAVEPOINT mine", "INSERT INTO c VALUES(77)"], true),
        (&["INSERT INTO t(x) VALUES(1)", "INSERT OR ROLLBACK INTO t(x) VALUES(1)"], true),
        (&["INSERT INTO t VALUES(9223372036854775807, 1)"], true),
        // This spills from the page cache.
        (&["INSERT INTO c SELECT zeroblob(900000) FROM (VALUES(1), (2), (3), (4))"], true),
        (&["CREATE TABLE more(x)"], false),
        (&["PRAGMA defer_foreign_keys = ON"], false),
        (&["INSERT INTO f VALUES('word')"], true),
    ] {
        let mut overlay = lab.begin("shop", is_reused);
        let cancel = overlay.canceller();
        earlier.iter().for_each(|text| drop(run(&mut overlay, text)));
        drop(overlay);
        results(&lab.one(sql("shop", &["INSERT INTO t(x) VALUES(randomblob(9))"])));
        let reused = pooled(&mut lab);
        assert_eq!(reused.is_some(), is_reused, "{earlier:?}");
        let Some(mut reused) = reused else { continue };
        cancel();
        let mut new = begin(&mut lab);
        assert_eq!(probes.map(|text| run(&mut reused, text)), probes.map(|text| run(&mut new, text)), "{earlier:?}");
        assert_eq!(reused.transaction(), new.transaction());
        reused.check_commit().unwrap();
        // Keep the new connection out of the pool.
        rows(&mut new, "CREATE TABLE more(x)");
    }
}

#[test]
fn pooled_connection_keeps_the_time_limit_and_the_clients_settings() {
    let mut lab = shop();
    results(&lab.one(sql("shop", &["CREATE TABLE c(t REFERENCES t(id))"])));
    for foreign_keys in [false, true, false] {
        let mut overlay = lab.begin("shop", foreign_keys);
        assert_eq!(run(&mut overlay, "INSERT INTO c VALUES(1)").result.is_err(), foreign_keys);
    }
    let slow = statement(&format!("SELECT {SLOW}"), vec![]);
    let step = pooled(&mut lab).unwrap().run(slow, ResultParts::ALL, STAMP, Duration::ZERO);
    assert_eq!(step.result.unwrap_err().code, Code::RequestTimeout);
}

#[test]
fn pooled_connection_is_not_reused_with_a_stale_schema() {
    let mut lab = shop();
    let changes = ["ALTER TABLE t ADD COLUMN y", "ANALYZE", "ANALYZE", "VACUUM"].map(|text| sql("shop", &[text]));
    for change in changes.into_iter().chain([upload("shop", None, InsertMode::Replace)]) {
        drop(begin(&mut lab));
        assert!(pooled(&mut lab).is_some());
        lab.one(change.clone()).outcome.unwrap().unwrap();
        assert!(pooled(&mut lab).is_none(), "{change:?}");
    }
}

/// The placeholder for the missing result violates the constraint, which rolls back SQLite's transaction.
#[test]
fn restart_after_a_placeholder_keeps_earlier_steps() {
    let mut lab = shop();
    results(&lab.one(sql("shop", &["CREATE TABLE checked(x NOT NULL CHECK(x = 77))"])));
    let mut overlay = begin(&mut lab);
    rows(&mut overlay, "INSERT INTO t(x) VALUES('mine')");

    let insert = statement("INSERT OR ROLLBACK INTO checked VALUES(f())", vec![]);
    let declared = vec![Declaration { name: "f".to_owned(), arity: 0, aggregate: false, deterministic: true }];
    let mut functions = StepFunctions { declared, ..StepFunctions::default() };
    let calls = overlay.run_round(&insert, functions.clone(), 0, ResultParts::ALL, STAMP, TIME_MAX).unwrap_err();
    let outcome = CallOutcome::Value(CallValue(Value::Integer(77)));
    functions.results.push(CallResult { call: calls[0].id, outcome });
    overlay.run_round(&insert, functions, 1, ResultParts::ALL, STAMP, TIME_MAX).unwrap().result.unwrap();

    let all = "SELECT (SELECT group_concat(x ORDER BY id) FROM t) || ',' || x FROM checked";
    let expected = [[Value::Text("mine,77".to_owned())]];
    assert_eq!(rows(&mut overlay, all), expected);
    check_committed(&commit(&mut lab, overlay));
    assert_eq!(lab.rows("shop", all), expected);
}

/// Runs a statement as the server does. Returns whether it was quick.
fn run_either(overlay: &mut Overlay, statement: &Statement) -> (bool, StepResult) {
    match overlay.run_now(statement, ResultParts::ALL, STAMP) {
        Some(result) => (true, StepResult { result: Ok(result), open: true }),
        None => (false, overlay.run(statement.clone(), ResultParts::ALL, STAMP, TIME_MAX)),
    }
}

/// Returns a transaction whose connection has run `statement` often enough to know its pace.
fn after_practice(lab: &mut Lab, statement: &Statement) -> Overlay {
    for _ in 0..10 {
        run_either(&mut begin(lab), statement).1.result.unwrap();
    }
    begin(lab)
}

#[test]
fn only_short_statements_run_at_once_and_the_result_is_the_same() {
    let mut lab = shop();
    let series = "WITH RECURSIVE s(i) AS (VALUES(1) UNION ALL SELECT i + 1 FROM s WHERE i < 5000)";
    let schema = [
        "CREATE TABLE item(id INTEGER PRIMARY KEY AUTOINCREMENT, n INT NOT NULL CHECK(n < 100), data ANY) STRICT",
        "CREATE TABLE part(item INTEGER REFERENCES item ON DELETE CASCADE, at DEFAULT CURRENT_TIMESTAMP)",
        "CREATE INDEX by_item ON part(item)",
        "CREATE TABLE noisy(x)",
        "CREATE TRIGGER noise AFTER INSERT ON noisy BEGIN SELECT hex(new.x); END",
        &format!("{series} INSERT INTO item SELECT i, 0, CASE i WHEN 7 THEN zeroblob(900000) END FROM s"),
        &format!("{series} INSERT INTO part(item) SELECT max(i - 4995, 3) - 2 FROM s"),
    ];
    results(&lab.one(sql("shop", &schema)));
    // The text, a harmless argument, the tested one, and whether that is quick.
    for (text, harmless, argument, is_quick) in [
        ("UPDATE item SET n = n + 1 WHERE id = ? RETURNING n", 1, 2, true),
        ("INSERT INTO part(item) VALUES(?) RETURNING at", 1, 2, true),
        ("INSERT INTO item(n) VALUES(?)", 1, 2, true),
        ("DELETE FROM item WHERE id = ?", 2, 3, true),
        ("SELECT n FROM item WHERE id = ?", 1, 2, true),
        // Many steps, with changes to undo.
        ("UPDATE item SET n = n + 1 WHERE id BETWEEN 10 AND ?", 10, 5000, false),
        ("DELETE FROM item WHERE id = ?", 2, 1, false),
        // A large value.
        ("UPDATE item SET n = n + 1 WHERE id = ?", 1, 7, false),
        ("SELECT data FROM item WHERE id = ?", 1, 7, false),
        ("DELETE FROM item WHERE id = ?", 2, 7, false),
        ("REPLACE INTO item(id, n) VALUES(?, 1)", 9999, 7, false),
        // Errors, which keep, undo or roll back changes.
        ("INSERT OR FAIL INTO item(n) VALUES(1), (?)", 1, 100, false),
        ("INSERT INTO part(item) VALUES(1), (?)", 1, -1, false),
        ("INSERT OR ROLLBACK INTO item(n) VALUES(?)", 1, 100, false),
        ("INSERT INTO t(id) VALUES(?)", 9, i64::MAX, false),
        // Opcodes and functions of any cost.
        ("INSERT INTO noisy VALUES(?)", 1, 1, false),
        ("SELECT (SELECT count(*) FROM item), ?", 1, 1, false),
    ] {
        let [harmless, tested] = [harmless, argument].map(|it| statement(text, vec![Value::Integer(it)]));
        let mut practised = after_practice(&mut lab, &harmless);
        let mut new = begin(&mut lab);
        let earlier = "INSERT INTO t(x) VALUES(random())";
        assert_eq!(run(&mut practised, earlier), run(&mut new, earlier));
        let is_short = practised.is_short();
        let expected = new.run(tested.clone(), ResultParts::ALL, STAMP, TIME_MAX);
        assert_eq!(run_either(&mut practised, &tested), (is_quick && is_short, expected.clone()), "{text}");
        if expected.open {
            let probe = "SELECT changes(), total_changes(), last_insert_rowid(), (SELECT group_concat(x) FROM t), \
                         (SELECT sum(n + id) FROM item), (SELECT count(*) FROM part)";
            assert_eq!(run(&mut practised, probe), run(&mut new, probe), "{text}");
            assert_eq!(practised.transaction(), new.transaction(), "{text}");
        }
        // Keep both connections out of the pool.
        [practised, new].iter_mut().for_each(|overlay| drop(run(overlay, "CREATE TABLE more(x)")));
    }
}

#[test]
fn pace_is_forgotten_when_the_program_may_change() {
    let mut lab = shop();
    let schema = [
        "CREATE TABLE c(t REFERENCES t(id) ON DELETE CASCADE)",
        "CREATE TRIGGER noise AFTER DELETE ON c BEGIN SELECT hex(old.t); END",
    ];
    results(&lab.one(sql("shop", &schema)));
    let delete = statement("DELETE FROM t WHERE id = 1", vec![]);
    let quick_runs = [false, true].map(|foreign_keys| {
        let overlays = &lab.engine().readers().overlays;
        let begin = || overlays.begin(&name("shop"), foreign_keys, Counters::default(), EXECUTION, &soon()).unwrap();
        (0..10).filter(|_| run_either(&mut begin(), &delete).0).count()
    });
    assert!(quick_runs[0] > 0 && quick_runs[1] == 0, "{quick_runs:?}");
}

#[test]
fn learning_a_pace_keeps_the_counters() {
    let mut lab = shop();
    let schema = [
        "CREATE TABLE seen(changes)",
        "CREATE VIEW v AS SELECT 1",
        "CREATE TRIGGER w INSTEAD OF DELETE ON v BEGIN DELETE FROM t WHERE 0; INSERT INTO seen VALUES(changes()); END",
    ];
    results(&lab.one(sql("shop", &schema)));
    let insert = statement("INSERT INTO t(x) VALUES(NULL), (NULL)", vec![]);
    let mut overlay = begin(&mut lab);
    for count in 1..=4 {
        run_either(&mut overlay, &insert).1.result.unwrap();
        assert_eq!(rows(&mut overlay, "SELECT changes(), total_changes()"), [[2, 3 * count - 1].map(Value::Integer)]);
        rows(&mut overlay, "DELETE FROM v");
        assert_eq!(rows(&mut overlay, "SELECT max(changes) FROM seen"), [[Value::Integer(0)]]);
    }
    check_committed(&commit(&mut lab, overlay));
}

#[test]
fn describing_a_drop_or_failing_to_alter_a_column_keeps_the_counters() {
    let mut lab = shop();
    results(&lab.one(sql("shop", &["CREATE TABLE child(t REFERENCES t(id))"])));
    let mut overlay = begin(&mut lab);
    rows(&mut overlay, "INSERT INTO t(x) VALUES(NULL), (NULL)");
    let expected = [[2, 2].map(Value::Integer)];
    overlay.inspect(&"DROP TABLE IF EXISTS t".into(), TIME_MAX).unwrap().unwrap();
    assert_eq!(rows(&mut overlay, "SELECT changes(), total_changes()"), expected);
    let altered = run(&mut overlay, "ALTER TABLE t ALTER COLUMN x TO x UNIQUE NOT NULL");
    assert!(altered.result.as_ref().is_err_and(|it| it.code == Code::Constraint), "{altered:?}");
    assert_eq!(rows(&mut overlay, "SELECT changes(), total_changes()"), expected);
    check_committed(&commit(&mut lab, overlay));
}

#[test]
fn quick_statement_stops_within_a_long_row() {
    let mut lab = shop();
    results(&lab.one(sql("shop", &["CREATE TABLE file(x)", "INSERT INTO file VALUES(0), (zeroblob(900000))"])));
    let [small, large] = [1, 2].map(|id| statement("DELETE FROM file WHERE rowid = ?", vec![Value::Integer(id)]));
    let mut overlay = after_practice(&mut lab, &small);
    let attempt = || overlay.run_now(&large, ResultParts::ALL, STAMP);
    let (result, report) = d3b_sqlite::context::observe(attempt);
    assert!(result.is_none() && report.has_failed_read, "{report:?}");
    assert_eq!(overlay.run(large, ResultParts::ALL, STAMP, TIME_MAX).result.unwrap().rows_affected, 1);
    check_committed(&commit(&mut lab, overlay));
}

#[test]
fn repeated_write_to_a_virtual_table_does_not_restart_the_transaction() {
    let mut lab = shop();
    results(&lab.one(sql("shop", &["CREATE VIRTUAL TABLE f USING fts5(x)"])));
    let mut overlay = begin(&mut lab);
    for _ in 0..4 {
        rows(&mut overlay, "INSERT INTO f VALUES('word')");
        assert!(!overlay.is_interrupted);
    }
}

/// A statement is analysed after its second run, when its result is already final.
#[test]
fn failed_allocation_in_an_analysis_loses_no_statement() {
    let mut lab = shop();
    let insert = "INSERT INTO t(x) VALUES(NULL)";
    let mut restarts = 0;
    for at in 0..1_000 {
        let mut overlay = begin(&mut lab);
        rows(&mut overlay, insert);
        injector::arm(Fault::Allocation, at, false);
        let step = injector::counting(|| run(&mut overlay, insert));
        if injector::disarm() <= at && overlay.is_short() {
            break;
        }
        if step.result.is_ok() {
            restarts += u32::from(overlay.is_interrupted);
            let expected = [[2, 2].map(Value::Integer)];
            assert_eq!(rows(&mut overlay, "SELECT count(*), total_changes() FROM t"), expected, "allocation {at}");
        }
        drop(overlay);
        // The next connection must not know the statement.
        pooled(&mut lab).iter_mut().for_each(|overlay| drop(rows(overlay, "CREATE TABLE more(x)")));
    }
    assert!(restarts > 0);
}
