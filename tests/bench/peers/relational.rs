//! Compares d3b with PostgreSQL: TPC-B against pgbench, the TPC-C mix with one client program for both, and
//! `d3bctl import` against COPY.

use std::fs::File;
use std::io::{BufWriter, Write as _};
use std::path::Path;
use std::process::Command;
use std::time::{Duration, Instant};

use d3b::splitmix64;
use d3b_tests::build::programs;
use d3b_tests::faults::network::VirtualNetwork;
use d3b_tests::measure::{Spread, is_wanted};
use d3b_tests::{Cluster, ClusterOptions};
use serde_json::Value;

use super::postgres::{Postgres, output_of};

const SCALE: u32 = 10;
const IMPORT_ROWS: u64 = 1_000_000;
const IMPORT_TABLE: &str = "CREATE TABLE items(id INTEGER PRIMARY KEY, name TEXT, price DOUBLE PRECISION, note TEXT)";

#[derive(Clone, Copy)]
enum Load {
    /// `begin` is a value of `d3b-bench --begin`. PostgreSQL always runs a plain BEGIN.
    Tpcb {
        clients: u32,
        begin: &'static str,
        think_ms: u64,
    },
    Tpcc,
    Import,
}

const LOADS: [(&str, Load); 7] = [
    ("tpcb-1", Load::Tpcb { clients: 1, begin: "plain", think_ms: 0 }),
    ("tpcb-16", Load::Tpcb { clients: 16, begin: "plain", think_ms: 0 }),
    ("tpcb-concurrent-16", Load::Tpcb { clients: 16, begin: "concurrent", think_ms: 0 }),
    ("tpcb-concurrent-64", Load::Tpcb { clients: 64, begin: "concurrent", think_ms: 0 }),
    ("tpcb-concurrent-64-think-1ms", Load::Tpcb { clients: 64, begin: "concurrent", think_ms: 1 }),
    ("tpcc-concurrent-16", Load::Tpcc),
    ("import", Load::Import),
];

/// One scenario on both systems in one round. Rates are transactions or rows per second.
#[derive(serde::Serialize)]
pub struct Pair {
    round: usize,
    scenario: &'static str,
    delay_ms: u64,
    d3b: f64,
    postgresql: f64,
    conflict_percent: f64,
}

pub struct Comparison<'a> {
    /// The directory of PostgreSQL's programs.
    pub programs: &'a Path,
    /// Prefixes of the scenarios to run.
    pub scenarios: &'a [String],
    pub seconds: u64,
    pub warm_up: u64,
    /// The delay of every link in each direction, between servers and to clients. At 0, everything runs on loopback.
    pub delay_ms: u64,
    /// The program that is built from the `tpcc` directory.
    pub tpcc: &'a Path,
}

impl Comparison<'_> {
    /// Runs each scenario on both systems, with new clusters. Panics if d3b fails a request or its verification.
    pub fn round(&self, round: usize) -> Vec<Pair> {
        let mut loads: Vec<_> = LOADS.into_iter().filter(|(name, _)| is_wanted(self.scenarios, name)).collect();
        if loads.extract_if(.., |(_, load)| matches!(load, Load::Tpcc) && !self.tpcc.exists()).count() > 0 {
            eprintln!("skipping {}: not installed", self.tpcc.display());
        }
        if loads.is_empty() {
            return Vec::new();
        }
        eprintln!("round {}: d3b and postgresql", round + 1);
        let network = (self.delay_ms > 0).then(|| VirtualNetwork::new(3, 0));
        let hosts = network.as_ref().map(VirtualNetwork::replicas).unwrap_or_default();
        let cluster = Cluster::with(ClusterOptions::default().on(hosts));
        let postgres = Postgres::start(self.programs, network.as_ref());
        if loads.iter().any(|(_, load)| matches!(load, Load::Tpcb { .. })) {
            postgres.run("pgbench", &["--initialize", "--quiet", "--scale", &SCALE.to_string()]);
            postgres.sql("CHECKPOINT");
        }
        if let Some(network) = &network {
            network.delay_all(self.delay_ms);
        }
        let csv = postgres.directory().join("items.csv");
        let mut pairs = Vec::new();
        for (index, (scenario, load)) in loads.into_iter().enumerate() {
            if matches!(load, Load::Import) {
                write_items(&csv).expect("failed to write CSV file");
            }
            // The systems take turns at going first.
            let earlier = ((round + index) % 2 == 1).then(|| self.on_postgres(&postgres, load));
            let (d3b, conflict_percent) = self.on_d3b(&cluster, load, &csv);
            let postgresql = earlier.unwrap_or_else(|| self.on_postgres(&postgres, load));
            eprintln!("  {scenario:28} d3b {d3b:7.0}/s  postgresql {postgresql:7.0}/s");
            pairs.push(Pair { round, scenario, delay_ms: self.delay_ms, d3b, postgresql, conflict_percent });
        }
        pairs
    }

    /// Returns the rate and the percentage of conflicts.
    fn on_d3b(&self, cluster: &Cluster, load: Load, csv: &Path) -> (f64, f64) {
        match load {
            Load::Tpcb { clients, begin, think_ms } => self.tpcb_on_d3b(cluster, clients, begin, think_ms),
            Load::Tpcc => {
                cluster.create("tpcc");
                let urls: Vec<_> = cluster.endpoints().iter().map(|url| format!("{url}/v1/db/tpcc")).collect();
                self.tpcc(&urls, "BEGIN CONCURRENT")
            }
            Load::Import => (import_on_d3b(cluster, csv), 0.0),
        }
    }

    fn tpcc(&self, urls: &[String], begin: &str) -> (f64, f64) {
        let times = [format!("--warm-up={}s", self.warm_up), format!("--duration={}s", self.seconds)];
        let report = output_of(Command::new(self.tpcc).args(times).args(["--clients=16", "--begin", begin]).args(urls));
        let report: Value = serde_json::from_str(&report).expect("invalid report");
        eprintln!("  the slowest transaction on {} took {} ms", urls[0], report["slowest_ms"]);
        (number(&report["per_second"]), number(&report["conflict_percent"]))
    }

    fn tpcb_on_d3b(&self, cluster: &Cluster, clients: u32, begin: &str, think_ms: u64) -> (f64, f64) {
        let Comparison { seconds, warm_up, .. } = self;
        let options = format!(
            "-o json --work tpcb --scale {SCALE} --clients {clients} --begin {begin} --think {think_ms}ms \
             --duration {seconds}s --warm-up {warm_up}s"
        );
        let report = output_of(client(&programs().bench, cluster).args(options.split(' ')));
        let report: Value = serde_json::from_str(&report).expect("invalid report");
        let failures: f64 = ["refused", "unknown", "reconnects"].iter().map(|name| number(&report[name])).sum();
        assert!(failures < 1.0, "requests failed: {report:#}");
        (number(&report["per_second"]), number(&report["tpcb"]["conflict_percent"]))
    }

    fn on_postgres(&self, postgres: &Postgres, load: Load) -> f64 {
        match load {
            Load::Tpcb { clients, think_ms, .. } => {
                let run = |seconds| postgres.tpcb(SCALE, clients, Duration::from_millis(think_ms), seconds);
                if self.warm_up > 0 {
                    run(self.warm_up);
                }
                run(self.seconds)
            }
            Load::Tpcc => self.tpcc(&[postgres.url()], "BEGIN").0,
            Load::Import => {
                postgres.sql(IMPORT_TABLE);
                let start = Instant::now();
                assert_eq!(postgres.sql("\\copy items FROM 'items.csv' CSV HEADER"), format!("COPY {IMPORT_ROWS}"));
                IMPORT_ROWS as f64 / start.elapsed().as_secs_f64()
            }
        }
    }
}

