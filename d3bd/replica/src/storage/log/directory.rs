//! Locks the data directory for the life of the process, and checks that it belongs to d3b.

use std::fs::File;
use std::io::{Read as _, Write as _};
use std::path::{Path, PathBuf};

use d3b::fs::sync_directory;
use rustix::fs::FlockOperation;

use super::{LogError, io};

/// The prefix of subdirectories that hold the data of removed members.
const REMOVED: &str = "removed-";
/// The subdirectory that receives that data until all of it has been moved.
const MOVING: &str = "removed-partial";

/// The files that are not moved there.
const STAYING: [&str; 5] = ["lock", "lost+found", "rejoin", "seeds", "reserve"];

/// A data directory that this process has locked.
#[derive(Debug)]
pub(super) struct Directory {
    /// The kernel releases the lock when this file is closed, even if the process is killed.
    _lock: File,
    pub(super) is_fresh: bool,
    /// Where an interrupted move has just been completed.
    moved: Option<PathBuf>,
}

impl Directory {
    /// Locks a directory that is empty or holds a d3b log.
    pub(super) fn open(path: &Path) -> Result<Directory, LogError> {
        let failed = |doing| io(path, doing);
        std::fs::create_dir_all(path).map_err(failed("creating the directory"))?;
        let holds_log = || path.join(super::store::FILE).exists();
        if !holds_log() && !is_moving(path) {
            refuse_foreign(path)?;
        }
        let lock = File::options().read(true).write(true).create(true).truncate(false).open(path.join("lock"));
        let mut lock = lock.map_err(failed("opening the lock file"))?;
        if rustix::fs::flock(&lock, FlockOperation::NonBlockingLockExclusive).is_err() {
            let mut pid = String::new();
            let known = lock.read_to_string(&mut pid).is_ok() && !pid.trim().is_empty();
            let holder = if known { format!("process {}", pid.trim()) } else { "another process".to_owned() };
            return Err(LogError::Locked { path: path.to_owned(), holder });
        }
        // The PID is informational, for operators and for the error above. On a full disk the file stays empty.
        let _ = lock.set_len(0).and_then(|()| write!(lock, "{}", std::process::id()));
        let moved = is_moving(path).then(|| finish_move(path)).transpose();
        let moved = moved.map_err(failed("moving a removed replica's data aside"))?;
        // Check after locking, because another process may have formatted a log here in the meantime.
        Ok(Directory { _lock: lock, is_fresh: !holds_log(), moved })
    }
}

/// Returns whether a process may be using a data directory.
pub(crate) fn is_locked(path: &Path) -> bool {
    File::open(path.join("lock"))
        .map_or(true, |lock| rustix::fs::flock(&lock, FlockOperation::NonBlockingLockShared).is_err())
}

/// Moves all data into a new subdirectory and returns that, because the data directory itself may be a mount point. A move that is
/// interrupted by a crash is completed at the next start.
///
/// # Errors
///
/// Fails if the directory is locked or a file cannot be renamed.
pub(crate) fn move_aside(path: &Path) -> Result<PathBuf, LogError> {
    let mut directory = Directory::open(path)?;
    let begin =
        || super::Reserve::of(path).if_needed(|| std::fs::create_dir(path.join(MOVING))).and(sync_directory(path));
    let moved = directory.moved.take().map_or_else(|| begin().and_then(|()| finish_move(path)), Ok);
    moved.map_err(io(path, "moving a removed replica's data aside"))
}

/// Returns whether a crash interrupted [`move_aside`]. The remaining files must not be used.
pub(super) fn is_moving(path: &Path) -> bool {
    path.join(MOVING).exists()
}

fn finish_move(path: &Path) -> std::io::Result<PathBuf> {
    let moving = path.join(MOVING);
    for entry in std::fs::read_dir(path)?.collect::<Result<Vec<_>, _>>()? {
        let name = entry.file_name();
        if !STAYING.iter().any(|staying| name == *staying) && !name.to_string_lossy().starts_with(REMOVED) {
            std::fs::rename(entry.path(), moving.join(name))?;
        }
    }
    sync_directory(&moving)?;
    sync_directory(path)?;
    let target = path.join(format!("{REMOVED}{}", jiff::Timestamp::now().strftime("%Y%m%dT%H%M%S%.3fZ")));
    std::fs::rename(moving, &target)?;
    tracing::warn!(
        directory = %target.display(),
        hint = "delete that directory once you no longer need it",
        "moved this replica's data aside to join as a new replica"
    );
    sync_directory(path).map(|()| target)
}

/// Rejects a directory without a log unless it contains only leftovers of an interrupted first start.
fn refuse_foreign(path: &Path) -> Result<(), LogError> {
    const OURS: &[&str] = &[
        "lock",
        "acknowledged",
        "applying",
        "applying.new",
        "databases",
        "databases.checking",
        "blobs",
        "rejoin",
        "rejoin.new",
        "seeds",
        "reserve",
        "sqlite",
        "sqlite.tmp",
        "lost+found",
    ];
    let failed = &io(path, "listing the directory");
    for entry in std::fs::read_dir(path).map_err(failed)? {
        let name = entry.map_err(failed)?.file_name().to_string_lossy().into_owned();
        let temporary = name.starts_with(super::store::TEMPORARY) || name == format!("{}-sums", super::store::FILE);
        if !OURS.contains(&name.as_str()) && !temporary && !name.starts_with(REMOVED) {
            return Err(LogError::NotOurs { path: path.to_owned(), entry: name });
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn interrupted_move_is_completed_and_keeps_every_file() {
        for moved_first in [super::super::store::FILE, "acknowledged"] {
            let directory = tempfile::tempdir().unwrap();
            let path = directory.path();
            let files = [super::super::store::FILE, "acknowledged", "removed"];
            files.iter().for_each(|name| std::fs::write(path.join(name), name).unwrap());
            std::fs::create_dir(path.join(MOVING)).unwrap();
            std::fs::rename(path.join(moved_first), path.join(MOVING).join(moved_first)).unwrap();

            assert_eq!(super::super::membership_of(path).unwrap(), None);
            assert!(Directory::open(path).unwrap().is_fresh);
            let mut entries = std::fs::read_dir(path).unwrap().map(|entry| entry.unwrap().path());
            let kept = entries.find(|entry| entry.is_dir()).unwrap();
            assert!(!is_moving(path));
            files.iter().for_each(|name| assert_eq!(std::fs::read_to_string(kept.join(name)).unwrap(), *name));
            assert!(Directory::open(path).unwrap().is_fresh);
        }
    }
}
