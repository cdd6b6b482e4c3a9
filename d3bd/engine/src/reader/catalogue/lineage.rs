//! Reads what branches and rollbacks need from the catalogue.

use std::collections::BTreeSet;

use d3b::lineage::Lineage;
use d3b::{DatabaseId, DatabaseName, Rejection, Slot};
use rusqlite::{Row, params};

use super::CatalogueReader;
use crate::catalogue::lineage::{self, LiveDatabase};
use crate::catalogue::serials::Serials;
use crate::database::rows::{InternalSql as _, decode, parse};

/// Maximum number of branches in a listing.
const BRANCHES_MAX: u32 = 1_000;

impl CatalogueReader {
    /// Looks up the database that currently has a name.
    ///
    /// # Errors
    ///
    /// Fails if the catalogue cannot be read.
    pub fn find(&self, name: &DatabaseName) -> Result<Option<LiveDatabase>, Rejection> {
        self.read(|catalogue| lineage::find(catalogue, name))
    }

    /// Returns existing branches of the lineage with this root, in no particular order.
    ///
    /// # Errors
    ///
    /// Fails if the catalogue cannot be read.
    pub fn branches(&self, root: DatabaseId) -> Result<Vec<(DatabaseName, Lineage)>, Rejection> {
        let sql = "/*d3b*/SELECT name, lineage FROM sqlite_d3b_lineage JOIN sqlite_d3b_history USING(id) \
                   WHERE parent = ? LIMIT ?";
        let read = |row: &Row<'_>| Ok((parse(row, 0)?, decode(row, 1)?));
        self.read(|catalogue| catalogue.list(sql, params![root.to_string(), BRANCHES_MAX], read))
    }

    /// Returns a set that contains the slots in `(after, upto]` whose writes were skipped because of their
    /// [serials](d3b::Serial). That verdict depends on the writes to all databases, so a replay of one cannot repeat it.
    ///
    /// Returns `None` if no checkpoint has covered `upto` yet, or if the verdicts have been discarded.
    ///
    /// # Errors
    ///
    /// Fails if the catalogue cannot be read.
    pub fn skipped_writes(&self, after: Slot, upto: Slot) -> Result<Option<BTreeSet<Slot>>, Rejection> {
        let sql = "/*d3b*/SELECT executed FROM sqlite_d3b_serials, sqlite_d3b_checkpoint WHERE max(slot, parked) >= ?";
        let serials = self.read(|catalogue| catalogue.find(sql, [upto.0], |row| decode::<Serials>(row, 0)))?;
        let duplicates = serials.map(|serials| serials.duplicates).filter(|it| it.is_complete_after(after));
        Ok(duplicates.map(|duplicates| duplicates.slots().collect()))
    }
}
