//! The values of the protocol as types: ballots, times, ids and log entries.

use std::fmt;

use bytes::Bytes;
use d3b::entry::WriteBudget;
use d3b::{ReplicaId, Slot};
use serde::{Deserialize, Serialize};

pub use crate::configuration::{Change, ChangeError, Configuration, CountingRelease, Epoch, Member, Voided};

/// A numbered attempt to lead. Ballots are ordered by round, then by replica, so two replicas never share one.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Ballot {
    /// Each campaign takes a higher one.
    pub round: u64,
    /// The candidate, and the leader if it wins.
    pub replica: ReplicaId,
}

impl Ballot {
    /// Lower than every ballot that a replica campaigns with.
    pub const ZERO: Ballot = Ballot { round: 0, replica: ReplicaId(0) };
    /// Messages with higher rounds are dropped: no cluster campaigns so often.
    pub const ROUND_MAX: u64 = 1 << 60;
    /// How far a round may be ahead of the rounds that the receiver knows. A message with a higher round is dropped, so
    /// that a single message cannot use up the range of ballots. It still raises the known round by this much: if one
    /// replica has such a high ballot all the same, the others reach it after a few of its messages.
    pub const LEAP_MAX: u64 = 1 << 32;
}

impl fmt::Display for Ballot {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}.{}", self.round, self.replica)
    }
}

/// A point in time or a duration on the injected clock. Only the driver knows how long a tick is.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(transparent)]
pub struct Ticks(pub u64);

impl Ticks {
    /// This point in time plus a duration.
    pub(crate) fn after(self, span: Ticks) -> Ticks {
        Ticks(self.0.saturating_add(span.0))
    }
}

/// The clocks as of one step.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Hash)]
pub struct Now {
    /// Monotonic clock, for timeouts.
    pub ticks: Ticks,
    /// Wall clock in milliseconds since 1970. It stamps entries; safety never depends on it.
    pub clock_ms: u64,
}

/// What a leader says of log time, in milliseconds since 1970.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct LogTime {
    /// The time of the last entry.
    pub reached_ms: u64,
    /// The leader's clock, but never far ahead of those of a quorum. It is below `reached_ms` after it was set back. Log time
    /// stands still then.
    pub clock_ms: u64,
}

impl LogTime {
    /// Log time when the clock has gone on for a while. No later entry has an earlier time.
    #[must_use]
    pub fn after(self, elapsed: Ticks) -> u64 {
        self.clock_ms.saturating_add(elapsed.0).max(self.reached_ms)
    }
}

/// Identifies a batch of writes between [`crate::Ready`] and [`crate::Input::Persisted`]. Each batch adds 1.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(transparent)]
pub struct PersistId(pub u64);

/// Identifies a read at the replica that serves it. A process never uses an id twice; a retry has a new one.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(transparent)]
pub struct ReadId(pub u64);

/// Identifies a proposal at the leader's driver. A process never uses an id twice.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(transparent)]
pub struct ProposalId(pub u64);

/// What the leader adds to an entry, so that every replica applies it with the same time, randomness and semantics.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Stamp {
    /// Log time in milliseconds since 1970. It rises from slot to slot.
    pub time_ms: u64,
    /// Seeds the random functions of the entry's SQL.
    pub seed: u64,
    /// The version of the SQL semantics that the entry is executed with.
    pub execution: u32,
    /// What the entry's operation may write; `None` if only the usual limits hold.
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

/// The value of a slot.
#[derive(Debug, Clone, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Entry {
    /// Made by the leader that first proposed the entry. Later leaders that propose it again keep the stamp.
    pub stamp: Stamp,
    pub payload: Payload,
}

impl Entry {
    /// The largest command in bytes. Every replica that holds an entry must be able to send it in one message.
    pub const COMMAND_MAX: usize = 32 << 20;
    /// The end of the year 9999, the last year of SQLite's date functions.
    pub const TIME_MS_MAX: u64 = 253_402_300_799_999;

    /// Whether a leader can have made this entry. Any other entry could stop the replicas that store or apply it.
    pub(crate) fn is_sane(&self) -> bool {
        let payload = match &self.payload {
            Payload::Noop => true,
            Payload::Command(bytes) => bytes.len() <= Entry::COMMAND_MAX,
            Payload::Configuration(configuration) => configuration.is_sane(),
        };
        self.stamp.time_ms <= Entry::TIME_MS_MAX && payload
    }

    /// The approximate number of bytes on the wire and on disk. Limits are counted in it.
    #[must_use]
    pub fn size(&self) -> usize {
        48 + match &self.payload {
            Payload::Noop => 0,
            Payload::Command(bytes) => bytes.len(),
            Payload::Configuration(configuration) => 64 + 64 * configuration.members.len(),
        }
    }
}

/// An entry as an acceptor holds it: accepted in a slot, at a ballot.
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

/// A field that equality and hash ignore: an id or a statistic. The model checker then sees that two states are equal.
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
