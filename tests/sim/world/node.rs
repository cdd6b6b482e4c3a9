//! A simulated replica: its persistent state and its current process.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::RangeInclusive;
use std::rc::Rc;

use d3b::{Digest, DiskId, ReplicaId, Slot, SqliteVersion};
use d3b_driver::{Blocked, CrashHistory, DiskReport, Driver, Event, Process, Retention, SerialCounter, UpgradeMarker};
use d3b_paxos::PersistBatch;
use d3b_paxos::types::{Configuration, Now, Ticks};

use super::disk::{Disk, LogFile, Written};
use super::healing::Contacts;
use super::host::SimHost;
use super::machine::Machine;
use super::snapshots::{Offered, Snapshot, SnapshotJob, Staged};

/// The production driver on a simulated disk.
pub type SimDriver = Driver<LogFile, Written>;

/// True time at the start of every run, in milliseconds since the Unix epoch.
pub const EPOCH_MS: u64 = 1_750_000_000_000;

pub struct Node<M: Machine> {
    pub id: ReplicaId,
    /// The log, the identity and the blobs.
    pub disk: Disk,
    /// The state machine's files, while no process has them open.
    pub image: M::Image,
    /// A saved copy of `disk` and `image`, for the stale disk fault.
    pub copy: Option<(Disk, M::Image)>,
    /// The running process, if any.
    pub process: Option<SimProcess<M>>,
    /// Whether the replica joins an existing cluster.
    pub joins: bool,
    /// The peers to contact during bootstrap or join, with their addresses.
    pub seed_peers: BTreeMap<ReplicaId, String>,
    /// The snapshot this replica offers to peers.
    pub offered: Option<Offered<M::Copy>>,
    /// A partially or fully fetched snapshot from a peer.
    pub staged: Option<Staged<M::Copy>>,
    /// The snapshot to install on the next start.
    pub install: Option<Rc<Snapshot<M::Copy>>>,
    /// Execution version of the next process.
    pub execution: u32,
    /// SQLite version of the next process.
    pub release: SqliteVersion,
    pub upgrade_marker: UpgradeMarker,
    /// Number of starts so far, which identifies the current process.
    pub starts: u64,
    /// Number of host boots.
    pub boots: u64,
    /// The persisted record of crashes while applying entries.
    pub deaths: CrashHistory,
    /// The entries the last process was applying when it crashed.
    pub mark: Option<RangeInclusive<Slot>>,
    /// The last entry the previous process applied before it crashed.
    pub answered: Slot,
    /// The poison entries whose cause an operator has fixed on this node.
    pub immune_to: BTreeSet<Slot>,
    /// Wall-clock time minus true time.
    pub clock_offset_ms: i64,
    /// Clock speed, in clock milliseconds per true second. Takes effect at the next start.
    pub pace: u64,
    /// Disk latency multiplier.
    pub slowness: u64,
    /// Whether the next sync fails.
    pub fails_next_sync: bool,
    /// Whether the disk is full, which stops entries from being applied.
    pub full: bool,
    /// Whether the disk is too full even for log writes.
    pub log_waits: bool,
    /// Free space available for writes, in bytes.
    pub free_space: u64,
    /// Whether the disk was replaced with an empty one. The replica has lost its promises and must never vote again.
    pub wiped: bool,
    /// Whether the disk was replaced with a stale copy. The replica must never vote again.
    pub outdated: bool,
    /// The current disk, while the replica runs on an old copy by mistake.
    pub set_aside: Option<(Disk, M::Image)>,
    /// Whether a log record is corrupt. The replica must stop when it reads that record.
    pub corrupt: bool,
    /// Whether the databases contain data that no entry wrote.
    pub diverged: bool,
    /// The persisted quarantine reason.
    pub quarantined: Option<String>,
    /// Whether the replica was quarantined and has not been rebuilt since. Unlike `quarantined`, this is the
    /// simulator's own record.
    pub awaits_rebuild: bool,
    /// Whether an operator has forced a rebuild although the data is correct.
    pub forced: bool,
    /// Whether the replica stays down for the rest of the run, or until its disk is attached again.
    pub stopped: bool,
}

/// Effectively unlimited free space.
pub const UNLIMITED_SPACE: u64 = 1 << 50;

