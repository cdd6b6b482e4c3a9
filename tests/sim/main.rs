//! Command-line runner for the simulator: `cargo run --release --bin sim -- --seed 42 --trace`.

use std::collections::BTreeMap;
use std::process::ExitCode;
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use clap::{Parser, ValueEnum};
use d3b_sim::scenario::{Fault, Scale};
use d3b_sim::{MachineKind, RunFailure, RunOptions, RunReport, backups};

/// Simulates one cluster per seed under faults and checks its invariants
#[derive(Debug, Parser)]
#[command(name = "sim", max_term_width = 100)]
struct SimCli {
    /// Run only this seed
    #[arg(long)]
    seed: Option<u64>,
    /// First seed [default: derived from the current time]
    #[arg(long, conflicts_with = "seed")]
    from: Option<u64>,
    /// Number of seeds to run
    #[arg(long, default_value_t = 1_000, conflicts_with_all = ["seed", "minutes"])]
    seeds: u64,
    /// Run for this many minutes instead of a fixed number of seeds
    #[arg(long, conflicts_with = "seed")]
    minutes: Option<f64>,
    /// State machine to use
    #[arg(long, value_enum, default_value_t = MachineChoice::Both)]
    machine: MachineChoice,
    /// Kind of run
    #[arg(long, value_enum, default_value_t = RunSize::Short)]
    scale: RunSize,
    /// Print every event
    #[arg(long, requires = "seed")]
    trace: bool,
    /// Number of worker threads
    #[arg(long, default_value_t = 1)]
    threads: usize,
}

/// The kind of run.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
enum RunSize {
    /// A few seconds
    Short,
    /// Up to a minute
    Long,
    /// Up to a minute, focused on media files and hanging disks
    Files,
    /// A few seconds, with poison entries
    Poison,
    /// A few seconds, with cancellations of logged writes
    Cancellations,
    /// A few seconds, with SQLite upgrades
    Releases,
    /// A few seconds, with read replicas
    Readers,
    /// Fifteen seconds, with fresh disks that replace members
    Disks,
    /// Three seconds of mostly transactions
    Transactions,
    /// Three seconds of renames, branches, rollbacks and quota changes, always on the real engine
    Tenants,
    /// Weeks of continuous backups to an unreliable store; operations are restores
    Backups,
}

/// The state machine that applies entries.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
enum MachineChoice {
    /// The real SQL engine on in-memory files
    Engine,
    /// A fast fake
    Fake,
    /// The engine for every eighth seed, otherwise the fake
    Both,
}

impl MachineChoice {
    fn of(self, seed: u64) -> MachineKind {
        match self {
            MachineChoice::Engine => MachineKind::Real,
            MachineChoice::Fake => MachineKind::Fake,
            MachineChoice::Both if seed.is_multiple_of(8) => MachineKind::Real,
            MachineChoice::Both => MachineKind::Fake,
        }
    }

    fn name(self) -> &'static str {
        match self {
            MachineChoice::Engine => "engine",
            MachineChoice::Fake => "fake",
            MachineChoice::Both => "both",
        }
    }
}

fn main() -> ExitCode {
    let arguments = SimCli::parse();
    match arguments.seed {
        Some(seed) => replay(&arguments, seed),
        None => explore(&arguments),
    }
}

fn run(arguments: &SimCli, seed: u64) -> Result<RunReport, RunFailure> {
    let scale = match arguments.scale {
        RunSize::Short => Scale::Short,
        RunSize::Long => Scale::Long,
        RunSize::Files => Scale::Files,
        RunSize::Poison => Scale::Poison,
        RunSize::Cancellations => Scale::Cancellations,
        RunSize::Releases => Scale::Releases,
        RunSize::Readers => Scale::Readers,
        RunSize::Disks => Scale::Disks,
        RunSize::Transactions => Scale::Transactions,
        RunSize::Tenants => Scale::Tenants,
        RunSize::Backups => return backups::run(seed, arguments.trace),
    };
    d3b_sim::run(
        seed,
        RunOptions { engine: arguments.machine.of(seed), scale, record_trace: arguments.trace, mutant: None },
    )
}

fn replay(arguments: &SimCli, seed: u64) -> ExitCode {
    match run(arguments, seed) {
        Ok(report) => {
            print!("{}", report.trace);
            let RunReport {
                digest,
                events,
                chosen,
                completed,
                simulated_us,
                committed,
                conflicts,
                installed,
                quarantined,
                rebuilt,
                repaired,
                changes,
                voided,
                ..
            } = report;
            println!(
                "seed {seed}: digest {digest:016x}, {events} events, {chosen} slots chosen, {completed} \
                 operations completed, {committed} transactions committed, {conflicts} conflicts, {installed} \
                 snapshots installed, {changes} membership changes, {quarantined} quarantined, {rebuilt} \
                 rebuilt, {repaired} databases repaired, {voided} entries voided, {:.1} simulated seconds",
                seconds(simulated_us)
            );
            ExitCode::SUCCESS
        }
        Err(failure) => {
            print!("{}", failure.trace);
            println!("{failure} (after {} events)", failure.events);
            ExitCode::FAILURE
        }
    }
}

