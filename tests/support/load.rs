//! Writers that remember which of their writes were acknowledged.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use serde_json::{Value, json};

use crate::cluster::Cluster;
use crate::http::Http;
use crate::replica::TestReplica;
use crate::workers::{WorkerControl, Workers};

/// A write: the number of the writer, and the number of the write.
pub type Write = (u64, u64);

/// Writers at work. Each sends one write after the other, with an idempotency key for each. If a replica does not
/// answer, it repeats the request with the same key at the next one.
#[derive(Debug)]
pub struct WriteLoad(Workers<WriteRecord>);

/// What the writers know at the end.
#[derive(Debug, Default)]
pub struct WriteRecord {
    pub acknowledged: BTreeSet<Write>,
    /// Sent, but never answered.
    pub unknown: BTreeSet<Write>,
}

/// The database of the load.
pub const DB: &str = "load";

impl WriteLoad {
    /// Creates the table, and starts writers that are spread over all replicas.
    pub fn start(cluster: &Cluster, writers: u64) -> WriteLoad {
        // Without a key or a unique index, so that a repeated write shows.
        cluster.create_with(DB, "writes(writer INTEGER, number INTEGER)");
        WriteLoad(Workers::start((0..writers).map(|writer| {
            let endpoints = cluster.endpoints();
            move |control: &WorkerControl| work(writer, &endpoints, control)
        })))
    }

    /// Waits until `count` more writes were acknowledged.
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
    let mut endpoint = usize::try_from(writer).expect("few writers");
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
                Ok(answer) if answer.status == 200 => {
                    record.acknowledged.insert((writer, number));
                    control.answered();
                    break;
                }
                // The write may have been carried out. The next request with the same key tells.
                Ok(answer) if matches!(answer.status, 429 | 503 | 504) => {}
                Ok(answer) => panic!("writer {writer}, write {number}: {} {}", answer.status, answer.text()),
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
    /// Demands that a replica has every acknowledged write once, every unknown one at most once, and no others.
    #[track_caller]
    pub fn verify(&self, replica: &TestReplica) {
        let rows = replica.run(DB, "SELECT writer, number, count(*) FROM writes GROUP BY 1, 2");
        let number = |value: &Value| value.as_u64().expect("a number that a writer sent");
        let found: BTreeMap<Write, u64> = rows
            .as_array()
            .expect("rows")
            .iter()
            .map(|row| ((number(&row[0]), number(&row[1])), number(&row[2])))
            .collect();
        let lost: Vec<_> = self.acknowledged.iter().filter(|write| !found.contains_key(write)).collect();
        let repeated: Vec<_> = found.iter().filter(|(_, count)| **count > 1).collect();
        let invented: Vec<_> =
            found.keys().filter(|write| !self.acknowledged.contains(write) && !self.unknown.contains(write)).collect();
        let id = replica.id;
        assert!(lost.is_empty(), "replica {id} has lost {lost:?}");
        assert!(repeated.is_empty(), "replica {id} has repeated {repeated:?}");
        assert!(invented.is_empty(), "replica {id} has writes that no client sent: {invented:?}");
    }

    /// [`WriteRecord::verify`] on every running replica.
    #[track_caller]
    pub fn verify_everywhere(&self, cluster: &Cluster) {
        assert!(!self.acknowledged.is_empty(), "no write was acknowledged");
        for id in cluster.live() {
            self.verify(cluster.replica(id));
        }
    }
}
