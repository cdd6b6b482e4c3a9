//! Corrupted replicas: how the cluster notices them, what they may still send, and how they are repaired. The engine gets a copy
//! of the one database that is wrong. The stand-in has only a catalogue, so the whole replica is rebuilt.
//!
//! A corrupted replica counts as lost, and a majority of voters with correct data is always left. A snapshot of
//! corrupted data that was not found yet corrupts the replica that installs it. If that could leave no such majority,
//! the simulator ends the replica that gives the snapshot.

use d3b::{DatabaseId, ReplicaId, Slot};
use d3b_driver::{ApplyReport, Event, Phase, RepairFailure};
use d3b_driver::{ForwardResult, PeerMessage};
use d3b_paxos::starts::StartMessage;

use super::SimBug;
use super::machine::Machine;
use super::oracle::{Violation, demand};
use super::world::{Happening, World};

/// Whether a quarantined replica may send this message.
pub(super) fn stays_away(message: &PeerMessage) -> bool {
    match message {
        PeerMessage::SnapshotRequest
        | PeerMessage::SnapshotRefused { .. }
        // Blobs are checked by their digests, so its blobs are as good as others.
        | PeerMessage::BlobHeld { .. }
        | PeerMessage::BlobUnderWay { .. }
        | PeerMessage::BlobRefused { .. }
        // Its memory of other replicas' starts is not affected.
        | PeerMessage::Start { message: StartMessage::Noted { .. } | StartMessage::Forgotten { .. }, .. }
        | PeerMessage::ForwardReply { result: ForwardResult::NotLeader { .. }, .. }
        | PeerMessage::MemberReply { result: Err(_), .. } => true,
        PeerMessage::Paxos(_)
        | PeerMessage::Formation(_)
        | PeerMessage::Forward { .. }
        | PeerMessage::ForwardReply { .. }
        | PeerMessage::BlobOffer { .. }
        | PeerMessage::Gossip { .. }
        | PeerMessage::Contents { .. }
        | PeerMessage::About(_)
        | PeerMessage::ChainsRequest(_)
        | PeerMessage::Chains(_)
        | PeerMessage::MemberRequest { .. }
        | PeerMessage::MemberReply { .. }
        | PeerMessage::SnapshotReady { .. }
        | PeerMessage::Start { message: StartMessage::Started { .. }, .. }
        | PeerMessage::TurnRequest { .. }
        | PeerMessage::TurnReply { .. }
        | PeerMessage::TurnEnd { .. }
        | PeerMessage::FailedEntries(_)
        | PeerMessage::AccountsChanged(_)
        | PeerMessage::Stalled { .. } => false,
    }
}

impl<M: Machine> World<M> {
    // What goes wrong.

    /// Corrupts a replica's databases. Returns false if too few correct replicas would be left, or if there is no data.
    pub(super) fn rot(&mut self, victim: ReplicaId) -> Result<bool, Violation> {
        if !self.may_lose(victim) {
            return Ok(false);
        }
        let registers = self.scenario.registers;
        let mut random = self.random.fork();
        let node = self.node(victim);
        let Some(process) = &mut node.process else { return Ok(false) };
        node.rotten = process.machine.rot(registers, &mut random).map_err(Violation)?;
        Ok(node.rotten)
    }

    /// The operator has a replica rebuilt whose data is right. Returns false if the replica takes no part.
    pub(super) fn rebuild_anyway(&mut self, victim: ReplicaId) -> Result<bool, Violation> {
        if !self.may_lose(victim) || !self.takes_part(victim) {
            return Ok(false);
        }
        self.node(victim).forced = true;
        self.event(victim, Event::Rebuild { force: true })?;
        Ok(true)
    }

    /// Whether a replica may be corrupted by another one's snapshot.
    pub(super) fn may_catch_rot(&self, id: ReplicaId) -> bool {
        let mut lost = self.lost();
        lost.insert(id);
        self.is_rough && self.tolerates(&lost)
    }

    /// Ends a replica before its snapshot corrupts too many others, and drops that snapshot.
    pub(super) fn stop_giver(&mut self, from: ReplicaId) -> Result<(), Violation> {
        self.crash(from, false)?;
        let rough = self.is_rough;
        let node = self.node(from);
        node.offered = None;
        node.stopped |= !rough;
        if rough {
            let delay = self.random.between(1_000_000, 3_000_000);
            self.after(delay, Happening::Start { at: from });
        }
        Ok(())
    }

    // What is done about it.

