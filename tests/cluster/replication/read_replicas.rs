//! Read replicas follow the log but never vote, and the cluster never depends on them.

use d3b::api::DatabaseInfo;
use d3b::{Code, Digest};
use d3b_tests::cluster::{d3bd, free_port};
use d3b_tests::process::ChildProcess;
use d3b_tests::{Cluster, ClusterOptions, wait_until};
use serde_json::{Value, json};

use crate::security::access::AuthCluster;

/// IDs of the members with the given role, according to replica 1.
fn with_role(cluster: &Cluster, role: &str) -> Vec<u32> {
    let members = cluster.replica(1).cluster_info().replicas;
    members.into_iter().filter(|member| member.role == role).map(|member| member.id).collect()
}

#[test]
fn read_replica_serves_clients_and_is_not_needed_by_voters() {
    let options = ClusterOptions::default().flag("--log-retain-bytes", "1MiB").flag("--scrub-bytes-per-second", "4GiB");
    let mut cluster = Cluster::with(options);
    cluster.create_with("shop", "t(x)");
    let id = cluster.join_reader();
    let voter = cluster.replica(1);
    let reader = cluster.replica(id);
    reader.run("shop", "INSERT INTO t VALUES('through the reader')");
    reader.put("/v1/db/shop/media/cat", b"cat").expect(201);
    voter.run("shop", "INSERT INTO t VALUES('through a voter')");
    voter.put("/v1/db/shop/media/dog", b"dog").expect(201);
    assert_eq!(reader.value("shop", "SELECT count(*) FROM t"), 2);
    reader.wait_for_blob(&Digest::of(b"dog"));
    voter.post("/v1/cluster/transfer", &json!({"to": id})).expect_error(Code::Precondition);
    assert!(voter.get("/metrics").text().contains("\nd3b_replica_role{replica=\"4\",role=\"reader\"} 1\n"));

    // While it is down, the voters compact their logs and the cluster stays healthy.
    cluster.replica_mut(id).stop();
    let text = "x".repeat(100_000);
    for _ in 0..60 {
        cluster.replica(1).sql("shop", "INSERT INTO t VALUES(?)", json!([text]));
    }
    let is_cut = |voter: &u32| cluster.replica(*voter).get("/v1/log/20").status == 410;
    wait_until("the logs are compacted", || cluster.live().iter().all(is_cut));
    let verified = cluster.d3bctl_at(&[1]).args(["cluster", "verify"]).output().expect("failed to run d3bctl");
    assert!(verified.status.success(), "{verified:?}");
    // This restart omits --reader.
    cluster.replica_mut(id).start();
    let reader = cluster.replica(id);
    wait_until("the replica has installed a snapshot", || {
        reader.output().contains("installed a snapshot") && reader.is_ready()
    });
    assert_eq!(reader.value("shop", "SELECT count(*) FROM t"), 62);

    // It detects its own divergence and repairs from a voter.
    let shop: DatabaseInfo = reader.get("/v1/db/shop").expect(200).json();
    cluster.replica_mut(id).stop();
    assert_eq!(cluster.replica(id).edit_database(&shop.id, "DELETE FROM t WHERE rowid = 1"), 1);
    cluster.replica_mut(id).start_ready();
    wait_until("the database is repaired", || cluster.replica(id).output().contains("repaired a database from"));
    assert_eq!(cluster.replica(id).value("shop", "SELECT count(*) FROM t"), 62);
    assert!(!cluster.replica(1).output().contains("differs"));
    assert_eq!((with_role(&cluster, "voter"), with_role(&cluster, "reader")), (vec![1, 2, 3], vec![id]));

    // It does not count toward a quorum.
    cluster.replica_mut(2).kill();
    cluster.replica_mut(3).kill();
    cluster.replica(id).wait_no_quorum();
    cluster.replica(id).get("/v1/db/shop?level=stale").expect(200);
}

