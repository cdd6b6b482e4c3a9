//! Measures write unavailability when the leader is killed, paused or transferred, and verifies that no write is lost.
//!
//! `cargo run --release --bin failover` runs three replicas on loopback. It fails only if a write is lost or
//! duplicated.

use std::collections::BTreeMap;
use std::process::ExitCode;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::time::{Duration, Instant};

use clap::Parser;
use d3b_bench::d3b::{D3b, Spec};
use d3b_bench::ledger::Number;
use d3b_bench::tpcb::TpcbOptions;
use d3b_bench::verify::{ENTRIES, FoundContents, InitialContents, THINGS, compare, present_query};
use d3b_bench::{HttpResponse, Ledger, LoadOutcome, LoadPlan, Lost, ResponseVerdict, Tally, WorkKind, Workload, run};
use d3b_tests::measure::{Acknowledged, Gap, Spread, is_release, plan, prepare, settle, targets};
use d3b_tests::wait::{wait_for, wait_until};
use d3b_tests::workers::SetOnDrop;
use d3b_tests::{Cluster, TestReplica};
use serde_json::{Value, json};

/// Measures write unavailability during failover.
#[derive(Debug, Parser)]
#[command(name = "failover")]
struct FailoverCli {
    /// Number of leader kills
    #[arg(long, value_name = "N", default_value_t = 30)]
    kills: usize,
    /// Number of leader pauses
    #[arg(long, value_name = "N", default_value_t = 10)]
    stops: usize,
    /// Number of leadership transfers
    #[arg(long, value_name = "N", default_value_t = 10)]
    transfers: usize,
}

const DB: &str = "failover";
const CLIENTS: usize = 6;
/// Initial row count, and the size of each row's string in bytes.
const ROWS: u64 = 1;
const SIZE: usize = 100;
/// Responses in flight at an event arrive within this time, so the resulting gap starts no later.
const IN_FLIGHT: Duration = Duration::from_millis(30);
/// Number of acknowledged writes between events. It grows slightly each time to vary the timing.
const WRITES_BETWEEN: usize = 200;
/// Maximum number of rows checked per query.
const NAMED_MAX: usize = 200;
/// Maximum number of retries for a rejected transfer.
const TRANSFERS_MAX: usize = 50;

/// An event that ends a leader's term.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum LeaderLoss {
    Kill,
    Stop,
    Transfer,
}

impl LeaderLoss {
    fn name(self) -> &'static str {
        match self {
            LeaderLoss::Kill => "Leader killed (SIGKILL)",
            LeaderLoss::Stop => "Leader paused (SIGSTOP)",
            LeaderLoss::Transfer => "Leadership transferred",
        }
    }
}

/// Measurement results.
#[derive(Debug, Default)]
struct FailoverReport {
    /// Write unavailability per event, in milliseconds.
    gaps: BTreeMap<LeaderLoss, Vec<f64>>,
    /// Whether any check failed, such as a lost write.
    failed: bool,
}

impl FailoverReport {
    fn failure(&mut self, failure: &str) {
        self.failed = true;
        println!("WRONG: {failure}");
    }
}

fn main() -> ExitCode {
    let FailoverCli { kills, stops, transfers } = FailoverCli::parse();
    if !is_release("failover") {
        return ExitCode::from(2);
    }
    let mut report = FailoverReport::default();
    let mut cluster = Cluster::start();
    prepare(cluster.replica(cluster.leader()), DB, ROWS, SIZE);
    settle(&cluster, DB);
    let mut all = Ledger::default();
    let kinds = [(LeaderLoss::Kill, kills), (LeaderLoss::Stop, stops), (LeaderLoss::Transfer, transfers)];
    let most = kinds.iter().map(|(_, count)| *count).max().unwrap_or_default();
    for turn in 0..most {
        for (event, _) in kinds.iter().filter(|(_, count)| turn < *count) {
            cluster.wait_ready();
            let (gap, ledger) = under_load(*event, turn, &mut cluster, &mut report);
            all.merge(ledger);
            match gap {
                // During a transfer, the old leader keeps accepting writes until its successor is ready.
                Some(gap) => {
                    let silence = if *event == LeaderLoss::Transfer { gap.length } else { gap.until };
                    report.gaps.entry(*event).or_default().push(silence.as_secs_f64() * 1e3);
                }
                None => println!("skipping a transfer that was rejected {TRANSFERS_MAX} times"),
            }
        }
    }
    cluster.wait_ready();
    for difference in verify(&cluster, &all) {
        report.failure(&difference);
    }
    let rows: u64 = all.inserted.values().map(|tally| tally.count).sum();
    println!("checked {rows} acknowledged rows on every replica\n");
    println!("| Event | Runs | Median (ms) | Range |\n|---|---|---|---|");
    for (event, gaps) in report.gaps {
        let count = gaps.len();
        let Spread { median, lowest, highest } = Spread::of(gaps);
        println!("| {} | {count} | {median:.1} | {lowest:.1} to {highest:.1} |", event.name());
    }
    if report.failed { ExitCode::FAILURE } else { ExitCode::SUCCESS }
}

