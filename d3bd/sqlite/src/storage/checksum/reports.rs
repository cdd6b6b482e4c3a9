//! Collects the corruption detected by any connection in this process, so that the file's owner is notified even if
//! SQLite or the caller ignores the error.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Mutex;

use d3b::lock;

use crate::wal::{FileIdentity, identity};

/// Reports beyond this limit are dropped. The next read of the page repeats them.
const REPORTS_MAX: usize = 1_024;

static REPORTS: Mutex<BTreeMap<FileIdentity, Corruption>> = Mutex::new(BTreeMap::new());

/// A corrupt database file.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Corruption {
    pub path: PathBuf,
    pub reason: String,
}

pub(super) fn report(file: FileIdentity, corruption: Corruption) {
    let mut reports = lock(&REPORTS);
    if reports.len() < REPORTS_MAX {
        reports.entry(file).or_insert(corruption);
    }
}

/// Undoes [`take_corrupt`] for one report.
pub fn report_again(corruption: Corruption) {
    if let Some(file) = identity(&corruption.path) {
        report(file, corruption);
    }
}

/// Takes the first report for each file in `directory` since the last call. Makes no system call if there are no reports.
pub fn take_corrupt(directory: &Path) -> Vec<Corruption> {
    let mut reports = lock(&REPORTS);
    // A file may have been deleted or repaired since.
    reports.retain(|file, corruption| identity(&corruption.path) == Some(*file));
    let wanted = reports.extract_if(.., |_, it| it.path.parent().and_then(identity) == identity(directory));
    wanted.map(|(_, corruption)| corruption).collect()
}
