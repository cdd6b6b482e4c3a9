//! Pins a read snapshot at each [`DatabaseOperation::Compare`](d3b::DatabaseOperation::Compare) entry, so that every replica scrubs the same state.
//! The writer only opens the snapshot. Another thread reads it while later entries are applied.

use std::sync::mpsc::{Receiver, Sender, channel};
use std::sync::{Arc, Mutex};

use d3b::{DatabaseId, lock};

use crate::database::storage::watermarks::Watermarks;
use crate::image::DatabaseImage;

/// Maximum number of pinned snapshots. Further comparisons are skipped on this replica.
const PINNED_MAX: usize = 4;

/// The state of a database at a comparison entry.
#[derive(Debug)]
pub struct PinnedSnapshot {
    pub database: DatabaseId,
    pub image: DatabaseImage,
    _permit: Arc<()>,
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
        match DatabaseImage::open(watermarks, id) {
            // The scrubber may have stopped.
            Ok(image) => drop(subscriber.send(PinnedSnapshot { database: id, image, _permit: permit })),
            Err(error) => tracing::warn!(?error, "skipping a content comparison: the database cannot be opened"),
        }
    }
}
