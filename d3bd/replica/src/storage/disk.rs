//! Disk space accounting and file system helpers.
//!
//! A replica that cannot write its log cannot vote, so requests are rejected before the disk fills up: first file
//! uploads, then writes, then operations that only delete rows. Deleting a database or a file is never rejected.

use std::io::{self, Write as _};
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use d3b::backoff::Backoff;
use d3b::fs::{if_exists, sync_directory};
use d3b::lock;
use d3b_driver::{Blocked, DiskReport};
use d3b_engine::Sizes;

/// Bounds of the reserve, in bytes. The reserve is the space that files must leave free: 5% of the disk, clamped to
/// these bounds.
const RESERVE_MIN: u64 = 8 << 20;
const RESERVE_MAX: u64 = 4 << 30;
/// Minimum free space for applying entries, in bytes. The engine must be able to write to the catalogue.
const ENTRIES: u64 = 512 << 10;
/// Initial and maximum backoff after the engine hits a full disk.
const PAUSE_MIN: Duration = Duration::from_secs(1);
const PAUSE_MAX: Duration = Duration::from_secs(60);
/// Above this much free space, in bytes, a few writes cannot fill the disk.
const SCARCE: u64 = 4 << 30;

/// Returns whether a data directory's disk is too full for a replica to start.
#[must_use]
pub fn is_out_of_space(data_dir: &Path) -> bool {
    DiskSpace::of(data_dir).is_ok_and(|space| !space.suffices_for_entries())
}

/// Appends a checksum to the content of a small file.
pub(crate) fn with_checksum(mut bytes: Vec<u8>) -> Vec<u8> {
    bytes.extend(format!(" {:016x}\n", xxhash_rust::xxh3::xxh3_64(&bytes)).bytes());
    bytes
}

/// Reverses [`with_checksum`]. Returns `None` if the bytes are corrupt.
pub(crate) fn without_checksum(bytes: &[u8]) -> Option<&[u8]> {
    let (content, _) = bytes.split_last_chunk::<18>()?;
    (with_checksum(content.to_vec()) == bytes).then_some(content)
}

/// Removes a file durably, if it exists.
pub(crate) fn remove_file(path: &Path) -> io::Result<()> {
    if_exists(std::fs::remove_file(path))?.and(path.parent()).map_or(Ok(()), sync_directory)
}

/// Removes a directory with its contents, if it exists.
pub(crate) fn remove_directory(path: &Path) -> io::Result<()> {
    if_exists(std::fs::remove_dir_all(path)).map(drop)
}

/// Creates or truncates a small file, then writes and syncs it. Does not sync its directory.
pub(crate) fn write_synced(path: &Path, bytes: &[u8]) -> io::Result<()> {
    let mut file = std::fs::File::create(path)?;
    file.write_all(bytes)?;
    file.sync_all()
}

/// Replaces a small file atomically and durably, through a temporary file with the given extension.
pub(crate) fn write_atomically(path: &Path, extension: &str, bytes: &[u8]) -> io::Result<()> {
    let temporary = path.with_extension(extension);
    write_synced(&temporary, bytes)?;
    std::fs::rename(&temporary, path)?;
    path.parent().map_or(Ok(()), sync_directory)
}

/// The pause after the engine last hit a full disk. Process-wide, because it must survive the in-process restart that
/// follows.
static LAST_FULL: Mutex<Option<(Instant, Duration, Backoff)>> = Mutex::new(None);

/// Records that the engine hit a full disk, so that the restarted replica backs off before applying entries.
pub(crate) fn pause_after_full() {
    let mut last = lock(&LAST_FULL);
    let recent = last.take().filter(|(at, pause, _)| at.elapsed() < 8 * *pause);
    let mut backoff = recent.map_or_else(|| Backoff::new(PAUSE_MIN, PAUSE_MAX), |(_, _, backoff)| backoff);
    *last = Some((Instant::now(), backoff.next_delay(), backoff));
}

/// Returns whether that backoff is still in effect.
pub(crate) fn is_pausing() -> bool {
    lock(&LAST_FULL).as_ref().is_some_and(|(at, pause, _)| at.elapsed() < *pause)
}

/// Shared flags for what is waiting for disk space.
#[derive(Debug, Default)]
pub(crate) struct DiskPressure {
    /// No entries are being applied.
    pub(crate) applies_nothing: AtomicBool,
    /// The log is retrying a write, so this replica cannot vote.
    log_waits: Arc<AtomicBool>,
    /// Some databases are blocked while the others continue.
    pub(crate) database_waits: AtomicBool,
}

impl DiskPressure {
    pub(crate) fn new(log_waits: Arc<AtomicBool>) -> DiskPressure {
        DiskPressure { log_waits, ..DiskPressure::default() }
    }

    pub(crate) fn waits(&self) -> Blocked {
        if self.applies_nothing.load(Ordering::Relaxed) || self.log_waits.load(Ordering::Relaxed) {
            Blocked::Everything
        } else if self.database_waits.load(Ordering::Relaxed) {
            Blocked::Databases
        } else {
            Blocked::Nothing
        }
    }
}

/// Free and total space of a file system, in bytes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct DiskSpace {
    available: u64,
    total: u64,
}

