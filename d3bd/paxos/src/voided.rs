//! Voided entries: poison entries that every replica rejects, because executing them halted the replicas that tried.
//!
//! The list is part of the configuration because a replica must have it before it reaches those entries. The
//! configuration is on disk at startup, is the first thing that a joining replica receives, and is included in every
//! snapshot.

use d3b::{ReplicaId, Slot};
use serde::{Deserialize, Serialize};

/// The maximum number of voided slots in a configuration. The oldest void is dropped first: every member has handled it
/// by then, and the engine remembers it for as long as the entry is parked.
pub const VOIDED_MAX: usize = 256;

/// The decision to reject one entry.
#[derive(Debug, Clone, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Void {
    pub slot: Slot,
    /// The members that had not durably promised never to apply the entry. Only these can have executed it. Another member
    /// that has since been repaired from one of them is found by comparing fingerprints.
    pub unpromised: Vec<ReplicaId>,
}

/// The set of voided slots.
#[derive(Debug, Clone, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Voided {
    /// At most [`VOIDED_MAX`] of them, oldest first.
    pub(crate) voids: Vec<Void>,
    /// The slot of the most recent member removal, or zero if there has been none.
    pub(crate) left_at: Slot,
}

impl Voided {
    #[must_use]
    pub fn contains(&self, slot: Slot) -> bool {
        self.slots().any(|voided| voided == slot)
    }

    /// Returns the slots in the order in which they were voided.
    pub fn slots(&self) -> impl DoubleEndedIterator<Item = Slot> + '_ {
        self.voids.iter().map(|void| void.slot)
    }

    /// Returns the voids that an earlier list does not have.
    pub fn since(&self, earlier: &Voided) -> impl Iterator<Item = &Void> {
        self.voids.iter().filter(|void| !earlier.contains(void.slot))
    }
}
