//! Out-of-memory conditions.

use std::process::ExitStatus;

use d3b_tests::faults::with_seeds;
use d3b_tests::recorder::{HistoryRecorder, Keys};
use d3b_tests::{Cluster, wait_until};
use serde_json::{Value, json};

/// A read that needs a lot of memory inside SQLite.
fn hungry_statement() -> Value {
    json!({ "sql": "SELECT length(hex(randomblob(20000000)))" })
}

/// A read that needs a lot of memory before it reaches SQLite.
fn hungry_request() -> Value {
    json!({ "sql": "SELECT length(?)", "args": ["x".repeat(8_000_000)] })
}

#[test]
fn out_of_memory_preserves_linearizability() {
    with_seeds(|random| {
        HistoryRecorder::during(&mut Cluster::start(), random, Keys::Dated, |cluster, random, recorder| {
            for is_leader in [true, false, true] {
                recorder.wait_for_more(50);
                let victim = if is_leader { cluster.leader() } else { cluster.follower() };
                let more = *random.pick(&[0, 100_000, 1_000_000, 8_000_000]);
                println!("limiting replica {victim} to {more} more bytes (leader: {is_leader})");
                let output_before = cluster.replica(victim).output().len();
                cluster.replica(victim).process().limit_memory(more);
                // The replica either returns an error or exits.
                wait_until("the replica hits its memory limit", || fails(cluster, victim, &hungry_statement()));
                recorder.wait_for_more(100);
                if random.percent(50) {
                    // Either outcome is acceptable.
                    println!("large request failed: {}", fails(cluster, victim, &hungry_request()));
                    recorder.wait_for_more(100);
                }
                if let Some(status) = cluster.replica_mut(victim).exit_status() {
                    let printed = cluster.replica(victim).output().split_off(output_before);
                    println!("replica exited: {status}");
                    assert!(logged_reason(status, &printed), "{status}: {printed}");
                }
                // The replica recovers after a restart without the limit.
                cluster.replica_mut(victim).kill();
                cluster.replica_mut(victim).start_ready();
            }
        });
    });
}

/// Whether the request fails with a server or connection error.
fn fails(cluster: &Cluster, id: u32, request: &Value) -> bool {
    let url = cluster.replica(id).url("/v1/db/record-0/query?level=stale");
    let response = cluster.http.try_post(&url, None, request);
    response.map_or(true, |response| response.status >= 500)
}

/// Whether the process logged why it exited. An allocation failure in SQLite or the OS stops the replica with an error;
/// one in Rust aborts the process with a message.
fn logged_reason(status: ExitStatus, printed: &str) -> bool {
    match status.code() {
        Some(code) => code != 0 && printed.contains("ERROR") && printed.contains("error: "),
        // The second message comes from a thread that is starting (Rust 1.95).
        None => printed.contains("memory allocation of") || printed.contains("failed to allocate an alternative stack"),
    }
}
