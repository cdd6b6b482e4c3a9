//! Input and output types for the interface between the core and its driver.

use std::collections::BTreeMap;
use std::ops::RangeInclusive;

use bytes::Bytes;
use d3b::entry::WriteBudget;
use d3b::{DiskId, ReplicaId, Slot};

use crate::message::Envelope;
use crate::types::{Ballot, Change, ChangeError, Configuration, PersistId, ProposalId, ReadId, Record, Ticks};

/// An event for [`crate::Replica::step`].
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub enum Input {
    /// A message from a peer arrived.
    Message(Envelope),
    /// Appends a command to the log.
    Propose(Proposal),
    /// This batch is durable.
    Persisted(PersistId),
    /// The state machine has applied all slots up to and including this one.
    Applied(Slot),
    /// Requests a read index for a linearizable read.
    Read(ReadId),
    /// The connection to a peer was lost or refused, so the peer may have crashed. This is only a hint: the protocol
    /// works without it.
    ConnectionReset(ReplicaId),
    /// A long message, or a backlog of them, is arriving from a peer, and delays its heartbeats and responses. This is also
    /// only a hint.
    Receiving(ReplicaId),
    /// Transfers leadership to the given member, or to the most up-to-date voter if `None`.
    Transfer(Option<ReplicaId>),
    /// Proposes a configuration change.
    Reconfigure { id: ProposalId, change: Change },
    /// Enables or disables voting, which is initially enabled. While it is disabled, the replica still receives the log
    /// but defers its acknowledgements.
    Vote(bool),
    /// The driver is about to compact the log below this slot, which is durably applied. The core stops reading
    /// earlier slots.
    Compact(Slot),
}

/// A command to append to the log.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct Proposal {
    pub id: ProposalId,
    /// Opaque to the core.
    pub command: Bytes,
    /// A fresh random value from which the entry's seed is derived.
    pub seed: u64,
    /// Limits how much the command may write. Copied into the entry's stamp.
    pub budget: Option<WriteBudget>,
    /// A lower bound for the entry's log time, in milliseconds since the Unix epoch. Capped if it is far ahead of the
    /// quorum's clocks.
    pub earliest_ms: u64,
}

/// Work for the driver. Each list is ordered. The fields may be processed concurrently unless documented otherwise.
#[derive(Debug, Clone, Default, PartialEq, Eq, Hash)]
pub struct Ready {
    /// Write and sync this batch, then report [`Input::Persisted`]. Always `None` while an earlier batch is
    /// outstanding.
    pub persist: Option<PersistBatch>,
    /// Send these messages now.
    pub send_now: Vec<Envelope>,
    /// Send these messages only after `persist` is durable. Empty if `persist` is `None`.
    pub send_after_persist: Vec<Envelope>,
    /// Apply these slots. They are chosen, and durable on this replica's disk.
    pub apply: Option<RangeInclusive<Slot>>,
    pub reads: Vec<ConfirmedRead>,
    pub replies: Vec<Reply>,
}

/// Data to write and sync atomically. A record replaces any older record in its slot. The end of the log is never
/// compacted.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct PersistBatch {
    pub id: PersistId,
    /// The promised ballot, if it has increased.
    pub promised: Option<Ballot>,
    /// Accepted records, in slot order.
    pub records: Vec<Record>,
    /// The configuration to adopt. It is chosen, and this replica holds every slot up to it at the leader's ballot.
    /// Boxed, because it is rare and would enlarge every [`Ready`].
    pub configuration: Option<Box<Configuration>>,
    /// A new value for [`Restored::commit_durable`]. Only some batches have one, because it costs another page write.
    pub commit: Option<Slot>,
}

/// A read that may be served when every slot up to `index` is applied.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub struct ConfirmedRead {
    pub id: ReadId,
    /// At or above the slot of every write that was acknowledged before the read began.
    pub index: Slot,
}

/// The result of a proposal, read or leadership transfer, or a notification that the driver must act on.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub enum Reply {
    /// The command was proposed in `slot`. It is chosen if that slot is applied with this ballot's entry or a later
    /// re-proposal of it. After a leader change, a different command may be chosen in the slot.
    Proposed { id: ProposalId, slot: Slot, ballot: Ballot },
    /// Nothing was proposed: this replica is not the leader, or is transferring leadership or changing the
    /// configuration.
    NotLeader {
        id: ProposalId,
        /// The current leader, if known.
        leader: Option<ReplicaId>,
    },
    /// Nothing was proposed: too many bytes are in flight, or the command is larger than
    /// [`crate::types::Entry::COMMAND_MAX`].
    Overloaded { id: ProposalId },
    /// Nothing was proposed: the change is invalid for the current configuration.
    Rejected { id: ProposalId, error: ChangeError },
    /// This replica needs slots that a peer has compacted from its log. The driver must install a snapshot.
    Behind {
        peer: ReplicaId,
        /// The first slot in the peer's log.
        base: Slot,
    },
    /// Another member has a newer configuration, which may no longer include this replica.
    Superseded { configuration: Box<Configuration> },
    /// No leader confirmed the read. Retry with a new ID.
    ReadFailed { id: ReadId },
    /// A leadership transfer has finished.
    TransferEnded {
        /// Whether this replica has given up leadership.
        handed_over: bool,
    },
}

