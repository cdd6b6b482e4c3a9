//! `d3bctl bench`: measurement, verification and cleanup.

use d3b_tests::{Cluster, wait_until};
use serde_json::Value;

/// Runs the benchmark with JSON output. Returns the exit code and the report.
#[track_caller]
fn bench(cluster: &Cluster, arguments: &[&str]) -> (i32, Value) {
    let mut command = cluster.d3bctl();
    command.args(["-o", "json", "bench", "--warm-up", "0", "--duration", "1s"]);
    let output = command.args(arguments).output().expect("failed to run d3bctl");
    let errors = String::from_utf8_lossy(&output.stderr);
    let report = serde_json::from_slice(&output.stdout).unwrap_or_else(|error| {
        panic!("{arguments:?}: {error}: {}\n{errors}", String::from_utf8_lossy(&output.stdout))
    });
    (output.status.code().expect("process was killed by a signal"), report)
}

/// Runs a benchmark that must succeed.
#[track_caller]
fn check(cluster: &Cluster, arguments: &[&str]) -> Value {
    let (code, report) = bench(cluster, arguments);
    assert_eq!(code, 0, "{arguments:?}: {report:#}");
    assert!(report["done"].as_u64() > Some(0), "{report:#}");
    assert_eq!((&report["errors"], &report["verification"]["problems"]), (&0.into(), &Value::Array(vec![])));
    let replicas = report["verification"]["replicas"].as_array().expect("expected a list");
    assert_eq!(replicas.len(), 3);
    assert!(replicas.iter().all(|replica| replica["unasked"].is_null()), "{report:#}");
    report
}

#[test]
#[ignore = "soak"]
fn measures_verifies_and_cleans_up_every_workload() {
    let cluster = Cluster::start();
    let report = check(&cluster, &["--work", "insert", "--clients", "8"]);
    let rows = report["verification"]["rows"].as_u64().expect("expected a number");
    assert!(rows >= report["done"].as_u64().expect("expected a number"), "{report:#}");
    assert!(report["longest_gap_ms"].as_f64() > Some(0.0) && !report["timeline"].as_array().unwrap().is_empty());
    assert!(report["generator"]["cpu_us_per_request"].as_f64() > Some(0.0));

    check(&cluster, &["--work", "keyed-insert=3,batch=1,update=2", "--batch", "7", "--databases", "3", "--rows", "50"]);
    let report = check(&cluster, &["--work", "read=2,stale-read=2", "--target", "leader", "--rows", "50"]);
    assert!(report["longest_gap_ms"].is_null(), "a read-only workload has no write gap");
    let report = check(&cluster, &["--work", "media-put,media-get", "--media-size", "3000", "--threads", "2"]);
    assert!(report["verification"]["files"].as_u64() > Some(0), "{report:#}");
    let report = check(&cluster, &["--rate", "50", "--clients", "4"]);
    assert!(report["open_loop"]["backlog_max"].is_number(), "{report:#}");

    for (format, is_drawn) in [("table", true), ("csv", false)] {
        let arguments = ["-o", format, "bench", "--warm-up", "0", "--duration", "500ms", "--work", "stale-read"];
        let out = crate::cli::shell::ctl(&cluster, 0, &arguments, "").out;
        let parts = ["latency in ms", "requests per second", "\u{2588}"];
        assert_eq!(parts.map(|part| out.contains(part)), [is_drawn; 3], "{out}");
    }

    assert!(cluster.replica(1).databases().is_empty(), "the benchmark must delete its databases");
    check(&cluster, &["--keep", "--clients", "1"]);
    assert_eq!(cluster.replica(1).databases().len(), 1);
    cluster.assert_same_everywhere();
}

#[test]
fn survives_leader_failure_without_losing_writes() {
    let mut cluster = Cluster::start();
    let leader = cluster.leader();
    let mut command = cluster.d3bctl();
    command.args(["-o", "json", "bench", "--warm-up", "0", "--duration", "8s"]);
    command.args(["--work", "keyed-insert=1,insert=1", "--clients", "6"]);
    command.stdout(std::process::Stdio::piped());
    let mut child = command.spawn().expect("failed to run d3bctl");
    wait_until("the benchmark is running", || cluster.replica(leader).cluster_info().applied > 200);
    cluster.replica_mut(leader).kill();
    cluster.leader();
    cluster.replica_mut(leader).start();
    let stdout = child.stdout.take().expect("missing pipe");
    let report: Value = serde_json::from_reader(stdout).expect("expected a report");
    let status = child.wait().expect("failed to wait for child process");
    assert_eq!(status.code(), Some(0), "{report:#}");
    assert!(report["reconnects"].as_u64() > Some(0), "{report:#}");
    // Writes with an idempotency key always end with a known outcome.
    assert_eq!(report["verification"]["problems"], Value::Array(vec![]), "{report:#}");
}
