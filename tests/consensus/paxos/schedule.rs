//! Drives a [`CoreCluster`] from a seed, over a network that drops, duplicates and reorders messages.

use std::collections::{BTreeMap, BTreeSet};

use d3b::{DiskId, ReplicaId, Slot};
use d3b_paxos::message::Envelope;
use d3b_paxos::types::{Change, Configuration, ProposalId, ReadId};
use d3b_paxos::{CoreSettings, Input, Replica, Reply};
use d3b_sim::paxos::oracle::{Checked, ensure};
use d3b_sim::paxos::{self as consensus, CLOCK_MS, CoreCluster, CoreNode, MemoryLog, founding};
use d3b_tests::rng::Random;

/// The schedule's per-replica state.
#[derive(Default)]
struct ScheduleNotes {
    /// When the in-flight batch started, in ticks.
    writing_since: u64,
    /// The last slot durably applied by the state machine.
    applied_durable: Slot,
    /// Number of reads confirmed for the current process.
    confirmed: usize,
}

pub struct RandomSchedule {
    pub random: Random,
    pub cluster: CoreCluster,
    notes: BTreeMap<ReplicaId, ScheduleNotes>,
    /// Processes that are not handling messages or timeouts.
    pub paused: BTreeSet<ReplicaId>,
    pub network: Vec<Envelope>,
    /// Links that drop every message.
    pub blocked: BTreeSet<(ReplicaId, ReplicaId)>,
    /// Sync latency in [`RandomSchedule::pass`].
    pub sync_ticks: u64,
    /// The replica whose syncs never complete in [`RandomSchedule::pass`].
    pub hung: Option<ReplicaId>,
    /// Percentages of messages dropped and duplicated.
    loss: u64,
    doubling: u64,
    /// Replicas that need a snapshot, each with the peer whose log starts too late.
    behind: BTreeMap<ReplicaId, ReplicaId>,
    /// Replicas that have learned of a newer configuration.
    superseded: BTreeMap<ReplicaId, Configuration>,
    next_id: u64,
    /// The reply to each proposal.
    proposed: BTreeMap<ProposalId, Reply>,
    /// Whether membership changes and log compaction are enabled.
    pub changes: bool,
}

/// Settings with small limits, so that the tests hit them.
pub fn settings(id: ReplicaId, disk: DiskId, seed: u64) -> CoreSettings {
    CoreSettings {
        inflight_bytes_max: 2_000,
        message_bytes_max: 200,
        clock_ahead_ms_max: 1_000,
        ..consensus::settings(id, disk, seed)
    }
}

impl RandomSchedule {
    pub fn new(count: u32, seed: u64) -> RandomSchedule {
        let mut cluster = CoreCluster::new(&founding(count));
        let mut random = Random::new(seed);
        for id in cluster.ids() {
            cluster.node_mut(id).clock_ms +=
                if random.percent(20) { random.below(7_200_000) } else { random.below(10) };
        }
        let loss = random.below(4) * 7;
        let doubling = random.below(3) * 8;
        RandomSchedule {
            random,
            cluster,
            notes: BTreeMap::new(),
            paused: BTreeSet::new(),
            network: Vec::new(),
            blocked: BTreeSet::new(),
            sync_ticks: 0,
            hung: None,
            loss,
            doubling,
            behind: BTreeMap::new(),
            superseded: BTreeMap::new(),
            next_id: 0,
            proposed: BTreeMap::new(),
            changes: seed % 2 == 1,
        }
    }

    fn notes(&mut self, id: ReplicaId) -> &mut ScheduleNotes {
        self.notes.entry(id).or_default()
    }

    // Processes.

    pub fn start(&mut self, id: ReplicaId) -> Checked {
        let settings = settings(id, self.cluster.node(id).disk, self.random.word());
        if self.cluster.node(id).log().configuration().is_none() {
            return Ok(());
        }
        self.notes(id).confirmed = 0;
        let applied = self.notes(id).applied_durable;
        self.cluster.start(settings, applied)?;
        self.pump(id)
    }

