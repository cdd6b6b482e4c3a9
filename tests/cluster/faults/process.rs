//! Killed and paused replicas.

use d3b::Code;
use d3b_tests::faults::with_seeds;
use d3b_tests::process::{peak_memory, reset_peak_memory};
use d3b_tests::recorder::{HistoryRecorder, Keys};
use d3b_tests::rng::Random;
use d3b_tests::sample::Noise;
use d3b_tests::{Cluster, Http, wait_until};
use serde_json::json;

#[test]
fn fault_free_history_is_linearizable() {
    with_seeds(|random| {
        HistoryRecorder::during(&mut Cluster::start(), random, Keys::Dated, |_, _, recorder| {
            recorder.wait_for_more(1_000)
        });
    });
}

#[test]
fn kills_preserve_linearizability() {
    with_seeds(|random| {
        HistoryRecorder::during(&mut Cluster::start(), random, Keys::Dated, |cluster, random, recorder| {
            for _ in 0..4 {
                recorder.wait_for_more(100);
                let victim = *random.pick(&cluster.ids());
                println!("kill {victim}");
                cluster.replica_mut(victim).kill();
                if random.percent(40) {
                    // Killing a second replica loses the quorum.
                    let second = *random.pick(&cluster.live());
                    println!("kill {second}");
                    cluster.replica_mut(second).kill();
                    cluster.replica_mut(second).start();
                } else {
                    recorder.wait_for_more(50);
                }
                cluster.replica_mut(victim).start();
            }
            cluster.wait_ready();
        });
    });
}

/// A leader that is paused through an election still has pending requests, which it must not serve from stale state.
#[test]
fn long_pauses_preserve_linearizability() {
    with_seeds(|random| {
        HistoryRecorder::during(&mut Cluster::start(), random, Keys::Dated, |cluster, random, recorder| {
            for _ in 0..4 {
                recorder.wait_for_more(60);
                let paused = cluster.leader();
                println!("pause leader {paused}");
                cluster.replica(paused).pause();
                let others = cluster.others(paused);
                let next = cluster.leader_among(&others);
                recorder.wait_for_more(60);
                if random.percent(50) {
                    // Resume the old leader while the others are paused.
                    println!("pause {others:?}, resume {paused}");
                    others.iter().for_each(|id| cluster.replica(*id).pause());
                    cluster.replica(paused).resume();
                    cluster.replica(paused).wait_no_quorum();
                    others.iter().for_each(|id| cluster.replica(*id).resume());
                } else {
                    println!("resume {paused} while {next} is the leader");
                    cluster.replica(paused).resume();
                }
            }
        });
    });
}

#[test]
fn file_survives_death_of_receiving_replica() {
    with_seeds(|random: &mut Random| {
        let mut cluster = Cluster::start();
        cluster.create("shop");
        for round in 0..3 {
            let origin = *random.pick(&cluster.ids());
            let noise = Noise::new(random.word(), 2_000_000);
            let path = format!("/v1/db/shop/media/film-{round}.mp4");
            cluster.replica(origin).put(&path, &noise.clone().bytes()).expect(201);
            println!("kill {origin}, which received the upload");
            cluster.replica_mut(origin).kill();
            for id in cluster.live() {
                let replica = cluster.replica(id);
                wait_until(&format!("replica {id} serves the file"), || {
                    replica.get(&format!("{path}?level=linearizable&timeout=2s")).status == 200
                });
                assert!(
                    replica.get(&path).expect(200).body == noise.clone().bytes(),
                    "replica {id} served wrong content"
                );
                replica.wait_for_blob(&noise.clone().digest());
            }
            cluster.replica_mut(origin).start_ready();
        }
        cluster.assert_same_everywhere();
    });
}

