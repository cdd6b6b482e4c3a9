//! The oracle sees all replicas at once, and checks the invariants:
//!
//! - one value is chosen in a slot, and a durable promise never falls;
//! - a message says no more than its sender's disk holds;
//! - replicas apply only what was chosen, and their fingerprints are equal;
//! - a read sees every write that was acknowledged before it began.

use std::collections::BTreeMap;

use d3b::{DatabaseId, ReplicaId, Slot};
use d3b_paxos::PersistBatch;
use d3b_paxos::types::{Ballot, Configuration, Entry, Payload};

use super::machine::ScrubbedContent;
use crate::oracle;

/// A broken invariant.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct Violation(pub String);

impl From<String> for Violation {
    fn from(text: String) -> Violation {
        Violation(text)
    }
}

/// Returns a [`Violation`] with a text, unless a condition holds.
#[macro_export]
macro_rules! demand {
    ($condition:expr, $($text:tt)+) => {
        if !$condition {
            return Err($crate::sim::oracle::Violation(format!($($text)+)));
        }
    };
}
pub use demand;

/// What is known of all replicas.
#[derive(Debug)]
pub struct SimOracle {
    /// What is chosen and promised.
    pub core: oracle::LogOracle,
    /// Configurations that were proposed, and may be chosen.
    proposed: Vec<Configuration>,
    fingerprints: BTreeMap<(DatabaseId, Slot), ([u8; 16], ReplicaId)>,
    /// Digests of the content of databases, each with the first replica that had it.
    contents: BTreeMap<(DatabaseId, Slot), ([u8; 16], ReplicaId)>,
    /// The execution version of each replica's newest process.
    builds: BTreeMap<ReplicaId, u32>,
    /// The highest slot of which a client has seen anything, by an outcome or by a read.
    told: Slot,
    /// The random values that clients could see, by row, each with the first replica that showed it.
    pub shown: BTreeMap<u64, (u64, ReplicaId)>,
}

impl SimOracle {
    /// The oracle of a cluster with this founding configuration.
    #[must_use]
    pub fn new(founding: Configuration) -> SimOracle {
        SimOracle {
            core: oracle::LogOracle::new(founding),
            proposed: Vec::new(),
            fingerprints: BTreeMap::new(),
            contents: BTreeMap::new(),
            builds: BTreeMap::new(),
            told: Slot::ZERO,
            shown: BTreeMap::new(),
        }
    }

    /// The last configuration, and those that may follow it.
    pub fn possible_configurations(&self) -> impl Iterator<Item = &Configuration> {
        let last = self.core.last_configuration();
        let later = self.proposed.iter().filter(|proposed| proposed.epoch > last.epoch);
        std::iter::once(last).chain(later)
    }

    /// Notes an entry that a replica has proposed or accepted.
    pub fn proposes(&mut self, entry: &Entry) {
        if let Payload::Configuration(configuration) = &entry.payload
            && !self.proposed.contains(configuration)
        {
            self.proposed.push((**configuration).clone());
        }
    }

    /// Checks a batch that is durable on a replica's disk. Returns the ballot of the value that is chosen by it, if there
    /// is one.
    ///
    /// # Errors
    /// A promise fell, a ballot has two values for a slot, two values are chosen, or an execution version begins that a
    /// member does not have.
    pub fn written(&mut self, replica: ReplicaId, batch: &PersistBatch) -> Result<Option<Ballot>, Violation> {
        batch.records.iter().for_each(|record| self.proposes(&record.entry));
        let before = self.core.last_configuration().execution;
        let chosen = self.core.written(replica, batch)?;
        let last = self.core.last_configuration();
        if last.execution > before {
            let has = |id: &ReplicaId| self.builds.get(id).is_some_and(|build| *build >= last.execution);
            let lacks: Vec<ReplicaId> = last.without_readers().filter(|id| !has(id)).collect();
            demand!(lacks.is_empty(), "execution version {} begins, and {lacks:?} do not have it", last.execution);
        }
        Ok(chosen)
    }

    /// Checks the chain that a database has on a replica after a slot.
    ///
    /// # Errors
    /// The chain on another replica is different.
    pub fn fingerprint(
        &mut self,
        replica: ReplicaId,
        key: (DatabaseId, Slot),
        chain: [u8; 16],
    ) -> Result<(), Violation> {
        let (known, by) = *self.fingerprints.entry(key).or_insert((chain, replica));
        demand!(known == chain, "replicas {by} and {replica} differ after slot {} in database {}", key.1, key.0);
        Ok(())
    }

    /// Whether any replica has executed the entry of a slot, or refused it.
    #[must_use]
    pub fn was_applied(&self, slot: Slot) -> bool {
        self.fingerprints.keys().any(|(_, applied)| *applied == slot)
    }

    /// Checks the digest of the content that a database has on a replica after a slot.
    ///
    /// # Errors
    /// The digest on another replica is different.
    pub fn content(&mut self, replica: ReplicaId, content: &ScrubbedContent) -> Result<(), Violation> {
        let ScrubbedContent { database, slot, digest, .. } = content;
        let (known, by) = *self.contents.entry((*database, *slot)).or_insert((*digest, replica));
        demand!(known == *digest, "{by} and {replica} hold different data after slot {slot} in database {database}");
        Ok(())
    }

    /// Notes the execution version of a replica's process.
    pub fn runs(&mut self, replica: ReplicaId, execution: u32) {
        self.builds.insert(replica, execution);
    }

    /// Notes that a client has seen the effects of a slot.
    pub fn tells(&mut self, slot: Slot) {
        self.told = self.told.max(slot);
    }

    /// The slot that a read which begins now must see.
    #[must_use]
    pub fn told(&self) -> Slot {
        self.told
    }
}