    /// Crashes the process. Its in-flight batch may or may not become durable.
    pub fn crash(&mut self, id: ReplicaId) -> Checked {
        let written = self.random.percent(50);
        // A power failure may lose the last few applied slots.
        let durable_slot = Slot(self.cluster.node(id).applied.0.saturating_sub(self.random.below(3)));
        let notes = self.notes(id);
        notes.applied_durable = notes.applied_durable.max(durable_slot);
        self.paused.remove(&id);
        self.cluster.crash(id).filter(|_| written).map_or(Ok(()), |batch| self.cluster.write(id, batch))
    }

    /// Crashes the process and resets its state machine.
    pub fn forget_applied(&mut self, id: ReplicaId) -> Checked {
        self.crash(id)?;
        self.cluster.node_mut(id).applied = Slot::ZERO;
        self.notes(id).applied_durable = Slot::ZERO;
        Ok(())
    }

    /// Crashes the process and replaces its disk with an empty one.
    pub fn wipe(&mut self, id: ReplicaId) -> Checked {
        self.forget_applied(id)?;
        self.cluster.wipe(id);
        Ok(())
    }

    pub fn tick(&mut self, id: ReplicaId) -> Checked {
        self.cluster.tick(id)?;
        let next = self.cluster.node(id).core.as_ref().and_then(Replica::next_deadline);
        ensure(next.is_none_or(|next| next.0 > self.cluster.ticks), || {
            format!("a tick of {id} left an expired deadline")
        })
    }

    /// Executes the replica's effects.
    pub fn pump(&mut self, id: ReplicaId) -> Checked {
        let output = self.cluster.ready(id)?;
        self.send(output.messages);
        if output.writes {
            self.notes(id).writing_since = self.cluster.ticks;
        }
        self.notes(id).confirmed += output.reads.len();
        for reply in output.replies {
            self.take_reply(id, reply);
        }
        Ok(())
    }

    fn take_reply(&mut self, id: ReplicaId, reply: Reply) {
        match reply {
            Reply::Proposed { id: proposal, .. }
            | Reply::NotLeader { id: proposal, .. }
            | Reply::Overloaded { id: proposal }
            | Reply::Rejected { id: proposal, .. } => {
                let before = self.proposed.insert(proposal, reply);
                assert_eq!(before, None, "a proposal got two replies");
            }
            Reply::ReadFailed { .. } | Reply::TransferEnded { .. } => {}
            Reply::Behind { peer, .. } => drop(self.behind.insert(id, peer)),
            Reply::Superseded { configuration } => drop(self.superseded.insert(id, *configuration)),
        }
    }

    // Disks.

    /// Persists the in-flight batch.
    pub fn persisted(&mut self, id: ReplicaId) -> Checked {
        self.cluster.persist(id).map(|messages| self.send(messages))
    }

    // Membership, snapshots and log compaction.

    pub fn reconfigure(&mut self, id: ReplicaId, change: Change) -> Checked {
        self.next_id += 1;
        let proposal = ProposalId(self.next_id);
        self.cluster.step(id, Input::Reconfigure { id: proposal, change })
    }

    /// Picks a random change that is valid for the latest configuration. A replica that lost its disk is removed first,
    /// because removing another one could lose the quorum.
    pub fn some_change(&mut self) -> Change {
        let configuration = self.cluster.oracle.last_configuration().clone();
        let ids: Vec<ReplicaId> = configuration.members.keys().copied().collect();
        if let Some(id) = ids.iter().find(|id| !self.has_its_disk(**id)) {
            return Change::Remove { id: *id };
        }
        let learner = ids.iter().find(|id| !configuration.votes(**id));
        let roll = self.random.below(6);
        match learner {
            Some(_) | None if roll >= 4 => Change::void(configuration.slot, Vec::new()),
            Some(id) if roll < 3 => Change::Promote { id: *id },
            Some(_) | None if roll < 2 && self.cluster.ids().len() < 12 => {
                let id = configuration.next_id;
                let disk = self.cluster.add(id).disk;
                Change::Add { id, disk, peer: String::new(), replaces: None }
            }
            Some(_) | None => Change::Remove { id: *self.random.pick(&ids) },
        }
    }

