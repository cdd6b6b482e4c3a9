//! Preallocates the file of the WAL. A write that makes a file longer forces the next fsync to write the file's
//! metadata too, one step after the other. On ext4 such an fsync waits for the disk four times; it waits only twice if
//! the blocks exist and were written before.

use std::fs::{File, OpenOptions};
use std::io::{self, ErrorKind};
use std::os::unix::fs::FileExt as _;
use std::path::Path;

use crate::storage::disk::Room;

/// How many bytes one write call writes.
const PIECE: usize = 1 << 20;

/// Makes a file at least this long by appending zeros, durably. Returns false, and leaves the length as it was, if that
/// would take much of the disk's free space. SQLite reads a WAL only up to the first frame that does not continue the
/// one before it, and zeros never do. Nothing else may write to the file at the same time.
///
/// # Errors
/// What the file system reports. It is then unknown which bytes of the file are on disk.
pub(super) fn lay_out(path: &Path, bytes: u64) -> io::Result<bool> {
    if !Room::of(path)?.is_ample_for(bytes) {
        return Ok(false);
    }
    let file = OpenOptions::new().write(true).open(path)?;
    let length = file.metadata()?.len();
    match fill(&file, length, bytes) {
        Ok(()) => file.sync_all().map(|()| true),
        Err(error) if matches!(error.kind(), ErrorKind::StorageFull | ErrorKind::QuotaExceeded) => {
            file.set_len(length)?;
            file.sync_all().map(|()| false)
        }
        Err(error) => Err(error),
    }
}

fn fill(file: &File, from: u64, to: u64) -> io::Result<()> {
    let zeros = vec![0; PIECE];
    let mut at = from;
    while at < to {
        let piece = usize::try_from(to - at).unwrap_or(PIECE).min(PIECE);
        file.write_all_at(&zeros[..piece], at)?;
        at += piece as u64;
    }
    Ok(())
}
