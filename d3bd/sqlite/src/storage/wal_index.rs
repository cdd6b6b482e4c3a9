//! Caches [WAL indexes](https://www.sqlite.org/walformat.html#the_wal_index_file_format) across connections.
//!
//! SQLite locates pages in the WAL through an in-memory index. Closing the last connection discards the index, and the
//! next connection rebuilds it by reading the whole WAL, which is a third of the time it takes to open a small
//! database. This module keeps a sparse copy of each closed database's index, and restores it if the WAL is unchanged.

use std::collections::{BTreeMap, HashMap};
use std::ffi::{CStr, OsStr, c_char, c_int, c_void};
use std::fs::File;
use std::io;
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU32, Ordering};
use std::sync::{LazyLock, Mutex};

use d3b::lock;

/// Maximum total number of words cached for closed databases.
const CACHED_WORDS_MAX: usize = 2 << 20;

/// Size of an index region, in bytes. A small WAL needs only one.
pub const REGION_BYTES: c_int = 32 << 10;
const REGION_WORDS: usize = REGION_BYTES as usize / size_of::<u32>();

/// Number of words that are tested for zero at a time.
const CHUNK_WORDS: usize = 32;

/// Word offsets in the first region, which starts with SQLite's `WalIndexHdr` (twice) and `WalCkptInfo`: page size, WAL
/// frame count, database page count, last frame's checksum, and WAL salts.
const PAGE: usize = 3;
pub(crate) const FRAMES: usize = 4;
const PAGES: usize = 5;
const CHECKSUM: usize = 6;
pub(crate) const SALTS: usize = 8;
/// Word offset of the number of checkpointed frames. Zero is always a safe value.
const BACKFILLED: usize = 24;

/// A WAL with more frames needs several index regions.
const FRAMES_MAX: u32 = 4_096 - 136 / 4;

/// Sizes of the WAL header and of a frame header.
pub(crate) const LOG_HEADER: u64 = 32;
pub(crate) const FRAME_HEADER: u64 = 24;

/// The device and the inode of a database file.
pub type FileIdentity = (u64, u64);

/// The nonzero words of a single-region index, with their offsets.
type SparseIndex = Vec<(u16, u32)>;

/// The WAL indexes of all databases.
static INDEXES: LazyLock<Mutex<WalIndexes>> = LazyLock::new(Mutex::default);

#[derive(Debug, Default)]
struct WalIndexes {
    open: HashMap<FileIdentity, OpenIndex>,
    closed: BTreeMap<FileIdentity, SparseIndex>,
    /// Total number of words in `closed`.
    cached: usize,
}

/// The index of an open database.
#[derive(Debug)]
struct OpenIndex {
    /// Number of connections that use it.
    users: usize,
    /// The address of its first region, valid as long as there are users.
    memory: usize,
}

/// The size that a database will have once its WAL is checkpointed, in bytes, or `None` if its index is not available.
pub fn checkpointed_bytes(database: FileIdentity) -> Option<u64> {
    let indexes = lock(&INDEXES);
    let number = |offset: usize| match (indexes.open.get(&database), indexes.closed.get(&database)) {
        (Some(open), _) => {
            let number = (open.memory as *mut u32).wrapping_add(offset);
            // SAFETY: no connection unmaps the index while `indexes` is locked, and SQLite writes whole words.
            Some(unsafe { AtomicU32::from_ptr(number) }.load(Ordering::Relaxed))
        }
        (None, Some(cached)) => {
            Some(cached.iter().find(|(at, _)| usize::from(*at) == offset).map_or(0, |(_, number)| *number))
        }
        (None, None) => None,
    };
    Some(page_bytes(number(PAGE)?) * u64::from(number(PAGES)?))
}

/// Decodes the page size from its index word.
fn page_bytes(number: u32) -> u64 {
    let [_, _, page @ ..] = number.to_ne_bytes();
    let page = u64::from(u16::from_ne_bytes(page));
    if page == 1 { 65_536 } else { page }
}

impl WalIndexes {
    fn take(&mut self, identity: FileIdentity) -> Option<SparseIndex> {
        let cached = self.closed.remove(&identity)?;
        self.cached -= cached.len();
        Some(cached)
    }

