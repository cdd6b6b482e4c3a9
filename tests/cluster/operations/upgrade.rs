//! Rolling upgrades. Builds with debug assertions can simulate the next execution version, in which SQL sees time in
//! whole seconds.
#![cfg(debug_assertions)]

use d3b::api::{LogPage, Version};
use d3b_tests::load::WriteLoad;
use d3b_tests::workers::{WorkerControl, Workers};
use d3b_tests::{Cluster, ClusterOptions, Http, wait_until};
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
    cluster.wait_until_votes(new);
    cluster.assert_same_everywhere();
}

/// Follows the upgrade guide. `tests/compat/upgrade/run` passes a second build. Otherwise this build simulates it.
#[test]
fn rolling_upgrade_changes_both_versions_under_load() {
    const INSERT: &str = "INSERT INTO t(v, ms) VALUES(cosh(0), round(unixepoch('subsec') * 1000) % 1000)";
    let mut cluster = Cluster::start();
    let old = cluster.replica(1).cluster_info();
    cluster.create_with("shop", "t(id INTEGER PRIMARY KEY, v INTEGER, ms INTEGER, zero DEFAULT 0)");
    cluster.replica(1).run("shop", "CREATE INDEX computed ON t(cosh(zero))");
    let load = WriteLoad::start(&cluster, 2);
    let endpoints = cluster.endpoints();
    // The results of these writes depend on both versions.
    let sensitive = Workers::start([move |control: &WorkerControl| {
        let mut acknowledged = 0;
        for endpoint in endpoints.iter().cycle() {
            let url = format!("{endpoint}/v1/db/shop/query?timeout=3s");
            let response = Http::new().try_post(&url, Some(&format!("row-{acknowledged}")), &json!({"sql": INSERT}));
            if let Some(response) = response.ok().filter(|response| response.status < 500) {
                response.expect(200);
                acknowledged += 1;
                control.record_response();
                if control.is_stopped() {
                    break;
                }
            }
        }
        acknowledged
    }]);
    let run = |cluster: &Cluster, arguments: &[&str]| {
        let output = cluster.d3bctl().args(arguments).output().unwrap();
        assert!(output.status.success(), "{arguments:?}: {output:?}");
    };
    for id in cluster.ids() {
        sensitive.wait_for_more(5);
        assert_eq!(cluster.replica(id).cluster_info().execution, old.execution);
        let replica = cluster.replica_mut(id);
        replica.stop();
        replica.program = std::env::var_os("D3B_NEXT_BUILD").map(Into::into);
        if replica.program.is_none() {
            replica.set_environment(EXECUTION, (old.execution + 1).to_string());
            replica.set_environment("D3B_TEST_RELEASES_AHEAD", "1");
        }
        replica.start();
        run(&cluster, &["wait", "--for", "healthy", "--timeout", "1m"]);
        load.wait_for_more(5);
    }
    let sqlite = cluster.replica(1).get("/version").json::<Version>().sqlite;
    assert_ne!(sqlite, old.sqlite);
    wait_until("both versions are active everywhere", || {
        let mut views = cluster.ids().into_iter().map(|id| cluster.replica(id).cluster_info());
        views.all(|view| view.execution == old.execution + 1 && view.sqlite == sqlite)
    });
    sensitive.wait_for_more(5);
    run(&cluster, &["cluster", "verify"]);
    let acknowledged: u64 = sensitive.finish()[0];
    load.finish().verify_everywhere(&cluster);
    for replica in cluster.ids().into_iter().map(|id| cluster.replica(id)) {
        assert_eq!(
            replica.value("shop", "SELECT count(*) FROM t INDEXED BY computed WHERE cosh(zero) = 2"),
            acknowledged
        );
        assert_eq!(replica.run("shop", "SELECT min(v), max(ms) > 0 FROM t WHERE id <= 5"), json!([[1, 1]]));
        assert_eq!(replica.run("shop", "SELECT v, ms FROM t ORDER BY id DESC LIMIT 2"), json!([[2, 0], [2, 0]]));
        assert_eq!(
            replica.value("shop", "SELECT count(*) FROM t, t AS next ON next.id = t.id + 1 WHERE next.v < t.v"),
            0
        );
    }
    cluster.assert_same_everywhere();
}
