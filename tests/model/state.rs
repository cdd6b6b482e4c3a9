//! The state of the model: shipped cores (`d3b_paxos::Replica`), a network and disks, in one value that can be cloned
//! and hashed. Each action is one thing that can happen.
//!
//! These simplifications keep the number of states small, and hide nothing that safety could depend on:
//!
//! * **The network is a set** of all messages ever sent. A message may arrive at any time, in any order, any number of
//!   times, or never. Messages that can no longer change anything are dropped, unless the scene has [`Scene::late`]
//!   messages. A read-index request arrives once, because each one starts a heartbeat round.
//! * **There is no time.** All timeouts are zero and all clocks stand still. So an election timeout may pass at any
//!   moment, no replica refuses a pre-vote because of a recent leader, and no leader steps down for lack of answers.
//! * **A pre-vote is one action** with its answers, because it changes nothing at the voters. [`Scene::pre_votes`]
//!   sends messages instead.
//! * **Each scene leaves out** what it is not about: slow disks, heartbeats, requests for missed entries
//!   ([`Scene::quiet`]), refusals. This is the same as losing these messages. Other scenes have them.
//! * Where disks go back in time, every replica hears of every start. A replica cannot notice what only others know.
//!
//! Every action checks the rules. [`World::violation`] keeps the first one that was broken, so the path of the checker
//! ends there.

use std::collections::BTreeMap;
use std::hash::{DefaultHasher, Hash, Hasher};
use std::sync::Arc;

use bytes::Bytes;
use d3b::{DiskId, ReplicaId, Slot};
use d3b_paxos::message::{Envelope, Message};
use d3b_paxos::starts::{Heard, OwnStarts, StartId, Starts, is_known};
use d3b_paxos::types::{Ballot, Configuration, Now, PersistId, ProposalId, ReadId, Ticks};
use d3b_paxos::{CoreSettings, Input, PersistBatch, Proposal, Ready, Replica, Restored, Role};
use d3b_tests::consensus::{self, disk_of};
use d3b_tests::durability;

use crate::disk::Disk;
use crate::history::{History, Rule};
use crate::scene::Scene;

/// A replica with its current batch, and the messages that wait for it.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct Node {
    core: Replica<Disk>,
    disk_id: DiskId,
    /// The batch has no id here: two equal states may have written different batches before.
    writing: Option<(PersistBatch, Vec<Envelope>)>,
    applied: Slot,
    /// The highest ballot that the replica has campaigned with on this disk.
    campaigned: Ballot,
    /// Whether it has ever crashed.
    restarted: bool,
}

