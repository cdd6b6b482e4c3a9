//! Slow operations do not block other databases or change any results.

use d3b_sqlite::testing::FullDisk;

use super::crash::content;
use super::*;
use crate::database;

/// A statement that nearly reaches the step limit.
const LONG: &str = "INSERT INTO t WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n LIMIT 700000) \
    SELECT i FROM n WHERE i % 70000 = 0";

/// Number of rows that it inserts.
const LONG_ROWS: i64 = 10;

fn two_databases() -> Lab {
    Lab::with_tables(Options::default(), ["busy", "shop"])
}

/// A lab in which the jobs on one database are slow.
fn slow_on(database: &str) -> Lab {
    let mut lab = two_databases();
    lab.slow = Some(lab.id(database));
    lab
}

fn slots(applied: &[Applied]) -> Vec<u64> {
    applied.iter().map(|applied| applied.slot.0).collect()
}

#[test]
fn other_databases_do_not_wait_for_a_long_operation() {
    let mut lab = slow_on("busy");
    lab.append(sql("busy", &["INSERT INTO t VALUES(0)"]));
    lab.append(sql("busy", &[LONG]));
    lab.append(sql("shop", &["INSERT INTO t VALUES(1)"]));
    lab.append(sql("busy", &["SELECT count(*) FROM t"]));
    let applied = lab.pull(100).applied;
    assert_eq!(slots(&applied), [7], "only the other database has a result");
    assert_eq!((lab.engine().applied(), lab.engine().queued()), (Slot(4), Slot(8)));
    assert!(lab.ask("shop", 8) && !lab.ask("busy", 5));
    let readers = lab.engine().readers();
    assert!(!readers.progress.ask(Demand::All(None), Slot(5)));
    assert!(readers.progress.ask(Demand::Quick(Some(&name("busy"))), Slot(8)), "a stale read does not wait");
    // Entries for the busy database are queued, while others are applied.
    lab.append(sql("busy", &["DELETE FROM t"]));
    lab.append(sql("shop", &["SELECT x FROM t"]));
    let mut applied = lab.pull(100).applied;
    applied.extend(lab.finish());
    applied.sort_by_key(|applied| applied.slot);
    assert_eq!(slots(&applied), [5, 6, 8, 9, 10]);
    assert_eq!(results(&applied[1])[0].rows_affected, LONG_ROWS.unsigned_abs());
    assert_eq!(results(&applied[2])[0].rows, [[Value::Integer(LONG_ROWS + 1)]]);
    assert_eq!(results(&applied[3])[0].rows_affected, LONG_ROWS.unsigned_abs() + 1);
    assert_eq!(lab.engine().applied(), Slot(10));
    assert!(lab.ask("busy", 10) && readers.progress.ask(Demand::All(None), Slot(10)));
}

/// This lets a drop of another database free space.
#[test]
fn full_disk_suspends_only_its_database_until_space_is_free() {
    let mut lab = two_databases();
    let busy = lab.engine().readers().catalogue.resolve(&name("busy")).unwrap().unwrap();
    let full = FullDisk::of(database::path(&lab.databases(), busy));
    lab.append(sql("busy", &["INSERT INTO t VALUES(0)"]));
    lab.append(sql("shop", &["INSERT INTO t VALUES(1)"]));
    lab.append(sql("busy", &["SELECT count(*) FROM t"]));
    assert_eq!(slots(&lab.pull(100).applied), [6]);
    assert_eq!(lab.engine().scheduler.load().waiting_for_space, 1);
    lab.append(sql("shop", &["INSERT INTO t VALUES(2)"]));
    assert_eq!(slots(&lab.pull(100).applied), [8]);
    assert_eq!(lab.engine().checkpoint().unwrap(), Slot(4), "the durable mark stays below the waiting entry");
    drop(full);
    let applied = lab.finish();
    assert_eq!(slots(&applied), [5, 7]);
    assert_eq!(results(&applied[1])[0].rows, [[Value::Integer(1)]]);
    assert_eq!(lab.engine().scheduler.load().waiting_for_space, 0);
}

