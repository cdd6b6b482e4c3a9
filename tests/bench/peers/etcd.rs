//! Benchmark adapter for etcd, using its JSON gateway.

use std::io::Write as _;
use std::path::{Path, PathBuf};
use std::process::Command;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use d3b_bench::{HttpResponse, Lost, ResponseVerdict, WorkKind, Workload};
use d3b_tests::Http;
use serde_json::{Value, json};

use super::system::{JSON, OperationKind, ProcessCluster, Processes, ROWS, RunningSystem, SIZE, System, post};

pub struct Etcd {
    pub program: PathBuf,
}

impl System for Etcd {
    fn name(&self) -> &'static str {
        "etcd"
    }

    fn terms(&self) -> &'static str {
        "defaults; a write is fsynced on a majority before the response; one key over HTTP, through its JSON gateway, \
         which costs more than gRPC"
    }

    fn start(&self) -> Box<dyn RunningSystem> {
        let processes =
            Processes::start("etcd", |at, ports, peer_ports, data_dir| self.command(at, ports, peer_ports, data_dir));
        processes.wait_ready("/health", |response| response.status == 200 && response.text().contains("true"));
        let http = Http::new();
        for row in 0..ROWS {
            let put = json!({ "key": STANDARD.encode(row_key(row)), "value": STANDARD.encode("x".repeat(SIZE)) });
            http.post(&format!("http://127.0.0.1:{}/v3/kv/put", processes.ports[0]), &put).expect(200);
        }
        Box::new(ProcessCluster::new(processes, leader, load))
    }
}

impl Etcd {
    fn command(&self, at: usize, ports: &[u16], peer_ports: &[u16], data_dir: &Path) -> Command {
        let url = |port: u16| format!("http://127.0.0.1:{port}");
        let cluster: Vec<String> =
            peer_ports.iter().enumerate().map(|(at, port)| format!("n{at}={}", url(*port))).collect();
        let mut command = Command::new(&self.program);
        command.arg("--data-dir").arg(data_dir).args(["--name", &format!("n{at}")]);
        for flag in ["--listen-client-urls", "--advertise-client-urls"] {
            command.args([flag, &url(ports[at])]);
        }
        for flag in ["--listen-peer-urls", "--initial-advertise-peer-urls"] {
            command.args([flag, &url(peer_ports[at])]);
        }
        command.args(["--initial-cluster", &cluster.join(","), "--initial-cluster-state", "new"]);
        command.args(["--log-level", "warn"]);
        command
    }
}

fn row_key(row: u64) -> String {
    format!("row-{row}")
}

fn leader(processes: &Processes) -> Option<usize> {
    let http = Http::new();
    processes.ports.iter().position(|port| {
        let url = format!("http://127.0.0.1:{port}/v3/maintenance/status");
        let status: Value = http.post(&url, &json!({})).expect(200).json();
        status["leader"] == status["header"]["member_id"]
    })
}

fn load(operation: OperationKind, run: u64, clients: usize) -> Box<dyn Workload> {
    let value = STANDARD.encode("x".repeat(SIZE));
    Box::new(EtcdLoad { operation, run, value, next: vec![0; clients], body: Vec::new() })
}

struct EtcdLoad {
    operation: OperationKind,
    /// This run's number, which keeps its keys unique.
    run: u64,
    value: String,
    next: Vec<u64>,
    body: Vec<u8>,
}

impl Workload for EtcdLoad {
    fn kinds(&self) -> &[WorkKind] {
        match self.operation {
            OperationKind::Write => &[WorkKind { name: "put", writes: true }],
            OperationKind::Read => &[WorkKind { name: "range", writes: false }],
            OperationKind::StaleRead => &[WorkKind { name: "serializable range", writes: false }],
        }
    }

    fn begin(&mut self, client: usize) -> usize {
        self.next[client] += 1;
        0
    }

    fn request(&mut self, client: usize, host: &str, out: &mut Vec<u8>) {
        let number = self.next[client];
        let row = || STANDARD.encode(row_key((number * 31 + client as u64 * 17) % ROWS));
        self.body.clear();
        let (path, written) = match self.operation {
            OperationKind::Write => {
                let key = STANDARD.encode(format!("{}-{client}-{number}", self.run));
                ("put", write!(self.body, r#"{{"key":"{key}","value":"{}"}}"#, self.value))
            }
            OperationKind::Read => ("range", write!(self.body, r#"{{"key":"{}"}}"#, row())),
            OperationKind::StaleRead => ("range", write!(self.body, r#"{{"key":"{}","serializable":true}}"#, row())),
        };
        written.expect("writing to a Vec cannot fail");
        post(out, host, &format!("/v3/kv/{path}"), JSON, &self.body);
    }

    fn check_response(&mut self, _: usize, response: &HttpResponse<'_>) -> ResponseVerdict {
        let text = String::from_utf8_lossy(response.body);
        let right = match self.operation {
            OperationKind::Write => text.contains(r#""revision""#),
            OperationKind::Read | OperationKind::StaleRead => text.contains(r#""count":"1""#),
        };
        match response.status {
            200 if right => ResponseVerdict::Done(1),
            status => ResponseVerdict::Wrong(format!("{status} {text}")),
        }
    }

    fn lost(&mut self, _: usize, _: bool) -> Lost {
        Lost::Unknown
    }
}
