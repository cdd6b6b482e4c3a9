//! Tests of snapshots taken concurrently with writes, and of replicas that start from them.

use super::crash::content;
use super::*;
use crate::DatabaseError;
use crate::database::Database;

/// Appends entries that create, write, alter, replace and drop databases. Each database takes several steps to copy.
fn busy(lab: &mut Lab) {
    let schema = "CREATE TABLE t(id INTEGER PRIMARY KEY, x UNIQUE); \
                  CREATE TABLE fill(x); INSERT INTO fill VALUES(zeroblob(40000))";
    let image = lab.blob(&database_file(schema));
    for round in 0..3 {
        for database in ["a", "b", "c"] {
            lab.append(upload(database, Some(image), InsertMode::Replace));
            let insert = sql(database, &["INSERT INTO t(x) VALUES('one') RETURNING id"]);
            lab.append_keyed(&format!("{round}{database}"), insert);
            // The replica retries these keyless writes until the end of the next round.
            let number = round * 3 + u64::from(database.as_bytes()[0] - b'a') + 1;
            for number in [number, number.saturating_sub(2).max(1), number] {
                lab.append_numbered(number, number.saturating_sub(6), sql(database, &["INSERT INTO fill VALUES(1)"]));
            }
            lab.append(sql(database, &[&format!("CREATE TABLE more{round}(x DEFAULT (random()))")]));
            lab.append(sql(database, &[&format!("INSERT INTO more{round} DEFAULT VALUES")]));
            lab.append(sql(database, &["INSERT OR ROLLBACK INTO t(x) VALUES('one')"]));
        }
        lab.append(upload("a", Some(image), InsertMode::Replace));
        let again = sql("a", &["INSERT INTO t(x) VALUES('one') RETURNING id"]);
        lab.append_keyed(&format!("{round}a"), again);
        lab.append(sql("a", &["INSERT INTO t(x) SELECT schema_version FROM pragma_schema_version"]));
        lab.append(delete("b"));
        lab.append(sql("b", &["SELECT 1"]));
        lab.append_bytes(None);
        lab.append(upload(&format!("d{round}"), Some(image), InsertMode::CreateOnly));
    }
}

struct Copied {
    id: DatabaseId,
    slot: Slot,
    fingerprint: Fingerprint,
}

struct TakenSnapshot {
    slot: Slot,
    copies: Vec<Copied>,
    directory: TempDir,
    /// Number of step boundaries during the snapshot.
    boundaries: usize,
}

/// Takes a snapshot of a lab, calling `at_boundary` between steps.
fn take(lab: &mut Lab, at_boundary: &mut dyn FnMut(usize, &mut Lab)) -> Result<TakenSnapshot, DatabaseError> {
    let source = lab.engine().begin_snapshot().unwrap();
    let directory = directory_in_memory();
    let mut boundaries = 0;
    let mut boundary = |lab: &mut Lab| {
        at_boundary(boundaries, lab);
        boundaries += 1;
    };
    boundary(lab);
    let to = |id: DatabaseId| crate::database::path(directory.path(), id);
    let mut pace = |_| {
        boundary(lab);
        Ok(())
    };
    let mut copies = Vec::new();
    for (one, image) in source.images()? {
        let image = image?;
        copies.push(Copied { id: one.id, slot: image.slot(), fingerprint: image.fingerprint() });
        source.copy(&one, image, &to(one.id), &mut pace)?;
        pace(0).unwrap();
    }
    let slot = source.slot();
    drop(source);
    Ok(TakenSnapshot { slot, copies, directory, boundaries })
}

/// A new replica that has installed a snapshot and applied the log after it.
fn install_snapshot(taken: &TakenSnapshot, log: &Lab) -> Lab {
    let mut fresh = Lab::in_memory(Options::default()).with_log_of(log);
    fresh.restart_from(taken.directory.path());
    assert_eq!(fresh.engine().resume_after(), taken.slot);
    for copied in &taken.copies {
        let database = Database::open(&crate::database::path(&fresh.databases(), copied.id), copied.id).unwrap();
        assert_eq!((database.state.slot, database.state.fingerprint), (copied.slot, copied.fingerprint));
    }
    fresh.catch_up(7);
    fresh.engine().checkpoint().unwrap();
    fresh
}

