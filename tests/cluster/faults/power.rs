//! Power cuts, which lose everything that was not synced.

use d3b_tests::faults::mounts::{LoopDisk, own_mounts};
use d3b_tests::faults::needs::{self, are_met};
use d3b_tests::faults::preload::{CallFault, FaultRule, Faults, SystemCall};
use d3b_tests::faults::with_seeds;
use d3b_tests::recorder::{HistoryRecorder, Keys};
use d3b_tests::wait::wait_for;
use d3b_tests::{Cluster, ClusterOptions};

/// Three replicas with a disk each. They are not started yet.
fn prepare() -> (Cluster, Vec<LoopDisk>) {
    let cluster = Cluster::prepare(ClusterOptions::default());
    let disks = cluster.ids().into_iter().map(|id| {
        let image = cluster.directory().join(format!("replica-{id}.ext4"));
        LoopDisk::new(&image, &cluster.replica(id).data_dir, 128)
    });
    let disks = disks.collect();
    (cluster, disks)
}

/// Cuts the power of some replicas, and restores it.
fn cut(cluster: &mut Cluster, disks: &[LoopDisk], ids: &[u32]) {
    println!("the power of replicas {ids:?} is cut");
    // The processes must stop before the power does: without its journal, a file system may report success for a sync.
    ids.iter().for_each(|id| cluster.replica(*id).pause());
    ids.iter().for_each(|id| disks[*id as usize - 1].cut_power());
    ids.iter().for_each(|id| cluster.replica_mut(*id).kill());
    ids.iter().for_each(|id| disks[*id as usize - 1].restore_power());
}

#[test]
fn a_power_cut_loses_nothing_that_was_acknowledged() {
    if !are_met(&[needs::LOOP]) {
        return;
    }
    own_mounts();
    with_seeds(|random| {
        let (mut cluster, disks) = prepare();
        cluster.start_all();
        let recorder = HistoryRecorder::start(&cluster, random, Keys::Dated);
        for everyone in [true, false, true] {
            recorder.wait_for_more(60 + random.below(60));
            let mut ids = cluster.ids();
            if !everyone {
                ids = vec![*random.pick(&ids)];
            }
            cut(&mut cluster, &disks, &ids);
            cluster.start_all();
        }
        recorder.wait_for_more(60);
        recorder.finish().verify(&cluster);
        drop(disks);
    });
}

/// Shows that the test above can fail: if syncs only pretend to succeed, the replicas or the checks must notice the
/// loss.
#[test]
fn a_power_cut_after_false_syncs_is_noticed() {
    if !are_met(&[needs::LOOP, needs::PRELOAD]) {
        return;
    }
    own_mounts();
    with_seeds(|random| {
        let (mut cluster, disks) = prepare();
        let faults = Faults::of_all(&mut cluster);
        cluster.start_all();
        let recorder = HistoryRecorder::start(&cluster, random, Keys::Dated);
        recorder.wait_for_more(20);
        let lie = FaultRule { call: SystemCall::Sync, path: "/", skip: 0, count: 0, fault: CallFault::Lie };
        faults.iter().for_each(|faults| faults.set(lie));
        recorder.wait_for_more(100);
        let history = recorder.finish();
        faults.iter().for_each(Faults::clear);
        let all = cluster.ids();
        cut(&mut cluster, &disks, &all);
        all.iter().for_each(|id| cluster.replica_mut(*id).start());
        let refused = wait_for("each replica is ready or refuses", || {
            let states = all.iter().map(|id| {
                let replica = cluster.replica_mut(*id);
                let running = replica.is_running() && replica.has_ended().is_none();
                if running { replica.leader().map(|_| false) } else { Some(true) }
            });
            let states: Option<Vec<bool>> = states.collect();
            states.map(|refused| refused.contains(&true))
        });
        if refused {
            println!("the replicas have noticed");
        } else {
            cluster.wait_ready();
            let violation = history.violation(&cluster).expect_err("acknowledged writes are lost");
            println!("the checks have noticed: {violation}");
        }
        drop(disks);
    });
}
