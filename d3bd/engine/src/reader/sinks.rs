//! Reads the sinks, and the changes that they have yet to send.

use d3b::sink::{SinkBacklog, SinkSource, StoredSink};
use d3b::{DatabaseId, DatabaseName, Rejection, Slot};
use d3b_sqlite::error::OperationError;
use d3b_sqlite::reservation::Reservation;
use rusqlite::{OptionalExtension, Row};

use super::changes::{ChangesPage, check, read};
use super::connection::ReadConnection;
use super::{Readers, deadline};
use crate::catalogue::access::broken;
use crate::catalogue::sinks::{FIND_TABLE, decode};
use crate::catalogue::{id_of, not_found};

/// The next changes for a sink.
#[derive(Debug)]
pub struct SinkPage {
    /// If the database does not keep all changes that the sink has yet to send: the slot after which it does.
    pub gap: Option<Slot>,
    pub page: ChangesPage,
}

/// Reads for sinks.
#[derive(Debug, Clone, Copy)]
pub struct SinkReader<'r>(pub &'r Readers);

impl SinkReader<'_> {
    /// All sinks, ordered by id.
    ///
    /// # Errors
    /// The catalogue cannot be read.
    pub fn all(self) -> Result<Vec<StoredSink>, Rejection> {
        self.0.on_catalogue(|catalogue| {
            if !catalogue.own(FIND_TABLE)?.exists([])? {
                return Ok(Vec::new());
            }
            let sql = "/*d3b*/SELECT sink.id, db, dropped, history.id, target, is_paused, progress \
                       FROM sqlite_d3b_sinks AS sink \
                       LEFT JOIN sqlite_d3b_history AS history ON name = db AND +until_slot IS NULL \
                       WHERE dropped IS NOT NULL OR history.id IS NOT NULL ORDER BY sink.id";
            catalogue.own(sql)?.query_map([], sink)?.collect()
        })
    }

    /// The changes of a database from a slot on, or from the first one that it keeps. A page ends after about `bytes_max` bytes.
    ///
    /// # Errors
    /// `db-not-found` if the name does not mean that database any more; `precondition` if it does not keep its changes.
    pub fn page(
        self,
        source: (&DatabaseName, DatabaseId),
        from: Slot,
        bytes_max: usize,
    ) -> Result<SinkPage, Rejection> {
        let committed = self.0.progress().committed(source.0);
        self.on_kept_changes(source, from, |connection, first| {
            let page =
                read(connection, first, connection.state()?.0.max(committed), bytes_max, Reservation::default())?;
            Ok(SinkPage { gap: (first > from).then(|| first.previous()), page })
        })
    }

    /// Measures the changes that a database keeps from a slot on. It reads two rows, however many there are.
    ///
    /// # Errors
    /// As [`Self::page`].
    pub fn backlog(self, source: (&DatabaseName, DatabaseId), from: Slot) -> Result<SinkBacklog, Rejection> {
        let sql = "/*d3b*/SELECT (SELECT total FROM sqlite_d3b_changes ORDER BY slot DESC LIMIT 1) \
                   - (SELECT total FROM sqlite_d3b_changes WHERE slot < ?1 ORDER BY slot DESC LIMIT 1), time_ms \
                   FROM sqlite_d3b_changes WHERE slot >= ?1 ORDER BY slot LIMIT 1";
        let backlog = |row: &Row<'_>| Ok(SinkBacklog { bytes: row.get(0)?, since_ms: row.get(1)? });
        self.on_kept_changes(source, from, |connection, first| {
            Ok(connection.own(sql)?.query_row([first.0], backlog).optional()?.unwrap_or_default())
        })
    }

    /// Runs a read on a snapshot of a database. It gets the first slot from `from` on whose changes are kept.
    fn on_kept_changes<T>(
        self,
        (db, id): (&DatabaseName, DatabaseId),
        from: Slot,
        read: impl FnOnce(&ReadConnection, Slot) -> Result<T, OperationError>,
    ) -> Result<T, Rejection> {
        if self.0.resolve(db)? != Some(id) {
            return Err(not_found(db));
        }
        self.0.on_database(id, deadline(), |connection| {
            connection.snapshot(|connection| {
                let sql = "/*d3b*/SELECT coalesce(min(slot), 0) FROM sqlite_d3b_changes";
                let first = from.max(Slot(connection.own(sql)?.query_row([], |row| row.get(0))?).next());
                check(connection, db, first, first)?;
                read(connection, first)
            })
        })
    }
}

fn sink(row: &Row<'_>) -> rusqlite::Result<StoredSink> {
    let source = match row.get(2)? {
        Some(dropped) => SinkSource::Dropped(Slot(dropped)),
        None => SinkSource::Database(id_of(row, 3)?),
    };
    Ok(StoredSink {
        id: row.get(0)?,
        db: DatabaseName::new(row.get::<_, String>(1)?).map_err(|error| broken(1, error))?,
        source,
        target: decode(row, 4)?,
        is_paused: row.get(5)?,
        progress: decode(row, 6)?,
    })
}
