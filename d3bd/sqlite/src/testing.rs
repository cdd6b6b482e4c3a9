//! Test hooks: lowered limits and injected disk failures.

use std::cell::Cell;
use std::os::unix::ffi::OsStrExt as _;
use std::path::{Path, PathBuf};
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, Ordering};

pub(crate) static LOW_LIMITS: AtomicBool = AtomicBool::new(cfg!(test));

/// Lowers the limits for the whole process.
pub fn lower_limits() {
    LOW_LIMITS.store(true, Ordering::Relaxed);
}

thread_local! {
    /// Number of writes that will still succeed on this thread; `None` for unlimited.
    static WRITES_LEFT: Cell<Option<u64>> = const { Cell::new(None) };
    /// Whether the next sync on this thread fails.
    pub(crate) static FAILS_NEXT_SYNC: Cell<bool> = const { Cell::new(false) };
}

/// Makes the next sync on this thread fail. Later ones succeed.
pub fn fail_next_sync() {
    FAILS_NEXT_SYNC.set(true);
}

/// Makes all writes on this thread fail after the given number of further writes. The files then look as if the process
/// had been killed at that point.
pub fn fail_writes_after(writes: Option<u64>) {
    WRITES_LEFT.set(writes);
}

pub(crate) fn write_fails() -> bool {
    WRITES_LEFT.replace(WRITES_LEFT.get().map(|left| left.saturating_sub(1))) == Some(0)
}

static FULL: Mutex<Vec<PathBuf>> = Mutex::new(Vec::new());

/// Simulates a full disk for one database and its WAL until dropped.
pub struct FullDisk(PathBuf);

impl FullDisk {
    pub fn of(database: PathBuf) -> FullDisk {
        FULL.lock().expect("the lock is not poisoned").push(database.clone());
        FullDisk(database)
    }
}

impl Drop for FullDisk {
    fn drop(&mut self) {
        FULL.lock().expect("the lock is not poisoned").retain(|path| *path != self.0);
    }
}

pub(crate) fn is_full(path: &Path) -> bool {
    let has_prefix = |full: &PathBuf| path.as_os_str().as_bytes().starts_with(full.as_os_str().as_bytes());
    FULL.lock().expect("the lock is not poisoned").iter().any(has_prefix)
}
