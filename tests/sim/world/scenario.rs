//! Per-seed run parameters: cluster size, network and disk behaviour, and the kinds and frequency of faults. Each seed
//! picks its own subset of faults (swarm testing), because enabling everything at once hides bugs that need only one
//! kind.

use d3b_tests::rng::Random;

/// A kind of fault.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Fault {
    /// A process is killed. Its unsynced writes survive in the OS.
    Kill,
    /// A power failure, which may lose any unsynced data.
    PowerCut,
    /// A process is suspended for a while.
    Pause,
    /// The network is partitioned in two.
    Partition,
    /// The leader is partitioned off, alone or with a few peers.
    LoneLeader,
    /// The leader crashes at the instant an entry with its ballot is chosen, before any replica learns of it.
    Ambush,
    /// One direction of a connection is cut.
    OneWay,
    /// A link rapidly alternates between up and down.
    Flap,
    /// A burst of message loss.
    Loss,
    /// A wall clock jumps.
    ClockJump,
    /// A clock runs fast or slow.
    ClockDrift,
    /// A leadership transfer is requested.
    Transfer,
    /// A disk becomes slow.
    SlowDisk,
    /// A sync fails.
    FailedSync,
    /// A disk is full for a while.
    FullDisk,
    /// Another program temporarily uses up most of a disk's free space.
    LowDiskSpace,
    /// A disk is replaced with an empty one.
    Wipe,
    /// A disk is rolled back to an earlier copy.
    OldDisk,
    /// A copy of a disk is started at another address, where it can send but not receive.
    Clone,
    /// A replica is started on an old copy of its disk, and the current disk is put back later.
    MistakenCopy,
    /// A bit flips in a log record.
    FlippedRecord,
    /// Blobs are corrupted in transit.
    FlippedBlob,
    /// A connection is reset while both ends stay up.
    Reset,
    /// A replica restarts with the next execution version.
    Upgrade,
    /// A replica's databases are silently changed to contain data that no entry wrote.
    SilentCorruption,
    /// The operator forces the rebuild of a healthy replica.
    ForcedRebuild,
    /// A client sends an entry that crashes all replicas, or one specific replica, when applied.
    Poison,
    /// An operator cancels writes that are in the log.
    Cancel,
    /// Replicas restart with a different SQLite version.
    Release,
    /// A fresh disk takes over an address. The previous disk's process may keep running for a while.
    FreshDisk,
    /// Fresh disks take over a majority of the addresses, but not all.
    FreshMajority,
    /// A replaced disk comes back, at its address or as a process that can only send.
    ReturningDisk,
}

impl Fault {
    /// The faults that [`Scenario::draw`] chooses from for every scale.
    const COMMON: [Fault; 26] = [
        Fault::Kill,
        Fault::PowerCut,
        Fault::Pause,
        Fault::Partition,
        Fault::LoneLeader,
        Fault::Ambush,
        Fault::OneWay,
        Fault::Flap,
        Fault::Loss,
        Fault::ClockJump,
        Fault::ClockDrift,
        Fault::Transfer,
        Fault::SlowDisk,
        Fault::FailedSync,
        Fault::FullDisk,
        Fault::LowDiskSpace,
        Fault::Wipe,
        Fault::OldDisk,
        Fault::FlippedRecord,
        Fault::FlippedBlob,
        Fault::Reset,
        Fault::Upgrade,
        Fault::SilentCorruption,
        Fault::ForcedRebuild,
        Fault::Poison,
        Fault::Release,
    ];

