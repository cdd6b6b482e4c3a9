//! Parked entries: a copy of the log records that slow or failing databases have not applied yet.
//!
//! Such a database holds back the durable mark. Once its entries are parked, every entry up to a later slot is either durable
//! or in the catalogue, so the log can be compacted up to there, and snapshots and backups start there. To the rest of the
//! replica a parked entry is a deferred one: it counts as applied, and a read of its database waits for it.
//!
//! Recovery still starts at the durable mark. It queues the parked entries as it would queue the log, and skips the slots between
//! them. The rows are local to a replica, and their size is bounded by that of the queues.

use std::collections::BTreeSet;

use d3b::{BlobReference, Slot};
use rusqlite::{Connection, params};
use serde::de::DeserializeOwned;

use crate::database::rows::{decode, encode};
use crate::database::{Database, InternalSql};

/// An entry to park.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ParkedEntry {
    /// The log record, encoded with postcard.
    pub record: Vec<u8>,
    /// The files that it references. Media scans and backups take them for files of the catalogue.
    pub blobs: Vec<BlobReference>,
}

/// The slots in `sqlite_d3b_parked`.
#[derive(Debug, Default)]
pub(crate) struct Parked {
    /// Every entry up to this slot is durable, or one of `slots`. The durable mark may be higher.
    pub upto: Slot,
    pub slots: BTreeSet<Slot>,
}

pub(crate) fn load(catalogue: &Database) -> rusqlite::Result<Parked> {
    let upto = Slot(catalogue.value("/*d3b*/SELECT parked FROM sqlite_d3b_checkpoint", [])?);
    let slots = catalogue.list("/*d3b*/SELECT slot FROM sqlite_d3b_parked", [], |row| row.get(0).map(Slot))?;
    Ok(Parked { upto, slots: slots.into_iter().collect() })
}

/// Returns the parked entries that the cluster has voided. Their configurations may be missing from a backup.
pub(crate) fn voided(catalogue: &Database) -> rusqlite::Result<BTreeSet<Slot>> {
    let slots = catalogue.list("/*d3b*/SELECT slot FROM sqlite_d3b_voided", [], |row| row.get(0).map(Slot))?;
    Ok(slots.into_iter().collect())
}

/// Marks parked entries as voided, in the open transaction.
pub(crate) fn set_voided(catalogue: &Database, slots: &[Slot]) -> rusqlite::Result<()> {
    let mut insert = catalogue.own("/*d3b*/INSERT OR IGNORE INTO sqlite_d3b_voided(slot) VALUES(?)")?;
    slots.iter().try_for_each(|slot| insert.execute([slot.0]).map(drop))
}

pub(crate) fn first(catalogue: &impl InternalSql) -> rusqlite::Result<Option<Slot>> {
    catalogue.find("/*d3b*/SELECT slot FROM sqlite_d3b_parked ORDER BY slot", [], |row| row.get(0).map(Slot))
}

pub(crate) fn record<T: DeserializeOwned>(catalogue: &impl InternalSql, slot: Slot) -> rusqlite::Result<T> {
    let mut select = catalogue.own("/*d3b*/SELECT record FROM sqlite_d3b_parked WHERE slot = ?")?;
    select.query_row([slot.0], |row| decode(row, 0))
}

/// Adds entries and raises [`Parked::upto`], in the open transaction.
pub(crate) fn add(catalogue: &Database, entries: &[(Slot, ParkedEntry)], upto: Slot) -> rusqlite::Result<()> {
    let mut insert = catalogue.own("/*d3b*/INSERT INTO sqlite_d3b_parked(slot, blobs, record) VALUES(?, ?, ?)")?;
    for (slot, entry) in entries {
        insert.execute(params![slot.0, encode(&entry.blobs), entry.record])?;
    }
    catalogue.own(SET_UPTO)?.execute([upto.0]).map(drop)
}

const SET_UPTO: &str = "/*d3b*/UPDATE sqlite_d3b_checkpoint SET parked = ?";

/// Returns how many of `slots` it takes for their records to reach `bytes`, or all of them.
pub(crate) fn count_up_to(catalogue: &Database, slots: &[Slot], bytes: usize) -> rusqlite::Result<usize> {
    let mut total = 0;
    for (count, slot) in slots.iter().enumerate() {
        if total >= bytes {
            return Ok(count);
        }
        total +=
            catalogue.value::<usize>("/*d3b*/SELECT length(record) FROM sqlite_d3b_parked WHERE slot = ?", [slot.0])?;
    }
    Ok(slots.len())
}

/// Removes entries, in the open transaction. Their pages are overwritten, because they contain users' values.
pub(crate) fn remove(catalogue: &Connection, slots: &[Slot]) -> rusqlite::Result<()> {
    if slots.is_empty() {
        return Ok(());
    }
    let mut delete = catalogue.own("/*d3b*/DELETE FROM sqlite_d3b_parked WHERE slot = ?")?;
    catalogue.execute_batch("PRAGMA secure_delete=ON")?;
    let removed = slots.iter().try_for_each(|slot| delete.execute([slot.0]).map(drop));
    removed.and(catalogue.execute_batch("PRAGMA secure_delete=FAST"))?;
    let sql = "/*d3b*/DELETE FROM sqlite_d3b_voided WHERE slot NOT IN (SELECT slot FROM sqlite_d3b_parked)";
    catalogue.own(sql)?.execute([]).map(drop)
}

/// Lowers [`Parked::upto`] in a copy of the catalogue. Its user has the log after that slot.
pub(crate) fn truncate(copy: &Connection, upto: Slot) -> rusqlite::Result<()> {
    let sql = "/*d3b*/SELECT slot FROM sqlite_d3b_parked WHERE slot > ?";
    remove(copy, &copy.list(sql, [upto.0], |row| row.get(0).map(Slot))?)?;
    copy.execute(SET_UPTO, [upto.0]).map(drop)
}

/// Returns the files that the parked entries reference.
pub(crate) fn blobs(catalogue: &Connection) -> rusqlite::Result<Vec<BlobReference>> {
    let sql = "/*d3b*/SELECT blobs FROM sqlite_d3b_parked";
    Ok(catalogue.list(sql, [], |row| decode::<Vec<BlobReference>>(row, 0))?.concat())
}
