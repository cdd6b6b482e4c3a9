//! Database files that lose committed entries: a truncated or deleted WAL, or an old copy of the file.

use d3b::Counters;
use d3b_sqlite::wal::log_path;

use super::*;
use crate::scrub::{ScrubPace, Scrubbed};
use crate::{DatabaseError, ReplayError};

const ROWS: i64 = 20;
const INSERT: &[&str] = &["INSERT INTO t VALUES(random())"];

/// The database `shop` with [`ROWS`] rows, one commit each, all in its WAL and covered by a checkpoint.
fn filled() -> (Lab, DatabaseId, PathBuf) {
    let mut lab = Lab::with_tables(Options::default(), ["shop", "other"]);
    let id = lab.id("shop");
    let path = crate::database::path(&lab.databases(), id);
    // An open database keeps a short WAL.
    (0..ROWS).for_each(|_| drop(lab.one(sql("shop", INSERT))));
    lab.engine().checkpoint().unwrap();
    (lab, id, path)
}

/// Restarts as after `kill -9`, after `corruption` has modified the copy of a file.
fn crash(lab: &mut Lab, path: &Path, corruption: impl FnOnce(&Path)) {
    let copy = TempDir::new().unwrap();
    copy_directory(&lab.databases(), copy.path());
    corruption(&copy.path().join(path.file_name().unwrap()));
    lab.restart_from(copy.path());
}

/// Flips a bit in the middle of the WAL.
fn truncate_wal(path: &Path) {
    let mut wal = fs::read(log_path(path)).unwrap();
    let middle = wal.len() / 2;
    wal[middle] ^= 1;
    fs::write(log_path(path), wal).unwrap();
}

fn delete_wal(path: &Path) {
    fs::remove_file(log_path(path)).unwrap();
}

fn entries_from(lab: &Lab, first: Slot) -> Vec<ChosenEntry<'_>> {
    lab.log.iter().filter(|entry| entry.slot >= first).map(Entry::borrow).collect()
}

/// Replays a database from a log that starts at `base`.
pub(super) fn replay(lab: &mut Lab, id: DatabaseId, base: u64) -> Result<(), ReplayError> {
    assert_eq!(lab.engine().fence_regressed().unwrap(), [id]);
    let mut replay = lab.engine().begin_replay(id).unwrap().unwrap();
    let copy = replay.start(Slot(base), &mut |_| Ok(())).and_then(|first| {
        replay.apply(&entries_from(lab, first), &lab.files)?;
        replay.finish()
    });
    let repaired = lab.engine().end_repair(id, replay.last(), copy.as_deref().ok()).unwrap();
    assert_eq!(repaired.is_some(), copy.is_ok());
    copy.map(|_| ())
}

/// Deletes the WAL of `shop` after a checkpoint, and replays the database.
pub(super) fn lose_wal_and_replay(lab: &mut Lab) {
    let id = lab.id("shop");
    lab.engine().checkpoint().unwrap();
    let path = crate::database::path(&lab.databases(), id);
    let before = lab.fingerprints();
    crash(lab, &path, delete_wal);
    check_unreadable(lab);
    replay(lab, id, 1).unwrap();
    assert_eq!(lab.fingerprints(), before);
}

#[track_caller]
fn check_unreadable(lab: &mut Lab) {
    let read =
        lab.engine().readers().queries.batch(&name("shop"), &[statement("SELECT count(*) FROM t", vec![])], &soon());
    assert_eq!(read.unwrap_err().code, Code::DatabaseFenced);
}

#[track_caller]
fn check_healed(lab: &mut Lab, rows: i64) {
    assert!(lab.engine().scheduler.corrupt().is_empty());
    assert_eq!(count(lab), Value::Integer(rows));
    assert_eq!(lab.fingerprints(), lab.replica(100).fingerprints());
}

