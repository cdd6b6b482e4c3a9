//! Poison entries, which crash every process that applies them. Builds with debug assertions abort on a statement
//! chosen by the test.

use std::collections::BTreeMap;
use std::time::Duration;

use d3b::Code;
use d3b::api::{LogPage, RequestOutcome};
use d3b_tests::wait::wait_until_within;
use d3b_tests::{Cluster, ClusterOptions, TestReplica, wait_until};
use serde_json::{Value, json};

use crate::limits::slow_queries::PAUSE_VARIABLE;

/// Environment variable that makes a replica abort on statements containing its value.
const DEADLY: &str = "D3B_TEST_DEADLY";
const POISON: &str = "INSERT INTO t VALUES('poison')";
const KEY: &str = "the poison";

/// Starts replicas with one table. Those in `affected` abort on the poison entry.
fn start(replicas: u32, affected: &[u32]) -> Cluster {
    let mut cluster = Cluster::prepare(ClusterOptions { replicas, ..ClusterOptions::default() });
    for id in cluster.ids() {
        if affected.contains(&id) {
            cluster.replica_mut(id).set_environment(DEADLY, "poison");
        }
        cluster.replica_mut(id).start();
    }
    cluster.wait_ready();
    cluster.create_with("shop", "t(x)");
    cluster
}

/// Sends a statement under [`KEY`]. Returns the status code, or `None` if the replica crashes before responding.
fn send(cluster: &Cluster, id: u32, sql: &str) -> Option<u16> {
    let url = cluster.replica(id).url("/v1/db/shop/query?timeout=30s");
    let response = cluster.http.try_post(&url, Some(KEY), &json!({ "sql": sql }));
    response.ok().map(|response| response.status)
}

/// Restarts crashed replicas, like systemd, until `done` holds. Returns the crash count per replica.
#[track_caller]
pub(super) fn restart_until(
    cluster: &mut Cluster,
    what: &str,
    mut done: impl FnMut(&Cluster) -> bool,
) -> BTreeMap<u32, u32> {
    let mut crashes = BTreeMap::new();
    wait_until(what, || {
        for id in cluster.ids() {
            let replica = cluster.replica_mut(id);
            if replica.is_running() && replica.exit_status().is_some() {
                *crashes.entry(id).or_default() += 1;
                replica.start();
            }
        }
        done(cluster)
    });
    crashes
}

/// The outcome that a replica has stored for [`KEY`].
fn outcome(cluster: &Cluster, id: u32) -> Option<String> {
    let response = cluster.replica(id).try_get("/v1/db/shop/requests/the%20poison")?;
    (response.status == 200).then(|| response.json::<RequestOutcome>().outcome)
}

/// The slot at which each stalled replica is stuck, according to replica `id`.
fn stalled(cluster: &Cluster, id: u32) -> BTreeMap<u32, u64> {
    let replicas = cluster.replica(id).try_cluster_info().map(|info| info.replicas).unwrap_or_default();
    replicas.into_iter().filter_map(|replica| Some((replica.id, replica.stalled?))).collect()
}

/// Restarts replicas 1 and 2 until both are stalled. Returns the slot.
#[track_caller]
fn restart_until_stalled(cluster: &mut Cluster) -> u64 {
    restart_until(cluster, "both replicas report each other as stalled", |cluster| {
        [1, 2].into_iter().all(|id| stalled(cluster, id).len() == 2)
    });
    stalled(cluster, 1)[&1]
}

/// Voids an entry as the operator, through replicas 1 and 2.
fn void_until_accepted(cluster: &Cluster, slot: u64) {
    wait_until("the entry is voided", || {
        let mut command = cluster.d3bctl_at(&[1, 2]);
        command.args(["log", "void", &slot.to_string(), "--yes"]).output().unwrap().status.success()
    });
}

/// Asserts that writes work, and that retrying the poison entry reports it as voided.
#[track_caller]
fn check_voided(cluster: &Cluster) {
    for id in cluster.ids() {
        let replica = cluster.replica(id);
        replica.sql("shop", "INSERT INTO t VALUES(?)", json!([id]));
        assert_eq!(send(cluster, id, POISON), Some(Code::Voided.status()), "a retry should return the stored outcome");
        assert_eq!(replica.value("shop", "SELECT count(*) FROM t WHERE x = 'poison'"), 0);
    }
    assert_eq!(cluster.replica(1).value("shop", "SELECT count(*) FROM t"), cluster.ids().len());
    cluster.assert_same_everywhere();
}

