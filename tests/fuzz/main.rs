//! Sends random and unusual SQL, or broken HTTP requests, to three real replicas.
//!
//! `cargo run --release --bin fuzz -- --minutes 60` fails if a replica ends, if two replicas differ, if another
//! database gets no answer for too long, or if there is an internal error. It prints the seed and the last requests.

mod generator;
mod http;

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::process::ExitCode;
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant, SystemTime};

use clap::Parser;
use d3b_tests::sim::random::Random;
use d3b_tests::wait::wait_until_within;
use d3b_tests::{Cluster, Http};
use generator::{Generator, Schema};
use rusqlite::{Connection, OpenFlags};
use serde_json::{Value, json};

/// The database with normal requests, which must always be answered.
const QUIET: &str = "quiet";

/// How long a client waits for a statement.
const TIMEOUT: Duration = Duration::from_secs(600);

/// Sends random and unusual SQL to three real replicas.
#[derive(Debug, Parser)]
#[command(name = "fuzz")]
struct FuzzCli {
    /// How many minutes it runs
    #[arg(long, value_name = "N", default_value_t = 10)]
    minutes: u64,
    /// What the clients send
    #[arg(long, value_enum, default_value_t = What::Sql)]
    what: What,
    /// The seed of the statements [default: the current time]
    #[arg(long, value_name = "N")]
    seed: Option<u64>,
    /// How many clients send statements, each to its own database
    #[arg(long, value_name = "N", default_value_t = 2)]
    clients: u64,
    /// For how many seconds another database may get no answer
    #[arg(long, value_name = "N", default_value_t = 30)]
    patience: u64,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
enum What {
    /// Correct requests with any statements
    Sql,
    /// Broken requests to all parts of the API
    Http,
}

/// What the clients report.
#[derive(Default)]
struct FuzzFindings {
    stop: AtomicBool,
    sent: AtomicU64,
    /// Set when a replica has answered that it has a bug.
    internal_error: AtomicBool,
    /// How many answers there were, by status.
    answers: Mutex<BTreeMap<String, u64>>,
    /// The last statement of each client.
    last: Mutex<BTreeMap<String, String>>,
    /// The longest time without an answer from the quiet database, in milliseconds.
    longest_ms: AtomicU64,
}

fn main() -> ExitCode {
    let cli = FuzzCli::parse();
    let now = SystemTime::UNIX_EPOCH.elapsed().map_or(0, |elapsed| elapsed.as_secs());
    let seed = cli.seed.unwrap_or(now);
    println!("seed {seed}");
    let mut cluster = Cluster::start();
    let until = Instant::now() + Duration::from_secs(60 * cli.minutes);
    cluster.create_with(QUIET, "t(x)");
    let endpoints = cluster.endpoints();
    let url = |replica: usize, path: &str| format!("{}/v1/db/{path}", endpoints[replica % endpoints.len()]);
    let addresses: Vec<SocketAddr> = cluster.ids().into_iter().map(|id| cluster.replica(id).address()).collect();
    let mut round = 0;
    let mut sent = 0;
    while Instant::now() < until {
        round += 1;
        let shared = FuzzFindings::default();
        let databases: Vec<String> = (0..cli.clients).map(|client| format!("fuzz-{round}-{client}")).collect();
        let directory = cluster.replica(1).data_dir.join("databases");
        for database in &databases {
            cluster.create(database);
        }
        let round_until = until.min(Instant::now() + Duration::from_secs(120));
        let problem = std::thread::scope(|scope| {
            for (client, database) in databases.iter().enumerate() {
                let (shared, url, directory, addresses) = (&shared, &url, &directory, addresses.clone());
                scope.spawn(move || {
                    let seed = seed.wrapping_add(round * 1_000 + client as u64);
                    match cli.what {
                        What::Sql => send(Generator::new(seed), database, directory, shared, url),
                        What::Http => send_broken(Random::new(seed), database, shared, &addresses),
                    }
                });
            }
            scope.spawn(|| use_quietly(&shared, &url));
            let mut problem = None;
            while problem.is_none() && Instant::now() < round_until {
                std::thread::park_timeout(Duration::from_millis(200));
                problem = cluster.ids().into_iter().find_map(|id| {
                    let ended = cluster.replica_mut(id).has_ended()?;
                    Some(format!("replica {id} has ended: {ended}"))
                });
                if shared.longest_ms.load(Ordering::Relaxed) > 1_000 * cli.patience {
                    problem = Some(format!("another database had no answer for {} s", cli.patience));
                }
                if shared.internal_error.load(Ordering::Relaxed) {
                    problem = Some("a replica has a bug; its log tells more".to_owned());
                }
            }
            if let Some(problem) = &problem {
                println!("{problem}\nlast statements: {:#?}", shared.last.lock().expect("no client has panicked"));
            }
            shared.stop.store(true, Ordering::Relaxed);
            problem
        });
        if problem.is_some() {
            return ExitCode::FAILURE;
        }
        // Statements whose clients have given up may still run.
        wait_until_within(TIMEOUT, "no statement runs any more", || {
            databases.iter().all(|database| {
                let url = url(0, &format!("{database}/query?level=linearizable"));
                let answer = cluster.http.try_post(&url, None, &json!({ "sql": "SELECT 1" }));
                answer.is_ok_and(|answer| answer.status == 200)
            })
        });
        cluster.assert_same_everywhere();
        sent += shared.sent.load(Ordering::Relaxed);
        println!(
            "round {round}: {sent} requests, all replicas agree; another database was answered within {} ms; {:?}",
            shared.longest_ms.load(Ordering::Relaxed),
            shared.answers.lock().expect("no client has panicked"),
        );
        for database in &databases {
            cluster.http.delete(&url(0, database));
        }
    }
    ExitCode::SUCCESS
}

/// Sends one statement after the other to random replicas.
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
    let file = directory.join(format!("{}.sqlite3", found["id"].as_str().expect("a database has an id")));
    let mut next = "CREATE TABLE found(x)".to_owned();
    while !shared.stop.load(Ordering::Relaxed) {
        shared.last.lock().expect("no client has panicked").insert(database.to_owned(), next.clone());
        let replica = generator.below(3) as usize;
        let status = match http.try_post(&url(replica, &path), None, &json!({ "sql": next })) {
            Ok(answer) => {
                let told: Option<Value> = serde_json::from_slice(&answer.body).ok();
                let code = told.as_ref().and_then(|told| told["code"].as_str()).unwrap_or_default();
                format!("{} {code}", answer.status)
            }
            Err(_) => "no answer".to_owned(),
        };
        *shared.answers.lock().expect("no client has panicked").entry(status).or_default() += 1;
        shared.sent.fetch_add(1, Ordering::Relaxed);
        let schema = Connection::open_with_flags(&file, OpenFlags::SQLITE_OPEN_READ_ONLY)
            .and_then(|connection| Schema::read(&connection));
        if let Ok(schema) = schema {
            next = generator.statement(&schema);
        }
    }
}

