//! Messages between replicas. Those of the consensus protocol are one variant.

use bytes::Bytes;
use d3b::entry::FailedEntry;
use d3b::{Client, DatabaseId, DatabaseName, Digest, IdempotencyKey, ReplicaId, Slot, SqliteVersion, Ticket};
use d3b_paxos::formation::Hello;
use d3b_paxos::message::Envelope;
use d3b_paxos::starts::StartMessage;
use d3b_paxos::types::{Change, ChangeError};
use serde::{Deserialize, Serialize};

use crate::health::disk_space::DiskRoom;

/// One message. Any message may be lost or late. [`PeerMessage::Forward`] and its reply arrive at most once, because
/// connections deliver a frame at most once: a command that the leader has refused must not be proposed after all, by a
/// duplicate. All other messages may be duplicated.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub enum PeerMessage {
    /// A message of the consensus protocol.
    Paxos(Envelope),
    /// A message for forming the cluster.
    Formation(Hello),
    /// A client's command, which the leader is to propose.
    Forward {
        ticket: Ticket,
        /// The encoded command.
        command: Bytes,
    },
    /// The answer to [`PeerMessage::Forward`].
    ForwardReply { ticket: Ticket, result: ForwardResult },
    /// A transaction at the sender asks the leader for a turn.
    TurnRequest {
        ticket: Ticket,
        turn: Turn,
        /// For how many milliseconds the transaction will wait.
        timeout_ms: u64,
    },
    /// The answer to [`PeerMessage::TurnRequest`].
    TurnReply {
        ticket: Ticket,
        /// The last slot that the leader had proposed when the turn began; `None` if there is no turn to be had.
        slot: Option<Slot>,
    },
    /// A transaction has ended that asked for a turn, or needs it no more.
    TurnEnd {
        turn: Turn,
        /// Whether its client has committed it.
        committed: bool,
    },
    /// The sender holds this blob durably, and asks the receiver to fetch it.
    BlobOffer {
        digest: Digest,
        /// Its length in bytes.
        size: u64,
    },
    /// The sender holds the blob that the receiver offered, durably.
    BlobHeld { digest: Digest },
    /// The sender could not fetch the blob that the receiver offered.
    BlobRefused {
        digest: Digest,
        /// Why, for the log.
        reason: String,
    },
    /// How far the sender has applied the log, and the chains of some of its databases. Only replicas that take part
    /// send it.
    Gossip {
        /// The last slot that the sender has applied.
        applied: Slot,
        /// A database, a slot, and the database's chain after that slot.
        fingerprints: Vec<(DatabaseId, Slot, [u8; 16])>,
    },
    /// The sender is still fetching the blob that the receiver offered.
    BlobUnderWay { digest: Digest },
    /// What the sender's build can do, and what it has on its disk.
    About(About),
    /// An operator has asked the sender to change the members or the leader.
    MemberRequest { ticket: Ticket, request: MemberRequest },
    /// The answer to [`PeerMessage::MemberRequest`].
    MemberReply {
        ticket: Ticket,
        /// The slot of the change, or why nothing was changed.
        result: Result<Slot, MemberFailure>,
    },
    /// The sender needs a snapshot, because the receiver's log no longer holds the records that it lacks, or because it
    /// is to be rebuilt.
    SnapshotRequest,
    /// The sender has a snapshot. The receiver begins with fetching this blob, which lists the others.
    SnapshotReady {
        /// The snapshot contains every entry up to this slot.
        slot: Slot,
        digest: Digest,
        /// The length of the blob in bytes.
        size: u64,
        /// The sender's release of SQLite, if it has taken the snapshot as a witness.
        vouched: Option<SqliteVersion>,
    },
    /// The sender has no snapshot to give.
    SnapshotRefused {
        /// Why, for the log.
        reason: String,
    },
    /// Digests of what some of the sender's databases hold.
    Contents {
        /// A database, a slot, and a digest of all rows after that slot.
        digests: Vec<(DatabaseId, Slot, [u8; 16])>,
    },
    /// A message about starts of replicas. See [`d3b_paxos::starts`].
    Start {
        message: StartMessage,
        /// [`PeerMessage::checksum_of`] the message. Such a message can keep a replica from voting for good, and a bit
        /// that the network flipped must not do that.
        checksum: u64,
    },
    /// The sender is stalled: an entry killed its processes, and it does not apply that entry.
    Stalled {
        /// The slot of the entry.
        slot: Slot,
        /// Whether it is certain that the sender never applied it.
        certain: bool,
    },
    /// The sender doubts these databases, and asks a witness for their chains.
    ChainsRequest(Vec<DatabaseId>),
    /// The answer of a witness: a database, a slot, and the database's chain after that slot.
    Chains(Vec<(DatabaseId, Slot, [u8; 16])>),
    /// The entries that the sender repeatedly fails to apply. Repeated with every gossip round while there are any.
    FailedEntries(Vec<FailedEntry>),
    /// The sender has applied the change of accounts or tokens at this slot, even if earlier writes are still running.
    AccountsChanged(Slot),
}

