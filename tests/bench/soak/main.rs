//! The soak test: tenants, transactions, subscribers and backups on three replicas, with a fault every minute.
//!
//! `cargo run --release --bin soak` needs root, for its network namespaces. It fails if an acknowledged write is lost or
//! repeated, if a backup differs from the cluster, or if the use of a resource does not level off.

mod clients;
mod usage;

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::process::{Command, ExitCode};
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::{Scope, ScopedJoinHandle};
use std::time::{Duration, Instant, SystemTime};

use clap::Parser;
use d3b_tests::faults::needs::{NETWORK, are_met};
use d3b_tests::faults::network::{CUT, LinkQuality, VirtualNetwork};
use d3b_tests::rng::Random;
use d3b_tests::wait::{pace, wait_for, wait_until, wait_until_within};
use d3b_tests::workers::SetOnDrop;
use d3b_tests::{Cluster, ClusterOptions, TestReplica};
use serde_json::json;
use strum::VariantArray as _;

use clients::{BUSY, COMMITS, Client, Counters, Feed, KEYS, LIBSQL_READS, Shape, TENANTS, tenant};
use usage::Sample;

/// Runs a mixed workload with a fault every minute, and plots what the replicas use.
#[derive(Debug, Parser)]
#[command(name = "soak")]
struct SoakCli {
    /// Duration; whether resources level off is only checked from 120 minutes on
    #[arg(long, value_name = "N", default_value_t = STEADY_MINUTES)]
    minutes: u32,
    /// File for the plots, in SVG format
    #[arg(long, value_name = "FILE")]
    plot: Option<PathBuf>,
    /// Seed for the workload and the faults; new by default
    #[arg(long)]
    seed: Option<u64>,
    /// Directory with the d3bd and d3bctl to test [default: build them]
    #[arg(long, value_name = "DIR")]
    programs: Option<PathBuf>,
}

/// Caches, logs and change feeds fill during the first half of a run of this length.
const STEADY_MINUTES: u32 = 120;
/// The first writers send single statements, and the last two send transactions.
const WRITERS: u64 = 6;
const FAULT_DURATION: Duration = Duration::from_secs(20);
/// A replica that has lost its disk may have to replay the whole log.
const RECOVERY_MAX: Duration = Duration::from_secs(300);
const SAMPLE_INTERVAL: Duration = Duration::from_secs(10);
const ARCHIVE_INTERVAL_MINUTES: u32 = 5;

#[derive(Debug, Clone, Copy, strum::VariantArray)]
enum Fault {
    Kill,
    Restart,
    LoseDisk,
    PauseLeader,
    IsolateLeader,
    OneWayPartition,
    LossyNetwork,
    TransferLeadership,
}

struct Soak {
    cluster: Cluster,
    network: VirtualNetwork,
    random: Random,
    started: Instant,
    samples: Vec<Sample>,
}

impl Soak {
    /// Takes samples until `elapsed` after the start.
    fn sample_until(&mut self, elapsed: Duration) {
        while let Some(left) = elapsed.checked_sub(self.started.elapsed()) {
            pace(left.min(SAMPLE_INTERVAL));
            let minute = self.started.elapsed().as_secs_f64() / 60.0;
            for replica in self.cluster.live() {
                let process = self.cluster.replica_mut(replica);
                assert_eq!(process.exit_status(), None, "replica {replica} has exited");
                let usage = usage::measure(process.pid(), &process.data_dir);
                self.samples.push(Sample { minute, replica, keys: KEYS.load(Ordering::Relaxed), usage });
            }
        }
    }

    /// Returns the leader's machine. Its replica ID is another one if it has lost its disk.
    fn leader(&self) -> u32 {
        let leads =
            |id: &u32| self.cluster.replica(*id).try_cluster_info().is_some_and(|it| it.leader == Some(it.replica));
        wait_for("there is a leader", || self.cluster.ids().into_iter().find(leads))
    }

    /// Injects a fault, and waits until the cluster has recovered. Replica 1 is never restarted, which would hide a leak.
    fn survive(&mut self, fault: Fault) {
        let leader = self.leader();
        let victim = if leader == 1 { 2 + self.random.below(2) as u32 } else { leader };
        let followers = self.cluster.ids_except(leader);
        match fault {
            Fault::Kill => self.cluster.replica_mut(victim).kill(),
            Fault::Restart => self.cluster.replica_mut(victim).stop(),
            Fault::LoseDisk => self.cluster.replica_mut(victim).lose_disk(),
            Fault::PauseLeader => self.cluster.replica(leader).pause(),
            Fault::IsolateLeader => followers.iter().for_each(|follower| self.network.cut(leader, *follower)),
            Fault::OneWayPartition => followers.iter().for_each(|follower| self.network.set(*follower, leader, CUT)),
            Fault::LossyNetwork => {
                self.network.set_all(LinkQuality { loss: 5, delay: 5, jitter: 10, ..LinkQuality::default() })
            }
            Fault::TransferLeadership => drop(self.cluster.replica(leader).post("/v1/cluster/transfer", &json!({}))),
        }
        self.sample_until(self.started.elapsed() + FAULT_DURATION);
        self.network.heal();
        self.cluster.live().into_iter().for_each(|id| self.cluster.replica(id).resume());
        if !self.cluster.replica(victim).is_running() {
            self.cluster.replica_mut(victim).start();
        }
        wait_until_within(RECOVERY_MAX, "the cluster is healthy", || {
            self.cluster.d3bctl().arg("status").output().is_ok_and(|output| output.status.success())
        });
    }
}

