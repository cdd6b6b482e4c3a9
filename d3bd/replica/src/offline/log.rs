//! Prints the log stored in a data directory. Works whether or not the replica is running.

use std::io::Write;
use std::path::Path;

use d3b::Slot;
use d3b_paxos::{Storage, StorageError};

use crate::services::request::describe;
use crate::storage::log::{self, LogError};

/// Number of bytes of records to read at a time.
const READ_BYTES: usize = 4 << 20;

/// An error from [`print_log`].
#[derive(Debug, thiserror::Error)]
pub enum OfflineError {
    #[error("cannot open the log in this data directory: {0}")]
    Open(#[from] LogError),
    #[error("cannot read the log")]
    Read(#[from] StorageError),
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
    let mut next = Slot(from.max(1));
    let mut left = limit;
    while left > 0 {
        let records = log.read(next, Slot(u64::MAX), READ_BYTES)?;
        let Some(last) = records.last().map(|record| record.slot) else { break };
        for record in records.iter().take(usize::try_from(left).unwrap_or(usize::MAX)) {
            serde_json::to_writer(&mut *out, &describe::describe_record(record)).map_err(std::io::Error::from)?;
            out.write_all(b"\n")?;
        }
        left = left.saturating_sub(records.len() as u64);
        next = last.next();
    }
    Ok(())
}