/// Otherwise the drop could never free space.
#[test]
fn database_waiting_for_space_can_be_dropped() {
    for batch in [1, 100] {
        let mut lab = two_databases();
        let busy = lab.engine().readers().catalogue.resolve(&name("busy")).unwrap().unwrap();
        let _full = FullDisk::of(database::path(&lab.databases(), busy));
        lab.append(sql("busy", &["INSERT INTO t VALUES(0)"]));
        lab.append(delete("busy"));
        lab.append(sql("shop", &["INSERT INTO t VALUES(1)"]));
        let applied = lab.catch_up(batch);
        assert!(applied[1..].iter().all(|applied| matches!(applied.outcome, Some(Ok(_)))), "{applied:?}");
        assert_eq!((lab.engine().scheduler.load().waiting_for_space, lab.engine().checkpoint().unwrap()), (0, Slot(7)));
    }
}

#[test]
fn step_limit_is_an_outcome() {
    let mut lab = slow_on("busy");
    lab.append(sql("busy", &["INSERT INTO t VALUES(0)"]));
    lab.append(sql("busy", &[LONG, LONG, LONG]));
    lab.append(sql("busy", &[LONG]));
    let applied = lab.catch_up(100);
    check_code(&applied[1], Code::TooLarge);
    assert_eq!(results(&applied[2])[0].rows_affected, LONG_ROWS.unsigned_abs());
    assert_eq!(lab.value("busy", "SELECT count(*) FROM t"), Value::Integer(LONG_ROWS + 1));
}

#[test]
fn slow_operation_is_applied_exactly_once_across_crash() {
    let mut lab = slow_on("busy");
    lab.append_keyed("long", sql("busy", &[LONG]));
    lab.append(sql("shop", &["INSERT INTO t VALUES(1)"]));
    lab.append_keyed("long", sql("busy", &[LONG]));
    assert_eq!(slots(&lab.pull(100).applied), [6]);
    assert_eq!(lab.engine().checkpoint().unwrap(), Slot(4), "the durable mark stays below the running entry");
    lab.restart();
    assert_eq!((lab.engine().applied(), lab.engine().queued()), (Slot(4), Slot(4)));
    let applied = lab.catch_up(100);
    assert_eq!((slots(&applied), applied[2].executed_at), (vec![5, 6, 7], Slot(5)));
    for (database, rows) in [("busy", LONG_ROWS), ("shop", 1)] {
        assert_eq!(lab.value(database, "SELECT count(*) FROM t"), Value::Integer(rows));
    }
}

#[test]
fn in_flight_keyless_write_is_executed_after_crash() {
    let mut lab = slow_on("busy");
    lab.append_numbered(1, 1, sql("busy", &[LONG]));
    lab.append_numbered(2, 1, sql("shop", &["INSERT INTO t VALUES(1)"]));
    assert_eq!(slots(&lab.pull(100).applied), [6]);
    assert_eq!(lab.engine().checkpoint().unwrap(), Slot(4));
    lab.restart();
    lab.append_numbered(1, 1, sql("busy", &[LONG]));
    let has_outcome: Vec<bool> = lab.catch_up(100).iter().map(|applied| applied.outcome.is_some()).collect();
    assert_eq!(
        has_outcome,
        [true, false, false],
        "write 2 was applied by the first process, and write 1 is a duplicate"
    );
    for (database, rows) in [("busy", LONG_ROWS), ("shop", 1)] {
        assert_eq!(lab.value(database, "SELECT count(*) FROM t"), Value::Integer(rows));
    }
}

