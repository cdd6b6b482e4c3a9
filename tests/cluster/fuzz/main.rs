//! Fuzzes three real replicas that have a memory cap and small disks.
//!
//! `cargo run --release --bin fuzz -- --minutes 60` fails if an outcome differs from plain SQLite's, if a replica exits or
//! exceeds its memory cap, if a database goes out of service although no disk is full, or if another database gets no
//! response for too long. It prints the seed, a summary of counts, and after a failure the last requests.

mod compare;
mod generator;
mod health;
mod http;
mod oracle;
mod workload;

use std::collections::{BTreeMap, HashMap};
use std::net::SocketAddr;
use std::path::PathBuf;
use std::process::ExitCode;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Mutex, OnceLock};
use std::thread::{self, ScopedJoinHandle, ThreadId};
use std::time::{Duration, Instant, SystemTime};

use clap::Parser;
use d3b_tests::faults::mounts::{Mount, unshare_mounts};
use d3b_tests::faults::needs::{MOUNTS, are_met};
use d3b_tests::process::last_lines;
use d3b_tests::rng::Random;
use d3b_tests::wait::wait_until_within;
use d3b_tests::{Cluster, ClusterOptions, Http};
use generator::{Generator, Schema};
use health::Health;
use rusqlite::{Connection, OpenFlags};
use serde_json::{Value, json};

/// A database that receives normal requests and must always stay responsive.
const QUIET: &str = "quiet";

/// Client timeout for a statement.
const TIMEOUT: Duration = Duration::from_secs(600);

/// Address space for thread stacks and allocator arenas, in bytes. The kernel counts it although little of it is resident.
const RESERVED_BYTES: u64 = 1 << 30;

/// Fuzzes three real replicas.
#[derive(Debug, Parser)]
#[command(name = "fuzz")]
struct FuzzCli {
    /// How long to run, in minutes
    #[arg(long, value_name = "N", default_value_t = 10)]
    minutes: u64,
    /// The kind of workload
    #[arg(long, value_enum, default_value_t = Mode::Compare)]
    what: Mode,
    /// Random seed [default: the current time]
    #[arg(long, value_name = "N")]
    seed: Option<u64>,
    /// Number of clients, each with its own database
    #[arg(long, value_name = "N", default_value_t = 2)]
    clients: u64,
    /// Maximum time an unrelated database may be unresponsive, in seconds
    #[arg(long = "patience", value_name = "N", default_value_t = 30)]
    stall_max: u64,
    /// Memory limit per replica, in MiB
    #[arg(long, value_name = "N", default_value_t = 512)]
    memory: u64,
    /// Disk size per replica, in MiB (requires root); 0 uses the regular file system
    #[arg(long, value_name = "N", default_value_t = 64)]
    disk: u64,
    /// Directory that contains d3bd and d3bctl [default: build them]
    #[arg(long, value_name = "DIR")]
    programs: Option<PathBuf>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
enum Mode {
    /// Writes with deferred foreign keys, orphans and triggers, compared with plain SQLite, also in the change feed and shapes
    Compare,
    /// Valid requests with arbitrary statements
    Sql,
    /// Malformed requests to all API endpoints
    Http,
}

/// Results collected from the clients.
#[derive(Default)]
struct FuzzFindings {
    stop: AtomicBool,
    sent: AtomicU64,
    /// The first failure.
    failure: OnceLock<String>,
    /// How often each kind of outcome or check occurred.
    counts: Mutex<BTreeMap<String, u64>>,
    /// The last request of each client thread.
    last: Mutex<HashMap<ThreadId, String>>,
    /// The longest time the quiet database was unresponsive, in milliseconds.
    longest_ms: AtomicU64,
    /// When a replica last reported a full disk.
    disk_full_at: Mutex<Option<Instant>>,
}

impl FuzzFindings {
    fn count(&self, what: &str) {
        *self.counts.lock().expect("mutex poisoned").entry(what.to_owned()).or_default() += 1;
    }

    fn note_last(&self, database: &str, request: String) {
        self.last.lock().expect("mutex poisoned").insert(thread::current().id(), format!("{database}: {request}"));
    }

    fn note_disk_full(&self) {
        *self.disk_full_at.lock().expect("mutex poisoned") = Some(Instant::now());
    }

    fn was_disk_full_since(&self, since: Instant) -> bool {
        self.disk_full_at.lock().expect("mutex poisoned").is_some_and(|at| at >= since)
    }

