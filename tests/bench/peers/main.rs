//! Benchmarks d3b against similar systems with the same workload, machine, disk and load generator.
//!
//! `cargo run --release --bin peers` runs three replicas of each system on loopback, one system at a time. Each round
//! uses new data and a different order. It prints medians, ranges and ratios across rounds, plus the disk's fdatasync
//! latency. `tests/bench/peers/install` installs the other systems; any that are missing are skipped.
//!
//! PostgreSQL has its own scenarios and load generator; see [`relational`].

mod d3b;
mod etcd;
mod hiqlite;
mod postgres;
mod relational;
mod rqlite;
mod system;
mod table;

use std::path::PathBuf;
use std::process::ExitCode;
use std::sync::atomic::AtomicBool;
use std::time::Duration;

use clap::Parser;
use d3b_bench::LoadPlan;
use d3b_bench::load::run;
use d3b_tests::faults::needs::{self, are_met};
use d3b_tests::measure::{Probe, cpu_time, is_release, is_wanted, plan};
use d3b_tests::wait_until;

use relational::Comparison;
use system::{Benchmark, OperationKind, RunningSystem, SCENARIOS, System};
use table::{Sample, print};

/// Benchmarks d3b against similar systems.
#[derive(Debug, Parser)]
#[command(name = "peers")]
struct PeersCli {
    /// Number of rounds
    #[arg(long, value_name = "N", default_value_t = 5)]
    rounds: usize,
    /// Measurement time per scenario and round, in seconds
    #[arg(long, value_name = "N", default_value_t = 3)]
    seconds: u64,
    /// Warm-up time per scenario, in seconds
    #[arg(long, value_name = "N", default_value_t = 1)]
    warm_up: u64,
    /// Directory where the other systems are installed
    #[arg(long, value_name = "DIR", default_value_os_t = default_peers())]
    peers: PathBuf,
    /// Directory of PostgreSQL's programs [default: postgresql/bin in the --peers directory]
    #[arg(long, value_name = "DIR")]
    postgres: Option<PathBuf>,
    /// Delay of every link in each direction for the comparison with PostgreSQL, in milliseconds (needs root)
    #[arg(long, value_name = "N", default_value_t = 0)]
    delay: u64,
    /// Directory with the d3bd, d3bctl and d3b-bench to measure [default: build them]
    #[arg(long, value_name = "DIR")]
    programs: Option<PathBuf>,
    /// Data directory [default: the system's temporary directory]
    #[arg(long, value_name = "DIR")]
    dir: Option<PathBuf>,
    /// Run only systems with these name prefixes: d3b, etcd, rqlite, hiqlite, hiqlite-default, postgresql
    #[arg(long, value_name = "NAME,...", value_delimiter = ',')]
    only: Vec<String>,
    /// Run only scenarios with these name prefixes
    #[arg(long, value_name = "NAME,...", value_delimiter = ',')]
    scenarios: Vec<String>,
    /// Write all samples to a JSON file
    #[arg(long, value_name = "FILE")]
    json: Option<PathBuf>,
}

/// The default directory of `tests/bench/peers/install`.
fn default_peers() -> PathBuf {
    // PostgreSQL then runs as `nobody`, who cannot read root's home directory.
    if rustix::process::geteuid().is_root() {
        return PathBuf::from("/var/cache/d3b-peers");
    }
    let cache = std::env::var_os("XDG_CACHE_HOME").map(PathBuf::from);
    let cache = cache.or_else(|| Some(PathBuf::from(std::env::var_os("HOME")?).join(".cache")));
    cache.unwrap_or_default().join("d3b-peers")
}

fn main() -> ExitCode {
    let cli = PeersCli::parse();
    let scenarios: Vec<&Benchmark> = SCENARIOS.iter().filter(|it| is_wanted(&cli.scenarios, it.name)).collect();
    // The comparison with PostgreSQL generates its load in other processes.
    let measures_this_build = !scenarios.is_empty() || cli.programs.is_none();
    if measures_this_build && !is_release("peers") {
        return ExitCode::from(2);
    }
    if let Some(programs) = &cli.programs {
        d3b_tests::build::use_programs_in(programs);
    }
    if let Some(dir) = &cli.dir {
        // All servers keep their data in temporary directories.
        tempfile::env::override_temp_dir(dir).expect("temp directory was already set");
    }
    let systems = if scenarios.is_empty() { Vec::new() } else { systems(&cli) };
    let mut samples = Vec::new();
    let mut probe = Probe::default();
    for round in 0..cli.rounds {
        for at in 0..systems.len() {
            // The order rotates, so that each system is first as often as the others.
            let system = &systems[(round + at) % systems.len()];
            probe.take();
            eprintln!("round {} of {}: {}", round + 1, cli.rounds, system.name());
            let running = system.start();
            wait_until("every replica has the rows to read", || has_everything(&*running));
            for scenario in &scenarios {
                let sample = measure(&cli, round, system.name(), &*running, scenario);
                eprintln!("  {sample}");
                samples.push(sample);
            }
        }
    }
    let pairs = compare_with_postgres(&cli);
    if let Some(path) = &cli.json {
        let json = serde_json::to_vec_pretty(&serde_json::json!({ "samples": samples, "postgresql": pairs }))
            .expect("failed to serialize samples");
        std::fs::write(path, json).unwrap_or_else(|error| panic!("{}: {error}", path.display()));
    }
    if !samples.is_empty() {
        print(&systems, &scenarios, &samples, &probe);
        println!();
    }
    if !pairs.is_empty() {
        relational::print(&pairs);
    }
    let failed = samples.iter().any(|sample| sample.errors > 0);
    if failed { ExitCode::FAILURE } else { ExitCode::SUCCESS }
}

