//! The driver's inputs (events) and outputs (effects). They are plain values, so that the daemon and the simulator can
//! both carry them out.

use std::collections::BTreeSet;
use std::ops::RangeInclusive;

use bytes::Bytes;
use d3b::entry::{Applied, FailedEntry, FingerprintRead};
use d3b::{BlobReference, DatabaseId, Digest, Outcome, ReplicaId, Slot, SqliteVersion, Ticket};
use d3b_paxos::PersistBatch;
use d3b_paxos::starts::Starts;
use d3b_paxos::types::{Configuration, Ticks};
use serde::{Deserialize, Serialize};

use crate::health::disk_space::DiskRoom;
use crate::message::{MemberFailure, MemberRequest, PeerMessage, Turn};

/// An input of the driver. `D` proves that a batch of the log is durable.
#[derive(Debug)]
pub enum Event<D> {
    /// A message from a peer.
    Peer { from: ReplicaId, message: PeerMessage },
    /// A connection to a peer ended or was refused: the peer's process may be dead.
    ConnectionReset(ReplicaId),
    /// An attempt to open the connection for messages to a peer has ended.
    Dialed {
        peer: ReplicaId,
        address: String,
        /// Why it failed; `None` if it succeeded.
        failure: Option<String>,
    },
    /// The log has written a batch.
    Durable(D),
    /// The log has written the configuration that formed the cluster.
    ConfigurationPersisted(Configuration),
    /// The log has written the ids of the starts of replicas, by which members recognise an old copy of a disk.
    StartsPersisted(Box<Starts>),
    /// The engine has applied entries.
    Applied(ApplyReport),
    /// The entry at a slot cannot be applied, because no member gives the file that it needs.
    FileUnavailable(Slot),
    /// A blob that a peer offered is on this replica's disk now, or could not be fetched.
    BlobFetched { from: ReplicaId, reference: BlobReference, result: Result<(), String> },
    /// A blob that a peer offers is being fetched already.
    BlobUnderWay { from: ReplicaId, reference: BlobReference },
    /// A client wants to write.
    Write(WriteRequest),
    /// A client wants a linearizable read.
    Read(ReadRequest),
    /// A client reads without a read index, or follows changes. Once in half of [`CLIENTS_STAY`](crate::CLIENTS_STAY) is enough.
    LocalRead,
    /// A transaction wants to write without conflicts. Answered by [`Effect::TurnDone`].
    Turn(TurnRequest),
    /// A transaction has ended that asked for a turn, or needs it no more.
    TurnEnd {
        turn: Turn,
        /// Whether its client has committed it.
        committed: bool,
    },
    /// The replica is about to stop: if it leads, it hands the leadership over.
    HandOver,
    /// An operator wants to change the members or the leader. Answered by [`Effect::MemberRequestDone`].
    MemberRequest {
        ticket: Ticket,
        request: MemberRequest,
        /// When the operator's request times out.
        deadline: Ticks,
    },
    /// How many files this replica should hold and does not have yet; `None` while that is not known.
    MissingFiles(Option<u64>),
    /// How much room the disk of this replica has.
    Disk(DiskRoom),
    /// A snapshot for a peer has been taken, or could not be. Holds its slot and its manifest, which is the blob that
    /// lists its files.
    SnapshotTaken { to: ReplicaId, result: Result<(Slot, BlobReference), String> },
    /// More bytes of a snapshot have been fetched.
    SnapshotProgress {
        manifest: Digest,
        /// Bytes fetched so far.
        here: u64,
        /// Bytes of the whole snapshot.
        of: u64,
    },
    /// A snapshot has been fetched and can be installed, or could not be fetched. Holds its slot.
    SnapshotStaged { manifest: Digest, result: Result<Slot, String> },
    /// An operator wants this replica to be rebuilt from a peer.
    Rebuild {
        /// Rebuild it even if it is not quarantined.
        force: bool,
    },
    /// The scrubber has read a whole database.
    ContentRead {
        database: DatabaseId,
        /// The last slot that had changed the database.
        slot: Slot,
        /// The database's chain after that slot. A database that was not written since the process started has no other
        /// source for it.
        chain: [u8; 16],
        /// A digest of the whole content.
        digest: [u8; 16],
    },
    /// The scrubber cannot read a database, or finds the structure of its file broken.
    DatabaseBroken {
        database: DatabaseId,
        /// The last slot that had changed the database; zero if that cannot be read either.
        slot: Slot,
        problem: String,
    },
    /// The engine serves all databases but these, because they are corrupt or keep failing.
    Corrupt(BTreeSet<DatabaseId>),
    /// The engine repeatedly fails to apply these entries, and no others.
    FailedEntries(Vec<FailedEntry>),
    /// The engine has applied the change of accounts or tokens at this slot.
    AccountsChanged(Slot),
    /// A copy of a peer has taken the place of a damaged database, or could not. Holds the last slot that had changed the copy,
    /// and the chain after it.
    DatabaseRepaired { database: DatabaseId, result: Result<(Slot, [u8; 16]), RepairFailure> },
    /// The answer to [`Effect::ReadChains`]; `None` if the files cannot be listed.
    ChainsRead { asker: ReplicaId, found: Option<Vec<(DatabaseId, FingerprintRead)>> },
    /// The log has become too large or too old. It may drop the records below this slot, which are all durably applied.
    CutDue(Slot),
}

