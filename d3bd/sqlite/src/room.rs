//! Databases that wait for room on the disk. A database whose operation finds the disk full waits by itself, and tries again
//! until there is room. Other databases go on, and so what they drop can make room.

use std::cell::Cell;
use std::ffi::CString;
use std::io;
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use crate::wal_index::{folded_bytes, log_path};

/// The first and the longest pause before an operation is tried again although the disk has hardly more room.
const PAUSE: (Duration, Duration) = (Duration::from_secs(1), Duration::from_secs(60));

/// An operation is tried again at once if there is this much more room, in bytes.
const MORE: u64 = 1 << 20;

/// How many bytes databases leave free on the disk; 0 for none. The catalogue may use them, too.
static KEPT_FREE: AtomicU64 = AtomicU64::new(0);

thread_local! {
    static USES_RESERVE: Cell<bool> = const { Cell::new(false) };
}

pub fn kept_free() -> u64 {
    if USES_RESERVE.get() { 0 } else { KEPT_FREE.load(Ordering::Relaxed) }
}

/// Runs work that frees disk space. Its writes may use the space that databases otherwise leave free.
pub fn using_reserve<T>(work: impl FnOnce() -> T) -> T {
    struct Reset;
    impl Drop for Reset {
        fn drop(&mut self) {
            USES_RESERVE.set(false);
        }
    }
    USES_RESERVE.set(true);
    let _reset = Reset;
    work()
}

/// Sets how many bytes databases leave free on the disk, for the log and the catalogue. It holds for the whole process.
pub fn keep_free(bytes: u64) {
    KEPT_FREE.store(bytes, Ordering::Relaxed);
}

/// The backoff of a database whose job has failed. It ends early when free space grows.
#[derive(Debug)]
pub struct RoomRetry {
    path: PathBuf,
    failed_at: Instant,
    /// The free bytes at that time.
    free: u64,
    pause: Duration,
}

impl RoomRetry {
    /// Begins a pause that is twice as long as the last one.
    pub fn after(last: Option<RoomRetry>, path: PathBuf) -> RoomRetry {
        let pause = last.map_or(PAUSE.0, |last| (last.pause * 2).min(PAUSE.1));
        RoomRetry { failed_at: Instant::now(), free: free(&path), path, pause }
    }

    pub fn is_due(&self) -> bool {
        self.failed_at.elapsed() >= self.pause || free(&self.path) >= self.free.saturating_add(MORE)
    }
}

/// What the databases in a directory take, in bytes.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Sizes {
    /// The size of the largest database.
    pub largest: u64,
    /// How much all of them grow when their write-ahead logs are folded into them.
    pub growth: u64,
}

impl Sizes {
    /// Lists a directory. This may wait for the disk.
    ///
    /// # Errors
    /// The directory cannot be read.
    pub fn of(directory: &Path) -> io::Result<Sizes> {
        let mut sizes = Sizes::default();
        for entry in std::fs::read_dir(directory)? {
            let path = entry?.path();
            // A database may be dropped meanwhile.
            let Some(file) = path.metadata().ok().filter(|_| path.extension().is_some_and(|it| it == "sqlite3")) else {
                continue;
            };
            let folded = folded_bytes((file.dev(), file.ino()));
            let folded = folded.unwrap_or_else(|| file.len() + log_path(&path).metadata().map_or(0, |log| log.len()));
            sizes.largest = sizes.largest.max(file.len()).max(folded);
            sizes.growth += folded.saturating_sub(file.len());
        }
        Ok(sizes)
    }
}

/// The free bytes of the file system that a file is in. If it does not tell, there is always room.
pub fn free(path: &Path) -> u64 {
    #[cfg(feature = "testing")]
    if crate::testing::is_full(path) {
        return 0;
    }
    let Ok(path) = CString::new(path.as_os_str().as_bytes()) else { return u64::MAX };
    // SAFETY: zeros are a valid value of this plain structure.
    let mut found: libc::statvfs = unsafe { std::mem::zeroed() };
    // SAFETY: the path ends with a zero, and the structure outlives the call.
    let known = unsafe { libc::statvfs(path.as_ptr(), &raw mut found) } == 0 && found.f_blocks > 0;
    if known { found.f_bavail.saturating_mul(found.f_frsize) } else { u64::MAX }
}
