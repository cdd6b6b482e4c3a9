//! Benchmark adapter for the hiqlite library, using the small server in `tests/bench/peers/hiqlite`.

use std::io::Write as _;
use std::path::{Path, PathBuf};
use std::process::Command;

use d3b_bench::{HttpResponse, Lost, ResponseVerdict, WorkKind, Workload};
use d3b_tests::Http;
use d3b_tests::cluster::free_port;
use serde_json::json;

use super::system::{OperationKind, ProcessCluster, Processes, ROWS, RunningSystem, SIZE, System, post};

pub struct Hiqlite {
    pub program: PathBuf,
    /// Whether writes are fsynced before the response, which is not the default.
    pub immediate: bool,
}

impl System for Hiqlite {
    fn name(&self) -> &'static str {
        if self.immediate { "hiqlite" } else { "hiqlite-default" }
    }

    fn terms(&self) -> &'static str {
        if self.immediate {
            "log_sync=immediate: a write is fsynced before the response; one prepared SQL statement behind as little HTTP \
             as will do, which flatters its stale reads; reads by consistent queries"
        } else {
            "defaults: NOT durable at response time, but fsynced every 200 ms"
        }
    }

    fn start(&self) -> Box<dyn RunningSystem> {
        let api_ports: Vec<u16> = (0..3).map(|_| free_port()).collect();
        let processes = Processes::start("hiqlite", |at, ports, peer_ports, data| {
            self.command(at, ports, peer_ports, &api_ports, data)
        });
        processes.wait_ready("/ready", |response| response.status == 200);
        let setup = json!([ROWS, "x".repeat(SIZE)]);
        Http::new().post(&format!("http://127.0.0.1:{}/setup", processes.ports[0]), &setup).expect(200);
        Box::new(ProcessCluster::new(processes, |_| None, load))
    }
}

impl Hiqlite {
    fn command(&self, at: usize, ports: &[u16], peer_ports: &[u16], api_ports: &[u16], data_dir: &Path) -> Command {
        let mut command = Command::new(&self.program);
        command.args([(at + 1).to_string(), format!("127.0.0.1:{}", ports[at])]).arg(data_dir);
        command.arg(if self.immediate { "immediate" } else { "default" });
        for (raft, api) in peer_ports.iter().zip(api_ports) {
            command.args([format!("127.0.0.1:{raft}"), format!("127.0.0.1:{api}")]);
        }
        command
    }
}

fn load(operation: OperationKind, run: u64, clients: usize) -> Box<dyn Workload> {
    Box::new(HiqliteLoad { operation, run, text: "x".repeat(SIZE), next: vec![0; clients], body: Vec::new() })
}

struct HiqliteLoad {
    operation: OperationKind,
    /// This run's number.
    run: u64,
    text: String,
    next: Vec<u64>,
    body: Vec<u8>,
}

impl Workload for HiqliteLoad {
    fn kinds(&self) -> &[WorkKind] {
        match self.operation {
            OperationKind::Write => &[WorkKind { name: "execute", writes: true }],
            OperationKind::Read => &[WorkKind { name: "query_consistent", writes: false }],
            OperationKind::StaleRead => &[WorkKind { name: "query", writes: false }],
        }
    }

    fn begin(&mut self, client: usize) -> usize {
        self.next[client] += 1;
        0
    }

    fn request(&mut self, client: usize, host: &str, out: &mut Vec<u8>) {
        let number = self.next[client];
        let id = (number * 31 + client as u64 * 17) % ROWS + 1;
        self.body.clear();
        let (path, written) = match self.operation {
            OperationKind::Write => {
                let client = self.run * 10_000 + client as u64;
                ("write", write!(self.body, r#"[{client},{number},"{}"]"#, self.text))
            }
            OperationKind::Read => ("read", write!(self.body, "[{id}]")),
            OperationKind::StaleRead => ("stale", write!(self.body, "[{id}]")),
        };
        written.expect("writing to a Vec cannot fail");
        post(out, host, &format!("/{path}"), "", &self.body);
    }

    fn check_response(&mut self, _: usize, response: &HttpResponse<'_>) -> ResponseVerdict {
        let right = match self.operation {
            OperationKind::Write => response.body == b"1",
            OperationKind::Read | OperationKind::StaleRead => response.body == self.text.as_bytes(),
        };
        match response.status {
            200 if right => ResponseVerdict::Done(1),
            status => ResponseVerdict::Wrong(format!("{status} {}", String::from_utf8_lossy(response.body))),
        }
    }

    fn lost(&mut self, _: usize, _: bool) -> Lost {
        Lost::Unknown
    }
}
