//! The driver's inputs (events) and outputs (effects). They are plain data, so the daemon and the simulator can both
//! execute them.

use std::collections::BTreeSet;
use std::ops::RangeInclusive;

use bytes::Bytes;
use d3b::api::SnapshotProblem;
use d3b::entry::{Applied, FailedEntry, FingerprintRead, Hold, HoldReport};
use d3b::{BlobReference, DatabaseId, Digest, Outcome, ReplicaId, Slot, SqliteVersion, Ticket};
use d3b_paxos::PersistBatch;
use d3b_paxos::starts::Starts;
use d3b_paxos::types::{Configuration, Ticks};
use serde::{Deserialize, Serialize};

use crate::health::disk_space::{DiskReport, Need};
use crate::message::{LockGrant, LockOwner, LockUpdate, MemberFailure, MemberRequest, PeerMessage};

/// An input to the driver. `D` is the proof that a log batch is durable.
#[derive(Debug)]
pub enum Event<D> {
    /// A message from a peer.
    Peer { from: ReplicaId, message: PeerMessage },
    /// A connection to a peer was closed or refused, so the peer may have crashed.
    ConnectionReset(ReplicaId),
    /// A long message, or a backlog of them, is arriving from a peer.
    Receiving(ReplicaId),
    /// An outgoing connection attempt has completed.
    Dialed {
        peer: ReplicaId,
        address: String,
        /// The error, or `None` on success.
        failure: Option<DialFailure>,
    },
    /// A log batch is durable.
    Durable(D),
    /// The initial configuration is durable.
    ConfigurationPersisted(Configuration),
    /// The start IDs used for disk rollback detection are durable.
    StartsPersisted(Box<Starts>),
    /// The engine has applied entries.
    Applied(ApplyReport),
    /// The entry in this slot cannot be applied, because no member can provide the file that it needs.
    FileUnavailable(Slot),
    /// A blob offered by a peer is now stored locally, or could not be fetched.
    BlobFetched { from: ReplicaId, reference: BlobReference, result: Result<(), String> },
    /// A blob offered by a peer is already being fetched.
    BlobFetching { from: ReplicaId, reference: BlobReference },
    /// A client write.
    Write(WriteRequest),
    /// A linearizable client read.
    Read(ReadRequest),
    /// A client is doing stale reads or following a change feed. It is enough to report this once per half
    /// [`CLIENT_ACTIVITY_WINDOW`](crate::CLIENT_ACTIVITY_WINDOW).
    LocalRead,
    /// Ends a write's busy timeout now. If it is waiting for a lock, it soon fails with [`WriteFailure::Busy`].
    CancelLockWait(Ticket),
    /// A transaction requests the write lock. Completed by [`Effect::LockDone`].
    Lock(LockRequest),
    /// A transaction renews or releases its write lock.
    LockUpdate(LockOwner, LockUpdate),
    /// The replica is shutting down, and should transfer leadership if it is the leader.
    TransferLeadership,
    /// An operator requests a membership change or leadership transfer. Completed by [`Effect::MemberRequestDone`].
    MemberRequest {
        ticket: Ticket,
        request: MemberRequest,
        /// When the request times out.
        deadline: Ticks,
    },
    /// An update on the files that this replica still has to fetch.
    MissingFiles {
        /// Their number, or `None` if unknown.
        count: Option<u64>,
        /// The applied slot when the last complete scan started. A learner scans repeatedly.
        scanned: Slot,
        /// Whether every missing database has been reported as [`Event::Corrupt`].
        is_audited: bool,
    },
    /// A new measurement of local free disk space.
    Disk(DiskReport),
    /// The result of taking a snapshot for a peer: its slot and its manifest, the blob that lists its files.
    SnapshotTaken { to: ReplicaId, result: Result<(Slot, BlobReference), String> },
    /// Progress of a snapshot download.
    SnapshotProgress {
        manifest: Digest,
        /// Bytes fetched so far.
        here: u64,
        /// The total snapshot size, in bytes.
        of: u64,
    },
    /// The result of a snapshot download: the slot of the snapshot, which is ready to install.
    SnapshotStaged { manifest: Digest, result: Result<Slot, SnapshotProblem> },
    /// An operator requests that this replica be rebuilt from a peer.
    Rebuild {
        /// Rebuild even if the replica is not quarantined.
        force: bool,
    },
    /// The scrubber has finished reading a database.
    ContentRead {
        database: DatabaseId,
        /// The last slot that modified the database.
        slot: Slot,
        /// The database's hash chain as of that slot. This is the only source for a database that has not been written
        /// since the process started.
        chain: [u8; 16],
        /// A digest of the database's contents.
        digest: [u8; 16],
    },
    /// The scrubber cannot read a database, or found its file structure corrupt.
    DatabaseCorrupt {
        database: DatabaseId,
        /// The last slot that modified the database, or zero if that is unreadable too.
        slot: Slot,
        reason: String,
    },
    /// The complete set of databases that are out of service because they are corrupt or keep failing.
    Corrupt(BTreeSet<DatabaseId>),
    /// The complete list of entries that the engine repeatedly fails to apply.
    FailedEntries(Vec<FailedEntry>),
    /// The engine has decided about more entries of an [`Effect::Hold`].
    HoldReport(HoldReport),
    /// The engine has applied an account or token change in this slot.
    AccountsChanged(Slot),
    /// The result of replacing a corrupt database with a peer's copy: the last slot that modified the copy, and its
    /// hash chain as of that slot.
    DatabaseRepaired { database: DatabaseId, result: Result<(Slot, [u8; 16]), RepairFailure> },
    /// The result of [`Effect::ReadChains`]. `found` is `None` if the database files cannot be listed.
    ChainsRead { asker: ReplicaId, found: Option<Vec<(DatabaseId, FingerprintRead)>> },
    /// The log has exceeded its size or age limit. Records below this slot are durably applied and may be compacted.
    CompactionDue(Slot),
    /// Every entry up to `durable` is durable in every local database, and the dropped databases in `deleted` are gone.
    Checkpointed { durable: Slot, deleted: Vec<DatabaseId> },
}

