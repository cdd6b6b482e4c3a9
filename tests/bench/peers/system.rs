//! What a system must provide to be compared.

use std::fs::File;
use std::io::Write as _;
use std::path::Path;
use std::process::Command;
use std::sync::atomic::{AtomicU64, Ordering};

use d3b_tests::cluster::free_port;
use d3b_tests::measure::target;
use d3b_tests::process::ChildProcess;
use d3b_tests::{Http, TestResponse, wait_until};
use d3bctl::bench::{LoadTarget, Workload};

/// The size of a value in bytes.
pub const SIZE: usize = 100;
/// How many rows or keys there are to read.
pub const ROWS: u64 = 1_000;

/// The operation of a scenario.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Ask {
    /// Inserts one row or key, durably on a majority.
    Write,
    /// Reads one row or key, linearizably.
    Read,
    /// Reads one row or key from the state of one replica.
    StaleRead,
}

#[derive(Debug)]
pub struct Benchmark {
    pub name: &'static str,
    pub ask: Ask,
    /// They are spread over the three replicas.
    pub clients: usize,
}

pub const SCENARIOS: [Benchmark; 5] = [
    Benchmark { name: "write-1", ask: Ask::Write, clients: 1 },
    Benchmark { name: "write-64", ask: Ask::Write, clients: 64 },
    Benchmark { name: "write-256", ask: Ask::Write, clients: 256 },
    Benchmark { name: "read-64", ask: Ask::Read, clients: 64 },
    Benchmark { name: "stale-read-64", ask: Ask::StaleRead, clients: 64 },
];

pub trait System {
    fn name(&self) -> &'static str;

    /// Its settings, the durability of its writes, and its interface.
    fn terms(&self) -> &'static str;

    /// Starts three replicas on loopback, with [`ROWS`] rows to read.
    fn start(&self) -> Box<dyn RunningSystem>;
}

/// Three replicas. Dropping this ends them.
pub trait RunningSystem {
    fn targets(&self) -> Vec<LoadTarget>;

    fn pids(&self) -> Vec<u32>;

    /// The index of the leader, if the system tells it. A single client uses the leader.
    fn leader(&self) -> Option<usize>;

    /// The requests of some clients. Two loads of one cluster never write the same row or key.
    fn work(&self, ask: Ask, clients: usize) -> Box<dyn Workload>;
}

/// Three processes of another system, with their data in one temporary directory.
#[derive(Debug)]
pub struct Processes {
    /// Declared before the directory, so that the processes end first.
    processes: Vec<ChildProcess>,
    /// The ports for clients.
    pub ports: Vec<u16>,
    _directory: tempfile::TempDir,
}

impl Processes {
    /// Starts them. `command` makes the command of one process from its index, the ports of all for clients and for
    /// peers, and its data directory.
    pub fn start(name: &str, command: impl Fn(usize, &[u16], &[u16], &Path) -> Command) -> Processes {
        let directory = tempfile::Builder::new().prefix("d3b-peers-").tempdir().expect("a temporary directory");
        let ports: Vec<u16> = (0..3).map(|_| free_port()).collect();
        let peer_ports: Vec<u16> = (0..3).map(|_| free_port()).collect();
        let start = |at: usize| {
            let log = File::create(directory.path().join(format!("{name}-{at}.log"))).expect("a file for its log");
            let mut command = command(at, &ports, &peer_ports, &directory.path().join(format!("{name}-{at}")));
            command.stdin(std::process::Stdio::null());
            command.stdout(log.try_clone().expect("a file can be shared")).stderr(log);
            ChildProcess::spawn(&mut command)
        };
        Processes { processes: (0..3).map(start).collect(), ports, _directory: directory }
    }

    /// Waits until each process gives a good answer to a GET.
    pub fn wait_ready(&self, path: &str, good: impl Fn(&TestResponse) -> bool) {
        let http = Http::new();
        for port in &self.ports {
            let url = format!("http://127.0.0.1:{port}{path}");
            wait_until(&format!("{url} is ready"), || http.try_get(&url).is_ok_and(|answer| good(&answer)));
        }
    }

    pub fn targets(&self) -> Vec<LoadTarget> {
        self.ports.iter().map(|port| target(&format!("127.0.0.1:{port}"))).collect()
    }

    pub fn pids(&self) -> Vec<u32> {
        self.processes.iter().map(ChildProcess::pid).collect()
    }
}

/// A running system of [`Processes`].
pub struct ProcessCluster {
    processes: Processes,
    /// How many loads there were so far. Each gets its own number.
    works: AtomicU64,
    leader: fn(&Processes) -> Option<usize>,
    load: fn(Ask, u64, usize) -> Box<dyn Workload>,
}

impl ProcessCluster {
    /// `leader` finds the leader, if possible. `load` makes a load from an operation, its number, and the number of
    /// clients.
    pub fn new(
        processes: Processes,
        leader: fn(&Processes) -> Option<usize>,
        load: fn(Ask, u64, usize) -> Box<dyn Workload>,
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

    fn work(&self, ask: Ask, clients: usize) -> Box<dyn Workload> {
        (self.load)(ask, self.works.fetch_add(1, Ordering::Relaxed), clients)
    }
}

/// Appends a POST request. `fields` are additional header lines.
pub fn post(out: &mut Vec<u8>, host: &str, path: &str, fields: &str, body: &[u8]) {
    let length = body.len();
    write!(out, "POST {path} HTTP/1.1\r\nhost: {host}\r\n{fields}content-length: {length}\r\n\r\n")
        .expect("a buffer has room");
    out.extend_from_slice(body);
}

pub const JSON: &str = "content-type: application/json\r\n";