#[test]
fn regressed_file_serves_nothing() {
    struct Unpaced;
    impl ScrubPace for Unpaced {
        fn read(&self, _: u64) -> bool {
            true
        }
    }
    for corruption in [truncate_wal, delete_wal] {
        let (mut lab, id, path) = filled();
        crash(&mut lab, &path, corruption);
        let readers = lab.engine().readers();
        let db = name("shop");
        let to = lab.directory.path().join("copy");
        check_unreadable(&mut lab);
        assert_eq!(crate::tests::download(&readers, "shop", &to, &soon()).unwrap_err().code, Code::DatabaseFenced);
        let overlay = readers.overlays.begin(&db, true, Counters::default(), EXECUTION, &soon());
        assert_eq!(overlay.err().map(|rejection| rejection.code), Some(Code::DatabaseFenced));
        let copied = readers.images.copy_database(id, Slot::ZERO, &to, &mut |_| Ok(()));
        assert!(matches!(copied, Err(DatabaseError::Corrupt(_))), "{copied:?}");
        assert!(matches!(readers.scrubber.scrub(id, &(std::sync::Arc::new(Unpaced) as _)), Scrubbed::Skipped(_)));
        assert_eq!(readers.scrubber.chains(Some(vec![id])), Some(vec![(id, d3b::entry::FingerprintRead::Unserved)]));
        check_code(&lab.one(sql("shop", INSERT)), Code::DatabaseFenced);
        readers.pool.allow_degraded_reads(id);
        check_unreadable(&mut lab);
        results(&lab.one(sql("other", INSERT)));
    }
}

#[test]
fn replay_includes_the_entries_that_arrived_while_fenced() {
    let (mut lab, id, path) = filled();
    crash(&mut lab, &path, truncate_wal);
    check_code(&lab.one(sql("shop", INSERT)), Code::DatabaseFenced);
    lab.one(sql("other", INSERT));
    lab.engine().checkpoint().unwrap();
    lab.restart();
    let unverified = lab.log.len() as u64 - 1;
    assert!(matches!(replay(&mut lab, id, unverified + 1), Err(ReplayError::Compacted(_))));
    replay(&mut lab, id, 1).unwrap();
    lab.restart();
    check_healed(&mut lab, ROWS + 1);
}

#[test]
fn rejects_replay_from_incomplete_log() {
    let (mut lab, id, path) = filled();
    crash(&mut lab, &path, truncate_wal);
    check_unreadable(&mut lab);
    let base = lab.log.len() as u64 - 2;
    assert!(matches!(replay(&mut lab, id, base), Err(ReplayError::Mismatch(_))));
    check_unreadable(&mut lab);
}

#[test]
fn replay_skips_duplicates_from_before_the_checkpoint() {
    let (mut lab, ..) = filled();
    for number in [1, 1, 2, 1] {
        lab.append_numbered(number, 1, sql("shop", INSERT));
    }
    lab.catch_up(1);
    lose_wal_and_replay(&mut lab);
    check_healed(&mut lab, ROWS + 2);
}

#[test]
fn ignores_wal_truncated_after_its_checkpoint() {
    let (mut lab, _, path) = filled();
    // These are after the stored watermark, and only the last one changes the page of `late`.
    lab.one(sql("shop", &["CREATE TABLE late(n)", "INSERT INTO late VALUES(0)"]));
    (0..3 * ROWS).for_each(|_| drop(lab.one(sql("shop", INSERT))));
    lab.one(sql("shop", &["UPDATE late SET n = n + 1"]));
    lab.engine().readers().overlays.checkpoint_wal(&name("shop")).unwrap();
    crash(&mut lab, &path, truncate_wal);
    lab.catch_up(100);
    assert_eq!(lab.value("shop", "SELECT n FROM late"), Value::Integer(1));
    check_healed(&mut lab, 4 * ROWS);
}

#[test]
fn replays_wal_frame_corrupted_at_runtime() {
    let (mut lab, id, path) = filled();
    let mut wal = fs::read(log_path(&path)).unwrap();
    *wal.last_mut().unwrap() ^= 1;
    fs::write(log_path(&path), wal).unwrap();
    check_unreadable(&mut lab);
    for (id, reason) in lab.engine().scheduler.take_corrupt() {
        lab.engine().set_corrupt(id, reason).unwrap();
    }
    replay(&mut lab, id, 1).unwrap();
    check_healed(&mut lab, ROWS);
}

