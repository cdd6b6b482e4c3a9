//! Replicas defer the entries that another replica answers. Clients see no difference.

use d3b_tests::Cluster;
use serde_json::json;

#[test]
fn every_read_sees_deferred_writes_also_after_kills() {
    let mut cluster = Cluster::start();
    let names: Vec<String> = (0..12).map(|number| format!("shop{number}")).collect();
    names.iter().for_each(|name| cluster.create_with(name, "t(x)"));
    for (round, names) in names.chunks(4).enumerate() {
        for name in names {
            (0..3).for_each(|_| drop(cluster.replica(1).run(name, "INSERT INTO t VALUES(1)")));
        }
        // Replica 1 has open transactions now, and the others have not even begun them.
        let killed = [vec![], vec![2], vec![1, 2, 3]][round].clone();
        killed.iter().for_each(|id| cluster.replica_mut(*id).kill());
        killed.iter().for_each(|id| cluster.replica_mut(*id).start());
        cluster.wait_ready();
        for replica in [3, 2, 1].map(|id| cluster.replica(id)) {
            assert_eq!(replica.value(&names[0], "SELECT count(*) FROM t"), 3);
            // After that read the replica has all entries in its queues.
            let path = format!("/v1/db/{}/query?level=stale", names[1]);
            let stale = || replica.post(&path, &json!({"sql": "SELECT count(*) FROM t"}));
            d3b_tests::wait_until("a stale read sees the rows", || stale().expect(200).rows() == json!([[3]]));
            assert_eq!(replica.value(&names[2], "UPDATE t SET x = 1 WHERE rowid = 3 RETURNING rowid"), 3);
        }
    }
    cluster.assert_same_everywhere();
}
