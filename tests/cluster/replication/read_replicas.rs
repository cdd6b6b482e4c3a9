//! Read replicas: they follow the log and never vote, and the cluster never depends on them.

use d3b::api::DatabaseInfo;
use d3b::{Code, Digest};
use d3b_tests::cluster::{d3bd, free_port};
use d3b_tests::process::ChildProcess;
use d3b_tests::{Cluster, ClusterOptions, wait_until};
use serde_json::{Value, json};

use crate::security::access::Guarded;

/// The ids of the members with a role, as replica 1 sees them.
fn with_role(cluster: &Cluster, role: &str) -> Vec<u32> {
    let members = cluster.replica(1).cluster_info().replicas;
    members.into_iter().filter(|member| member.role == role).map(|member| member.id).collect()
}

#[test]
fn a_reader_serves_clients_and_the_voters_go_on_without_it() {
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

    // While it is away, the voters cut their logs, and nothing looks wrong.
    cluster.replica_mut(id).stop();
    let text = "x".repeat(100_000);
    for _ in 0..60 {
        cluster.replica(1).sql("shop", "INSERT INTO t VALUES(?)", json!([text]));
    }
    let is_cut = |voter: &u32| cluster.replica(*voter).get("/v1/log/20").status == 410;
    wait_until("the logs are cut", || cluster.live().iter().all(is_cut));
    let verified = cluster.d3bctl_at(&[1]).args(["cluster", "verify"]).output().expect("d3bctl can be run");
    assert!(verified.status.success(), "{verified:?}");
    // This start does not say --reader.
    cluster.replica_mut(id).start();
    let reader = cluster.replica(id);
    wait_until("it has a snapshot", || reader.said().contains("installed a snapshot") && reader.is_ready());
    assert_eq!(reader.value("shop", "SELECT count(*) FROM t"), 62);

    // It finds wrong data by itself, and takes the copy of a voter.
    let shop: DatabaseInfo = reader.get("/v1/db/shop").expect(200).json();
    cluster.replica_mut(id).stop();
    assert_eq!(cluster.replica(id).edit_database(&shop.id, "DELETE FROM t WHERE rowid = 1"), 1);
    cluster.replica_mut(id).start_ready();
    wait_until("the database is repaired", || cluster.replica(id).said().contains("was repaired with the copy"));
    assert_eq!(cluster.replica(id).value("shop", "SELECT count(*) FROM t"), 62);
    assert!(!cluster.replica(1).said().contains("differs"));
    assert_eq!((with_role(&cluster, "voter"), with_role(&cluster, "reader")), (vec![1, 2, 3], vec![id]));

    // It is no part of a majority.
    cluster.replica_mut(2).kill();
    cluster.replica_mut(3).kill();
    cluster.replica(id).wait_no_quorum();
    cluster.replica(id).get("/v1/db/shop?level=stale").expect(200);
}

#[test]
fn no_replica_changes_its_role_by_accident() {
    let mut cluster = Cluster::with(ClusterOptions::replicas(1));
    let old = cluster.join_reader();
    cluster.replica_mut(old).kill();
    let peer = cluster.replica(1).cluster_info().replicas.remove(1).peer;
    let start_wiped = |directory: &str, flags: &[&str]| {
        let mut command = d3bd(cluster.directory());
        command.args(["--data-dir", directory, "--join", &cluster.replica(1).url(""), "--peer-listen", &peer]);
        ChildProcess::spawn(command.args(["--listen", &format!("127.0.0.1:{}", free_port())]).args(flags))
    };
    wait_until("the reader is gone", || !cluster.replica(1).cluster_info().replicas[1].reachable);
    // This is what it asks for if it has lost its disk and its flag.
    let add = json!({"id": 3, "disk": "ab".repeat(16), "peer": peer});
    let refusal = cluster.replica(1).post("/v1/cluster/replicas", &add).expect_error(Code::Precondition);
    assert!(refusal.detail.contains("replica 2 is a reader"), "{refusal:?}");
    let _new = start_wiped("wiped", &["--reader"]);
    wait_until("the new reader has replaced the old one", || with_role(&cluster, "reader") == [3]);
    cluster.replica(1).delete("/v1/cluster/replicas/3").expect(200);
    assert_eq!(cluster.replica(1).cluster_info().replicas.len(), 1);

    let voter = cluster.replica_mut(1);
    voter.stop();
    voter.flags.push("--reader".to_owned());
    voter.start();
    assert!(!voter.wait_for_end().success());
    assert!(voter.said().contains("its data directory is that of a voter"), "{}", voter.said());
}

#[test]
fn a_removed_reader_stops_serving() {
    let mut cluster = Cluster::with(ClusterOptions::replicas(1));
    let [running, stopped] = [(); 2].map(|()| cluster.join_reader());
    let mut guarded = Guarded::on(cluster);
    let token = guarded.account("ann", "reader", &["shop"]);
    let get = |guarded: &Guarded, id: u32, path: &str| guarded.send(id, &token, "GET", path, &Value::Null);
    let stale = "/v1/db/shop/query?level=stale&sql=SELECT+1";
    let restart = |guarded: &mut Guarded, id: u32| {
        guarded.cluster.replica_mut(id).kill();
        guarded.cluster.replica_mut(id).start();
        wait_until("the reader listens", || guarded.cluster.replica(id).try_get("/livez").is_some());
    };
    for id in [running, stopped] {
        wait_until("the reader knows the token", || get(&guarded, id, stale).status == 200);
    }
    guarded.cluster.replica_mut(stopped).stop();
    for id in [running, stopped] {
        guarded.send(1, &guarded.root, "DELETE", &format!("/v1/cluster/replicas/{id}"), &Value::Null).expect(200);
    }
    guarded.send(1, &guarded.root, "DELETE", "/v1/accounts/ann", &Value::Null).expect(200);
    restart(&mut guarded, stopped);
    for id in [running, stopped] {
        wait_until("the removed reader refuses reads", || get(&guarded, id, stale).status == 503);
    }

    // It remembers its removal when no member is reachable.
    guarded.cluster.replica_mut(1).kill();
    restart(&mut guarded, stopped);
    for id in [running, stopped] {
        for path in [stale, "/v1/db/shop/media/cat", "/v1/db/shop/changes", "/v1/log", "/v1/tokens", "/readyz"] {
            let problem = get(&guarded, id, path).expect_error(Code::NotReady);
            assert!(problem.detail.contains("was removed"), "{path}: {problem:?}");
        }
    }
}
