//! Tests of pooled overlays.

use std::time::Duration;

use d3b::functions::{CallOutcome, CallResult, CallValue, Declaration, StepFunctions};
use d3b::{Counters, ResultParts};

use super::transactions::{STAMP, TIME_MAX, begin, check_committed, commit, rows, run};
use super::*;
use crate::overlay::Overlay;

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
        let mut overlay =
            lab.engine().readers().overlays.begin(&name("shop"), is_reused, Counters::default(), EXECUTION).unwrap();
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
        let overlay =
            lab.engine().readers().overlays.begin(&name("shop"), foreign_keys, Counters::default(), EXECUTION);
        assert_eq!(run(&mut overlay.unwrap(), "INSERT INTO c VALUES(1)").result.is_err(), foreign_keys);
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
