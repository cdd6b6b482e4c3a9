//! Lossy links and symmetric and asymmetric network partitions.

use std::time::Duration;

use d3b::api::LogPage;
use d3b_tests::faults::needs::{self, are_met};
use d3b_tests::faults::network::{CUT, LinkQuality, VirtualNetwork};
use d3b_tests::faults::with_seeds;
use d3b_tests::recorder::{HistoryRecorder, Keys};
use d3b_tests::rng::Random;
use d3b_tests::wait::wait_until_within;
use d3b_tests::{Cluster, ClusterOptions};
use serde_json::json;

/// Starts three replicas, each on its own virtual host.
fn start(random: &mut Random) -> (Cluster, VirtualNetwork) {
    let network = VirtualNetwork::new(3, random.word());
    (Cluster::with(ClusterOptions::default().on(network.replicas())), network)
}

/// Runs a test under client load and verifies the recorded history.
fn under_load(test: impl Fn(&mut Random, &Cluster, &VirtualNetwork, &HistoryRecorder)) {
    if !are_met(&[needs::NETWORK]) {
        return;
    }
    with_seeds(|random| {
        let (mut cluster, network) = start(random);
        HistoryRecorder::during(&mut cluster, random, Keys::Dated, |cluster, random, recorder| {
            test(random, cluster, &network, recorder);
        });
    });
}

#[test]
fn isolated_leader_stops_serving_and_majority_continues() {
    under_load(|_, cluster, network, recorder| {
        for _ in 0..3 {
            recorder.wait_for_more(50);
            let isolated = cluster.leader();
            let others = cluster.others(isolated);
            others.iter().for_each(|id| network.cut(isolated, *id));
            cluster.leader_among(&others);
            recorder.wait_for_more(100);
            // Clients can still reach the old leader, but it must reject their requests.
            cluster.replica(isolated).wait_no_quorum();
            network.heal();
            cluster.leader();
        }
    });
}

#[test]
fn asymmetric_partitions_do_not_stop_connected_majority() {
    under_load(|random, cluster, network, recorder| {
        for round in 0..6 {
            recorder.wait_for_more(50);
            let leader = cluster.leader();
            let others = cluster.others(leader);
            let one = others[0];
            let two = others[1];
            match round {
                0 => others.iter().for_each(|id| network.set(leader, *id, CUT)),
                1 => others.iter().for_each(|id| network.set(*id, leader, CUT)),
                2 => network.set(leader, *random.pick(&others), CUT),
                3 => network.set(*random.pick(&others), leader, CUT),
                // Break every link in one direction, leaving a one-way ring.
                4 => [(leader, one), (one, two), (two, leader)]
                    .iter()
                    .for_each(|(from, to)| network.set(*from, *to, CUT)),
                _ => network.cut(leader, one),
            }
            if round != 4 {
                // Two replicas can still reach each other, so the cluster must make progress.
                recorder.wait_for_more(100);
            }
            network.heal();
            cluster.leader();
        }
    });
}

#[test]
fn lossy_network_preserves_linearizability() {
    under_load(|random, cluster, network, recorder| {
        for _ in 0..3 {
            let bad = LinkQuality {
                cut: false,
                loss: random.below(8),
                duplicated: random.below(20),
                reordered: random.below(30),
                delay: random.below(10),
                jitter: random.below(20),
                rate: None,
            };
            network.set_all(bad);
            recorder.wait_for_more(100);
            // One link is much worse than the others.
            let (from, to) = *random.pick(&[(1, 2), (1, 3), (2, 1), (2, 3), (3, 1), (3, 2)]);
            network.set(from, to, LinkQuality { loss: 40, ..bad });
            recorder.wait_for_more(100);
        }
        network.heal();
        cluster.leader();
    });
}

/// TCP backs off exponentially, so after a partition heals, an old connection could stay silent for as long as the
/// partition lasted.
#[test]
fn reconnects_after_partition() {
    /// Much longer than expected, but shorter than the kernel's TCP timeouts.
    const TIMEOUT: Duration = Duration::from_secs(15);
    if !are_met(&[needs::NETWORK]) {
        return;
    }
    with_seeds(|random| {
        let (cluster, network) = start(random);
        for is_leader in [true, false, true] {
            let isolated = if is_leader { cluster.leader() } else { cluster.follower() };
            let others = cluster.others(isolated);
            others.iter().for_each(|id| network.cut(isolated, *id));
            wait_until_within(TIMEOUT, "the isolated replica closes its peer connections", || {
                others.iter().all(|id| !cluster.replica(isolated).is_connected_to(cluster.replica(*id)))
            });
            let leader = cluster.leader_among(&others);
            wait_until_within(TIMEOUT, "the leader closes its connection to the isolated replica", || {
                !cluster.replica(leader).is_connected_to(cluster.replica(isolated))
            });
            network.heal();
            wait_until_within(TIMEOUT, "the replica rejoins", || cluster.replica(isolated).is_ready());
        }
    });
}

/// Each of these writes takes several election timeouts to transfer.
#[test]
fn large_writes_on_slow_links_cause_no_election() {
    if !are_met(&[needs::NETWORK]) {
        return;
    }
    with_seeds(|random| {
        let (cluster, network) = start(random);
        cluster.create_with("large", "t(x)");
        let leader = cluster.replica(cluster.leader());
        let before = leader.cluster_info();
        network.set_all(LinkQuality { rate: Some(1_000_000), ..LinkQuality::default() });
        for id in [leader.id, cluster.follower()] {
            let body = json!({ "sql": "INSERT INTO t VALUES(length(?))", "args": ["x".repeat(2_000_000)] });
            cluster.replica(id).post("/v1/db/large/query?timeout=60s", &body).expect(200);
        }
        let after = leader.cluster_info();
        assert_eq!(after.ballot, before.ballot);
        let log: LogPage = leader.get(&format!("/v1/log?from={}", before.commit + 1)).expect(200).json();
        assert_eq!(json!(log.entries).to_string().matches("INSERT INTO t").count(), 2, "no write is resent");
    });
}