#[test]
fn role_never_changes_by_accident() {
    let mut cluster = Cluster::with(ClusterOptions::replicas(1));
    let old = cluster.join_reader();
    cluster.replica_mut(old).kill();
    let peer = cluster.replica(1).cluster_info().replicas.remove(1).peer;
    let start_wiped = |directory: &str, flags: &[&str]| {
        let mut command = d3bd(cluster.directory());
        command.args(["--data-dir", directory, "--join", &cluster.replica(1).url(""), "--peer-listen", &peer]);
        ChildProcess::spawn(command.args(["--listen", &format!("127.0.0.1:{}", free_port())]).args(flags))
    };
    wait_until("the read replica is unreachable", || !cluster.replica(1).cluster_info().replicas[1].reachable);
    let invalid = cluster.replica(1).post("/v1/cluster/replicas", &json!({"id": 3, "disk": "xyz", "peer": peer}));
    assert_eq!(invalid.expect_error(Code::BadRequest).detail, r#"invalid disk ID "xyz""#);
    let add = json!({"id": 3, "disk": "ab".repeat(16), "peer": peer, "replaces": 2});
    let rejection = cluster.replica(1).post("/v1/cluster/replicas", &add).expect_error(Code::Precondition);
    assert!(rejection.detail.contains("replica 2 is a read replica"), "{rejection:?}");
    let _new = start_wiped("wiped", &["--reader"]);
    wait_until("the new reader has replaced the old one", || with_role(&cluster, "reader") == [3]);
    cluster.replica(1).delete("/v1/cluster/replicas/3").expect(200);
    assert_eq!(cluster.replica(1).cluster_info().replicas.len(), 1);

    let voter = cluster.replica_mut(1);
    voter.stop();
    voter.flags.push("--reader".to_owned());
    voter.start();
    assert!(!voter.wait_for_exit().success());
    voter.wait_for_log("the data directory belongs to a voter");
}

#[test]
fn removed_read_replica_stops_serving() {
    let mut cluster = Cluster::with(ClusterOptions::replicas(1));
    let [running, stopped] = [(); 2].map(|()| cluster.join_reader());
    let mut auth = AuthCluster::on(cluster);
    let token = auth.account("ann", "reader", &["shop"]);
    let get = |auth: &AuthCluster, id: u32, path: &str| auth.send(id, &token, "GET", path, &Value::Null);
    let stale = "/v1/db/shop/query?level=stale&sql=SELECT+1";
    let restart = |auth: &mut AuthCluster, id: u32| {
        auth.cluster.replica_mut(id).kill();
        auth.cluster.replica_mut(id).start();
        wait_until("the read replica is listening", || auth.cluster.replica(id).try_get("/livez").is_some());
    };
    for id in [running, stopped] {
        wait_until("the read replica accepts the token", || get(&auth, id, stale).status == 200);
    }
    auth.cluster.replica_mut(stopped).stop();
    for id in [running, stopped] {
        auth.send(1, &auth.root, "DELETE", &format!("/v1/cluster/replicas/{id}"), &Value::Null).expect(200);
    }
    auth.send(1, &auth.root, "DELETE", "/v1/accounts/ann", &Value::Null).expect(200);
    restart(&mut auth, stopped);
    for id in [running, stopped] {
        // It may restart in-process to adopt a configuration from before its removal.
        auth.cluster.replica(id).wait_for_log("no longer serves clients");
        wait_until("the removed replica rejects reads", || {
            auth.cluster.replica(id).try_get(stale).is_some_and(|response| response.status == 503)
        });
    }

    // The removal is remembered even if no member is reachable.
    auth.cluster.replica_mut(1).kill();
    for id in [stopped, running] {
        auth.cluster.kill_all();
        restart(&mut auth, id);
        for path in [stale, "/v1/db/shop/media/cat", "/v1/db/shop/changes", "/v1/log", "/v1/tokens", "/readyz"] {
            let error = get(&auth, id, path).expect_error(Code::NotReady);
            assert!(error.detail.contains("was removed"), "{path}: {error:?}");
        }
    }
}
