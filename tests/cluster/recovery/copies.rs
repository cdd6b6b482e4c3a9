//! Copies of a data directory, next to the original or in its place.

use d3b_tests::load::WriteLoad;
use d3b_tests::operator::heal;
use d3b_tests::{Cluster, wait_until};

use super::health::{wait_for_problem, wait_for_problems};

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

#[test]
fn recovered_clone_does_not_hide_an_outage_of_its_original() {
    let mut cluster = Cluster::start();
    let copy = cluster.directory().join("copy");
    cluster.replica(2).copy_disk(&copy);
    let id = cluster.prepare_join();
    let clone = cluster.replica_mut(id);
    clone.passes_id = false;
    clone.restore_disk(&copy);
    let recovered = clone.subcommand(&["recover", "--yes"]).output().unwrap();
    assert!(recovered.status.success(), "{recovered:?}");
    clone.start_ready();
    wait_until("it claims an address", || cluster.replica(1).cluster_info().replaced_by.is_some());
    for id in [2, 3] {
        cluster.replica_mut(id).kill();
        let problems = wait_for_problems(&cluster, &[1, id], "does not respond");
        assert_eq!(problems[0]["next"][0], "sudo systemctl start d3bd", "{problems:?}");
    }
}

/// Starts a replica on a copy that is missing one start, and one row of table `t` in `shop`. Its newest data is in the directory `today`.
pub(crate) fn evict_by_old_copy(cluster: &mut Cluster, id: u32) {
    let [yesterday, today] = ["yesterday", "today"].map(|name| cluster.directory().join(name));
    let replica = cluster.replica_mut(id);
    replica.copy_disk(&yesterday);
    replica.stop();
    replica.start_ready();
    replica.run("shop", "INSERT INTO t VALUES(1)");
    replica.stop();
    replica.copy_disk(&today);
    replica.restore_disk(&yesterday);
    replica.start();
    replica.wait_for_state("evicted");
}

/// Starts a cluster whose replica 2 runs on such a copy.
fn start_old_copy() -> Cluster {
    let mut cluster = Cluster::start();
    cluster.create_with("shop", "t(n)");
    cluster.assert_same_everywhere();
    evict_by_old_copy(&mut cluster, 2);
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
    assert_eq!(cluster.replica(2).cluster_info().replica, 4, "{transcript}");
    assert_eq!(cluster.replica(2).value("shop", "SELECT count(*) FROM t"), 1);
    let is_kept =
        |path: &std::path::PathBuf| path.to_string_lossy().contains("/removed-") && path.ends_with("log.sqlite3");
    assert!(cluster.replica(2).files().iter().any(is_kept));
}

/// Otherwise `status` would advise giving up the new disk as well.
#[test]
fn successor_is_not_taken_for_the_evicted_replica_at_its_address() {
    let cluster = start_old_copy();
    let members = || [1, 3].into_iter().flat_map(|id| cluster.replica(id).cluster_info().replicas);
    wait_until("both know of the eviction", || members().filter(|member| member.evicted).count() == 2);
    wait_until("it may rejoin", || cluster.replica(2).subcommand(&["rejoin"]).output().unwrap().status.success());
    wait_until("the successor is reachable", || {
        members().filter(|member| member.id == 4).any(|successor| {
            assert!(!successor.evicted && !successor.disk_lost, "{successor:?}");
            successor.reachable
        })
    });
}

/// Its members may be outdated too, so only the operator can know that nothing better is left.
#[test]
fn old_copy_can_be_the_only_survivor() {
    let mut cluster = start_old_copy();
    [1, 3].into_iter().for_each(|id| cluster.replica_mut(id).lose_disk());
    [1, 3].into_iter().for_each(|id| cluster.replica_mut(id).start());
    [1, 3].into_iter().for_each(|id| cluster.replica(id).wait_for_state("forming"));
    let problem = wait_for_problem(&cluster, "is evicted");
    assert!(problem["hint"].as_str().unwrap().contains("if no other disk has survived"), "{problem}");
    let refused = cluster.replica(2).subcommand(&["rejoin"]).output().unwrap();
    assert!(String::from_utf8_lossy(&refused.stderr).contains("run d3bd recover"), "{refused:?}");
    cluster.replica_mut(2).stop();
    let recovered = cluster.replica(2).subcommand(&["recover", "--yes"]).output().unwrap();
    assert!(recovered.status.success(), "{recovered:?}");
    heal(&mut cluster);
    assert_eq!(cluster.replica(1).value("shop", "SELECT count(*) FROM t"), 0);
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
