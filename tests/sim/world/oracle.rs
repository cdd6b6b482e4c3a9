//! An omniscient observer that checks these invariants:
//!
//! - At most one value is chosen per slot, and a durable promise never decreases.
//! - A message claims only state that is durable on its sender's disk.
//! - Replicas apply only chosen entries, and their fingerprints match.
//! - A read observes every write that was acknowledged before it started.

use std::collections::BTreeMap;

use d3b::{DatabaseId, ReplicaId, Slot};
use d3b_paxos::PersistBatch;
use d3b_paxos::types::{Ballot, Configuration, Entry, Payload};

use super::machine::ScrubbedContent;
use crate::paxos::oracle;

/// A violated invariant.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct Violation(pub String);

impl From<String> for Violation {
    fn from(text: String) -> Violation {
        Violation(text)
    }
}

/// Returns early with a [`Violation`] unless the condition holds.
#[macro_export]
macro_rules! ensure {
    ($condition:expr, $($text:tt)+) => {
        if !$condition {
            return Err($crate::oracle::Violation(format!($($text)+)));
        }
    };
}
pub use ensure;

/// Global state across all replicas.
#[derive(Debug)]
pub struct SimOracle {
    /// Chosen values and promises.
    pub core: oracle::LogOracle,
    /// Proposed configurations that may still be chosen.
    proposed: Vec<Configuration>,
    fingerprints: BTreeMap<(DatabaseId, Slot), ([u8; 16], ReplicaId)>,
    /// Database content digests, each with the first replica that reported it.
    contents: BTreeMap<(DatabaseId, Slot), ([u8; 16], ReplicaId)>,
    /// The execution version of each replica's latest process.
    builds: BTreeMap<ReplicaId, u32>,
    /// The highest slot whose effects a client has observed, through a write's outcome or a read.
    visible_slot: Slot,
    /// Random values that were visible to clients, by row, each with the first replica that exposed it.
    pub shown: BTreeMap<u64, (u64, ReplicaId)>,
}

impl SimOracle {
    #[must_use]
    pub fn new(founding: Configuration) -> SimOracle {
        SimOracle {
            core: oracle::LogOracle::new(founding),
            proposed: Vec::new(),
            fingerprints: BTreeMap::new(),
            contents: BTreeMap::new(),
            builds: BTreeMap::new(),
            visible_slot: Slot::ZERO,
            shown: BTreeMap::new(),
        }
    }

    /// The latest configuration and any proposed successors.
    pub fn possible_configurations(&self) -> impl Iterator<Item = &Configuration> {
        let last = self.core.last_configuration();
        let later = self.proposed.iter().filter(|proposed| proposed.epoch > last.epoch);
        std::iter::once(last).chain(later)
    }

    /// The number of chosen removals.
    #[must_use]
    pub fn removed_members(&self) -> usize {
        let steps = self.core.configurations().zip(self.core.configurations().skip(1));
        steps.filter(|(before, after)| after.members.len() < before.members.len()).count()
    }

    /// Records an entry that a replica has proposed or accepted.
    pub fn proposes(&mut self, entry: &Entry) {
        if let Payload::Configuration(configuration) = &entry.payload
            && !self.proposed.contains(configuration)
        {
            self.proposed.push((**configuration).clone());
        }
    }

    /// Checks a batch that a replica has persisted. If this causes a value to be chosen, returns its ballot.
    ///
    /// # Errors
    ///
    /// Fails if a promise decreased, a ballot has two values for a slot, two values were chosen, or an execution
    /// version was activated that a member does not support.
    pub fn written(&mut self, replica: ReplicaId, batch: &PersistBatch) -> Result<Option<Ballot>, Violation> {
        batch.records.iter().for_each(|record| self.proposes(&record.entry));
        let before = self.core.last_configuration().execution;
        let chosen = self.core.written(replica, batch)?;
        let last = self.core.last_configuration();
        if last.execution > before {
            let has = |id: &ReplicaId| self.builds.get(id).is_some_and(|build| *build >= last.execution);
            let unsupported: Vec<ReplicaId> = last.without_readers().filter(|id| !has(id)).collect();
            ensure!(
                unsupported.is_empty(),
                "execution version {} was activated, but {unsupported:?} do not support it",
                last.execution
            );
        }
        Ok(chosen)
    }

    /// Checks a database's fingerprint at a slot.
    ///
    /// # Errors
    ///
    /// Fails if another replica reported a different one.
    pub fn fingerprint(
        &mut self,
        replica: ReplicaId,
        database: DatabaseId,
        slot: Slot,
        chain: [u8; 16],
    ) -> Result<(), Violation> {
        let (known, by) = *self.fingerprints.entry((database, slot)).or_insert((chain, replica));
        ensure!(known == chain, "replicas {by} and {replica} differ after slot {slot} in database {database}");
        Ok(())
    }

    /// Whether any replica has executed or rejected the entry in `slot`.
    #[must_use]
    pub fn was_applied(&self, slot: Slot) -> bool {
        self.fingerprints.keys().any(|(_, applied)| *applied == slot)
    }

    /// Checks a database's content digest at a slot.
    ///
    /// # Errors
    ///
    /// Fails if another replica reported a different one.
    pub fn content(&mut self, replica: ReplicaId, content: &ScrubbedContent) -> Result<(), Violation> {
        let ScrubbedContent { database, slot, digest, .. } = content;
        let (known, by) = *self.contents.entry((*database, *slot)).or_insert((*digest, replica));
        ensure!(known == *digest, "{by} and {replica} have different data after slot {slot} in database {database}");
        Ok(())
    }

    /// Records the execution version of a replica's process.
    pub fn runs(&mut self, replica: ReplicaId, execution: u32) {
        self.builds.insert(replica, execution);
    }

    /// Records that a client has observed the effects of `slot`.
    pub fn mark_visible(&mut self, slot: Slot) {
        self.visible_slot = self.visible_slot.max(slot);
    }

    /// The minimum slot that a read starting now must observe.
    #[must_use]
    pub fn visible_slot(&self) -> Slot {
        self.visible_slot
    }
}