/// The schema versions of all files, which are visible to SQL.
fn schema_versions(lab: &Lab) -> Vec<i64> {
    let version = |file: &String| {
        let connection = open_file(lab.databases().join(file));
        connection.query_row("PRAGMA schema_version", [], |row| row.get(0)).unwrap()
    };
    lab.file_names().iter().map(version).collect()
}

#[track_caller]
fn check_same(found: &Lab, expected: &Lab, what: &str) {
    assert_eq!(content(found), content(expected), "{what}");
    assert_eq!(schema_versions(found), schema_versions(expected), "{what}");
}

fn reference() -> Lab {
    let mut lab = Lab::in_memory(Options::default());
    busy(&mut lab);
    lab.catch_up(1000);
    lab.engine().checkpoint().unwrap();
    lab
}

#[test]
fn write_retried_during_snapshot_is_executed_once() {
    let mut lab = shop();
    let insert = sql("shop", &["INSERT INTO t(x) VALUES(random())"]);
    lab.append_numbered(1, 1, insert.clone());
    lab.catch_up(10);
    let taken = take(&mut lab, &mut |boundary, lab| {
        if boundary == 0 {
            // The checkpoint prunes the first of these duplicates.
            for _ in 0..=crate::catalogue::verdicts::RETAINED_VERDICTS {
                lab.append_numbered(1, 1, insert.clone());
            }
            lab.catch_up(1000);
            lab.engine().checkpoint().unwrap();
        }
    });
    assert_eq!(count(&mut install_snapshot(&taken.unwrap(), &lab)), Value::Integer(1));
}

#[test]
fn replica_from_snapshot_converges() {
    let reference = reference();
    for begin in [9, 27, 62] {
        // At every boundary some entries are applied and made durable.
        for entries in [1, 3] {
            let mut lab = Lab::in_memory(Options::default()).with_log_of(&reference);
            lab.pull(begin);
            let taken = take(&mut lab, &mut |_, lab| {
                lab.pull(entries);
                lab.engine().checkpoint().unwrap();
            })
            .unwrap();
            assert!(taken.boundaries > 20, "{}", taken.boundaries);
            check_same(
                &install_snapshot(&taken, &reference),
                &reference,
                &format!("from {begin}, {entries} at a time"),
            );
            // The next checkpoint deletes the dropped databases' files that the snapshot had pinned.
            lab.catch_up(1000);
            lab.engine().checkpoint().unwrap();
            check_same(&lab, &reference, "the source");
        }
    }
}

#[test]
fn log_may_advance_between_any_two_steps() {
    let reference = reference();
    for begin in [17, 39] {
        for at in (0..).step_by(d3b::effort::size(5, 1)) {
            let mut lab = Lab::in_memory(Options::default()).with_log_of(&reference);
            lab.pull(begin);
            let taken = take(&mut lab, &mut |boundary, lab| {
                if boundary == at {
                    lab.catch_up(100);
                    lab.engine().checkpoint().unwrap();
                }
            })
            .unwrap();
            check_same(&install_snapshot(&taken, &reference), &reference, &format!("from {begin}, at boundary {at}"));
            if at >= taken.boundaries {
                break;
            }
        }
    }
}

#[test]
fn each_copy_is_one_file_and_its_checksums() {
    let reference = reference();
    let mut lab = Lab::in_memory(Options::default()).with_log_of(&reference);
    lab.pull(20);
    let taken = take(&mut lab, &mut |_, lab| {
        lab.pull(5);
        lab.engine().checkpoint().unwrap();
    })
    .unwrap();
    assert_eq!(taken.slot, Slot(20));
    let names: Vec<String> = fs::read_dir(taken.directory.path())
        .unwrap()
        .map(|entry| entry.unwrap().file_name().into_string().unwrap())
        .filter(|name| !name.ends_with("-sums"))
        .collect();
    assert_eq!(names.len(), taken.copies.len());
    assert!(names.iter().all(|name| name.ends_with(".sqlite3")), "{names:?}");
    for name in names {
        let header = fs::read(taken.directory.path().join(name)).unwrap();
        assert_eq!(header[18..20], [2, 2], "WAL mode");
    }
}

