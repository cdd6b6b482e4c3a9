//! Detection, containment and repair of corrupt replicas. The engine repairs only the affected database; the fake has
//! only a catalogue, so the whole replica is rebuilt.
//!
//! A corrupt replica counts as lost, and a majority of voters with correct data always remains. A snapshot of
//! undetected corrupt data corrupts the replica that installs it. If that would endanger the majority, the simulator
//! crashes the donor instead.

use d3b::{DatabaseId, ReplicaId, Slot};
use d3b_driver::{ApplyReport, Event, Phase, RepairFailure};
use d3b_driver::{ForwardResult, PeerMessage};
use d3b_paxos::starts::StartMessage;
use d3b_paxos::types::Voided;

use super::SimMutant;
use super::machine::Machine;
use super::oracle::{Violation, ensure};
use super::world::{SimEvent, World};

/// Whether a quarantined replica may send this message.
pub(super) fn allowed_in_quarantine(message: &PeerMessage) -> bool {
    match message {
        PeerMessage::SnapshotRequest
        | PeerMessage::SnapshotUnavailable { .. }
        | PeerMessage::BlobFetching { .. }
        | PeerMessage::BlobFetchFailed { .. }
        // Its record of other replicas' starts is unaffected.
        | PeerMessage::Start { message: StartMessage::Recorded { .. } | StartMessage::RolledBack { .. }, .. }
        | PeerMessage::ForwardReply { result: ForwardResult::NotLeader, .. }
        | PeerMessage::MemberReply { result: Err(_), .. } => true,
        PeerMessage::Paxos(_)
        | PeerMessage::Formation(_)
        | PeerMessage::Forward { .. }
        | PeerMessage::ForwardReply { .. }
        | PeerMessage::BlobOffer(_)
        | PeerMessage::BlobHeld { .. }
        | PeerMessage::Gossip { .. }
        | PeerMessage::Contents { .. }
        | PeerMessage::About(_)
        | PeerMessage::ChainsRequest(_)
        | PeerMessage::Chains(_)
        | PeerMessage::MemberRequest { .. }
        | PeerMessage::MemberReply { .. }
        | PeerMessage::SnapshotReady { .. }
        | PeerMessage::Start { message: StartMessage::Started { .. }, .. }
        | PeerMessage::LockRequest { .. }
        | PeerMessage::LockReply { .. }
        | PeerMessage::LockUpdate(..)
        | PeerMessage::LocksHandedOver(_)
        | PeerMessage::HandedOverLockEnded(_)
        | PeerMessage::FailedEntries(_)
        | PeerMessage::HoldReport(_)
        | PeerMessage::AccountsChanged(_) => false,
    }
}

impl<M: Machine> World<M> {
    // Injecting corruption.

    /// Corrupts a replica's databases. Returns false if it has no data or too few correct replicas would remain.
    pub(super) fn corrupt_data(&mut self, victim: ReplicaId) -> Result<bool, Violation> {
        if !self.may_lose(victim) {
            return Ok(false);
        }
        let registers = self.scenario.registers;
        let mut random = self.random.fork();
        let node = self.node(victim);
        let Some(process) = &mut node.process else { return Ok(false) };
        node.diverged = process.machine.corrupt_data(registers, &mut random).map_err(Violation)?;
        Ok(node.diverged)
    }

    /// Forces the rebuild of a healthy replica. Returns false if it is not currently participating.
    pub(super) fn force_rebuild(&mut self, victim: ReplicaId) -> Result<bool, Violation> {
        if !self.may_lose(victim) || !self.is_participating(victim) {
            return Ok(false);
        }
        self.node(victim).forced = true;
        self.event(victim, Event::Rebuild { force: true })?;
        Ok(true)
    }

    /// Whether the cluster can tolerate this replica installing a corrupt snapshot.
    pub(super) fn may_install_corrupt_data(&self, id: ReplicaId) -> bool {
        let mut lost = self.lost();
        lost.insert(id);
        self.faults_enabled && self.tolerates(&lost)
    }

    /// Crashes a donor and discards its snapshot before it corrupts too many replicas.
    pub(super) fn crash_donor(&mut self, from: ReplicaId) -> Result<(), Violation> {
        self.crash(from, false)?;
        let faults_enabled = self.faults_enabled;
        let node = self.node(from);
        node.offered = None;
        node.stopped |= !faults_enabled;
        if faults_enabled {
            let delay = self.random.between(1_000_000, 3_000_000);
            self.after(delay, SimEvent::Start { at: from });
        }
        Ok(())
    }

    // Detection and repair.

    /// Scrubs a replica's databases if a scrub is due.
    pub(super) fn scrub_if_due(&mut self, id: ReplicaId) -> Result<(), Violation> {
        let time = self.time;
        let interval = self.scenario.scrub_us;
        let is_participating = self.is_participating(id);
        let node = self.node(id);
        let diverged = node.diverged;
        let Some(process) = node.process.as_mut().filter(|process| is_participating && process.scrub_at <= time) else {
            return Ok(());
        };
        process.scrub_at = time + interval;
        for content in process.machine.scrub() {
            if !diverged && !self.has_updates() {
                self.oracle.content(id, &content)?;
            }
            let super::machine::ScrubbedContent { database, slot, chain, digest } = content;
            self.event(id, Event::ContentRead { database, slot, chain, digest })?;
        }
        Ok(())
    }

