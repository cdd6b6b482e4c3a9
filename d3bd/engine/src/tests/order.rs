//! Results do not depend on job order or on which work is deferred.

use super::crash::content;
use super::generated::rng::Rng;
use super::*;

const DATABASES: [&str; 6] = ["a", "b", "c", "d", "e", "f"];

/// Statements whose results would reveal interference between operations.
const TEXTS: &[&str] = &[
    "INSERT INTO t(x) VALUES(random())",
    "INSERT INTO t(x) VALUES(datetime('now'))",
    "INSERT INTO t(x) VALUES(total_changes()), (last_insert_rowid()) RETURNING id, x",
    "INSERT INTO t(x) VALUES('one')",
    "INSERT OR ROLLBACK INTO t(x) VALUES('one')",
    "INSERT INTO stops VALUES(1)",
    "UPDATE t SET x = hex(randomblob(4)) WHERE id % 3 = 1",
    "DELETE FROM t WHERE id % 7 = 2",
    "SELECT * FROM t ORDER BY random()",
    "INSERT INTO words VALUES('some words ' || random())",
    "SELECT count(*) FROM words WHERE words MATCH 'some'",
    "SELECT * FROM nowhere",
    "CREATE TABLE IF NOT EXISTS late(x DEFAULT (random()))",
    "INSERT INTO late DEFAULT VALUES",
];

/// Appends entries for several databases, including catalogue changes.
fn busy(lab: &mut Lab, seed: u64) {
    let mut rng = Rng::new(seed);
    let image = lab.blob(&database_file(
        "CREATE TABLE t(id INTEGER PRIMARY KEY, x UNIQUE);
         CREATE TABLE stops(x);
         CREATE TRIGGER r BEFORE INSERT ON stops BEGIN SELECT RAISE(ROLLBACK, 'stop'); END;
         CREATE VIRTUAL TABLE words USING fts5(x);",
    ));
    for database in DATABASES {
        lab.append(upload(database, Some(image), InsertMode::CreateOnly));
    }
    for _ in 0..400 {
        let database = rng.one_of(&DATABASES);
        lab.origin = ReplicaId(1 + rng.below(3) as u32);
        // Advance the clock, because a database that was read is only applied eagerly for a while.
        lab.clock_ms += rng.below(500);
        match rng.below(40) {
            0 => lab.append(upload(database, Some(image), InsertMode::Replace)),
            1 => lab.append(delete(database)),
            2 => lab.append(create(database)),
            3 => lab.append(sql("schemas", &["SELECT name FROM tables ORDER BY name"])),
            4 => lab.append_bytes(None),
            5 => lab.append_bytes(Some(vec![0xff])),
            6 => lab.append_keyed(&format!("again {}", rng.below(4)), sql(database, &["INSERT INTO t DEFAULT VALUES"])),
            7 => lab.append(rename(database, rng.one_of(&DATABASES))),
            8 => {
                lab.append(rename_over(database, rng.one_of(&DATABASES)));
                lab.append(upload(database, Some(image), InsertMode::CreateOnly));
            }
            _ => {
                let texts: Vec<&str> = (0..=rng.below(3)).map(|_| rng.one_of(TEXTS)).collect();
                lab.append(sql(database, &texts));
            }
        }
    }
}

/// A lab with another lab's log, random options and a random job order.
fn shuffled(other: &Lab, seed: u64) -> Lab {
    let mut rng = Rng::new(seed);
    let options = Options {
        connections_max: 1 << rng.below(6),
        jobs_max: 1 << rng.below(6),
        open_entries_max: rng.below(3) as usize * 20,
        defers_on: Some(ReplicaId(1)),
        ..Options::default()
    };
    Lab { order: Some(rng), ..Lab::in_memory(options).with_log_of(other) }
}

/// All results, fingerprints and rows of a replica.
fn all_of(lab: &mut Lab, batch: usize) -> (Vec<Applied>, Vec<(DatabaseId, Slot, Fingerprint)>, Vec<String>) {
    let applied = lab.catch_up(batch);
    let fingerprints = lab.fingerprints();
    lab.engine().checkpoint().unwrap();
    (applied, fingerprints, content(lab))
}

#[test]
fn results_do_not_depend_on_the_order_of_jobs() {
    for seed in 0..d3b::effort::count(1, 4) {
        let mut lab = Lab::in_memory(Options::default());
        busy(&mut lab, seed);
        let expected = all_of(&mut lab, 1);
        let rejected = expected.0.iter().filter(|applied| matches!(applied.outcome, Some(Err(_)))).count();
        assert!((50..350).contains(&rejected), "{rejected}");
        for (way, batch) in [1000, 1000, 17, 60, 5, 60].into_iter().enumerate() {
            let mut other = shuffled(&lab, 10 * seed + way as u64);
            let options = other.options;
            let found = all_of(&mut other, batch);
            for (found, expected) in found.0.iter().zip(&expected.0) {
                assert_eq!(found, expected, "seed {seed}, {options:?}, {batch} at a time");
            }
            assert!(found == expected, "seed {seed}, {options:?}, {batch} at a time");
        }
    }
}