/// One state of the model.
#[derive(Debug, Clone)]
pub struct World {
    nodes: Vec<Arc<Node>>,
    /// The hashes of the nodes. Only those of changed nodes are computed again.
    hashes: Vec<u64>,
    /// Messages by their hashes: a set with a fixed order.
    network: BTreeMap<u64, Arc<Envelope>>,
    past: Past,
    /// The first rule that was broken, and how.
    pub violation: Option<(Rule, &'static str)>,
}

/// What the rules and the limits of the scene need to know about the past.
#[derive(Debug, Clone, Default, PartialEq, Eq, Hash)]
struct Past {
    campaigns: u8,
    proposals: u8,
    reads: u8,
    crashes: u8,
    wipes: u8,
    old_disks: u8,
    heartbeats: u8,
    transfers: u8,
    changes: u8,
    configurations_told: u8,
    answered: u8,
    history: History,
    /// The last slot that any replica has applied. Clients may have seen it.
    visible: Slot,
    /// What each disk remembers of starts, in scenes where disks go back in time.
    starts: BTreeMap<ReplicaId, Starts>,
    /// The lowest index that each waiting read may get.
    floors: BTreeMap<(ReplicaId, ReadId), Slot>,
}

impl PartialEq for World {
    fn eq(&self, other: &World) -> bool {
        self.hashes == other.hashes
            && self.network.keys().eq(other.network.keys())
            && self.past == other.past
            && self.violation == other.violation
    }
}

impl Hash for World {
    fn hash<H: Hasher>(&self, state: &mut H) {
        self.hashes.hash(state);
        self.network.len().hash(state);
        for hash in self.network.keys() {
            hash.hash(state);
        }
        self.past.hash(state);
        self.violation.hash(state);
    }
}

#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub enum Action {
    Deliver(Arc<Envelope>),
    /// A batch becomes durable.
    Persist(ReplicaId),
    /// An election timeout passes, and the replica asks for pre-votes.
    Timeout(ReplicaId),
    /// An election timeout passes, and the replica gets its pre-votes: from this member, and from the next ones as
    /// needed.
    Campaign(ReplicaId, ReplicaId),
    /// The leader's next heartbeat is due.
    Heartbeat(ReplicaId),
    Propose(ReplicaId),
    Read(ReplicaId),
    /// The first replica is asked to hand over to the second one.
    Transfer(ReplicaId, ReplicaId),
    /// The next change of the configuration is proposed.
    Change(ReplicaId),
    /// A replica restarts with a newer configuration that it was told.
    RestartWithTold(ReplicaId, Configuration),
    /// A replica crashes and restarts. Its state machine has applied every slot up to this one.
    Crash(ReplicaId, Slot),
    /// A replica restarts on a fresh disk.
    Wipe(ReplicaId),
    /// A replica restarts on a copy of its disk from before its first start.
    GoBack(ReplicaId),
}

/// Removes what is only for people.
fn normalize(envelope: &mut Envelope) {
    if let Message::Accepted { applied, .. } = &mut envelope.message {
        *applied = Slot::ZERO;
    }
}

fn hash_of(value: &impl Hash) -> u64 {
    let mut hasher = DefaultHasher::new();
    value.hash(&mut hasher);
    hasher.finish()
}

fn id(index: usize) -> ReplicaId {
    ReplicaId(u32::try_from(index).expect("few replicas") + 1)
}

fn index(id: ReplicaId) -> usize {
    id.0 as usize - 1
}

fn founding(scene: &Scene) -> Configuration {
    let mut configuration = consensus::founding(scene.replicas);
    for (id, member) in &mut configuration.members {
        member.votes = id.0 <= scene.founders;
    }
    configuration
}

/// The time at every moment.
const NOW: Now = Now { ticks: Ticks(0), clock_ms: 0 };

fn start(id: ReplicaId, scene: &Scene, disk_id: DiskId, disk: Disk, applied: Slot) -> Replica<Disk> {
    let settings = CoreSettings {
        heartbeat: Ticks(0),
        election_timeout_min: Ticks(0),
        election_timeout_max: Ticks(0),
        inflight_bytes_max: usize::MAX,
        message_bytes_max: if scene.chunks { 1 } else { usize::MAX },
        clock_ahead_ms_max: 0,
        ..consensus::settings(id, disk_id, 0)
    };
    let (configuration, held) = disk.configuration.clone().unwrap_or_else(|| (founding(scene), false));
    let restored = Restored {
        commit_durable: if held { configuration.slot } else { Slot::ZERO },
        configuration,
        promised: disk.promised.unwrap_or(Ballot::ZERO),
        base: Slot(1),
        last: disk.records.last_key_value().map_or(Slot::ZERO, |(slot, _)| *slot),
        applied,
    };
    let mut replica = Replica::new(settings, restored, disk, NOW);
    if let Some(planted) = scene.planted {
        replica.plant(planted);
    }
    replica
}

