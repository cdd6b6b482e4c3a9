//! Free disk space: the reserve, and backoff after a disk-full error.
//!
//! A database that finds the disk full retries on its own until space is available. Other databases keep running, so
//! dropping one of them can free space.

use std::io;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use d3b::backoff::Backoff;

use crate::context;
use crate::wal::{checkpointed_bytes, log_path};

/// Initial and maximum backoff while free space has not grown.
const BACKOFF: (Duration, Duration) = (Duration::from_secs(1), Duration::from_secs(60));

/// The backoff ends immediately once this many more bytes are free.
const RETRY_GROWTH_BYTES: u64 = 1 << 20;

/// Number of bytes that user databases must leave free, or 0 for none. The catalogue may use this reserve.
static RESERVE_BYTES: AtomicU64 = AtomicU64::new(0);

pub(crate) fn reserve_bytes() -> u64 {
    if context::is_set(|context| context.uses_reserve) { 0 } else { RESERVE_BYTES.load(Ordering::Relaxed) }
}

/// Sets the process-wide reserve: how many bytes databases must leave free for the log and the catalogue.
pub fn set_disk_reserve(bytes: u64) {
    RESERVE_BYTES.store(bytes, Ordering::Relaxed);
}

/// The backoff of a database whose job has failed. It ends early when free space grows.
#[derive(Debug)]
pub struct SpaceBackoff {
    path: PathBuf,
    retry_at: Instant,
    /// Free bytes at the time of the failure.
    free: u64,
    backoff: Backoff,
}

impl SpaceBackoff {
    /// Starts a backoff about twice as long as the previous one.
    pub fn after(last: Option<SpaceBackoff>, path: PathBuf) -> SpaceBackoff {
        let mut backoff = last.map_or_else(|| Backoff::new(BACKOFF.0, BACKOFF.1), |last| last.backoff);
        SpaceBackoff { retry_at: Instant::now() + backoff.next_delay(), free: free(&path), path, backoff }
    }

    pub fn is_due(&self) -> bool {
        Instant::now() >= self.retry_at || free(&self.path).saturating_sub(self.free) >= RETRY_GROWTH_BYTES
    }
}

/// Disk usage of the databases in a directory, in bytes.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Sizes {
    /// The size of the largest database.
    pub largest: u64,
    /// Total growth of all databases once their WALs are checkpointed.
    pub growth: u64,
}

impl Sizes {
    /// Measures the databases in a directory. May block on disk I/O.
    ///
    /// # Errors
    ///
    /// Fails if the directory cannot be read.
    pub fn of(directory: &Path) -> io::Result<Sizes> {
        let mut sizes = Sizes::default();
        for entry in std::fs::read_dir(directory)? {
            let path = entry?.path();
            // A database may be dropped concurrently.
            let Some(file) = path.metadata().ok().filter(|_| path.extension().is_some_and(|it| it == "sqlite3")) else {
                continue;
            };
            let bound = file.len() + log_path(&path).metadata().map_or(0, |log| log.len());
            let checkpointed = checkpointed_bytes((file.dev(), file.ino())).map_or(bound, |known| known.min(bound));
            sizes.largest = sizes.largest.max(file.len()).max(checkpointed);
            sizes.growth += checkpointed.saturating_sub(file.len());
        }
        Ok(sizes)
    }
}

/// Returns the free bytes on the file system that contains `path`, or `u64::MAX` if unknown.
pub fn free(path: &Path) -> u64 {
    #[cfg(feature = "testing")]
    if crate::testing::is_full(path) {
        return 0;
    }
    let found = rustix::fs::statvfs(path).ok().filter(|found| found.f_blocks > 0);
    found.map_or(u64::MAX, |found| found.f_bavail.saturating_mul(found.f_frsize))
}
