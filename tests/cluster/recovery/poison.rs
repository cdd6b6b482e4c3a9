//! An entry that ends every process which applies it. Builds with assertions abort at a statement that the test
//! chooses.

use std::collections::BTreeMap;

use d3b::Code;
use d3b::api::{LogPage, RequestOutcome};
use d3b_tests::{Cluster, ClusterOptions, wait_until};
use serde_json::json;

/// The environment variable with the text at which a replica aborts.
const DEADLY: &str = "D3B_TEST_DEADLY";
const POISON: &str = "INSERT INTO t VALUES('poison')";
const KEY: &str = "the poison";

/// Replicas with a table. Those in `mortal` abort at the poison.
fn start(replicas: u32, mortal: &[u32]) -> Cluster {
    let mut cluster = Cluster::prepare(ClusterOptions { replicas, ..ClusterOptions::default() });
    for id in cluster.ids() {
        if mortal.contains(&id) {
            cluster.replica_mut(id).set_environment(DEADLY, "poison");
        }
        cluster.replica_mut(id).start();
    }
    cluster.wait_ready();
    cluster.create_with("shop", "t(x)");
    cluster
}

/// Sends the poison to a replica. Returns the status, or `None` if the replica dies before it answers.
fn send(cluster: &Cluster, id: u32, sql: &str) -> Option<u16> {
    let url = cluster.replica(id).url("/v1/db/shop/query?timeout=30s");
    let answer = cluster.http.try_post(&url, Some(KEY), &json!({ "sql": sql }));
    answer.ok().map(|answer| answer.status)
}

/// Restarts replicas that die, as systemd does, until a condition holds. Returns how often each has died.
#[track_caller]
fn restart_until(cluster: &mut Cluster, what: &str, mut done: impl FnMut(&Cluster) -> bool) -> BTreeMap<u32, u32> {
    let mut deaths = BTreeMap::new();
    wait_until(what, || {
        for id in cluster.ids() {
            let replica = cluster.replica_mut(id);
            if replica.is_running() && replica.has_ended().is_some() {
                *deaths.entry(id).or_default() += 1;
                replica.start();
            }
        }
        done(cluster)
    });
    deaths
}

/// The outcome that a replica has stored for the key of the poison.
fn outcome(cluster: &Cluster, id: u32) -> Option<String> {
    let answer = cluster.replica(id).try_get("/v1/db/shop/requests/the%20poison")?;
    (answer.status == 200).then(|| answer.json::<RequestOutcome>().outcome)
}

/// The slots at which replicas are stalled, as one of them sees it.
fn stalled(cluster: &Cluster, id: u32) -> BTreeMap<u32, u64> {
    let replicas = cluster.replica(id).try_cluster_info().map(|info| info.replicas).unwrap_or_default();
    replicas.into_iter().filter_map(|replica| Some((replica.id, replica.stalled?))).collect()
}

/// Demands that writes work, and that the client of the poison learns its outcome.
#[track_caller]
fn check_voided(cluster: &Cluster) {
    for id in cluster.ids() {
        let replica = cluster.replica(id);
        replica.sql("shop", "INSERT INTO t VALUES(?)", json!([id]));
        assert_eq!(
            send(cluster, id, POISON),
            Some(Code::Voided.status()),
            "a client that repeats it learns the outcome"
        );
        assert_eq!(replica.value("shop", "SELECT count(*) FROM t WHERE x = 'poison'"), 0);
    }
    assert_eq!(cluster.replica(1).value("shop", "SELECT count(*) FROM t"), cluster.ids().len());
    cluster.assert_same_everywhere();
}

#[test]
fn an_entry_that_ends_every_replica_is_voided() {
    for replicas in [1, 3] {
        let mut cluster = start(replicas, &[1, 2, 3]);
        assert_eq!(send(&cluster, 1, POISON), None, "the replica dies before it answers");
        let deaths = restart_until(&mut cluster, "the poison is voided everywhere", |cluster| {
            cluster.ids().into_iter().all(|id| outcome(cluster, id).as_deref() == Some("voided"))
        });
        for id in cluster.ids() {
            // A replica that was behind may first have died while it applied the poison together with other entries.
            assert!(matches!(deaths.get(&id), Some(2 | 3)), "{deaths:?}");
        }
        check_voided(&cluster);
        let page: LogPage = cluster.replica(1).get("/v1/log?limit=1000").expect(200).json();
        let voids = page.entries.iter().filter_map(|entry| entry.change.as_deref()).filter(|it| it.contains("voided"));
        assert_eq!(voids.count(), 1, "{page:?}");
    }
}

