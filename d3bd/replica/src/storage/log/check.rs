//! Verifies the log file, bypassing the in-memory cache.

use d3b::{DiskId, Slot};
use rusqlite::{Connection, ErrorCode};

use super::store;

/// The result of verifying a range of the log.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum LogCheck {
    /// Every record up to `last` is intact. The check stops early at `upto` or at the end of the log.
    Intact {
        /// The last slot checked, or the slot before the range if there was none.
        last: Slot,
        /// Number of entry bytes read.
        bytes: u64,
    },
    /// A record is missing or corrupt.
    Corrupt {
        /// The first such slot.
        slot: Slot,
        reason: String,
    },
    /// The file could not be read. This does not imply corruption.
    Unread(String),
}

/// Verifies the records `from..=upto`, stopping after `bytes_max` bytes.
pub(super) fn check(connection: &Connection, disk: DiskId, from: Slot, upto: Slot, bytes_max: u64) -> LogCheck {
    let mut last = from.previous();
    let mut bytes = 0;
    let invalid = store::walk(connection, disk, from..=upto, |slot, _, entry| {
        last = slot;
        bytes += entry.len() as u64;
        bytes < bytes_max
    });
    match invalid {
        // A record missing from the end of the range leaves no gap between rows.
        Ok(None) if bytes < bytes_max && last < store::last(connection).unwrap_or(Slot::ZERO).min(upto) => {
            LogCheck::Corrupt { slot: last.next(), reason: store::MISSING.to_owned() }
        }
        Ok(None) => LogCheck::Intact { last, bytes },
        Ok(Some((slot, reason))) => LogCheck::Corrupt { slot, reason: reason.to_owned() },
        Err(error) if d3b_engine::is_checksum_mismatch(&error) => {
            LogCheck::Corrupt { slot: last.next(), reason: "page checksum mismatch".to_owned() }
        }
        Err(error) => match error.sqlite_error_code() {
            Some(ErrorCode::DatabaseCorrupt | ErrorCode::NotADatabase) => {
                LogCheck::Corrupt { slot: last.next(), reason: error.to_string() }
            }
            _ => LogCheck::Unread(error.to_string()),
        },
    }
}
