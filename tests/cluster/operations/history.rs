//! The last hour of metrics: `GET /v1/cluster/history`.

use d3b::Code;
use d3b::api::history::{ClusterHistory, ReplicaSample, RequestRate};
use d3b_tests::{Cluster, wait_for, wait_until};

#[test]
fn history_is_replicated_and_survives_restart() {
    let mut cluster = Cluster::start();
    let leader = cluster.leader();
    let busy = cluster.follower();
    cluster.replica(busy).put("/v1/db/shop/file", b"").expect(201);
    cluster.replica(busy).run("shop", "CREATE TABLE t(x)");
    for _ in 0..3 {
        cluster.replica(busy).run("shop", "SELECT * FROM t");
    }
    let slot = cluster.replica(busy).cluster_info().applied;
    let past = wait_for("the leader has samples of the follower's requests", || {
        let history = history(&cluster, leader, "");
        let counts = (count(&history, busy, |sample| sample.writes), count(&history, busy, |sample| sample.reads));
        (counts == (2, 3)).then_some(history)
    });
    assert_eq!(count(&past, leader, |sample| sample.writes), 0);
    let own: Vec<&ReplicaSample> = past.samples.iter().filter(|sample| sample.replica == busy).collect();
    let newest = own.last().expect("expected a sample");
    assert!(newest.applied >= slot && newest.log_bytes > 0 && newest.disk_free_bytes > Some(0), "{newest:?}");
    assert_eq!((newest.time_ms % past.step_ms, newest.backup_age_ms), (0, None));
    let leads = |sample: &ReplicaSample| sample.leader_ballot.as_ref().map(|ballot| (sample.replica, ballot.clone()));
    let leaders: Vec<(u32, String)> = past.samples.iter().filter_map(leads).collect();
    assert!(!leaders.is_empty() && leaders.iter().all(|(id, ballot)| ballot.ends_with(&format!(".{id}"))));

    let has_past = |history: ClusterHistory| own.iter().all(|sample| history.samples.contains(sample));
    cluster.replica_mut(busy).kill();
    assert!(has_past(history(&cluster, leader, "")));
    cluster.replica_mut(busy).start_ready();
    wait_until("the restarted replica has recovered its history", || has_past(history(&cluster, busy, "")));

    let later = history(&cluster, busy, &format!("?since={}", d3b::time::rfc3339(newest.time_ms + 1))).samples;
    assert!(!later.is_empty() && later.iter().all(|sample| sample.time_ms > newest.time_ms), "{later:?}");
    cluster.replica(busy).get("/v1/cluster/history?since=soon").expect_error(Code::BadRequest);
}

fn history(cluster: &Cluster, id: u32, query: &str) -> ClusterHistory {
    cluster.replica(id).get(&format!("/v1/cluster/history{query}")).expect(200).json()
}

/// Number of requests of one kind that a replica has served.
fn count(history: &ClusterHistory, replica: u32, kind: fn(&ReplicaSample) -> Option<RequestRate>) -> u64 {
    let rates = history.samples.iter().filter(|sample| sample.replica == replica).filter_map(kind);
    (rates.map(|rate| rate.per_second).sum::<f64>() * history.step_ms as f64 / 1e3).round() as u64
}
