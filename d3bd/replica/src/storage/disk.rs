//! The room on the disk: what this replica tells the cluster of it, and what it keeps.
//!
//! If the log cannot write because the disk is full, the replica cannot vote. So requests are refused while the log still has
//! room: first files, then writes, and then operations that only remove rows. What deletes a database or a file is never
//! refused.

use std::io::{self, Read as _};
use std::path::Path;
use std::sync::{Mutex, PoisonError};
use std::time::{Duration, Instant};

use d3b::Hasher;
use d3b_driver::{DiskRoom, Waits};
use d3b_engine::Sizes;

/// The smallest and the largest reserve, in bytes. The reserve is the space that files must leave free: a twentieth of
/// the disk, within these bounds. Half of the largest reserve is more than one operation can take. The rows that an
/// operation changes are bounded ([`d3b_engine::WRITTEN_BYTES_MAX`]), and are written with their indexes to a
/// write-ahead log and to the database.
const RESERVE_MIN: u64 = 8 << 20;
const RESERVE_MAX: u64 = 8 * d3b_engine::WRITTEN_BYTES_MAX;
/// With less free space, in bytes, nothing is applied. The engine must be able to write to the catalogue.
const ENTRIES: u64 = 512 << 10;
/// The first and the longest pause after the engine has found the disk full.
const PAUSE_MIN: Duration = Duration::from_secs(1);
const PAUSE_MAX: Duration = Duration::from_secs(60);
/// With this much free space, in bytes, a few writes cannot fill the disk.
const SCARCE: u64 = 4 << 30;

/// Whether an error says that the disk has no room.
pub(crate) fn is_full(error: &io::Error) -> bool {
    matches!(error.kind(), io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded)
}

/// Whether the disk of a data directory has no room for a replica to start.
#[must_use]
pub fn lacks_room(data_dir: &Path) -> bool {
    Room::of(data_dir).is_ok_and(|room| !room.suffices_for_entries())
}

/// Makes created, renamed and removed names in a directory durable.
pub(crate) fn sync_directory(path: &Path) -> io::Result<()> {
    std::fs::File::open(path)?.sync_all()
}

/// `None` if the file or directory does not exist.
pub(crate) fn if_exists<T>(result: io::Result<T>) -> io::Result<Option<T>> {
    match result {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        result => result.map(Some),
    }
}

/// Hashes the rest of a file. `pace` is called with the number of bytes after each read, and can end this with an error.
pub(crate) fn hash_file(mut file: &std::fs::File, pace: &mut dyn FnMut(u64) -> io::Result<()>) -> io::Result<Hasher> {
    let (mut hasher, mut piece) = (Hasher::new(), vec![0; 1 << 20]);
    loop {
        let read = file.read(&mut piece)?;
        if read == 0 {
            return Ok(hasher);
        }
        hasher.update(&piece[..read]);
        pace(read as u64)?;
    }
}

/// Like [`hash_file`] for a closed copy of a database. Verifies each page, so that corruption does not get a valid digest.
pub(crate) fn hash_database(path: &Path, pace: &mut dyn FnMut(u64) -> io::Result<()>) -> io::Result<Hasher> {
    let mut hasher = Hasher::new();
    d3b_engine::checksum::VerifiedFile::open(path)?.read_all(&mut |bytes| {
        hasher.update(bytes);
        pace(bytes.len() as u64)
    })?;
    Ok(hasher)
}

/// Appends a checksum to the content of a small file.
pub(crate) fn with_checksum(mut bytes: Vec<u8>) -> Vec<u8> {
    bytes.extend(format!(" {:016x}\n", xxhash_rust::xxh3::xxh3_64(&bytes)).bytes());
    bytes
}

/// Undoes [`with_checksum`]; `None` if the bytes are corrupt.
pub(crate) fn without_checksum(bytes: &[u8]) -> Option<&[u8]> {
    let (content, _) = bytes.split_last_chunk::<18>()?;
    (with_checksum(content.to_vec()) == bytes).then_some(content)
}

/// Removes a file durably, if it exists.
pub(crate) fn remove_file(path: &Path) -> io::Result<()> {
    if_exists(std::fs::remove_file(path))?.and(path.parent()).map_or(Ok(()), sync_directory)
}

/// When the engine last found the disk full, and how often in a row before. The replica starts again in the same process
/// after that, so this belongs to the process.
static LAST_FULL: Mutex<Option<(Instant, u32)>> = Mutex::new(None);

fn pause_after(times: u32) -> Duration {
    (PAUSE_MIN * 2_u32.saturating_pow(times)).min(PAUSE_MAX)
}

/// Notes that the engine has found the disk full. After its next start the replica waits before it applies entries.
pub(crate) fn pause_after_full() {
    let mut last = LAST_FULL.lock().unwrap_or_else(PoisonError::into_inner);
    let times = last.filter(|(at, times)| at.elapsed() < 4 * pause_after(*times)).map_or(0, |(_, times)| times + 1);
    *last = Some((Instant::now(), times));
}

