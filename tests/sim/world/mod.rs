//! A deterministic simulator. It runs whole clusters of the shipped driver and consensus core in one thread, on a
//! simulated network, disk and clock. One seed decides everything.
//!
//! An operator adds and removes replicas ([`members`]). Logs are cut, and a replica that is behind the beginning of all
//! logs fetches a snapshot ([`snapshots`]). Which votes count in a slot depends on the configuration that governs it.
//! The data of a minority is corrupted now and then; such a replica must be quarantined and rebuilt ([`repairs`]).
//!
//! A run has two phases:
//!
//! 1. The faults of the seed's [`Scenario`] strike, while clients write, read and check the answers.
//! 2. A majority is healed, while a minority may stay broken. The cluster must make progress within a bounded time.
//!
//! The [`oracle`] checks the invariants after every event. At the end, every register's history must be linearizable,
//! the transfers strictly serializable, every acknowledged request must have taken effect exactly once, and all replicas
//! must hold the same data.
//!
//! Some runs have accounts, between which clients transfer amounts by interactive transactions ([`transfers`]).
//!
//! The state machine is the real engine ([`engine`]) or a small stand-in ([`machine`]), which is so much faster that
//! many more schedules can be tried. Equal seeds give equal runs, event by event; [`RunReport::digest`] shows it.
//!
//! Continuous backups need weeks instead of seconds, and have runs of their own ([`backups`]).

pub mod backups;
mod blobs;
mod clients;
pub mod disk;
mod engine;
mod faults;
mod finish;
mod live;
mod machine;
mod members;
pub mod network;
mod node;
mod oracle;
mod processes;
mod queue;
mod releases;
mod repairs;
pub mod scenario;
mod snapshots;
mod stalls;
mod story;
mod transfers;
mod turns;
mod work;
mod workload;
mod world;

use std::collections::BTreeMap;

use crate::rng::Random;
use engine::Real;
use machine::{Machine, StandIn};
use scenario::{Fault, Scale, Scenario};
use world::World;

/// Which state machine the replicas of a run have.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum MachineKind {
    /// The SQL engine.
    Real,
    /// A small stand-in.
    StandIn,
}

/// A planted bug: a rule that the simulated replicas break outside of the driver, or in the stand-in.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum SimBug {
    /// Files are dropped as soon as no row names them, although a client waits for them or an entry of the log names
    /// them.
    CarelessSweep,
    /// A replica that installs a snapshot takes the snapshot's configuration for one that it has held since it was
    /// chosen, even if the configuration was chosen after the snapshot's slot.
    CarelessManifest,
    /// A quarantine is not written to disk, so a restart ends it.
    CarelessQuarantine,
    /// The stand-in commits a transaction although its statements answer something else than the client saw.
    AnswersNotCompared,
    /// The stand-in does not re-execute the reads of a transaction.
    ReadsNotReplayed,
    /// The stand-in runs a transaction again when its commit is repeated.
    CommitRepeated,
    /// The stand-in refuses a write by the room on its own disk, instead of the budget in the entry.
    OwnRoomDecides,
}

impl SimBug {
    /// Every planted bug.
    pub const ALL: [SimBug; 7] = [
        SimBug::CarelessSweep,
        SimBug::CarelessManifest,
        SimBug::CarelessQuarantine,
        SimBug::AnswersNotCompared,
        SimBug::ReadsNotReplayed,
        SimBug::CommitRepeated,
        SimBug::OwnRoomDecides,
    ];
}

/// How to run a seed.
#[derive(Debug, Clone, Copy)]
pub struct RunOptions {
    pub engine: MachineKind,
    pub scale: Scale,
    /// Whether to record a readable trace of the events.
    pub tell: bool,
    /// A planted bug of the simulated replicas, for a mutation test.
    pub planted: Option<SimBug>,
}

/// What a run did.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct RunReport {
    pub seed: u64,
    /// A digest of all events. Equal runs have equal digests.
    pub digest: u64,
    pub events: u64,
    /// How many slots were chosen.
    pub chosen: usize,
    /// How many operations of clients were answered.
    pub answered: usize,
    pub simulated_us: u64,
    /// How many interactive transactions were committed, as far as their clients know.
    pub committed: u32,
    /// How many interactive transactions had no effect because of a conflict.
    pub conflicts: u32,
    /// How often a live copy was compared with its table.
    pub copies_compared: u32,
    /// How many snapshots were installed.
    pub installed: u32,
    /// How many replicas were quarantined because of their data.
    pub quarantined: u32,
    /// How many quarantined replicas were rebuilt.
    pub rebuilt: u32,
    /// How many databases were repaired alone.
    pub repaired: u32,
    /// How many changes of the members the operator got into the log.
    pub changes: u32,
    /// How many entries were voided.
    pub voided: usize,
    /// How often a release of SQLite was made to count.
    pub switches: usize,
    /// How often each fault struck.
    pub faults: BTreeMap<Fault, u32>,
    pub story: String,
}

/// A run that broke an invariant.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("seed {seed} at {time_us} us: {violation}")]
pub struct RunFailure {
    pub seed: u64,
    pub time_us: u64,
    /// How many events had happened.
    pub events: u64,
    /// The invariant that was broken.
    pub violation: String,
    /// The trace, if [`RunOptions::tell`] was set.
    pub story: String,
}

///
/// # Errors
/// An invariant was broken.
pub fn run(seed: u64, options: RunOptions) -> Result<RunReport, RunFailure> {
    match options.engine {
        MachineKind::Real => run_on::<Real>(seed, options),
        MachineKind::StandIn => run_on::<StandIn>(seed, options),
    }
}

fn run_on<M: Machine>(seed: u64, options: RunOptions) -> Result<RunReport, RunFailure> {
    let mut random = Random::new(seed);
    let scenario = Scenario::draw(&mut random, options.scale);
    let mut world = World::<M>::new(scenario, random, options.tell);
    world.planted = options.planted;
    let result = world.live();
    let story = world.take_story();
    match result {
        Ok(()) => Ok(RunReport {
            seed,
            digest: world.digest(),
            events: world.events,
            chosen: world.oracle.core.chosen().len(),
            answered: world.history.answered(),
            simulated_us: world.time,
            committed: world.history.committed,
            conflicts: world.history.conflicts,
            copies_compared: world.history.live.compared,
            installed: world.installed,
            quarantined: world.quarantined,
            rebuilt: world.rebuilt,
            repaired: world.repaired,
            changes: world.answered_changes,
            voided: world.oracle.core.last_configuration().voided.slots().count(),
            switches: world.oracle.core.configurations().skip(1).filter(|it| it.sqlite.since == it.slot).count(),
            faults: std::mem::take(&mut world.faults),
            story,
        }),
        Err(violation) => {
            Err(RunFailure { seed, time_us: world.time, events: world.events, violation: violation.0, story })
        }
    }
}
