//! The `DATA/log-corrupt` marker, which records that the log is corrupt and why. Startup does not read the whole log,
//! so without it a restarted replica would vote until it next read the corrupt page.

use std::io::Write as _;
use std::path::Path;

use d3b_engine::checksum;

use super::{LogError, io};
use crate::storage::disk::{if_exists, remove_file, sync_directory};

const FILE: &str = "log-corrupt";

/// Fails if the log in `directory` has ever been found corrupt.
pub(crate) fn check_marker(directory: &Path) -> Result<(), LogError> {
    // Other errors concern the directory and are reported when it is opened.
    match if_exists(std::fs::read(directory.join(FILE))) {
        Ok(Some(reason)) => Err(LogError::Corrupt { reason: String::from_utf8_lossy(&reason).trim_end().to_owned() }),
        Ok(None) | Err(_) => Ok(()),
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
    let written = std::fs::File::create(directory.join(FILE)).and_then(|mut file| {
        writeln!(file, "{reason}")?;
        file.sync_all()?;
        sync_directory(directory)
    });
    if let Err(error) = written {
        tracing::error!(%error, "cannot create {FILE}; do not start this replica again");
    }
    LogError::Corrupt { reason }
}

pub(super) fn remove_marker(directory: &Path) -> Result<(), LogError> {
    remove_file(&directory.join(FILE)).map_err(io(directory, "removing the corruption marker"))
}
