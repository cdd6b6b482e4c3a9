//! `d3bd demo`: a temporary local cluster with a sample database. Each replica runs as a separate process.

mod sightings;

use std::fs::File;
use std::io::Write as _;
use std::net::Ipv4Addr;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use d3b::client::{Body, ClientError, HttpClient, Method, Request};
use d3b::tls::ClientTls;
use rustix::process::{self, Pid, Signal};
use serde_json::json;
use tokio::net::TcpSocket;

use sightings::Sightings;

/// How long the replicas may take to become ready.
const READY_TIMEOUT: Duration = Duration::from_secs(30);
/// How long a replica may take to stop after SIGTERM.
const STOP_TIMEOUT: Duration = Duration::from_secs(10);
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// The arguments of `d3bd demo`.
#[derive(Debug, clap::Args)]
pub struct DemoArguments {
    /// Number of replicas to start, 1 to 9
    #[arg(long, value_name = "N", default_value_t = 3, value_parser = clap::value_parser!(u32).range(1..=9))]
    pub replicas: u32,
    /// Exit after printing the instructions instead of waiting for Ctrl-C
    #[arg(long)]
    pub once: bool,
}

/// An error from `d3bd demo`.
#[derive(Debug, thiserror::Error)]
pub enum DemoError {
    /// An operating system call failed.
    #[error("cannot {what}")]
    System { what: &'static str, source: std::io::Error },
    /// A replica process exited unexpectedly.
    #[error("replica {id} exited ({status}); last lines of its log:\n{log}")]
    Exited { id: u32, status: std::process::ExitStatus, log: String },
    #[error("the cluster was not ready after {READY_TIMEOUT:?}; last lines of replica 1's log:\n{0}")]
    NotReady(String),
    #[error("a request to the demo cluster failed")]
    Request(#[from] ClientError),
}

fn system(what: &'static str) -> impl FnOnce(std::io::Error) -> DemoError {
    move |source| DemoError::System { what, source }
}

/// A replica process, killed on drop.
struct ReplicaProcess {
    id: u32,
    url: String,
    log: PathBuf,
    child: Child,
}

impl Drop for ReplicaProcess {
    fn drop(&mut self) {
        // The process may have already exited.
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

/// Runs the demo until Ctrl-C. Always stops the replicas and removes their files before returning.
///
/// # Errors
///
/// Fails if the cluster cannot be started or the sample data cannot be written.
pub fn run(arguments: &DemoArguments) -> Result<(), DemoError> {
    let interrupted = Arc::default();
    for signal in [libc::SIGINT, libc::SIGTERM, libc::SIGHUP] {
        signal_hook::flag::register(signal, Arc::clone(&interrupted)).map_err(system("install signal handlers"))?;
    }
    let directory =
        tempfile::Builder::new().prefix("d3b-demo-").tempdir().map_err(system("create a temporary directory"))?;
    report(&format!("starting {} replicas on loopback in {}", arguments.replicas, directory.path().display()));
    let reserved: Result<Vec<_>, _> = (0..2 * arguments.replicas).map(|_| reserve_port()).collect();
    let (ports, reservations): (Vec<_>, Vec<_>) = reserved.map_err(system("find free ports"))?.into_iter().unzip();
    // Other systems may ignore connections to a reserved port instead of refusing them.
    let _reservations = cfg!(target_os = "linux").then_some(reservations);
    let mut processes = start(&ports, directory.path())?;
    let result = drive(arguments, directory.path(), &mut processes, &interrupted);
    report("\nstopping");
    stop(processes);
    result.and(directory.close().map_err(system("remove the temporary directory")))
}

/// Prints progress. Write errors are ignored so that cleanup still runs when the terminal or pipe is closed.
fn report(text: &str) {
    let _ = writeln!(std::io::stderr(), "{text}");
}

/// Finds a free port. While the socket is open, the kernel gives the port to nobody else who asks for a free one, so clients of a
/// killed replica cannot reach another program. The socket never listens, so a replica can share the port. It has the
/// wildcard address so that a test can tell it from a closed connection.
fn reserve_port() -> std::io::Result<(u16, TcpSocket)> {
    let socket = TcpSocket::new_v4()?;
    socket.set_reuseaddr(true)?;
    socket.bind((Ipv4Addr::UNSPECIFIED, 0).into())?;
    Ok((socket.local_addr()?.port(), socket))
}

/// Starts a replica for every two ports.
fn start(ports: &[u16], directory: &Path) -> Result<Vec<ReplicaProcess>, DemoError> {
    let (http, peer) = ports.split_at(ports.len() / 2);
    let replicas: Vec<String> = peer.iter().zip(1..).map(|(port, id)| format!("{id}=127.0.0.1:{port}")).collect();
    let replicas = replicas.join(",");
    let program = std::env::current_exe().map_err(system("locate the d3bd executable"))?;
    // Use an empty configuration file so that the replicas ignore this machine's configuration.
    let settings = directory.join("d3b.toml");
    File::create(&settings).map_err(system("create the configuration file"))?;
    let mut processes = Vec::new();
    for (id, (http, peer)) in (1..).zip(http.iter().zip(peer)) {
        let log = directory.join(format!("replica-{id}.log"));
        let mut command = Command::new(&program);
        command
            .arg("--config")
            .arg(&settings)
            .args(["--id", &id.to_string(), "--replicas", &replicas])
            .args(["--listen", &format!("127.0.0.1:{http}"), "--peer-listen", &format!("127.0.0.1:{peer}")])
            .arg("--data-dir")
            .arg(directory.join(format!("d{id}")))
            .current_dir(directory)
            .stdin(Stdio::null())
            .stdout(Stdio::null())
            .stderr(File::create(&log).map_err(system("create a log file"))?);
        for (name, _) in std::env::vars_os() {
            if name.to_string_lossy().starts_with(crate::config::VARIABLE) || name == "NOTIFY_SOCKET" {
                command.env_remove(name);
            }
        }
        isolate(&mut command);
        let child = command.spawn().map_err(system("start a replica"))?;
        processes.push(ReplicaProcess { id, url: format!("http://127.0.0.1:{http}"), log, child });
    }
    Ok(processes)
}

/// Puts a replica in its own process group, so that Ctrl-C reaches only the demo, which then shuts the replicas down
/// cleanly. On Linux, replicas also exit if the demo process dies.
fn isolate(command: &mut Command) {
    use std::os::unix::process::CommandExt as _;
    command.process_group(0);
    #[cfg(target_os = "linux")]
    {
        let demo = std::process::id().cast_signed();
        // SAFETY: prctl and getppid are async-signal-safe and do not access the parent's state.
        unsafe {
            command.pre_exec(move || {
                process::set_parent_process_death_signal(Some(Signal::TERM))?;
                // The parent may have died before the call above.
                if libc::getppid() == demo { Ok(()) } else { Err(std::io::ErrorKind::NotFound.into()) }
            });
        }
    }
}

fn log_tail(process: &ReplicaProcess) -> String {
    let text = std::fs::read_to_string(&process.log).unwrap_or_default();
    let lines: Vec<&str> = text.lines().collect();
    lines[lines.len().saturating_sub(8)..].join("\n")
}

fn drive(
    arguments: &DemoArguments,
    directory: &Path,
    processes: &mut Vec<ReplicaProcess>,
    interrupted: &AtomicBool,
) -> Result<(), DemoError> {
    let Some(leader) = wait_until_ready(processes, interrupted)? else { return Ok(()) };
    let cluster = client(processes);
    create_sample(&cluster)?;
    let mut sightings = Sightings::create(cluster)?;
    let mut out = std::io::stdout();
    match writeln!(out, "{}", instructions(directory, processes, leader)).and_then(|()| out.flush()) {
        // The output pipe was closed.
        Err(error) if error.kind() == std::io::ErrorKind::BrokenPipe => return Ok(()),
        result => result.map_err(system("write to stdout"))?,
    }
    let total = processes.len();
    while !arguments.once && !interrupted.load(Ordering::Acquire) {
        let exited = processes.iter_mut().enumerate().find_map(|(at, it)| Some((at, it.child.try_wait().ok()??)));
        if let Some((at, status)) = exited {
            report(&format!("\nReplica {} exited ({status}).", processes.remove(at).id));
            sightings.report_next_write();
            if 2 * processes.len() <= total {
                report(&format!(
                    "{} of {total} replicas remain, so there is no majority and writes are unavailable. \
                     Press Ctrl-C to exit.",
                    processes.len()
                ));
            }
        } else if 2 * processes.len() > total {
            sightings.write_if_due().into_iter().for_each(|message| report(&message));
        }
        std::thread::sleep(POLL_INTERVAL);
    }
    Ok(())
}

/// Waits until every replica can serve a linearizable read, and returns the leader's ID. Returns `None` if interrupted.
fn wait_until_ready(processes: &mut [ReplicaProcess], interrupted: &AtomicBool) -> Result<Option<u32>, DemoError> {
    let deadline = Instant::now() + READY_TIMEOUT;
    for process in processes.iter_mut() {
        while client(std::slice::from_ref(process)).send(&Request::get(&["readyz"]).once()).is_err() {
            if interrupted.load(Ordering::Acquire) {
                return Ok(None);
            }
            if let Ok(Some(status)) = process.child.try_wait() {
                return Err(DemoError::Exited { id: process.id, status, log: log_tail(process) });
            }
            if Instant::now() > deadline {
                return Err(DemoError::NotReady(log_tail(&processes[0])));
            }
            std::thread::sleep(POLL_INTERVAL);
        }
    }
    let cluster: d3b::api::ClusterInfo = client(processes).send(&Request::get(&["v1", "cluster"]))?.json()?;
    Ok(Some(cluster.leader.unwrap_or(1)))
}

fn client(processes: &[ReplicaProcess]) -> HttpClient {
    let endpoints = processes.iter().map(|process| process.url.parse().expect("a loopback URL is a valid endpoint"));
    HttpClient::new(endpoints.collect(), &ClientTls::default(), "d3bd demo")
}

/// Creates the sample database: a table of birds and a picture of each.
fn create_sample(client: &HttpClient) -> Result<(), DemoError> {
    const CREATE: &str = "CREATE TABLE birds(id INTEGER PRIMARY KEY, name TEXT NOT NULL UNIQUE, wingspan_cm REAL, \
        picture TEXT, seen_at TEXT DEFAULT CURRENT_TIMESTAMP)";
    const INSERT: &str = "INSERT INTO birds(name, wingspan_cm, picture) VALUES(?, ?, ?)";
    // These writes have no idempotency keys, so they must not be retried on another replica.
    let client = client.only(&client.endpoints()[0]);
    let send = |request: Request| client.send(&request.waiting(READY_TIMEOUT, false).once());
    send(Request::new(Method::PUT, &["v1", "db", "birds", "file"]))?;
    let mut statements = vec![json!({ "sql": CREATE })];
    for (name, wingspan, colour) in BIRDS {
        let file = format!("{name}.svg");
        let put = Request::new(Method::PUT, &["v1", "db", "birds", "media", &file]);
        send(put.body("image/svg+xml", Body::bytes(picture(wingspan, colour))))?;
        statements.push(json!({ "sql": INSERT, "args": [name, wingspan, file] }));
    }
    send(Request::post(&["v1", "db", "birds", "batch"]).json(&json!({ "statements": statements })))?;
    Ok(())
}

/// Name, wingspan in centimetres, colour.
const BIRDS: [(&str, f64, &str); 4] = [
    ("swift", 42.0, "#4b3f36"),
    ("heron", 185.0, "#8fa3ad"),
    ("kingfisher", 25.0, "#1f7a8c"),
    ("barn-owl", 89.0, "#d9b77e"),
];

/// An SVG picture of a flying bird, as wide as its wingspan.
fn picture(wingspan: f64, colour: &str) -> String {
    let half = wingspan / 2.0;
    format!(
        "<svg xmlns='http://www.w3.org/2000/svg' viewBox='-100 -50 200 100'>\
         <path d='M -{half} -10 Q -{bend} -40 0 0 Q {bend} -40 {half} -10' fill='none' stroke='{colour}' stroke-width='6'/></svg>\n",
        bend = half / 2.0,
    )
}

fn instructions(directory: &Path, processes: &[ReplicaProcess], leader: u32) -> String {
    // Use followers, so that the link and commands keep working after the leader is killed.
    let mut followers = processes.iter().filter(|process| process.id != leader).map(|process| &process.url);
    let first = followers.next().unwrap_or(&processes[0].url);
    let last = followers.next_back().unwrap_or(first);
    let mut text = format!("\nThe cluster is up: {} replicas, replica {leader} is the leader.\n\n", processes.len());
    for process in processes {
        text.push_str(&format!("  replica {}  {}  pid {}\n", process.id, process.url, process.child.id()));
    }
    let all = processes.iter().map(|process| process.url.as_str()).collect::<Vec<_>>().join(",");
    let victim = processes.iter().find(|process| process.id == leader).map_or(0, |process| process.child.id());
    let kill = if processes.len() >= 3 {
        format!(
            "Then kill the leader from another terminal. Writes continue, and the demo reports the failover:\n\n     kill -9 {victim}"
        )
    } else {
        "With three or more replicas, you could kill the leader now and writes would continue.".to_owned()
    };
    text.push_str(&format!(
        "\n1. Open the web console. The demo adds a row to this table every second:\n\n\
         \x20    {first}/#/db/birds/tables/sightings?sort=id&desc=1\n\n\
         2. {kill}\n\n\
         3. Query any replica with curl or d3bctl (in the same directory as d3bd):\n\n\
         \x20    curl -s {first}/v1/db/birds/query -d '{{\"sql\":\"SELECT * FROM sightings ORDER BY id DESC LIMIT 3\"}}'\n\
         \x20    curl -s {last}/v1/db/birds/query -d '{{\"sql\":\"INSERT INTO birds(name) VALUES(?)\",\"args\":[\"wren\"]}}'\n\
         \x20    curl -s {last}/v1/db/birds/media/heron.svg\n\
         \x20    export D3B_ENDPOINTS={all}\n\
         \x20    d3bctl shell birds\n\
         \x20    d3bctl log tail -f\n\
         \x20    d3bctl cluster status\n\n\
         Logs and data are in {directory}. Ctrl-C stops the cluster and removes them.",
        directory = directory.display(),
    ));
    text
}

/// Sends SIGTERM to every replica and waits up to [`STOP_TIMEOUT`]. Any that remain are killed on drop.
fn stop(mut processes: Vec<ReplicaProcess>) {
    // The PID of a reaped child may have been reused.
    processes.retain_mut(|process| matches!(process.child.try_wait(), Ok(None)));
    for process in &processes {
        let _ = process::kill_process(Pid::from_child(&process.child), Signal::TERM);
    }
    let deadline = Instant::now() + STOP_TIMEOUT;
    for process in &mut processes {
        while matches!(process.child.try_wait(), Ok(None)) && Instant::now() < deadline {
            std::thread::sleep(POLL_INTERVAL);
        }
    }
}