#[test]
fn drops_and_replaces_busy_database() {
    let mut lab = slow_on("busy");
    lab.append_keyed("long", sql("busy", &[LONG]));
    lab.append(upload("busy", None, InsertMode::Replace));
    lab.append_keyed("long", sql("busy", &[LONG]));
    lab.append(sql("busy", &["CREATE TABLE t(x)"]));
    lab.append(sql("busy", &[LONG]));
    lab.append(delete("busy"));
    lab.append(create("busy"));
    lab.append(sql("busy", &["CREATE TABLE t(x)"]));
    lab.append(sql("shop", &["INSERT INTO t VALUES(1)"]));
    // A replacement or drop needs the keys of all the database's operations, but other databases do not wait.
    let mut applied = lab.pull(100).applied;
    assert_eq!(slots(&applied), [13]);
    assert_eq!((lab.engine().applied(), lab.engine().queued()), (Slot(4), Slot(13)));
    assert!(!lab.ask("busy", 6) && lab.ask("shop", 13));
    applied = lab.finish();
    assert!(lab.ask("busy", 13));
    assert_eq!(slots(&applied), [5, 6, 7, 8, 9, 10, 11, 12]);
    assert_eq!((applied[2].executed_at, &applied[2].outcome), (Slot(5), &applied[0].outcome));
    assert_eq!(results(&applied[4])[0].rows_affected, LONG_ROWS.unsigned_abs());
    assert_eq!(lab.engine().checkpoint().unwrap(), Slot(13));
    assert_eq!(lab.file_names().len(), 3);
    assert_eq!(lab.value("busy", "SELECT count(*) FROM t"), Value::Integer(0));
}

#[test]
fn log_completes_snapshot_taken_during_slow_operation() {
    let mut lab = slow_on("busy");
    lab.append(sql("busy", &[LONG]));
    lab.append(sql("shop", &["INSERT INTO t VALUES(1)"]));
    lab.append(create("late"));
    lab.pull(100);
    check_snapshot_is_continued(lab);
}

fn check_snapshot_is_continued(mut lab: Lab) {
    let source = lab.engine().begin_snapshot().unwrap();
    assert_eq!(source.slot(), Slot(4));
    let copies = lab.directory.path().join("copies");
    fs::create_dir(&copies).unwrap();
    let path = |id: DatabaseId| crate::database::path(&copies, id);
    let mut pace = |_: u64| Ok(());
    for (one, image) in source.images().unwrap() {
        source.copy(&one, image.unwrap(), &path(one.id), &mut pace).unwrap();
    }
    drop(source);
    lab.catch_up(100);
    lab.engine().checkpoint().unwrap();
    let expected = content(&lab);
    lab.restart_from(&copies);
    assert_eq!(lab.engine().resume_after(), Slot(4));
    lab.catch_up(100);
    lab.engine().checkpoint().unwrap();
    assert_eq!(content(&lab), expected);
}

/// A lab in which the file of the database `large` is slow to build, provided that slot 5 creates it with the key
/// `once`.
fn slow_on_upload() -> Lab {
    let mut lab = two_databases();
    lab.slow = Some(DatabaseId::derive(&name("large"), "once\x005"));
    lab
}

#[test]
fn other_databases_and_the_catalogue_do_not_wait_while_a_file_is_built() {
    let mut lab = slow_on_upload();
    let image = lab.blob(&database_file("CREATE TABLE t AS SELECT hex(zeroblob(100000)) AS x"));
    lab.append_keyed("once", upload("large", Some(image), InsertMode::CreateOnly));
    lab.append(sql("shop", &["INSERT INTO t VALUES(1)"]));
    lab.append(sql("large", &["SELECT length(x) FROM t"]));
    lab.append(sql("schemas", &["SELECT count(*) FROM tables"]));
    lab.append(create("small"));
    assert_eq!(slots(&lab.pull(100).applied), [6, 8, 9]);
    assert_eq!(lab.engine().readers().catalogue.resolve(&name("large")).unwrap(), None, "reads do not see it yet");
    let applied = lab.finish();
    assert_eq!(slots(&applied), [5, 7]);
    catalogue_result(&applied[0]);
    assert_eq!(results(&applied[1])[0].rows, [[Value::Integer(200_000)]]);
}

