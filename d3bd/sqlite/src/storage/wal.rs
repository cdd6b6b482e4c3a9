//! The [write-ahead log](https://www.sqlite.org/fileformat2.html#the_write_ahead_log) of a database.

use std::collections::BTreeMap;
use std::fs::File;
use std::io;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::sync::Mutex;
use std::time::SystemTime;

use d3b::lock;

/// Sizes of the WAL header and of a frame header.
pub(crate) const LOG_HEADER: u64 = 32;
pub(crate) const FRAME_HEADER: u64 = 24;

/// Maximum number of databases in [`CHECKPOINTED_BYTES`].
const DATABASES_MAX: usize = 64 << 10;

/// The device and the inode of a database file.
pub type FileIdentity = (u64, u64);

/// Returns `None` if the file cannot be found.
pub fn identity(path: &Path) -> Option<FileIdentity> {
    path.metadata().ok().map(|file| (file.dev(), file.ino()))
}

static CHECKPOINTED_BYTES: Mutex<BTreeMap<FileIdentity, u64>> = Mutex::new(BTreeMap::new());

/// The size that a database will have once its WAL is checkpointed, in bytes, as of its last commit or recovery in this
/// process. It is 0 if the WAL had no commit. A file that was never opened may have the identity of a deleted one.
pub fn checkpointed_bytes(database: FileIdentity) -> Option<u64> {
    lock(&CHECKPOINTED_BYTES).get(&database).copied()
}

pub(crate) fn set_checkpointed_bytes(database: FileIdentity, bytes: u64) {
    let mut sizes = lock(&CHECKPOINTED_BYTES);
    if sizes.len() >= DATABASES_MAX {
        sizes.pop_first();
    }
    sizes.insert(database, bytes);
}

/// The path of a database's WAL.
pub fn log_path(path: &Path) -> PathBuf {
    let mut log = path.as_os_str().to_owned();
    log.push("-wal");
    PathBuf::from(log)
}

/// When the WAL of the database at `path` was last written, or `None` if it is empty or missing.
#[must_use]
pub fn written_at(path: &Path) -> Option<SystemTime> {
    log_path(path).metadata().ok().filter(|wal| wal.len() > 0)?.modified().ok()
}