fn compare_with_postgres(cli: &PeersCli) -> Vec<relational::Pair> {
    if !is_wanted(&cli.only, "postgresql") {
        return Vec::new();
    }
    let programs = cli.postgres.clone().unwrap_or_else(|| cli.peers.join("postgresql/bin"));
    if !programs.join("pgbench").exists() {
        eprintln!("skipping {}: not installed", programs.join("pgbench").display());
        return Vec::new();
    }
    if cli.delay > 0 && !are_met(&[needs::NETWORK]) {
        return Vec::new();
    }
    let comparison = Comparison {
        programs: &programs,
        scenarios: &cli.scenarios,
        seconds: cli.seconds,
        warm_up: cli.warm_up,
        delay_ms: cli.delay,
        tpcc: &cli.peers.join("tpcc"),
    };
    (0..cli.rounds).flat_map(|round| comparison.round(round)).collect()
}

/// d3b and the installed systems.
fn systems(cli: &PeersCli) -> Vec<Box<dyn System>> {
    let mut systems: Vec<Box<dyn System>> = vec![Box::new(d3b::D3bSystem)];
    let installed = |name: &str| {
        let program = cli.peers.join(name);
        if program.exists() {
            return Some(program);
        }
        eprintln!("skipping {}: not installed", program.display());
        None
    };
    if let Some(program) = installed("etcd") {
        systems.push(Box::new(etcd::Etcd { program }));
    }
    if let Some(program) = installed("rqlited") {
        systems.push(Box::new(rqlite::Rqlite { program }));
    }
    if let Some(program) = installed("hiqlite-peer") {
        systems.push(Box::new(hiqlite::Hiqlite { program: program.clone(), immediate: true }));
        systems.push(Box::new(hiqlite::Hiqlite { program, immediate: false }));
    }
    systems.retain(|system| is_wanted(&cli.only, system.name()));
    systems
}

/// Whether stale reads return all rows.
fn has_everything(running: &dyn RunningSystem) -> bool {
    let plan = LoadPlan { warm_up: Duration::ZERO, duration: Duration::from_millis(100), ..plan(6) };
    let work = running.work(OperationKind::StaleRead, plan.clients);
    let outcome = run(&plan, &running.targets(), vec![work], &AtomicBool::new(false), |_| ());
    let (outcome, _) = outcome.expect("failed to run load");
    outcome.errors == 0 && outcome.done() > 0
}

/// Runs one scenario.
fn measure(
    cli: &PeersCli,
    round: usize,
    system: &'static str,
    running: &dyn RunningSystem,
    scenario: &Benchmark,
) -> Sample {
    let plan = LoadPlan {
        warm_up: Duration::from_secs(cli.warm_up),
        duration: Duration::from_secs(cli.seconds),
        ..plan(scenario.clients)
    };
    let work = running.work(scenario.operation, plan.clients);
    let mut targets = running.targets();
    targets.rotate_left(running.leader().unwrap_or(0));
    let cpu_before = cpu_time(&running.pids());
    let mut all_done = 0;
    let (outcome, _) = run(&plan, &targets, vec![work], &AtomicBool::new(false), |progress| {
        all_done = progress.done;
    })
    .expect("failed to run load");
    let server_cpu = cpu_time(&running.pids()).saturating_sub(cpu_before);
    let latency = outcome.latency();
    Sample {
        round,
        system,
        scenario: scenario.name,
        per_second: outcome.rate(),
        p50_us: latency.quantile(0.5),
        p99_us: latency.quantile(0.99),
        // Both numbers include the warm-up.
        server_cpu_us: server_cpu.as_secs_f64() * 1e6 / all_done.max(1) as f64,
        generator_cpu_us: outcome.cpu_per_operation().as_secs_f64() * 1e6,
        errors: outcome.errors + outcome.unknown + outcome.refused + outcome.reconnects,
        messages: outcome.examples,
    }
}