#[track_caller]
fn succeed(command: &mut Command) {
    let output = command.output().expect("failed to run d3bctl");
    assert!(output.status.success(), "{command:?}: {}", String::from_utf8_lossy(&output.stderr));
}

/// Starts clients, which run until `stop` is set.
struct Workload<'scope, 'env> {
    scope: &'scope Scope<'scope, 'env>,
    stop: &'env AtomicBool,
    endpoints: Vec<String>,
    random: Random,
}

impl<'scope> Workload<'scope, '_> {
    /// Repeats `step` with a pause of `pause_ms`. A panic sets `stop`.
    fn repeat<T: Send + 'scope>(
        &mut self,
        pause_ms: u64,
        mut state: T,
        step: impl Fn(&mut Client, &mut T) + Send + 'scope,
    ) -> ScopedJoinHandle<'scope, T> {
        let mut client = Client::new(self.endpoints.clone(), self.random.fork());
        let stop = SetOnDrop(self.stop);
        self.scope.spawn(move || {
            let stop = stop;
            while !stop.0.load(Ordering::Acquire) {
                step(&mut client, &mut state);
                pace(Duration::from_millis(pause_ms));
            }
            state
        })
    }
}

/// Checks that a replica has exactly the acknowledged writes.
fn verify(replica: &TestReplica, counters: &[Counters]) {
    for db in (0..TENANTS).map(tenant) {
        let expected: Vec<_> = counters.iter().map(|writer| [writer.get(&db).copied().unwrap_or(0)]).collect();
        let found = replica.try_sql(&db, "SELECT n FROM counters ORDER BY writer", json!([])).expect(200).rows();
        assert_eq!(found, json!(expected), "the counters of {db}");
        assert_eq!(replica.value(&db, "SELECT sum(balance) FROM accounts"), 0, "the balances of {db}");
    }
}

/// Restores the continuous backup into a new cluster, and checks it.
fn verify_backup(url: &str, counters: &[Counters]) {
    let restored = Cluster::with(ClusterOptions::replicas(1));
    succeed(restored.d3bctl().args(["restore", url, "--yes"]));
    verify(restored.replica(1), counters);
}

fn start_cluster(network: &VirtualNetwork, backup_url: &str) -> Cluster {
    // The default would take hours to fill.
    let options = ClusterOptions::default().flag("--log-retain-bytes", "16MiB").flag("--backup-url", backup_url);
    // Keep the copies of dropped branches only while the backup needs them. Each has the idempotency keys of its source.
    let options = options.flag("--blob-grace", "2min");
    let cluster = Cluster::with(options.on(network.replicas()));
    for db in (0..TENANTS).map(tenant) {
        cluster.create(&db);
        let url = cluster.replica(1).url(&format!("/v1/db/{db}/script"));
        cluster.http.send("POST", &url, &[], clients::schema(WRITERS)).expect(200);
    }
    cluster
}

