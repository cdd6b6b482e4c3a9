//! Random, overlapping faults of all kinds.

use std::time::Duration;

use d3b_tests::faults::needs::{self, are_met};
use d3b_tests::faults::network::{CUT, LinkQuality, VirtualNetwork};
use d3b_tests::faults::preload::{CallFault, FaultRule, Faults, SystemCall};
use d3b_tests::faults::with_seeds;
use d3b_tests::recorder::{HistoryRecorder, Keys};
use d3b_tests::rng::Random;
use d3b_tests::{Cluster, ClusterOptions};

/// Number of faults per run.
const FAULTS: u64 = 12;
/// How long to wait after a fault if the cluster has no quorum.
const FAULT_MAX: Duration = Duration::from_secs(1);

/// A cluster with every kind of fault injection enabled.
struct FaultyCluster {
    cluster: Cluster,
    network: VirtualNetwork,
    faults: Vec<Faults>,
    paused: Vec<u32>,
}

impl FaultyCluster {
    fn new(random: &mut Random) -> FaultyCluster {
        let network = VirtualNetwork::new(3, random.word());
        let mut cluster = Cluster::prepare(ClusterOptions::default().on(network.replicas()));
        let faults = Faults::of_all(&mut cluster);
        cluster.start_all();
        FaultyCluster { cluster, network, faults, paused: Vec::new() }
    }

    /// Injects a random fault into a random replica.
    fn inject_fault(&mut self, random: &mut Random) {
        let victim = *random.pick(&self.cluster.ids());
        let other = *random.pick(&self.cluster.ids_except(victim));
        let faults = &self.faults[victim as usize - 1];
        let path = *random.pick(&["/log.sqlite3", "/databases/", "/blobs/"]);
        let skip = u32::try_from(random.below(10)).expect("value fits in usize");
        match random.below(10) {
            0 => {
                println!("kill {victim}");
                self.cluster.replica_mut(victim).kill();
                self.paused.retain(|id| *id != victim);
            }
            1 => self.pause(victim),
            2 => self.network.cut(victim, other),
            3 => self.network.set(victim, other, CUT),
            4 => {
                let loss = random.below(10);
                self.network.set_all(LinkQuality {
                    cut: false,
                    loss,
                    duplicated: 10,
                    reordered: 10,
                    delay: 5,
                    jitter: 20,
                    rate: None,
                });
            }
            5 => faults.set(FaultRule {
                call: SystemCall::Sync,
                path,
                skip: 0,
                count: 0,
                fault: CallFault::Delay(200_000),
            }),
            6 => faults.set(FaultRule { call: SystemCall::Write, path, skip, count: 1, fault: CallFault::TearAndKill }),
            7 => faults.set(FaultRule {
                call: SystemCall::Sync,
                path,
                skip,
                count: 1,
                fault: CallFault::Fail(libc::EIO),
            }),
            8 => faults.set(FaultRule {
                call: SystemCall::Write,
                path,
                skip,
                count: 1,
                fault: CallFault::Tear(libc::ENOSPC),
            }),
            _ => faults.set_clock(*random.pick(&[-5 * 3_600_000, -20_000, 0, 20_000, 5 * 3_600_000])),
        }
    }

    fn pause(&mut self, victim: u32) {
        if self.cluster.live().contains(&victim) && !self.paused.contains(&victim) {
            println!("pause {victim}");
            self.cluster.replica(victim).pause();
            self.paused.push(victim);
        }
    }

    /// Clears all faults and waits until every replica is ready.
    fn repair(&mut self) {
        println!("repair");
        self.network.heal();
        self.faults.iter().for_each(Faults::clear);
        for id in self.paused.drain(..) {
            self.cluster.replica(id).resume();
        }
        for id in self.cluster.ids() {
            if self.cluster.replica(id).is_running() {
                let _ = self.cluster.replica_mut(id).exit_status();
            }
            if !self.cluster.replica(id).is_running() {
                self.cluster.replica_mut(id).start();
            }
        }
        self.cluster.ids().into_iter().for_each(|id| self.cluster.revive(id));
    }
}

#[test]
fn mixed_faults_preserve_linearizability() {
    if !are_met(&[needs::NETWORK, needs::PRELOAD]) {
        return;
    }
    with_seeds(|random| {
        let mut world = FaultyCluster::new(random);
        let recorder = HistoryRecorder::start(&world.cluster, random, Keys::Undated);
        for _ in 0..FAULTS {
            world.inject_fault(random);
            recorder.wait_for_more_if_possible(20, FAULT_MAX);
            if random.percent(30) {
                world.repair();
                recorder.wait_for_more(20);
            }
        }
        world.repair();
        recorder.wait_for_more(50);
        recorder.finish().verify(&world.cluster);
    });
}