    /// Whether the fault takes a replica's data away, and so may only affect a minority.
    #[must_use]
    pub fn is_permanent(self) -> bool {
        matches!(self, Fault::Wipe | Fault::OldDisk | Fault::MistakenCopy | Fault::FlippedRecord)
    }

    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Fault::Kill => "kill",
            Fault::PowerCut => "power cut",
            Fault::Pause => "pause",
            Fault::Partition => "partition",
            Fault::LoneLeader => "lone leader",
            Fault::Ambush => "ambush",
            Fault::OneWay => "one-way partition",
            Fault::Flap => "flapping link",
            Fault::Loss => "burst of loss",
            Fault::ClockJump => "clock jump",
            Fault::ClockDrift => "clock drift",
            Fault::Transfer => "transfer",
            Fault::SlowDisk => "slow disk",
            Fault::FailedSync => "failed sync",
            Fault::FullDisk => "full disk",
            Fault::LowDiskSpace => "low disk space",
            Fault::Wipe => "wiped disk",
            Fault::OldDisk => "old disk",
            Fault::Clone => "clone",
            Fault::MistakenCopy => "mistaken copy",
            Fault::FlippedRecord => "flipped record",
            Fault::FlippedBlob => "flipped blob",
            Fault::Reset => "connection reset",
            Fault::Upgrade => "upgrade",
            Fault::SilentCorruption => "silent corruption",
            Fault::ForcedRebuild => "forced rebuild",
            Fault::Poison => "poison",
            Fault::Cancel => "cancellation",
            Fault::Release => "other SQLite",
            Fault::FreshDisk => "fresh disk",
            Fault::FreshMajority => "fresh majority",
            Fault::ReturningDisk => "returning disk",
        }
    }
}

/// The kind and length of a run.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Scale {
    /// A few seconds of simulated time.
    Short,
    /// Up to a minute.
    Long,
    /// Up to a minute of mostly file operations, long enough for grace periods to expire while disks hang.
    Files,
    /// A few seconds with poison entries. Replicas are slow enough that one is often still applying an entry that has
    /// crashed the others.
    Poison,
    /// A few seconds in which writes are cancelled while slow replicas are applying them.
    Cancellations,
    /// A few seconds with SQLite upgrades.
    Releases,
    /// Like [`Scale::Short`], [`Scale::Poison`] or [`Scale::Releases`], with read replicas.
    Readers,
    /// Fifteen seconds in which fresh disks replace members at their addresses, and old disks come back.
    Disks,
    /// Three seconds of mostly transactions, with leader changes and crashes.
    Transactions,
    /// Three seconds of renames, branches, rollbacks and quota changes, with leader changes and crashes. It always
    /// uses the real engine.
    Tenants,
}

