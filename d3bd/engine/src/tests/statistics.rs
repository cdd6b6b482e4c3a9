//! Statement statistics of logged writes.

use d3b::api::statements::StatementOrder;

use super::*;

const INSERT: &str = "INSERT INTO t VALUES(1)";

fn lab() -> Lab {
    let mut lab = Lab::with_tables(Options::default(), ["shop", "blog"]);
    let origin = lab.origin;
    lab.engine().readers().activity.set_process(origin, 1);
    lab
}

/// Returns "database calls" for each database in which [`INSERT`] has run.
fn inserts(lab: &mut Lab) -> Vec<String> {
    let listed = lab.engine().readers().metadata.statements(None, StatementOrder::Calls, 10).unwrap();
    let inserts = listed.into_iter().filter(|it| it.statement == "INSERT INTO t VALUES(...)");
    inserts.map(|it| format!("{} {}", it.db, it.totals.calls)).collect()
}

#[test]
fn entry_counts_once_although_it_is_executed_again() {
    let mut lab = lab();
    // More statements than are collected without the lock.
    lab.append(sql("shop", &[INSERT; 100]));
    // This rolls back the transaction that it shares with the previous entry.
    lab.append(sql("shop", &["INSERT OR ROLLBACK INTO t(rowid) VALUES(1)"]));
    check_code(&lab.catch_up(100)[1], Code::Constraint);
    assert_eq!(inserts(&mut lab), ["shop 100"]);
    lab.origin = ReplicaId(lab.origin.0 + 1);
    lab.one(sql("shop", &[INSERT]));
    assert_eq!(inserts(&mut lab), ["shop 100"]);
}

#[test]
fn statistics_follow_a_rename_and_end_with_a_replacement() {
    let mut lab = lab();
    lab.one(sql("shop", &[INSERT; 2]));
    lab.one(sql("blog", &[INSERT]));
    lab.one(rename("shop", "store"));
    assert_eq!(inserts(&mut lab), ["store 2", "blog 1"]);
    lab.one(rename_over("blog", "store"));
    assert!(inserts(&mut lab).is_empty());
    lab.one(sql("store", &[INSERT]));
    lab.one(upload("store", None, InsertMode::Replace));
    assert!(inserts(&mut lab).is_empty());
}
