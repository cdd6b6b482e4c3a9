//! Prints the log in a data directory. The replica may run or not.

use std::io::Write;
use std::path::Path;

use d3b::Slot;
use d3b_paxos::{Storage, StorageError};

use crate::api::log::describe;
use crate::storage::log::{self, LogError};

/// How many bytes of records are read at once.
const READ_BYTES: usize = 4 << 20;

/// Why the log could not be printed.
#[derive(Debug, thiserror::Error)]
pub enum OfflineError {
    #[error("the log of this data directory cannot be opened: {0}")]
    Open(#[from] LogError),
    #[error("the log cannot be read")]
    Read(#[from] StorageError),
    #[error("cannot write")]
    Write(#[from] std::io::Error),
}

/// Writes at most `limit` entries from slot `from` on as JSON, one per line.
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