#[test]
fn log_completes_snapshot_taken_before_replacement_is_built() {
    let mut lab = slow_on("busy");
    let old = lab.id("busy");
    lab.append_keyed("long", sql("busy", &[LONG]));
    lab.append(upload("busy", None, InsertMode::Replace));
    lab.append_keyed("long", sql("busy", &[LONG]));
    lab.pull(100);
    assert_eq!(lab.id("busy"), old, "stale reads see the old database until then");
    check_snapshot_is_continued(lab);
}

#[test]
fn recovers_from_crash_while_copying_large_file() {
    let mut lab = slow_on_upload();
    let image = lab.blob(&database_file("CREATE TABLE t AS SELECT hex(zeroblob(100000)) AS x"));
    lab.append_keyed("once", upload("large", Some(image), InsertMode::CreateOnly));
    lab.append(sql("shop", &["INSERT INTO t VALUES(1)"]));
    lab.append_keyed("once", upload("large", Some(image), InsertMode::CreateOnly));
    assert_eq!(slots(&lab.pull(100).applied), [6, 7]);
    assert_eq!(lab.engine().checkpoint().unwrap(), Slot(4), "the durable mark stays below the upload");
    lab.restart();
    let applied = lab.catch_up(100);
    assert_eq!((slots(&applied), applied[2].executed_at), (vec![5, 6, 7], Slot(5)));
    assert_eq!(lab.value("large", "SELECT count(*) FROM t"), Value::Integer(1));
}

#[test]
fn missing_or_corrupt_blob_blocks_only_its_upload() {
    let mut lab = two_databases();
    let bytes = database_file("CREATE TABLE t AS SELECT hex(zeroblob(100000)) AS x");
    let image = lab.blob(&bytes);
    let path = lab.files.0.remove(&image.digest).unwrap();
    lab.append(upload("large", Some(image), InsertMode::CreateOnly));
    lab.append(sql("shop", &["INSERT INTO t VALUES(1)"]));
    let first = lab.pull(100);
    assert_eq!((first.needs_blob, slots(&first.applied)), (Some((Slot(5), image)), vec![6]));
    lab.files.0.insert(image.digest, path.clone());
    fs::write(&path, vec![7; bytes.len()]).unwrap();
    assert_eq!(lab.pull(0).needs_blob, Some((Slot(5), image)));
    fs::write(&path, bytes).unwrap();
    catalogue_result(&lab.finish()[0]);
}

#[test]
fn preserves_all_keys_of_dropped_database() {
    let mut lab = two_databases();
    for number in 0..3_000 {
        lab.append_keyed(&format!("insert {number}"), sql("shop", &["INSERT INTO t VALUES(1)"]));
    }
    lab.append(delete("shop"));
    lab.append(sql("busy", &["INSERT INTO t VALUES(1)"]));
    lab.append(create("shop"));
    lab.append(sql("shop", &["CREATE TABLE t(x)"]));
    for number in 0..3_000 {
        lab.append_keyed(&format!("insert {number}"), sql("shop", &["INSERT INTO t VALUES(1)"]));
    }
    lab.catch_up(10_000);
    assert_eq!(lab.value("shop", "SELECT count(*) FROM t"), Value::Integer(0));
}

#[test]
fn queue_of_busy_database_is_bounded() {
    let mut lab = slow_on("busy");
    let text = format!("INSERT INTO t VALUES('{}')", "x".repeat(10_000));
    (0..400).for_each(|_| lab.append(sql("busy", &[&text])));
    (0..3).for_each(|_| _ = lab.pull(400));
    assert!((190..210).contains(&lab.engine().queued().0), "{:?}", lab.engine());
    lab.finish();
    assert_eq!(lab.value("busy", "SELECT count(*) FROM t"), Value::Integer(400));
}

