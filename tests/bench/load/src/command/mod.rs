//! The `d3b-bench` program: creates databases, runs the load, verifies the writes on every replica, and drops the
//! databases.

mod charts;
mod interrupt;
mod options;
mod report;
mod verify;

use std::io::IsTerminal as _;
use std::net::{SocketAddr, TcpStream, ToSocketAddrs as _};
use std::process::ExitCode;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use clap::Parser as _;
use d3b::client::{Body, ClientError, Endpoint, Method, Request};
use d3b::lock;
use d3b::tls::ClientTls;
use d3bctl::cmd::all_serve;
use d3bctl::error::{CliError, Exit, Result, rejected, usage};
use d3bctl::output::{Output, progress};
use d3bctl::session::{CATALOGUE, Session, print_error};
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use rustls::pki_types::ServerName;
use serde_json::json;

use crate::d3b::{D3b, FILL, Spec, TABLES, content, given_id};
use crate::load::{LoadPlan, clients_per_thread, run as load};
use crate::mix::{Mix, OperationKind};
use crate::tpcb::{self, TpcbOptions};
use crate::{Ledger, LoadOutcome, LoadTarget, Tls};

use interrupt::{LEFTOVERS, STOP};
use options::{Bench, BenchTarget};
use report::Report;
use verify::{ReplicaAt, Verification, current_slot, verify};

/// Preloaded media files per database.
const FILES: u64 = 64;
/// Maximum rows and bytes per preload statement.
const FILL_ROWS_MAX: u64 = 10_000;
const FILL_BYTES_MAX: u64 = 1 << 20;
/// Connect timeout for each of a server's addresses.
const CONNECT_MAX: Duration = Duration::from_secs(2);
/// Extra time to wait for a response after the request timeout.
const GRACE: Duration = Duration::from_secs(2);
/// Minimum timeout for setup and verification requests. `--timeout` is meant for the load itself.
const STEP_WAIT: Duration = Duration::from_secs(60);

/// Runs the benchmark that the process arguments describe.
pub fn main() -> ExitCode {
    let arguments = Bench::parse();
    interrupt::install(std::io::stderr().is_terminal());
    d3bctl::output::report::finish(connect_and_run(&arguments), &arguments.globals)
}

fn connect_and_run(arguments: &Bench) -> Result<()> {
    let session = Session::open(&arguments.globals)?;
    let mut output = Output::new(&session.settings.flags);
    let result = run(arguments, &session, &mut output).map_err(|error| d3bctl::explain(error, &session));
    result.and(output.flush())
}

fn run(arguments: &Bench, session: &Session, output: &mut Output) -> Result<()> {
    let (spec, run) = spec(arguments, session);
    if session.settings.flags.dry_run {
        let databases = spec.databases.len();
        let line = format!("would create {databases} databases named {run}... and run the workload {}\n", spec.mix);
        return output.raw(line.as_bytes());
    }
    let targets = targets(arguments.target, session)?;
    let names = if spec.databases.len() == 1 { run.clone() } else { format!("{run}-...") };
    let leftovers = format!("databases named {names} may be left over; drop them with d3bctl delete");
    *lock(&LEFTOVERS) = Some(leftovers);
    let mut created = 0;
    let measured = prepare(&spec, &mut created, session)
        .and_then(|()| catch_up(&spec, &targets, session))
        .and_then(|()| measure(arguments, &spec, &targets, session))
        .and_then(|(outcome, ledgers)| Ok((outcome, verify(&spec, &ledgers, session)?)));
    let dropped = if arguments.keep {
        session.note(&format!("kept: {names}"));
        Ok(())
    } else {
        drop_databases(&spec.databases[..created], session)
    };
    *lock(&LEFTOVERS) = None;
    let (outcome, verification) = measured?;
    Report::new(arguments, &spec, &outcome, &verification, session).write(arguments.timeline, output)?;
    output.flush()?;
    dropped?;
    check(&outcome, &verification)
}

fn check(outcome: &LoadOutcome, verification: &Verification) -> Result<()> {
    if !verification.problems.is_empty() {
        let hint = "this indicates a bug in d3b or a faulty disk; preserve the replicas' data and logs";
        return Err(Exit::Integrity.with_hint("replica contents do not match the acknowledged writes", hint));
    }
    if outcome.errors > 0 {
        let cause = format!("{} operations failed", outcome.errors);
        return Err(Exit::Rejected.with_hint(cause, "the report shows the first few errors"));
    }
    all_serve(verification.unchecked())
}

fn cannot_run(error: std::io::Error) -> CliError {
    rejected(format!("cannot run the benchmark: {error}"))
}

