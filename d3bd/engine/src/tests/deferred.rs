//! Deferred work: the engine defers entries and returns results before it commits, invisibly to clients.

use std::sync::mpsc::channel;
use std::time::{Duration, Instant};

use super::*;
use crate::reader::CancelToken;

/// A lab that defers work, with the databases `shop` and `depot`, each with a table `t`.
fn lazy() -> Lab {
    Lab::with_tables(
        Options { open_entries_max: 10, defers_on: Some(ReplicaId(1)), ..Options::default() },
        ["shop", "depot"],
    )
}

/// Inserts a row and leaves its transaction open.
#[track_caller]
fn insert(lab: &mut Lab, database: &str) {
    lab.append(sql(database, &["INSERT INTO t VALUES(1)"]));
    let applied = lab.pull(1).applied;
    assert_eq!(results(&applied[0])[0].rows_affected, 1);
    let id = applied[0].database.unwrap();
    assert!(lab.open_database(id).in_transaction());
}

/// Counts the rows through a snapshot read.
fn read(readers: &crate::Readers, database: &str) -> Value {
    struct Only(Option<Value>);
    impl d3b::RowSink for Only {
        fn columns(&mut self, _: &[String], _: &[String]) -> Result<(), d3b::SinkClosed> {
            Ok(())
        }

        fn row(&mut self, values: &[d3b::ValueRef<'_>]) -> Result<(), d3b::SinkClosed> {
            self.0 = values.first().map(d3b::ValueRef::to_owned);
            Ok(())
        }
    }
    let mut only = Only(None);
    let token = CancelToken::until(Instant::now() + Duration::from_secs(10));
    let count = statement("SELECT count(*) FROM t", vec![]);
    readers.queries.query(&name(database), &count, &token, None, &mut only).unwrap();
    only.0.unwrap()
}

#[test]
fn read_waits_for_commit() {
    let mut lab = lazy();
    let (waiting, waits) = channel();
    lab.engine().readers().progress.set_on_flush_request(move || waiting.send(()).unwrap());
    insert(&mut lab, "shop");
    insert(&mut lab, "shop");
    insert(&mut lab, "depot");
    assert!(!lab.ask("shop", 7) && !lab.ask("shop", 7));
    assert_eq!(waits.try_iter().count(), 1, "the engine is woken once");
    lab.pull(0);
    assert!(lab.ask("shop", 7));
    assert_eq!(read(&lab.engine().readers(), "shop"), Value::Integer(2));
    // Every job commits for a while now, so the next read does not wait.
    lab.append(sql("shop", &["INSERT INTO t VALUES(1)"]));
    lab.pull(1);
    assert_eq!(read(&lab.engine().readers(), "shop"), Value::Integer(3));
    insert(&mut lab, "depot");
}

#[test]
fn transaction_does_not_stay_open_if_it_has_grown_or_space_is_scarce() {
    let mut lab = lazy();
    let stays_open = |lab: &mut Lab, bytes: u32| {
        lab.append(sql("shop", &[&format!("INSERT INTO t VALUES(zeroblob({bytes}))")]));
        let applied = lab.pull(1).applied;
        assert_eq!(results(&applied[0])[0].rows_affected, 1);
        lab.open_database(applied[0].database.unwrap()).in_transaction()
    };
    assert_eq!([400_000; 4].map(|bytes| stays_open(&mut lab, bytes)), [true, true, false, true]);
    results(&lab.one(sql("shop", &["CREATE INDEX large ON t(zeroblob(400000)) WHERE length(x) = 2"])));
    assert_eq!([2; 4].map(|bytes| stays_open(&mut lab, bytes)), [true, true, false, true]);
    lab.budget = Some(d3b::entry::WriteBudget { bytes: 100 << 20, database: 2 << 20 });
    assert!(!stays_open(&mut lab, 1));
}

#[test]
fn crash_loses_no_deferred_work() {
    let mut lab = lazy();
    insert(&mut lab, "shop");
    insert(&mut lab, "depot");
    lab.finish();
    insert(&mut lab, "shop");
    let mut work = lab.engine().begin_checkpoint();
    insert(&mut lab, "depot");
    work.run();
    assert_eq!(lab.engine().end_checkpoint(work).unwrap(), Slot(6), "the durable mark stays below uncommitted entries");
    lab.restart();
    lab.catch_up(100);
    assert_eq!(lab.value("shop", "SELECT count(*) FROM t"), Value::Integer(2));
    assert_eq!(lab.value("depot", "SELECT count(*) FROM t"), Value::Integer(2));
    assert_eq!(lab.engine().checkpoint().unwrap(), Slot(10));
}

#[test]
fn transaction_rollback_fails_only_its_operation() {
    let mut lab = lazy();
    let trigger = "CREATE TRIGGER r BEFORE INSERT ON t WHEN new.x = 2 BEGIN SELECT RAISE(ROLLBACK, 'no'); END";
    lab.one(sql("shop", &[trigger]));
    insert(&mut lab, "shop");
    insert(&mut lab, "shop");
    lab.append(sql("shop", &["INSERT INTO t VALUES(2)"]));
    assert_eq!(rejected(&lab.pull(1).applied[0]).detail, "no");
    insert(&mut lab, "shop");
    assert_eq!(lab.value("shop", "SELECT count(*) FROM t"), Value::Integer(3));
}

#[test]
fn media_scan_sees_all_references() {
    let mut lab = lazy();
    insert(&mut lab, "shop");
    let blob = lab.blob(b"a picture");
    let change = MediaChange::Upload { file_id: file_id("p"), blob, media_type: "image/png".to_owned() };
    lab.append(with_media(sql("shop", &["INSERT INTO t VALUES(1)"]), change));
    results(&lab.pull(1).applied[0]);
    let mut found = Vec::new();
    crate::MediaScan::default().advance(lab.engine(), &|| false, &mut |file| found.push(file.digest)).unwrap();
    assert_eq!(found, [blob.digest]);
}

#[test]
fn catalogue_change_does_not_flush_other_databases() {
    let mut lab = lazy();
    insert(&mut lab, "shop");
    insert(&mut lab, "depot");
    let id = lab.engine().readers().catalogue.resolve(&name("shop")).unwrap().unwrap();
    for change in [create("new"), delete("depot")] {
        lab.append(change);
        catalogue_result(&lab.pull(1).applied[0]);
        assert!(lab.open_database(id).in_transaction());
    }
}

#[test]
fn commits_acknowledged_entries_before_slow_entry() {
    let mut lab = lazy();
    insert(&mut lab, "shop");
    insert(&mut lab, "shop");
    assert_eq!(read(&lab.engine().readers(), "shop"), Value::Integer(0));
    lab.append(sql("shop", &["INSERT INTO t SELECT x FROM t"]));
    lab.slow = Some(lab.id("shop"));
    lab.pull(1);
    // The first job is interrupted, and the second re-executes the acknowledged entries.
    for _ in 0..2 {
        let (mut job, _) = lab.jobs.pop().unwrap();
        job.run(&lab.files);
        lab.engine().end_job(job).unwrap();
        assert!(lab.pull(0).applied.is_empty());
    }
    assert!(lab.ask("shop", 6) && !lab.ask("shop", 7));
    assert_eq!(read(&lab.engine().readers(), "shop"), Value::Integer(2));
    assert_eq!(results(&lab.finish()[0])[0].rows_affected, 2);
}

#[test]
fn acknowledged_entries_survive_full_disk() {
    let mut lab = lazy();
    insert(&mut lab, "shop");
    let full = d3b_sqlite::testing::FullDisk::of(crate::database::path(&lab.databases(), lab.id("shop")));
    assert!(lab.finish().is_empty() && !lab.ask("shop", 5));
    assert_eq!((lab.engine().scheduler.load().waiting_for_space, lab.engine().checkpoint().unwrap()), (1, Slot(4)));
    drop(full);
    assert!(lab.finish().is_empty(), "no entry is acknowledged twice");
    assert_eq!(read(&lab.engine().readers(), "shop"), Value::Integer(1));
}

#[test]
fn defers_entries_of_other_replicas_until_needed() {
    for need in ["read", "write", "checkpoint", "bound", "schema", "drop"] {
        let mut lab = lazy();
        lab.restart();
        lab.origin = ReplicaId(2);
        let append =
            |lab: &mut Lab, count| (0..count).for_each(|_| lab.append(sql("shop", &["INSERT INTO t VALUES(1)"])));
        append(&mut lab, 3);
        assert_eq!(
            (lab.pull(100).applied, lab.engine().scheduler.load().open),
            (vec![], 0),
            "the database is not even opened"
        );
        assert_eq!((lab.engine().applied(), lab.engine().checkpoint().unwrap()), (Slot(7), Slot(4)));
        match need {
            "read" => assert!(lab.ask("depot", 7) && !lab.ask("shop", 7)),
            "checkpoint" => assert!(!lab.engine().scheduler.request_flush_all(Slot(7))),
            "bound" => append(&mut lab, 14),
            "schema" => lab.append(sql("shop", &["CREATE INDEX i ON t(x)"])),
            "drop" => lab.append(delete("shop")),
            _ => {
                lab.origin = ReplicaId(1);
                append(&mut lab, 1);
            }
        }
        assert_eq!(lab.pull(100).applied.len(), lab.log.len() - 4, "{need}");
    }
}

#[test]
fn busy_database_evicts_idle_one() {
    let mut lab = Lab::with_tables(Options { connections_max: 1, ..Options::default() }, ["shop", "depot"]);
    for database in ["shop", "depot", "shop"] {
        (0..100).for_each(|_| _ = lab.one(sql(database, &["INSERT INTO t VALUES(1)"])));
        let id = lab.id(database);
        assert_eq!((lab.open_database(id).id, lab.engine().scheduler.load().open), (id, 1));
    }
}