    fn cache(&mut self, identity: FileIdentity, region: &[u32]) {
        self.take(identity);
        if region[FRAMES] > FRAMES_MAX {
            return;
        }
        let mut numbers = SparseIndex::new();
        for (at, part) in region.chunks(CHUNK_WORDS).enumerate() {
            // Nearly all chunks are empty, and this skips them quickly.
            if part.iter().fold(0, |all, number| all | number) != 0 {
                let filled = part.iter().enumerate().filter(|(_, number)| **number != 0);
                numbers.extend(filled.map(|(offset, number)| ((at * CHUNK_WORDS + offset) as u16, *number)));
            }
        }
        numbers.retain(|(offset, _)| usize::from(*offset) != BACKFILLED);
        self.cached += numbers.len();
        self.closed.insert(identity, numbers);
        while self.cached > CACHED_WORDS_MAX
            && let Some((_, gone)) = self.closed.pop_first()
        {
            self.cached -= gone.len();
        }
    }
}

/// The path of a database's WAL.
pub fn log_path(path: &Path) -> PathBuf {
    let mut log = path.as_os_str().to_owned();
    log.push("-wal");
    PathBuf::from(log)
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

/// Whether an index matches the current WAL: the salts and the last frame's cumulative checksum are equal, and no
/// frames follow.
fn matches_wal(region: &[u32], log: &Path) -> io::Result<bool> {
    let page = page_bytes(region[PAGE]);
    let Some(before) = region[FRAMES].checked_sub(1) else { return Ok(false) };
    let log = File::open(log)?;
    let read = |at| -> io::Result<[u8; 8]> {
        let mut bytes = [0; 8];
        log.read_exact_at(&mut bytes, at).map(|()| bytes)
    };
    let salts = [region[SALTS], region[SALTS + 1]].map(u32::to_ne_bytes).concat();
    let checksum = [region[CHECKSUM], region[CHECKSUM + 1]].map(u32::to_be_bytes).concat();
    let last = LOG_HEADER + u64::from(before) * (FRAME_HEADER + page);
    let next = last + FRAME_HEADER + page;
    Ok(read(16)? == *salts
        && read(last + 8)? == *salts
        && read(last + 16)? == *checksum
        && read(next + 8).map_or(true, |next| next != *salts))
}

/// Per-file state for this module, stored after SQLite's part of the file struct.
#[derive(Debug)]
pub struct Connected {
    /// `None` unless the file is a database.
    pub database: Option<FileIdentity>,
    /// The file's path. SQLite keeps it valid until the file is closed.
    path: *const c_char,
    /// Whether this connection has mapped the database's WAL index.
    is_mapped: bool,
    /// Whether writes to the file must leave the disk space reserve free.
    pub respects_reserve: bool,
}

impl Connected {
    /// The path of the file.
    ///
    /// # Safety
    /// The file must be open, and have a name.
    pub unsafe fn path(&self) -> &Path {
        // SAFETY: guaranteed by the caller.
        Path::new(OsStr::from_bytes(unsafe { CStr::from_ptr(self.path) }.to_bytes()))
    }
}

/// Maps the first index region. Without `extend`, returns null if there is none yet.
type Map<'a> = &'a dyn Fn(bool) -> Result<*mut c_void, c_int>;

impl Connected {
    /// Creates the state for a newly opened file.
    pub fn new(database: Option<FileIdentity>, path: *const c_char, respects_reserve: bool) -> Connected {
        Connected { database, path, is_mapped: false, respects_reserve }
    }

    /// Maps the first region. If this is the database's first connection, restores the cached index into it.
    ///
    /// # Errors
    ///
    /// Returns the SQLite result code if `map` fails.
    ///
    /// # Safety
    ///
    /// The file must be open, and `map` must return [`REGION_BYTES`] of memory that only connections to it use.
    pub unsafe fn map(&mut self, extend: bool, map: Map<'_>) -> Result<*mut c_void, c_int> {
        let Some(identity) = self.database.filter(|_| !self.is_mapped) else { return map(extend) };
        // SAFETY: guaranteed by the caller.
        let path = unsafe { self.path() }.to_owned();
        // Held until the region is restored, so that no other connection sees it half filled.
        let mut indexes = lock(&INDEXES);
        let memory = map(extend)?;
        if memory.is_null() {
            return Ok(memory);
        }
        self.is_mapped = true;
        let open = indexes.open.entry(identity).or_insert(OpenIndex { users: 0, memory: memory as usize });
        open.users += 1;
        if open.users == 1
            && let Some(cached) = indexes.take(identity)
        {
            // SAFETY: guaranteed by the caller, and no other connection in this process uses the memory yet.
            let region = unsafe { std::slice::from_raw_parts_mut(memory.cast::<u32>(), REGION_WORDS) };
            // If another process is using the database, the index is already populated.
            if region[..BACKFILLED].iter().all(|number| *number == 0) {
                cached.iter().for_each(|(offset, number)| region[usize::from(*offset)] = *number);
                if !matches_wal(region, &log_path(&path)).unwrap_or(false) {
                    region.fill(0);
                }
            }
        }
        Ok(memory)
    }

    /// Runs `unmap` to detach a connection from the index. If it is the last connection, caches the index for the next
    /// one, unless SQLite is deleting the WAL.
    ///
    /// # Safety
    ///
    /// As for [`Connected::map`].
    pub unsafe fn unmap(&mut self, deletes_log: bool, map: Map<'_>, unmap: impl FnOnce() -> c_int) -> c_int {
        let Some(identity) = self.database.filter(|_| std::mem::take(&mut self.is_mapped)) else { return unmap() };
        let mut indexes = lock(&INDEXES);
        let users = indexes.open.get_mut(&identity).map_or(0, |open| {
            open.users -= 1;
            open.users
        });
        if users == 0 {
            indexes.open.remove(&identity);
            if !deletes_log
                && let Ok(memory) = map(false)
                && !memory.is_null()
            {
                // SAFETY: guaranteed by the caller, and no other connection in this process uses the memory any more.
                indexes.cache(identity, unsafe { std::slice::from_raw_parts(memory.cast::<u32>(), REGION_WORDS) });
            }
        }
        unmap()
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::MetadataExt as _;
    use std::sync::atomic::{AtomicBool, Ordering};

    use rusqlite::config::DbConfig;
    use rusqlite::{Connection, OpenFlags};

    use super::*;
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
        assert!(!is_cached(&path));
        assert_eq!(sum(&open(&path)), 11);
        open(&path).query_row("PRAGMA wal_checkpoint(TRUNCATE)", [], |_| Ok(())).unwrap();
        let rows: i64 = open(&path).query_row("SELECT count(*) FROM t", [], |row| row.get(0)).unwrap();
        assert_eq!((rows, sum(&open(&path))), (5_002, 11));
    }

    fn is_cached(path: &Path) -> bool {
        let file = std::fs::metadata(path).unwrap();
        INDEXES.lock().unwrap().closed.contains_key(&(file.dev(), file.ino()))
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
    fn reuses_cached_index_only_for_unchanged_wal() {
        let (directory, path) = database();
        let log = directory.path().join("db-wal");
        let before = std::fs::read(&log).unwrap();
        assert!(is_cached(&path));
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
    fn reused_index_is_complete() {
        let (_directory, path) = database();
        for n in 2..=400 {
            let connection = open(&path);
            assert_eq!(sum(&connection), n * (n - 1) / 2);
            connection.execute("INSERT INTO t VALUES(?)", [n]).unwrap();
            if n % 50 == 0 {
                connection.query_row("PRAGMA wal_checkpoint(PASSIVE)", [], |_| Ok(())).unwrap();
            }
        }
        // A copy has no cached index.
        let copy = path.with_file_name("copy");
        std::fs::copy(&path, &copy).unwrap();
        std::fs::copy(crate::checksum::path(&path), crate::checksum::path(&copy)).unwrap();
        std::fs::copy(path.with_file_name("db-wal"), path.with_file_name("copy-wal")).unwrap();
        assert_eq!(sum(&open(&copy)), 400 * 401 / 2);
    }
}
