//! Locks the data directory for the life of the process, and checks that it belongs to d3b.

use std::fs::{File, OpenOptions};
use std::io::{Read as _, Write as _};
use std::path::Path;

use rustix::fs::FlockOperation;

use super::{LogError, io};

/// A data directory that this process has locked.
#[derive(Debug)]
pub(super) struct Directory {
    /// The kernel releases the lock when this file is closed, even if the process is killed.
    _lock: File,
    fresh: bool,
}

impl Directory {
    /// Locks a directory that is empty or holds a d3b log.
    pub(super) fn open(path: &Path) -> Result<Directory, LogError> {
        let failed = |doing| io(path, doing);
        std::fs::create_dir_all(path).map_err(failed("creating the directory"))?;
        let holds_log = || path.join(super::store::FILE).exists();
        if !holds_log() {
            refuse_foreign(path)?;
        }
        let mut lock = OpenOptions::new()
            .read(true)
            .write(true)
            .create(true)
            .truncate(false)
            .open(path.join("lock"))
            .map_err(failed("opening the lock file"))?;
        if rustix::fs::flock(&lock, FlockOperation::NonBlockingLockExclusive).is_err() {
            let mut pid = String::new();
            let known = lock.read_to_string(&mut pid).is_ok() && !pid.trim().is_empty();
            let holder = if known { format!("process {}", pid.trim()) } else { "another process".to_owned() };
            return Err(LogError::Locked { path: path.to_owned(), holder });
        }
        // The PID is informational, for operators and for the error above. On a full disk the file stays empty.
        let _ = lock.set_len(0).and_then(|()| write!(lock, "{}", std::process::id()));
        // Check after locking, because another process may have formatted a log here in the meantime.
        Ok(Directory { _lock: lock, fresh: !holds_log() })
    }

    pub(super) fn is_fresh(&self) -> bool {
        self.fresh
    }
}

/// Rejects a directory without a log unless it contains only leftovers of an interrupted first start.
fn refuse_foreign(path: &Path) -> Result<(), LogError> {
    const OURS: &[&str] = &[
        "lock",
        "answered",
        "applying",
        "applying.new",
        "databases",
        "blobs",
        "spare",
        "sqlite",
        "sqlite.tmp",
        "lost+found",
    ];
    let failed = &io(path, "listing the directory");
    for entry in std::fs::read_dir(path).map_err(failed)? {
        let name = entry.map_err(failed)?.file_name().to_string_lossy().into_owned();
        let temporary = name.starts_with(super::store::TEMPORARY) || name == format!("{}-sums", super::store::FILE);
        if !OURS.contains(&name.as_str()) && !temporary {
            return Err(LogError::NotOurs { path: path.to_owned(), entry: name });
        }
    }
    Ok(())
}
