//! Rolled-back disks: a replica is started on an old copy of its data directory.

use d3b_tests::process::copy_directory;
use d3b_tests::{Cluster, ClusterOptions, wait_until};
use rusqlite::{Connection, OpenFlags};
use serde_json::json;

/// Starts a cluster with an empty table `t`.
fn prepare() -> Cluster {
    let cluster = Cluster::start();
    cluster.create_with("shop", "t(n)");
    cluster
}

/// The replica starts recorded on this replica's disk.
fn starts_known_to(cluster: &Cluster, id: u32) -> Vec<u8> {
    let log = cluster.replica(id).data_dir.join("log.sqlite3");
    // The replica holds the file lock, so open the file without locking.
    let connection = Connection::open_with_flags_and_vfs(log, OpenFlags::SQLITE_OPEN_READ_ONLY, c"unix-none")
        .expect("failed to open log");
    connection
        .set_db_config(rusqlite::config::DbConfig::SQLITE_DBCONFIG_NO_CKPT_ON_CLOSE, true)
        .expect("failed to configure connection");
    connection.execute_batch("PRAGMA locking_mode=EXCLUSIVE").expect("failed to configure connection");
    connection
        .query_row("SELECT value FROM meta WHERE key = 'starts'", [], |row| row.get(0))
        .expect("no starts recorded")
}

/// Inserts five rows while replica 3 is down, so that only replicas 1 and 2 have them.
fn write_without_third(cluster: &mut Cluster) {
    cluster.replica_mut(3).kill();
    // Replica 3 may have been the leader.
    cluster.leader_among(&[1, 2]);
    for n in 0..5 {
        cluster.replica(1).sql("shop", "INSERT INTO t VALUES(?)", json!([n]));
    }
}

/// Restarts a replica on the old copy of its data directory.
fn start_on_copy(cluster: &mut Cluster, id: u32) {
    let yesterday = cluster.directory().join("yesterday");
    cluster.replica_mut(id).restore_disk(&yesterday);
    cluster.replica_mut(id).start();
}

/// Whether the replica has detected that its disk is stale.
fn is_evicted(cluster: &Cluster, id: u32) -> bool {
    cluster.replica(id).try_cluster_info().is_some_and(|info| info.state == "evicted")
}

#[track_caller]
fn wait_evicted(cluster: &Cluster) {
    wait_until("replica 2 is evicted", || {
        if cluster.replica(3).is_running() && cluster.replica(3).is_ready() {
            let rows = cluster.replica(3).value("shop", "SELECT count(*) FROM t");
            assert_eq!(rows, 5, "acknowledged rows were lost");
        }
        is_evicted(cluster, 2)
    });
    cluster.replica(2).wait_for_log("was rolled back");
}

#[test]
fn replica_on_stale_copy_never_votes() {
    let mut cluster = prepare();
    cluster.replica_mut(2).stop();
    copy_directory(&cluster.replica(2).data_dir, &cluster.directory().join("yesterday"));
    let before = starts_known_to(&cluster, 3);
    cluster.replica_mut(2).start_ready();
    wait_until("replica 3 has recorded the restart", || starts_known_to(&cluster, 3) != before);
    write_without_third(&mut cluster);
    // No running replica has the rows. The other two would form a quorum and could serve reads as if the rows never
    // existed.
    cluster.replica_mut(1).kill();
    start_on_copy(&mut cluster, 2);
    cluster.replica_mut(3).start();
    wait_evicted(&cluster);
    // The eviction survives a restart.
    cluster.replica_mut(2).kill();
    cluster.replica_mut(2).start();
    wait_evicted(&cluster);
    cluster.replica_mut(1).start();
    cluster.replica_mut(1).wait_ready();
    assert_eq!(cluster.replica(3).value("shop", "SELECT count(*) FROM t"), 5);
}

#[test]
fn copy_of_running_replica_is_detected_by_later_acknowledgements() {
    let mut cluster = prepare();
    cluster.replica(2).pause();
    copy_directory(&cluster.replica(2).data_dir, &cluster.directory().join("yesterday"));
    cluster.replica(2).resume();
    write_without_third(&mut cluster);
    let written = cluster.replica(2).databases()[0].slot;
    wait_until("replica 1 has learned replica 2's applied slot", || {
        let seen = cluster.replica(1).cluster_info();
        seen.replicas.iter().any(|replica| replica.id == 2 && replica.applied >= Some(written))
    });
    start_on_copy(&mut cluster, 2);
    wait_evicted(&cluster);
}

#[test]
fn copy_from_before_cluster_grew_is_evicted() {
    // A lone replica waits twice this long for peers, which leaves slack for a busy machine.
    let mut cluster = Cluster::with(ClusterOptions::replicas(1).flag("--election-timeout", "1s"));
    cluster.create_with("shop", "t(n)");
    cluster.replica_mut(1).stop();
    copy_directory(&cluster.replica(1).data_dir, &cluster.directory().join("yesterday"));
    cluster.replica_mut(1).start_ready();
    for _ in 0..2 {
        let id = cluster.join();
        cluster.wait_until_votes(id);
    }
    cluster.replica_mut(1).kill();
    cluster.leader_among(&[2, 3]);
    start_on_copy(&mut cluster, 1);
    wait_until("replica 1 is evicted", || {
        assert!(!cluster.replica(1).is_ready(), "the stale replica served as a single-replica cluster");
        is_evicted(&cluster, 1)
    });
    // If no peer reaches it at startup, it serves requests, but only until one does.
    [2, 3].into_iter().for_each(|id| cluster.replica(id).pause());
    start_on_copy(&mut cluster, 1);
    cluster.replica_mut(1).wait_ready();
    [2, 3].into_iter().for_each(|id| cluster.replica(id).resume());
    wait_until("replica 1 is evicted", || is_evicted(&cluster, 1));
}
