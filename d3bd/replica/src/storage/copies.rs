//! Helpers for snapshots, backups and repairs, which copy databases to temporary files, throttled and one at a time.

use std::io;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant};

use d3b::{ApiError, Code};
use d3b_engine::DatabaseError;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use crate::error::{Abandoned, io_error};
use crate::storage::blobs::BlobStore;
use crate::tasks::throttle::RateLimiter;

/// To give clients priority, the copying thread sleeps after each chunk for as long as the chunk took, up to this
/// limit.
const PAUSE_MAX: Duration = Duration::from_millis(100);

/// Returns a throttling callback to call with the byte count after each chunk. It fails if disk space is low or the
/// copy was abandoned.
pub(crate) fn pace(
    blobs: &BlobStore,
    rate: &RateLimiter,
    is_abandoned: impl Fn() -> bool,
) -> impl FnMut(u64) -> io::Result<()> {
    let mut since = Instant::now();
    move |bytes| {
        blobs.space()?.for_file(bytes)?;
        let mut left = rate.wait(bytes, Instant::now()).max(since.elapsed().min(PAUSE_MAX));
        while !is_abandoned() {
            if left.is_zero() {
                since = Instant::now();
                return Ok(());
            }
            std::thread::sleep(left.min(PAUSE_MAX));
            left = left.saturating_sub(PAUSE_MAX);
        }
        Err(io::Error::other(Abandoned))
    }
}

/// A single permit for disk- or time-intensive work, shared by clones.
#[derive(Debug, Clone)]
pub(crate) struct OneAtATime(Arc<Semaphore>);

impl Default for OneAtATime {
    fn default() -> OneAtATime {
        OneAtATime(Arc::new(Semaphore::new(1)))
    }
}

impl OneAtATime {
    /// Returns `None` if the work is already in progress.
    pub(crate) fn begin(&self) -> Option<OwnedSemaphorePermit> {
        Arc::clone(&self.0).try_acquire_owned().ok()
    }
}

/// The path of a temporary file that is removed on drop.
#[derive(Debug)]
pub(crate) struct TempFile(pub(crate) PathBuf);

impl TempFile {
    pub(crate) fn new(blobs: &BlobStore) -> TempFile {
        TempFile(blobs.temporary_path("snapshot"))
    }
}

impl Drop for TempFile {
    fn drop(&mut self) {
        // On failure, the file is removed at the next startup.
        for suffix in ["", "-journal", "-wal", "-shm", "-sums"] {
            let mut path = self.0.clone().into_os_string();
            path.push(suffix);
            let _ = std::fs::remove_file(path);
        }
    }
}

/// Converts the error of a copy for the client that asked for it.
pub(crate) fn copy_error(error: DatabaseError) -> ApiError {
    match error {
        DatabaseError::Corrupt(corruption) => ApiError::new(Code::DatabaseFenced, corruption.reason),
        DatabaseError::Failed(error) if d3b_engine::is_full(&error) => io_error(io::ErrorKind::StorageFull.into()),
        DatabaseError::Failed(error) => {
            ApiError::new(Code::NotReady, format!("cannot copy a database: {error}")).with_hint("use another replica")
        }
        DatabaseError::Io(error) => io_error(error),
    }
}
