//! What snapshots, backups and repairs share: they copy databases into temporary files, slowly and one at a time.

use std::io;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use crate::storage::blobs::BlobStore;
use crate::tasks::throttle::Rate;

/// Clients come first: after each copied piece, the copying thread sleeps for as long as the piece took, but at most
/// this long.
const PAUSE_MAX: Duration = Duration::from_millis(100);

/// Returns the function that a copy calls with the number of bytes after each piece. It sleeps, and fails if the disk has
/// no room or the copy is abandoned.
pub(crate) fn pace(
    blobs: &BlobStore,
    rate: &Rate,
    is_abandoned: impl Fn() -> bool,
) -> impl FnMut(u64) -> io::Result<()> {
    let mut since = Instant::now();
    move |bytes| {
        blobs.room()?.for_file(bytes)?;
        let mut left = rate.wait(bytes, Instant::now()).max(since.elapsed().min(PAUSE_MAX));
        while !is_abandoned() {
            if left.is_zero() {
                since = Instant::now();
                return Ok(());
            }
            std::thread::sleep(left.min(PAUSE_MAX));
            left = left.saturating_sub(PAUSE_MAX);
        }
        Err(io::Error::other("the copy is not needed any more"))
    }
}

/// A single permit, for work that needs much disk space or time. Clones share it.
#[derive(Debug, Clone)]
pub(crate) struct OneAtATime(Arc<Semaphore>);

impl Default for OneAtATime {
    fn default() -> OneAtATime {
        OneAtATime(Arc::new(Semaphore::new(1)))
    }
}

impl OneAtATime {
    /// `None` while the work is under way.
    pub(crate) fn begin(&self) -> Option<OwnedSemaphorePermit> {
        Arc::clone(&self.0).try_acquire_owned().ok()
    }
}

/// The path of a temporary file, which is removed when this is dropped.
#[derive(Debug)]
pub(crate) struct Temporary(pub(crate) PathBuf);

impl Temporary {
    pub(crate) fn new(blobs: &BlobStore) -> Temporary {
        static NEXT: AtomicU64 = AtomicU64::new(0);
        let number = NEXT.fetch_add(1, Ordering::Relaxed);
        Temporary(blobs.temporary_directory().join(format!("snapshot-{}-{number}", std::process::id())))
    }
}

impl Drop for Temporary {
    fn drop(&mut self) {
        // A file that cannot be removed now is removed at the next start.
        for suffix in ["", "-journal", "-wal", "-shm", "-sums"] {
            let mut path = self.0.clone().into_os_string();
            path.push(suffix);
            let _ = std::fs::remove_file(path);
        }
    }
}