#[derive(Debug, Default)]
struct Totals {
    seeds: u64,
    events: u64,
    chosen: usize,
    completed: usize,
    committed: u64,
    conflicts: u64,
    installed: u64,
    quarantined: u64,
    rebuilt: u64,
    repaired: u64,
    changes: u64,
    voided: usize,
    simulated_us: u64,
    faults: BTreeMap<Fault, u64>,
    failures: Vec<RunFailure>,
}

impl Totals {
    fn add(&mut self, result: Result<RunReport, RunFailure>) {
        self.seeds += 1;
        match result {
            Ok(report) => {
                self.events += report.events;
                self.chosen += report.chosen;
                self.completed += report.completed;
                self.committed += u64::from(report.committed);
                self.conflicts += u64::from(report.conflicts);
                self.installed += u64::from(report.installed);
                self.quarantined += u64::from(report.quarantined);
                self.rebuilt += u64::from(report.rebuilt);
                self.repaired += u64::from(report.repaired);
                self.changes += u64::from(report.changes);
                self.voided += report.voided;
                self.simulated_us += report.simulated_us;
                for (fault, count) in report.faults {
                    *self.faults.entry(fault).or_default() += u64::from(count);
                }
            }
            Err(failure) => self.failures.push(failure),
        }
    }
}

fn explore(arguments: &SimCli) -> ExitCode {
    let from = arguments.from.unwrap_or_else(fresh_seed);
    println!("seeds from {from}, machine {}", arguments.machine.name());
    let started = Instant::now();
    let deadline = arguments.minutes.map(|minutes| started + Duration::from_secs_f64(minutes * 60.0));
    let next = AtomicU64::new(0);
    let stop = AtomicBool::new(false);
    let totals = Mutex::new(Totals::default());
    std::thread::scope(|scope| {
        for _ in 0..arguments.threads.max(1) {
            scope.spawn(|| {
                while !stop.load(Ordering::Relaxed) {
                    let index = next.fetch_add(1, Ordering::Relaxed);
                    let over = deadline.map_or(index >= arguments.seeds, |deadline| Instant::now() >= deadline);
                    if over {
                        break;
                    }
                    let seed = from.wrapping_add(index);
                    let result = run(arguments, seed);
                    let mut totals = totals.lock().expect("mutex poisoned");
                    if let Err(failure) = &result {
                        println!("{failure}");
                        println!("  replay: {}", replay_command(arguments, seed));
                        stop.store(totals.failures.len() >= 20, Ordering::Relaxed);
                    }
                    totals.add(result);
                }
            });
        }
    });
    let totals = totals.into_inner().expect("mutex poisoned");
    print_summary(&totals, started.elapsed(), arguments.threads.max(1));
    if totals.failures.is_empty() { ExitCode::SUCCESS } else { ExitCode::FAILURE }
}

/// The command that replays a seed with tracing.
fn replay_command(arguments: &SimCli, seed: u64) -> String {
    let scale = match arguments.scale {
        RunSize::Short => "short",
        RunSize::Long => "long",
        RunSize::Files => "files",
        RunSize::Poison => "poison",
        RunSize::Cancellations => "cancellations",
        RunSize::Releases => "releases",
        RunSize::Readers => "readers",
        RunSize::Disks => "disks",
        RunSize::Transactions => "transactions",
        RunSize::Tenants => "tenants",
        RunSize::Backups => "backups",
    };
    let machine = arguments.machine.name();
    format!("cargo run --release --bin sim -- --machine {machine} --scale {scale} --seed {seed} --trace")
}

fn print_summary(totals: &Totals, elapsed: Duration, threads: usize) {
    let wall = elapsed.as_secs_f64();
    let rate = totals.seeds as f64 / wall;
    println!(
        "{} seeds in {wall:.1} s ({rate:.0}/s, {:.0}/s per thread), {:.1} simulated hours, {} events, {} slots \
         chosen, {} operations completed, {} transactions committed, {} conflicts, {} snapshots installed, {} \
         membership changes, {} quarantined, {} rebuilt, {} databases repaired, {} entries voided",
        totals.seeds,
        rate / threads as f64,
        seconds(totals.simulated_us) / 3_600.0,
        totals.events,
        totals.chosen,
        totals.completed,
        totals.committed,
        totals.conflicts,
        totals.installed,
        totals.changes,
        totals.quarantined,
        totals.rebuilt,
        totals.repaired,
        totals.voided,
    );
    let faults: Vec<String> = totals.faults.iter().map(|(fault, count)| format!("{} {count}", fault.name())).collect();
    println!("faults: {}", faults.join(", "));
    println!("{} passed, {} failed", totals.seeds - totals.failures.len() as u64, totals.failures.len());
}

fn seconds(microseconds: u64) -> f64 {
    microseconds as f64 / 1e6
}

/// A starting seed derived from the current time.
fn fresh_seed() -> u64 {
    let since = std::time::SystemTime::now().duration_since(std::time::UNIX_EPOCH).unwrap_or_default();
    u64::try_from(since.as_nanos() & u128::from(u64::MAX >> 1)).unwrap_or_default() / 1_000 * 1_000
}
