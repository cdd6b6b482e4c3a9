//! Verifies the log file, bypassing the in-memory cache.

use d3b::Slot;
use rusqlite::ErrorCode;

use super::store::{MISSING, Store};
use super::{LogError, sqlite};

/// Number of bytes to verify per read.
const READ_BYTES: u64 = 1 << 20;

/// Verifies some of the records `next..=upto`, and advances `next` past the intact ones. Returns their size in bytes,
/// and what is wrong with the record that follows them, if anything.
pub(super) fn check(store: &Store, next: &mut Slot, upto: Slot) -> Result<(u64, Option<String>), LogError> {
    let mut bytes = 0;
    let invalid = store.walk(*next..=upto, |slot, _, entry| {
        debug_assert_eq!(slot, *next, "the walk stops at a gap");
        *next = slot.next();
        bytes += entry.len() as u64;
        bytes < READ_BYTES
    });
    let problem = match invalid {
        // A record missing from the end of the range leaves no gap between rows.
        Ok(None) if bytes < READ_BYTES && *next <= store.last().unwrap_or(Slot::ZERO).min(upto) => {
            Some(MISSING.to_owned())
        }
        Ok(invalid) => invalid.map(|(_, reason)| reason.to_owned()),
        Err(error) if d3b_engine::is_checksum_mismatch(&error) => Some("page checksum mismatch".to_owned()),
        Err(error) => match error.sqlite_error_code() {
            Some(ErrorCode::DatabaseCorrupt | ErrorCode::NotADatabase) => Some(error.to_string()),
            _ => return Err(sqlite("verifying the log")(error)),
        },
    };
    Ok((bytes, problem))
}
