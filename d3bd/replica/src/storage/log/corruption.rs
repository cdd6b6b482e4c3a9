//! The `DATA/log-corrupt` marker, which records that the log is corrupt and why. Startup does not read the whole log,
//! so without it a restarted replica would vote until it next read the corrupt page.

use std::path::Path;

use d3b::Slot;
use d3b_engine::checksum;

use super::LogError;
use crate::storage::markers;

/// Fails if the log in `directory` has ever been found corrupt.
pub(crate) fn check_marker(directory: &Path) -> Result<(), LogError> {
    // Other errors concern the directory and are reported when it is opened.
    markers::LOG_CORRUPT.read(directory).ok().flatten().map_or(Ok(()), |reason| Err(LogError::Corrupt { reason }))
}

/// Fails, and writes the marker, if a connection has detected a checksum mismatch in the log since the last call.
pub(crate) fn check_reports(directory: &Path) -> Result<(), LogError> {
    match checksum::take_corrupt(directory).pop() {
        Some(found) => Err(record(directory, found.reason)),
        None => Ok(()),
    }
}

/// Fails if this replica has applied a slot that its log no longer had at startup.
pub(crate) fn check_truncation(directory: &Path, lost: Option<Slot>) -> Result<(), LogError> {
    let Some(slot) = lost else { return Ok(()) };
    Err(record(
        directory,
        format!("it ends before slot {slot}, which this replica has applied, so acknowledged entries are lost"),
    ))
}

/// Writes the marker and returns the error that stops the replica.
fn record(directory: &Path, reason: String) -> LogError {
    if let Err(error) = markers::LOG_CORRUPT.write(directory, &reason) {
        tracing::error!(%error, "cannot create log-corrupt; do not start this replica again");
    }
    LogError::Corrupt { reason }
}