impl World {
    /// The state after the first start of every replica.
    pub fn new(scene: &Scene) -> World {
        let node = |id| Node {
            core: start(id, scene, disk_of(id), Disk::default(), Slot::ZERO),
            disk_id: disk_of(id),
            writing: None,
            applied: Slot::ZERO,
            campaigned: Ballot::ZERO,
            restarted: false,
        };
        let nodes: Vec<Arc<Node>> = (1..=scene.replicas).map(ReplicaId).map(node).map(Arc::new).collect();
        let hashes = nodes.iter().map(hash_of).collect();
        let mut world = World { nodes, hashes, network: BTreeMap::new(), past: Past::default(), violation: None };
        if scene.old_disks > 0 {
            for node in (0..world.nodes.len()).map(id) {
                assert!(world.tell_start(scene, node, OwnStarts::default()), "every replica hears of the start");
            }
        }
        for index in 0..world.nodes.len() {
            // A single voter leads at once.
            world.settle(scene, id(index));
            world.hashes[index] = hash_of(&world.nodes[index]);
        }
        world
    }

    fn node(&self, id: ReplicaId) -> &Node {
        &self.nodes[index(id)]
    }

    fn node_mut(&mut self, id: ReplicaId) -> &mut Node {
        Arc::make_mut(&mut self.nodes[index(id)])
    }

    fn leads(&self, id: ReplicaId) -> bool {
        self.node(id).core.status().role == Role::Leader
    }

    /// Lists what can happen next.
    pub fn actions(&self, scene: &Scene, actions: &mut Vec<Action>) {
        if self.violation.is_some() {
            return;
        }
        actions.extend(self.network.values().cloned().map(Action::Deliver));
        let past = &self.past;
        for (index, node) in self.nodes.iter().enumerate() {
            let id = id(index);
            let leads = self.leads(id);
            if node.writing.is_some() {
                actions.push(Action::Persist(id));
            }
            let configuration = node.core.configuration();
            let votes = configuration.votes(id);
            if !leads && votes && past.campaigns < scene.campaigns && scene.candidates.contains(&id) {
                if scene.pre_votes {
                    actions.push(Action::Timeout(id));
                } else {
                    let voters = self.others(id).filter(|voter| configuration.votes(*voter));
                    actions.extend(voters.map(|voter| Action::Campaign(id, voter)));
                }
            }
            if leads && past.heartbeats < scene.heartbeats {
                actions.push(Action::Heartbeat(id));
            }
            if leads && past.proposals < scene.proposals {
                actions.push(Action::Propose(id));
            }
            if leads && past.transfers < scene.transfers {
                actions.extend(self.others(id).map(|target| Action::Transfer(id, target)));
            }
            if leads && usize::from(past.changes) < scene.changes.len() {
                actions.push(Action::Change(id));
            }
            if past.configurations_told < scene.configurations_told {
                let newer = past.history.configurations.values().filter(|newer| newer.epoch > configuration.epoch);
                let adopted =
                    |newer: &&Configuration| self.nodes.iter().any(|node| node.core.configuration() == *newer);
                actions.extend(newer.filter(adopted).cloned().map(|newer| Action::RestartWithTold(id, newer)));
            }
            if past.reads < scene.reads && node.core.leader().is_some() {
                actions.push(Action::Read(id));
            }
            if past.crashes < scene.crashes {
                actions.push(Action::Crash(id, node.applied));
                if node.applied > Slot::ZERO {
                    actions.push(Action::Crash(id, Slot::ZERO));
                }
            }
            if past.wipes < scene.wipes {
                actions.push(Action::Wipe(id));
            }
            if past.old_disks < scene.old_disks {
                actions.push(Action::GoBack(id));
            }
        }
    }

    fn others(&self, id: ReplicaId) -> impl Iterator<Item = ReplicaId> {
        (0..self.nodes.len()).map(self::id).filter(move |other| *other != id)
    }