pub struct SimProcess<M: Machine> {
    /// The production driver, including the Paxos core.
    pub driver: SimDriver,
    /// The production transaction host, and its overlays.
    pub transactions: SimHost<M::Overlay>,
    pub machine: M,
    /// This process's identity in commands.
    pub identity: Process,
    /// Start time, in simulated microseconds.
    pub started_at: u64,
    /// Monotonic clock speed. See [`Node::pace`].
    pub pace: u64,
    /// The in-flight log batch.
    pub writing: Option<PersistBatch>,
    /// The latest configuration this process has seen take effect.
    pub adopted: Option<Configuration>,
    /// The snapshot in progress.
    pub taking: Option<SnapshotJob<M::Taking>>,
    /// Whether the process is fetching a snapshot.
    pub fetches_snapshot: bool,
    /// Missing files referenced by applied entries. The process keeps retrying to fetch them.
    pub wanted: BTreeSet<Digest>,
    /// The number of missing files last reported to the driver, with the slot of the scan.
    pub reported_missing: Option<(u64, Slot)>,
    /// Whether to scan the databases for missing files. Needed after a restart, because `wanted` is not persisted.
    pub needs_scan: bool,
    /// Decides which records and files to retain for peers.
    pub retention: Retention,
    /// Reads waiting for their read index to be applied.
    pub reads: Vec<(d3b::Ticket, Slot)>,
    /// The end of the range being applied.
    pub to_apply: Option<Slot>,
    /// The voided slots in that range.
    pub voided: Vec<Slot>,
    pub hold: d3b::entry::Hold,
    pub tick_at: Option<u64>,
    /// The last ticket issued.
    pub next_ticket: u64,
    pub serials: SerialCounter,
    /// Whether the driver has handled events since its last `decide`.
    pub unsettled: bool,
    /// In-flight blob fetches, with their sources.
    pub fetching: BTreeSet<(ReplicaId, Digest)>,
    /// Events queued while the process was paused.
    pub held: Vec<Event<Written>>,
    pub paused: bool,
    /// Time of the next scrub.
    pub scrub_at: u64,
    pub contacts: Contacts,
}

impl<M: Machine> Node<M> {
    /// Creates a replica that has never been started.
    #[must_use]
    pub fn new(id: ReplicaId, disk: DiskId) -> Node<M> {
        Node {
            id,
            disk: Disk::blank(disk),
            image: M::blank(),
            copy: None,
            process: None,
            joins: false,
            seed_peers: BTreeMap::new(),
            offered: None,
            staged: None,
            install: None,
            execution: 1,
            release: SqliteVersion::FIRST,
            upgrade_marker: UpgradeMarker::FIRST,
            starts: 0,
            boots: 1,
            deaths: CrashHistory::default(),
            mark: None,
            answered: Slot::ZERO,
            immune_to: BTreeSet::new(),
            clock_offset_ms: 0,
            pace: 1_000,
            slowness: 1,
            fails_next_sync: false,
            full: false,
            log_waits: false,
            free_space: UNLIMITED_SPACE,
            wiped: false,
            outdated: false,
            set_aside: None,
            corrupt: false,
            diverged: false,
            quarantined: None,
            awaits_rebuild: false,
            forced: false,
            stopped: false,
        }
    }

    /// The disk status to report to the driver.
    #[must_use]
    pub fn disk_status(&self) -> DiskReport {
        let writes = if self.full { 0 } else { self.free_space };
        let waits = if self.full { Blocked::Everything } else { Blocked::Nothing };
        DiskReport { writes, deletions: writes, database: 0, waits }
    }

    /// Discards the snapshots that were on a disk that has been swapped.
    pub fn forget_snapshots(&mut self) {
        self.offered = None;
        self.staged = None;
        self.install = None;
    }

    /// Whether the replica is permanently lost.
    #[must_use]
    pub fn is_lost(&self) -> bool {
        self.wiped || self.outdated || self.corrupt
    }

    /// Whether the replica must be rebuilt before it can be trusted.
    #[must_use]
    pub fn needs_rebuild(&self) -> bool {
        self.diverged || self.awaits_rebuild || self.forced
    }

    /// Whether the replica has fetched any part of a corrupt snapshot, which will corrupt it once installed.
    #[must_use]
    pub fn has_corrupt_snapshot(&self) -> bool {
        let staged = self.staged.as_ref().map(|staged| &staged.snapshot);
        staged.into_iter().chain(&self.install).any(|snapshot| snapshot.diverged)
    }

    /// The replica's clock readings at the given true time.
    #[must_use]
    pub fn now(&self, time: u64) -> Now {
        let ticks = self.process.as_ref().map_or(0, |process| process.ticks(time));
        let clock_ms = (EPOCH_MS + time / 1_000).saturating_add_signed(self.clock_offset_ms);
        Now { ticks: Ticks(ticks), clock_ms }
    }

    /// The last slot applied by the current process.
    #[must_use]
    pub fn applied(&self) -> Slot {
        self.process.as_ref().map_or(Slot::ZERO, |process| process.machine.applied())
    }

    /// Whether the replica is running and not paused.
    #[must_use]
    pub fn is_awake(&self) -> bool {
        self.process.as_ref().is_some_and(|process| !process.paused)
    }
}

impl<M: Machine> SimProcess<M> {
    /// Records a configuration that has taken effect.
    pub fn learn(&mut self, configuration: &Configuration) {
        if self.adopted.as_ref().is_none_or(|known| known.epoch < configuration.epoch) {
            self.adopted = Some(configuration.clone());
        }
    }

    fn ticks(&self, time: u64) -> u64 {
        (time - self.started_at) * self.pace / 1_000_000
    }

    /// The true time at which the monotonic clock reaches `ticks`.
    #[must_use]
    pub fn moment(&self, ticks: Ticks) -> u64 {
        self.started_at + ticks.0.saturating_mul(1_000_000).div_ceil(self.pace)
    }
}