#[test]
fn unresponsive_peer_does_not_exhaust_leader_memory() {
    const WRITE: usize = 1_000_000;
    const WRITES: u64 = 100;
    /// The per-peer limits on queued and in-flight bytes plus some slack, but less than the total written.
    const GROWTH_MAX: u64 = 190 << 20;
    let mut cluster = Cluster::start();
    cluster.create("shop");
    let leader = cluster.leader();
    cluster.replica(leader).run("shop", "CREATE TABLE t(id INTEGER PRIMARY KEY, filling TEXT)");
    cluster.replica(leader).run("shop", "INSERT INTO t VALUES(1, '')");
    let write = |cluster: &Cluster| {
        // Update a single row, so that only the log grows.
        let body = json!({"sql": "UPDATE t SET filling = ?", "args": ["x".repeat(WRITE)]}).to_string();
        let url = cluster.replica(leader).url("/v1/db/shop/query?timeout=30s");
        std::thread::scope(|scope| {
            for _ in 0..4 {
                scope.spawn(|| {
                    for _ in 0..WRITES / 4 {
                        Http::new().send("POST", &url, &[], body.as_bytes()).expect(200);
                    }
                });
            }
        });
    };
    // The first round fills the leader's log cache.
    write(&cluster);
    let pid = cluster.replica(leader).pid();
    reset_peak_memory(pid);
    let before = peak_memory(pid);
    let check = |what: &str| {
        let growth = peak_memory(pid).saturating_sub(before);
        println!("{what}: grew by {} MiB from {} MiB", growth >> 20, before >> 20);
        assert!(growth < GROWTH_MAX, "{what}: leader memory grew by {} MiB", growth >> 20);
    };
    let follower = cluster.follower();
    cluster.replica(follower).pause();
    write(&cluster);
    check("a peer is paused");
    cluster.replica_mut(follower).kill();
    write(&cluster);
    check("a peer is dead");
    cluster.replica_mut(follower).start_ready();
    assert_eq!(cluster.replica(follower).value("shop", "SELECT length(filling) FROM t"), WRITE);
    cluster.assert_same_everywhere();
    check("the peer is back");
}

/// Two replicas lose their disks. Although they are a majority, they must not bootstrap a new cluster without the third
/// one's data, regardless of start order.
#[test]
fn wiped_majority_does_not_form_new_cluster() {
    for survivor_first in [true, false] {
        let mut cluster = Cluster::start();
        cluster.create_with("shop", "t(n)");
        cluster.replica(1).run("shop", "INSERT INTO t VALUES(42)");
        for id in cluster.ids() {
            cluster.replica(id).value("shop", "SELECT n FROM t");
        }
        cluster.kill_all();
        [2, 3].iter().for_each(|id| {
            std::fs::remove_dir_all(&cluster.replica(*id).data_dir).expect("failed to delete data directory")
        });
        let order = if survivor_first { [1, 2, 3] } else { [2, 3, 1] };
        order.into_iter().for_each(|id| cluster.replica_mut(id).start());
        for id in [2, 3] {
            cluster.replica(id).wait_for_log("has no quorum to admit it");
            cluster.replica(id).get("/readyz").expect_error(Code::NotReady);
        }
        cluster.replica(1).wait_no_quorum();
        let write = json!({"sql": "INSERT INTO t VALUES(43)"});
        cluster.replica(1).post("/v1/db/shop/query?timeout=2s", &write).expect_error(Code::NoQuorum);
        let stale = cluster.replica(1).post("/v1/db/shop/query?level=stale", &json!({"sql": "SELECT n FROM t"}));
        assert_eq!(stale.expect(200).rows(), json!([[42]]));
    }
}

/// Replica 3 starts with another cluster's data directory, as if disks had been swapped.
#[test]
fn replica_with_foreign_data_stays_out_and_keeps_it() {
    let mut one = Cluster::start();
    let mut other = Cluster::start();
    for (cluster, n) in [(&one, 1), (&other, 2)] {
        cluster.create_with("shop", "t(n)");
        cluster.replica(1).sql("shop", "INSERT INTO t VALUES(?)", json!([n]));
        cluster.ids().into_iter().for_each(|id| assert_eq!(cluster.replica(id).value("shop", "SELECT n FROM t"), n));
    }
    // Swap the data directories of both clusters' replica 3.
    one.replica_mut(3).kill();
    other.kill_all();
    let mine = one.replica(3).data_dir.clone();
    let foreign = other.replica(3).data_dir.clone();
    let aside = mine.with_extension("aside");
    let exchange = || {
        std::fs::rename(&mine, &aside).expect("failed to rename directory");
        std::fs::rename(&foreign, &mine).expect("failed to rename directory");
        std::fs::rename(&aside, &foreign).expect("failed to rename directory");
    };
    exchange();
    one.replica_mut(3).start();
    one.replica(3).wait_no_quorum();
    // The other two replicas continue, and the replica with foreign data does not count toward their quorum.
    one.replica(1).run("shop", "INSERT INTO t VALUES(10)");
    one.replica_mut(2).kill();
    one.replica(1).wait_no_quorum();
    one.replica(3).wait_no_quorum();
    let stale = one.replica(3).post("/v1/db/shop/query?level=stale", &json!({"sql": "SELECT n FROM t"}));
    assert_eq!(stale.expect(200).rows(), json!([[2]]), "the foreign data must be untouched");
    one.replica_mut(3).kill();
    exchange();
    one.start_all();
    other.start_all();
    assert_eq!(one.replica(3).value("shop", "SELECT sum(n) FROM t"), 11);
    assert_eq!(other.replica(3).value("shop", "SELECT sum(n) FROM t"), 2);
    one.assert_same_everywhere();
    other.assert_same_everywhere();
}
