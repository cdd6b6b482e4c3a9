//! Benchmark adapter for rqlite.

use std::io::Write as _;
use std::path::{Path, PathBuf};
use std::process::Command;

use d3b_bench::{HttpResponse, Lost, ResponseVerdict, WorkKind, Workload};
use d3b_tests::Http;
use serde_json::json;

use super::system::{JSON, OperationKind, ProcessCluster, Processes, ROWS, RunningSystem, SIZE, System, post};

pub struct Rqlite {
    pub program: PathBuf,
}

impl System for Rqlite {
    fn name(&self) -> &'static str {
        "rqlite"
    }

    fn terms(&self) -> &'static str {
        "defaults; the Raft log is fsynced on a majority before the response; one SQL statement over HTTP; \
         reads at level linearizable, stale ones at level none"
    }

    fn start(&self) -> Box<dyn RunningSystem> {
        let processes =
            Processes::start("rqlite", |at, ports, peer_ports, data| self.command(at, ports, peer_ports, data));
        processes.wait_ready("/readyz", |response| response.status == 200);
        let http = Http::new();
        let statements = json!([
            "CREATE TABLE entries(client INTEGER NOT NULL, number INTEGER NOT NULL, text TEXT NOT NULL)",
            "CREATE TABLE things(id INTEGER PRIMARY KEY, changes INTEGER NOT NULL, text TEXT NOT NULL)",
            [
                "WITH RECURSIVE ids(id) AS (SELECT 1 UNION ALL SELECT id + 1 FROM ids WHERE id < ?) \
              INSERT INTO things SELECT id, 0, ? FROM ids",
                ROWS,
                "x".repeat(SIZE)
            ],
        ]);
        let response =
            http.post(&format!("http://127.0.0.1:{}/db/execute", processes.ports[0]), &statements).expect(200);
        assert!(!response.text().contains("error"), "{}", response.text());
        Box::new(ProcessCluster::new(processes, |_| None, load))
    }
}

impl Rqlite {
    fn command(&self, at: usize, ports: &[u16], peer_ports: &[u16], data_dir: &Path) -> Command {
        let peers: Vec<String> = peer_ports.iter().map(|port| format!("127.0.0.1:{port}")).collect();
        let mut command = Command::new(&self.program);
        command.args(["-node-id", &format!("n{at}"), "-http-addr", &format!("127.0.0.1:{}", ports[at])]);
        command.args(["-raft-addr", &peers[at], "-bootstrap-expect", "3", "-join", &peers.join(",")]);
        command.arg(data_dir);
        command
    }
}

fn load(operation: OperationKind, run: u64, clients: usize) -> Box<dyn Workload> {
    Box::new(RqliteLoad { operation, run, text: "x".repeat(SIZE), next: vec![0; clients], body: Vec::new() })
}

struct RqliteLoad {
    operation: OperationKind,
    /// This run's number.
    run: u64,
    text: String,
    next: Vec<u64>,
    body: Vec<u8>,
}

impl Workload for RqliteLoad {
    fn kinds(&self) -> &[WorkKind] {
        match self.operation {
            OperationKind::Write => &[WorkKind { name: "insert", writes: true }],
            OperationKind::Read => &[WorkKind { name: "linearizable select", writes: false }],
            OperationKind::StaleRead => &[WorkKind { name: "select at level none", writes: false }],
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
        let select = r#"[["SELECT id, text FROM things WHERE id=?","#;
        let (path, written) = match self.operation {
            OperationKind::Write => {
                let client = self.run * 10_000 + client as u64;
                let insert = r#"[["INSERT INTO entries VALUES(?,?,?)","#;
                ("execute", write!(self.body, r#"{insert}{client},{number},"{}"]]"#, self.text))
            }
            OperationKind::Read => ("query?level=linearizable", write!(self.body, "{select}{id}]]")),
            OperationKind::StaleRead => ("query?level=none", write!(self.body, "{select}{id}]]")),
        };
        written.expect("writing to a Vec cannot fail");
        post(out, host, &format!("/db/{path}"), JSON, &self.body);
    }

    fn check_response(&mut self, _: usize, response: &HttpResponse<'_>) -> ResponseVerdict {
        let text = String::from_utf8_lossy(response.body);
        let right = match self.operation {
            OperationKind::Write => text.contains(r#""rows_affected":1"#),
            OperationKind::Read | OperationKind::StaleRead => text.contains(r#""values":[["#),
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