    /// Starts each new replica that some member has seen added, using that member's configuration.
    pub fn start_joiners(&mut self) -> Checked {
        for id in self.cluster.ids() {
            if self.cluster.node(id).log().configuration().is_some() {
                continue;
            }
            let learned = self
                .cluster
                .nodes()
                .filter_map(|(_, node)| node.log().configuration())
                .find(|configuration| configuration.members.contains_key(&id));
            if let Some(configuration) = learned {
                self.cluster.node_mut(id).log_mut().form(configuration);
                self.start(id)?;
            }
        }
        Ok(())
    }

    /// Restarts each replica that has learned of a newer configuration, using that configuration.
    pub fn adopt_superseding(&mut self) -> Checked {
        for (id, learned) in std::mem::take(&mut self.superseded) {
            let is_older =
                |log: &MemoryLog| log.configuration().is_some_and(|configuration| configuration.epoch < learned.epoch);
            if self.cluster.node(id).runs() && is_older(self.cluster.node(id).log()) {
                self.crash(id)?;
                // The crash may have persisted an even newer configuration.
                if is_older(self.cluster.node(id).log()) {
                    self.cluster.node_mut(id).log_mut().form(learned);
                }
                self.start(id)?;
            }
        }
        Ok(())
    }

    /// Makes the state machine durable.
    pub fn checkpoint(&mut self, id: ReplicaId) {
        if self.cluster.node(id).runs() {
            self.notes(id).applied_durable = self.cluster.node(id).applied;
        }
    }

    /// Truncates the log at a random slot below the state machine's durable slot.
    pub fn cut(&mut self, id: ReplicaId) -> Checked {
        let back = self.random.below(5);
        let base = Slot(self.notes(id).applied_durable.0.saturating_sub(back));
        let node = self.cluster.node(id);
        if node.runs() && base > node.log().base() { self.cluster.cut(id, base) } else { Ok(()) }
    }

    /// Restarts each replica that needs a snapshot with one from the peer that reported it as behind.
    pub fn install_snapshots(&mut self) -> Checked {
        for (id, peer) in std::mem::take(&mut self.behind) {
            self.checkpoint(peer);
            let slot = self.notes(peer).applied_durable;
            let Some((record, configuration)) = self.cluster.node(peer).snapshot(slot) else { continue };
            if slot <= self.cluster.node(id).applied || !self.cluster.node(id).runs() {
                continue;
            }
            self.crash(id)?;
            if self.cluster.node_mut(id).log_mut().begin_at(&record, &configuration, false) {
                self.notes(id).applied_durable = slot;
            }
            self.start(id)?;
        }
        Ok(())
    }

    /// Applies up to `count` of the released slots.
    pub fn apply(&mut self, id: ReplicaId, count: u64) -> Checked {
        for _ in 0..count {
            if self.cluster.apply_next(id)?.is_none() {
                break;
            }
        }
        Ok(())
    }

    // The network.

    fn send(&mut self, messages: Vec<Envelope>) {
        for envelope in messages {
            if self.blocked.contains(&(envelope.from, envelope.to)) || self.random.percent(self.loss) {
                continue;
            }
            if self.random.percent(self.doubling) {
                self.network.push(envelope.clone());
            }
            self.network.push(envelope);
        }
    }

    /// Delivers the in-flight message at `index`.
    pub fn deliver(&mut self, index: usize) -> Checked {
        let envelope = self.network.remove(index);
        let to = envelope.to;
        if self.paused.contains(&to) {
            self.network.push(envelope);
            return Ok(());
        }
        self.cluster.step(to, Input::Message(envelope))
    }

    // Clients.

    pub fn propose(&mut self, id: ReplicaId) -> Checked {
        self.next_id += 1;
        let command = format!("command {}", self.next_id).into();
        self.cluster.propose(id, ProposalId(self.next_id), command, self.random.word())
    }

