//! Reads the changes of rows that a database keeps, see [`crate::database::changes`].

use d3b::{Code, DatabaseName, Rejection, Slot};
use d3b_sqlite::error::OperationError;
use d3b_sqlite::reservation::Reservation;
use rusqlite::Row;

use super::connection::ReadConnection;
use super::{CancelToken, Readers};
use crate::database::changed_rows::Changes;

/// A part of the changes that a database keeps.
#[derive(Debug, Default)]
pub struct ChangesPage {
    /// In the order of slots.
    pub entries: Vec<ChangedEntry>,
    /// The next page begins at this slot.
    pub next: Slot,
    /// The memory of `entries`.
    pub memory: Reservation,
}

/// What one entry has changed.
#[derive(Debug, Clone, PartialEq)]
pub struct ChangedEntry {
    pub slot: Slot,
    /// Log time, in milliseconds since 1970.
    pub time_ms: u64,
    /// The account that sent the write.
    pub account: Option<String>,
    pub changes: Changes,
}

impl Readers {
    /// The changes of a database from a slot on. A page ends once it takes about `bytes_max` bytes of memory.
    ///
    /// # Errors
    /// `db-not-found`; `precondition` if the database does not keep its changes; `slot-compacted` if it does not keep those
    /// at this slot any more; `overloaded` if the client's reads hold too much memory.
    pub fn changes(
        &self,
        db: &DatabaseName,
        from: Slot,
        bytes_max: usize,
        token: &CancelToken,
    ) -> Result<ChangesPage, Rejection> {
        let applied = self.progress().committed(db);
        let id = self.existing(db)?;
        self.on_database(id, token.deadline(), |connection| {
            connection.snapshot(|connection| {
                let applied = connection.state()?.0.max(applied);
                check(connection, db, from, applied)?;
                read(connection, from, applied, bytes_max, token.reservation())
            })
        })
    }
}

pub(super) fn check(
    connection: &ReadConnection,
    db: &DatabaseName,
    from: Slot,
    applied: Slot,
) -> Result<(), OperationError> {
    let mut first = connection.own("/*d3b*/SELECT min(slot) FROM sqlite_d3b_changes")?;
    let begins: Option<u64> = first.query_row([], |row| row.get(0))?;
    match begins {
        None => Err(Rejection::new(Code::Precondition, format!("the database {db} does not keep its changes"))
            .with_hint(format!("d3bctl watch --keep {db} begins that, or PUT /v1/db/{}/changes", db.in_path()))
            .into()),
        Some(begins) if from.0 <= begins => {
            let detail = format!("the database {db} keeps its changes only from slot {} on", begins + 1);
            let hint = format!("read the tables as they are now, and go on from slot {}", applied.next());
            Err(Rejection::new(Code::SlotCompacted, detail).with_hint(hint).into())
        }
        Some(_) => Ok(()),
    }
}

pub(super) fn read(
    connection: &ReadConnection,
    from: Slot,
    applied: Slot,
    bytes_max: usize,
    memory: Reservation,
) -> Result<ChangesPage, OperationError> {
    let sql = "/*d3b*/SELECT slot, time_ms, account, changes FROM sqlite_d3b_changes WHERE slot >= ? ORDER BY slot";
    let mut statement = connection.own(sql)?;
    let mut rows = statement.query([from.0])?;
    let mut page = ChangesPage { entries: Vec::new(), next: from.max(applied.next()), memory };
    while let Some(row) = rows.next()? {
        let entry = entry(row, &mut page.memory)?;
        let next = entry.slot.next();
        page.entries.push(entry);
        if page.memory.bytes() >= bytes_max {
            page.next = next;
            break;
        }
    }
    Ok(page)
}

fn entry(row: &Row<'_>, memory: &mut Reservation) -> Result<ChangedEntry, OperationError> {
    let changes = Changes::decode(row.get_ref(3)?.as_blob().map_err(rusqlite::Error::from)?, memory)?;
    Ok(ChangedEntry { slot: Slot(row.get(0)?), time_ms: row.get(1)?, account: row.get(2)?, changes })
}
