//! Admin commands: snapshot, log compaction and replica verification.

use d3b::Code;
use d3b::api::{Compacted, LogPage, Snapshotted, Verified};
use d3b_tests::cluster::d3bctl;
use d3b_tests::{Cluster, ClusterOptions, wait_until};
use serde_json::{Value, json};

use crate::cli::shell::{ctl, one_replica};

/// Starts three replicas with a ten-row table. Also returns the last write's slot.
fn filled() -> (Cluster, u64) {
    let cluster = Cluster::with(ClusterOptions::default().flag("--scrub-bytes-per-second", "0"));
    cluster.create_with("shop", "t(x INTEGER PRIMARY KEY)");
    let mut last = 0;
    for x in 1..=10 {
        let body = json!({"sql": "INSERT INTO t VALUES(?)", "args": [x]});
        last = cluster.replica(1).post("/v1/db/shop/query", &body).expect(200).slot();
    }
    cluster.assert_same_everywhere();
    (cluster, last)
}

/// Runs `d3bctl log verify`. Returns the exit code and one JSON object per replica.
fn verify_logs(cluster: &Cluster) -> (i32, Vec<Value>) {
    let output = cluster.d3bctl().args(["-o", "json", "log", "verify"]).output().expect("failed to run d3bctl");
    let logs = serde_json::from_slice(&output.stdout).expect("invalid JSON output");
    (output.status.code().expect("process was killed by a signal"), logs)
}

#[test]
fn snapshots_and_compacts_on_request() {
    let (mut cluster, last) = filled();
    let target = cluster.follower();
    let replica = cluster.replica(target);
    let durable: Snapshotted = replica.post("/v1/admin/snapshot", &json!({})).expect(200).json();
    assert!(durable.replica == target && durable.slot >= last, "{durable:?} {last}");
    replica.post("/v1/admin/compact?to_slot=many", &json!({})).expect_error(Code::BadRequest);
    replica.get("/v1/admin/compact").expect_error(Code::MethodNotAllowed);
    replica.get("/v1/log/4").expect(200);
    let cut: Compacted = replica.post("/v1/admin/compact?to_slot=5", &json!({})).expect(200).json();
    assert_eq!(cut, Compacted { replica: target, base: 5 });
    replica.get("/v1/log/4").expect_error(Code::SlotCompacted);
    replica.get("/v1/log/5").expect(200);
    // Without a target slot, the log is compacted as far as possible.
    let cut: Compacted = replica.post("/v1/admin/compact", &json!({})).expect(200).json();
    assert!(cut.base >= last, "{cut:?} {last}");
    let again: Compacted = replica.post("/v1/admin/compact?to_slot=1", &json!({})).expect(200).json();
    assert!(again.base >= cut.base, "the log base must never decrease: {again:?}");
    // The other replicas' logs are unaffected, and this replica still works.
    cluster.replica(cluster.others(target)[0]).get("/v1/log/4").expect(200);
    cluster.replica_mut(target).kill();
    cluster.replica_mut(target).start_ready();
    assert_eq!(cluster.replica(target).value("shop", "SELECT count(*) FROM t"), 10);
    cluster.replica(target).run("shop", "INSERT INTO t VALUES(11)");
    cluster.assert_same_everywhere();
}

/// `d3bctl status` is the first command an operator runs when troubleshooting.
#[test]
fn status_reports_mixed_clusters_and_missing_credentials() {
    let cluster = Cluster::with(ClusterOptions::replicas(1));
    let other = Cluster::with(ClusterOptions::replicas(1));
    let both = format!("{},{}", cluster.replica(1).url(""), other.replica(1).url(""));
    let status = || {
        let output = d3bctl(cluster.directory()).args(["-e", &both, "status"]).output().expect("failed to run d3bctl");
        (output.status.code(), String::from_utf8_lossy(&output.stderr).into_owned())
    };
    let (code, printed) = status();
    assert!(code == Some(10) && printed.contains("a different cluster"), "{code:?} {printed}");
    cluster
        .replica(1)
        .post("/v1/accounts", &json!({"account": "ann", "password": "a good password", "role": "admin"}))
        .expect(201);
    let (code, printed) = status();
    assert!(code == Some(4) && !printed.contains("cannot reach"), "{code:?} {printed}");
}

#[test]
fn verify_compares_replicas_and_detects_corrupt_log() {
    let (mut cluster, last) = filled();
    wait_until("all databases have been compared", || {
        cluster.ids().into_iter().all(|id| {
            let verified: Verified = cluster.replica(id).post("/v1/admin/verify", &json!({})).expect(200).json();
            assert!(verified.divergent.is_empty() && verified.log.is_none(), "{verified:?}");
            // `shop` and the catalogue.
            verified.databases == 2
                && verified.compared.len() == 2
                && verified.compared.iter().all(|compared| compared.databases == 2)
        })
    });
    let (code, logs) = verify_logs(&cluster);
    assert_eq!(code, 0, "{logs:?}");
    for log in &logs {
        assert!(log["compared"].as_u64() >= Some(last) && log["corruption"].is_null(), "{log}");
    }

    let corrupt = cluster.follower();
    cluster.replica_mut(corrupt).stop();
    let (code, logs) = verify_logs(&cluster);
    assert_eq!(code, 10, "one replica is unreachable: {logs:?}");
    let log = cluster.replica(corrupt).open_log();
    let sql = "UPDATE records SET entry = zeroblob(length(entry)) WHERE slot = 6";
    assert_eq!(log.execute(sql, []).expect("failed to update log"), 1);
    log.close().expect("failed to close connection");
    cluster.replica_mut(corrupt).start_ready();
    let (code, logs) = verify_logs(&cluster);
    assert_eq!(code, 9, "{logs:?}");
    for log in &logs {
        let found = log["corruption"].as_str().is_some_and(|corruption| corruption.starts_with("slot 6: "));
        assert_eq!(found, log["id"] == corrupt, "{log}");
    }
}

#[test]
fn admin_commands_honour_the_output_format() {
    let cluster = one_replica();
    cluster.create("shop");
    let transfer = |format| ctl(&cluster, 0, &["cluster", "transfer", "1", "-o", format], "").out;
    assert_eq!(serde_json::from_str::<Value>(&transfer("ndjson")).unwrap()["leader"], 1);
    assert!(transfer("csv").starts_with("epoch,leader"));
    assert!(transfer("line").contains("leader"));
    assert!(transfer("table").contains("replica 1 is the leader"));
    let tail = ctl(&cluster, 0, &["log", "tail", "-n", "0", "-o", "json"], "").out;
    assert_eq!(serde_json::from_str::<LogPage>(&tail).unwrap().entries, []);
}
