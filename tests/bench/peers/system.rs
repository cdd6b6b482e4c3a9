//! The interface that each benchmarked system implements.

use std::fs::File;
use std::io::Write as _;
use std::path::Path;
use std::process::Command;
use std::sync::atomic::{AtomicU64, Ordering};

use d3b_bench::{LoadTarget, Workload};
use d3b_tests::cluster::free_port;
use d3b_tests::measure::target;
use d3b_tests::process::ChildProcess;
use d3b_tests::{Http, TestResponse, wait_until};

/// The size of a value in bytes.
pub const SIZE: usize = 100;
/// Number of rows or keys available to read.
pub const ROWS: u64 = 1_000;

/// The operation that a scenario performs.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum OperationKind {
    /// Inserts one row or key, durably on a majority.
    Write,
    /// Reads one row or key, linearizably.
    Read,
    /// Reads one row or key from a replica's local state.
    StaleRead,
}

#[derive(Debug)]
pub struct Benchmark {
    pub name: &'static str,
    pub operation: OperationKind,
    /// Number of clients, spread across the three replicas.
    pub clients: usize,
}

pub const SCENARIOS: [Benchmark; 5] = [
    Benchmark { name: "write-1", operation: OperationKind::Write, clients: 1 },
    Benchmark { name: "write-64", operation: OperationKind::Write, clients: 64 },
    Benchmark { name: "write-256", operation: OperationKind::Write, clients: 256 },
    Benchmark { name: "read-64", operation: OperationKind::Read, clients: 64 },
    Benchmark { name: "stale-read-64", operation: OperationKind::StaleRead, clients: 64 },
];

pub trait System {
    fn name(&self) -> &'static str;

    /// Describes the system's settings, write durability and interface.
    fn terms(&self) -> &'static str;

    /// Starts three replicas on loopback, with [`ROWS`] rows to read.
    fn start(&self) -> Box<dyn RunningSystem>;
}

/// Three running replicas, stopped on drop.
pub trait RunningSystem {
    fn targets(&self) -> Vec<LoadTarget>;

    fn pids(&self) -> Vec<u32>;

    /// The leader's index, if the system exposes it. Single-client scenarios use the leader.
    fn leader(&self) -> Option<usize>;

    /// Creates a workload. Workloads on the same cluster never write the same row or key.
    fn work(&self, operation: OperationKind, clients: usize) -> Box<dyn Workload>;
}

/// Three processes of another system, with their data in one temporary directory.
#[derive(Debug)]
pub struct Processes {
    /// Declared before the directory so that the processes are killed first.
    processes: Vec<ChildProcess>,
    /// Client ports.
    pub ports: Vec<u16>,
    _directory: tempfile::TempDir,
}

impl Processes {
    /// Starts the processes. `command` receives a process's index, all client ports, all peer ports and its data
    /// directory.
    pub fn start(name: &str, command: impl Fn(usize, &[u16], &[u16], &Path) -> Command) -> Processes {
        let directory =
            tempfile::Builder::new().prefix("d3b-peers-").tempdir().expect("failed to create temp directory");
        let ports: Vec<u16> = (0..3).map(|_| free_port()).collect();
        let peer_ports: Vec<u16> = (0..3).map(|_| free_port()).collect();
        let start = |at: usize| {
            let log =
                File::create(directory.path().join(format!("{name}-{at}.log"))).expect("failed to create log file");
            let mut command = command(at, &ports, &peer_ports, &directory.path().join(format!("{name}-{at}")));
            command.stdin(std::process::Stdio::null());
            command.stdout(log.try_clone().expect("failed to clone file handle")).stderr(log);
            ChildProcess::spawn(&mut command)
        };
        Processes { processes: (0..3).map(start).collect(), ports, _directory: directory }
    }

    /// Waits until a GET of `path` satisfies `good` on every process.
    pub fn wait_ready(&self, path: &str, good: impl Fn(&TestResponse) -> bool) {
        let http = Http::new();
        for port in &self.ports {
            let url = format!("http://127.0.0.1:{port}{path}");
            wait_until(&format!("{url} is ready"), || http.try_get(&url).is_ok_and(|response| good(&response)));
        }
    }

    pub fn targets(&self) -> Vec<LoadTarget> {
        self.ports.iter().map(|port| target(&format!("127.0.0.1:{port}"))).collect()
    }

    pub fn pids(&self) -> Vec<u32> {
        self.processes.iter().map(ChildProcess::pid).collect()
    }
}

/// A [`RunningSystem`] backed by [`Processes`].
pub struct ProcessCluster {
    processes: Processes,
    /// Number of workloads created so far, used to give each a unique number.
    works: AtomicU64,
    leader: fn(&Processes) -> Option<usize>,
    load: fn(OperationKind, u64, usize) -> Box<dyn Workload>,
}

impl ProcessCluster {
    /// `leader` finds the leader, if possible. `load` creates a workload from an operation, a run number and a client
    /// count.
    pub fn new(
        processes: Processes,
        leader: fn(&Processes) -> Option<usize>,
        load: fn(OperationKind, u64, usize) -> Box<dyn Workload>,
    ) -> ProcessCluster {
        ProcessCluster { processes, works: AtomicU64::new(0), leader, load }
    }
}

impl RunningSystem for ProcessCluster {
    fn targets(&self) -> Vec<LoadTarget> {
        self.processes.targets()
    }

    fn pids(&self) -> Vec<u32> {
        self.processes.pids()
    }

    fn leader(&self) -> Option<usize> {
        (self.leader)(&self.processes)
    }

    fn work(&self, operation: OperationKind, clients: usize) -> Box<dyn Workload> {
        (self.load)(operation, self.works.fetch_add(1, Ordering::Relaxed), clients)
    }
}

/// Appends a POST request. `fields` holds additional header lines.
pub fn post(out: &mut Vec<u8>, host: &str, path: &str, fields: &str, body: &[u8]) {
    let length = body.len();
    write!(out, "POST {path} HTTP/1.1\r\nhost: {host}\r\n{fields}content-length: {length}\r\n\r\n")
        .expect("writing to a Vec cannot fail");
    out.extend_from_slice(body);
}

pub const JSON: &str = "content-type: application/json\r\n";
