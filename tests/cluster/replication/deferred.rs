//! Replicas defer applying entries whose client is served by another replica. This is invisible to clients.

use d3b_tests::{Cluster, wait_until};
use serde_json::json;

#[test]
fn reads_see_deferred_writes_even_after_kills() {
    let mut cluster = Cluster::start();
    let names: Vec<String> = (0..12).map(|number| format!("shop{number}")).collect();
    names.iter().for_each(|name| cluster.create_with(name, "t(x)"));
    for (round, names) in names.chunks(4).enumerate() {
        for name in names {
            (0..3).for_each(|_| drop(cluster.replica(1).run(name, "INSERT INTO t VALUES(1)")));
        }
        // Replica 1 now has uncommitted SQLite transactions, and the others have not started applying the entries.
        let killed = [vec![], vec![2], vec![1, 2, 3]][round].clone();
        killed.iter().for_each(|id| cluster.replica_mut(*id).kill());
        killed.iter().for_each(|id| cluster.replica_mut(*id).start());
        cluster.wait_ready();
        for replica in [3, 2, 1].map(|id| cluster.replica(id)) {
            assert_eq!(replica.value(&names[0], "SELECT count(*) FROM t"), 3);
            // After that read, the replica has queued all entries.
            let path = format!("/v1/db/{}/query?level=stale", names[1]);
            let stale = || replica.post(&path, &json!({"sql": "SELECT count(*) FROM t"}));
            wait_until("a stale read sees the rows", || stale().expect(200).rows() == json!([[3]]));
            assert_eq!(replica.value(&names[2], "UPDATE t SET x = 1 WHERE rowid = 3 RETURNING rowid"), 3);
        }
    }
    cluster.assert_same_everywhere();
}

#[test]
fn deferred_write_does_not_open_database() {
    let mut cluster = Cluster::start();
    cluster.create_with("shop", "t(x)");
    // A checkpoint or the scrubber may force the entry to be applied at any time, so retry until that does not happen.
    wait_until("a write is deferred", || {
        cluster.replica(3).value("shop", "SELECT count(*) FROM t");
        cluster.replica_mut(3).stop();
        cluster.replica_mut(3).start_ready();
        cluster.replica(1).run("shop", "INSERT INTO t VALUES(1)");
        // After this read, replica 3 has the entry.
        cluster.replica(3).value("schemas", "SELECT 1");
        String::from_utf8_lossy(&cluster.replica(3).get("/metrics").expect(200).body)
            .contains("\nd3b_databases_open 0\n")
    });
}
