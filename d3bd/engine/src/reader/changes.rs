//! Reads a database's change feed, see [`crate::database::changes`].

use std::sync::Arc;

use d3b::position::{Position, PositionOffset};
use d3b::sink::SinkBacklog;
use d3b::{Code, DatabaseId, DatabaseName, Rejection, Slot};
use d3b_sqlite::error::OperationError;
use d3b_sqlite::reservation::Reservation;
use rusqlite::Row;

use super::pool::connection::ReadConnection;
use super::{CancelToken, CatalogueReader, CommitProgress};
use crate::catalogue::not_found;
use crate::database::InternalSql as _;
use crate::database::changes::changed_rows::Changes;

/// The distance between milestones, see [`milestone`].
const MILESTONE_BYTES: u64 = 256 << 10;

/// A page of the change feed.
#[derive(Debug, Default)]
pub struct ChangesPage {
    /// In slot order.
    pub entries: Vec<ChangedEntry>,
    /// The slot at which the next page starts.
    pub next: Slot,
    /// Memory reservation for `entries`.
    pub memory: Reservation,
}

/// The changes made by one entry.
#[derive(Debug, Clone, PartialEq)]
pub struct ChangedEntry {
    pub slot: Slot,
    /// The slot as clients see it.
    pub position: Position,
    /// Log time, in milliseconds since the Unix epoch.
    pub time_ms: u64,
    /// The account that sent the write.
    pub account: Option<String>,
    pub changes: Changes,
}

/// The next changes for a sink.
#[derive(Debug)]
pub struct SinkPage {
    /// Set if some undelivered changes are no longer retained: the slot after which the change feed is complete.
    pub gap: Option<Slot>,
    pub page: ChangesPage,
}

/// Reads change feeds, for subscribers and sinks.
pub struct ChangeFeeds {
    pub(crate) catalogue: Arc<CatalogueReader>,
    pub(crate) progress: Arc<CommitProgress>,
}

impl ChangeFeeds {
    /// Reads a page of the change feed, starting at slot `from`. The page ends once it uses about `bytes_max` bytes of
    /// memory.
    ///
    /// # Errors
    ///
    /// Returns `db-not-found`; `precondition` if the change feed is disabled; `slot-compacted` if `from` is no longer
    /// retained; or `overloaded` if the client's reads hold too much memory.
    pub fn page(
        &self,
        db: &DatabaseName,
        from: Slot,
        bytes_max: usize,
        token: &CancelToken,
    ) -> Result<ChangesPage, Rejection> {
        let applied = self.progress.committed(db);
        self.catalogue.read_database(db, token, |connection| {
            connection.snapshot(|connection| {
                let applied = connection.state()?.0.max(applied);
                check(connection, db, from, applied)?;
                read(connection, from, applied, bytes_max, token.reservation())
            })
        })
    }

    /// Reads a page of the change feed, starting at `from` or at the first retained change. The page ends after about
    /// `bytes_max` bytes.
    ///
    /// # Errors
    ///
    /// Returns `db-not-found` if `db` no longer refers to database `id`, or `precondition` if its change feed is
    /// disabled.
    pub fn sink_page(
        &self,
        db: &DatabaseName,
        id: DatabaseId,
        from: Slot,
        bytes_max: usize,
    ) -> Result<SinkPage, Rejection> {
        let committed = self.progress.committed(db);
        self.with_change_feed(db, id, from, |connection, first| {
            let page =
                read(connection, first, connection.state()?.0.max(committed), bytes_max, Reservation::default())?;
            Ok(SinkPage { gap: (first > from).then(|| first.previous()), page })
        })
    }

    /// Measures the retained changes starting at `from`. Reads only two rows, regardless of the backlog size.
    ///
    /// # Errors
    ///
    /// Same as [`Self::sink_page`].
    pub fn backlog(&self, db: &DatabaseName, id: DatabaseId, from: Slot) -> Result<SinkBacklog, Rejection> {
        let sql = "/*d3b*/SELECT (SELECT total FROM sqlite_d3b_changes ORDER BY slot DESC LIMIT 1) \
                   - (SELECT total FROM sqlite_d3b_changes WHERE slot < ?1 ORDER BY slot DESC LIMIT 1), time_ms \
                   FROM sqlite_d3b_changes WHERE slot >= ?1 ORDER BY slot LIMIT 1";
        let backlog = |row: &Row<'_>| Ok(SinkBacklog { bytes: row.get(0)?, since_ms: row.get(1)? });
        self.with_change_feed(db, id, from, |connection, first| {
            Ok(connection.find(sql, [first.0], backlog)?.unwrap_or_default())
        })
    }