    /// The state after an action. `None` if the action changes nothing.
    pub fn after(&self, scene: &Scene, action: Action) -> Option<World> {
        let mut world = self.clone();
        let changed = match action {
            Action::Deliver(envelope) => world.deliver(scene, &envelope),
            Action::Persist(id) => world.persist(scene, id),
            Action::Timeout(id) => {
                world.tick(scene, id);
                id
            }
            Action::Campaign(id, voter) => world.campaign(scene, id, voter),
            Action::Heartbeat(id) => {
                world.past.heartbeats += 1;
                world.tick(scene, id);
                id
            }
            Action::Propose(id) => {
                world.past.proposals += 1;
                // The entry still differs from those of other slots and ballots, by the seed of its stamp.
                let proposal = Proposal {
                    id: ProposalId(0),
                    command: Bytes::from_static(b"value"),
                    seed: 0,
                    budget: None,
                    earliest_ms: 0,
                };
                world.step(scene, id, Input::Propose(proposal));
                id
            }
            Action::Read(id) => {
                world.past.reads += 1;
                let read = ReadId(u64::from(world.past.reads));
                let visible = world.past.visible;
                world.past.floors.insert((id, read), visible);
                world.step(scene, id, Input::Read(read));
                id
            }
            Action::Transfer(id, target) => {
                world.past.transfers += 1;
                world.step(scene, id, Input::Transfer(Some(target)));
                id
            }
            Action::Change(id) => {
                let (proposal, change) = (ProposalId(0), scene.changes[usize::from(world.past.changes)].clone());
                let last = world.node(id).core.status().last;
                world.past.changes += 1;
                world.step(scene, id, Input::Reconfigure { id: proposal, change });
                if world.node(id).core.status().last == last {
                    // The leader has refused the change.
                    return None;
                }
                id
            }
            Action::RestartWithTold(id, configuration) => {
                world.past.configurations_told += 1;
                let node = world.node(id);
                let (disk_id, applied, disk) = (node.disk_id, node.applied, node.core.storage().clone());
                let disk = Disk { configuration: Some((configuration, false)), ..disk };
                world.restart(scene, id, disk_id, disk, applied)
            }
            Action::Crash(id, applied) => {
                world.past.crashes += 1;
                let (disk_id, disk) = (world.node(id).disk_id, world.node(id).core.storage().clone());
                world.restart(scene, id, disk_id, disk, applied)
            }
            Action::Wipe(id) => {
                world.past.wipes += 1;
                world.node_mut(id).campaigned = Ballot::ZERO;
                world.restart(scene, id, DiskId([0xee; 16]), Disk::default(), Slot::ZERO)
            }
            Action::GoBack(id) => {
                world.past.old_disks += 1;
                world.past.starts.remove(&id);
                let disk_id = world.node(id).disk_id;
                world.restart(scene, id, disk_id, Disk::default(), Slot::ZERO)
            }
        };
        world.hashes[index(changed)] = hash_of(world.node(changed));
        if !scene.late {
            world.forget_idle(scene, changed, self);
        }
        (world != *self).then_some(world)
    }

    /// Delivers a message. Returns the receiver.
    fn deliver(&mut self, scene: &Scene, envelope: &Arc<Envelope>) -> ReplicaId {
        let to = envelope.to;
        if matches!(envelope.message, Message::ReadIndex { .. }) {
            self.network.remove(&hash_of(&**envelope));
        }
        let before = self.clone();
        if self.step(scene, to, Input::Message((**envelope).clone())) {
            // A pre-vote or a transfer has started a campaign. Above the limit of the scene, that message is lost.
            if self.past.campaigns < scene.campaigns {
                self.past.campaigns += 1;
            } else {
                *self = before;
            }
        }
        to
    }