/// Why a connection to a peer could not be opened.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DialFailure {
    pub reason: String,
    /// Whether the peer has refused it, because it is connected to another process at this replica's address.
    pub is_duplicate: bool,
}

#[derive(Debug)]
pub struct WriteRequest {
    pub ticket: Ticket,
    /// The encoded command to replicate. If it is empty, nothing is proposed, and the request completes once a majority
    /// has stored the blob.
    pub command: Bytes,
    pub need: Need,
    /// A blob that a majority must store before the command is proposed.
    pub blob: Option<BlobReference>,
    /// Until when the write waits for its database's write lock. `None` if it ignores the lock.
    pub busy_until: Option<Ticks>,
    /// When the request times out. It is extended while the write waits for the lock.
    pub deadline: Ticks,
    /// How much longer the request waits for its outcome if its entry is chosen by the deadline.
    pub extension: Ticks,
}

#[derive(Debug)]
pub struct ReadRequest {
    pub ticket: Ticket,
    /// When the request times out.
    pub deadline: Ticks,
}

#[derive(Debug, Clone)]
pub struct LockRequest {
    pub ticket: Ticket,
    pub owner: LockOwner,
    /// Until when the transaction waits if the lock is held.
    pub busy_until: Ticks,
    /// When the request fails if no leader has replied. While there is a leader, the request lasts until `busy_until` anyway.
    pub deadline: Ticks,
}

/// A range of entries to apply. All of them are chosen, and durable in this replica's log.
#[derive(Debug)]
pub struct ApplyRange {
    pub slots: RangeInclusive<Slot>,
    /// The voided slots in `slots`, and with the first range also those of parked entries. The engine rejects these entries
    /// without executing them.
    pub voided: Vec<Slot>,
}

/// The engine's progress on a range of entries.
#[derive(Debug)]
pub struct ApplyReport {
    /// Every entry up to this slot is applied, or deferred until a read or a checkpoint needs it.
    pub applied: Slot,
    /// Fingerprints for all entries up to this slot are in this report or an earlier one. May lag behind `applied`.
    pub executed: Slot,
    /// Outcomes of commands that this process received from its own clients.
    pub own: Vec<OwnOutcome>,
    /// The database's fingerprint after each entry that affected it, in slot order.
    pub fingerprints: Vec<(DatabaseId, Slot, [u8; 16])>,
    /// Whether the engine has consumed the whole range of the [`Effect::Apply`]. Results may still follow in later
    /// reports.
    pub finished: bool,
}

impl ApplyReport {
    /// Builds the report for `process`, omitting the outcomes of commands that originated elsewhere.
    #[must_use]
    pub fn new(process: Process, applied: Slot, executed: Slot, entries: Vec<Applied>, finished: bool) -> ApplyReport {
        let mut report = ApplyReport { applied, executed, own: Vec::new(), fingerprints: Vec::new(), finished };
        for entry in entries {
            if let (Some(database), Some(fingerprint)) = (entry.database, entry.fingerprint) {
                report.fingerprints.push((database, entry.slot, fingerprint));
            }
            let is_local =
                |origin: &d3b::Origin| origin.replica == process.replica && origin.incarnation == process.incarnation;
            if let (Some(origin), Some(outcome)) = (entry.origin.filter(is_local), entry.outcome) {
                report.own.push(OwnOutcome { ticket: origin.ticket, slot: entry.executed_at, outcome });
            }
        }
        report
    }
}

