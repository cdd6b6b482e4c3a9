//! Messages between replicas, including the wrapped consensus messages.

use bytes::Bytes;
use d3b::entry::{FailedEntry, HoldReport};
use d3b::{
    BlobReference, Client, DatabaseId, DatabaseName, Digest, DiskId, IdempotencyKey, ReplicaId, Slot, SqliteVersion,
    Ticket,
};
use d3b_paxos::formation::Hello;
use d3b_paxos::message::Envelope;
use d3b_paxos::starts::StartMessage;
use d3b_paxos::types::{Ballot, Change, ChangeError};
use serde::{Deserialize, Serialize};

use crate::health::crash_loop::Stall;
use crate::health::disk_space::{DiskReport, Need};

/// The replica whose client made a request, and its ticket there.
pub(crate) type Requester = (ReplicaId, Ticket);

/// A message between replicas. Any message may be lost or delayed.
///
/// [`PeerMessage::Forward`] and its reply arrive at most once, because connections never duplicate a frame. This is
/// required: a duplicate could cause the leader to propose a command that it has already rejected. All other messages
/// tolerate duplication.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub enum PeerMessage {
    /// A consensus message.
    Paxos(Envelope),
    /// A cluster bootstrap message.
    Formation(Hello),
    /// A client command for the leader to propose.
    Forward {
        ticket: Ticket,
        /// The encoded command.
        command: Bytes,
        need: Need,
        /// How long the command may wait for its database's write lock, in milliseconds. `None` if it ignores the lock.
        hold_ms: Option<u64>,
    },
    /// The response to [`PeerMessage::Forward`].
    ForwardReply { ticket: Ticket, result: ForwardResult },
    /// Requests a write lock from the leader.
    LockRequest {
        ticket: Ticket,
        owner: LockOwner,
        /// How long the transaction waits if the lock is held, in milliseconds.
        timeout_ms: u64,
    },
    /// The response to [`PeerMessage::LockRequest`].
    LockReply { ticket: Ticket, result: LockResult },
    /// Renews, releases or withdraws a write lock.
    LockUpdate(LockOwner, LockUpdate),
    /// The sender has durably stored this blob, and asks the receiver to fetch it.
    BlobOffer(BlobReference),
    /// The sender has durably stored the offered blob.
    BlobHeld { digest: Digest },
    /// The sender failed to fetch the offered blob.
    BlobFetchFailed {
        digest: Digest,
        /// A description for the log.
        reason: String,
    },
    /// The sender's applied slot, and the hash chains of some of its databases. Only active members send this.
    Gossip {
        /// The last slot that the sender has applied.
        applied: Slot,
        /// Each database's hash chain as of the given slot.
        fingerprints: Vec<(DatabaseId, Slot, [u8; 16])>,
    },
    /// The sender is still fetching the offered blob.
    BlobFetching { digest: Digest },
    /// The sender's capabilities and disk state.
    About(About),
    /// Forwards an operator's membership change or leadership transfer to the leader.
    MemberRequest { ticket: Ticket, request: MemberRequest },
    /// The response to [`PeerMessage::MemberRequest`].
    MemberReply {
        ticket: Ticket,
        /// The slot of the change, or the reason that nothing was changed.
        result: Result<Slot, MemberFailure>,
    },
    /// Requests a snapshot, because the receiver has compacted records that the sender needs, or because the sender is
    /// being rebuilt.
    SnapshotRequest,
    /// A snapshot is available. The receiver first fetches this blob, the manifest, which lists the others.
    SnapshotReady {
        /// The snapshot contains every entry up to this slot.
        slot: Slot,
        manifest: BlobReference,
        /// The sender's SQLite version, if the sender was authoritative when it took the snapshot.
        vouched: Option<SqliteVersion>,
    },
    /// The sender cannot provide a snapshot.
    SnapshotUnavailable {
        /// A description for the log.
        reason: String,
    },
    /// Content digests for some of the sender's databases.
    Contents {
        /// A digest of each database's rows as of the given slot.
        digests: Vec<(DatabaseId, Slot, [u8; 16])>,
    },
    /// A message for disk rollback detection. See [`d3b_paxos::starts`].
    Start {
        message: StartMessage,
        /// See [`PeerMessage::checksum_of`]. These messages can permanently evict a replica, so they must be protected
        /// against bit flips in transit.
        checksum: u64,
    },
    /// Requests the hash chains of the sender's unverified databases from an authoritative replica.
    ChainsRequest(Vec<DatabaseId>),
    /// An authoritative replica's response: each database's hash chain as of the given slot.
    Chains(Vec<(DatabaseId, Slot, [u8; 16])>),
    /// The entries that the sender repeatedly fails to apply. Repeated with every gossip round while there are any.
    FailedEntries(Vec<FailedEntry>),
    /// The sender has applied the account or token change in this slot, even if earlier writes are still running.
    AccountsChanged(Slot),
    /// The sender is transferring leadership. Whichever replica leads next must respect these write locks.
    LocksHandedOver(Vec<HeldLock>),
    /// A write lock from [`PeerMessage::LocksHandedOver`] has ended.
    HandedOverLockEnded(HeldLock),
    /// The sender's promises for a cancellation. Repeated with every gossip round while the hold lasts.
    HoldReport(HoldReport),
}

