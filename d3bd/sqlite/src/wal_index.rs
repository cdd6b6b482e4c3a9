//! The indexes of write-ahead logs outlive the connections to their databases.
//!
//! SQLite finds pages in a write-ahead log by an index in memory. The last connection to a database drops the index, and
//! the next one reads the whole log to make it again, which is a third of the time that a small database takes to open.
//! So this module keeps the indexes of closed databases, without their many zeros, and gives an index back if the log is
//! still the same.

use std::collections::{BTreeMap, HashMap};
use std::ffi::{CStr, OsStr, c_char, c_int, c_void};
use std::fs::File;
use std::io;
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU32, Ordering};
use std::sync::{LazyLock, Mutex, PoisonError};

/// How many numbers the indexes of closed databases may have together.
const KEPT_MAX: usize = 2 << 20;

/// The size of a region of an index in bytes. The index of a short log has one.
pub const REGION_BYTES: c_int = 32 << 10;
const REGION_NUMBERS: usize = REGION_BYTES as usize / size_of::<u32>();

/// How many numbers of a region are looked at together.
const PART: usize = 32;

/// Places in the first region, which begins with SQLite's `WalIndexHdr` (twice) and `WalCkptInfo`: the size of a page, the
/// number of frames in the log, that of pages in the database, the checksum of the last frame, and the salts of the log.
const PAGE: usize = 3;
pub(crate) const FRAMES: usize = 4;
const PAGES: usize = 5;
const CHECKSUM: usize = 6;
pub(crate) const SALTS: usize = 8;
/// How many frames of the log are in the database already. Zero is always right.
const BACKFILLED: usize = 24;

/// The index of a longer log has several regions.
const FRAMES_MAX: u32 = 4_096 - 136 / 4;

/// The sizes of the headers of a log and of a frame in it.
pub(crate) const LOG_HEADER: u64 = 32;
pub(crate) const FRAME_HEADER: u64 = 24;

/// The device and the inode of a database file.
pub type FileIdentity = (u64, u64);

/// The numbers of an index's only region that are not zero, with their places.
type KeptNumbers = Vec<(u16, u32)>;

/// The indexes of all databases.
static INDEXES: LazyLock<Mutex<WalIndexes>> = LazyLock::new(Mutex::default);

#[derive(Debug, Default)]
struct WalIndexes {
    open: HashMap<FileIdentity, OpenIndex>,
    closed: BTreeMap<FileIdentity, KeptNumbers>,
    /// How many numbers `closed` has.
    kept: usize,
}

/// The index of an open database.
#[derive(Debug)]
struct OpenIndex {
    /// How many connections use it.
    users: usize,
    /// The address of its first region, which is valid as long as there are users.
    memory: usize,
}

/// The size that a database has when its write-ahead log is folded into it, in bytes. `None` if its index is not known.
pub fn folded_bytes(database: FileIdentity) -> Option<u64> {
    let indexes = INDEXES.lock().unwrap_or_else(PoisonError::into_inner);
    let number = |place: usize| match (indexes.open.get(&database), indexes.closed.get(&database)) {
        (Some(open), _) => {
            let number = (open.memory as *mut u32).wrapping_add(place);
            // SAFETY: no connection leaves the index while `indexes` is held, and SQLite writes whole numbers.
            Some(unsafe { AtomicU32::from_ptr(number) }.load(Ordering::Relaxed))
        }
        (None, Some(kept)) => {
            Some(kept.iter().find(|(at, _)| usize::from(*at) == place).map_or(0, |(_, number)| *number))
        }
        (None, None) => None,
    };
    Some(page_bytes(number(PAGE)?) * u64::from(number(PAGES)?))
}

/// The size of a page, as an index has it.
fn page_bytes(number: u32) -> u64 {
    let [_, _, page @ ..] = number.to_ne_bytes();
    let page = u64::from(u16::from_ne_bytes(page));
    if page == 1 { 65_536 } else { page }
}

impl WalIndexes {
    fn take(&mut self, identity: FileIdentity) -> Option<KeptNumbers> {
        let kept = self.closed.remove(&identity)?;
        self.kept -= kept.len();
        Some(kept)
    }