/// Sends one broken request after the other to random replicas.
fn send_broken(mut random: Random, database: &str, shared: &FuzzFindings, addresses: &[SocketAddr]) {
    while !shared.stop.load(Ordering::Relaxed) {
        let request = http::broken(&mut random, database);
        let text = String::from_utf8_lossy(&request).chars().take(4_000).collect();
        shared.last.lock().expect("no client has panicked").insert(database.to_owned(), text);
        let address = *random.pick(addresses);
        let status = http::send(address, &request, &mut random);
        if status == "500" {
            shared.internal_error.store(true, Ordering::Relaxed);
            return;
        }
        *shared.answers.lock().expect("no client has panicked").entry(status).or_default() += 1;
        shared.sent.fetch_add(1, Ordering::Relaxed);
    }
}

/// Uses the quiet database, and notes the longest time without an answer.
fn use_quietly(shared: &FuzzFindings, url: &(impl Fn(usize, &str) -> String + Sync)) {
    let http = Http::persistent(Duration::from_secs(5));
    let path = format!("{QUIET}/query");
    let mut replica = 0;
    let mut answered = Instant::now();
    while !shared.stop.load(Ordering::Relaxed) {
        for sql in ["INSERT INTO t VALUES(1)", "SELECT x FROM t LIMIT 1"] {
            replica += 1;
            let answer = http.try_post(&url(replica, &path), None, &json!({ "sql": sql }));
            let waited = u64::try_from(answered.elapsed().as_millis()).unwrap_or(u64::MAX);
            shared.longest_ms.fetch_max(waited, Ordering::Relaxed);
            if answer.is_ok_and(|answer| answer.status == 200) {
                answered = Instant::now();
            }
        }
        std::thread::park_timeout(Duration::from_millis(50));
    }
}
