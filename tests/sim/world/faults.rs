//! Fault injection.

use std::collections::BTreeSet;

use d3b::{ReplicaId, Slot};
use d3b_driver::Event;
use d3b_engine::EXECUTION;
use d3b_paxos::starts::StartCheck;

use super::disk::Disk;
use super::identity::Hosts;
use super::machine::Machine;
use super::oracle::Violation;
use super::scenario::Fault;
use super::workload::Register;
use super::world::{SimEvent, World, disk_id};

impl<M: Machine> World<M> {
    /// Injects a random fault and schedules the next one.
    pub(super) fn next_fault(&mut self) -> Result<(), Violation> {
        if !self.faults_enabled {
            return Ok(());
        }
        let interval = self.scenario.fault_interval_us;
        let delay = self.random.around(interval);
        self.after(delay, SimEvent::Fault);
        let ids = self.ids();
        let victim = *self.random.pick(&ids);
        let register = Register::Row(self.random.below(self.scenario.registers));
        self.check_stale(victim, register)?;
        // A restarted peer could not recognize a mistaken copy.
        if self.scenario.faults.is_empty() || self.nodes.values().any(|node| node.set_aside.is_some()) {
            return Ok(());
        }
        let faults = self.scenario.faults.clone();
        let fault = *self.random.pick(&faults);
        if self.inject(fault, victim, &ids)? {
            *self.faults.entry(fault).or_default() += 1;
            self.note(1_000, |_| format!("*** {} ({victim})", fault.name()));
        }
        Ok(())
    }

    /// Whether the cluster can tolerate permanently losing `victim`.
    pub(super) fn may_lose(&self, victim: ReplicaId) -> bool {
        let mut lost = self.lost();
        let members = &self.oracle.core.last_configuration().members;
        self.is_formed() && members.contains_key(&victim) && lost.insert(victim) && self.tolerates(&lost)
    }

    /// Whether another founding member still has its disk. If all founders were wiped, they would bootstrap a new
    /// cluster.
    fn may_forget(&self, victim: ReplicaId) -> bool {
        let mut founders = self.nodes.values().filter(|node| !node.joins && node.id != victim);
        founders.any(|node| !node.wiped && node.disk.log.get().configuration().is_some())
    }

    /// Whether every other member would recognize the saved copy of the replica's disk as stale, so that any majority
    /// would detect it. A replica that was the only voter contacts no peers and finds out only if they reach it in
    /// time, which network faults may prevent (see d3b-recovery(7)).
    pub(super) fn would_detect_stale_disk(&self, victim: ReplicaId) -> bool {
        let Some((copy, _)) = &self.nodes[&victim].copy else { return false };
        if copy.log.get().configuration().is_none_or(|configuration| configuration.voters().eq([victim])) {
            return false;
        }
        let own = copy.starts.own.clone();
        let recognises =
            |id: &ReplicaId| self.nodes[id].disk.starts.clone().hear(victim, copy.id, &own) == StartCheck::RolledBack;
        let members = self.oracle.core.last_configuration().members.keys();
        members.filter(|id| **id != victim).all(recognises)
    }

    /// Whether every surviving voter has persisted the cluster's configuration. Until then, bootstrap needs every
    /// founder.
    pub(super) fn is_formed(&self) -> bool {
        let mut voters = self.oracle.core.last_configuration().voters().map(|id| &self.nodes[&id]);
        voters.all(|node| node.disk.log.get().configuration().is_some() || node.is_lost())
    }

    /// Returns a replica that considers itself the leader.
    fn leader(&self) -> Option<ReplicaId> {
        self.nodes.values().find(|node| node.is_awake() && is_leader(node)).map(|node| node.id)
    }

    /// Kills the leader at the instant an entry with its ballot is chosen.
    pub(super) fn kill_leader_on_choice(&mut self, leader: ReplicaId) -> Result<(), Violation> {
        self.note(1_001, |_| format!("*** {leader} is killed as its entry is chosen"));
        let power_cut = self.random.percent(50);
        self.crash(leader, power_cut)?;
        let duration = self.random.between(10_000, 3_000_000);
        self.after(duration, SimEvent::Start { at: leader });
        Ok(())
    }

    /// Reports the disk's free space to the driver.
    pub(super) fn report_free_space(&mut self, id: ReplicaId) -> Result<(), Violation> {
        let disk = self.node(id).disk_status();
        self.event(id, Event::Disk(disk))
    }

