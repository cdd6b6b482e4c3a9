//! Interactive transactions: on a branch, and then as an entry of the log.

use std::time::Duration;

use d3b::{Counters, Rejection, ResultParts, Ticket, Transaction};

use super::*;
use crate::reader::overlay::{Answered, Branch, StepStamp};

/// Time and randomness of the statements on branches.
const MOMENT: StepStamp = StepStamp { time_ms: 946_684_800_000, seed: 7 };
const TIME_MAX: Duration = Duration::from_secs(60);

fn begin(lab: &mut Lab) -> Branch {
    lab.engine().readers().branch(&name("shop"), true, Counters::default(), EXECUTION).unwrap()
}

fn run(branch: &mut Branch, sql: &str) -> Answered {
    branch.run(statement(sql, vec![]), ResultParts::ALL, MOMENT, TIME_MAX)
}

#[track_caller]
fn rows(branch: &mut Branch, sql: &str) -> Vec<Vec<Value>> {
    run(branch, sql).result.unwrap().rows
}

#[track_caller]
fn refusal(answered: Answered) -> Rejection {
    answered.result.unwrap_err()
}

fn commit(lab: &mut Lab, branch: Branch) -> Applied {
    lab.one(Operation::Transaction(branch.into_transaction()))
}

#[track_caller]
fn check_committed(applied: &Applied) {
    assert_eq!(applied.outcome, Some(Ok(OperationResult::Results(vec![]))));
}

#[test]
fn a_transaction_is_seen_by_others_when_it_is_committed() {
    let mut lab = shop();
    let mut branch = begin(&mut lab);
    run(&mut branch, "INSERT INTO t(x) VALUES('a'), ('b')").result.unwrap();
    run(&mut branch, "CREATE TABLE more AS SELECT * FROM t").result.unwrap();
    assert_eq!(rows(&mut branch, "SELECT count(*) FROM more"), [[Value::Integer(2)]]);
    assert_eq!(count(&mut lab), Value::Integer(0));
    check_committed(&commit(&mut lab, branch));
    assert_eq!(count(&mut lab), Value::Integer(2));
    assert_eq!(lab.value("shop", "SELECT count(*) FROM more"), Value::Integer(2));
}

#[test]
fn a_value_read_from_a_diverged_replica_is_not_committed() {
    let mut lab = shop();
    lab.one(sql("shop", &["INSERT INTO t(id, x) VALUES(1, 10)"]));
    let mut diverged = lab.replica(10);
    let path = crate::database::path(&diverged.databases(), diverged.id("shop"));
    let (tamperer, _guard) = d3b_sqlite::connection::open_writer(&path).unwrap();
    tamperer.execute("UPDATE t SET x = 90", []).unwrap();
    let mut branch = begin(&mut diverged);
    assert_eq!(rows(&mut branch, "SELECT x FROM t"), [[Value::Integer(90)]]);
    run(&mut branch, "UPDATE t SET x = 91").result.unwrap();
    check_code(&commit(&mut lab, branch), Code::Conflict);
    assert_eq!(lab.value("shop", "SELECT x FROM t"), Value::Integer(10));
}

#[test]
fn a_dropped_branch_leaves_nothing() {
    let mut lab = shop();
    let mut branch = begin(&mut lab);
    run(&mut branch, "INSERT INTO t(x) VALUES('a')").result.unwrap();
    drop(branch);
    assert_eq!(count(&mut lab), Value::Integer(0));
}

#[test]
fn only_what_the_client_saw_can_conflict() {
    let mut lab = shop();
    lab.one(sql("shop", &["INSERT INTO t(id, x) VALUES(1, 10), (2, 20)"]));
    let mut branches: Vec<Branch> = (0..3).map(|_| begin(&mut lab)).collect();
    for (branch, text) in branches.iter_mut().zip(["x", "id", "x + 0"]) {
        rows(branch, &format!("SELECT {text} FROM t WHERE id = 1"));
        run(branch, "UPDATE t SET x = x + 1 WHERE id = 2").result.unwrap();
    }
    lab.one(sql("shop", &["UPDATE t SET x = 11 WHERE id = 1"]));
    let outcomes: Vec<Applied> = branches.into_iter().map(|branch| commit(&mut lab, branch)).collect();
    for lost in [&outcomes[0], &outcomes[2]] {
        check_code(lost, Code::Conflict);
        assert_eq!(refused(lost).sqlite_code, Some(rusqlite::ffi::SQLITE_BUSY));
    }
    check_committed(&outcomes[1]);
    assert_eq!(lab.value("shop", "SELECT x FROM t WHERE id = 2"), Value::Integer(21));
}