#[derive(Debug)]
pub struct WriteRequest {
    pub ticket: Ticket,
    /// The encoded command, as every replica stores it. If it is empty, nothing is proposed: the request is done when a
    /// majority holds the blob.
    pub command: Bytes,
    /// The blob that a majority must hold before the command is proposed.
    pub blob: Option<BlobReference>,
    /// When the request times out.
    pub deadline: Ticks,
}

#[derive(Debug)]
pub struct ReadRequest {
    pub ticket: Ticket,
    /// When the request times out.
    pub deadline: Ticks,
}

#[derive(Debug)]
pub struct TurnRequest {
    pub ticket: Ticket,
    pub turn: Turn,
    /// When the transaction goes on without its turn.
    pub deadline: Ticks,
}

/// What the engine did with a range of entries.
#[derive(Debug)]
pub struct ApplyReport {
    /// Every entry up to this slot is applied, or deferred until a read or a checkpoint needs it.
    pub applied: Slot,
    /// The fingerprints of all entries up to this slot are in this report or an earlier one. It may lag.
    pub executed: Slot,
    /// Outcomes of the commands that this process took from its clients.
    pub own: Vec<OwnOutcome>,
    /// The fingerprint of a database after each entry that concerned it, in order of slots.
    pub fingerprints: Vec<(DatabaseId, Slot, [u8; 16])>,
    /// Whether the engine has taken the whole range of [`Effect::Apply`]. Results may follow in later reports.
    pub finished: bool,
}

impl ApplyReport {
    /// The report for the driver of one process. It leaves out the outcomes of commands that other processes took.
    #[must_use]
    pub fn new(process: Process, applied: Slot, entries: Vec<Applied>, finished: bool) -> ApplyReport {
        let mut report =
            ApplyReport { applied, executed: Slot::ZERO, own: Vec::new(), fingerprints: Vec::new(), finished };
        for entry in entries {
            if let (Some(database), Some(fingerprint)) = (entry.database, entry.fingerprint) {
                report.fingerprints.push((database, entry.slot, fingerprint));
            }
            let ours =
                |origin: &d3b::Origin| origin.replica == process.replica && origin.incarnation == process.incarnation;
            if let (Some(origin), Some(outcome)) = (entry.origin.filter(ours), entry.outcome) {
                report.own.push(OwnOutcome { ticket: origin.ticket, slot: entry.executed_at, outcome });
            }
        }
        report
    }
}

/// Identifies one process of a replica. Commands carry it, so that an outcome finds the client that waits for it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Process {
    pub replica: ReplicaId,
    /// Random; every process has another one.
    pub incarnation: u64,
}