    /// Runs `read` on a snapshot of a database, passing the first retained slot at or after `from`.
    fn with_change_feed<T>(
        &self,
        db: &DatabaseName,
        id: DatabaseId,
        from: Slot,
        read: impl FnOnce(&ReadConnection, Slot) -> Result<T, OperationError>,
    ) -> Result<T, Rejection> {
        self.catalogue.read_database(db, &CancelToken::detached(), |connection| {
            if connection.id != id {
                return Err(not_found(db).into());
            }
            connection.snapshot(|connection| {
                let sql = "/*d3b*/SELECT coalesce(min(slot), 0) FROM sqlite_d3b_changes";
                let first = from.max(Slot(connection.value(sql, [])?).next());
                check(connection, db, first, first)?;
                read(connection, first)
            })
        })
    }
}

/// Checks that the change feed retains slot `from`. `applied` is the slot of the snapshot.
///
/// # Errors
///
/// Returns `precondition` if the change feed is disabled, or `slot-compacted`.
pub fn check(connection: &ReadConnection, db: &DatabaseName, from: Slot, applied: Slot) -> Result<(), OperationError> {
    let sentinel: Option<u64> = connection.value("/*d3b*/SELECT min(slot) FROM sqlite_d3b_changes", [])?;
    match sentinel {
        None => Err(Rejection::new(Code::Precondition, format!("the change feed is not enabled for database {db}"))
            .with_hint(format!(
                "enable it with PUT /v1/db/{}/changes, or enable and follow it with d3bctl watch --keep {db}",
                db.in_path()
            ))
            .into()),
        Some(sentinel) if from.0 <= sentinel => {
            let [oldest, next] = [Slot(sentinel), applied].map(|slot| connection.id.offset().position(slot.next()));
            let detail = format!("the change feed of database {db} only retains changes from slot {oldest}");
            let hint = format!("reread the tables, then resume from slot {next}");
            Err(Rejection::new(Code::SlotCompacted, detail).with_hint(hint).into())
        }
        Some(_) => Ok(()),
    }
}

/// Reads the entries from slot `from`, until they use about `bytes_max` bytes of `memory`.
///
/// # Errors
///
/// Fails if the change feed cannot be read, or `memory` cannot grow.
pub fn read(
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
        let entry = entry(row, connection.id.offset(), &mut page.memory)?;
        let next = entry.slot.next();
        page.entries.push(entry);
        if page.memory.bytes() >= bytes_max {
            page.next = next;
            break;
        }
    }
    Ok(page)
}

/// Returns the last milestone in the slots `(after, last]`. The milestones are the entries with which the feed's total
/// size passes a multiple of [`MILESTONE_BYTES`], so they are the same for all readers and replicas.
///
/// # Errors
///
/// Fails if the change feed cannot be read.
pub fn milestone(connection: &ReadConnection, after: Slot, last: Slot) -> rusqlite::Result<Option<Slot>> {
    let sql = "/*d3b*/SELECT total FROM sqlite_d3b_changes WHERE slot <= ? ORDER BY slot DESC LIMIT 1";
    let total_at = |slot: Slot| connection.value::<u64>(sql, [slot.0]);
    let boundary = total_at(last)? / MILESTONE_BYTES * MILESTONE_BYTES;
    if total_at(after)? >= boundary {
        return Ok(None);
    }
    let sql = "/*d3b*/SELECT slot FROM sqlite_d3b_changes WHERE slot > ? AND total >= ? ORDER BY slot LIMIT 1";
    Ok(Some(Slot(connection.value(sql, [after.0, boundary])?)))
}

/// Returns the slot before the changes made since `from_ms`. Stops early after about `bytes_max` bytes, or at an entry
/// that invalidates one of `tables`.
///
/// # Errors
///
/// Fails if the change feed cannot be read, or `memory` cannot grow.
pub fn rewind(
    connection: &ReadConnection,
    applied: Slot,
    from_ms: u64,
    bytes_max: usize,
    mut memory: Reservation,
    tables: &[&str],
) -> Result<Slot, OperationError> {
    let sql = "/*d3b*/SELECT slot, time_ms, account, changes FROM sqlite_d3b_changes \
               WHERE slot > (SELECT min(slot) FROM sqlite_d3b_changes) ORDER BY slot DESC";
    let mut statement = connection.own(sql)?;
    let mut rows = statement.query([])?;
    let mut before = applied;
    while memory.bytes() < bytes_max
        && let Some(row) = rows.next()?
        && row.get::<_, u64>(1)? >= from_ms
    {
        let ChangedEntry { slot, changes, .. } = entry(row, connection.id.offset(), &mut memory)?;
        if tables.iter().any(|table| changes.invalidates(table)) {
            break;
        }
        before = slot.previous();
    }
    Ok(before)
}

fn entry(row: &Row<'_>, offset: PositionOffset, memory: &mut Reservation) -> Result<ChangedEntry, OperationError> {
    let encoded = row.get_ref(3)?.as_blob().map_err(rusqlite::Error::from)?;
    let changes = d3b_sqlite::heap::uncounted(|| Changes::decode(encoded, memory))?;
    let slot = Slot(row.get(0)?);
    Ok(ChangedEntry { slot, position: offset.position(slot), time_ms: row.get(1)?, account: row.get(2)?, changes })
}
