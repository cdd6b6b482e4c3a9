//! What a seed decides about a run: the number of replicas, the quality of the network and the disks, and which faults
//! strike how often. Every seed draws its own mixture, because a run in which everything fails at once hides bugs that
//! need only one kind of fault.

use crate::rng::Random;

/// A kind of fault.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Fault {
    /// A process is killed. The operating system keeps what it wrote.
    Kill,
    /// The power fails: every unsynced byte may be lost.
    PowerCut,
    /// A process is paused for a while, and does not notice.
    Pause,
    /// The network is cut in two.
    Partition,
    /// The leader is cut off, alone or with a few.
    LoneLeader,
    /// The leader's process dies at the moment when an entry of its ballot is chosen, before any replica knows that.
    Ambush,
    /// One direction of a connection is cut.
    OneWay,
    /// A link alternates quickly between up and down.
    Flap,
    /// Many messages are lost for a while.
    Loss,
    /// A wall clock jumps.
    ClockJump,
    /// A clock runs too fast or too slowly.
    ClockDrift,
    /// The leader is asked to hand over.
    Transfer,
    /// A disk becomes slow.
    SlowDisk,
    /// A sync fails.
    FailedSync,
    /// A disk is full for a while.
    FullDisk,
    /// Another program leaves little room on a disk for a while.
    LittleRoom,
    /// A disk is replaced by an empty one.
    Wipe,
    /// A disk is replaced by an earlier copy of itself.
    OldDisk,
    /// A bit of a log record flips.
    FlippedRecord,
    /// Blobs are damaged while they are sent.
    FlippedBlob,
    /// A connection breaks while both ends live.
    Reset,
    /// A replica is started with the next execution version.
    Upgrade,
    /// A replica's databases are corrupted: they hold something that no entry has written.
    Rot,
    /// The operator has a replica rebuilt whose data is right.
    ForcedRebuild,
    /// A client sends an entry that kills every process that applies it, or those of one replica.
    Poison,
    /// Replicas are stopped, and started with another release of SQLite.
    Release,
}

impl Fault {
    pub const ALL: [Fault; 26] = [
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
        Fault::LittleRoom,
        Fault::Wipe,
        Fault::OldDisk,
        Fault::FlippedRecord,
        Fault::FlippedBlob,
        Fault::Reset,
        Fault::Upgrade,
        Fault::Rot,
        Fault::ForcedRebuild,
        Fault::Poison,
        Fault::Release,
    ];

    /// Whether the fault makes the cluster lose a replica for good, so that it may only strike a minority.
    #[must_use]
    pub fn is_for_good(self) -> bool {
        matches!(self, Fault::Wipe | Fault::OldDisk | Fault::FlippedRecord)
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
            Fault::LittleRoom => "little room",
            Fault::Wipe => "wiped disk",
            Fault::OldDisk => "old disk",
            Fault::FlippedRecord => "flipped record",
            Fault::FlippedBlob => "flipped blob",
            Fault::Reset => "connection reset",
            Fault::Upgrade => "upgrade",
            Fault::Rot => "rotten data",
            Fault::ForcedRebuild => "forced rebuild",
            Fault::Poison => "poison",
            Fault::Release => "other SQLite",
        }
    }
}

/// How large a run is.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Scale {
    /// A few seconds of simulated time.
    Short,
    /// Half a minute.
    Long,
    /// Half a minute, mostly with operations on files. It is long enough for grace periods to end while disks hang.
    Files,
    /// A few seconds, with entries that kill processes, and so slow replicas that one of them is often still applying an
    /// entry that has killed the others.
    Poison,
    /// A few seconds, with updates of SQLite.
    Releases,
    /// A run like [`Scale::Short`], [`Scale::Poison`] or [`Scale::Releases`], with readers.
    Readers,
}

/// The parameters of a run. Times are in microseconds of simulated time.
#[derive(Debug, Clone)]
pub struct Scenario {
    /// How many founding members there are.
    pub replicas: u32,
    /// How many readers there are beside them at first. If there are some, the operator adds others.
    pub readers: u32,
    /// Whether the cluster has to form itself. If not, it is formed when the run begins.
    pub forms: bool,
    /// How long faults strike.
    pub safety_us: u64,
    pub clients: u32,
    /// How long a client rests between operations, on average.
    pub rest_us: u64,
    /// How many registers clients share.
    pub registers: u64,
    /// How many operations in a hundred are reads.
    pub reads_percent: u64,
    /// How many operations in a hundred concern media.
    pub media_percent: u64,
    /// How many operations in a hundred concern whole databases.
    pub database_percent: u64,
    /// How many operations in a hundred concern accounts.
    pub transfers_percent: u64,
    /// How many writes in a hundred come without an idempotency key.
    pub keyless_percent: u64,
    /// The shortest delay of a message.
    pub delay_min_us: u64,
    /// The longest usual delay of a message.
    pub delay_max_us: u64,
    /// How many messages in a thousand are lost.
    pub loss_per_mille: u64,
    /// How many messages in a thousand arrive twice.
    pub doubled_per_mille: u64,
    /// How many messages in a thousand are delayed by up to a second more.
    pub late_per_mille: u64,
    /// How long a sync of the log usually takes.
    pub sync_us: u64,
    /// How long applying a few entries usually takes.
    pub apply_us: u64,
    /// How long an unreferenced blob is kept.
    pub grace_us: u64,
    /// How often the state machine is synced and unneeded blobs are dropped.
    pub upkeep_us: u64,
    /// The average time between requests of the operator; `None` if there are none.
    pub changes_us: Option<u64>,
    /// How many records the log keeps before its end when it is cut; `None` if it is never cut.
    pub retain: Option<u64>,
    /// How long it usually takes to take a snapshot, and to fetch it.
    pub snapshot_us: u64,
    /// How long a snapshot is offered after a replica last fetched some of it.
    pub offer_us: u64,
    /// How often each replica scrubs its databases.
    pub scrub_us: u64,
    /// Whether a quarantined replica rebuilds itself.
    pub auto_rebuild: bool,
    /// Two releases of SQLite differ in one of this many entries; `None` if SQLite is never updated.
    pub differing_interval: Option<u64>,
    /// The faults that can strike.
    pub faults: Vec<Fault>,
    /// The average time between faults.
    pub fault_interval_us: u64,
    /// How many events in a hundred make the driver wait and decide on several events together.
    pub burst_percent: u64,
    /// How many bytes of entries one message holds. A small number splits promises and proposals into several messages.
    pub message_bytes_max: usize,
    /// How many bytes of entries may be under way.
    pub inflight_bytes_max: usize,
}

