//! Files that only the lost replicas had.

use d3b_tests::faults::needs::{self, are_met};
use d3b_tests::faults::preload::{CallFault, FaultRule, Faults, SystemCall};
use d3b_tests::operator::heal;
use d3b_tests::sample::{Noise, database_bytes};
use d3b_tests::{Cluster, ClusterOptions, wait_until};
use serde_json::json;

/// Starts a cluster in which replica 3 has the entries of an upload and of a media file, but neither file.
fn with_unfetched_files() -> Option<(Cluster, Faults)> {
    let mut cluster = are_met(&[needs::PRELOAD]).then(|| Cluster::prepare(ClusterOptions::default()))?;
    let faults = Faults::of(cluster.replica_mut(3));
    cluster.start_all();
    cluster.create_with("shop", "t AS SELECT 1 AS n");
    let kept = Noise::new(1, 1 << 20);
    cluster.replica(3).put("/v1/db/shop/media/kept.jpg", &kept.bytes()).expect(201);
    faults.set(FaultRule {
        call: SystemCall::Write,
        path: "/blobs/",
        skip: 0,
        count: 0,
        fault: CallFault::Fail(libc::EIO),
    });
    cluster.replica(1).put("/v1/db/shop/media/lost.jpg", &Noise::new(3, 1 << 20).bytes()).expect(201);
    cluster
        .replica(1)
        .put("/v1/db/fresh/file", &database_bytes("CREATE TABLE t AS SELECT randomblob(1000000)"))
        .expect(201);
    let slot = cluster.replica(1).try_sql("shop", "INSERT INTO t VALUES(2)", json!([])).expect(200).slot();
    wait_until("replica 3 has the entries", || cluster.replica(3).cluster_info().commit >= slot);
    Some((cluster, faults))
}

#[track_caller]
fn check_rest_is_intact(cluster: &Cluster) {
    for replica in cluster.ids().into_iter().map(|id| cluster.replica(id)) {
        assert_eq!(replica.value("shop", "SELECT sum(n) FROM t"), 3);
        assert_eq!(replica.get("/v1/db/shop/media/kept.jpg").expect(200).body, Noise::new(1, 1 << 20).bytes());
        replica.get("/v1/db/shop/media/lost.jpg").expect(404);
    }
    cluster.replica(1).delete("/v1/db/fresh").expect(200);
    assert!(cluster.d3bctl().args(["backup", "after.d3b"]).output().unwrap().status.success());
}

#[test]
fn recover_lists_lost_files_and_ends_healthy() {
    let Some((mut cluster, faults)) = with_unfetched_files() else { return };
    [1, 2].into_iter().for_each(|id| cluster.replica_mut(id).lose_disk());
    cluster.replica_mut(3).stop();
    faults.clear();
    // Without a confirmation, it only lists them.
    for _ in 0..2 {
        let listed = cluster.replica(3).subcommand(&["recover"]).output().unwrap();
        let text = String::from_utf8_lossy(&listed.stdout);
        assert_eq!(listed.status.code(), Some(2), "{listed:?}");
        assert!(text.contains("database shop: media file \"lost.jpg\"") && text.contains("database fresh: "), "{text}");
        assert!(!text.contains("kept.jpg"), "{text}");
    }
    assert!(heal(&mut cluster).contains("host3$ sudo -u d3b d3bd recover"));
    assert_eq!(cluster.replica(1).run("fresh", "SELECT name FROM sqlite_schema WHERE name = 't'"), json!([]));
    cluster.assert_same_everywhere();
    check_rest_is_intact(&cluster);
}

/// The quorum survives here, but all copies of the files are deleted.
#[test]
fn status_leads_past_files_that_every_replica_has_lost() {
    let Some((mut cluster, faults)) = with_unfetched_files() else { return };
    cluster.kill_all();
    faults.clear();
    let lost = Noise::new(3, 1 << 20).digest();
    for id in [1, 2] {
        std::fs::remove_file(cluster.replica(id).blob(&lost)).unwrap();
    }
    cluster.start_all();
    wait_until("the file is reported", || !cluster.replica(3).cluster_info().lost_media.is_empty());
    assert!(heal(&mut cluster).contains(" media delete shop lost.jpg"));
    check_rest_is_intact(&cluster);
}
