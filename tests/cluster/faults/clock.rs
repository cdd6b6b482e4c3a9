//! Wall clocks that are hours off and jump in both directions.

use std::time::SystemTime;

use d3b_tests::faults::needs::{self, are_met};
use d3b_tests::faults::preload::Faults;
use d3b_tests::faults::with_seeds;
use d3b_tests::recorder::{HistoryRecorder, Keys};
use d3b_tests::{Cluster, ClusterOptions};
use serde_json::json;

const HOUR_MS: i64 = 3_600_000;
/// Log time may be up to ten seconds ahead of a majority's clocks. The remainder is slack for a busy machine.
const AHEAD_MS_MAX: u128 = 60_000;

fn start() -> (Cluster, Vec<Faults>) {
    let mut cluster = Cluster::prepare(ClusterOptions::default());
    let faults = Faults::of_all(&mut cluster);
    cluster.start_all();
    (cluster, faults)
}

/// The log times of all entries, in order.
fn log_times(cluster: &Cluster, id: u32) -> Vec<String> {
    let mut times = Vec::new();
    let mut from = 1;
    loop {
        let page: serde_json::Value =
            cluster.replica(id).get(&format!("/v1/log?from={from}&limit=1000")).expect(200).json();
        let entries = page["entries"].as_array().expect("expected a list");
        // No-op timestamps are irrelevant.
        let sql = entries.iter().filter(|entry| entry["kind"] != "noop");
        times.extend(sql.filter_map(|entry| Some(entry["time"].as_str()?.to_owned())));
        match entries.last().and_then(|last| last["slot"].as_u64()) {
            Some(last) => from = last + 1,
            None => return times,
        }
    }
}

#[test]
fn clock_jumps_preserve_linearizability() {
    if !are_met(&[needs::PRELOAD]) {
        return;
    }
    with_seeds(|random| {
        let (mut cluster, faults) = start();
        HistoryRecorder::during(&mut cluster, random, Keys::Undated, |_, random, recorder| {
            let jumps = [-30 * 24 * HOUR_MS, -5 * HOUR_MS, -10_000, 0, 10_000, HOUR_MS, 30 * 24 * HOUR_MS];
            for _ in 0..6 {
                recorder.wait_for_more(60);
                let jump = *random.pick(&jumps);
                random.pick(&faults).set_clock(jump);
            }
        });
        let times = log_times(&cluster, 1);
        assert!(times.len() > 100, "only {} entries have a timestamp", times.len());
        assert!(times.is_sorted(), "log time went backwards");
    });
}

/// Stores and returns the statement's current time, in milliseconds since the Unix epoch.
const INSERT: &str = "INSERT INTO times(at) VALUES(round(1000 * unixepoch('subsec'))) RETURNING at";

/// The current time as seen by a statement.
fn log_time(cluster: &Cluster, id: u32) -> u64 {
    cluster.replica(id).run("clock", INSERT)[0][0].as_u64().expect("expected a time")
}

/// The current time as seen by an interactive transaction.
fn log_time_in_transaction(cluster: &Cluster, id: u32) -> u64 {
    let replica = cluster.replica(id);
    let started: serde_json::Value = replica.post("/v1/db/clock/transactions", &json!({})).expect(201).json();
    let id = started["transaction"].as_str().expect("expected an ID");
    let response = replica.post(&format!("/v1/db/clock/query?transaction={id}"), &json!({"sql": INSERT})).expect(200);
    replica.post(&format!("/v1/db/clock/transactions/{id}/commit"), &json!({})).expect(200);
    response.rows()[0][0].as_u64().expect("expected a time")
}

#[test]
fn log_time_ignores_one_wrong_clock() {
    if !are_met(&[needs::PRELOAD]) {
        return;
    }
    let (cluster, faults) = start();
    cluster.create_with("clock", "times(at INTEGER)");
    let leader = cluster.leader();
    let mut last = log_time(&cluster, leader);
    let jumps = [5, -5, 24 * 365, 0].map(|hours| (leader, hours));
    let wrong = cluster.follower();
    for (wrong, hours) in jumps.into_iter().chain([(wrong, 24 * 365), (wrong, -24 * 365)]) {
        faults[wrong as usize - 1].set_clock(hours * HOUR_MS);
        let times = cluster.ids().into_iter().flat_map(|id| [log_time, log_time_in_transaction].map(|seen| (seen, id)));
        for (seen, id) in times {
            let time = seen(&cluster, id);
            let now = SystemTime::now()
                .duration_since(SystemTime::UNIX_EPOCH)
                .expect("clock is before the Unix epoch")
                .as_millis();
            assert!(time >= last, "log time went backwards from {last} to {time}");
            assert!(
                u128::from(time) <= now + AHEAD_MS_MAX,
                "log time {time} is too far ahead of wall-clock time {now}"
            );
            last = time;
        }
    }
    cluster.assert_same_everywhere();
}

/// While the leader's clock is behind, only entries advance log time, so a transaction cannot estimate it from an older one.
#[test]
fn transaction_never_sees_a_time_before_the_last_write() {
    if !are_met(&[needs::PRELOAD]) {
        return;
    }
    let (cluster, faults) = start();
    cluster.create_with("clock", "times(at INTEGER)");
    faults.iter().for_each(|faults| faults.set_clock(-HOUR_MS));
    for id in cluster.ids().into_iter().cycle().take(90) {
        let written = log_time(&cluster, id);
        let seen = log_time_in_transaction(&cluster, id);
        assert!(seen >= written, "log time went backwards from {written} to {seen}");
    }
}