const SECOND: u64 = 1_000_000;

impl Scenario {
    /// Draws the parameters of a run.
    #[must_use]
    pub fn draw(random: &mut Random, scale: Scale) -> Scenario {
        let replicas = *random.pick(&[1, 3, 3, 3, 3, 5, 5, 7]);
        let chance = *random.pick(&[15, 30, 50, 80]);
        // These have their own generators, so that the runs of older seeds that found something do not change.
        let poison = random.clone().fork().percent(chance);
        let little_room = random.clone().fork().fork().fork().percent(chance);
        let is_drawn = |fault: &Fault| {
            !matches!(fault, Fault::Poison | Fault::LittleRoom | Fault::Release) && random.percent(chance)
        };
        let others: Vec<Fault> = Fault::ALL.into_iter().filter(is_drawn).collect();
        let own = [poison.then_some(Fault::Poison), little_room.then_some(Fault::LittleRoom)];
        let faults: Vec<Fault> = others.into_iter().chain(own.into_iter().flatten()).collect();
        let quiet = random.percent(5);
        let delay_min_us = *random.pick(&[20, 100, 100, 1_000, 10_000]);
        let lossy = random.percent(40);
        let retain = *random.pick(&[None, None, Some(0), Some(3), Some(30)]);
        let changes_us = *random.pick(&[None, None, Some(SECOND / 5), Some(SECOND)]);
        let mut scenario = Scenario {
            replicas,
            readers: 0,
            forms: random.percent(15),
            safety_us: match scale {
                // Changes of the members need more time.
                Scale::Short if changes_us.is_some() => random.between(3 * SECOND, 12 * SECOND),
                Scale::Short | Scale::Readers => random.between(SECOND / 2, 3 * SECOND),
                Scale::Poison => 8 * SECOND,
                Scale::Releases => 15 * SECOND,
                Scale::Long | Scale::Files => random.between(10 * SECOND, 60 * SECOND),
            },
            clients: u32::try_from(random.between(1, 6)).expect("a small number"),
            rest_us: *random.pick(&[2_000, 20_000, 50_000, 100_000]),
            registers: random.between(1, 4),
            reads_percent: *random.pick(&[10, 40, 60]),
            media_percent: *random.pick(&[0, 10, 30]),
            database_percent: *random.pick(&[0, 0, 10]),
            transfers_percent: 0,
            keyless_percent: *random.pick(&[0, 20, 50]),
            delay_min_us,
            delay_max_us: delay_min_us * random.between(1, 5),
            loss_per_mille: if lossy { random.below(150) } else { 0 },
            doubled_per_mille: if random.percent(30) { random.below(150) } else { 0 },
            late_per_mille: if random.percent(30) { random.below(50) } else { 0 },
            sync_us: *random.pick(&[100, 300, 300, 2_000, 20_000]),
            apply_us: *random.pick(&[20, 200, 5_000]),
            grace_us: *random.pick(&[4, 8, 16]) * SECOND,
            upkeep_us: if retain.or(changes_us).is_some() {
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
        // These have their own generator, too.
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
                // Readers must not hold an upgrade up.
                drawn.faults.extend((like == Scale::Short).then_some(Fault::Upgrade));
                Scenario { replicas, readers, forms: false, ..drawn }
            }
            Scale::Poison => Scenario {
                forms: false,
                apply_us: 200_000,
                faults: vec![Fault::Poison, Fault::Kill, Fault::Pause],
                fault_interval_us: SECOND / 3,
                ..scenario
            },
            Scale::Releases => {
                // During an update, a single replica may hold what clients were told. No fault may destroy it.
                let destroys = [Fault::Rot, Fault::ForcedRebuild, Fault::Poison, Fault::Upgrade];
                scenario.faults.retain(|fault| !fault.is_for_good() && !destroys.contains(fault));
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
            // A single replica cannot hand the leadership over when its disk hangs.
            Scale::Files => Scenario {
                replicas: *random.pick(&[1, 1, 3, 3, 5]),
                media_percent: 90,
                database_percent: 30,
                reads_percent: 10,
                sync_us: 20_000,
                grace_us: 4 * SECOND,
                upkeep_us: SECOND / 2,
                faults: vec![Fault::SlowDisk, Fault::LoneLeader, Fault::Kill],
                fault_interval_us: 2 * SECOND,
                ..scenario
            },
        }
    }
}