/// After each restart, the log is only read from [`Engine::resume_after`].
#[test]
fn parked_entries_replace_the_log() {
    let mut restarts_with_parked = 0;
    for seed in 0..3 {
        let mut lab = Lab::in_memory(Options::default());
        busy(&mut lab, seed);
        let (_, fingerprints, rows) = all_of(&mut lab, 1_000);
        let mut rng = Rng::new(seed);
        let mut other = shuffled(&lab, seed);
        other.options.jobs_max = 32;
        other.restart();
        for _ in 0..20 {
            if other.slow.is_none() || rng.below(4) == 0 {
                other.slow = other.engine().readers().catalogue.resolve(&name(rng.one_of(&DATABASES))).unwrap();
            }
            other.pull(25);
            let queued = other.engine().queued();
            other.engine().scheduler.request_flush_all(queued);
            other.pull(0);
            other.engine().checkpoint().unwrap();
            other.engine().park(|_| false, |slot| (rng.below(20) > 0).then(|| parked(slot))).unwrap();
            let source = other.engine().snapshot_at_mark();
            other.pull(5);
            restarts_with_parked += usize::from(other.engine().parked().next().is_some());
            if rng.below(2) == 0 {
                drop(source);
                other.restart();
                continue;
            }
            other.engine().checkpoint().unwrap();
            let copy = directory_in_memory();
            for (listed, image) in source.images().unwrap() {
                let to = crate::database::path(copy.path(), listed.id);
                source.copy(&listed, image.unwrap(), &to, &mut |_| Ok(())).unwrap();
            }
            drop(source);
            other.restart_from(copy.path());
        }
        other.slow = None;
        let found = all_of(&mut other, 50);
        assert_eq!((found.1, found.2), (fingerprints, rows), "seed {seed}");
        assert_eq!(other.engine().parked().count(), 0);
    }
    assert!(restarts_with_parked >= 20, "{restarts_with_parked}");
}

/// A lab with three databases.
fn three_databases() -> Lab {
    let mut lab = Lab::new();
    for database in ["a", "b", "c"] {
        lab.append(create(database));
        lab.append(sql(database, &["CREATE TABLE t(x UNIQUE)"]));
    }
    lab.catch_up(100);
    lab
}

#[test]
fn rollback_in_one_job_does_not_affect_others() {
    let mut lab = three_databases();
    lab.append(sql(
        "b",
        &["CREATE TRIGGER r BEFORE INSERT ON t WHEN new.x = 2 BEGIN SELECT RAISE(ROLLBACK, 'no'); END"],
    ));
    for number in 0..5 {
        for database in ["a", "b", "c"] {
            lab.append(sql(database, &[&format!("INSERT INTO t VALUES({number})")]));
        }
    }
    let applied = lab.catch_up(100);
    let rejected_slots: Vec<Slot> =
        applied.iter().filter(|applied| matches!(applied.outcome, Some(Err(_)))).map(|applied| applied.slot).collect();
    assert_eq!(rejected_slots, [applied[8].slot]);
    assert_eq!(lab.value("a", "SELECT count(*) FROM t"), Value::Integer(5));
    assert_eq!(lab.value("b", "SELECT group_concat(x) FROM t"), Value::Text("0,1,3,4".to_owned()));
    assert_eq!(lab.value("c", "SELECT count(*) FROM t"), Value::Integer(5));
}

#[test]
fn corruption_in_one_job_fences_only_its_database() {
    let mut lab = three_databases();
    let id = lab.one(sql("b", &["SELECT 1"])).database.unwrap();
    lab.engine().checkpoint().unwrap();
    lab.engine = None;
    fs::write(crate::database::path(&lab.databases(), id), [0xa5; 8192]).unwrap();
    lab.restart();
    for database in ["a", "b", "c", "b", "a"] {
        lab.append(sql(database, &["INSERT INTO t VALUES(random())"]));
    }
    let applied = lab.catch_up(100);
    for (index, applied) in applied.iter().enumerate() {
        match index {
            1 | 3 => check_code(applied, Code::DatabaseFenced),
            _ => assert_eq!(results(applied)[0].rows_affected, 1),
        }
    }
    assert!(lab.fingerprints().iter().all(|(database, ..)| *database != id));
    lab.engine().checkpoint().unwrap();
    lab.restart();
    check_code(&lab.one(sql("b", &["SELECT 1"])), Code::DatabaseFenced);
    results(&lab.one(sql("c", &["SELECT 1"])));
}