#[test]
fn entry_crashing_every_replica_is_voided() {
    for replicas in [1, 3] {
        let mut cluster = start(replicas, &[1, 2, 3]);
        assert_eq!(send(&cluster, 1, POISON), None, "the replica should crash before responding");
        let crashes = restart_until(&mut cluster, "the entry is voided on all replicas", |cluster| {
            cluster.ids().into_iter().all(|id| outcome(cluster, id).as_deref() == Some("voided"))
        });
        for id in cluster.ids() {
            // A lagging replica may crash once more, while applying the entry in a batch with others.
            assert!(matches!(crashes.get(&id), Some(2 | 3)), "{crashes:?}");
        }
        check_voided(&cluster);
        let page: LogPage = cluster.replica(1).get("/v1/log?limit=1000").expect(200).json();
        let voids = page.entries.iter().filter_map(|entry| entry.change.as_deref()).filter(|it| it.contains("voided"));
        assert_eq!(voids.count(), 1, "{page:?}");
    }
}

#[test]
fn entry_that_hangs_for_a_while_is_voided_without_a_restart() {
    let options = ClusterOptions::replicas(1).environment("D3B_TEST_APPLY_MAX", "4000");
    let cluster = Cluster::with(options.environment(PAUSE_VARIABLE, "12000"));
    cluster.create_with("shop", "t(x)");
    send(&cluster, 1, "INSERT INTO t SELECT value FROM generate_series(1, 10000)");
    cluster.replica(1).wait_for_log("database is back in service");
    wait_until("the entry is voided", || outcome(&cluster, 1).as_deref() == Some("voided"));
    assert_eq!(cluster.replica(1).value("shop", "SELECT count(*) FROM t"), 0);
}

#[test]
fn entry_that_escapes_the_step_limit_is_voided_without_a_crash() {
    let cluster = Cluster::with(ClusterOptions::default().environment("D3B_TEST_CPU_MAX", "50"));
    cluster.create_with("shop", "t(x)");
    send(&cluster, 1, "INSERT INTO t SELECT sum(value) FROM generate_series(1, 50000000)");
    wait_until("the entry is voided on all replicas", || {
        cluster.ids().into_iter().all(|id| outcome(&cluster, id).as_deref() == Some("voided"))
    });
    // A replica relays requests until its attempt to repair the database has ended.
    cluster.ids().into_iter().for_each(|id| cluster.replica(id).wait_for_log("database is back in service"));
    cluster.replica(1).run("shop", "INSERT INTO t VALUES(1)");
    cluster.assert_same_everywhere();
}

#[test]
fn schema_that_loads_too_slowly_is_neither_created_nor_uploaded() {
    let mut cluster = start(1, &[]);
    cluster.replica_mut(1).stop();
    cluster.replica_mut(1).set_environment("D3B_TEST_SCHEMA_LOAD_MAX", "0");
    cluster.replica_mut(1).start_ready();
    let view = format!("CREATE VIEW v AS SELECT 1 IN ({})", ["1 + 1"; 2_000].join(", "));
    send(&cluster, 1, &view);
    cluster.replica(1).wait_for_log("database is back in service");
    assert_eq!(cluster.replica(1).value("shop", "SELECT count(*) FROM sqlite_schema WHERE name = 'v'"), 0);

    let path = cluster.directory().join("slow.sqlite");
    rusqlite::Connection::open(&path).unwrap().execute_batch(&view).unwrap();
    let refusal: Value = cluster.replica(1).put("/v1/db/slow/file", &std::fs::read(&path).unwrap()).json();
    assert!(refusal["detail"].as_str().unwrap().contains("too complex"), "{refusal}");
}

