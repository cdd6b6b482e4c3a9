//! Updates of SQLite. Only builds with assertions can claim the next release, in which `cosh()` gives one more.
#![cfg(debug_assertions)]

use std::collections::BTreeMap;

use d3b::api::Version;
use d3b_tests::workers::{WorkerControl, Workers};
use d3b_tests::{Cluster, ClusterOptions, Http, wait_until};
use serde_json::{Value, json};

/// What `cosh(0)` is in the two releases.
const OLD: u64 = 1;
const NEW: u64 = 2;

const INSERT: &str = "INSERT INTO t(v) VALUES(cosh(0)) RETURNING id, v";

/// The rows that clients were told: values by ids.
type Told = BTreeMap<u64, u64>;

fn pairs(rows: Value) -> Told {
    serde_json::from_value::<Vec<(u64, u64)>>(rows).unwrap().into_iter().collect()
}

fn begin(replicas: u32) -> (Cluster, Told) {
    let cluster = Cluster::with(ClusterOptions::replicas(replicas));
    cluster.create_with("shop", "t(id INTEGER PRIMARY KEY, v INTEGER, zero DEFAULT 0, w AS (cosh(zero)))");
    for index in ["computed ON t(cosh(zero))", "partial ON t(v) WHERE cosh(zero) = 2", "generated ON t(w)"] {
        cluster.replica(1).run("shop", &format!("CREATE INDEX {index}"));
    }
    let mut told = Told::new();
    check(&cluster, &mut told, OLD);
    (cluster, told)
}

fn start(cluster: &mut Cluster, id: u32, release: u64) {
    cluster.replica_mut(id).set_environment("D3B_TEST_RELEASES_AHEAD", (release - OLD).to_string());
    cluster.replica_mut(id).start();
}

fn update(cluster: &mut Cluster, id: u32, release: u64) {
    cluster.replica_mut(id).stop();
    start(cluster, id, release);
    cluster.replica_mut(id).wait_ready();
}

/// Every replica answers as the release does that counts, with indexes that fit it, and shows all that clients were told.
#[track_caller]
fn check(cluster: &Cluster, told: &mut Told, counts: u64) {
    for replica in cluster.live().into_iter().map(|id| cluster.replica(id)) {
        let row = pairs(replica.try_sql("shop", INSERT, json!([])).expect(200).rows());
        assert!(row.values().eq([&counts]), "{row:?}");
        told.extend(row);
        assert_eq!(pairs(replica.try_sql("shop", "SELECT id, v FROM t", json!([])).expect(200).rows()), *told);
        let count = |index: &str, condition: &str| {
            replica.value("shop", &format!("SELECT count(*) FROM t INDEXED BY {index} WHERE {condition}"))
        };
        assert_eq!(count("computed", &format!("cosh(zero) = {counts}")), told.len());
        assert_eq!(count("generated", &format!("w = {counts}")), told.len());
        assert_eq!(count("partial", "cosh(zero) = 2"), if counts == NEW { told.len() } else { 0 });
    }
}

fn wait_until_relaying(cluster: &Cluster, expected: &[u32]) {
    wait_until("the right replicas relay their requests", || {
        let replicas = cluster.replica(1).cluster_info().replicas;
        replicas.iter().filter(|replica| replica.relays).map(|replica| &replica.id).eq(expected)
    });
}

