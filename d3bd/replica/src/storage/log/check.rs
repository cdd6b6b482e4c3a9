//! Checks that the file still holds what was written: reads from the disk, never from memory.

use d3b::{DiskId, Slot};
use rusqlite::{Connection, ErrorCode};

use super::store;

/// The result of checking a part of the log's file.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum LogCheck {
    /// Every record up to `last` is what was written. The check ends early if `upto` or the end of the log is reached.
    Sound {
        /// The last slot that was checked; the slot before the first one if there was none.
        last: Slot,
        /// How many bytes of entries were read.
        bytes: u64,
    },
    /// A record is missing, or is not what was written.
    Corrupt {
        /// The first such slot.
        slot: Slot,
        problem: String,
    },
    /// The file cannot be read now; this says nothing about its records.
    Unread(String),
}

/// Checks the records `from..=upto` until `bytes_max` bytes were read.
pub(super) fn check(connection: &Connection, disk: DiskId, from: Slot, upto: Slot, bytes_max: u64) -> LogCheck {
    let mut last = from.previous();
    let mut bytes = 0;
    let damage = store::walk(connection, disk, from..=upto, |slot, _, entry| {
        last = slot;
        bytes += entry.len() as u64;
        bytes < bytes_max
    });
    match damage {
        // A record that is missing at the end of the range leaves no gap between rows.
        Ok(None) if bytes < bytes_max && last < store::last(connection).unwrap_or(Slot::ZERO).min(upto) => {
            LogCheck::Corrupt { slot: last.next(), problem: store::MISSING.to_owned() }
        }
        Ok(None) => LogCheck::Sound { last, bytes },
        Ok(Some((slot, problem))) => LogCheck::Corrupt { slot, problem: problem.to_owned() },
        Err(error) if d3b_engine::is_checksum_mismatch(&error) => {
            LogCheck::Corrupt { slot: last.next(), problem: "page checksum mismatch".to_owned() }
        }
        Err(error) => match error.sqlite_error_code() {
            Some(ErrorCode::DatabaseCorrupt | ErrorCode::NotADatabase) => {
                LogCheck::Corrupt { slot: last.next(), problem: error.to_string() }
            }
            _ => LogCheck::Unread(error.to_string()),
        },
    }
}