/// Whether the pause after that lasts.
pub(crate) fn is_pausing() -> bool {
    let last = *LAST_FULL.lock().unwrap_or_else(PoisonError::into_inner);
    last.is_some_and(|(at, times)| at.elapsed() < pause_after(times))
}

/// The free space and the size of a file system, in bytes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Room {
    available: u64,
    total: u64,
}

impl Room {
    /// Asks the file system of a directory. The kernel has the numbers in memory, so this does not wait for the disk.
    ///
    /// # Errors
    /// The directory does not exist.
    pub(crate) fn of(directory: &Path) -> io::Result<Room> {
        let found = rustix::fs::statvfs(directory)?;
        Ok(Room {
            available: found.f_bavail.saturating_mul(found.f_frsize),
            total: found.f_blocks.saturating_mul(found.f_frsize),
        })
    }

    /// The free space and the size; `None` if the file system reports no numbers.
    pub(crate) fn bytes(self) -> Option<(u64, u64)> {
        (self.total > 0).then_some((self.available, self.total))
    }

    /// What the other members are told of this disk, on which `of_log` free bytes belong to the log. `None` if the file system
    /// reports no numbers.
    pub(crate) fn told(self, data_dir: &Path, of_log: u64, waits: Waits) -> Option<DiskRoom> {
        let used = self.total - self.available.min(self.total);
        // With ample room the exact sizes do not matter.
        let sizes = if self.is_scarce() { Sizes::of(&data_dir.join("databases")).ok() } else { None };
        let sizes = sizes.unwrap_or(Sizes { largest: used, growth: 0 });
        let left = |kept: u64| self.available.saturating_sub(sizes.growth + of_log + kept);
        let reserve = self.reserve();
        let writes = left(reserve / 2);
        let deletions = left(reserve / 4);
        let room = DiskRoom { writes, deletions, database: sizes.largest, waits };
        (self.total > 0).then_some(room)
    }

    /// Whether a few writes may take all of it.
    pub(crate) fn is_scarce(self) -> bool {
        self.available < SCARCE
    }

    fn reserve(self) -> u64 {
        (self.total / 20).clamp(RESERVE_MIN, RESERVE_MAX)
    }

    /// How many bytes databases must leave free, whatever an entry writes.
    pub(crate) fn kept_free(self) -> u64 {
        self.reserve() / 8
    }

    /// How many bytes of the log are kept if `wanted` bytes are asked for: it must not fill a small disk.
    pub(crate) fn for_log(self, wanted: u64) -> u64 {
        if self.total == 0 { wanted } else { wanted.min(self.total / 10) }
    }

    /// Whether entries can be applied at all.
    pub(crate) fn suffices_for_entries(self) -> bool {
        self.check(ENTRIES).is_ok()
    }

    /// Checks that there is room for a file of this many bytes.
    ///
    /// # Errors
    /// `StorageFull` if less than the reserve would be left.
    pub(crate) fn for_file(self, bytes: u64) -> io::Result<()> {
        self.check(bytes.saturating_add(self.reserve()))
    }

    /// Checks that there is room for this many bytes of an upload that another replica forwards, and may still refuse.
    ///
    /// # Errors
    /// `StorageFull` if less than four times the reserve would be left.
    pub(crate) fn for_forwarded(self, bytes: u64) -> io::Result<()> {
        self.check(bytes.saturating_add(self.reserve().saturating_mul(4)))
    }

    /// Whether the disk is so large that a few files of this many bytes do not matter, even when it is later so full
    /// that requests are refused.
    pub(crate) fn is_ample_for(self, bytes: u64) -> bool {
        self.reserve() / 2 >= bytes && self.for_file(bytes.saturating_mul(8)).is_ok()
    }

    fn check(self, wanted: u64) -> io::Result<()> {
        // Some file systems report no numbers. Then only a failed write shows that the disk is full.
        if self.total > 0 && self.available < wanted { Err(io::ErrorKind::StorageFull.into()) } else { Ok(()) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn deletions_are_refused_last() {
        let directory = tempfile::tempdir().unwrap();
        std::fs::create_dir(directory.path().join("databases")).unwrap();
        let allowed = |available: u64| {
            let room = Room { available, total: 40 << 20 };
            let told = room.told(directory.path(), 0, Waits::Nothing).unwrap();
            [room.for_file(1 << 20).is_ok(), told.writes > 0, told.deletions > 0]
        };
        assert_eq!(allowed(20 << 20), [true, true, true]);
        assert_eq!(allowed(8 << 20), [false, true, true]);
        assert_eq!(allowed(3 << 20), [false, false, true]);
        assert_eq!(allowed(1 << 20), [false; 3]);
        let silent = Room { available: 0, total: 0 };
        assert!(silent.for_file(1 << 20).is_ok(), "this file system reports no numbers");
    }

    #[test]
    fn a_disk_that_is_not_full_has_room() {
        let directory = tempfile::tempdir().unwrap();
        let room = Room::of(directory.path()).unwrap();
        assert!(room.total >= room.available && room.suffices_for_entries());
    }
}