#[test]
fn detects_regression_on_reopen() {
    for by_writer in [false, true] {
        let (mut lab, id, path) = filled();
        // No checkpoint covers this entry.
        let wal = fs::read(log_path(&path)).unwrap();
        lab.one(sql("shop", INSERT));
        for _ in 0..2 {
            lab.engine().scheduler.close_unused();
            lab.finish();
        }
        assert_eq!(lab.engine().scheduler.load().open, 0);
        fs::write(log_path(&path), wal).unwrap();
        if by_writer {
            check_code(&lab.one(sql("shop", &["SELECT 1"])), Code::DatabaseFenced);
        } else {
            check_unreadable(&mut lab);
        }
        replay(&mut lab, id, 1).unwrap();
        check_healed(&mut lab, ROWS + 1);
    }
}

#[test]
fn the_audit_finds_lost_commits_in_an_idle_database() {
    let (mut lab, id, path) = filled();
    crash(&mut lab, &path, truncate_wal);
    assert!(lab.engine().scheduler.corrupt().is_empty());
    assert!(!lab.engine().audit().unwrap());
    assert!(lab.engine().scheduler.corrupt().contains_key(&id));
    replay(&mut lab, id, 1).unwrap();
    check_healed(&mut lab, ROWS);
}

#[test]
fn recovers_from_crash_while_installing_replayed_copy() {
    let (mut lab, id, path) = filled();
    crash(&mut lab, &path, truncate_wal);
    check_unreadable(&mut lab);
    lab.engine().fence_regressed().unwrap();
    let mut interrupted = lab.engine().begin_replay(id).unwrap().unwrap();
    let first = interrupted.start(Slot(1), &mut |_| Ok(())).unwrap();
    interrupted.apply(&entries_from(&lab, first), &lab.files).unwrap();
    interrupted.finish().unwrap();
    fs::remove_file(&path).unwrap();
    drop(interrupted);
    lab.restart();
    let base = lab.log.len() as u64;
    replay(&mut lab, id, base).unwrap();
    check_healed(&mut lab, ROWS);
}

#[test]
fn recovers_from_truncated_catalogue_wal() {
    for corruption in [truncate_wal, delete_wal] {
        let (mut lab, ..) = filled();
        (0..6).for_each(|number| drop(lab.one(create(&format!("db{number}")))));
        lab.one(upload("other", None, InsertMode::Replace));
        lab.engine().checkpoint().unwrap();
        let before = lab.fingerprints();
        let path = crate::database::path(&lab.databases(), DatabaseId::catalogue());
        crash(&mut lab, &path, corruption);
        lab.catch_up(100);
        assert_eq!(lab.fingerprints(), before);
    }
}

/// A restore opens the copies of a backup with an engine, whose catalogue has the watermarks of the replica that took it.
#[test]
fn rejects_snapshot_with_stale_copy() {
    let (mut lab, id, _) = filled();
    let restored = TempDir::new().unwrap();
    let path = |id| crate::database::path(restored.path(), id);
    lab.engine().readers().images.copy_database(id, Slot::ZERO, &path(id), &mut |_| Ok(())).unwrap().unwrap();
    lab.one(sql("shop", INSERT));
    let source = lab.engine().begin_snapshot().unwrap();
    let (catalogue, image) = source.images().unwrap().next().unwrap();
    source.copy(&catalogue, image.unwrap(), &path(DatabaseId::catalogue()), &mut |_| Ok(())).unwrap();
    lab.restart_from(restored.path());
    check_unreadable(&mut lab);
}

#[test]
fn database_beyond_the_log_is_found_on_first_use_or_by_the_audit() {
    let uses: [fn(&mut Lab, DatabaseId) -> bool; 3] = [
        |lab, _| lab.engine().audit().is_ok() && lab.engine().beyond_log().is_none(),
        |lab, _| lab.engine().readers().metadata.schema(&name("shop"), &soon()).is_ok(),
        |lab, id| lab.engine().readers().watermarks.open_writer(id).is_ok(),
    ];
    for is_usable in uses {
        for is_truncated in [true, false] {
            let (mut lab, id, path) = filled();
            let last = lab.one(sql("shop", INSERT)).slot;
            let lost = is_truncated.then_some(last);
            crash(&mut lab, &path, |_| {});
            lab.engine().set_log_end(lost.map_or(last, Slot::previous));
            assert_eq!(lab.engine().beyond_log(), None, "the start opens no database");
            assert_eq!(is_usable(&mut lab, id), lost.is_none());
            assert_eq!(lab.engine().beyond_log(), lost);
        }
    }
}