#[test]
fn vacuum_is_voided_if_its_schema_loads_too_slowly() {
    let mut cluster = start(1, &[]);
    cluster.replica(1).run("shop", &format!("CREATE VIEW v AS SELECT 1 IN ({})", ["1 + 1"; 2_000].join(", ")));
    cluster.replica_mut(1).stop();
    cluster.replica_mut(1).set_environment("D3B_TEST_SCHEMA_LOAD_MAX", "0");
    cluster.replica_mut(1).start_ready();
    send(&cluster, 1, "VACUUM");
    cluster.replica(1).wait_for_log("database is back in service");
}

/// Each rebuild of the index pauses 100 times, for 5 s in all. The watchdog would end a silent job after 3 s.
#[test]
fn watchdog_lets_a_slow_upload_and_a_slow_branch_finish() {
    let options = ClusterOptions::replicas(1).environment("D3B_TEST_APPLY_MAX", "2000");
    let cluster = Cluster::with(options.environment(PAUSE_VARIABLE, "50"));
    let replica = cluster.replica(1);
    cluster.create_with("other", "t(x)");
    let path = cluster.directory().join("slow.sqlite");
    let schema = "CREATE TABLE t AS WITH n(x) AS (SELECT 1 UNION ALL SELECT x + 1 FROM n LIMIT 10000) SELECT x FROM n;
                  CREATE INDEX doubled ON t(x + x)";
    rusqlite::Connection::open(&path).unwrap().execute_batch(schema).unwrap();
    std::thread::scope(|scope| {
        let slow = scope.spawn(|| {
            replica.put("/v1/db/slow/file?timeout=2m", &std::fs::read(&path).unwrap()).expect(201);
            replica.post("/v1/db/slow/branches?timeout=2m", &json!({ "name": "branch" })).expect(201);
        });
        wait_until_within(Duration::from_secs(240), "both copies have finished", || {
            replica.run("other", "INSERT INTO t VALUES(1)");
            slow.is_finished()
        });
    });
    assert_eq!(replica.value("branch", "SELECT x FROM t WHERE x + x = 14"), 7);
    assert_eq!(replica.output().lines().find(|line| line.contains("out of service")), None);
}

#[test]
fn entry_applied_by_one_replica_is_not_voided() {
    let mut cluster = start(3, &[1, 2]);
    // If the leader crashes before replica 3 learns that the entry is chosen, the client gets no outcome.
    let status = send(&cluster, 3, POISON);
    assert!(matches!(status, Some(200 | 504)), "replica 3 should survive and respond: {status:?}");
    restart_until(&mut cluster, "the others have installed a snapshot", |cluster| {
        cluster.ids().into_iter().all(|id| outcome(cluster, id).as_deref() == Some("ok"))
    });
    for id in cluster.ids() {
        assert_eq!(cluster.replica(id).value("shop", "SELECT x FROM t"), "poison");
        cluster.replica(id).sql("shop", "INSERT INTO t VALUES(?)", json!([id]));
    }
    cluster.assert_same_everywhere();
}

/// The databases of a snapshot are read as they are sent, so they may be past a void that its configuration does not list.
#[test]
fn snapshot_from_before_a_void_is_not_resumed() {
    let options = ClusterOptions::default().flag("--snapshot-bytes-per-second", "1MiB");
    let mut cluster = Cluster::with(options.flag("--log-retain-bytes", "1MiB").environment(DEADLY, "poison"));
    cluster.create_with("shop", "t(x)");
    cluster.replica_mut(3).kill();
    let leader = cluster.leader_among(&[1, 2]);
    (0..6).for_each(|_| _ = cluster.replica(leader).run("shop", "INSERT INTO t VALUES(randomblob(1000000))"));
    cluster.compact_logs("shop");
    assert_eq!(send(&cluster, cluster.leader_among(&[1, 2]), POISON), None);
    let slot = restart_until_stalled(&mut cluster);
    let taken = |cluster: &Cluster| -> usize {
        [1, 2].into_iter().map(|id| cluster.replica(id).output().matches("took a snapshot").count()).sum()
    };
    cluster.replica_mut(3).start();
    wait_until("a snapshot is offered", || taken(&cluster) > 0);
    cluster.replica_mut(3).kill();
    let before = taken(&cluster);
    void_until_accepted(&cluster, slot);

    cluster.replica_mut(3).start_ready();
    assert!(taken(&cluster) > before, "the old snapshot was installed");
    assert_eq!(outcome(&cluster, 3).as_deref(), Some("voided"));
    cluster.assert_same_everywhere();
}

