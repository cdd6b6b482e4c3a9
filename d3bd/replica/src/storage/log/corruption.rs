//! The `DATA/log-corrupt` marker, which records that the log is corrupt and why. Startup does not read the whole log,
//! so without it a restarted replica would vote until it next read the corrupt page.

use std::path::Path;

use d3b::fs::sync_directory;
use d3b_engine::checksum;

use super::{LogError, io};
use crate::storage::disk::{remove_file, write_synced};

const FILE: &str = "log-corrupt";

/// Fails if the log in `directory` has ever been found corrupt.
pub(crate) fn check_marker(directory: &Path) -> Result<(), LogError> {
    // Other errors concern the directory and are reported when it is opened.
    match std::fs::read(directory.join(FILE)) {
        Ok(reason) => Err(LogError::Corrupt { reason: String::from_utf8_lossy(&reason).trim_end().to_owned() }),
        Err(_) => Ok(()),
    }
}

/// Fails, and writes the marker, if a connection has detected a checksum mismatch in the log since the last call.
pub(crate) fn check_reports(directory: &Path) -> Result<(), LogError> {
    match checksum::take_corrupt(directory).pop() {
        Some(found) => Err(record(directory, found.reason)),
        None => Ok(()),
    }
}

/// Writes the marker and returns the error that stops the replica.
pub(crate) fn record(directory: &Path, reason: String) -> LogError {
    let written = write_synced(&directory.join(FILE), format!("{reason}\n").as_bytes());
    if let Err(error) = written.and_then(|()| sync_directory(directory)) {
        tracing::error!(%error, "cannot create {FILE}; do not start this replica again");
    }
    LogError::Corrupt { reason }
}

pub(super) fn remove_marker(directory: &Path) -> Result<(), LogError> {
    remove_file(&directory.join(FILE)).map_err(io(directory, "removing the corruption marker"))
}
