//! Syncs a file while it is still being written, so that the sync at its end has little left to do.

use std::fs::File;
use std::io;
use std::path::PathBuf;
use std::thread::JoinHandle;

/// The file is synced each time this many bytes were added. Each sync also writes the file system's journal, so syncing
/// more often would cost more than it saves. Smaller files are synced only at their end.
const PART: u64 = 32 << 20;

/// Syncs a growing file on another thread. These syncs save time only. To make the file durable, its writer must still
/// sync the file and its directory at the end. But the kernel may report a failed sync only once, so the writer must
/// not go on with the file after an error from here.
#[derive(Debug)]
pub(super) struct Writeback {
    path: PathBuf,
    /// Bytes that were written after the last sync began.
    fresh: u64,
    under_way: Option<JoinHandle<io::Result<()>>>,
}

impl Writeback {
    pub(super) fn of(path: PathBuf) -> Writeback {
        Writeback { path, fresh: 0, under_way: None }
    }

    /// Tells that this many bytes were written.
    ///
    /// # Errors
    /// An earlier sync has failed; the file must not be used any more.
    pub(super) fn written(&mut self, bytes: u64) -> io::Result<()> {
        self.fresh += bytes;
        if self.fresh < PART || self.under_way.as_ref().is_some_and(|sync| !sync.is_finished()) {
            return Ok(());
        }
        self.settle()?;
        self.fresh = 0;
        // Opened again, so that a failure is also reported to the writer's own sync at the end.
        let file = File::open(&self.path)?;
        let thread = std::thread::Builder::new().name("d3bd-writeback".to_owned());
        self.under_way = Some(thread.spawn(move || file.sync_data())?);
        Ok(())
    }

    /// Waits for the sync that is under way.
    ///
    /// # Errors
    /// A sync has failed; the file must not be used any more.
    pub(super) fn settle(&mut self) -> io::Result<()> {
        let Some(sync) = self.under_way.take() else { return Ok(()) };
        sync.join().unwrap_or_else(|_| Err(io::Error::other("the thread that synced a file has panicked")))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_failed_sync_is_reported_by_the_next_call() {
        let failing = || {
            let sync = std::thread::spawn(|| Err(io::Error::other("the disk")));
            while !sync.is_finished() {
                std::thread::yield_now();
            }
            Writeback { path: PathBuf::new(), fresh: 0, under_way: Some(sync) }
        };
        assert_eq!(failing().written(PART).unwrap_err().to_string(), "the disk");
        assert_eq!(failing().settle().unwrap_err().to_string(), "the disk");
    }

    #[test]
    fn only_large_files_are_synced_before_their_end() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let mut writeback = Writeback::of(file.path().to_owned());
        writeback.written(PART - 1).unwrap();
        assert!(writeback.under_way.is_none());
        writeback.written(1).unwrap();
        assert!(writeback.under_way.is_some());
        writeback.settle().unwrap();
    }
}
