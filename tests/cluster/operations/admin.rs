//! Commands of an operator: make the databases durable, cut the log, and compare the replicas.

use d3b::Code;
use d3b::api::{Compacted, Snapshotted, Verified};
use d3b_tests::cluster::d3bctl;
use d3b_tests::{Cluster, ClusterOptions, wait_until};
use serde_json::{Value, json};

/// Three replicas with a table of ten rows. Returns the last slot, too.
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

/// Runs `d3bctl log verify`. Returns its exit code, and a JSON object for each replica.
fn verify_logs(cluster: &Cluster) -> (i32, Vec<Value>) {
    let output = cluster.d3bctl().args(["-o", "json", "log", "verify"]).output().expect("d3bctl can be run");
    let logs = serde_json::from_slice(&output.stdout).expect("its output is JSON");
    (output.status.code().expect("it ends by itself"), logs)
}

#[test]
fn a_replica_syncs_its_databases_and_cuts_its_log_on_request() {
    let (mut cluster, last) = filled();
    let asked = cluster.follower();
    let replica = cluster.replica(asked);
    let durable: Snapshotted = replica.post("/v1/admin/snapshot", &json!({})).expect(200).json();
    assert!(durable.replica == asked && durable.slot >= last, "{durable:?} {last}");
    replica.post("/v1/admin/compact?to_slot=many", &json!({})).expect_error(Code::BadRequest);
    replica.get("/v1/admin/compact").expect_error(Code::MethodNotAllowed);
    replica.get("/v1/log/4").expect(200);
    let cut: Compacted = replica.post("/v1/admin/compact?to_slot=5", &json!({})).expect(200).json();
    assert_eq!(cut, Compacted { replica: asked, base: 5 });
    replica.get("/v1/log/4").expect_error(Code::SlotCompacted);
    replica.get("/v1/log/5").expect(200);
    // Without a slot it cuts as much as it can.
    let cut: Compacted = replica.post("/v1/admin/compact", &json!({})).expect(200).json();
    assert!(cut.base >= last, "{cut:?} {last}");
    let again: Compacted = replica.post("/v1/admin/compact?to_slot=1", &json!({})).expect(200).json();
    assert!(again.base >= cut.base, "the log base never falls: {again:?}");
    // The logs of the others have not changed, and the replica works as before.
    cluster.replica(cluster.others(asked)[0]).get("/v1/log/4").expect(200);
    cluster.replica_mut(asked).kill();
    cluster.replica_mut(asked).start_ready();
    assert_eq!(cluster.replica(asked).value("shop", "SELECT count(*) FROM t"), 10);
    cluster.replica(asked).run("shop", "INSERT INTO t VALUES(11)");
    cluster.assert_same_everywhere();
}

/// An operator who has a problem runs `d3bctl status` first.
#[test]
fn status_tells_separate_clusters_and_missing_credentials() {
    let cluster = Cluster::with(ClusterOptions::replicas(1));
    let other = Cluster::with(ClusterOptions::replicas(1));
    let both = format!("{},{}", cluster.replica(1).url(""), other.replica(1).url(""));
    let status = || {
        let output = d3bctl(cluster.directory()).args(["-e", &both, "status"]).output().expect("d3bctl can be run");
        (output.status.code(), String::from_utf8_lossy(&output.stderr).into_owned())
    };
    let (code, said) = status();
    assert!(code == Some(10) && said.contains("different clusters"), "{code:?} {said}");
    cluster
        .replica(1)
        .post("/v1/accounts", &json!({"account": "ann", "password": "a good password", "role": "admin"}))
        .expect(201);
    let (code, said) = status();
    assert!(code == Some(4) && !said.contains("reached"), "{code:?} {said}");
}

#[test]
fn verify_compares_the_replicas_and_finds_a_damaged_log() {
    let (mut cluster, last) = filled();
    wait_until("all databases were compared", || {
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
        assert!(log["compared"].as_u64() >= Some(last) && log["damage"].is_null(), "{log}");
    }

    let corrupt = cluster.follower();
    cluster.replica_mut(corrupt).stop();
    let (code, logs) = verify_logs(&cluster);
    assert_eq!(code, 10, "one replica does not answer: {logs:?}");
    let log = cluster.replica(corrupt).open_log();
    let sql = "UPDATE records SET entry = zeroblob(length(entry)) WHERE slot = 6";
    assert_eq!(log.execute(sql, []).expect("the log can be written"), 1);
    log.close().expect("it can be closed");
    cluster.replica_mut(corrupt).start_ready();
    let (code, logs) = verify_logs(&cluster);
    assert_eq!(code, 9, "{logs:?}");
    for log in &logs {
        let found = log["damage"].as_str().is_some_and(|damage| damage.starts_with("slot 6: "));
        assert_eq!(found, log["id"] == corrupt, "{log}");
    }
}