    fn keep(&mut self, identity: FileIdentity, region: &[u32]) {
        self.take(identity);
        if region[FRAMES] > FRAMES_MAX {
            return;
        }
        let mut numbers = KeptNumbers::new();
        for (at, part) in region.chunks(PART).enumerate() {
            // Nearly all parts are empty, and this passes over them quickly.
            if part.iter().fold(0, |all, number| all | number) != 0 {
                let filled = part.iter().enumerate().filter(|(_, number)| **number != 0);
                numbers.extend(filled.map(|(place, number)| ((at * PART + place) as u16, *number)));
            }
        }
        numbers.retain(|(place, _)| usize::from(*place) != BACKFILLED);
        self.kept += numbers.len();
        self.closed.insert(identity, numbers);
        while self.kept > KEPT_MAX
            && let Some((_, gone)) = self.closed.pop_first()
        {
            self.kept -= gone.len();
        }
    }
}

/// The path of a database's write-ahead log.
pub fn log_path(path: &Path) -> PathBuf {
    let mut log = path.as_os_str().to_owned();
    log.push("-wal");
    PathBuf::from(log)
}

/// Gives back the part of a log after its last frame, which a transaction has left that was rolled back. Nothing may write to
/// the log meanwhile.
pub fn trim(log: &Path, frames: u64, page: u64) -> io::Result<()> {
    let log = File::options().write(true).open(log)?;
    let length = LOG_HEADER + frames * (FRAME_HEADER + page);
    if log.metadata()?.len() > length { log.set_len(length) } else { Ok(()) }
}