/// Returns the workload parameters and the run name, which prefixes the database names.
fn spec(arguments: &Bench, session: &Session) -> (Arc<Spec>, String) {
    let mix: Mix = arguments.work.clone();
    let random = uuid::Uuid::now_v7().simple().to_string();
    let run = format!("bench-{}", &random[random.len() - 12..]);
    let databases = match arguments.databases {
        1 => vec![run.clone()],
        several => (0..several).map(|database| format!("{run}-{database}")).collect(),
    };
    let needs_rows = [OperationKind::Read, OperationKind::StaleRead, OperationKind::Update];
    let needs_rows = needs_rows.into_iter().any(|kind| mix.has(kind));
    let parameters =
        session.settings.flags.timeout.map_or_else(String::new, |it| format!("?timeout={}ms", it.as_millis()));
    let credentials = session.settings.credentials.as_ref();
    let headers = credentials.map(|credentials| format!("authorization: {}\r\n", credentials.header()));
    let headers = headers.unwrap_or_default();
    let spec = Spec {
        databases,
        batch: arguments.batch.into(),
        size: arguments.size as usize,
        media_size: arguments.media_size as usize,
        rows: if needs_rows { arguments.rows.into() } else { 0 },
        files: if mix.has(OperationKind::MediaGet) { FILES } else { 0 },
        tpcb: TpcbOptions { scale: arguments.scale.into(), begin: arguments.begin, think: arguments.think },
        mix,
        run: run.clone(),
        parameters,
        headers,
    };
    (Arc::new(spec), run)
}

/// Returns the servers in failover order.
fn targets(target: BenchTarget, session: &Session) -> Result<Vec<LoadTarget>> {
    let mut endpoints = session.client.endpoints().to_vec();
    if target == BenchTarget::Leader {
        let cluster = session.cluster()?;
        let leader = cluster.replicas.iter().find(|replica| Some(replica.id) == cluster.leader);
        let leader = leader.and_then(|replica| replica.http.as_deref()?.parse::<Endpoint>().ok());
        let leader = leader.ok_or_else(|| Exit::Timeout.error("the leader's address is unknown"))?;
        endpoints.retain(|endpoint| *endpoint != leader);
        endpoints.insert(0, leader);
    }
    endpoints.iter().map(|endpoint| resolve(endpoint, &session.settings.tls)).collect()
}

/// Resolves an endpoint to the first address that accepts a connection, falling back to its first address.
fn resolve(endpoint: &Endpoint, tls: &ClientTls) -> Result<LoadTarget> {
    let host = endpoint.authority();
    let addresses: Vec<SocketAddr> = host.to_socket_addrs().map_err(cannot_run)?.collect();
    let listening = |address: &&SocketAddr| TcpStream::connect_timeout(address, CONNECT_MAX).is_ok();
    let address = match addresses.as_slice() {
        [only] => Some(only),
        several => several.iter().find(listening).or(several.first()),
    };
    let no_address = || Exit::Timeout.error(format!("cannot resolve {endpoint}"));
    let address = *address.ok_or_else(no_address)?;
    let tls = if endpoint.is_https() {
        let name = ServerName::try_from(endpoint.host().to_owned()).map_err(|_| no_address())?;
        Some(Tls { config: tls.config().map_err(usage)?, name })
    } else {
        None
    };
    Ok(LoadTarget { address, host: host.to_owned(), prefix: endpoint.prefix().to_owned(), tls })
}

/// Sends a setup or cleanup write.
fn change(request: Request, db: &str, session: &Session) -> Result<()> {
    let request = session.change(request, db).waiting(session.settings.wait().max(STEP_WAIT), true);
    session.write(&request).map(|_| ())
}

fn run_batch(statements: &[impl AsRef<str>], db: &str, session: &Session) -> Result<()> {
    let statements: Vec<_> = statements.iter().map(|sql| json!({ "sql": sql.as_ref() })).collect();
    change(Request::post(&["v1", "db", db, "batch"]).json(&json!({ "statements": statements })), db, session)
}

/// Creates the databases and preloads their rows and files. Increments `created` for each database.
fn prepare(spec: &Spec, created: &mut usize, session: &Session) -> Result<()> {
    let progress = progress::items(&session.settings, "creating databases", spec.databases.len() as u64);
    let text = "x".repeat(spec.size);
    for db in &spec.databases {
        let create = Request::new(Method::PUT, &["v1", "db", db, "file"]).header("if-none-match", "*");
        let create = create.body("application/vnd.sqlite3", Body::default()).parameter("owner", "d3b-bench");
        change(create, CATALOGUE, session)?;
        *created += 1;
        run_batch(&TABLES, db, session)?;
        if spec.mix.has(OperationKind::Tpcb) {
            run_batch(&tpcb::TABLES, db, session)?;
            (1..=spec.tpcb.scale).try_for_each(|branch| run_batch(&tpcb::fill(branch), db, session))?;
        }
        let step = (FILL_BYTES_MAX / (spec.size as u64 + 16)).clamp(1, FILL_ROWS_MAX);
        for first in (1..=spec.rows).step_by(usize::try_from(step).expect("step fits in usize")) {
            let last = spec.rows.min(first + step - 1);
            let query = Request::post(&["v1", "db", db, "query"]);
            let fill = json!({ "sql": FILL, "args": [first, last, text] });
            change(query.json(&fill), db, session)?;
        }
        for file in 0..spec.files {
            let id = given_id(file);
            let put = Request::new(Method::PUT, &["v1", "db", db, "media", &id]);
            let bytes = Body::bytes(content(&id, spec.media_size));
            change(put.body("application/octet-stream", bytes), db, session)?;
        }
        progress.inc(1);
    }
    Ok(())
}

