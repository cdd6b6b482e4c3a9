//! A replica that runs out of memory.

use std::process::ExitStatus;

use d3b_tests::faults::with_seeds;
use d3b_tests::recorder::{HistoryRecorder, Keys};
use d3b_tests::{Cluster, wait_until};
use serde_json::{Value, json};

/// A read for which SQLite needs much memory.
fn hungry_statement() -> Value {
    json!({ "sql": "SELECT length(hex(randomblob(20000000)))" })
}

/// A read that needs much memory before it reaches SQLite.
fn hungry_request() -> Value {
    json!({ "sql": "SELECT length(?)", "args": ["x".repeat(8_000_000)] })
}

#[test]
fn a_replica_out_of_memory_keeps_histories_linearizable() {
    with_seeds(|random| {
        HistoryRecorder::during(&mut Cluster::start(), random, Keys::Dated, |cluster, random, recorder| {
            for leads in [true, false, true] {
                recorder.wait_for_more(50);
                let victim = if leads { cluster.leader() } else { cluster.follower() };
                let more = *random.pick(&[0, 100_000, 1_000_000, 8_000_000]);
                println!("replica {victim} may take {more} more bytes (it leads: {leads})");
                let said_before = cluster.replica(victim).said().len();
                cluster.replica(victim).process().limit_memory(more);
                // It answers with an error, or ends.
                wait_until("it reaches its limit", || refuses(cluster, victim, &hungry_statement()));
                recorder.wait_for_more(100);
                if random.percent(50) {
                    // Both outcomes are fine.
                    println!("a long request is refused: {}", refuses(cluster, victim, &hungry_request()));
                    recorder.wait_for_more(100);
                }
                if let Some(status) = cluster.replica_mut(victim).has_ended() {
                    let said = cluster.replica(victim).said().split_off(said_before);
                    println!("it has ended: {status}");
                    assert!(says_why(status, &said), "{status}: {said}");
                }
                // A new process without the limit works.
                cluster.replica_mut(victim).kill();
                cluster.replica_mut(victim).start_ready();
            }
        });
    });
}

/// Whether a replica does not serve a request.
fn refuses(cluster: &Cluster, id: u32, request: &Value) -> bool {
    let url = cluster.replica(id).url("/v1/db/record-0/query?level=stale");
    let answer = cluster.http.try_post(&url, None, request);
    answer.map_or(true, |answer| answer.status >= 500)
}

/// Whether the end of a process is explained. If SQLite or the system has no memory, the replica stops with an error.
/// If Rust has none, the process aborts with a line that says so.
fn says_why(status: ExitStatus, said: &str) -> bool {
    match status.code() {
        Some(code) => code != 0 && said.contains("ERROR") && said.contains("error: "),
        // The second message comes from a thread that is starting (Rust 1.95).
        None => said.contains("memory allocation of") || said.contains("failed to allocate an alternative stack"),
    }
}
