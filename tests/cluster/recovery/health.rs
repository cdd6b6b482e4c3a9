//! `d3bctl status` and `d3bctl cluster verify` succeed only for a healthy cluster, and otherwise lead to one.

use std::process::Output;

use d3b_tests::load::WriteLoad;
use d3b_tests::operator::heal;
use d3b_tests::{Cluster, ClusterOptions};
use serde_json::Value;

use crate::security::access::AuthCluster;

fn verify(cluster: &Cluster) -> Output {
    cluster.d3bctl_at(&[1]).args(["-o", "json", "cluster", "verify"]).output().unwrap()
}

#[test]
fn verify_compares_everything_after_a_rolling_restart() {
    let mut cluster = Cluster::start();
    (0..20).for_each(|number| cluster.create(&format!("idle-{number}")));
    let load = WriteLoad::start(&cluster, 2);
    for id in cluster.ids() {
        cluster.replica_mut(id).stop();
        cluster.replica_mut(id).start_ready();
    }
    heal(&mut cluster);
    let verified = verify(&cluster);
    assert!(verified.status.success(), "{verified:?}");
    let replicas: Vec<Value> = serde_json::from_slice(&verified.stdout).unwrap();
    assert_eq!(replicas.iter().map(|replica| &replica["compared"]).collect::<Vec<_>>(), [22; 3], "{replicas:?}");
    load.finish();

    // Replica 1 is ready, but the cluster would not survive another failure.
    cluster.replica_mut(3).stop();
    assert!(!verify(&cluster).status.success());
    let status = cluster.d3bctl_at(&[1]).arg("status").output().unwrap();
    let printed = String::from_utf8_lossy(&status.stderr);
    assert!(!status.status.success() && printed.contains("replica 3") && printed.contains("start d3bd"), "{status:?}");
}

#[test]
fn operator_recovers_from_the_loss_of_two_disks() {
    let mut cluster = Cluster::start();
    cluster.create_with("shop", "t AS SELECT 1 AS n");
    cluster.assert_same_everywhere();
    [1, 3].into_iter().for_each(|id| cluster.replica_mut(id).lose_disk());
    [1, 3].into_iter().for_each(|id| cluster.replica_mut(id).start());
    // The survivor knows enough. Empty replicas have no accounts, so a remote client cannot ask them.
    d3b_tests::wait_until("the survivor reports the lost disks", || {
        cluster.replica(2).cluster_info().replicas.iter().filter(|member| member.disk_lost).count() == 2
    });
    let transcript = heal(&mut cluster);
    println!("{transcript}");
    assert!(transcript.contains("2 of 3 voters have lost their disks"), "{transcript}");
    assert!(verify(&cluster).status.success());
    cluster.replica_mut(2).stop();
    cluster.wait_ready();
    assert_eq!(cluster.replica(1).value("shop", "SELECT n FROM t"), 1);
}

#[test]
fn operator_may_continue_with_fewer_voters_after_a_recovery() {
    let mut cluster = Cluster::start();
    cluster.kill_all();
    assert!(cluster.replica(2).subcommand(&["recover", "--yes"]).output().unwrap().status.success());
    cluster.replica_mut(2).start_ready();
    for id in ["1", "3"] {
        let status = cluster.d3bctl_at(&[2]).arg("status").output().unwrap();
        let printed = String::from_utf8_lossy(&status.stderr);
        assert!(!status.status.success() && printed.contains(&format!("cluster remove {id}")), "{status:?}");
        let removed = cluster.d3bctl_at(&[2]).args(["--yes", "cluster", "remove", id]).output().unwrap();
        assert!(removed.status.success(), "{removed:?}");
        cluster.replica_mut(2).stop();
        cluster.replica_mut(2).start_ready();
    }
    assert!(cluster.d3bctl_at(&[2]).arg("status").output().unwrap().status.success());
}

/// Started as they are, the two would continue the old cluster.
#[test]
fn disks_that_return_after_a_recovery_form_no_second_cluster() {
    let mut cluster = Cluster::start();
    cluster.kill_all();
    assert!(cluster.replica(2).subcommand(&["recover", "--yes"]).output().unwrap().status.success());
    cluster.replica_mut(2).start_ready();
    cluster.replica(2).put("/v1/db/later/file", b"").expect(201);
    let transcript = heal(&mut cluster);
    assert!(!transcript.contains("different cluster"), "{transcript}");
    cluster.assert_same_everywhere();
}

#[test]
fn refused_credentials_are_not_taken_for_a_fault() {
    let auth = AuthCluster::with(ClusterOptions::replicas(1));
    let reader = auth.account("monitor", "reader", &["shop"]);
    let run = |token: &str, words: &[&str]| auth.cluster.d3bctl().env("D3B_TOKEN", token).args(words).output().unwrap();
    assert!(run(&reader, &["status"]).status.success());
    for refused in
        [run("wrong", &["status"]), run("wrong", &["wait", "--for", "healthy"]), run(&reader, &["cluster", "verify"])]
    {
        assert_eq!(refused.status.code(), Some(4), "{refused:?}");
        assert!(!String::from_utf8_lossy(&refused.stderr).contains("problem:"), "{refused:?}");
    }
}
