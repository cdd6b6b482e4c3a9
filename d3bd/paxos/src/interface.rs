//! The interface between the core and its driver: what goes in, and what comes out.

use std::collections::BTreeMap;
use std::ops::RangeInclusive;

use bytes::Bytes;
use d3b::entry::WriteBudget;
use d3b::{DiskId, ReplicaId, Slot};

use crate::message::Envelope;
use crate::types::{Ballot, Change, ChangeError, Configuration, PersistId, ProposalId, ReadId, Record, Ticks};

/// Something that happened, for [`crate::Replica::step`].
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub enum Input {
    /// A message from a peer arrived.
    Message(Envelope),
    /// Put a command into the log.
    Propose(Proposal),
    /// This batch is durable.
    Persisted(PersistId),
    /// The state machine has applied every slot up to this one.
    Applied(Slot),
    /// Find an index at which this read is linearizable.
    Read(ReadId),
    /// The connection to a peer broke or was refused, so its process may be dead. Only a hint: the protocol works
    /// without it.
    ConnectionReset(ReplicaId),
    /// Hand the leadership to this member, or to the most up-to-date one.
    Transfer(Option<ReplicaId>),
    /// Change the configuration.
    Reconfigure { id: ProposalId, change: Change },
    /// Whether this replica may vote; true after the start. While false, the replica still receives the log, but
    /// acknowledges it only later.
    Vote(bool),
    /// The driver is about to cut the log below this slot, which is applied durably. The core reads no lower slot any
    /// more.
    Cut(Slot),
}

/// A command to put into the log.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct Proposal {
    pub id: ProposalId,
    /// Opaque to the core.
    pub command: Bytes,
    /// Fresh randomness. The entry's seed is derived from it.
    pub seed: u64,
    /// What the command may write. It goes into the entry's stamp.
    pub budget: Option<WriteBudget>,
    /// The entry gets no earlier log time, in milliseconds since 1970, unless that would be far ahead of the clocks of a quorum.
    pub earliest_ms: u64,
}

/// What the driver has to do. Every list is in order. The parts may be carried out concurrently, except where a field
/// says otherwise.
#[derive(Debug, Clone, Default, PartialEq, Eq, Hash)]
pub struct Ready {
    /// Write and sync this batch, then report [`Input::Persisted`]. `None` while an earlier batch is not durable yet.
    pub persist: Option<PersistBatch>,
    /// Send these messages now.
    pub send_now: Vec<Envelope>,
    /// Send these messages when `persist` is durable, and never before. Empty if `persist` is `None`.
    pub send_after_persist: Vec<Envelope>,
    /// Apply these slots. They are chosen, and durable on this replica's disk.
    pub apply: Option<RangeInclusive<Slot>>,
    pub reads: Vec<ConfirmedRead>,
    pub replies: Vec<Reply>,
}

/// What to write and sync atomically. A record replaces the older record of its slot. Records are never truncated.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct PersistBatch {
    pub id: PersistId,
    /// The promised ballot, if it has risen.
    pub promised: Option<Ballot>,
    /// Accepted records, by ascending slot.
    pub records: Vec<Record>,
    /// The configuration to adopt. It is chosen, and this replica holds every slot up to it at the leader's ballot.
    pub configuration: Option<Configuration>,
}

/// A read that may be served when every slot up to `index` is applied.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub struct ConfirmedRead {
    pub id: ReadId,
    /// At or above the slot of every write that was acknowledged before the read began.
    pub index: Slot,
}

/// An answer to a proposal, a read or a transfer, or news that the driver must act on.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub enum Reply {
    /// The command was proposed in this slot. It is chosen if this slot is applied with the entry of this ballot, or
    /// with a later re-proposal of that entry. After a change of leaders another command may be chosen in the slot.
    Proposed { id: ProposalId, slot: Slot, ballot: Ballot },
    /// Nothing was proposed: this replica does not lead, or is handing over.
    NotLeader {
        id: ProposalId,
        /// The leader, if this replica knows it.
        leader: Option<ReplicaId>,
    },
    /// Nothing was proposed: too many bytes are in flight, or the command is larger than
    /// [`crate::types::Entry::COMMAND_MAX`].
    Overloaded { id: ProposalId },
    /// Nothing was proposed: the change does not fit the configuration.
    Refused { id: ProposalId, error: ChangeError },
    /// This replica needs slots that a peer has cut from its log. The driver must install a snapshot.
    Behind {
        peer: ReplicaId,
        /// The first slot that the peer's log holds.
        base: Slot,
    },
    /// A member of the cluster has a newer configuration than this replica, which may have been removed.
    Superseded { configuration: Box<Configuration> },
    /// No leader confirmed the read. Ask again with a new id.
    ReadFailed { id: ReadId },
    /// A transfer of the leadership has ended.
    TransferEnded {
        /// Whether another replica leads now.
        handed_over: bool,
    },
}