#[test]
fn what_an_error_says_counts_as_seen() {
    let mut lab = shop();
    let setup = [
        "CREATE TABLE u(name UNIQUE, mail UNIQUE, age CONSTRAINT old CHECK(age < 99) CONSTRAINT odd CHECK(age % 2))",
        "CREATE TABLE purse(cents)",
        "CREATE TRIGGER poor BEFORE DELETE ON purse BEGIN SELECT RAISE(ABORT, 'only ' || old.cents || ' cents'); END",
        "INSERT INTO u VALUES('ann', 'a@x', 1)",
        "INSERT INTO purse VALUES(5)",
    ];
    lab.one(sql("shop", &setup));
    for (text, meanwhile) in [
        // The same code, and another column, constraint or value.
        ("INSERT INTO u(name, mail) VALUES('ann', 'new')", "UPDATE u SET name = 'anna', mail = 'new'"),
        ("INSERT INTO u(age) SELECT 95 + cents FROM purse", "UPDATE purse SET cents = 1"),
        ("DELETE FROM purse", "UPDATE purse SET cents = 7"),
        // An error, and none.
        ("SELECT * FROM later", "CREATE TABLE later(x)"),
        ("INSERT INTO later(x, y) VALUES(1, 2)", "ALTER TABLE later ADD COLUMN y"),
    ] {
        for changes in [false, true] {
            let mut branch = begin(&mut lab);
            let seen = refusal(run(&mut branch, text));
            run(&mut branch, "INSERT INTO t(x) VALUES(NULL)").result.unwrap();
            if changes {
                results(&lab.one(sql("shop", &[meanwhile])));
                check_code(&commit(&mut lab, branch), Code::Conflict);
            } else {
                results(&lab.one(sql("shop", &["CREATE TABLE other(x)", "DROP TABLE other"])));
                assert_eq!(commit(&mut lab, branch).outcome, Some(Ok(OperationResult::Results(vec![]))), "{seen:?}");
            }
        }
    }
}

#[test]
fn what_was_not_sent_may_change() {
    let mut lab = shop();
    lab.one(sql("shop", &["INSERT INTO t(x) VALUES(1)", "CREATE INDEX i ON t(x)"]));
    let [names, rows] = [(true, false), (false, true)].map(|(summary, rows)| ResultParts { rows, summary });
    for (text, meanwhile, shown, commits) in [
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
        let mut branch = begin(&mut lab);
        // Each answer with a summary repeats the last rowid.
        for (text, shown) in [(text, shown), ("CREATE TABLE made(x)", ResultParts::NOTHING)] {
            branch.run(statement(text, vec![]), shown, MOMENT, TIME_MAX).result.unwrap();
        }
        results(&lab.one(sql("shop", &[meanwhile])));
        let committed = commit(&mut lab, branch);
        assert_eq!(
            committed.outcome == Some(Ok(OperationResult::Results(vec![]))),
            commits,
            "{text}, {meanwhile}: {committed:?}"
        );
        lab.one(sql("shop", &["DROP TABLE IF EXISTS made", "DELETE FROM t WHERE x = 'mine'"]));
    }
}

#[test]
fn a_transaction_knows_what_its_connection_knew() {
    let mut lab = shop();
    lab.one(sql("shop", &["CREATE TABLE log(a DEFAULT (last_insert_rowid()), b, c)"]));
    let counters = Counters { last_insert_rowid: 42, changes: 3, total_changes: 9 };
    let mut branch = lab.engine().readers().branch(&name("shop"), true, counters, EXECUTION).unwrap();
    run(&mut branch, "CREATE TABLE other(x)").result.unwrap();
    let answered = run(&mut branch, "INSERT INTO log(b, c) VALUES(changes(), total_changes())").result.unwrap();
    assert_eq!(answered.counters, Counters { last_insert_rowid: 1, changes: 1, total_changes: 10 });
    let answered = run(&mut branch, "DELETE FROM t").result.unwrap();
    assert_eq!(answered.counters, Counters { last_insert_rowid: 1, changes: 0, total_changes: 10 });
    run(&mut branch, "INSERT INTO log(b, c) VALUES(changes(), total_changes())").result.unwrap();
    lab.one(sql("shop", &["INSERT INTO t(x) VALUES(1), (2)"]));
    lab.one(sql("shop", &["DELETE FROM t"]));
    check_committed(&commit(&mut lab, branch));
    let expected = [[42, 3, 9], [1, 0, 10]].map(|row| row.map(Value::Integer).to_vec());
    assert_eq!(lab.rows("shop", "SELECT * FROM log"), expected);
}