    /// Starts a campaign with a bare quorum of pre-votes, from `first` on. Nothing happens if one of them is refused.
    fn campaign(&mut self, scene: &Scene, id: ReplicaId, first: ReplicaId) -> ReplicaId {
        let before = self.clone();
        let node = self.node_mut(id);
        node.core.tick(NOW).expect("this disk never fails");
        let asked = node.core.ready().expect("this disk never fails").send_now;
        let configuration = self.node(id).core.configuration().clone();
        let others = || self.others(id).filter(|other| configuration.votes(*other));
        let voters: Vec<ReplicaId> = others().chain(others()).skip_while(|other| *other != first).collect();
        let mut began = false;
        for voter in &voters[..configuration.majority() - 1] {
            // A pre-vote changes only the timeouts of the voter, which do not exist here.
            let mut granter = self.node(*voter).core.clone();
            if let Some(question) = asked.iter().find(|envelope| envelope.to == *voter) {
                granter.step(NOW, Input::Message(question.clone())).expect("this disk never fails");
            }
            let answers = granter.ready().expect("this disk never fails").send_now;
            if let Some(answer) = answers.into_iter().find(|envelope| envelope.to == id) {
                began |= self.step(scene, id, Input::Message(answer));
            }
        }
        if began {
            self.past.campaigns += 1;
        } else {
            *self = before;
        }
        id
    }

    /// Gives a core an input. Returns whether that started a campaign.
    fn step(&mut self, scene: &Scene, id: ReplicaId, input: Input) -> bool {
        let node = self.node_mut(id);
        let candidacy = |core: &Replica<Disk>| (core.status().role == Role::Candidate).then(|| core.promised());
        let before = candidacy(&node.core);
        node.core.step(NOW, input).expect("this disk never fails");
        let after = candidacy(&node.core);
        let began = after.is_some() && after != before;
        if began && after <= Some(node.campaigned) {
            self.violate(Rule::Ballots, "a ballot was used again");
        }
        self.settle(scene, id);
        began
    }

    fn tick(&mut self, scene: &Scene, id: ReplicaId) {
        self.node_mut(id).core.tick(NOW).expect("this disk never fails");
        self.settle(scene, id);
    }

    /// Carries out what the core asks for, until it asks for nothing more.
    fn settle(&mut self, scene: &Scene, id: ReplicaId) {
        loop {
            let ready = self.node_mut(id).core.ready().expect("this disk never fails");
            self.note_epoch(scene, id);
            let Ready { persist, send_now, send_after_persist, apply, reads, replies: _ } = ready;
            for envelope in send_now {
                self.send(scene, id, envelope);
            }
            if let Some(batch) = persist {
                let node = self.node_mut(id);
                assert!(node.writing.is_none(), "the core asks for one write at a time");
                node.writing = Some((PersistBatch { id: PersistId(0), ..batch }, send_after_persist));
            }
            for read in reads {
                if let Some(floor) = self.past.floors.remove(&(id, read.id)) {
                    self.past.answered += 1;
                    if read.index < floor {
                        self.violate(Rule::Reads, "a read missed what was acknowledged before it began");
                    }
                }
            }
            if let Some(range) = &apply {
                self.apply(scene, id, *range.start(), *range.end());
                self.node_mut(id).core.step(NOW, Input::Applied(*range.end())).expect("this disk never fails");
            }
            if scene.fast_disks && self.node(id).writing.is_some() {
                self.persist(scene, id);
            } else if apply.is_none() {
                return;
            }
        }
    }

    /// Notes the epoch that a ballot belongs to.
    fn note_epoch(&mut self, scene: &Scene, id: ReplicaId) {
        let core = &self.nodes[index(id)].core;
        let (ballot, epoch) = (core.promised(), core.configuration().epoch);
        if !scene.changes.is_empty()
            && core.status().role == Role::Candidate
            && !self.past.history.belongs(ballot, epoch)
        {
            self.violate(Rule::Configurations, "a ballot belongs to two configurations");
        }
    }

    fn violate(&mut self, rule: Rule, what: &'static str) {
        self.violation.get_or_insert((rule, what));
    }