/// The outcome of a command that this process took from a client.
#[derive(Debug)]
pub struct OwnOutcome {
    pub ticket: Ticket,
    /// The slot at which the command was executed. A command that was proposed twice is executed once.
    pub slot: Slot,
    pub outcome: Outcome,
}

/// An output of the driver: something to do. The owner carries effects out in the order in which they are emitted.
#[derive(Debug)]
pub enum Effect<D> {
    /// Write a batch to the log; answered by [`Event::Durable`].
    Persist(PersistBatch),
    /// Write the configuration that forms the cluster; answered by [`Event::ConfigurationPersisted`].
    PersistConfiguration(Configuration),
    /// Write the known starts of replicas; answered by [`Event::StartsPersisted`].
    PersistStarts(Box<Starts>),
    /// Send a message. It may be lost.
    Send { to: ReplicaId, message: PeerMessage },
    /// Send messages that depend on a batch of the log, which is durable now.
    SendDependent { proof: D, messages: Vec<(ReplicaId, PeerMessage)> },
    /// Apply entries. Answered by [`Event::Applied`].
    Apply {
        /// Slots of the entries, which are all chosen and on this replica's disk.
        range: RangeInclusive<Slot>,
        /// Slots of the range whose entries are voided: the engine refuses them instead of executing them.
        voided: Vec<Slot>,
    },
    /// Reject an entry of [`Event::FailedEntries`] instead of executing it: the cluster has voided it.
    Void(FailedEntry),
    /// Fetch a blob from the peer that offered it. Answered by [`Event::BlobFetched`], and by [`Event::BlobUnderWay`]
    /// if it is being fetched already.
    FetchBlob { from: ReplicaId, reference: BlobReference },
    /// Write to disk that this replica is quarantined, and why: after a restart it must not vote either.
    PersistQuarantine(String),
    /// Write the mark to disk, durably, before any later effect.
    PersistReleaseMark(ReleaseMark),
    /// Read the chains of some databases from their files, or of all. Answered by [`Event::ChainsRead`].
    ReadChains { asker: ReplicaId, databases: Option<Vec<DatabaseId>> },
    /// Stop serving a database: its file is broken here and another member has it whole, or a majority holds other data.
    StopServing { database: DatabaseId, problem: String },
    /// Put the copy of a peer in the place of a database that is not served. Answered by [`Event::DatabaseRepaired`].
    RepairDatabase { database: DatabaseId, from: ReplicaId },
    /// Let clients read what is left of a database that is damaged on every voter. They must accept old data.
    ServeRemains { database: DatabaseId },
    /// Have the scrubber read a database soon. It is broken on a peer, which must know whether this replica has it whole.
    CheckDatabase { database: DatabaseId },
    /// Connect with the members of this configuration. It has been adopted here, or the log will bring it.
    Connect(Configuration),
    /// Write a newer configuration to disk, which other members have adopted, and restart the replica with it.
    StartOver(Configuration),
    /// Take a snapshot for a peer. Answered by [`Event::SnapshotTaken`].
    TakeSnapshot {
        to: ReplicaId,
        /// The configuration in effect here. The snapshot must not end before the slot of this configuration.
        configuration: Configuration,
        /// The snapshot must end after this slot to be of use to the peer.
        above: Slot,
    },
    /// Fetch a snapshot from a peer. Answered by [`Event::SnapshotProgress`] now and then, and by
    /// [`Event::SnapshotStaged`] at the end.
    FetchSnapshot {
        from: ReplicaId,
        /// The blob that lists the files of the snapshot.
        manifest: BlobReference,
    },
    /// Restart the replica with a snapshot that has been fetched.
    InstallSnapshot { manifest: Digest },
    /// A request to change the members or the leader has ended.
    MemberRequestDone {
        ticket: Ticket,
        /// The slot of the change if it was chosen; else why nothing was changed.
        result: Result<Slot, MemberFailure>,
    },
    /// Drop the log's records below this slot: the core will not read them again.
    CutLog(Slot),
    /// A client's write has ended.
    WriteDone {
        ticket: Ticket,
        /// The slot and the outcome, or why there is no outcome.
        result: Result<(Slot, Outcome), WriteFailure>,
    },
    /// A transaction has its turn, or must go on without.
    TurnDone {
        ticket: Ticket,
        /// With its turn, the transaction should look at the database after this slot. A leader that was replaced may have
        /// named a slot that does not come for long.
        result: Option<Slot>,
    },
    /// A client's read has its read index, or has failed. The read then waits for its database, outside of the driver.
    ReadDone {
        ticket: Ticket,
        /// The read index, or why there is none.
        result: Result<Slot, Unavailable>,
    },
}

