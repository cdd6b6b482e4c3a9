//! A cluster of cores in memory, with a network that loses, duplicates and reorders messages. An [`LogOracle`] watches all
//! disks, and knows what is chosen.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use d3b::{DiskId, ReplicaId, Slot};
use d3b_paxos::message::Envelope;
use d3b_paxos::types::{Change, Configuration, Now, Payload, ProposalId, ReadId, Ticks};
use d3b_paxos::{
    ConfirmedRead, CoreBug, CoreSettings, Input, PersistBatch, Proposal, Ready, Replica, Reply, Role, Storage as _,
};
use d3b_tests::consensus::{self, CLOCK_MS, disk_of, founding, start};
use d3b_tests::oracle::{Checked, LogOracle, demand};
use d3b_tests::sim::disk::{Disk, LogFile};
use d3b_tests::sim::random::Random;

/// A replica with its surroundings.
pub struct Node {
    /// `None` while the process is down.
    pub replica: Option<Replica<LogFile>>,
    pub disk: Disk,
    /// The batch that is being written, and the messages to send when it is durable.
    writing: Option<(PersistBatch, Vec<Envelope>)>,
    /// When that batch began, in ticks.
    writing_since: u64,
    /// The last slot that the state machine has applied.
    pub applied: Slot,
    /// The last slot that it has applied durably.
    applied_durable: Slot,
    /// The last slot that the replica has handed out to be applied.
    to_apply: Slot,
    /// While paused, the process handles no message and no timeout.
    pub paused: bool,
    /// The error of the wall clock.
    clock_offset_ms: u64,
    /// How many reads this process has had confirmed.
    pub confirmed: usize,
}

impl Node {
    fn new(disk: Disk, clock_offset_ms: u64) -> Node {
        Node {
            replica: None,
            disk,
            writing: None,
            writing_since: 0,
            applied: Slot::ZERO,
            applied_durable: Slot::ZERO,
            to_apply: Slot::ZERO,
            paused: false,
            clock_offset_ms,
            confirmed: 0,
        }
    }

    fn runs(&self) -> bool {
        self.replica.is_some()
    }
}

pub struct World {
    pub random: Random,
    pub nodes: BTreeMap<ReplicaId, Node>,
    pub network: Vec<Envelope>,
    /// The links that lose every message.
    pub blocked: BTreeSet<(ReplicaId, ReplicaId)>,
    pub ticks: u64,
    /// How long a sync takes in [`World::pass`].
    pub sync_ticks: u64,
    /// The replica whose disk never finishes a sync in [`World::pass`].
    pub hung: Option<ReplicaId>,
    /// How many percent of the messages are lost, and duplicated.
    loss: u64,
    doubling: u64,
    pub oracle: LogOracle,
    /// The last slot that any replica has applied.
    visible: Slot,
    /// The reads that wait, each with the last slot that any replica had applied when the read began.
    reads: BTreeMap<(ReplicaId, ReadId), Slot>,
    /// The replicas that need a snapshot, each with the peer whose log begins too late for it.
    behind: BTreeMap<ReplicaId, ReplicaId>,
    /// The replicas that were told a newer configuration.
    superseded: BTreeMap<ReplicaId, Configuration>,
    next_id: u64,
    /// The reply to each proposal.
    proposed: BTreeMap<ProposalId, Reply>,
    /// Whether configurations change and logs are cut.
    pub changes: bool,
    /// Whether messages and adopted configurations are checked. If not, only chosen, applied and read values are.
    pub checks_messages: bool,
    pub planted: Option<CoreBug>,
}

/// Small limits, so that the tests reach them.
pub fn settings(id: ReplicaId, disk: DiskId, seed: u64) -> CoreSettings {
    CoreSettings {
        inflight_bytes_max: 2_000,
        message_bytes_max: 200,
        clock_ahead_ms_max: 1_000,
        ..consensus::settings(id, disk, seed)
    }
}

