//! Voided entries: poison entries that every replica rejects, because executing them halted the replicas that tried.
//!
//! The list is part of the configuration because a replica must have it before it reaches those entries. The
//! configuration is on disk at startup, is the first thing that a joining replica receives, and is included in every
//! snapshot.

use std::collections::BTreeSet;

use d3b::Slot;
use serde::{Deserialize, Serialize};

/// The maximum number of voided slots in a configuration. The lowest slot is dropped first: every replica has either
/// long since passed it, or is so far behind that it will install a snapshot.
pub(crate) const VOIDED_MAX: usize = 256;

/// The set of voided slots.
#[derive(Debug, Clone, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Voided {
    /// At most [`VOIDED_MAX`] slots.
    pub(crate) slots: BTreeSet<Slot>,
    /// The slot of the most recent member removal, or zero if there has been none.
    pub(crate) left_at: Slot,
}

impl Voided {
    #[must_use]
    pub fn contains(&self, slot: Slot) -> bool {
        self.slots.contains(&slot)
    }

    /// Returns the slots in ascending order.
    pub fn slots(&self) -> impl DoubleEndedIterator<Item = Slot> + '_ {
        self.slots.iter().copied()
    }
}
