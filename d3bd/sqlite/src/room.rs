//! Databases that wait for room on the disk. A database whose operation finds the disk full waits by itself, and tries again
//! until there is room. Other databases go on, and so what they drop can make room.

use std::ffi::CString;
use std::io;
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use crate::time_slice::TimeSlice;
use crate::wal_index::{folded_bytes, log_path};

/// The first and the longest pause before an operation is tried again although the disk has hardly more room.
const PAUSE: (Duration, Duration) = (Duration::from_secs(1), Duration::from_secs(60));

/// How often a waiting database looks at the disk.
const LOOK_INTERVAL: Duration = Duration::from_millis(50);

/// An operation is tried again at once if there is this much more room, in bytes.
const MORE: u64 = 1 << 20;

/// How many bytes databases leave free on the disk; 0 for none. The catalogue may use them, too.
static KEPT_FREE: AtomicU64 = AtomicU64::new(0);

pub fn kept_free() -> u64 {
    KEPT_FREE.load(Ordering::Relaxed)
}

/// Tells how many databases wait for room. Clones share everything.
#[derive(Debug, Clone, Default)]
pub struct RoomWatch {
    state: Arc<RoomState>,
}

#[derive(Debug, Default)]
struct RoomState {
    waiting: AtomicUsize,
    given_up: AtomicBool,
}

impl RoomWatch {
    /// How many databases wait for room on the disk.
    #[must_use]
    pub fn waiting(&self) -> usize {
        self.state.waiting.load(Ordering::Relaxed)
    }

    /// Ends all waiting, also that of later operations, because the engine is about to be dropped.
    pub fn give_up(&self) {
        self.state.given_up.store(true, Ordering::Relaxed);
    }

    /// Sets how many bytes databases leave free on the disk, for the log and the catalogue. It holds for all engines of the
    /// process.
    pub fn keep_free(&self, bytes: u64) {
        KEPT_FREE.store(bytes, Ordering::Relaxed);
    }

    /// Waits before an operation is tried again that found the disk full. `tries` counts them. Returns false if the engine is
    /// being dropped, or the database.
    pub fn wait(&self, path: &Path, (slice, is_dropped): (&TimeSlice, &AtomicBool), tries: u32) -> bool {
        let (began, before) = (Instant::now(), free(path));
        let pause = (PAUSE.0 * 2_u32.saturating_pow(tries)).min(PAUSE.1);
        loop {
            let is_given_up = self.state.given_up.load(Ordering::Relaxed);
            if slice.is_over() || is_given_up || is_dropped.load(Ordering::Relaxed) {
                return false;
            }
            if began.elapsed() >= pause || free(path) >= before.saturating_add(MORE) {
                return true;
            }
            std::thread::sleep(LOOK_INTERVAL);
        }
    }

    /// Counts a database as waiting until the result is dropped.
    pub fn begin(&self) -> Waiting {
        self.state.waiting.fetch_add(1, Ordering::Relaxed);
        Waiting { watch: self.clone() }
    }
}

/// A database that waits for room.
pub struct Waiting {
    watch: RoomWatch,
}

impl Drop for Waiting {
    fn drop(&mut self) {
        self.watch.state.waiting.fetch_sub(1, Ordering::Relaxed);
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