    /// Returns a slot that an operator voided after the replica had dispatched it. The driver cannot take it back.
    fn dispatched_void(&self, id: ReplicaId) -> Option<Slot> {
        let process = self.nodes[&id].process.as_ref()?;
        let is_dispatched = |slot| process.machine.applied() < slot && Some(slot) <= process.to_apply;
        let none = Voided::default();
        let voids = self.oracle.core.last_configuration().voided.since(&none);
        let mut slots = voids.filter(|it| it.unpromised.contains(&id)).map(|it| it.slot);
        slots.find(|slot| is_dispatched(*slot) && !process.voided.contains(slot))
    }

    /// Handles a driver quarantining its replica. From now on, the simulator checks which messages the replica sends.
    pub(super) fn quarantine(&mut self, id: ReplicaId, reason: String) -> Result<(), Violation> {
        let is_in_doubt = self.is_unverified(id)
            || self.dispatched_void(id).is_some_and(|slot| reason.contains(&format!("applied slot {slot},")));
        let node = self.node(id);
        ensure!(node.needs_rebuild() || is_in_doubt, "{id} was quarantined although its data is correct: {reason}");
        let diverged = node.diverged;
        let auto = self.scenario.auto_rebuild;
        let careless = self.mutant == Some(SimMutant::CarelessQuarantine);
        self.note(1_600 + u64::from(id.0), |_| format!("*** {id} is quarantined: {reason}"));
        if self.faults_enabled && self.random.below(8) == 0 {
            // Crash before the quarantine is persisted, so that the next process must detect the corruption again.
            self.crash(id, false)?;
            let delay = self.random.between(1_000, 500_000);
            self.after(delay, SimEvent::Start { at: id });
            return Ok(());
        }
        let node = self.node(id);
        node.awaits_rebuild = true;
        node.forced = false;
        node.quarantined = (!careless).then_some(reason);
        self.quarantined += u32::from(diverged);
        if !auto && self.random.percent(60) {
            let delay = self.random.between(0, 3_000_000);
            self.after(delay, SimEvent::Rebuild { at: id });
        }
        Ok(())
    }

    /// Handles a driver taking a divergent database out of service.
    pub(super) fn stop_serving(&mut self, id: ReplicaId, database: DatabaseId, reason: &str) -> Result<(), Violation> {
        let is_unverified = self.is_unverified(id);
        let node = self.node(id);
        ensure!(
            node.diverged || is_unverified,
            "{id} took {database} out of service although its data is correct: {reason}"
        );
        let Some(process) = &mut node.process else { return Ok(()) };
        process.machine.stop_serving(database).map_err(Violation)?;
        let corrupt = process.machine.corrupt();
        self.note(1_650 + u64::from(id.0), |_| format!("*** {id} takes {database} out of service: {reason}"));
        self.complete(id, Event::Corrupt(corrupt))
    }

    /// Starts a repair. The database's entries wait until a peer's copy arrives.
    pub(super) fn begin_repair(
        &mut self,
        id: ReplicaId,
        database: DatabaseId,
        from: ReplicaId,
    ) -> Result<(), Violation> {
        let node = self.node(id);
        let start = node.starts;
        let Some(process) = &mut node.process else { return Ok(()) };
        let Some(after) = process.machine.begin_repair(database).map_err(Violation)? else {
            let result = Err(RepairFailure::Other("the database is in use".to_owned()));
            return self.complete(id, Event::DatabaseRepaired { database, result });
        };
        let delay = self.random.around(self.scenario.snapshot_us);
        self.after(delay, SimEvent::Repair { at: id, start, database, from, after });
        Ok(())
    }

    /// Replaces a database with a peer's copy, if the peer provides one.
    pub(super) fn end_repair(
        &mut self,
        id: ReplicaId,
        database: DatabaseId,
        from: ReplicaId,
        after: Slot,
    ) -> Result<(), Violation> {
        let up = self.network.is_connected(id, from, self.time);
        let donor = &self.nodes[&from];
        let taints = donor.diverged;
        let can_serve = up && donor.is_awake() && !donor.awaits_rebuild && !self.nodes[&id].full;
        let copy = match &donor.process {
            Some(process) if can_serve => process.machine.copy_database(database, after),
            Some(_) | None => Err("the connection or the disk failed".to_owned()),
        };
        let copy = if copy.is_ok() && taints && !self.may_install_corrupt_data(id) {
            self.crash_donor(from)?;
            Err("the donor crashed".to_owned())
        } else {
            copy
        };
        let node = self.nodes.get_mut(&id).expect("unknown replica");
        let Some(process) = &mut node.process else { return Ok(()) };
        let repaired = process.machine.end_repair(database, after, copy.as_ref().ok()).map_err(Violation)?;
        // Collect the results of the entries that were waiting.
        let progress = process.machine.apply(&[], &node.disk.blobs).map_err(Violation)?;
        let executed = process.machine.committed();
        let report = ApplyReport::new(process.identity, process.machine.settled(), executed, progress.applied, false);
        let corrupt = process.machine.corrupt();
        if repaired.is_some() {
            node.diverged = taints;
            self.repaired += 1;
        }
        self.note(1_660 + u64::from(id.0), |_| {
            format!("*** {id} repairs {database} from {from}: {}", repaired.is_some())
        });
        self.event(id, Event::Applied(report))?;
        self.event(id, Event::Corrupt(corrupt))?;
        let late = || RepairFailure::Other("the copy arrived too late".to_owned());
        let result = copy.map_err(RepairFailure::Other).and_then(|_| repaired.ok_or_else(late));
        self.event(id, Event::DatabaseRepaired { database, result })
    }