impl PeerMessage {
    /// Wraps a start message and adds its checksum.
    #[must_use]
    pub fn start(message: StartMessage) -> PeerMessage {
        let checksum = PeerMessage::checksum_of(&message);
        PeerMessage::Start { message, checksum }
    }

    /// Computes the checksum of a start message.
    #[must_use]
    pub fn checksum_of(message: &StartMessage) -> u64 {
        xxhash_rust::xxh3::xxh3_64(&postcard::to_vec(message).expect("start messages are always serializable"))
    }
}

/// Identifies a transaction that holds or requests a database's write lock.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct LockOwner {
    pub db: DatabaseName,
    /// The idempotency key of the transaction's commit, which lets the leader recognize that commit.
    pub key: IdempotencyKey,
    /// Locks are granted round-robin between clients, regardless of how many transactions each one has.
    pub client: Client,
    /// The key of a predicate lock, which excludes only other requests for it. `None` for the database's write lock.
    pub predicate: Option<u64>,
}

/// A granted lock.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct HeldLock {
    pub owner: LockOwner,
    /// The replica that hosts the transaction.
    pub host: ReplicaId,
    /// Identifies its request there.
    pub ticket: Ticket,
    pub grant: LockGrant,
}

/// The database state on which a write lock is granted.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct LockGrant {
    /// The last slot in the leader's log. If the leader is deposed, that slot may not be reached for a long time.
    pub base: Slot,
    /// The leader's ballot.
    pub ballot: Ballot,
    /// Whether another transaction held or wanted the lock when it was requested.
    pub has_waited: bool,
}

/// The leader's response to a lock request.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum LockResult {
    Granted(LockGrant),
    /// The lock was not free in time.
    Busy,
    /// The replica has let a lease expire. If it is still running, it sends the request again.
    Returned,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum LockUpdate {
    /// Extends the lease by [`LOCK_LEASE`](crate::LOCK_LEASE).
    Renew,
    /// Releases all locks of the transaction, and withdraws its request.
    Release,
}

/// A member's capabilities and disk state.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct About {
    /// The newest execution version that the member can apply.
    pub execution: u32,
    /// The number of files that the member still has to fetch, or `None` if unknown.
    pub missing_files: Option<u64>,
    /// A hash of the set of databases that are out of service on the member: 0 if it is empty, `None` if unknown.
    pub unserved: Option<u64>,
    /// The member's disk space, or `None` before its first measurement.
    pub disk: Option<DiskReport>,
    pub sqlite: UpgradeStatus,
    /// The first slot in the member's log.
    pub log_base: Slot,
    /// The poison entry at which the member's current process is stalled.
    pub stall: Option<Stall>,
}

/// A member's SQLite upgrade status.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct UpgradeStatus {
    pub release: SqliteVersion,
    /// Whether the member runs the active version and its databases match the results that clients received. Only then
    /// does it execute requests.
    pub is_authoritative: bool,
    /// The last slot that the member has applied or deferred.
    pub applied: Slot,
    /// The member has executed and committed every entry up to this slot.
    pub executed: Slot,
    /// The member's databases are durable at least up to this slot. After a crash, it may need any later entry from a peer.
    pub durable: Slot,
    /// The member's databases are verified up to this slot.
    pub exact: Slot,
    /// The version that the leader is about to activate. Replicas on any other version pause new requests.
    pub pause_for: Option<SqliteVersion>,
}