/// The settings of a replica, fixed for the life of its process.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct CoreSettings {
    pub id: ReplicaId,
    /// The disk that this replica runs on. It votes only if the configuration names this disk.
    pub disk: DiskId,
    /// How often a leader sends a heartbeat.
    pub heartbeat: Ticks,
    /// The shortest time without a leader after which a follower campaigns. For the same time after it heard a leader,
    /// a member refuses pre-votes.
    pub election_timeout_min: Ticks,
    /// The longest time without a leader after which a follower campaigns. A leader that hears no quorum for this time
    /// steps down.
    pub election_timeout_max: Ticks,
    /// Seeds the jitter and the ids of this process's read requests. It must be fresh randomness from the OS in every
    /// process: with an old seed, an answer to the previous process could be taken for an answer to this one.
    pub seed: u64,
    /// Limits the bytes of entries that are not yet both chosen and durable at the leader, and the bytes in flight to
    /// one peer. Above it, proposals get [`Reply::Overloaded`].
    pub inflight_bytes_max: usize,
    /// Limits the bytes of entries in one Accept and of records in one chunk of a Promise. A larger entry is sent
    /// alone.
    pub message_bytes_max: usize,
    /// How far log time may run ahead of the clocks of a quorum, in milliseconds.
    pub clock_ahead_ms_max: u64,
}

/// What a replica finds on its disk when its process starts.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct Restored {
    /// The configuration that was adopted last.
    pub configuration: Configuration,
    /// Every slot up to this one is chosen, and was durable here at the ballot of the leader that said so. It is the
    /// configuration's slot if this replica adopted the configuration when it was chosen, and zero if it was told the
    /// configuration when it joined.
    pub commit_durable: Slot,
    /// The highest durable promise, or [`Ballot::ZERO`].
    pub promised: Ballot,
    /// The log base: the first slot that the log holds. It is 1 until the log is cut.
    pub base: Slot,
    /// The last slot with a record, at any ballot, or [`Slot::ZERO`].
    pub last: Slot,
    /// The last slot that the state machine has applied durably.
    pub applied: Slot,
}

/// Reads durable records. The core itself keeps the records that are not durable yet.
pub trait Storage {
    /// The records of the slots `from..=upto`, ascending and without gaps: as many as fit into `bytes_max` bytes
    /// ([`crate::types::Entry::size`]), but at least one if there is any.
    ///
    /// # Errors
    /// A record is damaged or cannot be read. An unreadable record is never reported as absent.
    fn read(&self, from: Slot, upto: Slot, bytes_max: usize) -> Result<Vec<Record>, StorageError>;
}

/// The log cannot be read, or contradicts itself. The replica must stop.
#[derive(Debug, Clone, PartialEq, Eq, Hash, thiserror::Error)]
#[error("{message}")]
pub struct StorageError {
    /// Names the slot.
    pub message: String,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum Role {
    /// Follows a leader, or waits for one.
    Follower,
    /// Asks the voters whether they would promise.
    PreCandidate,
    /// Collects promises.
    Candidate,
    Leader,
}

/// The state of a replica, for people and metrics.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Status {
    pub role: Role,
    /// The leader, if this replica knows it.
    pub leader: Option<ReplicaId>,
    /// The highest ballot that this replica has promised.
    pub promised: Ballot,
    /// The end of the prefix that this replica holds and knows to be chosen.
    pub commit: Slot,
    pub applied: Slot,
    /// The last slot of the log. For a leader: the last slot that it has proposed. Records of older leaders may follow.
    pub last: Slot,
    /// The first slot of the log.
    pub base: Slot,
    /// Leader only: whether its barrier is chosen, so that it serves reads.
    pub barrier_chosen: bool,
    /// Leader only.
    pub peers: BTreeMap<ReplicaId, PeerStatus>,
    /// Leader only: whether it is handing over.
    pub transferring: bool,
    /// Whether this replica votes. It does not if it is a learner, if the configuration names another disk for it, or
    /// until a quorum has noted its start.
    pub votes: bool,
    /// Whether a new configuration is proposed or chosen, and not yet adopted here.
    pub changing: bool,
    /// Messages dropped since the start: malformed, or of another cluster, epoch or receiver.
    pub dropped: u64,
}

/// A peer as its leader sees it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct PeerStatus {
    /// The peer holds every slot up to this one durably.
    pub upto: Slot,
    /// The last slot that the peer has reported as applied.
    pub applied: Slot,
    /// Whether the leader heard from the peer within an election timeout.
    pub reachable: bool,
}