    /// Requests a rebuild as the operator. The driver must ignore it unless the replica is quarantined.
    pub(super) fn request_rebuild(&mut self, id: ReplicaId) -> Result<(), Violation> {
        self.note(1_700 + u64::from(id.0), |_| format!("*** the operator requests a rebuild of {id}"));
        self.event(id, Event::Rebuild { force: false })
    }

    fn is_participating(&self, id: ReplicaId) -> bool {
        let process = self.nodes[&id].process.as_ref().filter(|process| !process.paused);
        let phase = process.map(|process| process.driver.status().phase);
        matches!(phase, Some(Phase::Follower | Phase::Candidate | Phase::Leader))
    }

    // Liveness checks.

    /// The corrupt or quarantined members that can be rebuilt.
    pub(super) fn unhealthy_members(&self) -> Vec<ReplicaId> {
        let members = &self.oracle.core.last_configuration().members;
        let unhealthy_members =
            self.nodes.values().filter(|node| node.needs_rebuild() && !node.stopped && !node.is_lost());
        unhealthy_members.map(|node| node.id).filter(|id| members.contains_key(id)).collect()
    }

    /// Checks that every corrupt member is eventually quarantined, and that requested rebuilds complete.
    pub(super) fn check_repairs(&mut self, timeout_us: u64) -> Result<(), Violation> {
        let undetected = |world: &World<M>| -> Vec<ReplicaId> {
            world.unhealthy_members().into_iter().filter(|id| !world.nodes[id].awaits_rebuild).collect()
        };
        let end = self.time + timeout_us;
        let found = self.run_until(end, |world| undetected(world).is_empty())?;
        ensure!(found, "corruption on {:?} was not detected", undetected(self));
        let asks = self.random.percent(70);
        if !asks && !self.scenario.auto_rebuild {
            return Ok(());
        }
        for id in self.unhealthy_members() {
            if !self.scenario.auto_rebuild {
                self.request_rebuild(id)?;
            }
        }
        let end = self.time + timeout_us;
        let rebuilt = self.run_until(end, |world| {
            let visible_slot = world.oracle.visible_slot();
            let back = |id: &ReplicaId| world.is_participating(*id) && world.nodes[id].applied() >= visible_slot;
            world.unhealthy_members().is_empty() && world.healthy_members().iter().all(back)
        })?;
        ensure!(rebuilt, "{:?} were not rebuilt: {}", self.unhealthy_members(), self.diagnostics());
        Ok(())
    }

    /// Checks that every member with a stale disk is eventually evicted.
    pub(super) fn check_stale_disks_detected(&mut self, timeout_us: u64) -> Result<(), Violation> {
        let unaware = |world: &World<M>| -> Vec<ReplicaId> {
            let members = &world.oracle.core.last_configuration().members;
            let old =
                world.nodes.values().filter(|node| node.outdated && !node.stopped && members.contains_key(&node.id));
            let is_participating = |node: &&super::node::Node<M>| {
                let phase = node.process.as_ref().map(|process| process.driver.status().phase);
                !matches!(phase, Some(Phase::Evicted { .. }))
            };
            old.filter(is_participating).map(|node| node.id).collect()
        };
        let end = self.time + timeout_us;
        let found = self.run_until(end, |world| unaware(world).is_empty())?;
        ensure!(found, "{:?} did not detect their stale disks: {}", unaware(self), self.diagnostics());
        Ok(())
    }

    /// Checks that the execution version is raised once all voters and learners support it and are healthy.
    pub(super) fn check_version_raised(&mut self, timeout_us: u64) -> Result<(), Violation> {
        let last = self.oracle.core.last_configuration();
        let healthy_ids = self.healthy_members();
        let builds = last.without_readers().map(|id| self.nodes[&id].execution);
        let lowest = builds.min().unwrap_or(0);
        if lowest <= last.execution || last.without_readers().any(|id| !healthy_ids.contains(&id)) {
            return Ok(());
        }
        let end = self.time + timeout_us;
        let risen = self.run_until(end, |world| world.oracle.core.last_configuration().execution >= lowest)?;
        ensure!(
            risen,
            "all members support execution version {lowest}, but it was not activated: {}",
            self.diagnostics()
        );
        Ok(())
    }
}
