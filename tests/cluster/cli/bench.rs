//! `d3b-bench`: measurement, verification and cleanup.

use std::process::{Command, Stdio};

use d3b_tests::build::programs;
use d3b_tests::process::ChildProcess;
use d3b_tests::{Cluster, ClusterOptions, TestReplica, wait_for, wait_until};
use serde_json::{Value, json};

fn d3b_bench(cluster: &Cluster) -> Command {
    cluster.client_at(&programs().bench, &cluster.ids())
}

/// Runs the benchmark with JSON output. Returns the exit code and the report.
#[track_caller]
fn bench(cluster: &Cluster, arguments: &[&str]) -> (i32, Value) {
    let mut command = d3b_bench(cluster);
    command.args(["-o", "json", "--warm-up", "0", "--duration", "1s"]);
    let output = command.args(arguments).output().expect("failed to run d3b-bench");
    let errors = String::from_utf8_lossy(&output.stderr);
    let report = serde_json::from_slice(&output.stdout).unwrap_or_else(|error| {
        panic!("{arguments:?}: {error}: {}\n{errors}", String::from_utf8_lossy(&output.stdout))
    });
    (output.status.code().expect("process was killed by a signal"), report)
}

/// Ends a running benchmark as Ctrl-C does. Returns the exit code and the report.
fn interrupt(mut bench: ChildProcess) -> (Option<i32>, Value) {
    bench.signal(libc::SIGINT);
    let report: Value =
        serde_json::from_reader(bench.child().stdout.take().expect("missing pipe")).expect("expected a report");
    assert_eq!(report["interrupted"], true, "{report:#}");
    (bench.wait_for_exit().code(), report)
}

/// Runs a benchmark that must succeed.
#[track_caller]
fn check(cluster: &Cluster, arguments: &[&str]) -> Value {
    let (code, report) = bench(cluster, arguments);
    assert_eq!(code, 0, "{arguments:?}: {report:#}");
    assert!(report["completed"].as_u64() > Some(0), "{report:#}");
    assert_eq!((&report["errors"], &report["verification"]["problems"]), (&0.into(), &Value::Array(vec![])));
    let replicas = report["verification"]["replicas"].as_array().expect("expected a list");
    assert_eq!(replicas.len(), 3);
    assert!(replicas.iter().all(|replica| replica["error"].is_null()), "{report:#}");
    report
}

