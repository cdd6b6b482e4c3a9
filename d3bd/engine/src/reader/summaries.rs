//! What a list shows of each database, kept in memory. Without it a list would open thousands of files.
//!
//! The engine drops a summary when it has worked on the database. The next list reads it again, unless
//! [`Describer::read_summaries`] has done so in the background.

use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use d3b::api::DatabaseInfo;
use d3b::{DatabaseId, Rejection, Slot};
use d3b_sqlite::error::OperationError;
use foldhash::HashMap;

use super::connection::ReadConnection;
use super::{Describer, deadline};
use crate::database::fingerprint::Fingerprint;

/// What a database itself knows of [`DatabaseInfo`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct DatabaseSummary {
    /// In bytes.
    size: u64,
    slot: Slot,
    fingerprint: Fingerprint,
    media: u64,
}

impl DatabaseSummary {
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
        DatabaseInfo { size, slot: slot.0, fingerprint: fingerprint.to_string(), media, ..info }
    }
}

/// Has one item for each database at most.
#[derive(Default)]
pub(super) struct Summaries(Mutex<SummariesState>);

/// Invariant: no database is both in `known` and in `outdated`.
#[derive(Default)]
struct SummariesState {
    known: HashMap<DatabaseId, DatabaseSummary>,
    outdated: HashMap<DatabaseId, LastChange>,
    /// The number of the newest [`LastChange`].
    changes: u64,
    /// Whether the databases were noted since the catalogue has changed.
    has_all_databases: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct LastChange {
    number: u64,
    at: Instant,
}

impl Summaries {
    pub fn set_catalogue_changed(&self) {
        self.lock().has_all_databases = false;
    }

    pub fn forget(&self, id: DatabaseId) {
        let mut state = self.lock();
        state.known.remove(&id);
        state.outdated.remove(&id);
    }

    /// The summary of a database; or else its last change, which [`Summaries::set`] needs.
    fn get(&self, id: DatabaseId) -> Result<DatabaseSummary, LastChange> {
        let mut state = self.lock();
        if let Some(known) = state.known.get(&id) {
            return Ok(*known);
        }
        let change = state.outdated.get(&id).copied();
        Err(change.unwrap_or_else(|| state.set_changed(id)))
    }

    /// Keeps what was read after a change, unless the database has changed again. `None` if it could not be read.
    fn set(&self, id: DatabaseId, after: LastChange, summary: Option<DatabaseSummary>) {
        let mut state = self.lock();
        if state.outdated.get(&id) == Some(&after) {
            state.outdated.remove(&id);
            state.known.extend(summary.map(|summary| (id, summary)));
        }
    }

    fn lock(&self) -> MutexGuard<'_, SummariesState> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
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
    /// Drops the summary of a database that has committed entries. The engine calls this before it publishes their slots.
    pub(crate) fn set_changed(&self, id: DatabaseId) {
        self.0.shared.summaries.lock().set_changed(id);
    }

    /// The summary of a database, from memory if it is there.
    pub(super) fn summary(&self, id: DatabaseId) -> Result<DatabaseSummary, Rejection> {
        let shared = &self.0.shared;
        shared.summaries.get(id).or_else(|change| {
            let read = self.0.on_database(id, deadline(), DatabaseSummary::read);
            // This closes the connection. Thousands of them would push those of busy databases out of the pool.
            drop(shared.pool.take_idle(id));
            shared.summaries.set(id, change, read.as_ref().ok().copied());
            read
        })
    }

    /// Reads summaries before a list needs them: those of at most `count_max` databases that have not changed for the time
    /// `quiet`. Returns how many databases it has opened.
    pub fn read_summaries(&self, quiet: Duration, count_max: usize) -> usize {
        let summaries = &self.0.shared.summaries;
        let has_all_databases = std::mem::replace(&mut summaries.lock().has_all_databases, true);
        if !has_all_databases {
            for id in self.0.ids().unwrap_or_default() {
                // This notes a new database as outdated.
                let _ = summaries.get(id);
            }
        }
        let due: Vec<DatabaseId> = {
            let (state, now) = (summaries.lock(), Instant::now());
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
            // The next list reports an error.
            let _ = self.summary(*id);
        }
        due.len()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_summary_that_was_read_before_a_change_is_not_kept() {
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
