//! `DATA/spare`: a file that keeps some room on the disk for the log. If the disk is full, because another program has taken what
//! was left, the log empties this file and goes on. So this replica still votes. Databases leave that room free, and wait until there is
//! more.

use std::fs::{File, OpenOptions};
use std::path::{Path, PathBuf};

use rustix::fs::{FallocateFlags, fallocate};

use crate::storage::disk::Room;

const NAME: &str = "spare";
/// The size of the file, in bytes: room for thousands of small entries.
const BYTES: u64 = 4 << 20;

#[derive(Debug)]
pub(crate) struct Spare {
    path: PathBuf,
}

impl Spare {
    pub(crate) fn of(directory: &Path) -> Spare {
        Spare { path: directory.join(NAME) }
    }

    /// The length of the file; `None` if there is none, because the disk never had ample room.
    fn length(&self) -> Option<u64> {
        std::fs::metadata(&self.path).ok().map(|file| file.len())
    }

    /// Fills the file, if it is missing or empty and there is ample room.
    pub(super) fn keep(&self) {
        let is_kept = self.length().is_some_and(|length| length > 0);
        if is_kept || !self.path.parent().is_some_and(|path| Room::of(path).is_ok_and(|room| room.is_ample_for(BYTES)))
        {
            return;
        }
        let filled = File::create(&self.path).and_then(|file| Ok(fallocate(&file, FallocateFlags::empty(), 0, BYTES)?));
        if let Err(error) = filled {
            tracing::debug!(%error, "no room is kept for the log");
            self.release();
        }
    }

    /// Gives the room to the log. Returns false if that was done before.
    pub(crate) fn release(&self) -> bool {
        let emptied = OpenOptions::new().write(true).open(&self.path).and_then(|file| {
            let length = file.metadata()?.len();
            file.set_len(0).map(|()| length > 0)
        });
        emptied.unwrap_or(false)
    }

    /// How many free bytes belong to the log alone, because the file was emptied.
    pub(crate) fn released(&self) -> u64 {
        if self.length() == Some(0) { 2 * BYTES } else { 0 }
    }
}
