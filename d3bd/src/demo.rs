//! `d3bd demo`: a temporary cluster on loopback with a sample database. Each replica is a process of its own.

mod sightings;

use std::fs::File;
use std::io::Write as _;
use std::net::TcpListener;
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use d3b::client::{Body, ClientError, HttpClient, Method, Request};
use d3b::tls::ClientTls;
use rustix::process::{self, Pid, Signal};
use serde_json::json;

use sightings::Sightings;

/// How long the replicas may take to become ready.
const READY_MAX: Duration = Duration::from_secs(30);
/// How long a replica may take to stop after SIGTERM.
const STOP_MAX: Duration = Duration::from_secs(10);
/// The pause between two checks while waiting.
const LOOK: Duration = Duration::from_millis(50);

/// The arguments of `d3bd demo`.
#[derive(Debug, clap::Args)]
pub struct DemoArguments {
    /// How many replicas to start, 1 to 9
    #[arg(long, value_name = "N", default_value_t = 3, value_parser = clap::value_parser!(u32).range(1..=9))]
    pub replicas: u32,
    /// Stop as soon as everything was shown, instead of waiting for Ctrl-C
    #[arg(long)]
    pub once: bool,
}

/// Why the demonstration failed.
#[derive(Debug, thiserror::Error)]
pub enum DemoError {
    /// The system provided no directory, port, process or signal.
    #[error("cannot {what}")]
    System { what: &'static str, source: std::io::Error },
    /// A replica's process ended by itself.
    #[error("replica {id} has stopped ({status}); the end of its log:\n{log}")]
    Died { id: u32, status: std::process::ExitStatus, log: String },
    #[error("the cluster was not ready after {READY_MAX:?}; the end of replica 1's log:\n{0}")]
    NotReady(String),
    #[error("the demonstration's own request failed")]
    Request(#[from] ClientError),
}

fn system(what: &'static str) -> impl FnOnce(std::io::Error) -> DemoError {
    move |source| DemoError::System { what, source }
}

/// The process of one replica. It is killed when this value is dropped.
struct ReplicaProcess {
    id: u32,
    http: u16,
    child: Child,
}

impl Drop for ReplicaProcess {
    fn drop(&mut self) {
        // The process may have ended already.
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

/// Runs the demonstration until Ctrl-C. In any case all its processes are stopped and its files are removed.
pub fn run(arguments: &DemoArguments) -> Result<(), DemoError> {
    let interrupted = catch_interrupts()?;
    let directory = tempfile::Builder::new().prefix("d3b-demo-").tempdir().map_err(system("make a directory"))?;
    say(&format!("starting {} replicas on loopback in {}", arguments.replicas, directory.path().display()));
    let mut processes = start(arguments.replicas, directory.path())?;
    let result = play(arguments, directory.path(), &mut processes, &interrupted);
    say("\nstopping");
    stop(processes);
    result.and(directory.close().map_err(system("remove the directory")))
}

/// Prints progress. A closed terminal or pipe is not an error: the demonstration must still stop its cluster and remove its
/// files.
fn say(text: &str) {
    let _ = writeln!(std::io::stderr(), "{text}");
}

/// Sets a flag on Ctrl-C, on SIGTERM, and when the terminal is closed, so that the demonstration always cleans up.
fn catch_interrupts() -> Result<Arc<AtomicBool>, DemoError> {
    let interrupted = Arc::default();
    for signal in [libc::SIGINT, libc::SIGTERM, libc::SIGHUP] {
        signal_hook::flag::register(signal, Arc::clone(&interrupted)).map_err(system("watch for Ctrl-C"))?;
    }
    Ok(interrupted)
}

/// Finds free ports. All of them stay bound until the last one is found, so that no two are the same.
fn free_ports(count: usize) -> Result<Vec<u16>, DemoError> {
    let listeners: Result<Vec<TcpListener>, _> = (0..count).map(|_| TcpListener::bind("127.0.0.1:0")).collect();
    let ports = listeners.and_then(|listeners| {
        listeners.iter().map(|listener| listener.local_addr().map(|address| address.port())).collect()
    });
    ports.map_err(system("find free ports"))
}

fn start(count: u32, directory: &Path) -> Result<Vec<ReplicaProcess>, DemoError> {
    let ports = free_ports(2 * count as usize)?;
    let (http, peer) = ports.split_at(count as usize);
    let replicas: Vec<String> = peer.iter().zip(1..).map(|(port, id)| format!("{id}=127.0.0.1:{port}")).collect();
    let replicas = replicas.join(",");
    let program = std::env::current_exe().map_err(system("find this program"))?;
    // An empty settings file. The replicas must not use the settings of this machine.
    let settings = directory.join("d3b.toml");
    File::create(&settings).map_err(system("write a file"))?;
    let mut processes = Vec::new();
    for (id, (http, peer)) in (1..).zip(http.iter().zip(peer)) {
        let log = File::create(log_path(directory, id)).map_err(system("write a log"))?;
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
            .stderr(log);
        for (name, _) in std::env::vars_os() {
            if name.to_string_lossy().starts_with(crate::config::VARIABLE) || name == "NOTIFY_SOCKET" {
                command.env_remove(name);
            }
        }
        separate(&mut command);
        let child = command.spawn().map_err(system("start a replica"))?;
        processes.push(ReplicaProcess { id, http: *http, child });
    }
    Ok(processes)
}

/// Puts a replica into a process group of its own, so that Ctrl-C reaches only this process, which then stops the
/// replicas in order. On Linux, the replicas also end if this process dies.
fn separate(command: &mut Command) {
    use std::os::unix::process::CommandExt as _;
    command.process_group(0);
    #[cfg(target_os = "linux")]
    {
        let demo = std::process::id().cast_signed();
        // SAFETY: prctl and getppid are async-signal-safe and touch nothing of the parent.
        unsafe {
            command.pre_exec(move || {
                process::set_parent_process_death_signal(Some(Signal::TERM))?;
                // The parent may have died before the call above.
                if libc::getppid() == demo { Ok(()) } else { Err(std::io::ErrorKind::NotFound.into()) }
            });
        }
    }
}

fn log_path(directory: &Path, id: u32) -> std::path::PathBuf {
    directory.join(format!("replica-{id}.log"))
}

fn end_of_log(directory: &Path, id: u32) -> String {
    let text = std::fs::read_to_string(log_path(directory, id)).unwrap_or_default();
    let lines: Vec<&str> = text.lines().collect();
    lines[lines.len().saturating_sub(8)..].join("\n")
}

fn play(
    arguments: &DemoArguments,
    directory: &Path,
    processes: &mut [ReplicaProcess],
    interrupted: &AtomicBool,
) -> Result<(), DemoError> {
    let Some(leader) = wait_until_ready(directory, processes, interrupted)? else { return Ok(()) };
    let cluster = client(processes);
    fill(&cluster)?;
    let mut sightings = Sightings::create(cluster, BIRDS.iter().map(|(name, ..)| *name).collect())?;
    let mut out = std::io::stdout();
    match writeln!(out, "{}", explain(directory, processes, leader)).and_then(|()| out.flush()) {
        // The reader of the output has closed the pipe.
        Err(error) if error.kind() == std::io::ErrorKind::BrokenPipe => return Ok(()),
        result => result.map_err(system("write"))?,
    }
    let mut ended = Vec::new();
    while !arguments.once && !interrupted.load(Ordering::Acquire) {
        for process in processes.iter_mut() {
            if !ended.contains(&process.id)
                && let Ok(Some(status)) = process.child.try_wait()
            {
                ended.push(process.id);
                say(&format!("\nReplica {} has ended ({status}).", process.id));
                let left = arguments.replicas as usize - ended.len();
                if left > ended.len() {
                    sightings.report_next_write();
                } else {
                    say(&format!(
                        "{left} of {} replicas are no majority, so the cluster takes no more writes. Ctrl-C ends the demo.",
                        arguments.replicas
                    ));
                }
            }
        }
        if 2 * ended.len() < processes.len() {
            sightings.write_if_due().into_iter().for_each(|news| say(&news));
        }
        std::thread::sleep(LOOK);
    }
    Ok(())
}

fn endpoint(process: &ReplicaProcess) -> String {
    format!("http://127.0.0.1:{}", process.http)
}

/// Waits until every replica can answer a linearizable read, and returns the leader. `None` if Ctrl-C came first.
fn wait_until_ready(
    directory: &Path,
    processes: &mut [ReplicaProcess],
    interrupted: &AtomicBool,
) -> Result<Option<u32>, DemoError> {
    let deadline = Instant::now() + READY_MAX;
    for process in processes.iter_mut() {
        while client(std::slice::from_ref(process)).send(&Request::get(&["readyz"]).once()).is_err() {
            if interrupted.load(Ordering::Acquire) {
                return Ok(None);
            }
            if let Ok(Some(status)) = process.child.try_wait() {
                return Err(DemoError::Died { id: process.id, status, log: end_of_log(directory, process.id) });
            }
            if Instant::now() > deadline {
                return Err(DemoError::NotReady(end_of_log(directory, 1)));
            }
            std::thread::sleep(LOOK);
        }
    }
    let cluster: d3b::api::ClusterInfo = client(processes).send(&Request::get(&["v1", "cluster"]))?.json()?;
    Ok(Some(cluster.leader.unwrap_or(1)))
}

fn client(processes: &[ReplicaProcess]) -> HttpClient {
    let endpoints =
        processes.iter().map(|process| endpoint(process).parse().expect("a port on loopback is an endpoint"));
    HttpClient::new(endpoints.collect(), &ClientTls::default(), "d3bd demo")
}

/// Creates the sample: a database of birds, and a picture of each.
fn fill(client: &HttpClient) -> Result<(), DemoError> {
    const CREATE: &str = "CREATE TABLE birds(id INTEGER PRIMARY KEY, name TEXT NOT NULL UNIQUE, wingspan_cm REAL, \
        picture TEXT, seen_at TEXT DEFAULT CURRENT_TIMESTAMP)";
    const INSERT: &str = "INSERT INTO birds(name, wingspan_cm, picture) VALUES(?, ?, ?)";
    // These writes have no keys, so they must not be sent to a second replica.
    let client = client.only(&client.endpoints()[0]);
    let send = |request: Request| client.send(&request.waiting(READY_MAX, false).once());
    send(Request::new(Method::PUT, &["v1", "db", "birds", "file"]))?;
    let mut statements = vec![json!({ "sql": CREATE })];
    for (name, wingspan, colour) in BIRDS {
        let file = format!("{name}.svg");
        let put = Request::new(Method::PUT, &["v1", "db", "birds", "media", &file]);
        send(put.body("image/svg+xml", Body::bytes(picture(*wingspan, colour))))?;
        statements.push(json!({ "sql": INSERT, "args": [name, wingspan, file] }));
    }
    send(Request::post(&["v1", "db", "birds", "batch"]).json(&json!({ "statements": statements })))?;
    Ok(())
}

/// Name, wingspan in centimetres, colour.
const BIRDS: &[(&str, f64, &str)] = &[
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
         <path d='M {left} -10 Q {bend} -40 0 0 Q {other} -40 {half} -10' fill='none' stroke='{colour}' stroke-width='6'/></svg>\n",
        left = -half,
        bend = -half / 2.0,
        other = half / 2.0,
    )
}

fn explain(directory: &Path, processes: &[ReplicaProcess], leader: u32) -> String {
    // The link and the commands still work when the leader is killed.
    let mut followers = processes.iter().filter(|process| process.id != leader).map(endpoint);
    let first = followers.next().unwrap_or_else(|| endpoint(&processes[0]));
    let last = followers.next_back().unwrap_or_else(|| first.clone());
    let mut text = format!("\nThe cluster is up: {} replicas, replica {leader} leads.\n\n", processes.len());
    for process in processes {
        text.push_str(&format!("  replica {}  {}  pid {}\n", process.id, endpoint(process), process.child.id()));
    }
    let all = processes.iter().map(endpoint).collect::<Vec<_>>().join(",");
    let victim = processes.iter().find(|process| process.id == leader).map_or(0, |process| process.child.id());
    let kill = if processes.len() >= 3 {
        format!(
            "Then kill the leader from another terminal. The rows keep coming, and the demo tells what happened:\n\n     kill -9 {victim}"
        )
    } else {
        "With three replicas or more, you could kill the leader now, and the rows would keep coming.".to_owned()
    };
    text.push_str(&format!(
        "\n1. Open the web console. The demo adds a row to this table every second:\n\n\
         \x20    {first}/#/db/birds/tables/sightings?sort=id&desc=1\n\n\
         2. {kill}\n\n\
         3. Ask any replica, with curl or with d3bctl (which is beside d3bd):\n\n\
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

/// Asks every replica to stop, and waits for a bounded time. Dropping the processes kills those that are left.
fn stop(mut processes: Vec<ReplicaProcess>) {
    // The id of a child that has ended may belong to another process by now.
    processes.retain_mut(|process| matches!(process.child.try_wait(), Ok(None)));
    for process in &processes {
        let _ = process::kill_process(Pid::from_child(&process.child), Signal::TERM);
    }
    let deadline = Instant::now() + STOP_MAX;
    for process in &mut processes {
        while matches!(process.child.try_wait(), Ok(None)) && Instant::now() < deadline {
            std::thread::sleep(LOOK);
        }
    }
}