    /// Injects a fault. Returns false if it is not currently applicable to this replica.
    fn inject(&mut self, fault: Fault, victim: ReplicaId, ids: &[ReplicaId]) -> Result<bool, Violation> {
        let duration = self.random.between(10_000, 3_000_000);
        let other = *self.random.pick(ids);
        match fault {
            Fault::Kill | Fault::PowerCut => {
                if self.node(victim).process.is_none() {
                    return Ok(false);
                }
                self.crash(victim, fault == Fault::PowerCut)?;
                self.after(duration, SimEvent::Start { at: victim });
            }
            Fault::Pause => {
                let Some(process) = &mut self.node(victim).process else { return Ok(false) };
                process.paused = true;
                self.after(duration, SimEvent::Resume { at: victim });
            }
            Fault::Partition => {
                let side: BTreeSet<ReplicaId> = ids.iter().copied().filter(|_| self.random.percent(50)).collect();
                self.network.cut(&side, ids);
                self.after(duration, SimEvent::Heal);
            }
            Fault::LoneLeader => {
                let Some(leader) = self.leader() else { return Ok(false) };
                let mut side: BTreeSet<ReplicaId> = ids.iter().copied().filter(|_| self.random.percent(20)).collect();
                side.insert(leader);
                self.network.cut(&side, ids);
                self.after(duration, SimEvent::Heal);
            }
            Fault::Ambush => self.ambush = true,
            Fault::OneWay => {
                self.network.kill((victim, other));
                self.after(duration, SimEvent::Heal);
            }
            Fault::Flap => {
                let period = self.random.between(10_000, 400_000);
                self.network.flap((victim, other), period);
                self.after(duration, SimEvent::Heal);
            }
            Fault::Loss => self.network.lose_until(self.time + duration),
            Fault::ClockJump => {
                let by: i64 = *self.random.pick(&[100, 5_000, 60_000, 7_200_000]);
                let backward = self.random.percent(50);
                self.node(victim).clock_offset_ms += if backward { -by } else { by };
            }
            Fault::ClockDrift => self.node(victim).pace = self.random.between(900, 1_100),
            Fault::Transfer => {
                let Some(leader) = self.leader() else { return Ok(false) };
                self.event(leader, Event::TransferLeadership)?;
            }
            Fault::SlowDisk => {
                self.node(victim).slowness = *self.random.pick(&[10, 100, 1_000]);
                self.after(10 * duration, SimEvent::RestoreDisk { at: victim });
            }
            Fault::FailedSync => self.node(victim).fails_next_sync = true,
            Fault::LowDiskSpace => {
                let free_space = *self.random.pick(&[0, 600, 2_000, 10_000]);
                self.node(victim).free_space = free_space;
                self.report_free_space(victim)?;
                self.after(duration, SimEvent::RestoreDisk { at: victim });
            }
            Fault::FullDisk => {
                let log_waits = self.random.percent(50);
                let node = self.node(victim);
                node.full = true;
                node.log_waits = log_waits;
                self.report_free_space(victim)?;
                self.after(duration, SimEvent::RestoreDisk { at: victim });
            }
            Fault::Wipe => {
                if !self.may_lose(victim) || !self.may_forget(victim) {
                    return Ok(false);
                }
                self.crash(victim, true)?;
                let node = self.node(victim);
                node.disk = Disk::blank(disk_id(victim, 1));
                node.image = M::blank();
                node.forget_snapshots();
                node.wiped = true;
                self.oracle.core.wiped(victim);
                self.after(duration, SimEvent::Start { at: victim });
            }
            Fault::OldDisk => {
                if !self.may_lose(victim) || !self.would_detect_stale_disk(victim) {
                    return Ok(false);
                }
                self.crash(victim, true)?;
                let node = self.node(victim);
                let Some((disk, image)) = node.copy.take() else { return Ok(false) };
                node.disk = disk;
                node.image = image;
                node.forget_snapshots();
                node.outdated = true;
                self.oracle.core.wiped(victim);
                self.after(duration, SimEvent::Start { at: victim });
            }
            Fault::Clone => return self.run_clone(victim, duration),
            Fault::MistakenCopy => return self.start_mistaken_copy(victim, duration),
            Fault::FlippedRecord => {
                if !self.may_lose(victim) {
                    return Ok(false);
                }
                let last = self.node(victim).disk.log.get().last();
                let slot = Slot(self.random.between(1, last.0.max(1)));
                let node = self.node(victim);
                if !node.disk.log.get_mut().mark_corrupt(slot) {
                    return Ok(false);
                }
                node.corrupt = true;
            }
            Fault::FlippedBlob => self.flips_blobs = true,
            Fault::Reset => {
                self.after(0, SimEvent::Reset { at: victim, peer: other });
                self.after(1_000, SimEvent::Reset { at: other, peer: victim });
            }
            Fault::Upgrade => {
                if self.node(victim).process.is_none() {
                    return Ok(false);
                }
                self.crash(victim, false)?;
                self.node(victim).execution = EXECUTION + 1;
                self.after(duration, SimEvent::Start { at: victim });
            }
            Fault::FreshDisk => return Hosts::of(self).replace_disk(duration),
            Fault::FreshMajority => return Hosts::of(self).replace_majority(duration),
            Fault::ReturningDisk => return Hosts::of(self).return_disk(duration),
            Fault::Release => return self.update_some(victim),
            Fault::SilentCorruption => return self.corrupt_data(victim),
            Fault::ForcedRebuild => return self.force_rebuild(victim),
            Fault::Poison => return self.poison(victim, other),
            Fault::Cancel => return self.cancel_writes(victim),
        }
        Ok(true)
    }
}

/// Whether a replica considers itself the leader.
fn is_leader<M: Machine>(node: &super::node::Node<M>) -> bool {
    let status = node.process.as_ref().map(|process| process.driver.status());
    status.is_some_and(|status| status.phase == d3b_driver::Phase::Leader)
}
