//! Reads the sinks and their undelivered changes.

use d3b::sink::{SinkBacklog, SinkSource, StoredSink};
use d3b::{DatabaseId, DatabaseName, Rejection, Slot};
use d3b_sqlite::error::OperationError;
use d3b_sqlite::reservation::Reservation;
use rusqlite::{OptionalExtension, Row};

use crate::catalogue::access::broken;
use crate::catalogue::sinks::{FIND_TABLE, decode};
use crate::catalogue::{id_of, not_found};
use crate::reader::changes::{ChangesPage, check, read};
use crate::reader::pool::connection::ReadConnection;
use crate::reader::{Readers, deadline};

/// The next changes for a sink.
#[derive(Debug)]
pub struct SinkPage {
    /// Set if some undelivered changes are no longer retained: the slot after which the change feed is complete.
    pub gap: Option<Slot>,
    pub page: ChangesPage,
}

/// Read access for sinks.
#[derive(Debug, Clone, Copy)]
pub struct SinkReader<'r>(pub &'r Readers);

impl SinkReader<'_> {
    /// Returns all sinks, ordered by ID.
    ///
    /// # Errors
    ///
    /// Fails if the catalogue cannot be read.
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

    /// Reads a page of the change feed, starting at `from` or at the first retained change. The page ends after about
    /// `bytes_max` bytes.
    ///
    /// # Errors
    ///
    /// Returns `db-not-found` if `db` no longer refers to database `id`, or `precondition` if its change feed is
    /// disabled.
    pub fn page(self, db: &DatabaseName, id: DatabaseId, from: Slot, bytes_max: usize) -> Result<SinkPage, Rejection> {
        let committed = self.0.progress().committed(db);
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
    /// Same as [`Self::page`].
    pub fn backlog(self, db: &DatabaseName, id: DatabaseId, from: Slot) -> Result<SinkBacklog, Rejection> {
        let sql = "/*d3b*/SELECT (SELECT total FROM sqlite_d3b_changes ORDER BY slot DESC LIMIT 1) \
                   - (SELECT total FROM sqlite_d3b_changes WHERE slot < ?1 ORDER BY slot DESC LIMIT 1), time_ms \
                   FROM sqlite_d3b_changes WHERE slot >= ?1 ORDER BY slot LIMIT 1";
        let backlog = |row: &Row<'_>| Ok(SinkBacklog { bytes: row.get(0)?, since_ms: row.get(1)? });
        self.with_change_feed(db, id, from, |connection, first| {
            Ok(connection.own(sql)?.query_row([first.0], backlog).optional()?.unwrap_or_default())
        })
    }

    /// Runs `read` on a snapshot of a database, passing the first retained slot at or after `from`.
    fn with_change_feed<T>(
        self,
        db: &DatabaseName,
        id: DatabaseId,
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