/// Identifies one process of a replica. Commands carry it so that each outcome can be routed to the waiting client.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Process {
    pub replica: ReplicaId,
    /// A random value, unique to each process.
    pub incarnation: u64,
}

/// The outcome of a command that this process received from a client.
#[derive(Debug)]
pub struct OwnOutcome {
    pub ticket: Ticket,
    /// The slot in which the command was executed. A command that is proposed twice is executed only once.
    pub slot: Slot,
    pub outcome: Outcome,
}

/// An action requested by the driver. The caller must execute effects in the order in which they are returned.
#[derive(Debug)]
pub enum Effect<D> {
    /// Write a batch to the log. Completed by [`Event::Durable`].
    Persist(PersistBatch),
    /// Persist the initial configuration. Completed by [`Event::ConfigurationPersisted`].
    PersistConfiguration(Configuration),
    /// Persist the known start IDs. Completed by [`Event::StartsPersisted`].
    PersistStarts(Box<Starts>),
    /// Send a message. Delivery is best-effort.
    Send { to: ReplicaId, message: PeerMessage },
    /// Send messages that were waiting for a log batch, which is now durable.
    SendDependent { proof: D, messages: Vec<(ReplicaId, PeerMessage)> },
    /// Apply entries. Completed by [`Event::Applied`].
    Apply(ApplyRange),
    /// Reject an entry from [`Event::FailedEntries`] instead of executing it, because the cluster has voided it.
    Void(FailedEntry),
    /// Replace the engine's hold, before it receives any later range. Produces [`Event::HoldReport`].
    Hold {
        hold: Hold,
        /// The entries of the previous hold that the cluster has voided.
        voided: Vec<Slot>,
    },
    /// Fetch a blob from the peer that offered it. Completed by [`Event::BlobFetched`], or by [`Event::BlobFetching`]
    /// if it is already being fetched.
    FetchBlob { from: ReplicaId, reference: BlobReference },
    /// Persist the quarantine and its reason, so that the replica does not vote after a restart either.
    PersistQuarantine(String),
    /// Persist the marker. It must be durable before any later effect is executed.
    PersistUpgradeMarker(UpgradeMarker),
    /// Read the hash chains of the given databases from disk, or of all databases if `None`. Completed by
    /// [`Event::ChainsRead`].
    ReadChains { asker: ReplicaId, databases: Option<Vec<DatabaseId>> },
    /// Take a database out of service, because it is corrupt and another member has an intact copy, or because it has
    /// diverged from the majority.
    StopServing { database: DatabaseId, reason: String },
    /// Replace an out-of-service database with a peer's copy. Completed by [`Event::DatabaseRepaired`].
    RepairDatabase { database: DatabaseId, from: ReplicaId },
    /// Allow stale reads from whatever remains of a database that is corrupt on every voter.
    ServeRemains { database: DatabaseId },
    /// Scrub a database soon. It is corrupt on a peer, which needs to know whether the local copy is intact.
    CheckDatabase { database: DatabaseId },
    /// Connect to the members of this configuration, which is either adopted or about to arrive through the log.
    Connect(Configuration),
    /// Persist a newer configuration that other members have adopted, and restart the replica with it.
    RestartWith(Configuration),
    /// Take a snapshot for a peer. Completed by [`Event::SnapshotTaken`].
    TakeSnapshot {
        to: ReplicaId,
        /// The current configuration. The snapshot must include this configuration's slot.
        configuration: Configuration,
        /// The snapshot is only useful to the peer if it ends after this slot.
        above: Slot,
    },
    /// Download a snapshot from a peer. Produces periodic [`Event::SnapshotProgress`] events, and is completed by
    /// [`Event::SnapshotStaged`].
    FetchSnapshot {
        from: ReplicaId,
        /// The blob that lists the snapshot's files.
        manifest: BlobReference,
        /// Whether every database must be replaced. Otherwise those that match the snapshot need not be downloaded.
        rebuild: bool,
    },
    /// Restart the replica from a downloaded snapshot.
    InstallSnapshot { manifest: Digest },
    /// Complete a membership change or leadership transfer request.
    MemberRequestDone {
        ticket: Ticket,
        /// The slot in which the change was proposed, or the reason that nothing was changed.
        result: Result<Slot, MemberFailure>,
    },
    /// Delete log records below this slot. The core will not read them again.
    CompactLog(Slot),
    /// Complete a client write.
    WriteDone {
        ticket: Ticket,
        /// The slot and outcome, or the reason that there is no outcome.
        result: Result<(Slot, Outcome), WriteFailure>,
    },
    /// Complete a write lock request.
    LockDone { ticket: Ticket, result: Result<LockGrant, LockFailure> },
    /// Complete a read-index request. The read then waits for its database outside the driver.
    ReadDone {
        ticket: Ticket,
        /// The read index, or the reason that there is none.
        result: Result<Slot, Unavailable>,
    },
}