    /// Scrubs a replica's databases if that is due.
    pub(super) fn scrub_if_due(&mut self, id: ReplicaId) -> Result<(), Violation> {
        let time = self.time;
        let interval = self.scenario.scrub_us;
        let takes_part = self.takes_part(id);
        let node = self.node(id);
        let rotten = node.rotten;
        let Some(process) = node.process.as_mut().filter(|process| takes_part && process.scrub_at <= time) else {
            return Ok(());
        };
        process.scrub_at = time + interval;
        for content in process.machine.scrub() {
            if !rotten && !self.has_updates() {
                self.oracle.content(id, &content)?;
            }
            let super::machine::ScrubbedContent { database, slot, chain, digest } = content;
            self.event(id, Event::ContentRead { database, slot, chain, digest })?;
        }
        Ok(())
    }

    /// A driver quarantines its replica. From now on the simulator checks that the replica sends nothing that it must
    /// not.
    pub(super) fn quarantine(&mut self, id: ReplicaId, reason: String) -> Result<(), Violation> {
        let is_doubted = self.is_doubted(id);
        let node = self.node(id);
        demand!(node.is_ill() || is_doubted, "{id} holds what was chosen, and is quarantined: {reason}");
        let rotten = node.rotten;
        let auto = self.scenario.auto_rebuild;
        let careless = self.planted == Some(SimBug::CarelessQuarantine);
        self.note(1_600 + u64::from(id.0), |_| format!("*** {id} is quarantined: {reason}"));
        if self.is_rough && self.random.below(8) == 0 {
            // The process dies before the quarantine is on disk, so the next one has to find the corruption again.
            self.crash(id, false)?;
            let delay = self.random.between(1_000, 500_000);
            self.after(delay, Happening::Start { at: id });
            return Ok(());
        }
        let node = self.node(id);
        node.condemned = true;
        node.forced = false;
        node.quarantined = Some(reason).filter(|_| !careless);
        self.quarantined += u32::from(rotten);
        if !auto && self.random.percent(60) {
            let delay = self.random.between(0, 3_000_000);
            self.after(delay, Happening::Rebuild { at: id });
        }
        Ok(())
    }

    /// A driver takes a database out of service because of what it holds.
    pub(super) fn stop_serving(&mut self, id: ReplicaId, database: DatabaseId, problem: &str) -> Result<(), Violation> {
        let is_doubted = self.is_doubted(id);
        let node = self.node(id);
        demand!(
            node.rotten || is_doubted,
            "{id} holds what was chosen in {database}, and does not serve it: {problem}"
        );
        let Some(process) = &mut node.process else { return Ok(()) };
        process.machine.stop_serving(database).map_err(Violation)?;
        let corrupt = process.machine.corrupt();
        self.note(1_650 + u64::from(id.0), |_| format!("*** {id} does not serve {database}: {problem}"));
        self.answer(id, Event::Corrupt(corrupt))
    }