#[test]
fn operator_must_void_entry_while_replica_is_down() {
    let mut cluster = start(3, &[1, 2, 3]);
    cluster.replica_mut(3).kill();
    // The leader applies the entry as soon as it is chosen, and may crash before a follower learns of it.
    assert_eq!(send(&cluster, cluster.leader_among(&[1, 2]), POISON), None);
    let slot = restart_until_stalled(&mut cluster);
    let replica = cluster.replica(1);
    replica.get("/readyz").expect_error(Code::NotReady);
    assert!(replica.get("/metrics").expect(200).text().contains("\nd3b_stalled 1\n"));
    let stale = replica.post("/v1/db/shop/query?level=stale", &json!({"sql": "SELECT count(*) FROM t"})).expect(200);
    assert_eq!(stale.rows(), json!([[0]]));
    replica.wait_for_log("this replica is stalled");

    let void = |slot: u64, yes: &[&str]| {
        let mut command = cluster.d3bctl_at(&[1, 2]);
        let output = command.args(["log", "void", &slot.to_string()]).args(yes).output().expect("failed to run d3bctl");
        (output.status.success(), String::from_utf8_lossy(&output.stderr).into_owned())
    };
    let (done, printed) = void(slot, &[]);
    assert!(
        !done && printed.contains("replica 3 may already have applied"),
        "expected a confirmation prompt: {printed}"
    );
    // A restarted replica counts an entry as applied only once it has learned again that the entry is chosen.
    wait_until("both replicas have applied the previous entry", || {
        [1, 2].into_iter().all(|id| {
            let replicas = cluster.replica(id).try_cluster_info().map(|info| info.replicas).unwrap_or_default();
            replicas.iter().any(|replica| replica.id == id && replica.applied == Some(slot - 1))
        })
    });
    let (done, printed) = void(slot - 1, &["--yes"]);
    assert!(!done && printed.contains("has applied slot"), "an applied slot cannot be voided: {printed}");
    let (done, printed) = void(slot, &["--yes"]);
    assert!(done, "{printed}");
    cluster.replica_mut(3).start();
    let crashes = restart_until(&mut cluster, "the entry is voided on all replicas", |cluster| {
        cluster.ids().into_iter().all(|id| outcome(cluster, id).as_deref() == Some("voided"))
    });
    assert!(!crashes.contains_key(&1) && !crashes.contains_key(&2), "{crashes:?}");
    check_voided(&cluster);
}

/// Lets replica 3 acknowledge the entry and go down. Restarts it after the operator has voided the entry.
fn void_acknowledged_entry(take_down: impl FnOnce(&mut TestReplica)) -> Cluster {
    let mut cluster = start(3, &[1, 2]);
    wait_until("replica 3 leads", || {
        cluster.d3bctl().args(["cluster", "transfer", "3"]).output().expect("failed to run d3bctl");
        cluster.leader() == 3
    });
    assert_eq!(send(&cluster, 3, POISON), Some(200));
    take_down(cluster.replica_mut(3));
    let slot = restart_until_stalled(&mut cluster);
    void_until_accepted(&cluster, slot);

    let replica = cluster.replica_mut(3);
    replica.set_environment("D3BD_REPAIR_AUTO", "true");
    replica.start();
    wait_until("the replica has lost the entry", || outcome(&cluster, 3).as_deref() == Some("voided"));
    super::repair::wait_healed(&cluster);
    check_voided(&cluster);
    cluster
}

#[test]
fn stopped_replica_that_applied_a_voided_entry_is_quarantined() {
    let cluster = void_acknowledged_entry(TestReplica::stop);
    cluster.replica(3).wait_for_log("which the cluster has voided");
}

/// If the entry is after its last checkpoint, only the fingerprints reveal it.
#[test]
fn crashed_replica_that_applied_a_voided_entry_is_healed() {
    void_acknowledged_entry(TestReplica::kill);
}