/// The clock of the replica that holds a transaction may be wrong, or the next leader's clock behind.
#[test]
fn no_time_after_that_of_the_commit_is_stored() {
    let mut lab = shop();
    let year_ms = 365 * 86_400_000;
    let insert = "INSERT INTO t(x) VALUES(strftime('%Y'))";
    let mut early = |text: &str| {
        let mut branch = begin(&mut lab);
        let moment = StepStamp { time_ms: lab.clock_ms + year_ms, seed: 7 };
        branch.run(statement(text, vec![]), ResultParts::ALL, moment, TIME_MAX).result.unwrap();
        run(&mut branch, "INSERT INTO t(x) SELECT 'later ' || strftime('%Y')").result.unwrap();
        // Otherwise what was read needs no check.
        lab.one(sql("shop", &["CREATE TABLE IF NOT EXISTS other(x)"]));
        commit(&mut lab, branch)
    };
    check_committed(&early(insert));
    check_code(&early("SELECT strftime('%Y')"), Code::Conflict);
    let alone = lab.value("shop", "SELECT strftime('%Y')");
    assert_eq!(lab.value("shop", "SELECT x FROM t WHERE id = 1"), alone);
    assert_eq!(lab.value("shop", "SELECT substr(x, 7) FROM t WHERE id = 2"), alone);
}

/// SQLite chooses the rowid after the greatest one at random. So no row may have the greatest, also if the statement that
/// inserts it fails and keeps a part of its effects.
#[test]
fn a_failed_insert_of_the_greatest_rowid_has_no_consequences() {
    let mut lab = shop();
    lab.one(sql("shop", &["INSERT INTO t(id, x) VALUES(1, 'a')"]));
    for conflict in ["ABORT", "FAIL"] {
        let mut branch = begin(&mut lab);
        let insert = format!("INSERT OR {conflict} INTO t(id, x) VALUES(9223372036854775807, 'b'), (1, 'c')");
        assert_eq!(refusal(run(&mut branch, &insert)).code, Code::Constraint);
        assert_eq!(rows(&mut branch, "SELECT max(id) FROM t"), [[Value::Integer(1)]], "{conflict}");
        run(&mut branch, "UPDATE t SET x = 'd'").result.unwrap();
        run(&mut branch, &insert).result.unwrap_err();
        check_committed(&commit(&mut lab, branch));
    }
}

