//! Voided entries: chosen entries that every replica rejects, because executing them halted the replicas that tried, or because they
//! were cancelled.
//!
//! The list is part of the configuration because a replica must have it before it reaches those entries. The
//! configuration is on disk at startup, is the first thing that a joining replica receives, and is included in every
//! snapshot.
//!
//! A void is kept until every member has compacted its log past the configuration that added it. No member can read the entry from a
//! log after that, and the engine remembers the void of an entry that it has parked.

use std::sync::Arc;

use d3b::{ReplicaId, Slot};
use serde::{Deserialize, Serialize};

/// The maximum number of voided slots in a configuration.
pub const VOIDED_MAX: usize = 1_024;

/// This many of the latest voids are always kept, so that a few of a backup's lists cover its whole log.
const VOIDED_MIN: usize = 256;

/// The maximum number of slots that a configuration holds for a cancellation.
pub const HELD_MAX: usize = 256;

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
    /// At most [`VOIDED_MAX`] of them, oldest first, each with the slot of the configuration that added it. Copies are frequent.
    pub(crate) voids: Arc<Vec<(Void, Slot)>>,
    /// At most [`HELD_MAX`] slots that no replica may finish while it has this configuration. The next one may void them.
    pub held: Vec<Slot>,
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
        self.voids.iter().map(|(void, _)| void.slot)
    }

    /// Returns the voids that an earlier list does not have.
    pub fn since(&self, earlier: &Voided) -> impl Iterator<Item = &Void> {
        self.voids.iter().map(|(void, _)| void).filter(|void| !earlier.contains(void.slot))
    }

    /// Returns whether an entry that some member may have executed was voided since an earlier list. A snapshot with that
    /// list is then obsolete: its receiver cannot determine whether its databases executed or rejected the entry.
    #[must_use]
    pub fn has_unpromised_since(&self, earlier: &Voided) -> bool {
        self.voids.iter().any(|(void, _)| !void.unpromised.is_empty() && !earlier.contains(void.slot))
    }

    /// Returns the slots that the configuration in slot `at` has voided.
    pub fn added_in(&self, at: Slot) -> impl Iterator<Item = Slot> {
        self.voids.iter().filter(move |(_, added)| *added == at).map(|(void, _)| void.slot)
    }

    /// Returns how many voids can be added if no member's log starts before `log_base`.
    #[must_use]
    pub fn capacity(&self, log_base: Slot) -> usize {
        VOIDED_MAX.saturating_sub(self.voids.len()) + self.obsolete(log_base)
    }

    /// Returns the log base at which the most voids can be dropped, or `None` unless the list is more than half full.
    #[must_use]
    pub fn wanted_log_base(&self) -> Option<Slot> {
        self.surplus().last().filter(|_| self.voids.len() > VOIDED_MAX / 2).map(|(_, added)| added.next())
    }

    /// Returns the number of leading voids that can be dropped if no member's log starts before `log_base`.
    pub(crate) fn obsolete(&self, log_base: Slot) -> usize {
        self.surplus().iter().take_while(|(_, added)| *added < log_base).count()
    }

    fn surplus(&self) -> &[(Void, Slot)] {
        &self.voids[..self.voids.len().saturating_sub(VOIDED_MIN)]
    }
}
