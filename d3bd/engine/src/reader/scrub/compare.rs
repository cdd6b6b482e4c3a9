//! Pins a read snapshot at each [`DatabaseOperation::Compare`](d3b::DatabaseOperation::Compare) entry, so that every replica scrubs the same state.
//! The writer only opens the snapshot. Another thread reads it while later entries are applied.

use std::sync::mpsc::{Receiver, Sender, channel};
use std::sync::{Arc, Mutex};
use std::time::Instant;

use d3b::{DatabaseId, Slot, lock};
use d3b_sqlite::connection;
use d3b_sqlite::guard::{Guard, Mode};
use rusqlite::Connection;

use crate::database::storage::watermarks::Watermarks;
use crate::error::DatabaseError;

/// Maximum number of pinned snapshots. Further comparisons are skipped on this replica.
const PINNED_MAX: usize = 4;

/// A read transaction on a database. SQLite cannot restart the WAL until it is dropped.
#[derive(derive_more::Debug)]
#[debug("PinnedSnapshot {{ database: {database:?}, slot: {slot:?} }}")]
pub struct PinnedSnapshot {
    pub database: DatabaseId,
    /// The slot of the last write that the snapshot contains.
    pub slot: Slot,
    pub(crate) connection: Connection,
    pub(crate) pinned_at: Instant,
    _guard: Guard,
    _permit: Option<Arc<()>>,
}

impl PinnedSnapshot {
    /// Pins the current state on a new connection, whose cache is empty.
    pub(crate) fn open(watermarks: &Watermarks, id: DatabaseId) -> Result<PinnedSnapshot, DatabaseError> {
        let pinned_at = Instant::now();
        let (connection, guard) = connection::open_reader(&watermarks.path(id))?;
        guard.set(Mode::Internal);
        connection.execute_batch("BEGIN")?;
        let slot = watermarks.check(id, &connection)?.slot;
        Ok(PinnedSnapshot { database: id, slot, connection, pinned_at, _guard: guard, _permit: None })
    }
}

/// Hands pinned snapshots to the scrubber.
#[derive(Debug, Default)]
pub struct Comparisons {
    subscriber: Mutex<Option<Sender<PinnedSnapshot>>>,
    /// Each snapshot holds a clone.
    permits: Arc<()>,
}

impl Comparisons {
    /// Returns the snapshots of all later comparisons. Without a subscriber, comparison entries do nothing.
    pub fn subscribe(&self) -> Receiver<PinnedSnapshot> {
        let (sender, receiver) = channel();
        *lock(&self.subscriber) = Some(sender);
        receiver
    }

    /// Number of pinned snapshots.
    #[must_use]
    pub fn in_flight(&self) -> usize {
        Arc::strong_count(&self.permits) - 1
    }

    /// Pins a database's committed state. Comparisons are best effort: a failure here does not affect the entry's
    /// outcome.
    pub(crate) fn pin(&self, watermarks: &Watermarks, id: DatabaseId) {
        let Some(subscriber) = lock(&self.subscriber).clone() else { return };
        let permit = Arc::clone(&self.permits);
        if self.in_flight() > PINNED_MAX {
            return;
        }
        match PinnedSnapshot::open(watermarks, id) {
            // The scrubber may have stopped.
            Ok(snapshot) => drop(subscriber.send(PinnedSnapshot { _permit: Some(permit), ..snapshot })),
            Err(error) => tracing::warn!(?error, "skipping a content comparison: the database cannot be opened"),
        }
    }
}
