//! In-memory cache of the per-database details in listings. Without it, a listing would open thousands of files.
//!
//! The engine invalidates a summary when it commits to the database. The next listing reloads it, unless
//! [`Describer::read_summaries`] has already done so in the background.

use std::sync::{Mutex, MutexGuard};
use std::time::{Duration, Instant};

use d3b::api::DatabaseInfo;
use d3b::{DatabaseId, Rejection, Slot, lock};
use d3b_sqlite::error::OperationError;
use foldhash::HashMap;

use super::connection::ReadConnection;
use super::{Describer, deadline};
use crate::database::fingerprint::Fingerprint;

/// The fields of [`DatabaseInfo`] that are read from the database itself.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct DatabaseSummary {
    /// In bytes.
    size: u64,
    slot: Slot,
    fingerprint: Fingerprint,
    media: u64,
}

impl DatabaseSummary {
    /// # Errors
    ///
    /// Fails if the database cannot be read.
    pub fn read(connection: &mut ReadConnection) -> Result<DatabaseSummary, OperationError> {
        connection.snapshot(|connection| {
            let (slot, fingerprint) = connection.state()?;
            let number = |sql: &str| connection.own(sql)?.query_row([], |row| row.get::<_, u64>(0));
            let size = number("/*d3b*/PRAGMA page_count")? * number("/*d3b*/PRAGMA page_size")?;
            let media = number("/*d3b*/SELECT count(*) FROM sqlite_d3b_media")?;
            Ok(DatabaseSummary { size, slot, fingerprint, media })
        })
    }

    pub fn complete(self, info: DatabaseInfo) -> DatabaseInfo {
        let DatabaseSummary { size, slot, fingerprint, media } = self;
        let position = info.id.parse().map_or(slot.0, |id: DatabaseId| id.offset().position(slot).0);
        DatabaseInfo { size, slot: slot.0, position, fingerprint: fingerprint.to_string(), media, ..info }
    }
}

/// Holds at most one item per database.
#[derive(Default)]
pub(super) struct Summaries(Mutex<SummariesState>);

/// Invariant: no database is both in `known` and in `outdated`.
#[derive(Default)]
struct SummariesState {
    known: HashMap<DatabaseId, DatabaseSummary>,
    outdated: HashMap<DatabaseId, LastChange>,
    /// Sequence number of the newest [`LastChange`].
    changes: u64,
    /// Whether the databases have been enumerated. The job that creates a database later marks it as outdated.
    has_all_databases: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct LastChange {
    number: u64,
    at: Instant,
}

impl Summaries {
    pub fn forget(&self, id: DatabaseId) {
        let mut state = self.lock();
        state.known.remove(&id);
        state.outdated.remove(&id);
    }

    /// Returns the cached summary or, on a miss, the last change to pass to [`Summaries::set`].
    fn get(&self, id: DatabaseId) -> Result<DatabaseSummary, LastChange> {
        let mut state = self.lock();
        if let Some(known) = state.known.get(&id) {
            return Ok(*known);
        }
        let change = state.outdated.get(&id).copied();
        Err(change.unwrap_or_else(|| state.set_changed(id)))
    }

    /// Caches a summary that was read after the change `after`, unless the database has changed again. `summary` is
    /// `None` if the read failed.
    fn set(&self, id: DatabaseId, after: LastChange, summary: Option<DatabaseSummary>) {
        let mut state = self.lock();
        if state.outdated.get(&id) == Some(&after) {
            state.outdated.remove(&id);
            state.known.extend(summary.map(|summary| (id, summary)));
        }
    }

    fn lock(&self) -> MutexGuard<'_, SummariesState> {
        lock(&self.0)
    }
}

impl SummariesState {
    fn set_changed(&mut self, id: DatabaseId) -> LastChange {
        self.changes += 1;
        let change = LastChange { number: self.changes, at: Instant::now() };
        self.known.remove(&id);
        self.outdated.insert(id, change);
        change
    }
}

impl Describer<'_> {
    /// Invalidates a database's summary after a commit. The engine calls this before it publishes the slots.
    pub(crate) fn set_changed(&self, id: DatabaseId) {
        self.0.shared.summaries.lock().set_changed(id);
    }

    /// Returns a database's summary, from the cache if possible.
    pub(super) fn summary(&self, id: DatabaseId) -> Result<DatabaseSummary, Rejection> {
        let shared = &self.0.shared;
        shared.summaries.get(id).or_else(|change| {
            let read = self.0.on_database(id, deadline(), DatabaseSummary::read);
            // Close the connection: thousands of these would evict the connections of busy databases from the pool.
            drop(shared.pool.take_idle(id));
            shared.summaries.set(id, change, read.as_ref().ok().copied());
            read
        })
    }

    /// Prefetches the summaries of up to `count_max` databases that have been unchanged for `quiet`. Returns the number
    /// of databases opened.
    pub fn read_summaries(&self, quiet: Duration, count_max: usize) -> usize {
        let summaries = &self.0.shared.summaries;
        let has_all_databases = std::mem::replace(&mut summaries.lock().has_all_databases, true);
        if !has_all_databases {
            for id in self.0.ids().unwrap_or_default() {
                // This marks a new database as outdated.
                let _ = summaries.get(id);
            }
        }
        let due: Vec<DatabaseId> = {
            let state = summaries.lock();
            let now = Instant::now();
            let is_due = |id, change: &LastChange| id != DatabaseId::catalogue() && now - change.at >= quiet;
            state
                .outdated
                .iter()
                .filter(|(id, change)| is_due(**id, change))
                .map(|(id, _)| *id)
                .take(count_max)
                .collect()
        };
        for id in &due {
            // The next listing reports any error.
            let _ = self.summary(*id);
        }
        due.len()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn discards_summary_read_before_a_change() {
        let summaries = Summaries::default();
        let id = DatabaseId::catalogue();
        let summary = DatabaseSummary { size: 1, slot: Slot(1), fingerprint: Fingerprint([0; 16]), media: 0 };
        let before = summaries.get(id).unwrap_err();
        summaries.lock().set_changed(id);
        summaries.set(id, before, Some(summary));
        let after = summaries.get(id).unwrap_err();
        summaries.set(id, after, Some(summary));
        assert_eq!(summaries.get(id), Ok(summary));
    }
}
