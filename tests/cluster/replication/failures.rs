//! Replica crashes, one at a time or all at once.

use d3b::{Code, Digest};
use d3b_tests::load::WriteLoad;
use d3b_tests::sample::{SHOP, database_bytes};
use d3b_tests::{Cluster, Http, wait_until};
use serde_json::json;

/// Makes `target` the leader by restarting the others, so that it campaigns first.
fn make_leader(cluster: &mut Cluster, target: u32) {
    wait_until(&format!("replica {target} is the leader"), || {
        let others = cluster.ids_except(target);
        others.iter().for_each(|id| cluster.replica_mut(*id).kill());
        wait_until("the replica has no leader", || cluster.replica(target).leader().is_none());
        cluster.start_all();
        cluster.leader() == target
    });
}

#[test]
fn every_replica_serves_reads_and_writes_under_any_leader() {
    let mut cluster = Cluster::start();
    cluster.create_with("shop", "seen(leader INTEGER, replica INTEGER)");
    for (round, leader) in cluster.ids().into_iter().enumerate() {
        make_leader(&mut cluster, leader);
        for (step, id) in cluster.ids().into_iter().enumerate() {
            cluster.replica(id).sql("shop", "INSERT INTO seen VALUES(?, ?)", json!([leader, id]));
            // The write is immediately visible on every replica.
            for reader in cluster.ids() {
                let count = cluster.replica(reader).value("shop", "SELECT count(*) FROM seen");
                assert_eq!(count, round * 3 + step + 1, "leader {leader}, written by {id}, read by {reader}");
            }
        }
    }
    cluster.assert_same_everywhere();
}

#[test]
fn leader_kill_under_load_loses_and_duplicates_nothing() {
    let mut cluster = Cluster::start();
    let load = WriteLoad::start(&cluster, 8);
    for _ in 0..3 {
        load.wait_for_more(100);
        let leader = cluster.leader();
        cluster.replica_mut(leader).kill();
        load.wait_for_more(100);
        cluster.replica_mut(leader).start_ready();
    }
    load.wait_for_more(100);
    let record = load.finish();
    record.verify_everywhere(&cluster);
    cluster.assert_same_everywhere();
}

/// A client without an idempotency key cannot retry safely, so the replica that received the request must.
#[test]
fn write_without_key_survives_leader_failure() {
    let mut cluster = Cluster::start();
    cluster.create_with("shop", "orders(id INTEGER PRIMARY KEY)");
    let mut acknowledged = 0;
    for _ in 0..4 {
        let leader = cluster.leader();
        let urls: Vec<String> =
            cluster.others(leader).iter().map(|id| cluster.replica(*id).url("/v1/db/shop/query?timeout=20s")).collect();
        acknowledged += std::thread::scope(|scope| {
            let (started, starts) = std::sync::mpsc::channel();
            let writers: Vec<_> = (0..8)
                .map(|writer| {
                    let started = started.clone();
                    let url = &urls[writer % urls.len()];
                    scope.spawn(move || {
                        let http = Http::new();
                        let insert = json!({"sql": "INSERT INTO orders DEFAULT VALUES"});
                        for round in 0..40 {
                            if round == 10 {
                                started.send(()).expect("channel closed");
                            }
                            http.post(url, &insert).expect(200);
                        }
                        40
                    })
                })
                .collect();
            // Wait until all writers are active.
            (0..8).for_each(|_| starts.recv().expect("writer thread exited early"));
            cluster.replica_mut(leader).kill();
            writers.into_iter().map(|writer| writer.join().expect("writer thread panicked")).sum::<u64>()
        });
        cluster.replica_mut(leader).start_ready();
        assert_eq!(cluster.replica(leader).value("shop", "SELECT count(*) FROM orders"), acknowledged);
    }
    cluster.assert_same_everywhere();
}

#[test]
fn full_cluster_crash_loses_nothing() {
    let mut cluster = Cluster::start();
    let load = WriteLoad::start(&cluster, 8);
    for _ in 0..2 {
        load.wait_for_more(200);
        cluster.kill_all();
        cluster.start_all();
    }
    load.wait_for_more(100);
    cluster.kill_all();
    let record = load.finish();
    cluster.start_all();
    record.verify_everywhere(&cluster);
    cluster.assert_same_everywhere();
}

#[test]
fn restarted_replica_catches_up() {
    let mut cluster = Cluster::start();
    let down = cluster.follower();
    let up = cluster.leader();
    let load = WriteLoad::start(&cluster, 4);
    load.wait_for_more(50);
    cluster.replica_mut(down).kill();
    load.wait_for_more(300);
    // Add a database and a media file while the replica is down.
    cluster.replica(up).put("/v1/db/shop/file", &database_bytes(SHOP)).expect(201);
    let picture = b"a picture from the time when it was down";
    cluster.replica(up).put("/v1/db/shop/media/cat.jpg", picture).expect(201);
    let record = load.finish();
    cluster.replica_mut(down).start_ready();
    let replica = cluster.replica(down);
    record.verify(replica);
    assert_eq!(replica.value("shop", "SELECT count(*) FROM users"), 3);
    assert_eq!(replica.get("/v1/db/shop/media/cat.jpg").expect(200).body, picture);
    replica.wait_for_blob(&Digest::of(picture));
    cluster.assert_same_everywhere();
}

#[test]
fn only_stale_reads_are_served_without_quorum() {
    let mut cluster = Cluster::start();
    cluster.create_with("shop", "t(n)");
    cluster.replica(1).run("shop", "INSERT INTO t VALUES(42)");
    let alone = cluster.leader();
    cluster.replica(alone).value("shop", "SELECT n FROM t");
    let others = cluster.ids_except(alone);
    others.iter().for_each(|id| cluster.replica_mut(*id).kill());
    let replica = cluster.replica(alone);
    replica.wait_no_quorum();

    let write = json!({"sql": "INSERT INTO t VALUES(43)"});
    let rejected = replica.post("/v1/db/shop/query?timeout=1s", &write);
    rejected.expect_error(Code::NoQuorum);
    assert!(rejected.header("retry-after").is_some(), "a 503 must include Retry-After");
    let read = json!({"sql": "SELECT n FROM t"});
    replica.post("/v1/db/shop/query?timeout=1s", &read).expect_error(Code::NoQuorum);
    replica.post("/?timeout=1s", &json!({"table": "shop", "query": "SELECT n FROM t", "args": []}));
    let stale = replica.post("/v1/db/shop/query?level=stale", &read).expect(200);
    assert_eq!(stale.rows(), json!([[42]]));
    let slot = stale.slot();
    replica.post(&format!("/v1/db/shop/query?level=at-least&slot={slot}"), &read).expect(200);
    // The database `later` does not exist yet, but it might at that slot.
    for db in ["shop", "later"] {
        replica
            .post(&format!("/v1/db/{db}/query?level=at-least&slot={}&timeout=500ms", slot + 100), &read)
            .expect_error(Code::NotReady);
    }
    replica.post("/v1/db/shop/query?level=stale&max_staleness=1ms", &read).expect_error(Code::NotReady);

    cluster.start_all();
    assert_eq!(
        cluster.replica(alone).run("shop", "SELECT n FROM t"),
        json!([[42]]),
        "the rejected write must not be applied"
    );
}
