//! Tests of bit flips in a database file, its WAL and its checksum file, and of crashes during a checkpoint.

use std::fs;
use std::path::PathBuf;

use rusqlite::OpenFlags;
use rusqlite::config::DbConfig;

use super::*;
use crate::error::is_checksum_mismatch;
use crate::wal::log_path;
use crate::{testing, vfs};

fn open(path: &Path) -> rusqlite::Result<Connection> {
    vfs::register();
    let connection = Connection::open_with_flags_and_vfs(path, OpenFlags::default(), vfs::VFS)?;
    connection.set_db_config(DbConfig::SQLITE_DBCONFIG_NO_CKPT_ON_CLOSE, true)?;
    connection.execute_batch("PRAGMA synchronous=NORMAL; PRAGMA wal_autocheckpoint=0")?;
    Ok(connection)
}

/// A database with an empty WAL. Its rows have overflow pages if the pages are small.
fn database(page_bytes: usize, rows: usize) -> (tempfile::TempDir, PathBuf) {
    let directory = tempfile::TempDir::new_in("/dev/shm").or_else(|_| tempfile::tempdir()).unwrap();
    let path = directory.path().join("db");
    let sql = format!(
        "PRAGMA page_size={page_bytes}; PRAGMA journal_mode=WAL; CREATE TABLE t(n, filling);
         INSERT INTO t WITH c(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM c LIMIT {rows}) SELECT i, printf('%1500d', i) FROM c;
         PRAGMA wal_checkpoint(TRUNCATE)"
    );
    open(&path).unwrap().execute_batch(&sql).unwrap();
    (directory, path)
}

fn content(connection: &Connection) -> rusqlite::Result<String> {
    connection.query_row("SELECT group_concat(n || filling) FROM t", [], |row| row.get(0))
}

fn read(path: &Path) -> rusqlite::Result<String> {
    content(&open(path)?)
}

fn flip(path: &Path, at: u64) {
    let file = File::options().read(true).write(true).open(path).unwrap();
    let mut byte = [0];
    file.read_exact_at(&mut byte, at).unwrap();
    file.write_all_at(&[byte[0] ^ 1 << (at % 8)], at).unwrap();
}

fn size(path: &Path) -> u64 {
    path.metadata().unwrap().len()
}

/// Copies the files as a new process would find them: without the WAL index in memory.
fn restarted(from: &Path) -> (tempfile::TempDir, PathBuf) {
    let directory = tempfile::TempDir::new_in(from.parent().unwrap()).unwrap();
    let to = directory.path().join("db");
    for name in [Path::to_owned, log_path, path] {
        fs::copy(name(from), name(&to)).unwrap();
    }
    (directory, to)
}

#[track_caller]
fn assert_mismatch<T>(result: rusqlite::Result<T>, what: impl std::fmt::Debug) {
    let error = result.err();
    assert!(error.as_ref().is_some_and(is_checksum_mismatch), "{what:?}: {error:?}");
}

#[test]
fn every_flip_in_the_database_file_is_detected() {
    for page_bytes in [512, 4_096, 65_536] {
        let (_directory, path) = database(page_bytes, 4);
        let expected = read(&path).unwrap();
        for at in (0..100).chain((100..size(&path)).step_by(page_bytes / 3)) {
            flip(&path, at);
            assert_mismatch(read(&path), (page_bytes, at));
            flip(&path, at);
        }
        assert_eq!(read(&path).unwrap(), expected);
    }
}

#[test]
fn no_state_of_the_checksum_file_disables_verification() {
    let (_directory, database) = database(4_096, 4);
    let sums = path(&database);
    let intact = fs::read(&sums).unwrap();
    for at in 0..32 + 4 * size(&database) / 4_096 {
        flip(&sums, at);
        assert_mismatch(read(&database), at);
        flip(&sums, at);
    }
    for length in [0, 31, 32, 36] {
        fs::write(&sums, &intact[..length]).unwrap();
        assert_mismatch(read(&database), length);
    }
    fs::remove_file(&sums).unwrap();
    assert_mismatch(read(&database), "missing");
}

#[test]
fn flip_in_live_wal_is_neither_served_nor_checkpointed() {
    // After reopening, the frames are verified with SQLite's checksums instead of those in memory.
    for reopens in [false, true] {
        let (_directory, path) = database(4_096, 4);
        let mut writer = open(&path).unwrap();
        writer.execute_batch("UPDATE t SET n = -n").unwrap();
        let expected = content(&writer).unwrap();
        let before = fs::read(&path).unwrap();
        if reopens {
            drop(writer);
            writer = open(&path).unwrap();
        }
        let at = 32 + 24 + 4_000;
        flip(&log_path(&path), at);
        assert_mismatch(read(&path), reopens);
        assert_mismatch(writer.execute_batch("PRAGMA wal_checkpoint(PASSIVE)"), reopens);
        assert!(fs::read(&path).unwrap() == before);
        flip(&log_path(&path), at);
        assert_eq!(read(&path).unwrap(), expected);
    }
}