/// Runs the clients and the faults. Returns each writer's counters.
fn run(soak: &mut Soak, minutes: u32, archive: &Path) -> Vec<Counters> {
    let next = soak.cluster.replica(1).put(&format!("/v1/db/{BUSY}/changes"), b"").slot() + 1;
    let stop = AtomicBool::new(false);
    let (counters, mut feeds, mut shape) = std::thread::scope(|scope| {
        let stop_clients = SetOnDrop(&stop);
        let mut workload =
            Workload { scope, stop: &stop, endpoints: soak.cluster.endpoints(), random: soak.random.fork() };
        let start_writer = |writer| match writer < WRITERS - 2 {
            true => workload.repeat(20, Counters::new(), move |client, counters| client.write(writer, counters)),
            false => workload.repeat(200, Counters::new(), move |client, counters| client.transfer(writer, counters)),
        };
        let writers: Vec<_> = (0..WRITERS).map(start_writer).collect();
        for _ in 0..2 {
            workload.repeat(10, (), |client, ()| client.read());
        }
        workload.repeat(15_000, (), |client, ()| client.churn());
        let new_feed = || Feed { next, counts: BTreeMap::new() };
        let is_done = || stop.load(Ordering::Acquire);
        let feeds = [
            workload.repeat(250, new_feed(), Client::follow_feed),
            workload.repeat(250, new_feed(), move |client, feed| client.stream_feed(feed, is_done)),
        ];
        let shape = workload.repeat(100, Shape::default(), Client::follow_shape);
        for minute in (1..=minutes).take_while(|_| !stop.load(Ordering::Acquire)) {
            let fault = *soak.random.pick(Fault::VARIANTS);
            println!("minute {minute}: {fault:?}");
            soak.survive(fault);
            // A transaction may fail without failing its client.
            let commits = COMMITS.load(Ordering::Relaxed);
            wait_until("a transaction commits", || COMMITS.load(Ordering::Relaxed) > commits);
            if minute % ARCHIVE_INTERVAL_MINUTES == 0 {
                succeed(soak.cluster.d3bctl().args(["backup", "--yes"]).arg(archive));
                succeed(soak.cluster.d3bctl().args(["backup", "--verify"]).arg(archive));
            }
            soak.sample_until(Duration::from_secs(60) * minute);
        }
        drop(stop_clients);
        let counters: Vec<Counters> = writers.into_iter().map(|it| it.join().expect("a writer failed")).collect();
        (
            counters,
            feeds.map(|it| it.join().expect("a change feed failed")),
            shape.join().expect("the live query failed"),
        )
    });
    let expected = (0..).zip(&counters).map(|(writer, counts)| (format!("{writer}"), counts[BUSY]));
    let expected: BTreeMap<String, u64> = expected.collect();
    let mut client = Client::new(soak.cluster.endpoints(), soak.random.fork());
    wait_until("the subscribers have every write", || {
        client.follow_feed(&mut feeds[0]);
        client.stream_feed(&mut feeds[1], || false);
        client.follow_shape(&mut shape);
        shape.counts == expected && feeds.iter().all(|feed| feed.counts == expected)
    });
    // Faults may disturb these clients, but nothing else may.
    let [succeeded, failed] = LIBSQL_READS.each_ref().map(|count| count.load(Ordering::Relaxed));
    println!("{succeeded} libsql reads, {failed} more failed; {} refetches of the live query", shape.refetches);
    assert!(failed * 100 < succeeded && shape.refetches <= minutes.into());
    counters
}

fn main() -> ExitCode {
    let SoakCli { minutes, plot, seed, programs } = SoakCli::parse();
    if !are_met(&[NETWORK]) {
        return ExitCode::from(2);
    }
    let seed = seed.unwrap_or_else(|| SystemTime::UNIX_EPOCH.elapsed().map_or(0, |it| it.as_secs()));
    println!("seed {seed}");
    let backups = tempfile::tempdir().expect("failed to create temp directory");
    let store = backups.path().join("continuous");
    std::fs::create_dir(&store).expect("failed to create directory");
    let backup_url = format!("file://{}", store.display());
    if let Some(programs) = &programs {
        d3b_tests::build::use_programs_in(programs);
    }
    // Cargo needs the host's network.
    d3b_tests::build::programs();
    let network = VirtualNetwork::new(3, seed);
    let cluster = start_cluster(&network, &backup_url);
    let mut soak = Soak { cluster, network, random: Random::new(seed), started: Instant::now(), samples: Vec::new() };
    let counters = run(&mut soak, minutes, &backups.path().join("archive.d3b"));

    if let Some(path) = plot {
        std::fs::write(path, usage::plot(&soak.samples, minutes.into())).expect("failed to write the plots");
    }
    let growing = usage::report(&soak.samples, minutes.into());
    soak.cluster.ids().into_iter().for_each(|id| verify(soak.cluster.replica(id), &counters));
    soak.cluster.assert_same_everywhere();
    // A replica that stops uploads the rest of its log.
    let leader = soak.leader();
    soak.cluster.replica_mut(leader).stop();
    verify_backup(&backup_url, &counters);
    let writes: u64 = counters.iter().flat_map(Counters::values).sum();
    let keys = KEYS.load(Ordering::Relaxed);
    let commits = COMMITS.load(Ordering::Relaxed);
    let backup_mib = usage::allocated(&store) >> 20;
    println!(
        "{minutes} faults; {writes} acknowledged writes ({commits} in transactions), none lost; {keys} idempotency keys; {backup_mib} MiB of backups"
    );
    // A panic keeps the replicas' data and logs.
    assert!(minutes < STEADY_MINUTES || growing.is_empty(), "still growing: {}", growing.join(", "));
    ExitCode::SUCCESS
}
