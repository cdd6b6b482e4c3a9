//! One simulated replica: its disk and machine, which outlive a process, and the process.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::RangeInclusive;
use std::rc::Rc;

use d3b::{Digest, DiskId, Release, ReplicaId, Slot};
use d3b_driver::{Deaths, DiskRoom, Driver, Event, Process, ReleaseMark, Retention, SerialCounter, Waits};
use d3b_paxos::PersistBatch;
use d3b_paxos::types::{Configuration, Now, Ticks};

use super::disk::{Disk, LogFile, Written};
use super::machine::Machine;
use super::snapshots::{Offered, Snapshot, SnapshotJob, Staged};

/// The shipped driver on a simulated disk.
pub type SimDriver = Driver<LogFile, Written>;

/// The true time at which every run begins, in milliseconds since 1970.
pub const EPOCH_MS: u64 = 1_750_000_000_000;

pub struct Node<M: Machine> {
    pub id: ReplicaId,
    /// The log, the identity and the blobs.
    pub disk: Disk,
    /// The state machine's files, while no process has them open.
    pub image: M::Image,
    /// An earlier copy of `disk` and `image`, for the fault that puts an old disk back.
    pub copy: Option<(Disk, M::Image)>,
    /// The process, while one runs.
    pub process: Option<SimProcess<M>>,
    /// Whether the replica joins a cluster that exists already.
    pub joins: bool,
    /// The replicas to greet while it forms or joins a cluster, with their addresses.
    pub greets: BTreeMap<ReplicaId, String>,
    /// The snapshot that the replica offers to others.
    pub offered: Option<Offered<M::Copy>>,
    /// What it has fetched of another replica's snapshot.
    pub staged: Option<Staged<M::Copy>>,
    /// The snapshot that its next process installs.
    pub install: Option<Rc<Snapshot<M::Copy>>>,
    /// The execution version of its next process.
    pub execution: u32,
    /// The release of SQLite of its next process.
    pub release: Release,
    pub release_mark: ReleaseMark,
    /// How many processes it has had. Identifies the process that runs.
    pub starts: u64,
    /// How often its machine has booted.
    pub boots: u64,
    /// The disk's memory of processes that died while they applied entries.
    pub deaths: Deaths,
    /// The entries that the last process was applying when it died.
    pub mark: Option<RangeInclusive<Slot>>,
    /// The last entry that the last process had applied when it died.
    pub answered: Slot,
    /// Its wall clock minus the true time.
    pub clock_offset_ms: i64,
    /// The speed of its clock: how many milliseconds it shows for a true second. A process takes it over at its start.
    pub pace: u64,
    /// How many times longer than usual its disk takes.
    pub slowness: u64,
    /// Whether the next sync fails.
    pub fails_next_sync: bool,
    /// Whether its disk is full: nothing is applied.
    pub full: bool,
    /// Whether not even the log has room.
    pub log_waits: bool,
    /// How many bytes writes may still take on its disk.
    pub room: u64,
    /// Whether its disk was replaced by an empty one. It has forgotten its promises and must never vote again.
    pub wiped: bool,
    /// Whether its disk was replaced by an old copy. It must never vote again either.
    pub outdated: bool,
    /// Whether a record of its log is damaged. The replica must stop when it reads that record.
    pub corrupt: bool,
    /// Whether its databases are corrupted: they hold something that no entry has written.
    pub rotten: bool,
    /// Why it is quarantined, as its disk says.
    pub quarantined: Option<String>,
    /// Whether it was quarantined and not rebuilt since. Unlike `quarantined`, this does not depend on its disk.
    pub condemned: bool,
    /// Whether an operator wants it rebuilt although its data is right.
    pub forced: bool,
    /// Whether it stays down until the end of the run.
    pub stopped: bool,
}

/// The room on a disk that limits no write.
pub const AMPLE_ROOM: u64 = 1 << 50;

