//! A bounded history of the rare entries that the router skipped or rejected.
//!
//! Such a verdict depends on state that has changed by the time recovery or a local repair routes the entry again.

use std::collections::BTreeMap;

use d3b::Slot;
use serde::{Deserialize, Serialize};

/// Number of verdicts at or below the durable mark that are retained for local repairs.
pub(crate) const RETAINED_VERDICTS: usize = 1024;

/// All verdicts after the durable mark, and the most recent ones before it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Verdicts<T>(BTreeMap<Slot, T>);

impl<T> Default for Verdicts<T> {
    fn default() -> Self {
        Verdicts(BTreeMap::new())
    }
}

impl<T: Copy> Verdicts<T> {
    pub fn get(&self, slot: Slot) -> Option<T> {
        self.0.get(&slot).copied()
    }

    pub fn insert(&mut self, slot: Slot, verdict: T) {
        self.0.insert(slot, verdict);
    }

    pub fn slots(&self) -> impl Iterator<Item = Slot> {
        self.0.keys().copied()
    }

    /// Whether no verdict after `slot` has been discarded.
    pub fn is_complete_after(&self, slot: Slot) -> bool {
        self.0.len() < RETAINED_VERDICTS || self.slots().next().is_some_and(|oldest| oldest <= slot)
    }

    /// Discards all but the last [`RETAINED_VERDICTS`] verdicts at or below the new durable mark.
    pub fn prune(&mut self, mark: Slot) {
        if let Some((&oldest, _)) = self.0.range(..=mark).nth_back(RETAINED_VERDICTS - 1) {
            self.0 = self.0.split_off(&oldest);
        }
        debug_assert!(self.is_complete_after(mark), "recovery needs every verdict after the durable mark");
    }

    /// Discards the verdicts after `last`, because those slots will be reused for other entries.
    pub fn end_log_at(&mut self, last: Slot) {
        self.0.split_off(&last.next());
    }
}
