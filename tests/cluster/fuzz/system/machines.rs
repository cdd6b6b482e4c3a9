//! Machine faults and membership changes.

use std::collections::BTreeSet;
use std::fs;
use std::path::PathBuf;

use d3b_tests::faults::network::{CUT, VirtualNetwork};
use serde_json::Value;

use super::System;
use super::health::MEMORY_MAX;
use crate::failure::{Checked, body, elements, successful};
use crate::script::{Fault, READER};

/// Address space for thread stacks and allocator arenas, in bytes. The kernel counts it although little of it is resident.
const RESERVED_BYTES: u64 = 1 << 30;

pub(super) struct Impairment {
    pub machine: u32,
    remedy: Remedy,
}

enum Remedy {
    Start,
    Resume,
    Reconnect,
    Delete(PathBuf),
}

impl System {
    pub(super) fn start_replica(&mut self, machine: u32) {
        let replica = self.cluster.replica_mut(machine);
        replica.start();
        replica.process().limit_memory(MEMORY_MAX + RESERVED_BYTES);
    }

    /// Waits until every replica is ready and sees exactly the running replicas as members, all of them healthy and in their roles.
    pub(super) fn settle(&mut self, what: &str) -> Checked {
        let epoch = self.wait(what, |system| {
            let mut statuses = Vec::new();
            for machine in system.cluster.ids() {
                if let Err(state) = system.client.attempt("GET", &system.url(machine, "/readyz"), None, b"") {
                    return Ok(Err(state));
                }
                statuses.push(system.status(machine)?);
            }
            let running: BTreeSet<_> = statuses.iter().map(|status| status["replica"].as_u64()).collect();
            let reader =
                statuses.get(READER as usize - 1).filter(|_| system.has_reader).map(|status| &status["replica"]);
            let role = |member: &Value| if Some(&member["id"]) == reader { "reader" } else { "voter" };
            let unsettled = statuses.iter().find(|status| {
                let members = elements(&status["replicas"]);
                members.iter().map(|member| member["id"].as_u64()).collect::<BTreeSet<_>>() != running
                    || members.iter().any(|member| member["role"] != role(member) || member["disk_full"] == true)
                    || !elements(&status["out_of_service"]).iter().all(|it| system.health.is_injected(&it.to_string()))
                    || status["epoch"] != statuses[0]["epoch"]
            });
            Ok(unsettled.map_or(Ok(statuses[0]["epoch"].as_u64()), |status| Err(status.to_string())))
        })?;
        self.health.epoch = epoch;
        Ok(())
    }

    pub fn impair(&mut self, machine: u32, fault: Fault) -> Checked {
        self.heal()?;
        if !self.cluster.ids().contains(&machine) {
            return Ok(());
        }
        let remedy = match fault {
            Fault::Kill => {
                self.cluster.replica_mut(machine).kill();
                Remedy::Start
            }
            Fault::Pause => {
                self.cluster.replica(machine).pause();
                Remedy::Resume
            }
            Fault::FullDisk => {
                let Some(disk) = self.disks.get(&machine) else { return Ok(()) };
                self.filled.insert(machine);
                self.health.full_disks.insert(machine);
                Remedy::Delete(disk.fill())
            }
            Fault::Partition | Fault::OneWayPartition => {
                let Some(network) = &self.network else { return Ok(()) };
                for peer in self.cluster.ids_except(machine) {
                    network.set(machine, peer, CUT);
                    if fault == Fault::Partition {
                        network.set(peer, machine, CUT);
                    }
                }
                Remedy::Reconnect
            }
        };
        if matches!(remedy, Remedy::Resume | Remedy::Reconnect) {
            self.health.isolated = Some(machine);
            self.bystander.iter().for_each(|it| it.avoid(Some(self.cluster.replica(machine).url(""))));
        }
        self.impairment = Some(Impairment { machine, remedy });
        Ok(())
    }

    pub fn heal(&mut self) -> Checked {
        let Some(Impairment { machine, remedy }) = self.impairment.take() else { return Ok(()) };
        match remedy {
            Remedy::Start => self.start_replica(machine),
            Remedy::Resume => self.cluster.replica(machine).resume(),
            Remedy::Reconnect => self.network.iter().for_each(VirtualNetwork::heal),
            Remedy::Delete(filler) => fs::remove_file(filler).expect("failed to delete filler file"),
        }
        self.bystander.iter().for_each(|it| it.avoid(None));
        self.settle("an impaired replica recovers")?;
        self.watch()?;
        self.health.isolated = None;
        Ok(())
    }

