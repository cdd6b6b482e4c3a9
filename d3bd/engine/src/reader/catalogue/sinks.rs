//! Reads the sinks.

use d3b::sink::{SinkSource, StoredSink};
use d3b::{Rejection, Slot};
use rusqlite::Row;

use super::CatalogueReader;
use crate::catalogue::sinks::FIND_TABLE;
use crate::database::rows::{InternalSql as _, decode, parse};

impl CatalogueReader {
    /// Returns all sinks, ordered by ID.
    ///
    /// # Errors
    ///
    /// Fails if the catalogue cannot be read.
    pub fn sinks(&self) -> Result<Vec<StoredSink>, Rejection> {
        self.read(|catalogue| {
            if !catalogue.own(FIND_TABLE)?.exists([])? {
                return Ok(Vec::new());
            }
            let sql = "/*d3b*/SELECT sink.id, db, dropped, history.id, target, is_paused, progress \
                       FROM sqlite_d3b_sinks AS sink \
                       LEFT JOIN sqlite_d3b_history AS history ON name = db AND until_slot IS NULL \
                       WHERE dropped IS NOT NULL OR history.id IS NOT NULL ORDER BY sink.id";
            catalogue.list(sql, [], sink)
        })
    }
}

fn sink(row: &Row<'_>) -> rusqlite::Result<StoredSink> {
    let source = match row.get(2)? {
        Some(dropped) => SinkSource::Dropped(Slot(dropped)),
        None => SinkSource::Database(parse(row, 3)?),
    };
    Ok(StoredSink {
        id: row.get(0)?,
        db: parse(row, 1)?,
        source,
        target: decode(row, 4)?,
        is_paused: row.get(5)?,
        progress: decode(row, 6)?,
    })
}
