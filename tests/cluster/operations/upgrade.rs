//! Rolling upgrades. Builds with debug assertions can simulate the next execution version, in which SQL sees time in
//! whole seconds.
#![cfg(debug_assertions)]

use d3b::api::LogPage;
use d3b_tests::{Cluster, ClusterOptions, wait_until};
use serde_json::json;

/// Environment variable that overrides the supported execution version.
const EXECUTION: &str = "D3B_TEST_EXECUTION";

fn restart(cluster: &mut Cluster, id: u32, execution: &str) {
    cluster.replica_mut(id).stop();
    cluster.replica_mut(id).set_environment(EXECUTION, execution);
    cluster.replica_mut(id).start_ready();
}

/// Selects the millisecond part of each row's timestamp.
const MILLISECONDS: &str = "SELECT group_concat(at % 1000) FROM t";

/// Inserts a row and returns its slot.
fn write(cluster: &Cluster, id: u32) -> u64 {
    let body = json!({"sql": "INSERT INTO t DEFAULT VALUES", "args": []});
    cluster.replica(id).post("/v1/db/shop/query", &body).expect(200).slot()
}

#[test]
fn raises_execution_version_once_all_replicas_support_it() {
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
    // The version was raised only after the last replica was upgraded.
    let page: LogPage = cluster.replica(1).get("/v1/log?from=1&limit=1000").expect(200).json();
    let raises: Vec<_> = page.entries.iter().filter(|entry| entry.kind == "configuration").collect();
    assert_eq!(raises.len(), 1, "{raises:?}");
    assert!(raises[0].slot > before, "{} {before}", raises[0].slot);
    assert!(raises[0].change.as_deref().is_some_and(|change| change.ends_with("execution version 3")), "{raises:?}");

    let before = cluster.replica(1).value("shop", MILLISECONDS);
    assert!(
        before.as_str().is_some_and(|all| all.split(',').any(|one| one != "0")),
        "expected the old behaviour: {before}"
    );
    write(&cluster, 1);
    let after = json!(format!("{},0", before.as_str().unwrap()));
    assert_eq!(cluster.replica(1).value("shop", MILLISECONDS), after, "expected the new behaviour");

    // A downgraded replica stops at the first entry it cannot execute.
    let old = cluster.follower();
    cluster.replica_mut(old).stop();
    let other = cluster.others(old)[0];
    let slot = write(&cluster, other);
    cluster.replica_mut(old).set_environment(EXECUTION, "2");
    cluster.replica_mut(old).start();
    assert!(!cluster.replica_mut(old).wait_for_exit().success());
    let reason = format!("slot {slot} requires execution version 3, but this build supports only up to 2");
    cluster.replica(old).wait_for_log(&reason);
    // It works again after upgrading.
    write(&cluster, other);
    cluster.replica_mut(old).set_environment(EXECUTION, "3");
    cluster.replica_mut(old).start_ready();
    assert_eq!(cluster.replica(old).value("shop", "SELECT count(*) FROM t"), 10);

    // A new replica replays the whole log, applying old entries with the old behaviour.
    let new = cluster.join();
    cluster.replica_mut(new).kill();
    cluster.replica_mut(new).set_environment(EXECUTION, "3");
    cluster.replica_mut(new).start();
    cluster.wait_until_votes(new, other);
    cluster.assert_same_everywhere();
}