#[test]
fn an_entry_that_never_ends_is_voided() {
    let mut cluster = start(1, &[1]);
    cluster.replica_mut(1).kill();
    cluster.replica_mut(1).set_environment("D3B_TEST_APPLY_MAX", "5000");
    cluster.replica_mut(1).start_ready();
    assert_eq!(send(&cluster, 1, "INSERT INTO t VALUES('endless poison')"), None, "its process is ended");
    restart_until(&mut cluster, "it is voided", |cluster| outcome(cluster, 1).as_deref() == Some("voided"));
    cluster.replica(1).run("shop", "INSERT INTO t VALUES(1)");
}

#[test]
fn an_entry_that_one_replica_has_applied_is_not_voided() {
    let mut cluster = start(3, &[1, 2]);
    // The leader may die before it tells replica 3 that the entry is chosen. Then the client gets no outcome.
    let status = send(&cluster, 3, POISON);
    assert!(matches!(status, Some(200 | 504)), "replica 3 lives and answers: {status:?}");
    restart_until(&mut cluster, "the others have taken a snapshot", |cluster| {
        cluster.ids().into_iter().all(|id| outcome(cluster, id).as_deref() == Some("ok"))
    });
    for id in cluster.ids() {
        assert_eq!(cluster.replica(id).value("shop", "SELECT x FROM t"), "poison");
        cluster.replica(id).sql("shop", "INSERT INTO t VALUES(?)", json!([id]));
    }
    cluster.assert_same_everywhere();
}

#[test]
fn an_operator_decides_while_a_replica_is_missing() {
    let mut cluster = start(3, &[1, 2, 3]);
    cluster.replica_mut(3).kill();
    // The leader applies the entry as soon as it is chosen. A follower may not hear of that before the leader has died.
    assert_eq!(send(&cluster, cluster.leader_among(&[1, 2]), POISON), None);
    restart_until(&mut cluster, "both replicas know that both are stalled", |cluster| {
        [1, 2].into_iter().all(|id| stalled(cluster, id).len() == 2)
    });
    let slot = stalled(&cluster, 1)[&1];
    let replica = cluster.replica(1);
    replica.get("/readyz").expect_error(Code::NotReady);
    assert!(replica.get("/metrics").expect(200).text().contains("\nd3b_stalled 1\n"));
    let stale = replica.post("/v1/db/shop/query?level=stale", &json!({"sql": "SELECT count(*) FROM t"})).expect(200);
    assert_eq!(stale.rows(), json!([[0]]));
    assert!(replica.said().contains("this replica is stalled"), "{}", replica.said());

    let void = |slot: u64, yes: &[&str]| {
        let mut command = cluster.d3bctl_at(&[1, 2]);
        let output = command.args(["log", "void", &slot.to_string()]).args(yes).output().expect("d3bctl can be run");
        (output.status.success(), String::from_utf8_lossy(&output.stderr).into_owned())
    };
    let (done, said) = void(slot, &[]);
    assert!(!done && said.contains("whether replica 3 has applied it"), "it asks first: {said}");
    let (done, said) = void(slot - 1, &["--yes"]);
    assert!(!done && said.contains("has applied slot"), "an applied slot cannot be voided: {said}");
    let (done, said) = void(slot, &["--yes"]);
    assert!(done, "{said}");
    cluster.replica_mut(3).start();
    let deaths = restart_until(&mut cluster, "the poison is voided everywhere", |cluster| {
        cluster.ids().into_iter().all(|id| outcome(cluster, id).as_deref() == Some("voided"))
    });
    assert!(!deaths.contains_key(&1) && !deaths.contains_key(&2), "{deaths:?}");
    check_voided(&cluster);
}
