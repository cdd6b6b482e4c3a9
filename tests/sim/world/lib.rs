//! A deterministic simulator. It runs whole clusters of the production driver and Paxos core in a single thread, with a
//! simulated network, disk and clock. A seed determines the entire run.
//!
//! An operator adds and removes replicas ([`members`]), so each slot's quorum depends on the configuration in effect
//! for it. Logs are compacted, and a replica that falls behind all of them fetches a snapshot ([`snapshots`]). A
//! minority's data is occasionally corrupted, and those replicas must be quarantined and rebuilt ([`repairs`]).
//! In some runs, fresh disks replace members at their addresses instead ([`identity`]).
//!
//! A run has two phases:
//!
//! 1. Safety: the faults in the seed's [`Scenario`] are injected while clients read and write.
//! 2. Liveness: a majority is healed, while a minority may stay broken. The cluster must make progress in bounded time.
//!
//! The [`oracle`] checks invariants after every event. At the end, every register's history must be linearizable,
//! transfers must be strictly serializable, every acknowledged request must have taken effect exactly once, and all
//! replicas must have the same data.
//!
//! In some runs, clients transfer money between accounts ([`transfers`]), in locking and concurrent transactions
//! ([`transactions`]) that the production transaction host serves ([`host`]). In others, databases are renamed, branched
//! and rolled back, and their quotas change ([`tenants`]).
//!
//! The state machine is either the real engine ([`engine`]) or a fake ([`machine`]) that is fast enough to explore many
//! more schedules. The same seed always produces the same events, which [`RunReport::digest`] verifies.
//!
//! Continuous backups span weeks rather than seconds and are simulated separately ([`backups`]).

pub mod backups;
mod blobs;
mod cancellations;
mod clients;
mod copies;
pub mod disk;
mod engine;
mod faults;
mod finish;
mod healing;
mod host;
mod identity;
mod machine;
mod members;
pub mod network;
mod node;
mod oracle;
pub mod paxos;
mod poison;
mod processes;
mod queue;
mod repairs;
mod requests;
pub mod scenario;
pub mod serializability;
mod shapes;
mod snapshots;
mod tenants;
mod trace;
mod transactions;
mod transfers;
mod upgrades;
mod work;
mod workload;
mod world;

use std::collections::BTreeMap;

use d3b_tests::rng::Random;
use engine::Real;
use machine::{Fake, Machine};
use scenario::{Fault, Scale, Scenario};
use world::World;

pub use node::SimDriver;
pub use tenants::TenantCoverage;
pub use transactions::TransactionCoverage;

/// The state machine used by a run's replicas.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum MachineKind {
    /// The SQL engine.
    Real,
    /// A fast fake.
    Fake,
}

/// A mutant in the simulated replica's code outside the driver, or in the fake state machine.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum SimMutant {
    /// Files are collected as soon as no row refers to them, even if a client or a log entry still needs them.
    CarelessSweep,
    /// When installing a snapshot, a replica treats the log as complete up to the snapshot's configuration, even if
    /// that was chosen after the snapshot's slot.
    CarelessManifest,
    /// The quarantine is not persisted, so a restart clears it.
    CarelessQuarantine,
    /// The fake commits a transaction even though its statements return different results than the client saw.
    ResultsNotCompared,
    /// The fake does not re-execute a transaction's reads.
    ReadsNotReplayed,
    /// The fake re-executes a transaction when its commit is retried.
    CommitRepeated,
    /// The fake rejects a write based on local free space instead of the budget in the entry.
    LocalSpaceDecides,
}

impl SimMutant {
    pub const ALL: [SimMutant; 7] = [
        SimMutant::CarelessSweep,
        SimMutant::CarelessManifest,
        SimMutant::CarelessQuarantine,
        SimMutant::ResultsNotCompared,
        SimMutant::ReadsNotReplayed,
        SimMutant::CommitRepeated,
        SimMutant::LocalSpaceDecides,
    ];
}