impl DiskSpace {
    /// Queries the file system that contains `directory`. The kernel has these numbers in memory, so this does not
    /// block on the disk.
    ///
    /// # Errors
    ///
    /// Fails if the directory does not exist.
    pub(crate) fn of(directory: &Path) -> io::Result<DiskSpace> {
        let found = rustix::fs::statvfs(directory)?;
        Ok(DiskSpace {
            available: found.f_bavail.saturating_mul(found.f_frsize),
            total: found.f_blocks.saturating_mul(found.f_frsize),
        })
    }

    /// Returns the free and total space, or `None` if the file system does not report them.
    pub(crate) fn bytes(self) -> Option<(u64, u64)> {
        (self.total > 0).then_some((self.available, self.total))
    }

    /// Builds the disk report for other members, excluding the `log_reserve` free bytes reserved for the log. Returns `None`
    /// if the file system does not report its size.
    pub(crate) fn report(self, data_dir: &Path, log_reserve: u64, waits: Blocked) -> Option<DiskReport> {
        let used = self.total - self.available.min(self.total);
        // Exact sizes do not matter when there is plenty of space.
        let sizes = if self.is_scarce() { Sizes::of(&data_dir.join("databases")).ok() } else { None };
        let sizes = sizes.unwrap_or(Sizes { largest: used, growth: 0 });
        let left = |reserved: u64| self.available.saturating_sub(sizes.growth + log_reserve + reserved);
        let reserve = self.reserve();
        let writes = left(reserve / 2);
        let deletions = left(reserve / 4);
        debug_assert!(writes <= deletions, "deletions are rejected last");
        let space = DiskReport { writes, deletions, database: sizes.largest, waits };
        (self.total > 0).then_some(space)
    }

    /// Returns whether a few writes could fill the disk.
    pub(crate) fn is_scarce(self) -> bool {
        self.available < SCARCE
    }

    fn reserve(self) -> u64 {
        (self.total / 20).clamp(RESERVE_MIN, RESERVE_MAX)
    }

    /// Returns the number of bytes that databases must always leave free.
    pub(crate) fn database_reserve(self) -> u64 {
        self.reserve() / 8
    }

    /// Caps the log retention size `wanted`, so that the log cannot fill a small disk.
    pub(crate) fn for_log(self, wanted: u64) -> u64 {
        if self.total == 0 { wanted } else { wanted.min(self.total / 10) }
    }

    /// Returns whether there is enough space to apply entries.
    pub(crate) fn suffices_for_entries(self) -> bool {
        self.check(ENTRIES).is_ok()
    }

    /// Checks that a file of `bytes` fits.
    ///
    /// # Errors
    ///
    /// Returns `StorageFull` if less than the reserve would remain.
    pub(crate) fn for_file(self, bytes: u64) -> io::Result<()> {
        self.check(bytes.saturating_add(self.reserve()))
    }

    /// Returns how many more bytes must be free for [`DiskSpace::for_file`] to succeed.
    pub(crate) fn shortage(self, bytes: u64) -> u64 {
        if self.total == 0 { 0 } else { bytes.saturating_add(self.reserve()).saturating_sub(self.available) }
    }

    /// Like [`DiskSpace::for_file`], for a copy of the catalogue. It may use most of the reserve, so that a backup is still
    /// possible when writes are rejected.
    pub(crate) fn for_catalogue(self, bytes: u64) -> io::Result<()> {
        self.check(bytes.saturating_add(self.database_reserve()))
    }

    /// Returns whether there is free space for optional data, such as cached files.
    pub(crate) fn has_surplus(self) -> bool {
        self.check(self.reserve().saturating_mul(4)).is_ok()
    }

    /// Returns whether the disk is large enough that a few files of `bytes` are negligible, even once it is too full to
    /// accept requests.
    pub(crate) fn is_ample_for(self, bytes: u64) -> bool {
        self.reserve() / 2 >= bytes && self.for_file(bytes.saturating_mul(8)).is_ok()
    }

    fn check(self, wanted: u64) -> io::Result<()> {
        // Some file systems do not report their size. There, only a failed write reveals a full disk.
        if self.total > 0 && self.available < wanted { Err(io::ErrorKind::StorageFull.into()) } else { Ok(()) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rejects_deletions_last() {
        let directory = tempfile::tempdir().unwrap();
        std::fs::create_dir(directory.path().join("databases")).unwrap();
        let allowed = |available: u64| {
            let space = DiskSpace { available, total: 40 << 20 };
            let report = space.report(directory.path(), 0, Blocked::Nothing).unwrap();
            [space.for_file(1 << 20).is_ok(), report.writes > 0, report.deletions > 0]
        };
        assert_eq!(allowed(20 << 20), [true, true, true]);
        assert_eq!(allowed(8 << 20), [false, true, true]);
        assert_eq!(allowed(3 << 20), [false, false, true]);
        assert_eq!(allowed(1 << 20), [false; 3]);
        let silent = DiskSpace { available: 0, total: 0 };
        assert!(silent.for_file(1 << 20).is_ok(), "this file system does not report its size");
    }

    #[test]
    fn reports_free_space() {
        let directory = tempfile::tempdir().unwrap();
        let space = DiskSpace::of(directory.path()).unwrap();
        assert!(space.total >= space.available && space.suffices_for_entries());
    }
}
