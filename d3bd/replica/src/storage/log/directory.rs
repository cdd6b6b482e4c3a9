//! The lock on the data directory, held while the process lives, and the check that the directory is one of d3b.

use std::fs::{File, OpenOptions};
use std::io::{Read as _, Write as _};
use std::path::Path;

use rustix::fs::FlockOperation;

use super::{LogError, io};

/// A data directory that this process has locked.
#[derive(Debug)]
pub(super) struct Directory {
    /// The kernel releases the lock when this file is closed, also when the process is killed.
    _lock: File,
    fresh: bool,
}

impl Directory {
    /// Locks a directory that is empty or holds a d3b log.
    pub(super) fn open(path: &Path) -> Result<Directory, LogError> {
        let failed = |doing| io(path, doing);
        std::fs::create_dir_all(path).map_err(failed("making it"))?;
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
            .map_err(failed("opening its lock"))?;
        if rustix::fs::flock(&lock, FlockOperation::NonBlockingLockExclusive).is_err() {
            let mut pid = String::new();
            let known = lock.read_to_string(&mut pid).is_ok() && !pid.trim().is_empty();
            let holder = if known { format!("process {}", pid.trim()) } else { "another process".to_owned() };
            return Err(LogError::Locked { path: path.to_owned(), holder });
        }
        // Only for people who look into the file, and for the error above: the kernel holds the lock.
        // On a full disk it stays empty.
        let _ = lock.set_len(0).and_then(|()| write!(lock, "{}", std::process::id()));
        // Checked only after locking: before that, another process may have formatted a log here and ended.
        Ok(Directory { _lock: lock, fresh: !holds_log() })
    }

    pub(super) fn is_fresh(&self) -> bool {
        self.fresh
    }
}

/// Refuses a directory that has no log but other files than those that an interrupted first start leaves behind.
fn refuse_foreign(path: &Path) -> Result<(), LogError> {
    const OURS: &[&str] =
        &["lock", "answered", "applying", "applying.new", "databases", "blobs", "spare", "lost+found"];
    let failed = &io(path, "listing it");
    for entry in std::fs::read_dir(path).map_err(failed)? {
        let name = entry.map_err(failed)?.file_name().to_string_lossy().into_owned();
        let temporary = name.starts_with(super::store::TEMPORARY) || name == format!("{}-sums", super::store::FILE);
        if !OURS.contains(&name.as_str()) && !temporary {
            return Err(LogError::NotOurs { path: path.to_owned(), entry: name });
        }
    }
    Ok(())
}