/// The parameters of a run. Times are in microseconds of simulated time.
#[derive(Debug, Clone)]
pub struct Scenario {
    /// Number of founding voters.
    pub replicas: u32,
    /// Initial number of read replicas. If nonzero, the operator adds more.
    pub readers: u32,
    /// Number of additional addresses that start with a fresh disk, as after `d3bd init`.
    pub joiners: u32,
    /// Whether disks come and go at fixed addresses, and the cluster must heal without an operator's requests.
    pub swaps_disks: bool,
    /// Whether the run includes cluster bootstrap. Otherwise it starts with a formed cluster.
    pub forms: bool,
    /// Duration of the fault phase.
    pub safety_us: u64,
    pub clients: u32,
    /// Mean client think time between operations.
    pub rest_us: u64,
    /// Number of registers shared by the clients.
    pub registers: u64,
    /// Percentage of operations that are reads.
    pub reads_percent: u64,
    /// Percentage of operations on media files.
    pub media_percent: u64,
    /// Percentage of operations on whole databases.
    pub database_percent: u64,
    /// Percentage of operations on accounts.
    pub transfers_percent: u64,
    /// Whether most operations are on tenant databases.
    pub has_tenants: bool,
    /// Percentage of writes without an idempotency key.
    pub keyless_percent: u64,
    /// Minimum message delay.
    pub delay_min_us: u64,
    /// Maximum normal message delay.
    pub delay_max_us: u64,
    /// Messages dropped, per 1,000.
    pub loss_per_mille: u64,
    /// Messages duplicated, per 1,000.
    pub doubled_per_mille: u64,
    /// Messages delayed by up to one extra second, per 1,000.
    pub late_per_mille: u64,
    /// Typical log sync latency.
    pub sync_us: u64,
    /// Typical time to apply a few entries.
    pub apply_us: u64,
    /// Typical time to fetch a file that a replica is missing when it applies the entry.
    pub prefetch_us: u64,
    /// Grace period for unreferenced blobs.
    pub grace_us: u64,
    /// Interval between checkpoints and blob collections.
    pub maintenance_us: u64,
    /// Mean time between operator requests, or `None` for no requests.
    pub changes_us: Option<u64>,
    /// Number of records retained by log compaction, or `None` to never compact.
    pub retain: Option<u64>,
    /// Typical time to take a snapshot, and to fetch one.
    pub snapshot_us: u64,
    /// How long a snapshot stays available after the last fetch.
    pub offer_us: u64,
    /// Interval between scrubs on each replica.
    pub scrub_us: u64,
    /// Whether a quarantined replica rebuilds itself.
    pub auto_rebuild: bool,
    /// The two SQLite versions differ on one in this many entries. `None` if there are no upgrades.
    pub differing_interval: Option<u64>,
    /// The enabled faults.
    pub faults: Vec<Fault>,
    /// Mean time between faults.
    pub fault_interval_us: u64,
    /// Percentage of events after which the driver delays `decide` to batch several events.
    pub burst_percent: u64,
    /// Maximum entry bytes per message. Small values split promises and proposals across messages.
    pub message_bytes_max: usize,
    /// Maximum entry bytes in flight.
    pub inflight_bytes_max: usize,
}

const SECOND: u64 = 1_000_000;