    /// Sends a message, and checks that what it says is durable and chosen.
    fn send(&mut self, scene: &Scene, id: ReplicaId, mut envelope: Envelope) {
        normalize(&mut envelope);
        let node = self.node(id);
        let disk = node.core.storage();
        let value = |slot| self.past.history.chosen.get(&slot).map(|(_, entry)| entry);
        let durable = durability::check(&envelope.message, disk, node.applied, value).is_ok();
        let chosen = |upto: Slot| (1..=upto.0).all(|slot| self.past.history.chosen.contains_key(&Slot(slot)));
        let mut told = true;
        match &envelope.message {
            Message::Prepare { ballot, .. } => {
                let ballot = *ballot;
                let campaigned = &mut self.nodes[index(id)];
                Arc::make_mut(campaigned).campaigned = ballot.max(campaigned.campaigned);
            }
            Message::Promise { commit, .. } | Message::Accept { commit, .. } => told = chosen(*commit),
            Message::ReadIndexReply { index, .. } => told = index.is_none_or(chosen),
            Message::PreVote { .. }
            | Message::PreVoteReply { .. }
            | Message::PromiseMore { .. }
            | Message::Accepted { .. }
            | Message::Nack { .. }
            | Message::ReadIndex { .. }
            | Message::TimeoutNow { .. }
            | Message::Behind { .. }
            | Message::Superseded { .. } => {}
        }
        if !durable {
            self.violate(Rule::Durability, "something was sent before what it says was durable");
        }
        if !told {
            self.violate(Rule::Agreement, "a slot was announced as chosen that is not");
        }
        if scene.carries(&envelope) {
            self.network.insert(hash_of(&envelope), Arc::new(envelope));
        }
    }

    fn persist(&mut self, scene: &Scene, id: ReplicaId) -> ReplicaId {
        let node = self.node_mut(id);
        let (Some((batch, dependent)), Some(name)) = (node.writing.take(), node.core.outstanding()) else { return id };
        let disk = node.core.storage_mut();
        let shrunk = batch.promised.is_some_and(|promised| Some(promised) < disk.promised);
        disk.promised = batch.promised.or(disk.promised);
        for record in &batch.records {
            disk.records.insert(record.slot, record.clone());
        }
        if let Some(configuration) = &batch.configuration {
            disk.configuration = Some((configuration.clone(), true));
        }
        if shrunk {
            self.violate(Rule::Durability, "a promise fell");
        }
        // A replica on an old disk tells no other one what it has accepted.
        if scene.old_disks == 0 || self.node(id).core.status().votes {
            for record in batch.records {
                if let Some(broken) = self.past.history.accept(&founding(scene), id, record) {
                    self.violation.get_or_insert(broken);
                }
            }
        }
        if let Some(adopted) = &batch.configuration
            && self.past.history.configurations.get(&adopted.slot) != Some(adopted)
        {
            self.violate(Rule::Configurations, "a configuration was adopted that was not chosen");
        }
        for envelope in dependent {
            self.send(scene, id, envelope);
        }
        self.step(scene, id, Input::Persisted(name));
        id
    }

    fn apply(&mut self, scene: &Scene, id: ReplicaId, from: Slot, upto: Slot) {
        if from != self.node(id).applied.next() {
            self.violate(Rule::Agreement, "slots were left out, or applied again");
        }
        for slot in (from.0..=upto.0).map(Slot) {
            let held = self.node(id).core.storage().records.get(&slot).map(|record| &record.entry);
            let chosen = self.past.history.chosen.get(&slot).map(|(_, entry)| entry);
            if held.is_none() {
                self.violate(Rule::Durability, "a slot was applied that is not on the disk");
            } else if held != chosen {
                self.violate(Rule::Agreement, "another value than the chosen one was applied");
            }
        }
        self.node_mut(id).applied = upto;
        if scene.reads > 0 {
            self.past.visible = self.past.visible.max(upto);
        }
    }

