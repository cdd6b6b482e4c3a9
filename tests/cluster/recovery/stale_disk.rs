//! Disks that go back in time: a replica is started on an old copy of its data directory.

use std::path::Path;
use std::process::Command;

use d3b_tests::{Cluster, ClusterOptions, wait_until};
use rusqlite::{Connection, OpenFlags};
use serde_json::json;

fn copy(from: &Path, to: &Path) {
    let copied = Command::new("cp").arg("-a").arg(from).arg(to).status().expect("cp");
    assert!(copied.success(), "{copied}");
}

/// A cluster with an empty table `t`.
fn prepare() -> Cluster {
    let cluster = Cluster::start();
    cluster.create_with("shop", "t(n)");
    cluster
}

/// The starts that a replica has noted on its disk.
fn starts_known_to(cluster: &Cluster, id: u32) -> Vec<u8> {
    let log = cluster.replica(id).data_dir.join("log.sqlite3");
    // The replica has locked the file, so this connection takes no locks.
    let connection =
        Connection::open_with_flags_and_vfs(log, OpenFlags::SQLITE_OPEN_READ_ONLY, c"unix-none").expect("the log");
    connection.set_db_config(rusqlite::config::DbConfig::SQLITE_DBCONFIG_NO_CKPT_ON_CLOSE, true).expect("a setting");
    connection.execute_batch("PRAGMA locking_mode=EXCLUSIVE").expect("a setting");
    connection.query_row("SELECT value FROM meta WHERE key = 'starts'", [], |row| row.get(0)).expect("noted starts")
}

/// Inserts five rows while replica 3 is down, so that replicas 1 and 2 have them.
fn write_without_third(cluster: &mut Cluster) {
    cluster.replica_mut(3).kill();
    // Replica 3 may have been the leader.
    cluster.leader_among(&[1, 2]);
    for n in 0..5 {
        cluster.replica(1).sql("shop", "INSERT INTO t VALUES(?)", json!([n]));
    }
}

/// Restarts a replica on the old copy of its directory.
fn start_on_copy(cluster: &mut Cluster, id: u32) {
    let data = cluster.replica(id).data_dir.clone();
    let yesterday = cluster.directory().join("yesterday");
    cluster.replica_mut(id).kill();
    std::fs::remove_dir_all(&data).expect("the data directory");
    copy(&yesterday, &data);
    cluster.replica_mut(id).start();
}

/// Whether a replica knows that its disk is an old copy.
fn is_evicted(cluster: &Cluster, id: u32) -> bool {
    cluster.replica(id).try_cluster_info().is_some_and(|info| info.state == "evicted")
}

#[track_caller]
fn wait_recognised(cluster: &Cluster) {
    wait_until("replica 2 says that its disk is an old copy", || {
        if cluster.replica(3).is_running() && cluster.replica(3).is_ready() {
            let rows = cluster.replica(3).value("shop", "SELECT count(*) FROM t");
            assert_eq!(rows, 5, "acknowledged rows are gone");
        }
        is_evicted(cluster, 2)
    });
    assert!(cluster.replica(2).said().contains("went back in time"));
}

#[test]
fn a_replica_on_an_old_copy_of_its_directory_never_votes() {
    let mut cluster = prepare();
    cluster.replica_mut(2).stop();
    copy(&cluster.replica(2).data_dir, &cluster.directory().join("yesterday"));
    let before = starts_known_to(&cluster, 3);
    cluster.replica_mut(2).start_ready();
    wait_until("replica 3 has noted that start", || starts_known_to(&cluster, 3) != before);
    write_without_third(&mut cluster);
    // No replica with the rows is left. The other two are a quorum, and could answer as if the rows had never existed.
    cluster.replica_mut(1).kill();
    start_on_copy(&mut cluster, 2);
    cluster.replica_mut(3).start();
    wait_recognised(&cluster);
    // A restart does not change that.
    cluster.replica_mut(2).kill();
    cluster.replica_mut(2).start();
    wait_recognised(&cluster);
    cluster.replica_mut(1).start();
    cluster.replica_mut(1).wait_ready();
    assert_eq!(cluster.replica(3).value("shop", "SELECT count(*) FROM t"), 5);
}

#[test]
fn a_copy_of_a_running_replica_is_recognised_by_its_later_acknowledgements() {
    let mut cluster = prepare();
    cluster.replica(2).pause();
    copy(&cluster.replica(2).data_dir, &cluster.directory().join("yesterday"));
    cluster.replica(2).resume();
    write_without_third(&mut cluster);
    let written = cluster.replica(2).databases()[0].slot;
    wait_until("replica 1 knows how much replica 2 has applied", || {
        let seen = cluster.replica(1).cluster_info();
        seen.replicas.iter().any(|replica| replica.id == 2 && replica.applied >= Some(written))
    });
    start_on_copy(&mut cluster, 2);
    wait_recognised(&cluster);
}

#[test]
fn a_copy_from_before_the_others_joined_never_answers() {
    // A lone replica waits for others for twice this time, and the machine may be busy.
    let mut cluster = Cluster::with(ClusterOptions::replicas(1).flag("--election-timeout", "1s"));
    cluster.create_with("shop", "t(n)");
    cluster.replica_mut(1).stop();
    copy(&cluster.replica(1).data_dir, &cluster.directory().join("yesterday"));
    cluster.replica_mut(1).start_ready();
    for _ in 0..2 {
        let id = cluster.join();
        cluster.wait_until_votes(id, 1);
    }
    cluster.replica_mut(1).kill();
    cluster.leader_among(&[2, 3]);
    start_on_copy(&mut cluster, 1);
    wait_until("replica 1 says that its disk is an old copy", || {
        assert!(!cluster.replica(1).is_ready(), "it answers as if there were no others");
        is_evicted(&cluster, 1)
    });
    // Without others that reach it at its start it answers, but not for ever.
    [2, 3].into_iter().for_each(|id| cluster.replica(id).pause());
    start_on_copy(&mut cluster, 1);
    cluster.replica_mut(1).wait_ready();
    [2, 3].into_iter().for_each(|id| cluster.replica(id).resume());
    wait_until("replica 1 says that its disk is an old copy", || is_evicted(&cluster, 1));
}
