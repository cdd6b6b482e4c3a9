//! A write workload that tracks which writes were acknowledged.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use serde_json::{Value, json};

use crate::cluster::Cluster;
use crate::http::Http;
use crate::replica::TestReplica;
use crate::workers::{WorkerControl, Workers};

/// Identifies a write by writer number and sequence number.
pub type Write = (u64, u64);

/// Running writers. Each sends writes sequentially, with one idempotency key per write, and retries at the next replica
/// if it gets no response.
#[derive(Debug)]
pub struct WriteLoad(Workers<WriteRecord>);

/// The outcome of every write that was sent.
#[derive(Debug, Default)]
pub struct WriteRecord {
    pub acknowledged: BTreeSet<Write>,
    /// Writes that were sent but never acknowledged.
    pub unknown: BTreeSet<Write>,
}

/// Name of the workload's database.
pub const DB: &str = "load";

impl WriteLoad {
    /// Creates the table and starts writers spread across all replicas.
    pub fn start(cluster: &Cluster, writers: u64) -> WriteLoad {
        // No primary key or unique index, so that duplicate writes are detectable.
        cluster.create_with(DB, "writes(writer INTEGER, number INTEGER)");
        WriteLoad(Workers::start((0..writers).map(|writer| {
            let endpoints = cluster.endpoints();
            move |control: &WorkerControl| work(writer, &endpoints, control)
        })))
    }

    /// Waits until `count` more writes have been acknowledged.
    #[track_caller]
    pub fn wait_for_more(&self, count: u64) {
        self.0.wait_for_more(count);
    }

    /// Stops the writers.
    #[track_caller]
    pub fn finish(self) -> WriteRecord {
        let mut all = WriteRecord::default();
        for record in self.0.finish() {
            all.acknowledged.extend(record.acknowledged);
            all.unknown.extend(record.unknown);
        }
        all
    }
}

fn work(writer: u64, endpoints: &[String], control: &WorkerControl) -> WriteRecord {
    let http = Http::persistent(Duration::from_secs(15));
    let mut endpoint = usize::try_from(writer).expect("too many writers");
    let mut record = WriteRecord::default();
    for number in 0.. {
        if control.is_stopped() {
            break;
        }
        let key = uuid::Uuid::now_v7().to_string();
        let body = json!({ "sql": "INSERT INTO writes VALUES(?, ?)", "args": [writer, number] });
        loop {
            let url = format!("{}/v1/db/{DB}/query?timeout=3s", endpoints[endpoint % endpoints.len()]);
            match http.try_post(&url, Some(&key), &body) {
                Ok(response) if response.status == 200 => {
                    record.acknowledged.insert((writer, number));
                    control.record_response();
                    break;
                }
                // The outcome is unknown. Retrying with the same key resolves it.
                Ok(response) if matches!(response.status, 429 | 503 | 504) => {}
                Ok(response) => panic!("writer {writer}, write {number}: {} {}", response.status, response.text()),
                Err(_) => {}
            }
            if control.is_stopped() {
                record.unknown.insert((writer, number));
                break;
            }
            endpoint += 1;
            std::thread::yield_now();
        }
    }
    record
}

impl WriteRecord {
    /// Asserts that the replica has every acknowledged write exactly once, every unknown write at most once, and
    /// nothing else.
    #[track_caller]
    pub fn verify(&self, replica: &TestReplica) {
        let rows = replica.run(DB, "SELECT writer, number, count(*) FROM writes GROUP BY 1, 2");
        let number = |value: &Value| value.as_u64().expect("expected an integer");
        let found: BTreeMap<Write, u64> = rows
            .as_array()
            .expect("expected rows")
            .iter()
            .map(|row| ((number(&row[0]), number(&row[1])), number(&row[2])))
            .collect();
        let lost: Vec<_> = self.acknowledged.iter().filter(|write| !found.contains_key(write)).collect();
        let repeated: Vec<_> = found.iter().filter(|(_, count)| **count > 1).collect();
        let invented: Vec<_> =
            found.keys().filter(|write| !self.acknowledged.contains(write) && !self.unknown.contains(write)).collect();
        let id = replica.id;
        assert!(lost.is_empty(), "replica {id} lost writes: {lost:?}");
        assert!(repeated.is_empty(), "replica {id} has duplicate writes: {repeated:?}");
        assert!(invented.is_empty(), "replica {id} has writes that no client sent: {invented:?}");
    }

    /// Runs [`WriteRecord::verify`] on every running replica.
    #[track_caller]
    pub fn verify_everywhere(&self, cluster: &Cluster) {
        assert!(!self.acknowledged.is_empty(), "no write was acknowledged");
        for id in cluster.live() {
            self.verify(cluster.replica(id));
        }
    }
}