/// An argument is one byte in the log, and 32 in memory.
#[test]
fn backpressure_follows_the_memory_of_the_queues() {
    let mut lab = slow_on("busy");
    let statements = vec![statement("INSERT INTO t VALUES(?5000)", vec![Value::Null; 5_000])];
    for expected in [[false, false, false], [true, false, false], [true, false, false], [true, true, false]] {
        lab.append(Batch { statements: statements.clone(), ..Batch::default() }.on(name("busy")));
        lab.pull(1);
        let readers = lab.engine().readers();
        let writes = [("busy", false), ("shop", true), ("shop", false)];
        assert_eq!(writes.map(|(db, is_large)| readers.progress.is_crowded(&name(db), &name(db), is_large)), expected);
    }
}

#[test]
fn repair_of_one_database_causes_no_backpressure_for_others() {
    let mut lab = two_databases();
    let id = lab.id("busy");
    lab.engine().set_corrupt(id, "for the test".to_owned()).unwrap();
    lab.engine().begin_repair(id).unwrap().unwrap();
    lab.append(sql("busy", &[&format!("INSERT INTO t VALUES('{}')", "x".repeat(600_000))]));
    assert_eq!(lab.pull(1).applied, []);
    assert!(!lab.engine().readers().progress.is_crowded(&name("shop"), &name("shop"), true));
}

#[test]
fn database_that_waits_for_a_thread_gets_backpressure() {
    let mut lab = Lab::with_tables(Options { jobs_max: 1, ..Options::default() }, ["busy", "shop"]);
    lab.slow = Some(lab.id("busy"));
    lab.append(sql("busy", &[&format!("INSERT INTO t VALUES('{}')", "x".repeat(300_000))]));
    lab.append(sql("shop", &["INSERT INTO t VALUES(1)"]));
    (0..2).for_each(|_| _ = lab.pull(2));
    assert!(lab.engine().readers().progress.is_crowded(&name("shop"), &name("shop"), false));
}

#[test]
fn shutdown_interrupt_is_not_an_outcome() {
    let mut lab = slow_on("busy");
    lab.append(sql("busy", &["INSERT INTO t VALUES(0)"]));
    lab.append(sql("busy", &[LONG]));
    lab.pull(2);
    let (mut job, _) = lab.jobs.pop().unwrap();
    lab.engine().scheduler.interrupt();
    job.run(&lab.files);
    lab.engine().end_job(job).unwrap();
    assert_eq!((lab.engine().publish().applied, lab.engine().checkpoint().unwrap()), (vec![], Slot(4)));
    lab.restart();
    assert_eq!(lab.value("busy", "SELECT count(*) FROM t"), Value::Integer(LONG_ROWS + 1));
}

#[test]
fn one_client_cannot_occupy_all_jobs() {
    let mut lab = Lab::with_options(Options { jobs_max: 2, ..Options::default() });
    let ids = ["a", "b", "c"].map(|database| catalogue_result(&lab.one(create(database))).0);
    for (database, host) in [("a", 1), ("b", 1), ("c", 2)] {
        lab.append(sql(database, &["CREATE TABLE t(x)"]));
        let bytes = lab.log.last_mut().unwrap().command.as_mut().unwrap();
        let author = Some(d3b::Author {
            identity: d3b::Identity::Anyone,
            address: Some([10, 0, 0, host].into()),
            proof: d3b::access::Proof::None,
            checked_at: Slot::ZERO,
            is_exempt: false,
            may_overdraw: false,
            is_latency_bound: false,
        });
        *bytes = command::encode(&Command { author, ..command::decode(bytes).unwrap() });
    }
    let engine = lab.engine.as_mut().unwrap();
    engine.queue(lab.log[3..].iter().map(Entry::borrow)).unwrap();
    let mut jobs: Vec<Job> = std::iter::from_fn(|| engine.next_job().unwrap()).collect();
    assert_eq!(jobs.iter().map(Job::database).collect::<Vec<_>>(), [ids[0], ids[2]]);
    jobs[0].run(&lab.files);
    engine.end_job(jobs.remove(0)).unwrap();
    assert_eq!(engine.next_job().unwrap().map(|job| job.database()), Some(ids[1]));
}

