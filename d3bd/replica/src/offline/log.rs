//! Prints the log stored in a data directory. Works whether or not the replica is running.

use std::io::Write;
use std::path::Path;

use d3b::Slot;

use crate::services::request::describe;
use crate::storage::log::{self, LogError};

/// An error from [`print_log`].
#[derive(Debug, thiserror::Error)]
pub enum OfflineError {
    #[error("cannot open the log in this data directory: {0}")]
    Open(#[from] LogError),
    #[error("cannot read the log")]
    Read(#[source] LogError),
    #[error("cannot write the output")]
    Write(#[from] std::io::Error),
}

/// Writes up to `limit` entries, starting at slot `from`, as newline-delimited JSON.
///
/// # Errors
///
/// Fails if the log cannot be opened or read, or if writing to `out` fails.
pub fn print_log(data_dir: &Path, from: u64, limit: u64, out: &mut dyn Write) -> Result<(), OfflineError> {
    let log = log::open_offline(data_dir)?;
    for record in log.scan(Slot(from), Slot(u64::MAX)).take(usize::try_from(limit).unwrap_or(usize::MAX)) {
        let entry = describe::describe_record(&record.map_err(OfflineError::Read)?);
        serde_json::to_writer(&mut *out, &entry).map_err(std::io::Error::from)?;
        out.write_all(b"\n")?;
    }
    Ok(())
}