#[test]
fn measures_verifies_and_cleans_up_every_workload() {
    let cluster = Cluster::start();
    let report = check(&cluster, &["--work", "insert", "--clients", "8"]);
    let rows = report["verification"]["rows"].as_u64().expect("expected a number");
    assert!(rows >= report["completed"].as_u64().expect("expected a number"), "{report:#}");
    assert!(report["longest_gap_ms"].as_f64() > Some(0.0) && !report["timeline"].as_array().unwrap().is_empty());
    assert!(report["generator"]["cpu_us_per_request"].as_f64() > Some(0.0));

    check(&cluster, &["--work", "keyed-insert=3,batch=1,update=2", "--batch", "7", "--databases", "3", "--rows", "50"]);
    let report = check(&cluster, &["--work", "read=2,stale-read=2", "--target", "leader", "--rows", "50"]);
    assert!(report["longest_gap_ms"].is_null(), "a read-only workload has no write gap");
    let report = check(&cluster, &["--work", "media-put,media-get", "--media-size", "3000", "--threads", "2"]);
    assert!(report["verification"]["files"].as_u64() > Some(0), "{report:#}");
    check(&cluster, &["--work", "tpcb=2,insert=1", "--scale", "2", "--threads", "2"]);
    let report = check(&cluster, &["--rate", "50", "--clients", "4"]);
    assert!(report["open_loop"]["backlog_max"].is_number(), "{report:#}");

    for (format, is_drawn) in [("table", true), ("csv", false)] {
        let arguments = ["-o", format, "--warm-up", "0", "--duration", "500ms", "--work", "stale-read"];
        let output = d3b_bench(&cluster).args(arguments).output().expect("failed to run d3b-bench");
        let out = String::from_utf8_lossy(&output.stdout);
        assert!(output.status.success(), "{output:?}");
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
    let mut command = d3b_bench(&cluster);
    command.args(["-o", "json", "--warm-up", "0", "--duration", "10m"]);
    command.args(["--work", "keyed-insert=1,insert=1", "--clients", "6"]);
    let bench = ChildProcess::spawn(command.stdout(Stdio::piped()));
    wait_until("the benchmark is running", || cluster.replica(leader).cluster_info().applied > 200);
    cluster.replica_mut(leader).kill();
    let resumed_at = cluster.replica(cluster.leader()).cluster_info().last;
    cluster.replica_mut(leader).start_ready();
    wait_until("the benchmark continues", || cluster.replica(leader).cluster_info().applied > resumed_at + 100);
    let (code, report) = interrupt(bench);
    assert_eq!(code, Some(0), "{report:#}");
    assert!(report["reconnects"].as_u64() > Some(0), "{report:#}");
    // Writes with an idempotency key always end with a known outcome.
    assert_eq!(report["verification"]["problems"], Value::Array(vec![]), "{report:#}");
}

/// Runs the TPC-B workload on one replica until `disturb` returns. Returns the exit code and the report.
fn disturbed_tpcb(options: &str, disturb: impl FnOnce(&TestReplica, &str)) -> (Option<i32>, Value) {
    let cluster = Cluster::with(ClusterOptions::replicas(1));
    let replica = cluster.replica(1);
    let mut command = d3b_bench(&cluster);
    command.args(["-o", "json", "--work", "tpcb", "--warm-up", "0", "--duration", "10m", "--clients", "4"]);
    let bench = ChildProcess::spawn(command.args(options.split(' ')).stdout(Stdio::piped()));
    let db = wait_for("the database exists", || replica.databases().pop()).name;
    wait_until("transactions commit", || {
        replica.try_sql(&db, "SELECT 1 FROM history LIMIT 1 OFFSET 5", json!([])).json::<Value>()["rows"][0][0] == 1
    });
    disturb(replica, &db);
    interrupt(bench)
}

#[test]
fn tpcb_reports_conflicts_and_verifies_balances() {
    let (code, report) = disturbed_tpcb("--begin concurrent --think 20ms", |replica, db| {
        // The balance that a transaction reads now depends on all earlier commits. Its last statement corrects it.
        for trigger in [
            "correct AFTER INSERT ON history BEGIN UPDATE accounts SET filler = filler || 'x', \
             abalance = (SELECT sum(delta) FROM history WHERE aid = new.aid) WHERE aid = new.aid; END",
            "distort AFTER UPDATE ON accounts WHEN new.filler = old.filler BEGIN \
             UPDATE accounts SET abalance = (SELECT count(*) FROM history) WHERE aid = new.aid; END",
        ] {
            replica.run(db, &format!("CREATE TRIGGER {trigger}"));
        }
        let commits = || replica.value(db, "SELECT count(*) FROM history").as_u64().expect("expected a number");
        let before = commits();
        wait_until("more transactions commit", || commits() > before + 4);
    });
    assert_eq!((code, &report["verification"]["problems"]), (Some(0), &json!([])), "{report:#}");
    assert!(report["verification"]["transactions"].as_u64() > Some(5), "{report:#}");
    assert!(report["tpcb"]["conflicts"].as_u64() > Some(0), "{report:#}");
    assert!(report["latency_us"]["p50"].as_u64() >= Some(6 * 20_000), "a transaction has six pauses: {report:#}");
}

#[test]
fn tpcb_fails_if_balances_differ() {
    let (code, report) = disturbed_tpcb("--begin immediate", |replica, db| {
        // The totals still agree after this.
        replica.run(db, "UPDATE tellers SET tbalance = tbalance + 3 - 2 * tid WHERE tid <= 2");
        replica.run(db, "INSERT INTO history VALUES(1, 1, 1, 0, NULL, NULL)");
    });
    let problems = report["verification"]["problems"].to_string();
    assert_eq!(code, Some(9), "{report:#}");
    assert!(problems.contains("in 2 of the tellers") && problems.contains("commits were acknowledged"), "{problems}");
    assert!(!problems.contains("accounts") && !problems.contains("branches"), "{problems}");
}