/// The workload for one event. No two clients write the same row, even across events.
fn inserts(turn: usize, event: LeaderLoss) -> D3b {
    let spec = Spec {
        databases: vec![DB.to_owned()],
        mix: "keyed-insert".parse().expect("invalid workload mix"),
        batch: 1,
        size: SIZE,
        media_size: 0,
        rows: ROWS,
        files: 0,
        tpcb: TpcbOptions::default(),
        run: format!("{turn}-{event:?}"),
        parameters: String::new(),
        headers: String::new(),
    };
    let base = (3 * turn + event as usize) * CLIENTS;
    D3b::new(&Arc::new(spec), base as u64, CLIENTS)
}

/// Measures one event while clients write through all replicas. Each event gets new clients, because a client never
/// returns to a replica that failed, so they would all end up on the same one.
fn under_load(
    event: LeaderLoss,
    turn: usize,
    cluster: &mut Cluster,
    report: &mut FailoverReport,
) -> (Option<Gap>, Ledger) {
    let acknowledged = Arc::new(Acknowledged::default());
    let work = TimedLoad { inner: inserts(turn, event), acknowledged: Arc::clone(&acknowledged) };
    // Runs until the `stop` flag is set.
    let plan = LoadPlan { warm_up: Duration::ZERO, duration: Duration::from_secs(86_400), ..plan(CLIENTS) };
    let at = targets(cluster);
    let stop = AtomicBool::new(false);
    std::thread::scope(|scope| {
        let load = scope.spawn(|| run(&plan, &at, vec![work], &stop, |_| ()).expect("failed to run load"));
        let gap = {
            let _stop = SetOnDrop(&stop);
            let before = WRITES_BETWEEN + turn * 37;
            wait_until("writes are acknowledged", || acknowledged.count() > before);
            cause(event, cluster, &acknowledged)
        };
        let (outcome, works) = load.join().expect("load thread panicked");
        report_errors(event, &outcome, report);
        let mut ledger = Ledger::default();
        works.into_iter().flat_map(|work| work.inner.into_ledgers()).for_each(|of_one| ledger.merge(of_one));
        (gap, ledger)
    })
}

/// Triggers an event, measures the gap and then clears the fault.
fn cause(event: LeaderLoss, cluster: &mut Cluster, acknowledged: &Acknowledged) -> Option<Gap> {
    let leader = cluster.leader();
    let measure = |started: Instant, caused: Instant| {
        wait_for(&format!("writes resume ({})", event.name()), || acknowledged.gap(started, caused))
    };
    match event {
        LeaderLoss::Kill => {
            let started = Instant::now();
            cluster.replica_mut(leader).kill();
            let gap = measure(started, started + IN_FLIGHT);
            cluster.replica_mut(leader).start_ready();
            Some(gap)
        }
        LeaderLoss::Stop => {
            let started = Instant::now();
            cluster.replica(leader).pause();
            let gap = measure(started, started + IN_FLIGHT);
            cluster.replica(leader).resume();
            Some(gap)
        }
        LeaderLoss::Transfer => {
            for _ in 0..TRANSFERS_MAX {
                let leader = cluster.leader();
                let started = Instant::now();
                let response = cluster.replica(leader).post("/v1/cluster/transfer", &json!({}));
                if response.status == 200 {
                    return Some(measure(started, Instant::now() + IN_FLIGHT));
                }
                // The followers may have to catch up first.
                let seen = acknowledged.count();
                wait_until("writes are acknowledged", || acknowledged.count() > seen + WRITES_BETWEEN);
            }
            None
        }
    }
}

