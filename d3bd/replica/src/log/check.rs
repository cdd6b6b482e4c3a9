//! Checks that the file still holds what was written: reads from the disk, never from memory.

use d3b::{DiskId, ReplicaId, Slot};
use d3b_paxos::types::Ballot;
use rusqlite::{Connection, ErrorCode, params};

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
    Damaged {
        /// The first such slot.
        slot: Slot,
        problem: String,
    },
    /// The file cannot be read now; this says nothing about its records.
    Unread(String),
}

/// Checks the records `from..=upto` until `bytes_max` bytes were read.
pub(super) fn check(connection: &Connection, disk: DiskId, from: Slot, upto: Slot, bytes_max: u64) -> LogCheck {
    let (mut last, mut bytes) = (from.previous(), 0);
    match walk(connection, disk, upto, bytes_max, &mut last, &mut bytes) {
        Ok(None) => LogCheck::Sound { last, bytes },
        Ok(Some(problem)) => LogCheck::Damaged { slot: last.next(), problem },
        Err(error) => match error.sqlite_error_code() {
            Some(ErrorCode::DatabaseCorrupt | ErrorCode::NotADatabase) => {
                LogCheck::Damaged { slot: last.next(), problem: error.to_string() }
            }
            _ => LogCheck::Unread(error.to_string()),
        },
    }
}

/// Checks the records after `last`, and moves `last` forward with each sound one. Returns what is wrong with the next
/// one.
fn walk(
    connection: &Connection,
    disk: DiskId,
    upto: Slot,
    bytes_max: u64,
    last: &mut Slot,
    bytes: &mut u64,
) -> rusqlite::Result<Option<String>> {
    let mut select = connection.prepare_cached(
        "SELECT slot, round, replica, entry, checksum FROM records WHERE slot BETWEEN ? AND ? ORDER BY slot",
    )?;
    let mut rows = select.query(params![store::slot_to_sql(last.next()), store::slot_to_sql(upto)])?;
    while let Some(row) = rows.next()? {
        let slot = store::slot_from_sql(row.get(0)?);
        if slot != last.next() {
            return Ok(Some("the record is missing".to_owned()));
        }
        let round: i64 = row.get(1)?;
        let ballot = Ballot { round: round.cast_unsigned(), replica: ReplicaId(row.get(2)?) };
        let entry = row.get_ref(3)?.as_bytes().unwrap_or_default();
        let checksum: i64 = row.get(4)?;
        if store::checksum(disk, slot, ballot, entry) != checksum.cast_unsigned() {
            return Ok(Some("the checksum is wrong".to_owned()));
        }
        *last = slot;
        *bytes += entry.len() as u64;
        if *bytes >= bytes_max {
            return Ok(None);
        }
    }
    // A record that is missing at the end of the range leaves no gap between rows.
    let end = store::last(connection).unwrap_or(Slot::ZERO).min(upto);
    Ok((*last < end).then(|| "the record is missing".to_owned()))
}
