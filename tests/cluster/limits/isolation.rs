//! Failures and slow work of one database leave the process and all other databases alone.

use d3b::api::LogPage;
use d3b::{Code, Digest};
use d3b_tests::{Cluster, ClusterOptions, wait_for, wait_until};
use serde_json::json;

use crate::limits::slow_queries::{LASTING, PAUSE};

/// Panics in builds with assertions, if `D3B_TEST_DEADLY` is `poison`.
const POISON: &str = "INSERT INTO t VALUES('poison that panics')";

/// Replicas with the databases `shop` and `other`. Those in `buggy` panic at [`POISON`].
fn start(replicas: u32, buggy: &[u32]) -> Cluster {
    let mut cluster = Cluster::prepare(ClusterOptions::replicas(replicas));
    buggy.iter().for_each(|id| cluster.replica_mut(*id).set_environment("D3B_TEST_DEADLY", "poison"));
    cluster.start_all();
    cluster.create_with("shop", "t(x)");
    cluster.create_with("other", "t(x)");
    cluster
}

#[track_caller]
fn check_all_serve(cluster: &mut Cluster, poisoned_rows: u32) {
    for id in cluster.live() {
        assert_eq!(cluster.replica_mut(id).has_ended(), None, "{}", cluster.replica(id).said());
        let replica = cluster.replica(id);
        wait_until("the database is back in service", || {
            replica.cluster_info().corrupt.is_empty() && replica.try_sql("shop", "SELECT 1", json!([])).status == 200
        });
        replica.run("shop", "INSERT INTO t VALUES(1)");
        assert_eq!(replica.value("shop", "SELECT count(*) FROM t WHERE x <> 1"), poisoned_rows);
    }
    cluster.assert_same_everywhere();
}

#[test]
fn an_entry_that_panics_on_every_replica_is_voided_without_a_restart() {
    for replicas in [1, 3] {
        let ids: Vec<u32> = (1..=replicas).collect();
        let mut cluster = start(replicas, &ids);
        let response = cluster.replica(1).post("/v1/db/shop/query?timeout=90s", &json!({ "sql": POISON }));
        response.expect_error(Code::Voided);
        check_all_serve(&mut cluster, 0);
    }
}

#[test]
fn an_entry_that_panics_on_one_replica_is_repaired_from_a_peer() {
    let mut cluster = start(3, &[2]);
    cluster.replica(1).run("shop", POISON);
    wait_until("replica 2 has a repaired copy", || cluster.replica(2).said().contains("was repaired"));
    check_all_serve(&mut cluster, 1);
}

#[test]
fn only_its_database_waits_for_an_operator_while_a_replica_is_down() {
    let mut cluster = start(3, &[1, 2, 3]);
    cluster.replica_mut(3).kill();
    let leader = cluster.leader_among(&[1, 2]);
    let replica = cluster.replica(leader);
    replica.post("/v1/db/shop/query?timeout=1s", &json!({ "sql": POISON })).expect_error(Code::OutcomeUnknown);
    let slot = wait_for("both replicas report the entry", || {
        let failed: Vec<u64> = replica.cluster_info().replicas.into_iter().flat_map(|it| it.failed).collect();
        (failed.len() == 2).then(|| failed[0])
    });
    let write = json!({ "sql": "INSERT INTO t VALUES(1)" });
    replica.post("/v1/db/shop/query?timeout=1s", &write).expect_error(Code::DatabaseFenced);
    replica.get("/readyz").expect(200);
    replica.run("other", "INSERT INTO t VALUES(1)");
    cluster.create_with("new", "t(x)");

    let output = cluster.d3bctl_at(&[1, 2]).args(["log", "void", &slot.to_string(), "--yes"]).output().unwrap();
    assert!(output.status.success(), "{output:?}");
    check_all_serve(&mut cluster, 0);
}

#[test]
fn an_unreadable_database_keeps_its_media_and_is_dropped_rather_than_replaced() {
    let mut cluster = Cluster::with(ClusterOptions::replicas(1).flag("--blob-grace", "1s"));
    ["shop", "other"].iter().for_each(|db| cluster.create(db));
    let replica = cluster.replica(1);
    replica.put("/v1/db/shop/media/photo", b"precious").expect(201);
    let id = replica.databases().into_iter().find(|info| info.name == "shop").unwrap().id;
    let file = replica.database_file(&id);
    cluster.replica_mut(1).stop();
    let _ = std::fs::remove_file(format!("{}-wal", file.display()));
    std::fs::write(&file, [0xa5; 8192]).unwrap();
    cluster.replica_mut(1).start_ready();
    let replica = cluster.replica(1);
    // The first one is the search for missing files, and the last one shows that a sweep has ended.
    wait_until("two sweeps have run", || {
        replica.said().matches("the media of a database cannot be listed").count() > 2
    });
    assert!(replica.blob(&Digest::of(b"precious")).exists());

    wait_until("it is out of service", || {
        replica.try_sql("shop", "CREATE TABLE t(x)", json!([]));
        !replica.cluster_info().corrupt.is_empty()
    });
    let refusal = replica.put("/v1/db/shop/file", b"").expect_error(Code::DatabaseFenced);
    assert!(refusal.hint.unwrap().contains("drop the database"));
    replica.delete("/v1/db/shop").expect(200);
    cluster.create_with("shop", "t(x)");
}

#[test]
fn a_drop_behind_a_long_write_delays_no_account_change_and_no_other_database() {
    let cluster = Cluster::with(ClusterOptions::replicas(1).environment(PAUSE));
    cluster.create_with("busy", "t(x)");
    cluster.create_with("other", "t(x)");
    let replica = cluster.replica(1);
    let entries = || replica.get("/v1/log?db=busy").expect(200).json::<LogPage>().entries.len();
    let before = entries();
    let long_write = json!({ "sql": format!("INSERT INTO t {LASTING}") });
    replica.post("/v1/db/busy/query?timeout=200ms", &long_write).expect_error(Code::OutcomeUnknown);
    replica.delete("/v1/db/busy?timeout=200ms").expect_error(Code::OutcomeUnknown);
    wait_until("both are in the log", || entries() == before + 2);

    cluster.create_with("new", "t(x)");
    let account = json!({ "account": "root", "password": "a long password", "role": "admin" });
    replica.post("/v1/accounts", &account).expect(201);
    let login = [("Authorization", "Basic cm9vdDphIGxvbmcgcGFzc3dvcmQ=")];
    let send = |method, path: &str, body: &str| cluster.http.send(method, &replica.url(path), &login, body.as_bytes());
    send("POST", "/v1/db/other/query", r#"{"sql": "INSERT INTO t VALUES(1)"}"#).expect(200);
    send("GET", "/v1/db/busy?timeout=200ms", "").expect_error(Code::RequestTimeout);
}