    /// Stops all clients. The first failure is printed with the last requests.
    fn fail(&self, failure: String) {
        self.failure.get_or_init(|| {
            let last: Vec<String> = self.last.lock().expect("mutex poisoned").values().cloned().collect();
            format!("{failure}\nlast requests:\n{}", last.join("\n"))
        });
        self.stop.store(true, Ordering::Relaxed);
    }

    fn has_failed(&self) -> bool {
        self.failure.get().is_some()
    }
}

fn main() -> ExitCode {
    let cli = FuzzCli::parse();
    let now = SystemTime::UNIX_EPOCH.elapsed().map_or(0, |elapsed| elapsed.as_micros() as u64);
    let seed = cli.seed.unwrap_or(now);
    println!("seed {seed}");
    if cli.disk > 0 && !are_met(&[MOUNTS]) {
        eprintln!("small disks need root; pass --disk 0 to run without them");
        return ExitCode::FAILURE;
    }
    cli.programs.as_deref().into_iter().for_each(d3b_tests::build::use_programs_in);
    let (mut cluster, _disks) = start(&cli);
    let findings = FuzzFindings::default();
    let seeds = AtomicU64::new(seed);
    let mut health = Health::new(&cluster, cli.memory << 20);
    let started = Instant::now();
    let until = started + Duration::from_secs(60 * cli.minutes);
    while Instant::now() < until && !findings.has_failed() {
        let until = until.min(Instant::now() + Duration::from_secs(120));
        run_round(&cli, &mut cluster, &mut health, &findings, &seeds, until);
        println!("{} s: {} requests", started.elapsed().as_secs(), findings.sent.load(Ordering::Relaxed));
    }

    for (what, count) in &*findings.counts.lock().expect("mutex poisoned") {
        println!("{count:>9} {what}");
    }
    println!(
        "seed {seed}: peak memory {} of {} MiB; another database responded within {} ms",
        health.memory_peak >> 20,
        cli.memory,
        findings.longest_ms.load(Ordering::Relaxed),
    );
    let Some(failure) = findings.failure.get() else {
        println!("no failures");
        return ExitCode::SUCCESS;
    };
    for id in cluster.ids() {
        println!("---- log tail of replica {id}:\n{}", last_lines(&cluster.replica(id).log, 10));
    }
    println!("FAILED: {failure}");
    ExitCode::FAILURE
}

/// Starts the replicas on their small disks, and caps their memory.
fn start(cli: &FuzzCli) -> (Cluster, Vec<Mount>) {
    let mut cluster = Cluster::prepare(ClusterOptions::default());
    let mut disks = Vec::new();
    if cli.disk > 0 {
        unshare_mounts();
        disks.extend(cluster.ids().into_iter().map(|id| Mount::tmpfs(&cluster.replica(id).data_dir, cli.disk)));
    }
    cluster.start_all();
    for id in cluster.ids() {
        cluster.replica(id).process().limit_memory((cli.memory << 20) + RESERVED_BYTES);
    }
    cluster.create_with(QUIET, "t(x)");
    (cluster, disks)
}

/// Runs the clients until a deadline or a failure. Each database takes the next number from `seeds`.
fn run_round(
    cli: &FuzzCli,
    cluster: &mut Cluster,
    health: &mut Health,
    findings: &FuzzFindings,
    seeds: &AtomicU64,
    until: Instant,
) {
    let endpoints = cluster.endpoints();
    let url = |replica: usize, path: &str| format!("{}/v1/db/{path}", endpoints[replica % endpoints.len()]);
    let addresses: Vec<SocketAddr> = cluster.ids().into_iter().map(|id| cluster.replica(id).address()).collect();
    let directory = cluster.replica(1).data_dir.join("databases");
    let next_seed = || seeds.fetch_add(1, Ordering::Relaxed);
    // Differential clients create their own databases.
    let mut databases = Vec::new();
    if cli.what != Mode::Compare {
        databases.extend((0..cli.clients).map(|_| format!("fuzz-{}", next_seed())));
        databases.iter().for_each(|database| cluster.create(database));
    }
    let client = |client: usize| match cli.what {
        Mode::Compare => {
            while !findings.stop.load(Ordering::Relaxed) {
                compare::run(next_seed(), &endpoints, findings);
            }
        }
        Mode::Sql => send(Generator::new(next_seed()), &databases[client], &directory, findings, &url),
        Mode::Http => send_malformed(Random::new(next_seed()), &databases[client], findings, &addresses),
    };
    findings.stop.store(false, Ordering::Relaxed);
    findings.last.lock().expect("mutex poisoned").clear();
    thread::scope(|scope| {
        let clients: Vec<_> = (0..cli.clients as usize).map(|at| scope.spawn(move || client(at))).collect();
        scope.spawn(|| probe_quiet_database(findings, &url));
        while !findings.has_failed() && !clients.iter().all(ScopedJoinHandle::is_finished) {
            thread::park_timeout(Duration::from_millis(500));
            if let Err(failure) = health.check(cluster, findings) {
                findings.fail(failure);
            }
            if findings.longest_ms.load(Ordering::Relaxed) > 1_000 * cli.stall_max {
                findings.fail(format!("another database did not respond for {} s", cli.stall_max));
            }
            findings.stop.fetch_or(Instant::now() >= until, Ordering::Relaxed);
        }
        findings.stop.store(true, Ordering::Relaxed);
    });
    if findings.has_failed() || databases.is_empty() {
        return;
    }
    // Statements may still be running after their clients timed out.
    wait_until_within(TIMEOUT, "all statements have finished", || {
        databases.iter().all(|database| {
            let url = url(0, &format!("{database}/query?level=linearizable"));
            let response = cluster.http.try_post(&url, None, &json!({ "sql": "SELECT 1" }));
            response.is_ok_and(|response| response.status == 200)
        })
    });
    cluster.assert_same_everywhere();
    for database in &databases {
        cluster.http.delete(&url(0, database));
    }
}

/// Sends statements sequentially to random replicas.
fn send(
    mut generator: Generator,
    database: &str,
    directory: &std::path::Path,
    shared: &FuzzFindings,
    url: &(impl Fn(usize, &str) -> String + Sync),
) {
    let http = Http::persistent(TIMEOUT);
    let path = format!("{database}/query");
    let found: Value = http.get(&url(0, database)).json();
    let file = directory.join(format!("{}.sqlite3", found["id"].as_str().expect("missing database ID")));
    let mut next = "CREATE TABLE found(x)".to_owned();
    while !shared.stop.load(Ordering::Relaxed) {
        shared.note_last(database, next.clone());
        let replica = generator.below(3) as usize;
        let status = match http.try_post(&url(replica, &path), None, &json!({ "sql": next })) {
            Ok(response) => format!("{} {}", response.status, compare::code(&response)),
            Err(_) => "no response".to_owned(),
        };
        shared.count(&status);
        shared.sent.fetch_add(1, Ordering::Relaxed);
        let schema = Connection::open_with_flags(&file, OpenFlags::SQLITE_OPEN_READ_ONLY)
            .and_then(|connection| Schema::read(&connection));
        if let Ok(schema) = schema {
            next = generator.statement(&schema);
        }
    }
}

/// Sends malformed requests sequentially to random replicas.
fn send_malformed(mut random: Random, database: &str, shared: &FuzzFindings, addresses: &[SocketAddr]) {
    while !shared.stop.load(Ordering::Relaxed) {
        let request = http::malformed(&mut random, database);
        let text = String::from_utf8_lossy(&request).chars().take(4_000).collect();
        shared.note_last(database, text);
        let address = *random.pick(addresses);
        let status = http::send(address, &request, &mut random);
        if status == "500" {
            shared.fail("a replica returned an internal error".to_owned());
            return;
        }
        shared.count(&status);
        shared.sent.fetch_add(1, Ordering::Relaxed);
    }
}

/// Queries the quiet database and records its longest unresponsive period.
fn probe_quiet_database(shared: &FuzzFindings, url: &(impl Fn(usize, &str) -> String + Sync)) {
    let http = Http::persistent(Duration::from_secs(5));
    let path = format!("{QUIET}/query");
    let mut replica = 0;
    let mut last_success = Instant::now();
    while !shared.stop.load(Ordering::Relaxed) {
        for sql in ["INSERT INTO t VALUES(1)", "SELECT x FROM t LIMIT 1"] {
            replica += 1;
            let response = http.try_post(&url(replica, &path), None, &json!({ "sql": sql }));
            let waited = u64::try_from(last_success.elapsed().as_millis()).unwrap_or(u64::MAX);
            shared.longest_ms.fetch_max(waited, Ordering::Relaxed);
            if response.is_ok_and(|response| response.status == 200) {
                last_success = Instant::now();
            }
        }
        thread::park_timeout(Duration::from_millis(50));
    }
}