    /// Entries for a database wait from now on, until a copy of a peer is here.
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
            let result = Err(RepairFailure::Other("it is in use".to_owned()));
            return self.answer(id, Event::DatabaseRepaired { database, result });
        };
        let delay = self.random.around(self.scenario.snapshot_us);
        self.after(delay, Happening::Repair { at: id, start, database, from, after });
        Ok(())
    }

    /// Puts the copy of a peer in the place of a database, if the peer gives one.
    pub(super) fn end_repair(
        &mut self,
        id: ReplicaId,
        database: DatabaseId,
        from: ReplicaId,
        after: Slot,
    ) -> Result<(), Violation> {
        let up = self.network.is_up((id, from), self.time) && self.network.is_up((from, id), self.time);
        let giver = &self.nodes[&from];
        let taints = giver.rotten;
        let gives = up && giver.is_awake() && !giver.condemned && !self.nodes[&id].full;
        let copy = match &giver.process {
            Some(process) if gives => process.machine.copy_database(database, after),
            Some(_) | None => Err("the connection or the disk failed".to_owned()),
        };
        let copy = if copy.is_ok() && taints && !self.may_catch_rot(id) {
            self.stop_giver(from)?;
            Err("the giver has ended".to_owned())
        } else {
            copy
        };
        let node = self.nodes.get_mut(&id).expect("a replica of this world");
        let Some(process) = &mut node.process else { return Ok(()) };
        let repaired = process.machine.end_repair(database, after, copy.as_ref().ok()).map_err(Violation)?;
        // The results of the entries that have waited.
        let progress = process.machine.apply(&[], &node.disk.blobs).map_err(Violation)?;
        let report = ApplyReport::new(process.identity, process.machine.settled(), progress.applied, false);
        let corrupt = process.machine.corrupt();
        if repaired.is_some() {
            node.rotten = taints;
            self.repaired += 1;
        }
        self.note(1_660 + u64::from(id.0), |_| {
            format!("*** {id} repairs {database} with {from}: {}", repaired.is_some())
        });
        self.event(id, Event::Applied(report))?;
        self.event(id, Event::Corrupt(corrupt))?;
        let late = || RepairFailure::Other("it came too late".to_owned());
        let result = copy.map_err(RepairFailure::Other).and_then(|_| repaired.ok_or_else(late));
        self.event(id, Event::DatabaseRepaired { database, result })
    }

    /// The operator wants a replica to be rebuilt. If it is not quarantined, the driver must ignore that.
    pub(super) fn ask_to_rebuild(&mut self, id: ReplicaId) -> Result<(), Violation> {
        self.note(1_700 + u64::from(id.0), |_| format!("*** the operator wants {id} to be rebuilt"));
        self.event(id, Event::Rebuild { force: false })
    }

    fn takes_part(&self, id: ReplicaId) -> bool {
        let process = self.nodes[&id].process.as_ref().filter(|process| !process.paused);
        let phase = process.map(|process| process.driver.status().phase);
        matches!(phase, Some(Phase::Follower | Phase::Candidate | Phase::Leader))
    }

    // What is demanded.

    /// The members that are corrupted or quarantined, and can be rebuilt.
    pub(super) fn ill(&self) -> Vec<ReplicaId> {
        let members = &self.oracle.core.last_configuration().members;
        let ill = self.nodes.values().filter(|node| node.is_ill() && !node.stopped && !node.is_lost());
        ill.map(|node| node.id).filter(|id| members.contains_key(id)).collect()
    }

    /// Demands that every corrupted member is quarantined, and that those that are to be rebuilt are rebuilt.
    pub(super) fn demand_repairs(&mut self, timeout_us: u64) -> Result<(), Violation> {
        let undetected = |world: &World<M>| -> Vec<ReplicaId> {
            world.ill().into_iter().filter(|id| !world.nodes[id].condemned).collect()
        };
        let end = self.time + timeout_us;
        let found = self.run_until(end, |world| undetected(world).is_empty())?;
        demand!(found, "{:?} are corrupted, and no replica finds it", undetected(self));
        let asks = self.random.percent(70);
        if !asks && !self.scenario.auto_rebuild {
            return Ok(());
        }
        for id in self.ill() {
            if !self.scenario.auto_rebuild {
                self.ask_to_rebuild(id)?;
            }
        }
        let end = self.time + timeout_us;
        let rebuilt = self.run_until(end, |world| {
            let told = world.oracle.told();
            let back = |id: &ReplicaId| world.takes_part(*id) && world.nodes[id].applied() >= told;
            world.ill().is_empty() && world.well().iter().all(back)
        })?;
        demand!(rebuilt, "{:?} are to be rebuilt, and are not: {}", self.ill(), self.complaints());
        Ok(())
    }

    /// Demands that every member with an old disk learns that it is old.
    pub(super) fn demand_old_disks_found(&mut self, timeout_us: u64) -> Result<(), Violation> {
        let unaware = |world: &World<M>| -> Vec<ReplicaId> {
            let members = &world.oracle.core.last_configuration().members;
            let old =
                world.nodes.values().filter(|node| node.outdated && !node.stopped && members.contains_key(&node.id));
            let takes_part = |node: &&super::node::Node<M>| {
                let phase = node.process.as_ref().map(|process| process.driver.status().phase);
                !matches!(phase, Some(Phase::Evicted { .. }))
            };
            old.filter(takes_part).map(|node| node.id).collect()
        };
        let end = self.time + timeout_us;
        let found = self.run_until(end, |world| unaware(world).is_empty())?;
        demand!(found, "{:?} do not learn that their disks are old: {}", unaware(self), self.complaints());
        Ok(())
    }

    /// Demands that the execution version rises if every voter and learner has it and is healthy.
    pub(super) fn demand_version(&mut self, timeout_us: u64) -> Result<(), Violation> {
        let last = self.oracle.core.last_configuration();
        let well = self.well();
        let builds = last.without_readers().map(|id| self.nodes[&id].execution);
        let lowest = builds.min().unwrap_or(0);
        if lowest <= last.execution || last.without_readers().any(|id| !well.contains(&id)) {
            return Ok(());
        }
        let end = self.time + timeout_us;
        let risen = self.run_until(end, |world| world.oracle.core.last_configuration().execution >= lowest)?;
        demand!(risen, "every member has execution version {lowest}, and it does not begin: {}", self.complaints());
        Ok(())
    }
}