#[test]
fn replacement_inherits_keys_from_the_same_batch() {
    let mut lab = three_databases();
    lab.append_keyed("once", sql("a", &["INSERT INTO t VALUES(1)"]));
    lab.append(upload("a", None, InsertMode::Replace));
    lab.append_keyed("once", sql("a", &["INSERT INTO t VALUES(1)"]));
    let applied = lab.catch_up(100);
    assert_eq!(applied[2].executed_at, applied[0].slot);
    assert_eq!(applied[2].outcome, applied[0].outcome);
}

#[test]
fn recovers_from_crash_with_jobs_in_flight() {
    let mut reference = Lab::in_memory(Options::default());
    busy(&mut reference, 7);
    reference.catch_up(1000);
    reference.engine().checkpoint().unwrap();
    let expected = content(&reference);
    for seed in 0..6 {
        let mut lab = shuffled(&reference, seed);
        for step in 1..30 {
            lab.pull(40);
            if step % 2 == 0 {
                lab.engine().checkpoint().unwrap();
            }
            if step % 3 == 0 {
                lab.restart();
            }
        }
        lab.catch_up(100);
        lab.engine().checkpoint().unwrap();
        assert!(content(&lab) == expected, "seed {seed}");
    }
}

#[test]
fn large_results_end_a_job_early() {
    let mut lab = three_databases();
    for _ in 0..10 {
        for database in ["a", "b", "c"] {
            lab.append(sql(database, &["SELECT zeroblob(500000)", "DELETE FROM t"]));
        }
    }
    let pulls = std::iter::repeat_with(|| lab.pull(100).applied.len());
    let sizes: Vec<usize> = pulls.take_while(|some| *some > 0).collect();
    // Each of the three jobs ends when its own results are too large.
    assert!(sizes.iter().all(|size| (1..=9).contains(size)) && sizes.iter().sum::<usize>() == 30, "{sizes:?}");
}

#[test]
fn readers_see_at_least_the_published_slot() {
    for seed in 0..d3b::effort::count(1, 4) {
        let mut reference = Lab::in_memory(Options::default());
        busy(&mut reference, seed);
        // For each slot, the last slot that changed each database.
        let last_slots = |lab: &mut Lab| {
            let readers = lab.engine().readers();
            DATABASES.map(|database| {
                let id = readers.catalogue.resolve(&name(database)).unwrap()?;
                let path = crate::database::path(&lab.databases(), id);
                let (connection, _) = d3b_sqlite::connection::open_reader(&path).unwrap();
                Some(crate::database::read_state(&connection, id).unwrap().slot)
            })
        };
        let mut history = vec![last_slots(&mut reference)];
        while !reference.pull(1).applied.is_empty() {
            history.push(last_slots(&mut reference));
        }
        let mut lab = shuffled(&reference, seed);
        let mut rng = Rng::new(seed);
        while (lab.engine().queued().0 as usize) < lab.log.len() {
            lab.pull(rng.below(12) as usize);
            if rng.one_in(3) {
                let database = rng.one_of(&DATABASES);
                let slot = lab.engine().queued().0;
                assert!(
                    (0..200).any(|_| lab.pull(0).needs_blob.is_none() && lab.ask(database, slot)),
                    "a read never becomes ready"
                );
            }
            for (at, seen) in last_slots(&mut lab).into_iter().enumerate() {
                let committed = lab.engine().readers().progress.committed(&name(DATABASES[at]));
                let possible = &history[committed.0 as usize..=lab.engine().queued().0 as usize];
                assert!(
                    possible.iter().any(|then| then[at] == seen),
                    "seed {seed}: {seen:?} is older than slot {committed}"
                );
            }
        }
    }
}

#[test]
fn durable_mark_waits_for_failed_sync_recovery() {
    let mut lab = three_databases();
    let mut checkpoint = lab.engine().begin_checkpoint();
    // A symlink to itself cannot be opened as a WAL.
    let id = lab.id("a");
    let log = lab.wal_path(id);
    fs::remove_file(&log).and_then(|()| std::os::unix::fs::symlink(&log, &log)).unwrap();
    checkpoint.run();
    fs::remove_file(&log).unwrap();
    assert_eq!(lab.engine().end_checkpoint(checkpoint).unwrap(), Slot::ZERO);
    assert_eq!(lab.engine().checkpoint().unwrap(), Slot::ZERO, "a second sync does not prove durability");
    lab.finish();
    assert_eq!(lab.engine().checkpoint().unwrap(), Slot(6));
}
