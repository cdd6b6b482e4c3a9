//! `d3bctl status` and `d3bctl cluster verify` succeed only for a healthy cluster, and otherwise lead to one.

use std::process::Output;

use d3b_tests::Cluster;
use d3b_tests::load::WriteLoad;
use d3b_tests::operator::heal;
use serde_json::Value;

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
