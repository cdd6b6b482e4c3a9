//! Basic protocol types: ballots, clocks, IDs and log entries.

use std::fmt;

use bytes::Bytes;
use d3b::entry::WriteBudget;
use d3b::{ReplicaId, Slot};
use serde::{Deserialize, Serialize};

pub use crate::configuration::{
    ActiveSqlite, Change, ChangeError, Configuration, Epoch, HELD_MAX, Member, VOIDED_MAX, Void, Voided,
};

/// A Paxos proposal number. Ballots are ordered by round and then by replica ID, so no two replicas share one.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Ballot {
    /// Increases with each campaign.
    pub round: u64,
    /// The candidate that owns the ballot.
    pub replica: ReplicaId,
}

impl Ballot {
    /// Lower than any ballot used in a campaign.
    pub const ZERO: Ballot = Ballot { round: 0, replica: ReplicaId(0) };
    /// Messages with higher rounds are dropped: no cluster holds that many elections.
    pub const ROUND_MAX: u64 = 1 << 60;
    /// The maximum distance between a message's round and the highest round known to the receiver. Messages beyond it
    /// are dropped, so that a single message cannot exhaust the ballot space. Such a message still raises the known
    /// round by this amount, so if a replica really has such a high ballot, the others catch up after a few of its
    /// messages.
    pub const LEAP_MAX: u64 = 1 << 32;
}

impl fmt::Display for Ballot {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}.{}", self.round, self.replica)
    }
}

/// An instant or a duration on the injected monotonic clock. The driver defines the length of a tick.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(transparent)]
pub struct Ticks(pub u64);

impl Ticks {
    /// Adds a duration, saturating on overflow.
    #[must_use]
    pub fn after(self, span: Ticks) -> Ticks {
        Ticks(self.0.saturating_add(span.0))
    }
}

/// The clock readings for one step.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Hash)]
pub struct Now {
    /// Monotonic clock, for timeouts.
    pub ticks: Ticks,
    /// Wall clock, in milliseconds since the Unix epoch. Used to timestamp entries; safety never depends on it.
    pub clock_ms: u64,
}

/// Log time as announced by a leader, in milliseconds since the Unix epoch.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct LogTime {
    /// The timestamp of the last entry.
    pub reached_ms: u64,
    /// The leader's wall clock, capped so that it is never far ahead of the quorum's clocks. If the clock is set back
    /// below `reached_ms`, log time stops advancing.
    pub clock_ms: u64,
}

impl LogTime {
    /// Returns the log time after `elapsed` has passed. No later entry has an earlier timestamp.
    #[must_use]
    pub fn after(self, elapsed: Ticks) -> u64 {
        self.clock_ms.saturating_add(elapsed.0).max(self.reached_ms)
    }
}

/// Matches a batch in [`crate::Ready`] to its [`crate::Input::Persisted`]. Incremented for each batch.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(transparent)]
pub struct PersistId(pub u64);

/// Identifies a read on the replica that serves it. A process never reuses an ID, even for a retry.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(transparent)]
pub struct ReadId(pub u64);

/// Identifies a proposal within the leader's driver. A process never reuses an ID.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(transparent)]
pub struct ProposalId(pub u64);

/// Metadata that the leader adds to an entry, so that every replica applies it with the same time, randomness and
/// semantics.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Stamp {
    /// Log time, in milliseconds since the Unix epoch. Increases from slot to slot.
    pub time_ms: u64,
    /// Seeds the SQL random functions for this entry.
    pub seed: u64,
    /// The version of the SQL semantics to execute the entry with.
    pub execution: u32,
    /// Limits how much the operation may write. `None` if only the default limits apply.
    pub budget: Option<WriteBudget>,
}

#[derive(Debug, Clone, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum Payload {
    /// A new leader's barrier.
    Noop,
    /// A command for the state machine, opaque to the core.
    Command(Bytes),
    /// The configuration that governs the slots above this one.
    Configuration(Box<Configuration>),
}

/// The value in a log slot.
#[derive(Debug, Clone, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Entry {
    /// Set by the leader that first proposed the entry, and preserved when later leaders re-propose it.
    pub stamp: Stamp,
    pub payload: Payload,
}

impl Entry {
    /// The maximum command size, in bytes. Any replica must be able to send an entry in a single message.
    pub const COMMAND_MAX: usize = 32 << 20;
    /// The end of the year 9999, the latest time that SQLite's date functions support.
    pub const TIME_MS_MAX: u64 = 253_402_300_799_999;

    /// Returns whether a correct leader could have created this entry. Any other entry could halt the replicas that
    /// store or apply it.
    pub(crate) fn is_valid(&self) -> bool {
        let payload = match &self.payload {
            Payload::Noop => true,
            Payload::Command(bytes) => bytes.len() <= Entry::COMMAND_MAX,
            Payload::Configuration(configuration) => configuration.is_valid(),
        };
        self.stamp.time_ms <= Entry::TIME_MS_MAX && payload
    }

    /// Returns the approximate encoded size in bytes, which is used for all size limits.
    #[must_use]
    pub fn size(&self) -> usize {
        48 + match &self.payload {
            Payload::Noop => 0,
            Payload::Command(bytes) => bytes.len(),
            Payload::Configuration(configuration) => 64 + 64 * configuration.members.len(),
        }
    }
}

/// An entry together with the slot and ballot at which it was accepted.
#[derive(Debug, Clone, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Record {
    pub slot: Slot,
    pub ballot: Ballot,
    pub entry: Entry,
}

/// Hashes a seed and some words into one word (splitmix64, chained).
pub(crate) fn mix(seed: u64, words: &[u64]) -> u64 {
    let mixed = |mut state: u64| d3b::splitmix64(&mut state);
    words.iter().fold(mixed(seed), |state, word| mixed(state ^ *word))
}

/// Wraps an ID or statistic so that `Eq` and `Hash` ignore it. This lets the model checker merge equivalent states.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct Uncompared<T>(pub(crate) T);

impl<T> PartialEq for Uncompared<T> {
    fn eq(&self, _: &Self) -> bool {
        true
    }
}

impl<T> Eq for Uncompared<T> {}

impl<T> std::hash::Hash for Uncompared<T> {
    fn hash<H: std::hash::Hasher>(&self, _: &mut H) {}
}