fn number(value: &Value) -> f64 {
    value.as_f64().expect("expected a number")
}

/// Returns rows per second.
fn import_on_d3b(cluster: &Cluster, csv: &Path) -> f64 {
    cluster.create("shop");
    cluster.replica(cluster.leader()).run("shop", IMPORT_TABLE);
    let mut import = client(&programs().d3bctl, cluster);
    let start = Instant::now();
    output_of(import.args(["import", "shop", "items"]).arg(csv));
    for id in cluster.ids() {
        let last =
            output_of(cluster.d3bctl_at(&[id]).args(["-o", "csv", "query", "shop", "SELECT max(id) FROM items"]));
        assert!(last.ends_with(&IMPORT_ROWS.to_string()), "replica {id} has {last}");
    }
    IMPORT_ROWS as f64 / start.elapsed().as_secs_f64()
}

/// Returns a command whose first endpoint is the leader.
fn client(program: &Path, cluster: &Cluster) -> Command {
    let leader = cluster.leader();
    cluster.client_at(program, &[vec![leader], cluster.ids_except(leader)].concat())
}

/// Writes a CSV file with about 80 bytes per row.
fn write_items(path: &Path) -> std::io::Result<()> {
    let mut file = BufWriter::new(File::create(path)?);
    let mut state = 1;
    writeln!(file, "id,name,price,note")?;
    for id in 1..=IMPORT_ROWS {
        let [name, cents, note @ ..]: [u64; 5] = std::array::from_fn(|_| splitmix64(&mut state));
        write!(file, "{id},item {:x},{}.{:02},", name >> 24, cents / 100 % 1_000, cents % 100)?;
        writeln!(file, "{:016x}-{:016x}-{:016x}.", note[0], note[1], note[2])?;
    }
    file.into_inner()?.sync_all()
}

/// Prints medians across rounds, and d3b's throughput relative to PostgreSQL's.
pub fn print(pairs: &[Pair]) {
    println!("| Workload | Delay | d3b per second | PostgreSQL per second | d3b's ratio | d3b's conflicts |");
    println!("|---|---|---|---|---|---|");
    for Pair { scenario, delay_ms, .. } in pairs.iter().filter(|pair| pair.round == 0) {
        let own = || pairs.iter().filter(|pair| pair.scenario == *scenario);
        let spread = |value: fn(&Pair) -> f64| Spread::of(own().map(value).collect());
        let Spread { median, lowest, highest } = spread(|pair| pair.d3b / pair.postgresql);
        println!(
            "| {scenario} | {delay_ms} ms | {:.0} | {:.0} | {median:.2} ({lowest:.2} to {highest:.2}) | {:.2} % |",
            spread(|pair| pair.d3b).median,
            spread(|pair| pair.postgresql).median,
            spread(|pair| pair.conflict_percent).median,
        );
    }
}