/// Truncates a WAL after its last committed frame, reclaiming the space of a rolled-back transaction. The WAL must not
/// be written concurrently.
///
/// # Errors
///
/// Fails on an I/O error.
pub fn trim(log: &Path, frames: u64, page: u64) -> io::Result<()> {
    let log = File::options().write(true).open(log)?;
    let length = LOG_HEADER + frames * (FRAME_HEADER + page);
    if log.metadata()?.len() > length { log.set_len(length) } else { Ok(()) }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicBool, Ordering};

    use rusqlite::config::DbConfig;
    use rusqlite::{Connection, OpenFlags};

    use super::*;
    use crate::disk_space::Sizes;
    use crate::vfs;

    fn open(path: &Path) -> Connection {
        vfs::register();
        let connection = Connection::open_with_flags_and_vfs(path, OpenFlags::default(), vfs::VFS).unwrap();
        connection.busy_timeout(std::time::Duration::from_secs(10)).unwrap();
        connection.execute_batch("PRAGMA journal_mode=WAL; PRAGMA synchronous=OFF").unwrap();
        connection.set_db_config(DbConfig::SQLITE_DBCONFIG_NO_CKPT_ON_CLOSE, true).unwrap();
        connection
    }

    fn database() -> (tempfile::TempDir, PathBuf) {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("db");
        open(&path).execute_batch("CREATE TABLE t(x); INSERT INTO t VALUES(1)").unwrap();
        (directory, path)
    }

    fn sum(connection: &Connection) -> i64 {
        connection.query_row("SELECT total(x) FROM t", [], |row| row.get::<_, f64>(0)).unwrap() as i64
    }

    #[test]
    fn rebuilds_index_of_large_wal() {
        let (_directory, path) = database();
        let long = open(&path);
        let fill = "WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n WHERE i < 5000) \
                    INSERT INTO t SELECT zeroblob(4000) FROM n";
        long.execute_batch(&format!("PRAGMA wal_autocheckpoint=0; {fill}; INSERT INTO t VALUES(10)")).unwrap();
        drop(long);
        assert_eq!(sum(&open(&path)), 11);
        open(&path).query_row("PRAGMA wal_checkpoint(TRUNCATE)", [], |_| Ok(())).unwrap();
        let rows: i64 = open(&path).query_row("SELECT count(*) FROM t", [], |row| row.get(0)).unwrap();
        assert_eq!((rows, sum(&open(&path))), (5_002, 11));
    }

    /// Readers see each transaction atomically while a writer updates two rows and checkpoints.
    #[test]
    fn locks_isolate_readers_from_writers() {
        let (_directory, path) = database();
        open(&path).execute_batch("INSERT INTO t VALUES(-1); CREATE INDEX by_x ON t(x)").unwrap();
        let over = AtomicBool::new(false);
        std::thread::scope(|scope| {
            for _ in 0..3 {
                scope.spawn(|| {
                    while !over.load(Ordering::Relaxed) {
                        let connection = open(&path);
                        (0..20).for_each(|_| assert_eq!(sum(&connection), 0));
                    }
                });
            }
            let writer = open(&path);
            for n in 0..2_000 {
                let sql = format!(
                    "BEGIN; UPDATE t SET x = {n} WHERE rowid = 1; UPDATE t SET x = -{n} WHERE rowid = 2; COMMIT"
                );
                writer.execute_batch(&sql).unwrap();
                if n % 16 == 0 {
                    writer.query_row("PRAGMA wal_checkpoint(PASSIVE)", [], |_| Ok(())).unwrap();
                }
            }
            over.store(true, Ordering::Relaxed);
        });
        let check: String = open(&path).query_row("PRAGMA integrity_check", [], |row| row.get(0)).unwrap();
        assert_eq!(check, "ok");
    }

    #[test]
    fn rewritten_pages_do_not_count_as_growth_after_closing() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("db.sqlite3");
        open(&path).execute_batch("CREATE TABLE t(x); INSERT INTO t VALUES(1); UPDATE t SET x = 2").unwrap();
        assert_eq!(Sizes::of(directory.path()).unwrap(), Sizes { largest: 2 * 4_096, growth: 4_096 });
    }

    #[test]
    fn second_writer_is_blocked() {
        let (_directory, path) = database();
        let one = open(&path);
        let other = open(&path);
        other.busy_timeout(std::time::Duration::ZERO).unwrap();
        one.execute_batch("BEGIN IMMEDIATE").unwrap();
        assert!(other.execute_batch("BEGIN IMMEDIATE").is_err());
        one.execute_batch("COMMIT").unwrap();
        other.execute_batch("BEGIN IMMEDIATE").unwrap();
        // Closing a connection releases its locks.
        drop(other);
        one.execute_batch("BEGIN IMMEDIATE; COMMIT").unwrap();
    }

    #[test]
    fn reopening_notices_a_changed_wal() {
        let (directory, path) = database();
        let log = directory.path().join("db-wal");
        let before = std::fs::read(&log).unwrap();
        open(&path).execute_batch("INSERT INTO t VALUES(10)").unwrap();
        let after = std::fs::read(&log).unwrap();
        assert_eq!(sum(&open(&path)), 11);
        // Each version has the same inode, and possibly the same mtime.
        for (bytes, expected) in [(&before, 1), (&after, 11), (&before[..before.len() - 1].to_vec(), 0)] {
            std::fs::write(&log, bytes).unwrap();
            let found = open(&path).query_row("SELECT total(x) FROM t", [], |row| row.get::<_, f64>(0));
            assert_eq!(found.unwrap_or_default() as i64, expected);
        }
    }

    #[test]
    fn reopening_finds_every_commit() {
        let (_directory, path) = database();
        for n in 2..=400 {
            let connection = open(&path);
            assert_eq!(sum(&connection), n * (n - 1) / 2);
            connection.execute("INSERT INTO t VALUES(?)", [n]).unwrap();
            if n % 50 == 0 {
                connection.query_row("PRAGMA wal_checkpoint(PASSIVE)", [], |_| Ok(())).unwrap();
            }
        }
        let copy = path.with_file_name("copy");
        std::fs::copy(&path, &copy).unwrap();
        std::fs::copy(crate::checksum::path(&path), crate::checksum::path(&copy)).unwrap();
        std::fs::copy(path.with_file_name("db-wal"), path.with_file_name("copy-wal")).unwrap();
        assert_eq!(sum(&open(&copy)), 400 * 401 / 2);
    }
}
