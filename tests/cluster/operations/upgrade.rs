//! A cluster that is updated one replica at a time. Only builds with assertions can claim the next version. It has one other
//! rule: SQL sees whole seconds.
#![cfg(debug_assertions)]

use d3b::api::LogPage;
use d3b_tests::{Cluster, ClusterOptions, wait_until};
use serde_json::json;

/// The environment variable that claims another execution version.
const EXECUTION: &str = "D3B_TEST_EXECUTION";

fn restart(cluster: &mut Cluster, id: u32, execution: &str) {
    cluster.replica_mut(id).stop();
    cluster.replica_mut(id).set_environment(EXECUTION, execution);
    cluster.replica_mut(id).start_ready();
}

/// The milliseconds of the time that SQL has seen in each entry.
const MILLISECONDS: &str = "SELECT group_concat(at % 1000) FROM t";

/// Inserts a row. Returns its slot.
fn write(cluster: &Cluster, id: u32) -> u64 {
    let body = json!({"sql": "INSERT INTO t DEFAULT VALUES", "args": []});
    cluster.replica(id).post("/v1/db/shop/query", &body).expect(200).slot()
}

#[test]
fn the_execution_version_rises_when_every_replica_supports_it() {
    let mut cluster = Cluster::prepare(ClusterOptions::default());
    for id in cluster.ids() {
        cluster.replica_mut(id).set_environment(EXECUTION, "2");
        cluster.replica_mut(id).start();
    }
    cluster.wait_ready();
    cluster.create_with(
        "shop",
        "t(x INTEGER PRIMARY KEY, at DEFAULT (CAST(unixepoch('subsec') * 1000 + 0.5 AS INTEGER)))",
    );
    write(&cluster, 1);
    let mut before = 0;
    for id in cluster.ids() {
        before = write(&cluster, id);
        restart(&mut cluster, id, "3");
        write(&cluster, id);
    }
    wait_until("the version is raised everywhere", || {
        cluster.ids().into_iter().all(|id| cluster.replica(id).cluster_info().execution == 3)
    });
    // It was not raised while one replica could not follow.
    let page: LogPage = cluster.replica(1).get("/v1/log?from=1&limit=1000").expect(200).json();
    let raises: Vec<_> = page.entries.iter().filter(|entry| entry.kind == "configuration").collect();
    assert_eq!(raises.len(), 1, "{raises:?}");
    assert!(raises[0].slot > before, "{} {before}", raises[0].slot);
    assert!(raises[0].change.as_deref().is_some_and(|change| change.ends_with("execution version 3")), "{raises:?}");

    let before = cluster.replica(1).value("shop", MILLISECONDS);
    assert!(before.as_str().is_some_and(|all| all.split(',').any(|one| one != "0")), "the old rule held: {before}");
    write(&cluster, 1);
    let after = json!(format!("{},0", before.as_str().unwrap()));
    assert_eq!(cluster.replica(1).value("shop", MILLISECONDS), after, "the new rule holds");

    // A replica that goes back to the old version stops at the first entry that it cannot execute.
    let old = cluster.follower();
    cluster.replica_mut(old).stop();
    let other = cluster.others(old)[0];
    let slot = write(&cluster, other);
    cluster.replica_mut(old).set_environment(EXECUTION, "2");
    cluster.replica_mut(old).start();
    assert!(!cluster.replica_mut(old).wait_for_end().success());
    let reason = format!("slot {slot} must be applied with execution version 3, and this build has 2");
    assert!(cluster.replica(old).said().contains(&reason), "{}", cluster.replica(old).said());
    // With the new version it works again.
    write(&cluster, other);
    cluster.replica_mut(old).set_environment(EXECUTION, "3");
    cluster.replica_mut(old).start_ready();
    assert_eq!(cluster.replica(old).value("shop", "SELECT count(*) FROM t"), 10);

    // A new replica applies the whole log, and keeps the old rule for the old entries.
    let new = cluster.join();
    cluster.replica_mut(new).kill();
    cluster.replica_mut(new).set_environment(EXECUTION, "3");
    cluster.replica_mut(new).start();
    cluster.wait_until_votes(new, other);
    cluster.assert_same_everywhere();
}
