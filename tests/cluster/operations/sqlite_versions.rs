//! SQLite version upgrades. Builds with debug assertions can simulate a newer version in which `cosh()` returns one
//! more.
#![cfg(debug_assertions)]

use std::collections::BTreeMap;

use d3b::Code;
use d3b::api::Version;
use d3b_tests::workers::{WorkerControl, Workers};
use d3b_tests::{Cluster, ClusterOptions, Http, wait_for, wait_until};
use serde_json::{Value, json};

/// The value of `cosh(0)` in the two versions.
const OLD: u64 = 1;
const NEW: u64 = 2;

const INSERT: &str = "INSERT INTO t(v) VALUES(cosh(0)) RETURNING id, v";

/// Acknowledged rows, as a map from ID to value.
type Acknowledged = BTreeMap<u64, u64>;

fn pairs(rows: Value) -> Acknowledged {
    serde_json::from_value::<Vec<(u64, u64)>>(rows).unwrap().into_iter().collect()
}

fn set_up(replicas: u32) -> (Cluster, Acknowledged) {
    let cluster = Cluster::with(ClusterOptions::replicas(replicas));
    cluster.create_with("shop", "t(id INTEGER PRIMARY KEY, v INTEGER, zero DEFAULT 0, w AS (cosh(zero)))");
    for index in ["computed ON t(cosh(zero))", "partial ON t(v) WHERE cosh(zero) = 2", "generated ON t(w)"] {
        cluster.replica(1).run("shop", &format!("CREATE INDEX {index}"));
    }
    let mut acknowledged = Acknowledged::new();
    check(&cluster, &mut acknowledged, OLD);
    (cluster, acknowledged)
}

fn start(cluster: &mut Cluster, id: u32, version: u64) {
    cluster.replica_mut(id).set_environment("D3B_TEST_RELEASES_AHEAD", (version - OLD).to_string());
    cluster.replica_mut(id).start();
}

fn update(cluster: &mut Cluster, id: u32, version: u64) {
    cluster.replica_mut(id).stop();
    start(cluster, id, version);
    cluster.replica_mut(id).wait_ready();
}

/// Asserts that every replica computes results with the `active` version, has indexes that match it, and has all
/// acknowledged rows.
#[track_caller]
fn check(cluster: &Cluster, acknowledged: &mut Acknowledged, active: u64) {
    for replica in cluster.live().into_iter().map(|id| cluster.replica(id)) {
        let row = pairs(replica.try_sql("shop", INSERT, json!([])).expect(200).rows());
        assert!(row.values().eq([&active]), "{row:?}");
        acknowledged.extend(row);
        assert_eq!(pairs(replica.try_sql("shop", "SELECT id, v FROM t", json!([])).expect(200).rows()), *acknowledged);
        let count = |index: &str, condition: &str| {
            replica.value("shop", &format!("SELECT count(*) FROM t INDEXED BY {index} WHERE {condition}"))
        };
        assert_eq!(count("computed", &format!("cosh(zero) = {active}")), acknowledged.len());
        assert_eq!(count("generated", &format!("w = {active}")), acknowledged.len());
        assert_eq!(count("partial", "cosh(zero) = 2"), if active == NEW { acknowledged.len() } else { 0 });
    }
}

fn wait_until_relaying(cluster: &Cluster, expected: &[u32]) {
    wait_until("the expected replicas are relaying", || {
        let replicas = cluster.replica(1).cluster_info().replicas;
        replicas.iter().filter(|replica| replica.relays).map(|replica| &replica.id).eq(expected)
    });
}

#[test]
fn upgraded_replica_compacts_what_an_authoritative_one_has_checkpointed() {
    let (mut cluster, mut acknowledged) = set_up(3);
    update(&mut cluster, 3, NEW);
    wait_until_relaying(&cluster, &[3]);
    let compact = |timeout| cluster.replica(3).post(&format!("/v1/admin/compact?timeout={timeout}"), &json!({}));
    // This takes a second attempt only if a peer happens to checkpoint.
    let delayed = wait_for("a compaction is delayed", || {
        check(&cluster, &mut acknowledged, OLD);
        Some(compact("1s")).filter(|response| response.status != 200)
    });
    delayed.expect_error(Code::RequestTimeout);
    // An entry that is chosen between the two requests is not in the checkpoint, and delays the compaction again.
    let compacted = wait_for("a compaction follows a checkpoint", || {
        cluster.replica(1).post("/v1/admin/snapshot", &json!({})).expect(200);
        Some(compact("5s")).filter(|response| response.status == 200 || response.error().code != Code::RequestTimeout)
    });
    compacted.expect(200);
}

