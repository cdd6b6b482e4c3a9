//! A cluster that has grown from a replica without `--join`, which then loses its disk.

use std::os::unix::fs::PermissionsExt as _;

use d3b_tests::operator::heal;
use d3b_tests::{Cluster, ClusterOptions, wait_until};

/// Prepares a plain `d3bd`, which waits two seconds before its first vote.
fn plain() -> Cluster {
    let mut cluster = Cluster::prepare(ClusterOptions::replicas(1).flag("--election-timeout", "1s"));
    cluster.replica_mut(1).passes_id = false;
    assert_eq!(cluster.replica_mut(1).flags.drain(..2).next().unwrap(), "--replicas");
    cluster
}

fn grow(mut cluster: Cluster) -> Cluster {
    cluster.start_all();
    cluster.create_with("shop", "t AS SELECT 1 AS n");
    for _ in 0..2 {
        let id = cluster.join();
        cluster.wait_until_votes(id);
    }
    cluster
}

#[test]
fn emptied_first_replica_joins_its_cluster() {
    let mut cluster = grow(plain());
    let status = cluster.d3bctl().arg("status").output().unwrap();
    assert!(String::from_utf8_lossy(&status.stderr).contains("warning: replica 1 has no peer.join"), "{status:?}");

    cluster.replica_mut(1).lose_disk();
    cluster.replica_mut(1).start_ready();
    assert_eq!(cluster.replica(1).value("shop", "SELECT n FROM t"), 1);
    assert!(!heal(&mut cluster).contains("d3bd rejoin"));
}

/// Empties the first replica, and lets it form a cluster with a database while the others are paused.
fn form_second_cluster(cluster: &mut Cluster) {
    [2, 3].into_iter().for_each(|id| cluster.replica(id).pause());
    cluster.replica_mut(1).lose_disk();
    cluster.replica_mut(1).start_ready();
    cluster.replica(1).put("/v1/db/stray/file", b"").expect(201);
    [2, 3].into_iter().for_each(|id| cluster.replica(id).resume());
}

#[test]
fn used_second_cluster_stops_and_keeps_its_data() {
    let mut cluster = grow(plain());
    form_second_cluster(&mut cluster);
    let stray = cluster.replica(1).output().len();
    cluster.replica(1).wait_for_state("evicted");
    cluster.replica(1).put("/v1/db/later/file", b"").expect(503);
    cluster.replica_mut(1).stop();
    cluster.replica_mut(1).start();
    cluster.replica(1).wait_for_state("evicted");
    assert!(!cluster.replica(1).output()[stray..].contains("moved"), "only the operator may give up its data");

    // A cluster without a quorum may be a relic, so it stops nobody.
    cluster.replica(2).pause();
    cluster.replica_mut(1).wait_ready();
    cluster.replica(1).get("/v1/db/stray").expect(200);
    cluster.replica(2).resume();

    assert!(heal(&mut cluster).contains("host1$ sudo -u d3b d3bd rejoin"));
    assert_eq!(cluster.replica(1).value("shop", "SELECT n FROM t"), 1);
    assert!(cluster.replica(1).files().iter().any(|path| path.to_string_lossy().contains("/removed-")));
}

#[test]
fn status_restores_the_quorum_that_displaces_a_second_cluster() {
    let mut cluster = grow(plain());
    cluster.kill_all();
    cluster.replica_mut(1).lose_disk();
    cluster.replica_mut(1).start_ready();
    cluster.replica(1).put("/v1/db/stray/file", b"").expect(201);
    cluster.replica_mut(2).start();
    heal(&mut cluster);
    assert_eq!(cluster.replica(1).value("shop", "SELECT n FROM t"), 1);
}

#[test]
fn stranger_cannot_stop_a_replica() {
    let key = |cluster: &Cluster, secret: &str| {
        let path = cluster.directory().join(secret);
        std::fs::write(&path, secret.repeat(10)).unwrap();
        std::fs::set_permissions(&path, std::fs::Permissions::from_mode(0o600)).unwrap();
        path.display().to_string()
    };
    let mut cluster = grow(plain());
    let theirs = key(&cluster, "theirs");
    let ours = key(&cluster, "ours");
    cluster.kill_all();
    for id in cluster.ids() {
        cluster.replica_mut(id).flags.extend(["--cluster-key-file".to_owned(), theirs.clone()]);
    }
    cluster.start_all();
    cluster.replica_mut(1).change_flag("--cluster-key-file", &ours);
    form_second_cluster(&mut cluster);
    wait_until("the other cluster is rejected", || {
        let members = cluster.replica(2).cluster_info().replicas;
        members.iter().any(|member| member.link.is_some())
    });
    // A restart gives them another two seconds.
    cluster.replica_mut(1).stop();
    cluster.replica_mut(1).start_ready();
    cluster.replica(1).run("stray", "CREATE TABLE t(x)");
    assert_eq!(cluster.replica(1).cluster_info().claimed_by, None);
}

#[test]
fn rejoin_in_an_empty_directory_keeps_it_from_forming_a_cluster() {
    let mut cluster = grow(plain());
    cluster.replica_mut(1).lose_disk();
    let rejoin = || cluster.replica(1).subcommand(&["rejoin", cluster.replica(2).peer()]).output().unwrap();
    let _ = std::fs::remove_dir(&cluster.replica(1).data_dir);
    assert!(String::from_utf8_lossy(&rejoin().stderr).contains("first run sudo install -d"));
    std::fs::create_dir(&cluster.replica(1).data_dir).unwrap();
    wait_until("the others have a quorum", || rejoin().status.success());
    [2, 3].into_iter().for_each(|id| cluster.replica_mut(id).stop());
    cluster.replica_mut(1).start();
    cluster.replica(1).wait_for_state("forming");
    cluster.replica(1).put("/v1/db/stray/file", b"").expect(503);
    heal(&mut cluster);
    assert_eq!(cluster.replica(1).value("shop", "SELECT n FROM t"), 1);
    assert!(!cluster.replica(1).files().iter().any(|path| path.to_string_lossy().contains("/removed-")));
}