/// The persistent state of a SQLite upgrade on one replica.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct UpgradeMarker {
    /// The SQLite version that last used the databases, or `None` if unknown.
    pub version: Option<SqliteVersion>,
    /// The local effects of all entries up to this slot are correct, even if that version reapplies some of them.
    pub verified_slot: Slot,
    /// Whether later entries are unverified: their local effects may differ from the results that clients received.
    pub unverified: bool,
}

impl UpgradeMarker {
    /// The default for a disk without a stored marker.
    pub const FIRST: UpgradeMarker =
        UpgradeMarker { version: Some(SqliteVersion::FIRST), verified_slot: Slot::ZERO, unverified: false };
}

/// The reason that a write has no outcome.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum WriteFailure {
    /// The write was never proposed, so it has no effect.
    #[error(transparent)]
    Unavailable(#[from] Unavailable),
    /// The local or the leader's write queue is full. The write was never proposed.
    #[error("too many writes in flight")]
    Overloaded,
    /// The write may have been proposed, so it may still take effect.
    #[error("the write was submitted to the cluster, but timed out before its outcome was known")]
    OutcomeUnknown,
    /// The write was never proposed, because a majority did not store its file.
    #[error("the file could not be replicated to a majority of replicas")]
    BlobNotHeld,
    /// The write was never proposed, because a transaction held the write lock for the whole busy timeout.
    #[error("database is locked")]
    Busy,
}

/// The reason that a write lock was not granted.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum LockFailure {
    /// Another transaction held it for the whole busy timeout.
    Busy,
    Unavailable(Unavailable),
}

/// The reason that a corrupt database could not be replaced with a peer's copy.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub enum RepairFailure {
    /// The peer's copy is also corrupt.
    #[error("the peer's copy is also corrupt: {0}")]
    Corrupt(String),
    #[error("not enough disk space for the copy")]
    NoSpace,
    #[error("{0}")]
    Other(String),
}

/// The reason that this replica cannot serve a request.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum Unavailable {
    /// No leader with a quorum was found before the deadline.
    #[error("no majority of replicas could be reached in time")]
    NoQuorum,
    /// The cluster is still forming.
    #[error("{}", waiting_for(.missing))]
    Forming {
        /// The initial members that this replica has not heard from.
        missing: Vec<ReplicaId>,
    },
    /// This replica is no longer a member of the cluster.
    #[error("{reason}")]
    Evicted { reason: String },
    /// This replica's data has diverged from the majority.
    #[error("this replica is quarantined: {reason}")]
    Quarantined { reason: String },
    /// The entry in this slot repeatedly crashed the replica, which has stopped applying entries.
    #[error("this replica is stalled at slot {slot}: the entry repeatedly crashed the process")]
    Stalled { slot: Slot },
    /// The local disk is full, so the replica has stopped applying entries.
    #[error("this replica's disk is full; it cannot apply entries until space is freed")]
    DiskFull,
    /// This replica is not authoritative: its SQLite version may have produced different results than the active
    /// version.
    #[error("a SQLite upgrade is in progress, and this replica's databases have not been verified yet")]
    SqliteUpgrade,
    /// The read queue is full.
    #[error("too many reads in flight")]
    Overloaded,
}

/// Describes what a replica without a configuration is waiting for. `missing` lists the initial members that it has not
/// heard from.
pub(crate) fn waiting_for(missing: &[ReplicaId]) -> String {
    if missing.is_empty() {
        return "this replica is not a member yet: waiting for the cluster to form or to add it".to_owned();
    }
    format!("the cluster is forming: waiting for replica {}", list_ids(missing.iter().copied()))
}

/// Formats replica IDs as `1, 2, 3`.
pub(crate) fn list_ids(ids: impl IntoIterator<Item = ReplicaId>) -> String {
    ids.into_iter().map(|id| id.to_string()).collect::<Vec<_>>().join(", ")
}
