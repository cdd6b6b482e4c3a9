//! A replica that has fallen behind the log fetches only the databases that it does not have.

use std::fs;
use std::os::unix::fs::MetadataExt as _;

use d3b_tests::wait::wait_until;
use d3b_tests::{Cluster, ClusterOptions};
use serde_json::json;

#[test]
fn keeps_unchanged_databases_unless_corrupt_or_rebuilt() {
    let mut cluster = Cluster::with(ClusterOptions::replicas(3).flag("--scrub-bytes-per-second", "0"));
    let names = ["busy", "corrupt", "idle"];
    for db in names {
        cluster.create_with(db, "t(x)");
        cluster.replica(1).run(db, "INSERT INTO t VALUES(1)");
    }
    let away = cluster.follower();
    for db in names {
        assert_eq!(cluster.replica(away).value(db, "SELECT count(*) FROM t"), 1);
    }
    let databases = cluster.replica(away).databases();
    let files: Vec<_> = databases.iter().map(|info| cluster.replica(away).database_file(&info.id)).collect();
    cluster.replica(away).post("/v1/admin/snapshot", &json!({})).expect(200);
    cluster.replica_mut(away).kill();
    // The links keep the inodes from being reused.
    let links = names.map(|db| cluster.directory().join(db));
    files.iter().zip(&links).for_each(|(file, link)| fs::hard_link(file, link).expect("failed to link"));
    let is_kept = |at: usize| {
        let inode = |path| fs::metadata(path).expect("the file is missing").ino();
        inode(&files[at]) == inode(&links[at])
    };
    // This page belongs to the empty media table, which is never in the WAL.
    let mut bytes = fs::read(&files[1]).expect("failed to read");
    bytes[4 * 4_096 + 2_000] ^= 1;
    fs::write(&files[1], bytes).expect("failed to write");

    let others = cluster.ids_except(away);
    let leader = cluster.leader_among(&others);
    (0..5).for_each(|_| drop(cluster.replica(leader).run("busy", "INSERT INTO t VALUES(2)")));
    for id in others {
        let replica = cluster.replica(id);
        assert_eq!(replica.value("busy", "SELECT count(*) FROM t"), 6);
        replica.post("/v1/admin/snapshot", &json!({})).expect(200);
        replica.post("/v1/admin/compact", &json!({})).expect(200);
    }
    cluster.replica_mut(away).start();
    cluster.replica(away).wait_for_log("installed a snapshot");
    cluster.replica_mut(away).wait_ready();
    assert_eq!([0, 1, 2].map(is_kept), [false, false, true]);
    cluster.replica(away).run("idle", "INSERT INTO t VALUES(2)");
    assert_eq!(cluster.replica(away).value("idle", "SELECT count(*) FROM t"), 2);
    cluster.assert_same_everywhere();

    fs::remove_file(&links[0]).and_then(|()| fs::hard_link(&files[0], &links[0])).expect("failed to link");
    cluster.replica(away).post("/v1/admin/rebuild?force=true", &json!({})).expect(202);
    wait_until("the replica is rebuilt", || cluster.replica(away).output().matches("installed a snapshot").count() > 1);
    assert!(!is_kept(0), "a rebuild replaces unchanged databases too");
}