    fn restart(&mut self, scene: &Scene, id: ReplicaId, disk_id: DiskId, disk: Disk, applied: Slot) -> ReplicaId {
        let campaigned = self.node(id).campaigned;
        let core = start(id, scene, disk_id, disk, applied);
        *self.node_mut(id) = Node { core, disk_id, writing: None, applied, campaigned, restarted: true };
        if scene.old_disks > 0 {
            let own = self.past.starts.get(&id).map(|starts| starts.own.clone()).unwrap_or_default();
            let votes = self.tell_start(scene, id, own);
            self.node_mut(id).core.step(NOW, Input::Vote(votes)).expect("this disk never fails");
        }
        self.past.floors.retain(|(reader, _), _| *reader != id);
        self.settle(scene, id);
        id
    }

    /// Starts a replica on a disk that remembers the starts `own`, and tells all others. Returns whether it may vote.
    fn tell_start(&mut self, scene: &Scene, id: ReplicaId, mut own: OwnStarts) -> bool {
        let (disk_id, others) = (self.node(id).disk_id, self.others(id).collect::<Vec<_>>());
        // A start id is used once.
        own.begin(StartId(u64::from(self.past.crashes) << 8 | u64::from(self.past.old_disks)));
        let mut hear = |other: &ReplicaId| {
            let heard = self.past.starts.entry(*other).or_default().hear(id, disk_id, &own);
            matches!(heard, Heard::New | Heard::Known)
        };
        let noted_by = others.into_iter().filter(|other| hear(other)).collect();
        self.past.starts.entry(id).or_default().own = own;
        is_known(&founding(scene), id, &noted_by)
    }

    /// Drops messages to a replica that can no longer change anything.
    fn forget_idle(&mut self, scene: &Scene, changed: ReplicaId, before: &World) {
        let idle: Vec<u64> = self
            .network
            .iter()
            .filter(|(hash, envelope)| envelope.to == changed || !before.network.contains_key(hash))
            .filter(|(_, envelope)| self.is_idle(scene, envelope, 2))
            .map(|(hash, _)| *hash)
            .collect();
        for hash in idle {
            self.network.remove(&hash);
        }
    }

    /// Whether a message changes nothing at its receiver, and neither do the answers to it.
    fn is_idle(&self, scene: &Scene, envelope: &Envelope, depth: u8) -> bool {
        let before = &self.node(envelope.to).core;
        let mut core = before.clone();
        core.step(NOW, Input::Message(envelope.clone())).expect("this disk never fails");
        let mut ready = core.ready().expect("this disk never fails");
        ready.send_now.iter_mut().for_each(normalize);
        let unanswered = |answer: &Envelope| {
            !scene.carries(answer)
                || self.network.contains_key(&hash_of(answer))
                || depth > 0 && self.is_idle(scene, answer, depth - 1)
        };
        core == *before && ready.persist.is_none() && ready.apply.is_none() && ready.send_now.iter().all(unanswered)
    }

    // The purposes of scenes.

    pub fn history(&self) -> &History {
        &self.past.history
    }

    /// Whether a replica leads in the configuration after all changes, and its barrier is chosen.
    pub fn leads_on(&self, changes: usize) -> bool {
        let changed = |node: &Node| node.core.configuration().epoch.0 == changes as u64;
        let leads = |node: &Node| node.core.status().role == Role::Leader && node.core.status().barrier_chosen;
        self.nodes.iter().any(|node| changed(node) && leads(node))
    }

    pub fn reads_answered(&self) -> u8 {
        self.past.answered
    }

    /// Whether a replica that crashed leads again, and its barrier is chosen.
    pub fn went_on(&self) -> bool {
        let leads = |node: &Node| node.core.status().role == Role::Leader && node.core.status().barrier_chosen;
        self.nodes.iter().any(|node| node.restarted && leads(node))
    }

    /// Whether a rule was not broken.
    pub fn keeps(&self, rule: Rule) -> bool {
        self.violation.is_none_or(|(broken, _)| broken != rule)
    }
}