impl UpgradeStatus {
    /// Returns whether the member accepts new requests.
    #[must_use]
    pub fn takes_requests(&self) -> bool {
        self.is_authoritative && self.pause_for.is_none_or(|next| next == self.release)
    }
}

/// An operator request that affects cluster membership or leadership.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum MemberRequest {
    /// Change the configuration.
    Change(Change),
    /// Transfer leadership to the given replica, or to the most up-to-date voter if `None`.
    Transfer(Option<ReplicaId>),
    /// Make the next change toward adding a disk. Repeat the request until the configuration lists the disk.
    Join(JoinRequest),
    /// Void a poison entry. The leader knows which members have promised not to apply it.
    Void(Slot),
    /// Start to cancel these chosen entries, at most [`HELD_MAX`](d3b_paxos::types::HELD_MAX). The change holds them, and the next one
    /// voids those that no member has applied.
    Cancel(Vec<Slot>),
}

/// A request to add an empty disk to the cluster.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct JoinRequest {
    pub disk: DiskId,
    /// The address at which members reach the new replica, as `host:port`.
    pub peer: String,
    /// The ID that the operator configured, if any. It is assigned only if it has never been used.
    pub id: Option<ReplicaId>,
}

/// The reason that a membership change or leadership transfer failed.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub enum MemberFailure {
    /// The replica that received the request is not the leader, or does not know of one.
    #[error("there is no leader")]
    NoLeader,
    /// The leader itself is being removed, and must transfer leadership first. The request can be retried.
    #[error("the leader is transferring leadership before its removal")]
    TransferringLeadership,
    /// Another change is in progress, or the leader was only just elected. The request can be retried.
    #[error("another membership change is in progress")]
    InProgress,
    /// The change is invalid for the current configuration.
    #[error("{0}")]
    Rejected(ChangeError),
    /// Too few voters would be reachable after the change.
    #[error(
        "the change would lose quorum: only {reachable} of {voters} voters would be reachable, and {needed} are \
         needed"
    )]
    Quorum {
        /// The number of reachable voters after the change.
        reachable: usize,
        /// The total number of voters after the change.
        voters: usize,
        /// The quorum size after the change.
        needed: usize,
    },
    /// Too many requests are pending.
    #[error("too many pending membership changes")]
    Overloaded,
    /// The entry cannot be voided, because a member has applied it and may have responded to its client.
    #[error("replica {0} has applied slot {1}; stalled replicas will recover from its snapshot")]
    Applied(ReplicaId, Slot),
    /// The entry cannot be voided, because no member is stalled at it.
    #[error("no replica is known to be stalled at slot {0}")]
    NotStalled(Slot),
    /// The entry cannot be voided, because a member may still apply it and respond to its client.
    #[error("replica {0} has not reached slot {1} yet; wait until it either applies the entry or stalls")]
    NotReached(ReplicaId, Slot),
    /// The replica being removed is the only one known to have all databases and media files.
    #[error("replica {0} is the only replica known to have all databases and media files")]
    Files(ReplicaId),
    /// The joining replica has the address of a member that is still running.
    #[error("replica {0} has the same peer address and is still running")]
    AddressInUse(ReplicaId),
    /// The joining replica is configured with the ID of a member at another address.
    #[error("replica ID {0} belongs to a member at another address")]
    IdInUse(ReplicaId),
    /// A write cannot be cancelled without the promise of this member.
    #[error("cannot cancel the write: replica {0} is unreachable, and may have applied it")]
    Unreachable(ReplicaId),
    /// A current or former member has applied the write, or cannot rule that out.
    #[error("cannot cancel the write: a replica has applied it, or could not confirm in time that it has not")]
    TooLate,
    /// The configuration cannot take more voids.
    #[error("cannot cancel the write: too many were cancelled since the replicas last compacted their logs")]
    TooManyVoids,
}

/// The leader's response to a forwarded command.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum ForwardResult {
    /// The command was proposed. It will be chosen in this slot unless the leader changes.
    Proposed { slot: Slot },
    /// The receiver is not the leader, and did not propose the command.
    NotLeader,
    /// The leader's queue is full, so it did not propose the command.
    Overloaded,
    /// A transaction still holds the database's write lock, so the leader did not propose the command.
    Locked,
}