impl World {
    pub fn new(count: u32, seed: u64) -> World {
        let configuration = founding(count);
        let mut random = Random::new(seed);
        let mut nodes = BTreeMap::new();
        for (id, member) in &configuration.members {
            let clock_offset_ms = if random.percent(20) { random.below(7_200_000) } else { random.below(10) };
            let disk = Disk::blank(member.disk);
            disk.log.form(configuration.clone());
            nodes.insert(*id, Node::new(disk, clock_offset_ms));
        }
        let (loss, doubling) = (random.below(4) * 7, random.below(3) * 8);
        World {
            random,
            nodes,
            network: Vec::new(),
            blocked: BTreeSet::new(),
            ticks: 0,
            sync_ticks: 0,
            hung: None,
            loss,
            doubling,
            oracle: LogOracle::new(configuration),
            visible: Slot::ZERO,
            reads: BTreeMap::new(),
            behind: BTreeMap::new(),
            superseded: BTreeMap::new(),
            next_id: 0,
            proposed: BTreeMap::new(),
            changes: seed % 2 == 1,
            checks_messages: true,
            planted: None,
        }
    }

    pub fn ids(&self) -> Vec<ReplicaId> {
        self.nodes.keys().copied().collect()
    }

    pub fn node(&self, id: ReplicaId) -> &Node {
        &self.nodes[&id]
    }

    fn node_mut(&mut self, id: ReplicaId) -> &mut Node {
        self.nodes.get_mut(&id).unwrap()
    }

    fn now(&self, id: ReplicaId) -> Now {
        Now { ticks: Ticks(self.ticks), clock_ms: CLOCK_MS + self.ticks + self.node(id).clock_offset_ms }
    }

    /// The leader with the highest ballot.
    pub fn leader(&self) -> Option<ReplicaId> {
        let leads = |node: &Node| node.replica.as_ref().is_some_and(|replica| replica.role() == Role::Leader);
        let ballot = |node: &Node| node.replica.as_ref().map(Replica::promised);
        self.nodes.iter().filter(|(_, node)| leads(node)).max_by_key(|(_, node)| ballot(node)).map(|(id, _)| *id)
    }

    // Processes.

    pub fn start(&mut self, id: ReplicaId) -> Checked {
        let seed = self.random.word();
        let now = self.now(id);
        let planted = self.planted;
        let node = self.node_mut(id);
        let log = &node.disk.log;
        let Some(configuration) = log.configuration() else { return Ok(()) };
        node.applied = node.applied_durable;
        node.to_apply = node.applied;
        node.confirmed = 0;
        let mut replica = start(settings(id, node.disk.id, seed), log, &configuration, node.applied, now);
        if let Some(planted) = planted {
            replica.plant(planted);
        }
        node.replica = Some(replica);
        self.pump(id)
    }

    /// Ends the process. Its current batch becomes durable or is lost.
    pub fn crash(&mut self, id: ReplicaId) -> Checked {
        let written = self.random.percent(50);
        let back = self.random.below(3);
        let node = self.node_mut(id);
        node.replica = None;
        node.paused = false;
        // After a power cut the state machine may be a few slots behind.
        node.applied_durable = node.applied_durable.max(Slot(node.applied.0.saturating_sub(back)));
        let writing = node.writing.take();
        self.reads.retain(|(reader, _), _| *reader != id);
        if let Some((batch, _)) = writing.filter(|_| written) {
            self.write(id, &batch)?;
        }
        Ok(())
    }

    /// Ends the process, and takes the state machine back to its beginning.
    pub fn forget_applied(&mut self, id: ReplicaId) -> Checked {
        self.crash(id)?;
        let node = self.node_mut(id);
        (node.applied, node.applied_durable) = (Slot::ZERO, Slot::ZERO);
        Ok(())
    }

    /// Ends the process, and replaces its disk by an empty one.
    pub fn wipe(&mut self, id: ReplicaId) -> Checked {
        self.forget_applied(id)?;
        let node = self.node_mut(id);
        let configuration = node.disk.log.configuration();
        node.disk = Disk::blank(DiskId([0xee; 16]));
        if let Some(configuration) = configuration {
            node.disk.log.form(configuration);
        }
        self.oracle.wiped(id);
        Ok(())
    }

    pub fn step(&mut self, id: ReplicaId, input: Input) -> Checked {
        let now = self.now(id);
        if let Some(replica) = &mut self.node_mut(id).replica {
            let before = replica.promised();
            replica.step(now, input).map_err(|error| error.message)?;
            demand(replica.promised() >= before, || format!("the promise of {id} fell"))?;
        }
        Ok(())
    }