pub struct SimProcess<M: Machine> {
    /// The shipped driver, which contains the shipped consensus core.
    pub driver: SimDriver,
    pub machine: M,
    /// How commands identify this process.
    pub identity: Process,
    /// When it started.
    pub started_at: u64,
    /// The speed of its monotonic clock. See [`Node::pace`].
    pub pace: u64,
    /// The batch that the log is writing.
    pub writing: Option<PersistBatch>,
    /// The newest configuration that this process knows to be in effect.
    pub adopted: Option<Configuration>,
    /// The snapshot that is being taken.
    pub taking: Option<SnapshotJob<M::Taking>>,
    /// Whether the process is fetching a snapshot.
    pub fetches_snapshot: bool,
    /// Files that applied entries name and that are missing here. The process tries to fetch them again and again.
    pub wanted: BTreeSet<Digest>,
    /// The number of missing files that the driver was told last.
    pub told_wanting: Option<u64>,
    /// Whether to search the databases for missing files. After a start `wanted` is empty, because the last process has
    /// taken its list with it.
    pub look_up: bool,
    /// Decides which records and files the process keeps for other replicas.
    pub retention: Retention,
    /// The reads that wait until their read index is applied.
    pub reads: Vec<(d3b::Ticket, Slot)>,
    /// The end of the range that is being applied.
    pub to_apply: Option<Slot>,
    /// The voided slots of that range.
    pub voided: Vec<Slot>,
    pub tick_at: Option<u64>,
    /// The last ticket that a request got.
    pub next_ticket: u64,
    pub serials: SerialCounter,
    /// Whether the driver has taken events on which it has not decided yet.
    pub unsettled: bool,
    /// Blobs that are being fetched, each with its source.
    pub fetching: BTreeSet<(ReplicaId, Digest)>,
    /// Events that came while the process was paused.
    pub held: Vec<Event<Written>>,
    /// Whether the process is paused.
    pub paused: bool,
    /// When its databases are scrubbed next.
    pub scrub_at: u64,
}

impl<M: Machine> Node<M> {
    /// A replica that was never started.
    #[must_use]
    pub fn new(id: ReplicaId, disk: DiskId) -> Node<M> {
        Node {
            id,
            disk: Disk::blank(disk),
            image: M::blank(),
            copy: None,
            process: None,
            joins: false,
            greets: BTreeMap::new(),
            offered: None,
            staged: None,
            install: None,
            execution: 1,
            release: Release::FIRST,
            release_mark: ReleaseMark::FIRST,
            starts: 0,
            boots: 1,
            deaths: Deaths::default(),
            mark: None,
            answered: Slot::ZERO,
            clock_offset_ms: 0,
            pace: 1_000,
            slowness: 1,
            fails_next_sync: false,
            full: false,
            log_waits: false,
            room: AMPLE_ROOM,
            wiped: false,
            outdated: false,
            corrupt: false,
            rotten: false,
            quarantined: None,
            condemned: false,
            forced: false,
            stopped: false,
        }
    }

    /// What the replica tells of its disk.
    #[must_use]
    pub fn disk_room(&self) -> DiskRoom {
        let writes = if self.full { 0 } else { self.room };
        let waits = if self.full { Waits::Everything } else { Waits::Nothing };
        DiskRoom { writes, deletions: writes, database: 0, waits }
    }

    /// Whether the replica is lost for good.
    #[must_use]
    pub fn is_lost(&self) -> bool {
        self.wiped || self.outdated || self.corrupt
    }

    /// Whether the replica must be rebuilt before it can be relied on.
    #[must_use]
    pub fn is_ill(&self) -> bool {
        self.rotten || self.condemned || self.forced
    }

    /// Whether the replica has fetched some of a snapshot of corrupted data. It is corrupted, too, as soon as that is
    /// installed.
    #[must_use]
    pub fn catches_rot(&self) -> bool {
        let staged = self.staged.as_ref().map(|staged| &staged.snapshot);
        staged.into_iter().chain(&self.install).any(|snapshot| snapshot.rotten)
    }

    /// What its clocks show at a true time of the run.
    #[must_use]
    pub fn now(&self, time: u64) -> Now {
        let ticks = self.process.as_ref().map_or(0, |process| process.ticks(time));
        let clock_ms = (EPOCH_MS + time / 1_000).saturating_add_signed(self.clock_offset_ms);
        Now { ticks: Ticks(ticks), clock_ms }
    }

    /// The last slot that its process has applied.
    #[must_use]
    pub fn applied(&self) -> Slot {
        self.process.as_ref().map_or(Slot::ZERO, |process| process.machine.applied())
    }

    /// Whether it has a process that is not paused.
    #[must_use]
    pub fn is_awake(&self) -> bool {
        self.process.as_ref().is_some_and(|process| !process.paused)
    }
}

impl<M: Machine> SimProcess<M> {
    /// Notes a configuration that is in effect.
    pub fn learn(&mut self, configuration: &Configuration) {
        if self.adopted.as_ref().is_none_or(|known| known.epoch < configuration.epoch) {
            self.adopted = Some(configuration.clone());
        }
    }

    fn ticks(&self, time: u64) -> u64 {
        (time - self.started_at) * self.pace / 1_000_000
    }

    /// The true time at which its monotonic clock shows `ticks`.
    #[must_use]
    pub fn moment(&self, ticks: Ticks) -> u64 {
        self.started_at + ticks.0.saturating_mul(1_000_000).div_ceil(self.pace)
    }
}