#[test]
fn savepoints_and_failed_statements_are_those_of_sqlite() {
    let mut lab = shop();
    let mut branch = begin(&mut lab);
    let mut script = |steps: &[(&str, bool)]| {
        for (sql, succeeds) in steps {
            let answered = run(&mut branch, sql);
            assert_eq!(answered.result.is_ok(), *succeeds, "{sql}: {answered:?}");
            assert!(answered.open, "{sql}");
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
    check_committed(&commit(&mut lab, branch));
    assert_eq!(lab.value("shop", "SELECT group_concat(id || x) FROM t"), Value::Text("1a,3c".to_owned()));
}

#[test]
fn what_ends_a_transaction_in_sqlite_ends_it_here() {
    let mut lab = shop();
    let mut branch = begin(&mut lab);
    run(&mut branch, "INSERT INTO t(id, x) VALUES(1, 'a')").result.unwrap();
    let answered = run(&mut branch, "INSERT OR ROLLBACK INTO t(id, x) VALUES(1, 'b')");
    assert!(!answered.open);
    assert_eq!(refusal(answered).code, Code::Constraint);
}

#[test]
fn deferred_foreign_keys_are_checked_at_the_commit() {
    let mut lab = shop();
    lab.one(sql("shop", &["CREATE TABLE c(t REFERENCES t(id))"]));
    let mut branch = begin(&mut lab);
    assert_eq!(refusal(run(&mut branch, "INSERT INTO c VALUES(1)")).code, Code::Constraint);
    run(&mut branch, "PRAGMA defer_foreign_keys = ON").result.unwrap();
    run(&mut branch, "INSERT INTO c VALUES(1)").result.unwrap();
    assert_eq!(branch.check_commit().unwrap_err().code, Code::Constraint);
    run(&mut branch, "INSERT INTO t(id) VALUES(1)").result.unwrap();
    branch.check_commit().unwrap();
    lab.append(Operation::Transaction(branch.into_transaction()));
    // In the same batch the next operation has its own rules again.
    lab.append(sql("shop", &["INSERT INTO c VALUES(2)", "INSERT INTO t(id) VALUES(2)"]));
    let applied = lab.catch_up(10);
    check_committed(&applied[0]);
    check_code(&applied[1], Code::Constraint);
}

#[test]
fn a_transaction_without_foreign_keys_may_violate_them() {
    let mut lab = shop();
    lab.one(sql("shop", &["CREATE TABLE c(t REFERENCES t(id))"]));
    let mut branch = lab.engine().readers().branch(&name("shop"), false, Counters::default(), EXECUTION).unwrap();
    run(&mut branch, "INSERT INTO c VALUES(1)").result.unwrap();
    lab.append(Operation::Transaction(branch.into_transaction()));
    lab.append(sql("shop", &["INSERT INTO c VALUES(2)"]));
    let applied = lab.catch_up(10);
    check_committed(&applied[0]);
    check_code(&applied[1], Code::Constraint);
}

#[test]
fn time_randomness_and_counters_are_those_that_the_client_saw() {
    let mut lab = shop();
    lab.one(sql("shop", &["CREATE TABLE log(at DEFAULT CURRENT_TIMESTAMP, r DEFAULT (random()), n, id)"]));
    let mut branch = begin(&mut lab);
    run(&mut branch, "INSERT INTO t(id, x) VALUES(41, 1)").result.unwrap();
    run(&mut branch, "INSERT INTO log(n, id) VALUES(changes() + total_changes(), last_insert_rowid())").result.unwrap();
    let seen = rows(&mut branch, "SELECT * FROM log");
    assert_eq!(seen[0][0], Value::Text("2000-01-01 00:00:00".to_owned()));
    lab.one(sql("shop", &["INSERT INTO t(x) VALUES(99)"]));
    check_committed(&commit(&mut lab, branch));
    assert_eq!(lab.rows("shop", "SELECT * FROM log"), seen);
}

#[test]
fn a_database_that_was_replaced_is_another_one() {
    let mut lab = shop();
    let mut branch = begin(&mut lab);
    run(&mut branch, "CREATE TABLE new(x)").result.unwrap();
    lab.one(upload("shop", None, InsertMode::Replace));
    check_code(&commit(&mut lab, branch), Code::Conflict);
    let mut branch = begin(&mut lab);
    run(&mut branch, "CREATE TABLE new(x)").result.unwrap();
    lab.one(delete("shop"));
    check_code(&commit(&mut lab, branch), Code::DatabaseNotFound);
}

#[test]
fn a_transaction_that_was_given_up_cannot_be_committed_later() {
    let mut lab = shop();
    let mut branch = begin(&mut lab);
    run(&mut branch, "INSERT INTO t(x) VALUES(1)").result.unwrap();
    let transaction = branch.into_transaction();
    let given_up = Transaction { steps: vec![], ..transaction.clone() };
    let request = Digest::of(b"the transaction");
    let mut send = |transaction: Transaction| {
        let operation = Operation::Transaction(transaction);
        let keyed = KeyedOperation { key: IdempotencyKey::new("1-abc").unwrap(), request, operation };
        let origin = Origin { replica: ReplicaId(1), incarnation: 1, ticket: Ticket(0) };
        lab.append_bytes(Some(command::encode(&Command {
            origin,
            author: None,
            serial: None,
            counters: d3b::Counters::default(),
            keyed,
        })));
        lab.catch_up(1).pop().unwrap()
    };
    for transaction in [given_up, transaction] {
        check_code(&send(transaction), Code::TransactionNotFound);
    }
    assert_eq!(count(&mut lab), Value::Integer(0));
}

#[test]
fn a_branch_is_bounded() {
    let mut lab = shop();
    lab.one(sql("shop", &["CREATE TABLE big(x)"]));
    let mut branch = begin(&mut lab);
    let insert = "INSERT INTO big SELECT zeroblob(1000000) FROM (VALUES(1),(2),(3),(4),(5),(6),(7),(8),(9),(10))";
    let answered = (0..20).map(|_| run(&mut branch, insert)).find(|answered| answered.result.is_err()).unwrap();
    assert!(!answered.open);
    assert_eq!(refusal(answered).code, Code::TooLarge);
    drop(branch);
    let mut branch = begin(&mut lab);
    let endless = "WITH RECURSIVE s(i) AS (VALUES(1) UNION ALL SELECT i + 1 FROM s) SELECT count(*) FROM s";
    let answered = branch.run(statement(endless, vec![]), ResultParts::ALL, MOMENT, Duration::from_millis(20));
    assert_eq!(refusal(answered).code, Code::RequestTimeout);
}

#[test]
fn users_cannot_read_the_pages_of_a_database() {
    let mut lab = shop();
    let mut branch = begin(&mut lab);
    let pages = "SELECT data FROM sqlite_dbpage";
    assert_eq!(refusal(run(&mut branch, pages)).code, Code::StatementDenied);
    check_code(&lab.one(sql("shop", &[pages])), Code::StatementDenied);
}