#[test]
fn replicas_are_updated_one_by_one_under_load_and_go_back() {
    let (mut cluster, mut told) = begin(3);
    cluster.create_with("same", "t(x)");
    for (before, after) in [(OLD, NEW), (NEW, OLD)] {
        update(&mut cluster, 1, after);
        wait_until_relaying(&cluster, &[1]);
        check(&cluster, &mut told, before);
        cluster.replica(1).run("same", "INSERT INTO t VALUES(1)");
        let own = cluster.replica(1).get("/version").json::<Version>().sqlite;
        let status = cluster.d3bctl().args(["cluster", "status", "-o", "table"]).output().unwrap();
        let remark = format!("replica 1 has SQLite {own} and relays its requests");
        assert!(String::from_utf8_lossy(&status.stdout).contains(&remark), "{status:?}");

        // The releases disagree about every one of these writes, up to the moment when the other one takes over.
        cluster.replica_mut(2).stop();
        let writers = Workers::start([1, 3].map(|id| {
            let url = cluster.replica(id).url("/v1/db/shop/query");
            move |control: &WorkerControl| {
                let mut told = Told::new();
                let mut is_open = false;
                while is_open || !control.is_stopped() {
                    let key = format!("{after}-{id}-{}", told.len());
                    let answer = Http::new().post_keyed(&url, &key, &json!({"sql": INSERT}));
                    // On a busy machine, a request may be slower than the pause.
                    is_open = answer.status >= 500;
                    if !is_open {
                        told.extend(pairs(answer.expect(200).rows()));
                        control.answered();
                    }
                }
                told
            }
        }));
        writers.wait_for_more(10);
        start(&mut cluster, 2, after);
        cluster.replica_mut(2).wait_ready();
        assert_eq!(cluster.replica(2).cluster_info().sqlite, own, "it is ready when its release counts");
        wait_until_relaying(&cluster, &[3]);
        writers.wait_for_more(10);
        told.extend(writers.finish().into_iter().flatten());
        check(&cluster, &mut told, after);

        update(&mut cluster, 3, after);
        wait_until_relaying(&cluster, &[]);
        check(&cluster, &mut told, after);
        cluster.assert_same_everywhere();
    }
    let same = cluster.replica(1).databases().into_iter().find(|database| database.name == "same").unwrap();
    assert!(!cluster.replica(1).said().contains(&same.id), "a database that does not differ is not copied");
}

#[test]
fn a_replica_that_goes_back_alone_drops_what_it_has_computed() {
    let (mut cluster, mut told) = begin(3);
    for release in [NEW, OLD] {
        update(&mut cluster, 1, release);
        check(&cluster, &mut told, OLD);
    }
    wait_until_relaying(&cluster, &[]);
    cluster.assert_same_everywhere();
}

#[test]
fn a_cluster_of_one_is_updated_and_goes_back() {
    let (mut cluster, mut told) = begin(1);
    for release in [NEW, OLD] {
        update(&mut cluster, 1, release);
        check(&cluster, &mut told, release);
    }
}

#[test]
fn after_an_update_of_all_at_once_the_replica_counts_that_has_answered_last() {
    let (mut cluster, mut told) = begin(3);
    // Only replica 2 executes the last writes with the old release. The two others will agree on something else.
    update(&mut cluster, 1, NEW);
    cluster.replica_mut(3).stop();
    check(&cluster, &mut told, OLD);
    [1, 2].into_iter().for_each(|id| cluster.replica_mut(id).stop());
    [1, 3].into_iter().for_each(|id| start(&mut cluster, id, NEW));
    cluster.leader_among(&[1, 3]);
    assert!(!cluster.replica(1).is_ready() && !cluster.replica(3).is_ready());
    start(&mut cluster, 2, NEW);
    cluster.wait_ready();
    check(&cluster, &mut told, NEW);

    // A new member applies the old entries with the new release.
    let new = cluster.join();
    cluster.replica_mut(new).kill();
    start(&mut cluster, new, NEW);
    cluster.wait_until_votes(new, 1);
    cluster.wait_ready();
    check(&cluster, &mut told, NEW);
    cluster.assert_same_everywhere();
}

#[test]
fn a_release_that_would_violate_a_unique_index_does_not_start() {
    let (mut cluster, mut told) = begin(1);
    cluster.replica(1).run("shop", "CREATE UNIQUE INDEX rare ON t(zero) WHERE cosh(zero) = 2");
    check(&cluster, &mut told, OLD);
    cluster.replica_mut(1).stop();
    start(&mut cluster, 1, NEW);
    assert!(!cluster.replica_mut(1).wait_for_end().success());
    assert!(cluster.replica(1).said().contains("UNIQUE constraint failed: t.zero"), "{}", cluster.replica(1).said());
    start(&mut cluster, 1, OLD);
    cluster.wait_ready();
    check(&cluster, &mut told, OLD);
}
