//! Power failures, which lose all unsynced data.

use d3b_tests::faults::mounts::{LoopDisk, unshare_mounts};
use d3b_tests::faults::needs::{self, are_met};
use d3b_tests::faults::preload::{CallFault, FaultRule, Faults, SystemCall};
use d3b_tests::faults::with_seeds;
use d3b_tests::recorder::{HistoryRecorder, Keys};
use d3b_tests::wait::wait_for;
use d3b_tests::{Cluster, ClusterOptions};

/// Sets up three replicas, each with its own disk, without starting them.
fn prepare() -> (Cluster, Vec<LoopDisk>) {
    let cluster = Cluster::prepare(ClusterOptions::default());
    let disks = cluster.ids().into_iter().map(|id| {
        let image = cluster.directory().join(format!("replica-{id}.ext4"));
        LoopDisk::new(&image, &cluster.replica(id).data_dir, 128)
    });
    let disks = disks.collect();
    (cluster, disks)
}

/// Cuts and restores the power of the given replicas.
fn cut(cluster: &mut Cluster, disks: &[LoopDisk], ids: &[u32]) {
    println!("cutting power of replicas {ids:?}");
    // Pause the processes first: a file system that has lost its journal may report success for a sync.
    ids.iter().for_each(|id| cluster.replica(*id).pause());
    ids.iter().for_each(|id| disks[*id as usize - 1].cut_power());
    ids.iter().for_each(|id| cluster.replica_mut(*id).kill());
    ids.iter().for_each(|id| disks[*id as usize - 1].restore_power());
}

#[test]
fn power_failure_loses_no_acknowledged_writes() {
    if !are_met(&[needs::LOOP]) {
        return;
    }
    unshare_mounts();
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

/// Proves that the previous test can fail: if syncs are no-ops, the replicas or the checker must detect the loss.
#[test]
fn power_failure_after_ineffective_syncs_is_detected() {
    if !are_met(&[needs::LOOP, needs::PRELOAD]) {
        return;
    }
    unshare_mounts();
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
        let exited = wait_for("every replica is ready or has exited", || {
            let states = all.iter().map(|id| {
                let replica = cluster.replica_mut(*id);
                let running = replica.is_running() && replica.exit_status().is_none();
                if running { replica.leader().map(|_| false) } else { Some(true) }
            });
            let states: Option<Vec<bool>> = states.collect();
            states.map(|exited| exited.contains(&true))
        });
        if exited {
            println!("the replicas detected the loss");
        } else {
            cluster.wait_ready();
            let violation = history.violation(&cluster).expect_err("acknowledged writes should have been lost");
            println!("the checker detected the loss: {violation}");
        }
        drop(disks);
    });
}
