//! Whatever makes COMMIT fail in plain SQLite rejects that entry alone, before it is acknowledged.

use std::time::Duration;

use d3b::script::ScriptText;
use d3b::{Counters, Shown};
use rusqlite::Connection;

use super::*;
use crate::reader::branch::{Branch, StepStamp};

/// Each child table has an orphan with the key 7.
const ORPHANS: &str = "PRAGMA foreign_keys = OFF;
    CREATE TABLE t(x);
    CREATE TABLE parent(id INTEGER PRIMARY KEY);
    CREATE TABLE child(parent INT REFERENCES parent DEFERRABLE INITIALLY DEFERRED);
    CREATE TABLE owner(id INTEGER PRIMARY KEY);
    CREATE TABLE item(owner INT REFERENCES owner);
    CREATE TABLE code(id TEXT PRIMARY KEY);
    CREATE TABLE coded(code INT REFERENCES code DEFERRABLE INITIALLY DEFERRED);
    INSERT INTO child VALUES(7); INSERT INTO item VALUES(7); INSERT INTO code VALUES('7'); INSERT INTO coded VALUES(7), (7);
    PRAGMA foreign_keys = ON;";

const DEFER: &str = "PRAGMA defer_foreign_keys = ON";

fn script(text: &str) -> Operation {
    Operation::Script { db: name("shop"), text: ScriptText::Inline(text.into()) }
}

fn lab_with(schema: &str) -> Lab {
    let mut lab = Lab::in_memory(Options::default());
    lab.one(create("shop"));
    results(&lab.one(script(schema)));
    lab
}

/// A transaction that is still open after these statements, whether they succeeded or not.
fn branch(lab: &mut Lab, statements: &[&str]) -> Branch {
    let mut branch = lab.engine().readers().branch(&name("shop"), true, Counters::default(), EXECUTION).unwrap();
    for text in statements {
        let stamp = StepStamp { time_ms: 1, seed: 2 };
        let answered = branch.run(statement(text, vec![]), Shown::ALL, stamp, Duration::from_secs(60));
        assert!(answered.open, "{text}: {answered:?}");
    }
    branch
}

/// Applies an operation between two inserts in one SQLite transaction. Checks that both inserts survive, and that a replica
/// that commits each entry alone agrees.
#[track_caller]
fn apply_between_others(lab: &mut Lab, operation: Operation) -> Applied {
    let before = lab.rows("shop", "SELECT * FROM t").len();
    lab.append(sql("shop", &["INSERT INTO t VALUES(1)"]));
    lab.append(operation);
    lab.append(sql("shop", &["INSERT INTO t VALUES(2)"]));
    let applied = lab.catch_up(3).remove(1);
    assert_eq!(lab.rows("shop", "SELECT * FROM t").len(), before + 2);
    let mut other = Lab::in_memory(Options::default()).with_log_of(lab);
    other.catch_up(1);
    assert_eq!(other.fingerprints(), lab.fingerprints());
    applied
}

#[test]
fn deferred_foreign_keys_have_the_outcome_of_plain_sqlite() {
    let cases: [(&[&str], bool); 6] = [
        (&["INSERT INTO child VALUES(8)", "INSERT INTO parent VALUES(8)"], true),
        // The counter ends at -1.
        (&["INSERT INTO child VALUES(7)", "INSERT INTO parent VALUES(7)"], false),
        // The same for the counter of `defer_foreign_keys`.
        (&[DEFER, "INSERT INTO item VALUES(7)", "INSERT INTO owner VALUES(7)"], false),
        // One counter ends at +1 and the other at -1. SQLite only checks their sum.
        (&[DEFER, "INSERT INTO child VALUES(8)", "INSERT INTO owner VALUES(7)"], true),
        // Without an orphan: '007' counts as the parent of 7.
        (&["INSERT INTO coded VALUES(8)", "INSERT INTO code VALUES('007'), ('8')"], false),
        (&["INSERT INTO child VALUES(8)"], false),
    ];
    for (statements, commits) in cases {
        let text = format!("BEGIN; {}; COMMIT;", statements.join("; "));
        let plain = Connection::open_in_memory().unwrap();
        plain.execute_batch(ORPHANS).unwrap();
        assert_eq!(plain.execute_batch(&text).is_ok(), commits, "plain SQLite: {text}");

        let branch = branch(&mut lab_with(ORPHANS), statements);
        assert_eq!(branch.check_commit().is_ok(), commits, "{text}");
        for operation in [sql("shop", statements), script(&text), Operation::Transaction(branch.into_transaction())] {
            let mut lab = lab_with(ORPHANS);
            let outcome = apply_between_others(&mut lab, operation.clone()).outcome.unwrap();
            let code = outcome.err().map(|rejection| rejection.code);
            assert_eq!(code, (!commits).then_some(Code::Constraint), "{operation:?}");
        }
    }
}

#[test]
fn a_negative_counter_does_not_hide_a_violation_in_the_next_entry() {
    let mut lab = lab_with(ORPHANS);
    lab.append(sql("shop", &["INSERT INTO child VALUES(7)", "INSERT INTO parent VALUES(7)"]));
    lab.append(sql("shop", &["INSERT INTO child VALUES(8)"]));
    lab.catch_up(2).iter().for_each(|applied| check_code(applied, Code::Constraint));
}

#[test]
fn a_replayed_statement_that_rolls_back_is_a_conflict() {
    let mut lab = lab_with(
        "CREATE TABLE t(x); CREATE TABLE flag(x); CREATE TABLE guarded(x); CREATE TABLE later(x);
         CREATE TRIGGER guard BEFORE INSERT ON guarded BEGIN
             SELECT CASE WHEN (SELECT count(*) FROM flag) THEN RAISE(ROLLBACK, 'no') ELSE RAISE(ABORT, 'no') END;
         END;",
    );
    let branch = branch(&mut lab, &["INSERT INTO guarded VALUES(1)", "INSERT INTO later VALUES(1)"]);
    lab.one(sql("shop", &["INSERT INTO flag VALUES(1)"]));
    check_code(&apply_between_others(&mut lab, Operation::Transaction(branch.into_transaction())), Code::Conflict);
    assert_eq!(lab.rows("shop", "SELECT * FROM later").len(), 0);
}

#[test]
fn a_full_text_merge_that_fails_during_commit_rejects_its_entry() {
    let mut lab = lab_with(
        "CREATE TABLE t(x); CREATE VIRTUAL TABLE f USING fts4(x); CREATE TABLE pin(block REFERENCES f_segments);",
    );
    let fill = "WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n LIMIT 1000) \
                INSERT INTO f SELECT hex(randomblob(100)) FROM n";
    for text in [fill, fill, "INSERT INTO f(f) VALUES('merge=1000,2')", fill, "INSERT INTO f(f) VALUES('automerge=2')"]
    {
        results(&lab.one(sql("shop", &[text])));
    }
    // The next merge deletes these blocks.
    results(&lab.one(sql("shop", &["INSERT INTO pin SELECT blockid FROM f_segments"])));
    check_code(&apply_between_others(&mut lab, sql("shop", &[fill])), Code::Constraint);
}