impl PeerMessage {
    /// A message about starts, with its checksum.
    #[must_use]
    pub fn start(message: StartMessage) -> PeerMessage {
        let checksum = PeerMessage::checksum_of(&message);
        PeerMessage::Start { message, checksum }
    }

    /// The checksum of a message about starts.
    #[must_use]
    pub fn checksum_of(message: &StartMessage) -> u64 {
        xxhash_rust::xxh3::xxh3_64(&postcard::to_allocvec(message).expect("plain data can be written"))
    }
}

/// A transaction that is to write to a database.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Turn {
    pub db: DatabaseName,
    /// The key of its commit, by which the leader recognises that.
    pub key: IdempotencyKey,
    /// Clients have their turns one after another, however many transactions each of them has.
    pub client: Client,
}

/// What a member says about its build and its disk.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct About {
    /// The newest execution version that the member can apply.
    pub execution: u32,
    /// How many files the member has yet to fetch; `None` while it does not know.
    pub missing_files: Option<u64>,
    /// The room on its disk; `None` until it has looked.
    pub disk: Option<DiskRoom>,
    pub sqlite: Standing,
}

/// Where a member stands in an update of SQLite.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Standing {
    pub release: SqliteVersion,
    /// Whether its release counts, and its databases hold what clients were told. Only then it answers them.
    pub is_witness: bool,
    /// The last slot that it has applied or deferred.
    pub applied: Slot,
    /// It has executed and committed every entry up to this slot.
    pub executed: Slot,
    /// Its databases are known to be right up to this slot.
    pub exact: Slot,
    /// The leader is about to make this release count. New requests wait on replicas with another one.
    pub pause_for: Option<SqliteVersion>,
}

impl Standing {
    /// Whether the member begins to answer new requests.
    #[must_use]
    pub fn takes_requests(&self) -> bool {
        self.is_witness && self.pause_for.is_none_or(|next| next == self.release)
    }
}

/// What an operator can request of the cluster's membership.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum MemberRequest {
    /// Change the configuration.
    Change(Change),
    /// Hand the leadership over to this replica, or to the one that is best prepared.
    Transfer(Option<ReplicaId>),
}

/// Why the members or the leader were not changed.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub enum MemberFailure {
    /// The replica that was asked does not lead, or knows no leader.
    #[error("there is no leader")]
    NoLeader,
    /// The leader itself is to be removed, and hands the leadership over first. The operator may ask again.
    #[error("the leader hands over first")]
    HandingOver,
    /// Another change is under way, or the leader is too new. The operator may ask again.
    #[error("another change is under way")]
    UnderWay,
    /// The configuration does not allow the change.
    #[error("{0}")]
    Refused(ChangeError),
    /// After the change, too few of the voters would be reachable.
    #[error("only {reachable} of the {voters} replicas that would vote then can be reached, and {needed} are needed")]
    Quorum {
        /// Voters after the change that can be reached.
        reachable: usize,
        /// Voters after the change.
        voters: usize,
        /// A majority of them.
        needed: usize,
    },
    /// Too many requests are under way.
    #[error("too many changes are asked for")]
    Overloaded,
    /// The entry cannot be voided: a member has applied it, and may have answered its client.
    #[error("replica {0} has applied slot {1}; replicas that are stalled there take a snapshot from it")]
    Applied(ReplicaId, Slot),
    /// The entry cannot be voided: no member is stalled at it.
    #[error("no replica is known to be stalled at slot {0}")]
    NotStalled(Slot),
    /// The entry cannot be voided: a member may still apply it, and answer its client.
    #[error("replica {0} is on its way to slot {1}: it will apply the entry there, or be stalled as well")]
    OnItsWay(ReplicaId, Slot),
    /// Only the replica that is to be removed is known to have all media files.
    #[error("no other replica is known to have all media files that replica {0} has")]
    Files(ReplicaId),
}

/// What the leader did with a forwarded command.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum ForwardResult {
    /// The command was proposed. It will be chosen in this slot if the leader stays.
    Proposed { slot: Slot },
    /// The receiver does not lead, and did not propose the command.
    NotLeader {
        /// The leader that the receiver knows.
        leader: Option<ReplicaId>,
    },
    /// The leader's queue is full, so it did not propose the command.
    Overloaded,
}
