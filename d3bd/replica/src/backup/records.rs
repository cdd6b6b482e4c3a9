//! Encoding of log records in an archive.

use d3b::entry::RecordedState;
use d3b_backup::archive::{LOG_BYTES_MAX, LOG_VERSION as VERSION};
use d3b_paxos::types::Record;

/// A record, with the state that it produced if that is known.
pub(super) type ArchivedRecord = (Record, Option<RecordedState>);

/// Encodes a range of the log.
pub(super) fn encode(records: &[ArchivedRecord]) -> Vec<u8> {
    postcard::serialize_with_flavor(records, vec![VERSION]).expect("serialization cannot fail")
}

/// Decodes the log range `first..=last` from untrusted bytes. If `is_sparse`, slots may be missing.
///
/// # Errors
///
/// Fails if the bytes are malformed or do not contain exactly those slots.
pub(super) fn decode(bytes: &[u8], first: u64, last: u64, is_sparse: bool) -> Result<Vec<ArchivedRecord>, String> {
    if bytes.len() as u64 > LOG_BYTES_MAX {
        return Err(format!("log slots {first} to {last} are too large ({} bytes)", bytes.len()));
    }
    let records = match bytes.split_first() {
        Some((&VERSION, body)) => postcard::from_bytes::<Vec<ArchivedRecord>>(body)
            .map_err(|error| d3b::EncodingError::from(error).to_string())?,
        Some((version, _)) => return Err(format!("unsupported log version {version} (expected {VERSION})")),
        None => return Err("a log part is empty".to_owned()),
    };
    if is_sparse || records.iter().map(|(record, _)| record.slot.0).eq(first..=last) {
        Ok(records)
    } else {
        Err(format!("log slots {first} to {last} are incomplete"))
    }
}
