//! Links between replicas that are bad, or cut in one or both directions.

use std::time::Duration;

use d3b_tests::faults::needs::{self, are_met};
use d3b_tests::faults::network::{CUT, LinkQuality, VirtualNetwork};
use d3b_tests::faults::with_seeds;
use d3b_tests::recorder::{HistoryRecorder, Keys};
use d3b_tests::rng::Random;
use d3b_tests::wait::wait_until_within;
use d3b_tests::{Cluster, ClusterOptions};

/// Three replicas, each on a host of its own.
fn start(random: &mut Random) -> (Cluster, VirtualNetwork) {
    let network = VirtualNetwork::new(3, random.word());
    (Cluster::with(ClusterOptions::default().on(network.replicas())), network)
}

/// Runs a test with such a cluster while clients work, and verifies what they were told.
fn at_work(test: impl Fn(&mut Random, &Cluster, &VirtualNetwork, &HistoryRecorder)) {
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
fn a_leader_that_is_cut_off_answers_nothing_and_the_others_go_on() {
    at_work(|_, cluster, network, recorder| {
        for _ in 0..3 {
            recorder.wait_for_more(50);
            let alone = cluster.leader();
            let others = cluster.others(alone);
            others.iter().for_each(|id| network.cut(alone, *id));
            cluster.leader_among(&others);
            recorder.wait_for_more(100);
            // The clients still reach it, but it must not answer them.
            cluster.replica(alone).wait_no_quorum();
            network.heal();
            cluster.leader();
        }
    });
}

#[test]
fn links_that_are_cut_one_way_do_not_stop_a_connected_majority() {
    at_work(|random, cluster, network, recorder| {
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
                // Each replica reaches only the next one, in a ring.
                4 => [(leader, one), (one, two), (two, leader)]
                    .iter()
                    .for_each(|(from, to)| network.set(*from, *to, CUT)),
                _ => network.cut(leader, one),
            }
            if round != 4 {
                // Two replicas still reach each other, so there must be progress.
                recorder.wait_for_more(100);
            }
            network.heal();
            cluster.leader();
        }
    });
}

#[test]
fn lost_late_and_duplicate_packets_keep_histories_linearizable() {
    at_work(|random, cluster, network, recorder| {
        for _ in 0..3 {
            let bad = LinkQuality {
                cut: false,
                loss: random.below(8),
                duplicated: random.below(20),
                reordered: random.below(30),
                delay: random.below(10),
                jitter: random.below(20),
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

/// TCP doubles the time between its retries. So after a cut a connection could stay silent for as long as the cut has
/// lasted.
#[test]
fn connections_over_a_cut_link_are_closed_and_opened_again() {
    /// Much longer than it takes, and shorter than the timeouts of the kernel.
    const GIVEN_UP: Duration = Duration::from_secs(15);
    if !are_met(&[needs::NETWORK]) {
        return;
    }
    with_seeds(|random| {
        let (cluster, network) = start(random);
        for leads in [true, false, true] {
            let alone = if leads { cluster.leader() } else { cluster.follower() };
            let others = cluster.others(alone);
            others.iter().for_each(|id| network.cut(alone, *id));
            wait_until_within(GIVEN_UP, "the replica has closed its connections over the cut", || {
                others.iter().all(|id| !cluster.replica(alone).speaks_to(cluster.replica(*id)))
            });
            let leader = cluster.leader_among(&others);
            wait_until_within(GIVEN_UP, "the leader has closed its connection over the cut", || {
                !cluster.replica(leader).speaks_to(cluster.replica(alone))
            });
            network.heal();
            wait_until_within(GIVEN_UP, "the replica takes part again", || cluster.replica(alone).is_ready());
        }
    });
}