/// What the disk of a replica remembers of updates of SQLite.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReleaseMark {
    /// The release that has used the databases last; `None` if that is not known.
    pub release: Option<SqliteVersion>,
    /// The entries up to this slot have the right effects here, also if that release applies some of them again.
    pub exact: Slot,
    /// Whether later entries may have had other effects here than those that clients were told.
    pub doubts: bool,
}

impl ReleaseMark {
    /// The mark of a disk that has none.
    pub const FIRST: ReleaseMark =
        ReleaseMark { release: Some(SqliteVersion::FIRST), exact: Slot::ZERO, doubts: false };
}

/// Why a write has no outcome.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum WriteFailure {
    /// The write was never proposed, so it has no effect.
    #[error(transparent)]
    Unavailable(#[from] Unavailable),
    /// Too many writes are under way here or at the leader. This one was never proposed.
    #[error("too many writes are under way")]
    Overloaded,
    /// The write timed out, and may have been proposed: it may take effect.
    #[error("the write was handed to the group, and its outcome did not come back in time")]
    OutcomeUnknown,
    /// No majority holds the file of the write, so it was never proposed.
    #[error("no majority of replicas has confirmed to hold the file")]
    BlobNotHeld,
}

/// Why a damaged database has not got the copy of a peer.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum RepairFailure {
    /// The peer does not have it whole, either.
    #[error("it is damaged there, too: {0}")]
    Corrupt(String),
    #[error("{0}")]
    Other(String),
}

/// Why this replica cannot answer for the cluster.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum Unavailable {
    /// No leader with a majority was found in time.
    #[error("no majority of replicas could be reached in time")]
    NoQuorum,
    /// The cluster is still being formed.
    #[error("{}", waiting_for(.missing))]
    Forming {
        /// The founding members that this replica has not met yet.
        missing: Vec<ReplicaId>,
    },
    /// This disk belongs to no member of the cluster.
    #[error("{reason}")]
    Evicted { reason: String },
    /// This replica holds other data than the majority.
    #[error("this replica is quarantined: {reason}")]
    Quarantined { reason: String },
    /// The entry at this slot killed the processes that applied it, so this replica applies nothing from there on.
    #[error("this replica is stalled at slot {slot}: the entry there ended its processes")]
    Stalled { slot: Slot },
    /// The disk of this replica has no room, so the replica applies nothing.
    #[error("the disk of this replica is full, and it applies nothing until there is room")]
    DiskFull,
    /// This replica is no witness: SQLite may have computed other values here than those that count.
    #[error("SQLite is being updated, and the databases of this replica do not count now")]
    Release,
    /// Too many reads wait.
    #[error("too many reads are waiting")]
    Overloaded,
}

/// What a replica without a cluster waits for, given the founding members that it has not met.
pub(crate) fn waiting_for(missing: &[ReplicaId]) -> String {
    if missing.is_empty() {
        return "this replica is no member yet: waiting for the cluster to form, or to add it".to_owned();
    }
    let ids: Vec<_> = missing.iter().map(ToString::to_string).collect();
    format!("the cluster is being formed: waiting for replica {}", ids.join(", "))
}
