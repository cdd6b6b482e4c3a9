//! The encoding of log records in an archive.

use d3b_backup::archive::{LOG_BYTES_MAX, LOG_VERSION as VERSION};
use d3b_paxos::types::Record;

/// Encodes a range of the log.
pub(super) fn encode(records: &[Record]) -> Vec<u8> {
    postcard::to_extend(records, vec![VERSION]).expect("plain data can be written")
}

/// Decodes the range of the log from slot `first` to `last`. The bytes are not trusted.
///
/// # Errors
/// The bytes cannot be decoded, or are not exactly the records of these slots.
pub(super) fn decode(bytes: &[u8], first: u64, last: u64) -> Result<Vec<Record>, String> {
    if bytes.len() as u64 > LOG_BYTES_MAX {
        return Err(format!("the log's slots {first} to {last} have {} bytes", bytes.len()));
    }
    let records = match bytes.split_first() {
        Some((&VERSION, body)) => postcard::from_bytes::<Vec<Record>>(body).map_err(|error| error.to_string())?,
        Some((version, _)) => return Err(format!("its log has version {version}, and only {VERSION} is known")),
        None => return Err("a part of its log is empty".to_owned()),
    };
    if records.iter().map(|record| record.slot.0).eq(first..=last) {
        Ok(records)
    } else {
        Err(format!("the log's slots {first} to {last} are not complete"))
    }
}
