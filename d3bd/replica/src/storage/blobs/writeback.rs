//! Syncs a file in the background while it is being written, so that the final sync is fast.

use std::fs::File;
use std::io;
use std::path::PathBuf;

use d3b::thread::JoinHandle;

/// Number of bytes between background syncs. Each sync also commits the file system journal, so more frequent ones cost
/// more than they save.
const SYNC_BYTES: u64 = 32 << 20;

/// Syncs a growing file on another thread.
///
/// This is only an optimization: the writer must still sync the file and its directory at the end. The kernel may
/// report a failed sync only once, so the file must be discarded after any error from here.
#[derive(Debug)]
pub(super) struct Writeback {
    path: PathBuf,
    /// Bytes written since the last sync started.
    unsynced: u64,
    in_flight: Option<JoinHandle<io::Result<()>>>,
}

impl Writeback {
    pub(super) fn of(path: PathBuf) -> Writeback {
        Writeback { path, unsynced: 0, in_flight: None }
    }

    /// Records that `bytes` were written, and starts a sync if one is due.
    ///
    /// # Errors
    ///
    /// Fails if an earlier sync failed. The file must then be discarded.
    pub(super) fn written(&mut self, bytes: u64) -> io::Result<()> {
        self.unsynced += bytes;
        if self.unsynced < SYNC_BYTES || self.in_flight.as_ref().is_some_and(|sync| !sync.is_finished()) {
            return Ok(());
        }
        self.settle()?;
        self.unsynced = 0;
        // Use a separate descriptor, so that a failure is also reported to the writer's final sync.
        let file = File::open(&self.path)?;
        let thread = d3b::thread::Builder::new("d3bd-writeback");
        assert!(self.in_flight.is_none(), "the failure of an earlier sync would be lost");
        self.in_flight = Some(thread.spawn(move || file.sync_data())?);
        Ok(())
    }

    /// Waits for the sync in progress.
    ///
    /// # Errors
    ///
    /// Fails if the sync failed. The file must then be discarded.
    pub(super) fn settle(&mut self) -> io::Result<()> {
        let Some(sync) = self.in_flight.take() else { return Ok(()) };
        sync.join().unwrap_or_else(|_| Err(io::Error::other("the writeback thread panicked")))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reports_failed_sync_on_next_call() {
        let failing = || {
            let sync = d3b::thread::Builder::new("sync").spawn(|| Err(io::Error::other("disk error"))).unwrap();
            while !sync.is_finished() {
                std::thread::yield_now();
            }
            Writeback { path: PathBuf::new(), unsynced: 0, in_flight: Some(sync) }
        };
        assert_eq!(failing().written(SYNC_BYTES).unwrap_err().to_string(), "disk error");
        assert_eq!(failing().settle().unwrap_err().to_string(), "disk error");
    }

    #[test]
    fn syncs_only_large_files_early() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let mut writeback = Writeback::of(file.path().to_owned());
        writeback.written(SYNC_BYTES - 1).unwrap();
        assert!(writeback.in_flight.is_none());
        writeback.written(1).unwrap();
        assert!(writeback.in_flight.is_some());
        writeback.settle().unwrap();
    }
}