    pub fn tick(&mut self, id: ReplicaId) -> Checked {
        let now = self.now(id);
        if let Some(replica) = &mut self.node_mut(id).replica {
            replica.tick(now).map_err(|error| error.message)?;
            let next = replica.next_deadline();
            demand(next.is_none_or(|next| next > now.ticks), || {
                format!("a tick of {id} leaves a deadline that is due")
            })?;
        }
        Ok(())
    }

    /// Carries out what the replica asks for.
    pub fn pump(&mut self, id: ReplicaId) -> Checked {
        let Some(replica) = &mut self.node_mut(id).replica else { return Ok(()) };
        let ready = replica.ready().map_err(|error| error.message)?;
        let Ready { persist, send_now, send_after_persist, apply, reads, replies } = ready;
        demand(persist.is_some() || send_after_persist.is_empty(), || format!("messages of {id} wait for no batch"))?;
        for envelope in send_now {
            self.send(envelope)?;
        }
        let ticks = self.ticks;
        let node = self.node_mut(id);
        if let Some(batch) = persist {
            demand(node.writing.is_none(), || format!("{id} writes two batches at once"))?;
            node.writing = Some((batch, send_after_persist));
            node.writing_since = ticks;
        }
        if let Some(range) = apply {
            demand(*range.start() == node.to_apply.next(), || {
                format!("{id} applies {range:?} after {}", node.to_apply)
            })?;
            node.to_apply = *range.end();
        }
        for ConfirmedRead { id: read, index } in reads {
            self.node_mut(id).confirmed += 1;
            let visible = self.reads.remove(&(id, read));
            let visible = visible.ok_or_else(|| format!("{id} confirms a read that does not wait"))?;
            demand(index >= visible, || {
                format!("a read of {id} is stale: index {index}, but slot {visible} was visible before")
            })?;
        }
        for reply in replies {
            self.take_reply(id, reply);
        }
        Ok(())
    }

    fn take_reply(&mut self, id: ReplicaId, reply: Reply) {
        match reply {
            Reply::Proposed { id: proposal, .. }
            | Reply::NotLeader { id: proposal, .. }
            | Reply::Overloaded { id: proposal }
            | Reply::Refused { id: proposal, .. } => {
                let before = self.proposed.insert(proposal, reply);
                assert_eq!(before, None, "a proposal gets one reply");
            }
            Reply::ReadFailed { id: read } => {
                assert!(self.reads.remove(&(id, read)).is_some(), "a read gets one reply");
            }
            Reply::TransferEnded { .. } => {}
            Reply::Behind { peer, .. } => drop(self.behind.insert(id, peer)),
            Reply::Superseded { configuration } => drop(self.superseded.insert(id, *configuration)),
        }
    }

    // Disks.

    /// Makes the current batch durable.
    pub fn persisted(&mut self, id: ReplicaId) -> Checked {
        let Some((batch, messages)) = self.node_mut(id).writing.take() else { return Ok(()) };
        self.write(id, &batch)?;
        for envelope in messages {
            self.send(envelope)?;
        }
        self.step(id, Input::Persisted(batch.id))
    }

    fn write(&mut self, id: ReplicaId, batch: &PersistBatch) -> Checked {
        self.node(id).disk.log.write(batch);
        let configuration = batch.configuration.clone().filter(|_| self.checks_messages);
        self.oracle.written(id, &PersistBatch { configuration, ..batch.clone() }).map(drop)
    }

    // Configurations, snapshots, and cut logs.

    pub fn reconfigure(&mut self, id: ReplicaId, change: Change) -> Checked {
        self.next_id += 1;
        let proposal = ProposalId(self.next_id);
        self.step(id, Input::Reconfigure { id: proposal, change })
    }

    /// A random change that fits the newest configuration. A replica that lost its disk is removed first: without
    /// another one there might be no quorum left.
    pub fn some_change(&mut self) -> Change {
        let configuration = self.oracle.last_configuration().clone();
        let ids: Vec<ReplicaId> = configuration.members.keys().copied().collect();
        if let Some(id) = ids.iter().find(|id| !self.has_its_disk(**id)) {
            return Change::Remove { id: *id };
        }
        let learner = ids.iter().find(|id| !configuration.votes(**id));
        let roll = self.random.below(4);
        match learner {
            Some(id) if roll < 3 => Change::Promote { id: *id },
            Some(_) | None if roll < 2 && self.nodes.len() < 12 => {
                let id = configuration.next_id;
                let disk = disk_of(id);
                self.nodes.entry(id).or_insert_with(|| Node::new(Disk::blank(disk), 0));
                Change::Add { id, disk, peer: String::new(), replaces: None }
            }
            Some(_) | None => Change::Remove { id: *self.random.pick(&ids) },
        }
    }

