//! Copies of a data directory, next to the original or in its place.

use d3b_tests::load::WriteLoad;
use d3b_tests::operator::heal;
use d3b_tests::{Cluster, wait_until};

/// Restarts a replica, which must still be the same voter.
#[track_caller]
fn check_unharmed(cluster: &mut Cluster, id: u32) {
    cluster.replica_mut(id).kill();
    cluster.replica_mut(id).start_ready();
    assert_eq!(cluster.replica(id).cluster_info().replica, id);
    assert!(!heal(cluster).contains("d3bd rejoin"));
}

#[test]
fn clone_does_not_harm_its_original() {
    let mut cluster = Cluster::start();
    let load = WriteLoad::start(&cluster, 2);
    for original in cluster.ids() {
        let copy = cluster.directory().join(format!("copy-{original}"));
        cluster.replica(original).copy_disk(&copy);
        // The second original is down while its clone runs.
        if original == 2 {
            cluster.replica_mut(original).kill();
        }
        let id = cluster.prepare_join();
        let clone = cluster.replica_mut(id);
        clone.passes_id = false;
        clone.restore_disk(&copy);
        clone.start();
        wait_until("the clone responds", || clone.try_cluster_info().is_some());
        // This waits for longer than an election takes.
        clone.get("/v1/db?level=linearizable&timeout=3s").expect(503);
        load.wait_for_more(10);
        cluster.forget(id);
        check_unharmed(&mut cluster, original);
    }
    load.finish().verify_everywhere(&cluster);
}

/// Starts replica 2 on an old copy. Its newest data is in the directory `today`.
fn start_old_copy() -> Cluster {
    let mut cluster = Cluster::start();
    let [yesterday, today] = ["yesterday", "today"].map(|name| cluster.directory().join(name));
    cluster.create_with("shop", "t(n)");
    cluster.replica(2).copy_disk(&yesterday);
    cluster.replica_mut(2).stop();
    cluster.replica_mut(2).start_ready();
    cluster.replica(2).run("shop", "INSERT INTO t VALUES(1)");
    cluster.replica_mut(2).stop();
    cluster.replica(2).copy_disk(&today);
    cluster.replica_mut(2).restore_disk(&yesterday);
    cluster.replica_mut(2).start();
    cluster.replica(2).wait_for_state("evicted");
    cluster
}

#[test]
fn newest_copy_works_after_an_old_one_was_started() {
    let mut cluster = start_old_copy();
    let today = cluster.directory().join("today");
    cluster.replica_mut(2).restore_disk(&today);
    check_unharmed(&mut cluster, 2);
    // It counts toward the quorum.
    cluster.replica_mut(1).stop();
    cluster.leader();
    cluster.replica(2).run("shop", "INSERT INTO t VALUES(2)");
}

#[test]
fn rejoin_decides_between_copies() {
    let mut cluster = start_old_copy();
    // Without a quorum, this disk may be all that is left.
    cluster.replica_mut(1).stop();
    let refused = cluster.replica(2).subcommand(&["rejoin"]).output().unwrap();
    assert!(String::from_utf8_lossy(&refused.stderr).contains("nothing was changed"), "{refused:?}");

    let transcript = heal(&mut cluster);
    assert!(transcript.contains("host2$ sudo -u d3b d3bd rejoin"), "{transcript}");
    assert_eq!(cluster.replica(2).cluster_info().replica, 4);
    assert_eq!(cluster.replica(2).value("shop", "SELECT count(*) FROM t"), 1);
    let is_kept =
        |path: &std::path::PathBuf| path.to_string_lossy().contains("/removed-") && path.ends_with("log.sqlite3");
    assert!(cluster.replica(2).files().iter().any(is_kept));
}

#[test]
fn clone_at_the_address_of_a_lost_member_becomes_its_successor() {
    let mut cluster = Cluster::start();
    cluster.create_with("shop", "t AS SELECT 1 AS n");
    let copy = cluster.directory().join("copy");
    cluster.replica(3).copy_disk(&copy);
    let clone = cluster.replica_mut(2);
    clone.restore_disk(&copy);
    clone.passes_id = false;
    let replicas = clone.flags.iter().position(|flag| flag == "--replicas").unwrap();
    clone.flags.drain(replicas..replicas + 2);
    clone.start();
    wait_until("the clone responds", || clone.try_cluster_info().is_some());

    let transcript = heal(&mut cluster);
    assert!(transcript.contains("is a copy of replica 3") && !transcript.contains("host3$"), "{transcript}");
    assert_eq!([2, 3].map(|id| cluster.replica(id).cluster_info().replica), [4, 3]);
    assert_eq!(cluster.replica(2).value("shop", "SELECT n FROM t"), 1);
}