impl Scenario {
    /// Generates a run's parameters.
    #[must_use]
    pub fn draw(random: &mut Random, scale: Scale) -> Scenario {
        let replicas = *random.pick(&[1, 3, 3, 3, 3, 5, 5, 7]);
        let chance = *random.pick(&[15, 30, 50, 80]);
        // These use separate generators so that existing regression seeds keep producing the same runs.
        let poison = random.clone().fork().percent(chance);
        let low_disk_space = random.clone().fork().fork().fork().percent(chance);
        let mut forked = random.clone().fork().fork().fork().fork().fork().fork();
        let copies = [Fault::Clone, Fault::MistakenCopy].map(|fault| forked.percent(chance).then_some(fault));
        let is_drawn = |fault: &Fault| {
            !matches!(fault, Fault::Poison | Fault::LowDiskSpace | Fault::Release) && random.percent(chance)
        };
        let others: Vec<Fault> = Fault::COMMON.into_iter().filter(is_drawn).collect();
        let own = [poison.then_some(Fault::Poison), low_disk_space.then_some(Fault::LowDiskSpace)];
        let faults: Vec<Fault> = others.into_iter().chain(own.into_iter().chain(copies).flatten()).collect();
        let quiet = random.percent(5);
        let delay_min_us = *random.pick(&[20, 100, 100, 1_000, 10_000]);
        let lossy = random.percent(40);
        let retain = *random.pick(&[None, None, Some(0), Some(3), Some(30)]);
        let changes_us = *random.pick(&[None, None, Some(SECOND / 5), Some(SECOND)]);
        let mut scenario = Scenario {
            replicas,
            readers: 0,
            joiners: 0,
            swaps_disks: false,
            forms: random.percent(15),
            safety_us: match scale {
                // Membership changes need more time.
                Scale::Short if changes_us.is_some() => random.between(3 * SECOND, 12 * SECOND),
                Scale::Short | Scale::Readers => random.between(SECOND / 2, 3 * SECOND),
                Scale::Transactions | Scale::Tenants => 3 * SECOND,
                Scale::Poison | Scale::Cancellations => 8 * SECOND,
                Scale::Releases | Scale::Disks => 15 * SECOND,
                Scale::Long | Scale::Files => random.between(10 * SECOND, 60 * SECOND),
            },
            clients: u32::try_from(random.between(1, 6)).expect("value fits in usize"),
            rest_us: *random.pick(&[2_000, 20_000, 50_000, 100_000]),
            registers: random.between(1, 4),
            reads_percent: *random.pick(&[10, 40, 60]),
            media_percent: *random.pick(&[0, 10, 30]),
            database_percent: *random.pick(&[0, 0, 10]),
            transfers_percent: 0,
            has_tenants: false,
            keyless_percent: *random.pick(&[0, 20, 50]),
            delay_min_us,
            delay_max_us: delay_min_us * random.between(1, 5),
            loss_per_mille: if lossy { random.below(150) } else { 0 },
            doubled_per_mille: if random.percent(30) { random.below(150) } else { 0 },
            late_per_mille: if random.percent(30) { random.below(50) } else { 0 },
            sync_us: *random.pick(&[100, 300, 300, 2_000, 20_000]),
            apply_us: *random.pick(&[20, 200, 5_000]),
            prefetch_us: 2_000,
            grace_us: *random.pick(&[4, 8, 16]) * SECOND,
            maintenance_us: if retain.or(changes_us).is_some() {
                *random.pick(&[SECOND / 20, SECOND / 5, SECOND])
            } else {
                2 * SECOND
            },
            changes_us,
            retain,
            snapshot_us: *random.pick(&[1_000, 50_000, SECOND / 2]),
            offer_us: *random.pick(&[2, 5, 20]) * SECOND,
            scrub_us: *random.pick(&[SECOND / 5, SECOND, 5 * SECOND]),
            auto_rebuild: random.percent(50),
            differing_interval: None,
            faults: if quiet { Vec::new() } else { faults },
            fault_interval_us: *random.pick(&[SECOND / 20, SECOND / 5, SECOND / 2, SECOND]),
            burst_percent: *random.pick(&[0, 10, 40]),
            message_bytes_max: *random.pick(&[300, 2_000, 1 << 20]),
            inflight_bytes_max: *random.pick(&[1_000, 10_000, 1 << 24]),
        };
        // Transfers also use a separate generator.
        let mut own = random.clone().fork().fork();
        if own.percent(40) {
            scenario.transfers_percent = *own.pick(&[10, 30, 80]);
        }
        match scale {
            Scale::Short | Scale::Long => scenario,
            Scale::Readers => {
                let like = *random.pick(&[Scale::Short, Scale::Short, Scale::Short, Scale::Poison, Scale::Releases]);
                let replicas = *random.pick(&[1, 3, 3, 3]);
                let readers = *random.pick(&[1, 2, 3]);
                let mut drawn = Scenario::draw(random, like);
                // Read replicas must not block an upgrade.
                drawn.faults.extend((like == Scale::Short).then_some(Fault::Upgrade));
                Scenario { replicas, readers, forms: false, ..drawn }
            }
            Scale::Transactions => Scenario {
                replicas: *random.pick(&[3, 3, 5]),
                forms: false,
                clients: 5,
                rest_us: 20_000,
                reads_percent: 10,
                transfers_percent: 80,
                changes_us: None,
                // Slow consensus keeps commits unchosen for longer.
                sync_us: *random.pick(&[2_000, 20_000]),
                faults: vec![
                    Fault::LoneLeader,
                    Fault::Ambush,
                    Fault::Kill,
                    Fault::PowerCut,
                    Fault::Pause,
                    Fault::Transfer,
                ],
                fault_interval_us: *random.pick(&[SECOND / 2, SECOND, 4 * SECOND]),
                ..scenario
            },
            Scale::Tenants => Scenario {
                replicas: 3,
                forms: false,
                clients: 6,
                rest_us: 10_000,
                has_tenants: true,
                changes_us: None,
                delay_min_us: 100,
                delay_max_us: 500,
                sync_us: 300,
                // Rare checkpoints make a restart replay entries from before a rename.
                maintenance_us: 2 * SECOND,
                faults: vec![Fault::LoneLeader, Fault::Kill, Fault::Kill, Fault::PowerCut, Fault::Transfer],
                fault_interval_us: *random.pick(&[SECOND / 2, SECOND]),
                ..scenario
            },
            Scale::Poison => Scenario {
                forms: false,
                apply_us: 200_000,
                faults: vec![Fault::Poison, Fault::Kill, Fault::Pause],
                fault_interval_us: SECOND / 3,
                ..scenario
            },
            Scale::Cancellations => {
                let others = [Fault::Kill, Fault::PowerCut, Fault::Pause, Fault::LoneLeader, Fault::Transfer];
                Scenario {
                    readers: u32::from(random.percent(30)),
                    forms: false,
                    clients: 5,
                    apply_us: *random.pick(&[20_000, 200_000]),
                    faults: [Fault::Cancel; 100].into_iter().chain(others).collect(),
                    fault_interval_us: SECOND / 20,
                    ..scenario
                }
            }
            Scale::Releases => {
                // During an upgrade, a single replica may hold the only copy of acknowledged data, so exclude faults
                // that destroy data.
                let destroys = [Fault::SilentCorruption, Fault::ForcedRebuild, Fault::Poison, Fault::Upgrade];
                scenario.faults.retain(|fault| !fault.is_permanent() && !destroys.contains(fault));
                scenario.faults.extend(vec![Fault::Release; scenario.faults.len() / 2 + 1]);
                Scenario {
                    forms: false,
                    rest_us: scenario.rest_us.max(50_000),
                    changes_us: None,
                    differing_interval: Some(*random.pick(&[1, 10, 100])),
                    fault_interval_us: *random.pick(&[SECOND / 5, SECOND, 2 * SECOND]),
                    ..scenario
                }
            }
            Scale::Disks => {
                // Any disk may be needed again to restore a quorum, so exclude faults that destroy data.
                let destroys = [Fault::SilentCorruption, Fault::ForcedRebuild, Fault::Poison];
                scenario.faults.retain(|fault| !fault.is_permanent() && !destroys.contains(fault));
                let mut swaps = vec![Fault::FreshDisk];
                swaps.extend(random.percent(70).then_some(Fault::ReturningDisk));
                swaps.extend(random.percent(30).then_some(Fault::FreshMajority));
                scenario.faults.extend(swaps.repeat(scenario.faults.len() / 4 + 1));
                let voters = *random.pick(&[3, 3, 3, 5]);
                let joiners = if random.percent(20) { voters - 1 } else { 0 };
                Scenario {
                    replicas: voters - joiners,
                    readers: u32::from(random.percent(20)),
                    joiners,
                    swaps_disks: true,
                    forms: false,
                    rest_us: scenario.rest_us.max(100_000),
                    media_percent: *random.pick(&[10, 30, 60]),
                    prefetch_us: *random.pick(&[2_000, SECOND / 5, SECOND]),
                    changes_us: None,
                    fault_interval_us: *random.pick(&[SECOND / 4, SECOND / 2, SECOND, 2 * SECOND]),
                    ..scenario
                }
            }
            // A single-replica cluster cannot transfer leadership when its disk hangs.
            Scale::Files => Scenario {
                replicas: *random.pick(&[1, 1, 3, 3, 5]),
                media_percent: 90,
                database_percent: 30,
                reads_percent: 10,
                sync_us: 20_000,
                grace_us: 4 * SECOND,
                maintenance_us: SECOND / 2,
                faults: vec![Fault::SlowDisk, Fault::LoneLeader, Fault::Kill],
                fault_interval_us: 2 * SECOND,
                ..scenario
            },
        }
    }
}