#[test]
fn rolling_upgrade_and_downgrade_under_load() {
    let (mut cluster, mut acknowledged) = set_up(3);
    cluster.create_with("same", "t(x)");
    for (before, after) in [(OLD, NEW), (NEW, OLD)] {
        update(&mut cluster, 1, after);
        wait_until_relaying(&cluster, &[1]);
        check(&cluster, &mut acknowledged, before);
        cluster.replica(1).run("same", "INSERT INTO t VALUES(1)");
        let own = cluster.replica(1).get("/version").json::<Version>().sqlite;
        let status = cluster.d3bctl().args(["cluster", "status", "-o", "table"]).output().unwrap();
        let remark = format!("replica 1 has SQLite {own} and relays its requests");
        assert!(String::from_utf8_lossy(&status.stdout).contains(&remark), "{status:?}");

        // The versions disagree on each of these writes until the switchover.
        cluster.replica_mut(2).stop();
        let writers = Workers::start([1, 3].map(|id| {
            let url = cluster.replica(id).url("/v1/db/shop/query");
            move |control: &WorkerControl| {
                let mut acknowledged = Acknowledged::new();
                let mut is_open = false;
                while is_open || !control.is_stopped() {
                    let key = format!("{after}-{id}-{}", acknowledged.len());
                    let response = Http::new().post_keyed(&url, &key, &json!({"sql": INSERT}));
                    // On a busy machine, a request may time out during the switchover.
                    is_open = response.status >= 500;
                    if !is_open {
                        acknowledged.extend(pairs(response.expect(200).rows()));
                        control.record_response();
                    }
                }
                acknowledged
            }
        }));
        writers.wait_for_more(10);
        start(&mut cluster, 2, after);
        cluster.replica_mut(2).wait_ready();
        assert_eq!(
            cluster.replica(2).cluster_info().sqlite,
            own,
            "the replica should be ready only once its version is active"
        );
        wait_until_relaying(&cluster, &[3]);
        writers.wait_for_more(10);
        acknowledged.extend(writers.finish().into_iter().flatten());
        check(&cluster, &mut acknowledged, after);

        update(&mut cluster, 3, after);
        wait_until_relaying(&cluster, &[]);
        check(&cluster, &mut acknowledged, after);
        cluster.assert_same_everywhere();
    }
    let same = cluster.replica(1).databases().into_iter().find(|database| database.name == "same").unwrap();
    assert!(!cluster.replica(1).output().contains(&same.id), "an identical database must not be copied");
}

#[test]
fn lone_downgrade_discards_divergent_results() {
    let (mut cluster, mut acknowledged) = set_up(3);
    for version in [NEW, OLD] {
        update(&mut cluster, 1, version);
        check(&cluster, &mut acknowledged, OLD);
    }
    wait_until_relaying(&cluster, &[]);
    cluster.assert_same_everywhere();
}

#[test]
fn single_replica_upgrades_and_downgrades() {
    let (mut cluster, mut acknowledged) = set_up(1);
    for version in [NEW, OLD] {
        update(&mut cluster, 1, version);
        check(&cluster, &mut acknowledged, version);
    }
}

#[test]
fn simultaneous_upgrade_keeps_results_of_last_serving_replica() {
    let (mut cluster, mut acknowledged) = set_up(3);
    // Only replica 2 executes the last writes with the old version. The other two will agree on a different result.
    update(&mut cluster, 1, NEW);
    cluster.replica_mut(3).stop();
    check(&cluster, &mut acknowledged, OLD);
    [1, 2].into_iter().for_each(|id| cluster.replica_mut(id).stop());
    [1, 3].into_iter().for_each(|id| start(&mut cluster, id, NEW));
    cluster.leader_among(&[1, 3]);
    assert!(!cluster.replica(1).is_ready() && !cluster.replica(3).is_ready());
    start(&mut cluster, 2, NEW);
    cluster.wait_ready();
    check(&cluster, &mut acknowledged, NEW);

    // A new member applies the old entries with the new version.
    let new = cluster.join();
    cluster.replica_mut(new).kill();
    start(&mut cluster, new, NEW);
    cluster.wait_until_votes(new);
    cluster.wait_ready();
    check(&cluster, &mut acknowledged, NEW);
    cluster.assert_same_everywhere();
}

#[test]
fn version_that_violates_a_unique_index_starts_and_rebuilds_the_others() {
    let (mut cluster, mut acknowledged) = set_up(1);
    cluster.replica(1).run("shop", "CREATE UNIQUE INDEX rare ON t(zero) WHERE cosh(zero) = 2");
    check(&cluster, &mut acknowledged, OLD);
    cluster.replica(1).run("shop", "DROP INDEX generated");
    cluster.replica(1).run("shop", "CREATE INDEX generated ON t(w)");
    update(&mut cluster, 1, NEW);
    cluster.replica(1).wait_for_log("UNIQUE constraint failed: t.zero");
    cluster.replica(1).run("shop", "DROP INDEX rare");
    check(&cluster, &mut acknowledged, NEW);
}