/// A workload that records when each write is acknowledged.
struct TimedLoad {
    inner: D3b,
    acknowledged: Arc<Acknowledged>,
}

impl Workload for TimedLoad {
    fn kinds(&self) -> &[WorkKind] {
        self.inner.kinds()
    }

    fn begin(&mut self, client: usize) -> usize {
        self.inner.begin(client)
    }

    fn request(&mut self, client: usize, host: &str, out: &mut Vec<u8>) {
        self.inner.request(client, host, out);
    }

    fn check_response(&mut self, client: usize, response: &HttpResponse<'_>) -> ResponseVerdict {
        let verdict = self.inner.check_response(client, response);
        if let ResponseVerdict::Done(_) = verdict {
            self.acknowledged.note(Instant::now());
        }
        verdict
    }

    fn lost(&mut self, client: usize, finally: bool) -> Lost {
        self.inner.lost(client, finally)
    }
}

/// Reports incorrect and missing responses.
fn report_errors(event: LeaderLoss, outcome: &LoadOutcome, report: &mut FailoverReport) {
    let LoadOutcome { errors, refused, unknown, examples, .. } = outcome;
    if *errors > 0 {
        report.failure(&format!("{}: {errors} incorrect responses: {examples:?}", event.name()));
    }
    if *refused + *unknown > 0 {
        println!("{}: {refused} rejected, {unknown} with unknown outcome", event.name());
    }
}

/// Describes any differences between the replicas' data and the acknowledged writes.
fn verify(cluster: &Cluster, ledger: &Ledger) -> Vec<String> {
    let given = InitialContents { rows: ROWS, files: 0, media_size: 0 };
    let slot = cluster.replica(cluster.leader()).try_sql(DB, "SELECT 1", json!([])).expect(200).slot();
    let mut differences = Vec::new();
    let mut chains = BTreeMap::new();
    for id in cluster.ids() {
        let replica = cluster.replica(id);
        let found = found(replica, slot, ledger);
        differences.extend(compare(given, ledger, &found).into_iter().map(|it| format!("replica {id}: {it}")));
        let chain = replica.databases().into_iter().find(|info| info.name == DB).map(|info| info.fingerprint);
        chains.insert(id, chain);
        let divergent = replica.cluster_info().divergent;
        if !divergent.is_empty() {
            differences.push(format!("replica {id} reports divergence: {divergent:?}"));
        }
    }
    if chains.values().any(|chain| chain.is_none() || chain != &chains[&cluster.ids()[0]]) {
        differences.push(format!("fingerprints differ: {chains:?}"));
    }
    differences
}

/// Reads a replica's own data once it has applied `slot`.
fn found(replica: &TestReplica, slot: u64, ledger: &Ledger) -> FoundContents {
    let rows = |sql: &str| -> Vec<Vec<u64>> {
        let path = format!("/v1/db/{DB}/query?level=at-least&slot={slot}&timeout=60s");
        let mut response: Value = replica.post(&path, &json!({ "sql": sql })).expect(200).json();
        serde_json::from_value(response["rows"].take()).expect("expected rows of integers")
    };
    let mut found = FoundContents::default();
    for row in rows(ENTRIES) {
        found.inserted.insert(row[0], Tally { count: row[1], sum: row[2], squares: row[3] });
    }
    for row in rows(THINGS) {
        found.rows = row[0];
        found.updated = Tally { count: row[1], sum: row[2], squares: row[3] };
    }
    let unknown = ledger.inserted_unknown.iter();
    let unknown: Vec<Number> =
        unknown.flat_map(|(client, numbers)| numbers.clone().map(|number| (*client, number))).collect();
    for named in unknown.chunks(NAMED_MAX) {
        for row in rows(&present_query(named)) {
            found.present.insert((row[0], row[1]), row[2]);
        }
    }
    found
}