    pub fn skew_clock(&self, machine: u32, seconds: i64) {
        self.faults
            .iter()
            .for_each(|(other, faults)| faults.set_clock(if *other == machine { 1000 * seconds } else { 0 }));
    }

    pub fn crash_all(&mut self) -> Checked {
        self.heal()?;
        self.cluster.kill_all();
        self.cluster.ids().into_iter().for_each(|machine| self.start_replica(machine));
        self.settle("the cluster restarts")
    }

    pub fn wipe(&mut self, machine: u32) -> Checked {
        self.impair(machine, Fault::Kill)?;
        self.cluster.replica_mut(machine).lose_disk();
        self.faults[&machine].clear();
        // Without the start of the log, the replica needs a snapshot.
        self.compact()?;
        self.health.epoch = None;
        self.impairment = None;
        self.start_replica(machine);
        self.settle("a wiped replica rejoins")
    }

    /// Adds a machine, and returns its number.
    pub fn join(&mut self) -> Checked<u32> {
        self.heal()?;
        self.health.epoch = None;
        let machine = self.cluster.prepare_join();
        // A wiped replica may have taken the machine's number as its ID.
        self.cluster.replica_mut(machine).passes_id = false;
        if machine == READER && self.has_reader {
            self.cluster.replica_mut(machine).flags.push("--reader".to_owned());
        }
        self.start_replica(machine);
        self.settle("a new replica joins")?;
        Ok(machine)
    }

    pub fn remove(&mut self, machine: u32) -> Checked {
        let id = self.status(machine)?["replica"].take();
        self.cluster.replica_mut(machine).lose_disk();
        let log = self.cluster.replica(machine).log.clone();
        self.cluster.forget(machine);
        self.health.forget(machine);
        fs::remove_file(log).expect("failed to delete log file");
        self.health.epoch = None;
        self.wait("a replica is removed", |system| {
            let response = system.write("DELETE", &format!("/v1/cluster/replicas/{id}"), b"")?;
            Ok(if response.status < 300 || response.status == 404 { Ok(()) } else { Err(response.text()) })
        })?;
        self.settle("the cluster shrinks")
    }

    /// A transfer may fail, for example during an election.
    pub fn transfer_leadership(&self) {
        let _ = self.client.attempt("POST", &self.any_url("/v1/cluster/transfer?timeout=2s"), None, b"{}");
    }

    /// Waits until all that the healthy replicas have applied is durable. No database may hold that back.
    pub fn checkpoint(&mut self) -> Checked {
        for machine in self.healthy() {
            let applied = self.status(machine)?["applied"].as_u64();
            self.wait("all databases are durable", |system| {
                let response = system.read("POST", &system.url(machine, "/v1/admin/snapshot"), b"")?;
                Ok(if body(&response)["slot"].as_u64() >= applied { Ok(()) } else { Err(response.text()) })
            })?;
        }
        Ok(())
    }

    /// Compacts the logs past all that the healthy replicas have applied.
    pub fn compact(&mut self) -> Checked {
        let applied = self.status(self.healthy()[0])?["applied"].as_u64().expect("missing applied slot");
        for machine in self.healthy() {
            self.wait("the log is compacted", |system| {
                successful(system.read("POST", &system.url(machine, "/v1/admin/snapshot"), b"")?)?;
                let response = successful(system.read("POST", &system.url(machine, "/v1/admin/compact"), b"")?)?;
                // A continuous backup retains the last few minutes of the log, and a failed sync all that is not durable.
                let is_retained = system.backups.is_some() || system.health.unsynced.contains(&machine);
                if body(&response)["base"].as_u64() >= Some(applied) || is_retained {
                    return Ok(Ok(()));
                }
                // So does the snapshot of an earlier join, until this withdraws it.
                system.read("POST", &system.url(machine, "/v1/admin/compact?erase=true&to_slot=1"), b"")?;
                Ok(Err(format!("{} is before {applied}", response.text())))
            })?;
        }
        Ok(())
    }
}