    pub fn read(&mut self, id: ReplicaId) -> Checked {
        if !self.cluster.node(id).runs() {
            return Ok(());
        }
        self.next_id += 1;

        self.cluster.step(id, Input::Read(ReadId(self.next_id)))
    }

    // Fault-free operation.

    /// Stops all faults, making the network reliable and restarting all replicas.
    pub fn heal(&mut self) -> Checked {
        self.loss = 0;
        self.doubling = 0;
        self.blocked.clear();
        self.paused.clear();
        for id in self.cluster.ids() {
            if !self.cluster.node(id).runs() {
                self.start(id)?;
            }
        }
        Ok(())
    }

    /// Advances ten ticks, delivering all messages and completing disk writes.
    pub fn pass(&mut self) -> Checked {
        self.cluster.ticks += 10;
        self.start_joiners()?;
        self.install_snapshots()?;
        self.adopt_superseding()?;
        let awake: Vec<ReplicaId> = self.cluster.ids().into_iter().filter(|id| !self.paused.contains(id)).collect();
        for id in &awake {
            self.tick(*id)?;
            self.pump(*id)?;
        }
        for _ in 0..3 {
            for _ in 0..self.network.len() {
                let to = self.network[0].to;
                self.deliver(0)?;
                if awake.contains(&to) {
                    self.pump(to)?;
                }
            }
            for id in awake.iter().copied() {
                if self.hung != Some(id) && self.cluster.ticks >= self.notes(id).writing_since + self.sync_ticks {
                    self.persisted(id)?;
                    self.pump(id)?;
                }
                self.apply(id, u64::MAX)?;
            }
        }
        Ok(())
    }

    /// Advances time until `done` holds.
    pub fn pass_until(&mut self, what: &str, mut done: impl FnMut(&mut RandomSchedule) -> bool) -> Checked {
        for _ in 0..2_000.max(4 * self.sync_ticks) {
            if done(self) {
                return Ok(());
            }
            self.pass()?;
        }
        Err(format!("no progress: {what}"))
    }

    /// Proposes commands at every replica until `count` more are chosen.
    pub fn choose_more(&mut self, count: usize) -> Checked {
        let wanted = self.cluster.oracle.commands() + count;
        self.pass_until("commands are chosen", |world| {
            for id in world.cluster.ids() {
                world.propose(id).unwrap();
            }
            world.cluster.oracle.commands() >= wanted
        })
    }

    /// Checks, after [`RandomSchedule::heal`], that a command is chosen and that every voter applies everything and
    /// serves a read.
    pub fn check_progress(&mut self) -> Checked {
        self.choose_more(1)?;
        self.pass_until("every voter applies everything", |world| {
            let last = world.cluster.oracle.chosen().last_key_value().map(|(slot, _)| *slot);
            world.voters().all(|node| Some(node.applied) >= last)
        })?;
        for id in self.cluster.ids() {
            let before = self.notes(id).confirmed;
            if !self.votes(id) {
                continue;
            }
            self.pass_until("a read", |world| {
                if world.notes(id).confirmed == before && !world.cluster.is_reading(id) {
                    world.read(id).unwrap();
                }
                world.notes(id).confirmed > before
            })?;
        }
        Ok(())
    }

    fn has_its_disk(&self, id: ReplicaId) -> bool {
        let members = &self.cluster.oracle.last_configuration().members;
        members.get(&id).is_some_and(|member| member.disk == self.cluster.node(id).disk)
    }

    fn votes(&self, id: ReplicaId) -> bool {
        self.cluster.oracle.last_configuration().votes(id) && self.has_its_disk(id)
    }

    fn voters(&self) -> impl Iterator<Item = &CoreNode> {
        self.cluster.nodes().filter(|(id, _)| self.votes(*id)).map(|(_, node)| node)
    }

    /// Gives a replica's wall clock a random offset.
    pub fn jump_clock(&mut self, id: ReplicaId) {
        let offset = self.random.below(10_000);
        self.cluster.node_mut(id).clock_ms = CLOCK_MS + offset;
    }
}
