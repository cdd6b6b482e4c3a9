//! Preallocates the WAL file. A write that extends a file forces the next fsync to also write metadata. On ext4, that
//! fsync waits for the disk four times, versus twice if the blocks have been written before.

use std::fs::OpenOptions;
use std::io;
use std::os::unix::fs::FileExt as _;
use std::path::Path;

use d3b::fs::is_disk_full;

use crate::storage::disk::DiskSpace;

/// Number of bytes per write call.
const CHUNK_BYTES: usize = 1 << 20;

/// Durably extends a file with zeros to at least `bytes`. Returns `false` and leaves the length unchanged if disk space
/// is too low.
///
/// This is safe for a WAL because SQLite stops reading at the first invalid frame, and zeros are never valid. Nothing
/// else may write to the file concurrently.
///
/// # Errors
///
/// Returns any file system error, after which the file's on-disk contents are unknown.
pub(super) fn extend_with_zeros(path: &Path, bytes: u64) -> io::Result<bool> {
    if !DiskSpace::of(path)?.is_ample_for(bytes) {
        return Ok(false);
    }
    let file = OpenOptions::new().write(true).open(path)?;
    let length = file.metadata()?.len();
    let zeros = vec![0; CHUNK_BYTES];
    let fill = |at: u64| file.write_all_at(&zeros[..(bytes - at).min(CHUNK_BYTES as u64) as usize], at);
    match (length..bytes).step_by(CHUNK_BYTES).try_for_each(fill) {
        Ok(()) => file.sync_all().map(|()| true),
        Err(error) if is_disk_full(&error) => {
            file.set_len(length)?;
            file.sync_all().map(|()| false)
        }
        Err(error) => Err(error),
    }
}
