//! `DATA/reserve`, a file that reserves disk space for the log.
//!
//! If another program fills the disk, the log truncates this file and continues, so the replica can still vote.
//! Databases leave the released space alone and wait for more.

use std::fs::{File, OpenOptions};
use std::path::{Path, PathBuf};

use d3b::fs::is_disk_full;
use rustix::fs::{FallocateFlags, fallocate};

use crate::storage::disk::DiskSpace;

const NAME: &str = "reserve";
/// Size of the reserve in bytes, enough for thousands of small entries.
const BYTES: u64 = 4 << 20;

#[derive(Debug)]
pub(crate) struct Reserve {
    path: PathBuf,
}

impl Reserve {
    pub(crate) fn of(directory: &Path) -> Reserve {
        Reserve { path: directory.join(NAME) }
    }

    /// Returns the file's length, or `None` if there was never enough space to create it.
    fn length(&self) -> Option<u64> {
        std::fs::metadata(&self.path).ok().map(|file| file.len())
    }

    /// Allocates the reserve if it is missing or empty and there is plenty of space.
    pub(super) fn keep(&self) {
        let is_allocated = self.length().is_some_and(|length| length > 0);
        if is_allocated
            || !self.path.parent().is_some_and(|path| DiskSpace::of(path).is_ok_and(|space| space.is_ample_for(BYTES)))
        {
            return;
        }
        let filled = File::create(&self.path).and_then(|file| Ok(fallocate(&file, FallocateFlags::empty(), 0, BYTES)?));
        if let Err(error) = filled {
            tracing::debug!(%error, "failed to reserve disk space for the log");
            self.release();
        }
    }

    /// Releases the reserved space to the log. Returns `false` if it was already released.
    pub(crate) fn release(&self) -> bool {
        let emptied = OpenOptions::new().write(true).open(&self.path).and_then(|file| {
            let length = file.metadata()?.len();
            file.set_len(0).map(|()| length > 0)
        });
        emptied.unwrap_or(false)
    }

    /// Does something small, and repeats it with the reserved space if the disk is full.
    pub(crate) fn if_needed(&self, work: impl Fn() -> std::io::Result<()>) -> std::io::Result<()> {
        work().or_else(|error| if is_disk_full(&error) && self.release() { work() } else { Err(error) })
    }

    /// Returns the number of free bytes that only the log may use because the reserve was released.
    pub(crate) fn released(&self) -> u64 {
        if self.length() == Some(0) { 2 * BYTES } else { 0 }
    }
}

#[cfg(test)]
mod tests {
    use std::io::ErrorKind;

    use super::*;

    #[test]
    fn is_released_for_a_full_disk_or_an_exceeded_quota() {
        for (kind, helps) in
            [(ErrorKind::StorageFull, true), (ErrorKind::QuotaExceeded, true), (ErrorKind::Other, false)]
        {
            let directory = tempfile::tempdir().unwrap();
            let reserve = Reserve::of(directory.path());
            std::fs::write(&reserve.path, "spare").unwrap();
            let result = reserve.if_needed(|| if reserve.released() > 0 { Ok(()) } else { Err(kind.into()) });
            assert_eq!(result.is_ok(), helps, "{kind}");
        }
    }
}