/// SQLite recomputes the checksums of such frames from what it reads back.
#[test]
fn commit_detects_corrupt_spilled_frame() {
    let (_directory, path) = database(4_096, 60);
    let writer = open(&path).unwrap();
    writer.execute_batch("PRAGMA cache_size=2; BEGIN; UPDATE t SET n = -n; UPDATE t SET n = n * 2").unwrap();
    flip(&log_path(&path), 32 + 10 * (24 + 4_096) + 2_000);
    assert_mismatch(writer.execute_batch("COMMIT"), "commit");
}

/// Otherwise the first commit's pages would hide those of the second, which are already in the database file.
#[test]
fn ignores_checkpointed_wal_with_corrupt_frame() {
    let (_directory, path) = database(4_096, 4);
    let writer = open(&path).unwrap();
    writer.execute_batch("UPDATE t SET n = 0 WHERE n = 1; UPDATE t SET n = n + 10; PRAGMA wal_checkpoint").unwrap();
    let length = size(&log_path(&path));
    // Flip the WAL header, the last frame's salt, and the last frame's page.
    for at in [0, length - 4_096 - 12, length - 1] {
        let (_copy, copy) = restarted(&path);
        flip(&log_path(&copy), at);
        assert_eq!(read(&copy).unwrap(), content(&writer).unwrap());
    }
}

#[test]
fn recovery_does_not_drop_a_synced_commit() {
    let (_directory, path) = database(512, 1);
    let writer = open(&path).unwrap();
    writer.execute_batch("PRAGMA synchronous=FULL; UPDATE t SET n = 2; UPDATE t SET n = 3").unwrap();
    for at in (0..64).chain((64..size(&log_path(&path))).step_by(50)) {
        let (_copy, copy) = restarted(&path);
        flip(&log_path(&copy), at);
        assert_mismatch(read(&copy), at);
    }
    let (_copy, copy) = restarted(&path);
    fs::remove_file(log_path(&copy)).unwrap();
    assert_mismatch(read(&copy), "missing");
}

#[test]
fn crash_during_checkpoint_is_not_corruption() {
    let (_directory, original) = database(512, 200);
    let writer = open(&original).unwrap();
    writer.execute_batch("UPDATE t SET n = -n WHERE n % 9 = 0; INSERT INTO t SELECT * FROM t LIMIT 5").unwrap();
    let expected = content(&writer).unwrap();
    for writes in 0.. {
        let (_copy, copy) = restarted(&original);
        let connection = open(&copy).unwrap();
        testing::fail_writes_after(Some(writes));
        let is_done = connection.execute_batch("PRAGMA wal_checkpoint(PASSIVE)").is_ok();
        testing::fail_writes_after(None);
        // A power cut may keep the writes to either file and lose those to the other.
        for lost in [None, Some(Path::to_owned as fn(&Path) -> PathBuf), Some(path)] {
            let (_crashed, crashed) = restarted(&copy);
            lost.into_iter().for_each(|name| _ = fs::copy(name(&original), name(&crashed)).unwrap());
            assert!(read(&crashed).unwrap() == expected, "{writes}");
            open(&crashed).unwrap().execute_batch("PRAGMA wal_checkpoint(TRUNCATE)").unwrap();
            read_all_pages(&open(&crashed).unwrap()).unwrap();
        }
        if is_done {
            assert!(writes > 20, "{writes}");
            break;
        }
    }
}

#[test]
fn reports_errors_that_sqlite_swallows() {
    let (directory, path) = database(4_096, 4);
    flip(&path, size(&path) - 1);
    let connection = open(&path).unwrap();
    check(&connection).unwrap();
    connection.query_row("PRAGMA quick_check", [], |_| Ok(())).unwrap();
    assert_mismatch(check(&connection), "check");
    let found = take_corrupt(directory.path());
    assert_eq!(found.iter().map(|found| &*found.reason).collect::<Vec<_>>(), ["checksum mismatch in page 4"]);
    assert_eq!(take_corrupt(directory.path()), []);
}

#[test]
fn free_pages_are_verified_too() {
    let (_directory, path) = database(4_096, 20);
    open(&path).unwrap().execute_batch("DELETE FROM t; PRAGMA wal_checkpoint(TRUNCATE)").unwrap();
    flip(&path, size(&path) - 1);
    assert_mismatch(read_all_pages(&open(&path).unwrap()), "free");
}

#[test]
fn seal_requires_matching_digest() {
    let (directory, original) = database(1_024, 4);
    let copy = directory.path().join("copy");
    fs::copy(&original, &copy).unwrap();
    let digest = Digest::of(&fs::read(&copy).unwrap());
    seal(&copy, &copy, &digest).unwrap();
    assert_eq!(read(&copy).unwrap(), read(&original).unwrap());
    flip(&copy, 3_000);
    let error = VerifiedFile::open(&copy).unwrap().read_all(&mut |_| Ok(())).unwrap_err();
    assert_eq!(error.kind(), io::ErrorKind::InvalidData);
    assert_eq!(seal(&copy, &copy, &digest).unwrap_err().kind(), io::ErrorKind::InvalidData);
    assert_mismatch(read(&copy), "not sealed");
}