#[test]
fn images_identify_known_databases_and_abandoned_copies_stop() {
    let mut lab = Lab::with_database("shop");
    lab.one(sql("shop", &["CREATE TABLE t AS SELECT zeroblob(100000) AS x"]));
    let source = lab.engine().begin_snapshot().unwrap();
    let to = |name: &str| lab.directory.path().join(name);
    let (listed, image) = source.images().unwrap().nth(1).unwrap();
    let image = image.unwrap();
    assert_eq!(image.slot(), Slot(2));
    assert!(source.may_reuse(listed.id) && !source.may_reuse(DatabaseId::catalogue()));
    let mut steps = 0;
    let mut stop = |_| {
        steps += 1;
        if steps == 3 { Err(std::io::ErrorKind::Interrupted.into()) } else { Ok(()) }
    };
    let abandoned = source.copy(&listed, image, &to("abandoned"), &mut stop);
    assert!(matches!(abandoned, Err(DatabaseError::Io(_))), "{abandoned:?}");
    assert_eq!(steps, 3);
}

#[test]
fn does_not_copy_corrupt_database() {
    // A fenced database is not copied, even if its file is intact again.
    let mut lab = Lab::new();
    let (gone, _) = catalogue_result(&lab.one(create("gone")));
    lab.engine().checkpoint().unwrap();
    lab.engine = None;
    let path = crate::database::path(&lab.databases(), gone);
    let intact = fs::read(&path).unwrap();
    fs::remove_file(&path).unwrap();
    lab.restart();
    check_code(&lab.one(sql("gone", &["SELECT 1"])), Code::DatabaseFenced);
    fs::write(&path, intact).unwrap();
    let taken = take(&mut lab, &mut |_, _| ());
    assert!(matches!(taken, Err(DatabaseError::Corrupt (it)) if it.reason.starts_with("database gone ")));
    // Once it is dropped, a snapshot succeeds.
    lab.one(delete("gone"));
    take(&mut lab, &mut |_, _| ()).unwrap();

    // Copying also detects previously unknown corruption.
    let mut lab = Lab::with_database("shop");
    let id = lab.one(sql("shop", &["CREATE TABLE t(x)"])).database.unwrap();
    lab.one(sql(
        "shop",
        &["WITH RECURSIVE n(i) AS (VALUES(1) UNION ALL SELECT i + 1 FROM n WHERE i < 2000) \
                           INSERT INTO t SELECT i FROM n"],
    ));
    lab.engine().checkpoint().unwrap();
    lab.engine = None;
    let path = crate::database::path(&lab.databases(), id);
    let mut bytes = fs::read(&path).unwrap();
    let last = bytes.len() - 4096;
    bytes[last..].fill(0xa5);
    fs::write(&path, bytes).unwrap();
    lab.restart();
    let taken = take(&mut lab, &mut |_, _| ());
    assert!(matches!(taken, Err(DatabaseError::Corrupt (it)) if it.reason.starts_with("database shop ")));
}

/// The figures are those of d3b-recovery(7). SQLite ignores the zeros that stand for the growth of the WAL.
#[test]
fn streams_are_aborted_at_the_documented_growth_of_the_wal() {
    let mut lab = Lab::with_tables(Options::default(), ["busy", "idle"]);
    let [busy, idle] = ["busy", "idle"].map(|db| crate::image::snapshot::Listed { id: lab.id(db), name: name(db) });
    let source = lab.engine().begin_snapshot().unwrap();
    let readers = lab.engine().readers();
    let aborted = |is_space_scarce| readers.pool.streams.enforce_limits(is_space_scarce).len();
    let wal = lab.wal_path(busy.id);
    let grow = |bytes| {
        let wal = std::fs::File::options().write(true).open(&wal).unwrap();
        wal.set_len(wal.metadata().unwrap().len() + bytes).unwrap();
    };
    let read = |mut contents: crate::Contents| std::io::copy(&mut contents, &mut std::io::sink());
    for (limit, is_space_scarce) in [(1 << 20, true), (1 << 30, false)] {
        let other = source.image(&idle).unwrap().into_contents().unwrap();
        let earlier = source.image(&busy).unwrap().into_contents().unwrap();
        grow(limit);
        assert_eq!(aborted(is_space_scarce), 0);
        let image = source.image(&busy).unwrap();
        read(earlier).unwrap();
        grow(1);
        assert_eq!(aborted(is_space_scarce), 0, "the check is not interrupted");
        assert_eq!(source.verify(&busy, &image).unwrap(), None);
        let later = image.into_contents().unwrap();
        assert_eq!(aborted(is_space_scarce), 1);
        assert!(!readers.pool.streams.pins(busy.id));
        assert!(read(later).unwrap_err().to_string().contains("the WAL of a database grew"));
        read(other).unwrap();
    }
}