    /// Starts each new replica that a member knows as added, with that member's configuration.
    pub fn start_joiners(&mut self) -> Checked {
        for id in self.ids() {
            if self.node(id).disk.log.configuration().is_some() {
                continue;
            }
            let mut configurations = self.nodes.values().filter_map(|node| node.disk.log.configuration());
            let told = configurations.find(|configuration| configuration.members.contains_key(&id));
            if let Some(configuration) = told {
                self.node(id).disk.log.form(configuration);
                self.start(id)?;
            }
        }
        Ok(())
    }

    /// Restarts each replica that was told a newer configuration with that configuration.
    pub fn adopt_superseding(&mut self) -> Checked {
        for (id, told) in std::mem::take(&mut self.superseded) {
            let is_older =
                |log: &LogFile| log.configuration().is_some_and(|configuration| configuration.epoch < told.epoch);
            if self.node(id).runs() && is_older(&self.node(id).disk.log) {
                self.crash(id)?;
                // The crash may have written a newer configuration.
                if is_older(&self.node(id).disk.log) {
                    self.node(id).disk.log.form(told);
                }
                self.start(id)?;
            }
        }
        Ok(())
    }

    /// Makes the state machine durable.
    pub fn checkpoint(&mut self, id: ReplicaId) {
        let node = self.node_mut(id);
        if node.runs() {
            node.applied_durable = node.applied;
        }
    }

    /// Cuts the log somewhere below the durable end of the state machine.
    pub fn cut(&mut self, id: ReplicaId) -> Checked {
        let back = self.random.below(5);
        let node = self.node(id);
        let base = Slot(node.applied_durable.0.saturating_sub(back));
        if !node.runs() || base <= node.disk.log.base() {
            return Ok(());
        }
        self.step(id, Input::Cut(base))?;
        self.node(id).disk.log.cut(base);
        Ok(())
    }

    /// Restarts each replica that needs a snapshot with one from the peer that told it.
    pub fn install_snapshots(&mut self) -> Checked {
        for (id, peer) in std::mem::take(&mut self.behind) {
            self.checkpoint(peer);
            let source = self.node(peer);
            let slot = source.applied_durable;
            let record = source.disk.log.read(slot, slot, 0).ok().and_then(|mut records| records.pop());
            let (Some(record), Some(configuration)) = (record, source.disk.log.configuration()) else { continue };
            if slot <= self.node(id).applied || !self.node(id).runs() {
                continue;
            }
            self.crash(id)?;
            let node = self.node_mut(id);
            if node.disk.log.begin_at(&record, &configuration, false) {
                (node.applied, node.applied_durable) = (slot, slot);
            }
            self.start(id)?;
        }
        Ok(())
    }

    /// Applies at most `count` of the slots that were handed out.
    pub fn apply(&mut self, id: ReplicaId, count: u64) -> Checked {
        for _ in 0..count {
            let node = self.nodes.get_mut(&id).unwrap();
            if !node.runs() || node.applied >= node.to_apply {
                return Ok(());
            }
            let slot = node.applied.next();
            let records = node.disk.log.read(slot, slot, 0).map_err(|error| error.message)?;
            let record = records.first().ok_or_else(|| format!("{id} has no record in slot {slot}"))?;
            self.oracle.applies(id, record)?;
            node.applied = slot;
            self.visible = self.visible.max(slot);
            self.step(id, Input::Applied(slot))?;
        }
        Ok(())
    }

    // The network.

    fn send(&mut self, envelope: Envelope) -> Checked {
        if self.checks_messages {
            let node = self.node(envelope.from);
            self.oracle.sends(&envelope, &node.disk.log, node.applied)?;
        }
        if self.blocked.contains(&(envelope.from, envelope.to)) || self.random.percent(self.loss) {
            return Ok(());
        }
        if self.random.percent(self.doubling) {
            self.network.push(envelope.clone());
        }
        self.network.push(envelope);
        Ok(())
    }