/// Replica settings, fixed for the lifetime of the process.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct CoreSettings {
    pub id: ReplicaId,
    /// This replica's disk ID. The replica votes only if the configuration lists this disk.
    pub disk: DiskId,
    /// The leader's heartbeat interval.
    pub heartbeat: Ticks,
    /// The lower bound of the randomized election timeout. A member also rejects pre-votes for this long after hearing
    /// from a leader.
    pub election_timeout_min: Ticks,
    /// The upper bound of the randomized election timeout. A leader steps down if it does not hear from a quorum for
    /// this long.
    pub election_timeout_max: Ticks,
    /// Seeds timeout jitter and read request IDs. Every process must draw a fresh seed from the OS; otherwise a
    /// response to the previous process could be mistaken for a response to this one.
    pub seed: u64,
    /// Limits the total size of entries that are not yet both chosen and durable on the leader, and the bytes in flight
    /// to each peer. Proposals beyond the limit fail with [`Reply::Overloaded`].
    pub inflight_bytes_max: usize,
    /// Limits the size of the entries in one Accept, and of the records in one Promise chunk. A larger entry is sent on
    /// its own. The commit index is persisted once per this many bytes of records.
    pub message_bytes_max: usize,
    /// How far log time may run ahead of the quorum's clocks, in milliseconds.
    pub clock_ahead_ms_max: u64,
}

impl CoreSettings {
    /// A command is large if it exceeds `inflight_bytes_max` divided by this.
    const LARGE_COMMAND_DIVISOR: usize = 32;

    /// The part of `inflight_bytes_max` that a command of this size may fill. A few large ones must not keep out all others.
    pub(crate) fn inflight_limit(&self, command_bytes: usize) -> usize {
        let is_large = command_bytes > self.inflight_bytes_max / Self::LARGE_COMMAND_DIVISOR;
        self.inflight_bytes_max - if is_large { self.inflight_bytes_max / 4 } else { 0 }
    }
}

/// The persistent state that a replica loads at startup.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct Restored {
    /// The most recently adopted configuration.
    pub configuration: Configuration,
    /// Every slot up to this one is chosen, and was durable locally at the ballot of the leader that announced the
    /// commit. This is the last [`PersistBatch::commit`], or the configuration's slot if that is higher and the replica
    /// adopted it from the log.
    pub commit_durable: Slot,
    /// The highest durable promise, or [`Ballot::ZERO`].
    pub promised: Ballot,
    /// The first slot in the log. It is 1 until the log is first compacted.
    pub base: Slot,
    /// The last slot with a record, at any ballot, or [`Slot::ZERO`].
    pub last: Slot,
    /// The last slot that the state machine has durably applied.
    pub applied: Slot,
}

/// Read access to durable log records. The core keeps records in memory until they are durable.
pub trait Storage {
    /// Reads the records in `from..=upto`, in order and without gaps. Returns as many as fit in `bytes_max` (measured
    /// by [`crate::types::Entry::size`]), but at least one if any exists.
    ///
    /// # Errors
    ///
    /// Fails if a record is corrupt or unreadable. Such a record must never be reported as absent.
    fn read(&self, from: Slot, upto: Slot, bytes_max: usize) -> Result<Vec<Record>, StorageError>;
}

/// The log is unreadable or inconsistent. The replica must stop.
#[derive(Debug, Clone, PartialEq, Eq, Hash, thiserror::Error)]
#[error("{message}")]
pub struct StorageError {
    /// A description of the error, including the affected slot.
    pub message: String,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum Role {
    /// Follows a leader, or waits for one.
    Follower,
    /// Collects pre-votes.
    PreCandidate,
    /// Collects promises.
    Candidate,
    Leader,
}

/// A snapshot of a replica's state, for status output and metrics.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Status {
    pub role: Role,
    /// The current leader, if known.
    pub leader: Option<ReplicaId>,
    /// The highest ballot that this replica has promised.
    pub promised: Ballot,
    /// The commit index: the end of the log prefix that this replica holds and knows to be chosen.
    pub commit: Slot,
    pub applied: Slot,
    /// The last slot in the log. On a leader, the last slot that it proposed; records from older leaders may follow.
    pub last: Slot,
    /// The first slot in the log.
    pub base: Slot,
    /// Leader only: whether the barrier is chosen, which allows the leader to serve reads.
    pub barrier_chosen: bool,
    /// Leader only.
    pub peers: BTreeMap<ReplicaId, PeerStatus>,
    /// Leader only: whether a leadership transfer is in progress.
    pub transferring: bool,
    /// Whether this replica votes. False if it is a learner, if the configuration lists a different disk for it, or if
    /// a quorum has not yet recorded its start ID.
    pub votes: bool,
    /// Whether a new configuration is proposed or chosen but not yet adopted locally.
    pub changing: bool,
    /// The number of messages dropped since startup because they were malformed or had the wrong cluster, epoch or
    /// recipient.
    pub dropped: u64,
}

/// The leader's view of a peer.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct PeerStatus {
    /// Every slot up to this one is durable on the peer.
    pub upto: Slot,
    /// The last slot that the peer has reported as applied.
    pub applied: Slot,
    /// Whether the leader heard from the peer within an election timeout.
    pub reachable: bool,
}