/// Whether an index belongs to a log as it is now: the log has the same salts, the checksum of the last frame, which is
/// over all frames, and no more frames.
fn is_of_log(region: &[u32], log: &Path) -> io::Result<bool> {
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

/// An open file, as far as this module needs it. It stands after SQLite's own part of the file.
#[derive(Debug)]
pub struct Connected {
    /// `None` for all files but databases.
    pub database: Option<FileIdentity>,
    /// The path of the file. SQLite keeps it until the file is closed.
    path: *const c_char,
    /// Whether this connection uses the index of the database.
    uses: bool,
    /// Whether the file leaves some room on the disk to others.
    pub yields: bool,
}

impl Connected {
    /// The path of the file.
    ///
    /// # Safety
    /// The file must be open, and have a name.
    pub unsafe fn path(&self) -> &Path {
        // SAFETY: the caller guarantees this.
        Path::new(OsStr::from_bytes(unsafe { CStr::from_ptr(self.path) }.to_bytes()))
    }
}

/// Returns the first region of the index, or null without `extend` if there is none yet.
type Map<'a> = &'a dyn Fn(bool) -> Result<*mut c_void, c_int>;

impl Connected {
    /// For a file that was just opened.
    pub fn new(database: Option<FileIdentity>, path: *const c_char, yields: bool) -> Connected {
        Connected { database, path, uses: false, yields }
    }

    /// Maps the first region. If this is the first connection to the database, fills the region with what was kept.
    ///
    /// # Safety
    /// The file must be open, and `map` must return [`REGION_BYTES`] of memory that only connections to it use.
    pub unsafe fn map(&mut self, extend: bool, map: Map<'_>) -> Result<*mut c_void, c_int> {
        let Some(identity) = self.database.filter(|_| !self.uses) else { return map(extend) };
        // SAFETY: the caller guarantees this.
        let path = unsafe { self.path() }.to_owned();
        // Held until the region is filled, so that no other connection sees it before.
        let mut indexes = INDEXES.lock().unwrap_or_else(PoisonError::into_inner);
        let memory = map(extend)?;
        if memory.is_null() {
            return Ok(memory);
        }
        self.uses = true;
        let open = indexes.open.entry(identity).or_insert(OpenIndex { users: 0, memory: memory as usize });
        open.users += 1;
        if open.users == 1
            && let Some(kept) = indexes.take(identity)
        {
            // SAFETY: the caller guarantees this, and no other connection of this process uses the memory yet.
            let region = unsafe { std::slice::from_raw_parts_mut(memory.cast::<u32>(), REGION_NUMBERS) };
            // If another process uses the database, there is an index.
            if region[..BACKFILLED].iter().all(|number| *number == 0) {
                kept.iter().for_each(|(place, number)| region[usize::from(*place)] = *number);
                if !is_of_log(region, &log_path(&path)).unwrap_or(false) {
                    region.fill(0);
                }
            }
        }
        Ok(memory)
    }

    /// Runs `unmap`, by which a connection leaves the index. If it is the last one, keeps the index for the next, unless
    /// SQLite deletes the log.
    ///
    /// # Safety
    /// As for [`Connected::map`].
    pub unsafe fn unmap(&mut self, deletes_log: bool, map: Map<'_>, unmap: impl FnOnce() -> c_int) -> c_int {
        let Some(identity) = self.database.filter(|_| std::mem::take(&mut self.uses)) else { return unmap() };
        let mut indexes = INDEXES.lock().unwrap_or_else(PoisonError::into_inner);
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
                // SAFETY: the caller guarantees this, and no other connection of this process uses the memory any more.
                indexes.keep(identity, unsafe { std::slice::from_raw_parts(memory.cast::<u32>(), REGION_NUMBERS) });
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
    fn a_long_log_is_read_again() {
        let (_directory, path) = database();
        let long = open(&path);
        let fill = "WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n WHERE i < 5000) \
                    INSERT INTO t SELECT zeroblob(4000) FROM n";
        long.execute_batch(&format!("PRAGMA wal_autocheckpoint=0; {fill}; INSERT INTO t VALUES(10)")).unwrap();
        drop(long);
        assert!(!is_kept(&path));
        assert_eq!(sum(&open(&path)), 11);
        open(&path).query_row("PRAGMA wal_checkpoint(TRUNCATE)", [], |_| Ok(())).unwrap();
        let rows: i64 = open(&path).query_row("SELECT count(*) FROM t", [], |row| row.get(0)).unwrap();
        assert_eq!((rows, sum(&open(&path))), (5_002, 11));
    }

    fn is_kept(path: &Path) -> bool {
        let file = std::fs::metadata(path).unwrap();
        INDEXES.lock().unwrap().closed.contains_key(&(file.dev(), file.ino()))
    }

    /// Readers see every transaction completely or not at all, while a writer changes two rows and folds the log.
    #[test]
    fn locks_keep_readers_and_writers_apart() {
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
    fn a_second_writer_waits() {
        let (_directory, path) = database();
        let one = open(&path);
        let other = open(&path);
        other.busy_timeout(std::time::Duration::ZERO).unwrap();
        one.execute_batch("BEGIN IMMEDIATE").unwrap();
        assert!(other.execute_batch("BEGIN IMMEDIATE").is_err());
        one.execute_batch("COMMIT").unwrap();
        other.execute_batch("BEGIN IMMEDIATE").unwrap();
        // A connection that is closed releases what it has.
        drop(other);
        one.execute_batch("BEGIN IMMEDIATE; COMMIT").unwrap();
    }

    #[test]
    fn the_index_of_a_closed_database_is_used_again_only_for_the_same_log() {
        let (directory, path) = database();
        let log = directory.path().join("db-wal");
        let before = std::fs::read(&log).unwrap();
        assert!(is_kept(&path));
        open(&path).execute_batch("INSERT INTO t VALUES(10)").unwrap();
        let after = std::fs::read(&log).unwrap();
        assert_eq!(sum(&open(&path)), 11);
        // Each of these has the inode of the old log, and a time that may be the same.
        for (bytes, expected) in [(&before, 1), (&after, 11), (&before[..before.len() - 1].to_vec(), 0)] {
            std::fs::write(&log, bytes).unwrap();
            let found = open(&path).query_row("SELECT total(x) FROM t", [], |row| row.get::<_, f64>(0));
            assert_eq!(found.unwrap_or_default() as i64, expected);
        }
    }

    #[test]
    fn an_index_that_is_used_again_is_whole() {
        let (_directory, path) = database();
        for n in 2..=400 {
            let connection = open(&path);
            assert_eq!(sum(&connection), n * (n - 1) / 2);
            connection.execute("INSERT INTO t VALUES(?)", [n]).unwrap();
            if n % 50 == 0 {
                connection.query_row("PRAGMA wal_checkpoint(PASSIVE)", [], |_| Ok(())).unwrap();
            }
        }
        // A copy has no index yet.
        let copy = path.with_file_name("copy");
        std::fs::copy(&path, &copy).unwrap();
        std::fs::copy(crate::checksum::path(&path), crate::checksum::path(&copy)).unwrap();
        std::fs::copy(path.with_file_name("db-wal"), path.with_file_name("copy-wal")).unwrap();
        assert_eq!(sum(&open(&copy)), 400 * 401 / 2);
    }
}
