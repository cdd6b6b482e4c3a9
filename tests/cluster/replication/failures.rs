//! Replicas that are killed, one at a time or all together.

use d3b::{Code, Digest};
use d3b_tests::load::WriteLoad;
use d3b_tests::sample::{SHOP, database_bytes};
use d3b_tests::{Cluster, Http, wait_until};
use serde_json::json;

/// Makes a replica the leader. The others are killed, so it is the first to campaign when they are back.
fn make_lead(cluster: &mut Cluster, target: u32) {
    wait_until(&format!("replica {target} leads"), || {
        let others = cluster.ids_except(target);
        others.iter().for_each(|id| cluster.replica_mut(*id).kill());
        wait_until("it has no leader any more", || cluster.replica(target).leader().is_none());
        cluster.start_all();
        cluster.leader() == target
    });
}

#[test]
fn every_replica_answers_reads_and_writes_whichever_leads() {
    let mut cluster = Cluster::start();
    cluster.create_with("shop", "seen(leader INTEGER, replica INTEGER)");
    for (round, leader) in cluster.ids().into_iter().enumerate() {
        make_lead(&mut cluster, leader);
        for (step, id) in cluster.ids().into_iter().enumerate() {
            cluster.replica(id).sql("shop", "INSERT INTO seen VALUES(?, ?)", json!([leader, id]));
            // Every replica sees the write at once.
            for reader in cluster.ids() {
                let count = cluster.replica(reader).value("shop", "SELECT count(*) FROM seen");
                assert_eq!(count, round * 3 + step + 1, "leader {leader}, written by {id}, read by {reader}");
            }
        }
    }
    cluster.assert_same_everywhere();
}

#[test]
fn killing_the_leader_under_load_loses_and_repeats_no_write() {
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

/// A client without an idempotency key cannot repeat its request, so the replica that took it must.
#[test]
fn a_write_without_a_key_outlives_the_leader() {
    let mut cluster = Cluster::start();
    cluster.create_with("shop", "orders(id INTEGER PRIMARY KEY)");
    let mut answered = 0;
    for _ in 0..4 {
        let leader = cluster.leader();
        let urls: Vec<String> =
            cluster.others(leader).iter().map(|id| cluster.replica(*id).url("/v1/db/shop/query?timeout=20s")).collect();
        answered += std::thread::scope(|scope| {
            let (begun, begins) = std::sync::mpsc::channel();
            let writers: Vec<_> = (0..8)
                .map(|writer| {
                    let begun = begun.clone();
                    let url = &urls[writer % urls.len()];
                    scope.spawn(move || {
                        let http = Http::new();
                        let insert = json!({"sql": "INSERT INTO orders DEFAULT VALUES"});
                        for round in 0..40 {
                            if round == 10 {
                                begun.send(()).expect("the test waits");
                            }
                            http.post(url, &insert).expect(200);
                        }
                        40
                    })
                })
                .collect();
            // By now all writers are at work.
            (0..8).for_each(|_| begins.recv().expect("every writer begins"));
            cluster.replica_mut(leader).kill();
            writers.into_iter().map(|writer| writer.join().expect("a writer has all its answers")).sum::<u64>()
        });
        cluster.replica_mut(leader).start_ready();
        assert_eq!(cluster.replica(leader).value("shop", "SELECT count(*) FROM orders"), answered);
    }
    cluster.assert_same_everywhere();
}

#[test]
fn all_killed_and_restarted_keep_everything() {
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
fn a_replica_that_was_down_catches_up() {
    let mut cluster = Cluster::start();
    let down = cluster.follower();
    let up = cluster.leader();
    let load = WriteLoad::start(&cluster, 4);
    load.wait_for_more(50);
    cluster.replica_mut(down).kill();
    load.wait_for_more(300);
    // A database and a media file that the replica does not know.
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
fn without_a_quorum_only_stale_reads_are_served() {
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
    let refused = replica.post("/v1/db/shop/query?timeout=1s", &write);
    refused.expect_error(Code::NoQuorum);
    assert!(refused.header("retry-after").is_some(), "a 503 says when to try again");
    let read = json!({"sql": "SELECT n FROM t"});
    replica.post("/v1/db/shop/query?timeout=1s", &read).expect_error(Code::NoQuorum);
    replica.post("/?timeout=1s", &json!({"table": "shop", "query": "SELECT n FROM t", "args": []}));
    let stale = replica.post("/v1/db/shop/query?level=stale", &read).expect(200);
    assert_eq!(stale.rows(), json!([[42]]));
    let slot = stale.slot();
    replica.post(&format!("/v1/db/shop/query?level=at-least&slot={slot}"), &read).expect(200);
    // The database `later` does not exist, but it may at that slot.
    for db in ["shop", "later"] {
        replica
            .post(&format!("/v1/db/{db}/query?level=at-least&slot={}&timeout=500ms", slot + 100), &read)
            .expect_error(Code::NotReady);
    }
    replica.post("/v1/db/shop/query?level=stale&max_staleness=1ms", &read).expect_error(Code::NotReady);

    cluster.start_all();
    assert_eq!(cluster.replica(alone).run("shop", "SELECT n FROM t"), json!([[42]]), "the refused write was not done");
}
