//! Database setup for the `d3b-bench` load generator.

use d3b_bench::d3b::{FILL, TABLES};
use serde_json::json;

use crate::wait::wait_until;
use crate::{Cluster, TestReplica};

/// Maximum number of rows inserted per statement.
const FILL_ROWS_MAX: u64 = 4_000;

/// Creates a database with the benchmark tables and inserts `rows` rows, each with a string of `size` bytes.
#[track_caller]
pub fn prepare(replica: &TestReplica, db: &str, rows: u64, size: usize) {
    wait_until(&format!("{db} is created"), || {
        matches!(replica.put(&format!("/v1/db/{db}/file"), b"").status, 200 | 201)
    });
    for sql in TABLES {
        replica.run(db, sql);
    }
    let text = "x".repeat(size);
    let step = usize::try_from(FILL_ROWS_MAX).expect("value fits in usize");
    for first in (1..=rows).step_by(step) {
        let args = json!([first, rows.min(first + FILL_ROWS_MAX - 1), text]);
        let path = format!("/v1/db/{db}/query?timeout=60s");
        replica.post(&path, &json!({ "sql": FILL, "args": args })).expect(200);
    }
}

/// Waits until every replica has applied all rows, so that stale reads find them.
#[track_caller]
pub fn settle(cluster: &Cluster, db: &str) {
    for id in cluster.live() {
        // A linearizable read waits for the replica to catch up.
        cluster.replica(id).value(db, "SELECT count(*) FROM things");
    }
}
