//! Faults on several machines at once, which only an operator can repair.

use std::fs::File;
use std::os::unix::fs::FileExt as _;
use std::path::Path;

use d3b::DatabaseId;
use d3b_tests::operator::Operator;

use super::System;
use super::bystander::Bystander;
use crate::failure::{Checked, Oracle, successful};
use crate::script::{MACHINES, Mishap, READER};

impl System {
    pub fn disaster(&mut self, mishaps: [Mishap; MACHINES as usize]) -> Checked {
        let mishaps = (1..).zip(mishaps);
        let copies = tempfile::tempdir().expect("no temp directory");
        let copy_of = |machine: u32| copies.path().join(machine.to_string());
        for (machine, _) in mishaps.clone().filter(|(_, mishap)| *mishap == Mishap::OldCopy) {
            self.cluster.replica(machine).copy_disk(&copy_of(machine));
            self.cluster.replica_mut(machine).kill();
            self.start_replica(machine);
            self.settle("a replica restarts")?;
        }
        // Any machine may be the only survivor, so all must have every acknowledged write.
        let rows = self.bystander.take().map_or(0, Bystander::stop);
        for machine in self.healthy() {
            successful(self.get(&self.url(machine, "/v1/db?level=linearizable"))?)?;
        }
        self.watch()?;
        for (machine, mishap) in mishaps {
            let replica = self.cluster.replica_mut(machine);
            match mishap {
                Mishap::None => {}
                Mishap::Down => replica.kill(),
                Mishap::FullDisk => drop(self.disks.get(&machine).map(|disk| disk.fill())),
                Mishap::LostDisk => replica.lose_disk(),
                Mishap::OldCopy => replica.restore_disk(&copy_of(machine)),
                Mishap::CorruptLog => {
                    replica.stop();
                    corrupt(&replica.data_dir.join("log.sqlite3"));
                }
                Mishap::CorruptCatalogue => {
                    replica.stop();
                    corrupt(&replica.database_file(&DatabaseId::catalogue().to_string()));
                }
            }
        }
        let mut operator = Operator::of(&mut self.cluster);
        operator.token.clone_from(&self.client.token);
        operator.timeout = 2 * self.patience;
        let healed = operator.heal();
        self.cluster.ids().into_iter().try_for_each(|machine| self.health.skip_log(self.cluster.replica(machine)))?;
        if let Err(transcript) = healed {
            println!("{transcript}");
            let end = transcript.floor_char_boundary(transcript.len().saturating_sub(2_500));
            return Oracle::Operator.fail("the operator is stuck", &transcript[end..]);
        }
        for machine in self.cluster.ids() {
            // A fault that nothing has noticed yet must not outlast the step.
            let _ = std::fs::remove_file(self.cluster.replica(machine).data_dir.join("lost+found"));
            self.filled.insert(machine);
        }
        self.health.epoch = None;
        // A recovery makes a read replica a voter.
        if self.has_reader && !self.status(READER)?["recovered_from"].is_null() {
            self.has_reader = false;
            self.cluster.replica_mut(READER).flags.retain(|flag| flag != "--reader");
        }
        self.bystander = Some(Bystander::start(&self.client, self.cluster.endpoints(), self.patience, rows));
        self.settle("the cluster is healthy after a disaster")
    }
}

/// Overwrites all of a file but its header.
fn corrupt(path: &Path) {
    let file = File::options().write(true).open(path).expect("failed to open file");
    let length = file.metadata().expect("failed to read file size").len() as usize;
    file.write_all_at(&vec![0x55; length - 100], 100).expect("failed to overwrite file");
}
