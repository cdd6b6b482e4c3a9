//! `DATA/log-corrupt` exists once the log was found to be corrupt, and holds the reason. A start does not read the whole log, so
//! without this file the replica would vote again until it next reads the corrupt page.

use std::io::Write as _;
use std::path::Path;

use d3b_engine::checksum;

use super::{LogError, io};
use crate::storage::disk::{if_exists, remove_file, sync_directory};

const FILE: &str = "log-corrupt";

/// Fails if the log in a data directory was ever found to be corrupt.
pub(crate) fn check_marker(directory: &Path) -> Result<(), LogError> {
    // Other errors concern the directory, and are reported when it is opened.
    match if_exists(std::fs::read(directory.join(FILE))) {
        Ok(Some(reason)) => Err(LogError::Corrupt { problem: String::from_utf8_lossy(&reason).trim_end().to_owned() }),
        Ok(None) | Err(_) => Ok(()),
    }
}

/// Fails if a connection has found a checksum mismatch in the log since the last call, and records that permanently.
pub(crate) fn check_reports(directory: &Path) -> Result<(), LogError> {
    match checksum::take_corrupt(directory).pop() {
        Some(found) => Err(record(directory, found.problem)),
        None => Ok(()),
    }
}

/// Records a corrupt log permanently, and returns the error with which the replica stops.
pub(crate) fn record(directory: &Path, problem: String) -> LogError {
    let written = std::fs::File::create(directory.join(FILE)).and_then(|mut file| {
        writeln!(file, "{problem}")?;
        file.sync_all()?;
        sync_directory(directory)
    });
    if let Err(error) = written {
        tracing::error!(%error, "cannot create {FILE}; do not start this replica again");
    }
    LogError::Corrupt { problem }
}

pub(super) fn remove_marker(directory: &Path) -> Result<(), LogError> {
    remove_file(&directory.join(FILE)).map_err(io(directory, "removing the corruption marker"))
}