/// Waits until every replica has applied the setup writes, which stale reads depend on. Unreachable replicas are
/// skipped here and reported by the run.
fn catch_up(spec: &Spec, targets: &[LoadTarget], session: &Session) -> Result<()> {
    let progress = progress::waiting(&session.settings, "waiting for the replicas");
    let slot = current_slot(&spec.databases[0], session)?;
    for target in targets {
        let scheme = if target.tls.is_some() { "https" } else { "http" };
        let Ok(endpoint) = format!("{scheme}://{}{}", target.host, target.prefix).parse::<Endpoint>() else { continue };
        progress.set_message(format!("waiting for {endpoint}"));
        match (ReplicaAt { session: &session.only(&endpoint), slot }).catch_up(&spec.databases[0]) {
            Ok(()) | Err(CliError::Client(ClientError::Unreachable(_))) => {}
            Err(error) => return Err(error),
        }
    }
    Ok(())
}

/// Runs the load. Returns the results and each database's acknowledged writes.
fn measure(
    arguments: &Bench,
    spec: &Arc<Spec>,
    targets: &[LoadTarget],
    session: &Session,
) -> Result<(LoadOutcome, Vec<Ledger>)> {
    let clients = arguments.clients as usize;
    let threads = arguments.threads.min(arguments.clients) as usize;
    raise_file_limit(clients);
    let plan = LoadPlan {
        clients,
        threads,
        rate: arguments.rate,
        warm_up: arguments.warm_up,
        duration: arguments.duration,
        timeout: session.settings.wait() + GRACE,
        spread: arguments.target == BenchTarget::All,
    };
    let mut first = 0;
    let workloads = clients_per_thread(clients, threads).into_iter().map(|count| {
        let work = D3b::new(spec, first, count);
        first += count as u64;
        work
    });
    let total = arguments.warm_up + arguments.duration;
    let total_ms = u64::try_from(total.as_millis()).unwrap_or(u64::MAX);
    let progress =
        progress::with_template(&session.settings, Some(total_ms), "[{bar:30}] {elapsed} {msg}", String::new());
    let mut last = (Duration::ZERO, 0);
    let (outcome, workloads) = load(&plan, targets, workloads.collect(), &STOP, |now| {
        let seconds = (now.elapsed - last.0).as_secs_f64();
        // Update the displayed rate only once per second, to keep it readable.
        if seconds >= 1.0 {
            let rate = (now.done - last.1) as f64 / seconds;
            let phase = if now.elapsed < arguments.warm_up { "warming up" } else { "measuring" };
            progress.set_message(format!("{phase}, {rate:.0} requests/s"));
            last = (now.elapsed, now.done);
        }
        progress.set_position(u64::try_from(now.elapsed.min(total).as_millis()).unwrap_or(u64::MAX));
    })
    .map_err(cannot_run)?;
    drop(progress);
    if STOP.load(Ordering::Acquire) {
        session.note("stopped early; verifying what was written");
    }
    let mut ledgers = vec![Ledger::default(); spec.databases.len()];
    for work in workloads {
        ledgers.iter_mut().zip(work.into_ledgers()).for_each(|(all, ledger)| all.merge(ledger));
    }
    Ok((outcome, ledgers))
}

/// Raises the open file limit to allow one connection per client. If this fails, the report will show failed
/// connections.
fn raise_file_limit(clients: usize) {
    let Rlimit { current, maximum } = getrlimit(Resource::Nofile);
    let needed = clients as u64 + 64;
    if current.is_some_and(|current| current < needed) {
        let raised = maximum.map_or(needed, |maximum| maximum.min(needed));
        let _ = setrlimit(Resource::Nofile, Rlimit { current: Some(raised), maximum });
    }
}

/// Drops the databases, continuing after errors.
fn drop_databases(databases: &[String], session: &Session) -> Result<()> {
    let progress = progress::items(&session.settings, "dropping databases", databases.len() as u64);
    let mut result = Ok(());
    for db in databases {
        let dropped = change(Request::new(Method::DELETE, &["v1", "db", db]), CATALOGUE, session);
        if let Err(error) = dropped {
            print_error(&format!("cannot drop {db}: {error}"));
            result = Err(error);
        }
        progress.inc(1);
    }
    result
}