#[test]
fn repair_after_a_restart_covers_the_slots_between_parked_entries() {
    let mut lab = slow_on("busy");
    let shop = lab.id("shop");
    lab.engine().set_corrupt(shop, "for the test".to_owned()).unwrap();
    ["busy", "shop", "shop"].iter().for_each(|db| lab.append(sql(db, &["INSERT INTO t VALUES(1)"])));
    lab.pull(100);
    lab.engine().checkpoint().unwrap();
    lab.engine().park(|_| false, |slot| Some(parked(slot))).unwrap();
    lab.restart();
    assert_eq!((lab.engine().durable(), lab.engine().resume_after()), (Slot(4), Slot(6)));
    assert_eq!(lab.engine().begin_repair(shop).unwrap(), None);
    lab.pull(100);
    assert_eq!(lab.engine().begin_repair(shop).unwrap(), Some(Slot(7)));
}

#[test]
fn checkpoint_does_not_wait_for_a_queue_of_large_results() {
    let mut lab = two_databases();
    (0..20).for_each(|_| lab.append(sql("busy", &["SELECT zeroblob(500000)", "DELETE FROM t"])));
    assert!(lab.pull(100).applied.len() < 20);
    assert!(lab.engine().scheduler.request_flush_all(Slot(24)));
}

/// Runs one job at a time, after a write to each of two databases. `C` is a job of the catalogue, and `d` any other.
fn job_order(operations: &[&Operation]) -> String {
    let mut lab = two_databases();
    ["busy", "shop"].iter().for_each(|db| lab.append(sql(db, &["INSERT INTO t VALUES(1)"])));
    operations.iter().for_each(|operation| lab.append((*operation).clone()));
    let engine = lab.engine.as_mut().unwrap();
    let mut order = String::new();
    loop {
        let queued = engine.queued().0 as usize;
        engine.queue(lab.log[queued..].iter().map(Entry::borrow)).unwrap();
        let Some(mut job) = engine.next_job().unwrap() else { return order };
        order.push(if job.database() == DatabaseId::catalogue() { 'C' } else { 'd' });
        job.run(&lab.files);
        engine.end_job(job).unwrap();
    }
}

#[test]
fn catalogue_takes_turns_unless_its_queue_delays_a_barrier() {
    let setting = d3b::api::usage::QuotaSetting::Unlimited;
    let barrier = super::quotas::quota(None, setting);
    let query = sql("schemas", &["SELECT count(*) FROM tables"]);
    assert_eq!(job_order(&[&query; 3]), "CdCdC");
    assert_eq!(job_order(&[&barrier; 3]), "CdCdC");
    assert_eq!(job_order(&[&query, &query, &query, &barrier]), "CCCCdd");
    // The write waits in the catalogue's queue, behind the rejected change of its name.
    assert_eq!(job_order(&[&create("busy"), &sql("busy", &["DELETE FROM t"]), &barrier].repeat(2)), "CCdCCdd");
}

/// Removing them all at once could fill the disk, again after every restart.
#[test]
fn parked_entries_are_removed_in_parts() {
    let mut lab = slow_on("busy");
    [&["busy"; 5][..], &["shop"; 2]].concat().iter().for_each(|db| lab.append(sql(db, &["INSERT INTO t VALUES(1)"])));
    lab.pull(100);
    lab.engine().checkpoint().unwrap();
    let large = |slot| {
        let mut entry = parked(slot);
        entry.record.resize(5 << 20, 0);
        Some(entry)
    };
    for _ in 0..3 {
        lab.engine().park(|_| false, large).unwrap();
    }
    lab.finish();
    assert_eq!(lab.engine().checkpoint().unwrap(), Slot(6));
    lab.engine().begin_snapshot().unwrap();
    assert_eq!(lab.engine().durable(), Slot(11));
    assert_eq!(lab.fingerprints(), lab.replica(100).fingerprints());
}