    /// Delivers the message at this index of the network.
    pub fn deliver(&mut self, index: usize) -> Checked {
        let envelope = self.network.remove(index);
        let to = envelope.to;
        if self.node(to).paused {
            self.network.push(envelope);
            return Ok(());
        }
        self.step(to, Input::Message(envelope))
    }

    // Clients.

    pub fn propose(&mut self, id: ReplicaId) -> Checked {
        self.next_id += 1;
        let command = Bytes::from(format!("command {}", self.next_id));
        let seed = self.random.word();
        self.step(
            id,
            Input::Propose(Proposal { id: ProposalId(self.next_id), command, seed, budget: None, earliest_ms: 0 }),
        )
    }

    pub fn read(&mut self, id: ReplicaId) -> Checked {
        if !self.node(id).runs() {
            return Ok(());
        }
        self.next_id += 1;
        let read = ReadId(self.next_id);
        self.reads.insert((id, read), self.visible);
        self.step(id, Input::Read(read))
    }

    // Time without faults.

    /// Ends all faults: the network is reliable, and every replica runs.
    pub fn heal(&mut self) -> Checked {
        (self.loss, self.doubling) = (0, 0);
        self.blocked.clear();
        for id in self.ids() {
            self.node_mut(id).paused = false;
            if !self.node(id).runs() {
                self.start(id)?;
            }
        }
        Ok(())
    }

    /// Lets ten ticks pass. Every message is delivered, and every disk writes.
    pub fn pass(&mut self) -> Checked {
        self.ticks += 10;
        self.start_joiners()?;
        self.install_snapshots()?;
        self.adopt_superseding()?;
        let awake: Vec<ReplicaId> = self.nodes.iter().filter(|(_, node)| !node.paused).map(|(id, _)| *id).collect();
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
                if self.hung != Some(id) && self.ticks >= self.node(id).writing_since + self.sync_ticks {
                    self.persisted(id)?;
                    self.pump(id)?;
                }
                self.apply(id, u64::MAX)?;
            }
        }
        Ok(())
    }

    /// Lets time pass until the condition holds.
    pub fn pass_until(&mut self, what: &str, mut done: impl FnMut(&mut World) -> bool) -> Checked {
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
        let wanted = self.commands() + count;
        self.pass_until("commands are chosen", |world| {
            for id in world.ids() {
                world.propose(id).unwrap();
            }
            world.commands() >= wanted
        })
    }

    /// After [`World::heal`]: a command is chosen, every voter applies everything, and every voter serves a read.
    pub fn demand_progress(&mut self) -> Checked {
        self.choose_more(1)?;
        self.pass_until("every voter applies everything", |world| {
            let last = world.oracle.chosen().last_key_value().map(|(slot, _)| *slot);
            world.voters().all(|node| Some(node.applied) >= last)
        })?;
        for id in self.ids() {
            let before = self.node(id).confirmed;
            if !self.votes(id) {
                continue;
            }
            self.pass_until("a read", |world| {
                if world.node(id).confirmed == before && !world.reads.keys().any(|(reader, _)| *reader == id) {
                    world.read(id).unwrap();
                }
                world.node(id).confirmed > before
            })?;
        }
        Ok(())
    }

    fn has_its_disk(&self, id: ReplicaId) -> bool {
        let members = &self.oracle.last_configuration().members;
        members.get(&id).is_some_and(|member| member.disk == self.node(id).disk.id)
    }

    fn votes(&self, id: ReplicaId) -> bool {
        self.oracle.last_configuration().votes(id) && self.has_its_disk(id)
    }

    fn voters(&self) -> impl Iterator<Item = &Node> {
        self.nodes.iter().filter(|(id, _)| self.votes(**id)).map(|(_, node)| node)
    }

    /// Sets the wall clock of a replica to a random error.
    pub fn jump_clock(&mut self, id: ReplicaId) {
        let offset = self.random.below(10_000);
        self.node_mut(id).clock_offset_ms = offset;
    }

    /// How many commands are chosen.
    pub fn commands(&self) -> usize {
        self.oracle.chosen().values().filter(|entry| matches!(entry.payload, Payload::Command(_))).count()
    }
}