/// Options for running a seed.
#[derive(Debug, Clone, Copy)]
pub struct RunOptions {
    pub engine: MachineKind,
    pub scale: Scale,
    /// Whether to record a human-readable event trace.
    pub record_trace: bool,
    /// The mutant to enable, if any.
    pub mutant: Option<SimMutant>,
}

/// Statistics from a successful run.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct RunReport {
    pub seed: u64,
    /// A digest of all events, for checking determinism.
    pub digest: u64,
    pub events: u64,
    /// Number of chosen slots.
    pub chosen: usize,
    /// Number of completed client operations.
    pub completed: usize,
    pub simulated_us: u64,
    /// Number of interactive transactions acknowledged as committed.
    pub committed: u32,
    /// Number of interactive transactions aborted by a conflict.
    pub conflicts: u32,
    pub transactions: TransactionCoverage,
    pub tenants: TenantCoverage,
    /// Number of comparisons of a shape subscriber's copy with its table.
    pub copies_compared: u32,
    /// Number of snapshots installed.
    pub installed: u32,
    /// Number of replicas quarantined for divergent data.
    pub quarantined: u32,
    /// Number of quarantined replicas that were rebuilt.
    pub rebuilt: u32,
    /// Number of single-database repairs.
    pub repaired: u32,
    /// Number of the operator's membership changes that were committed.
    pub changes: u32,
    /// Number of members removed.
    pub removed: usize,
    /// Number of voided entries.
    pub voided: usize,
    /// Number of changes of the active SQLite version.
    pub switches: usize,
    /// Injection count per fault.
    pub faults: BTreeMap<Fault, u32>,
    pub trace: String,
}

/// A run that violated an invariant.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("seed {seed} at {time_us} us: {violation}")]
pub struct RunFailure {
    pub seed: u64,
    pub time_us: u64,
    /// Number of events before the failure.
    pub events: u64,
    /// The violated invariant.
    pub violation: String,
    /// The trace, if [`RunOptions::record_trace`] was set.
    pub trace: String,
}

/// Simulates one seed.
///
/// # Errors
///
/// Returns the first violated invariant.
pub fn run(seed: u64, options: RunOptions) -> Result<RunReport, RunFailure> {
    match options.engine {
        _ if options.scale == Scale::Tenants => run_on::<Real>(seed, options),
        MachineKind::Real => run_on::<Real>(seed, options),
        MachineKind::Fake => run_on::<Fake>(seed, options),
    }
}

fn run_on<M: Machine>(seed: u64, options: RunOptions) -> Result<RunReport, RunFailure> {
    let mut random = Random::new(seed);
    let scenario = Scenario::draw(&mut random, options.scale);
    let mut world = World::<M>::new(scenario, random, options.record_trace);
    world.mutant = options.mutant;
    let result = world.run_scenario();
    let trace = world.take_trace();
    match result {
        Ok(()) => Ok(RunReport {
            seed,
            digest: world.digest(),
            events: world.events,
            chosen: world.oracle.core.chosen().len(),
            completed: world.history.completed(),
            simulated_us: world.time,
            committed: world.history.committed,
            conflicts: world.history.conflicts,
            transactions: world.transactions.coverage,
            tenants: world.tenants.coverage,
            copies_compared: world.history.live.compared,
            installed: world.installed,
            quarantined: world.quarantined,
            rebuilt: world.rebuilt,
            repaired: world.repaired,
            changes: world.committed_changes,
            removed: world.oracle.removed_members(),
            voided: world.oracle.core.last_configuration().voided.slots().count(),
            switches: world.oracle.core.configurations().skip(1).filter(|it| it.sqlite.since == it.slot).count(),
            faults: std::mem::take(&mut world.faults),
            trace,
        }),
        Err(violation) => {
            Err(RunFailure { seed, time_us: world.time, events: world.events, violation: violation.0, trace })
        }
    }
}
