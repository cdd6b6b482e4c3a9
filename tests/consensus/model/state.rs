//! The state of the model: a [`CoreCluster`] and a network, in one value that can be cloned and hashed. Each action is
//! one thing that can happen.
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
//! Every action checks the rules. [`ModelState::violation`] keeps the first one that was broken, so the path of the checker
//! ends there.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use d3b::{ReplicaId, Slot};
use d3b_paxos::message::{Envelope, Message};
use d3b_paxos::starts::{Heard, OwnStarts, StartId, Starts, is_known};
use d3b_paxos::types::{Ballot, Configuration, Entry, Now, ProposalId, ReadId, Ticks};
use d3b_paxos::{CoreSettings, Input, Replica, Role};
use d3b_tests::consensus::{self, CoreCluster, Hashed, MemoryLog, hash_of};
use d3b_tests::oracle::Checked;

use super::scene::Scene;

#[derive(Debug, Clone, PartialEq, Hash)]
pub struct ModelState {
    pub cluster: CoreCluster,
    /// Messages by their hashes: a set with a fixed order.
    network: BTreeMap<u64, Hashed<Envelope>>,
    past: Past,
    /// The first rule that was broken.
    pub violation: Option<String>,
}

/// What the purposes and the limits of the scene need to know about the past.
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
    answered: usize,
    /// The replicas that have crashed.
    restarted: BTreeSet<ReplicaId>,
    /// What each disk remembers of starts, in scenes where disks go back in time.
    starts: BTreeMap<ReplicaId, Starts>,
}

#[derive(Debug, Clone, PartialEq)]
pub enum Action {
    Deliver(Hashed<Envelope>),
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

impl Action {
    /// The only replica that the action changes.
    fn replica(&self) -> ReplicaId {
        match self {
            Action::Deliver(envelope) => envelope.to,
            Action::Persist(id)
            | Action::Timeout(id)
            | Action::Campaign(id, _)
            | Action::Heartbeat(id)
            | Action::Propose(id)
            | Action::Read(id)
            | Action::Transfer(id, _)
            | Action::Change(id)
            | Action::RestartWithTold(id, _)
            | Action::Crash(id, _)
            | Action::Wipe(id)
            | Action::GoBack(id) => *id,
        }
    }
}

/// Removes what is only for people.
fn normalize(envelope: &mut Envelope) {
    if let Message::Accepted { applied, .. } = &mut envelope.message {
        *applied = Slot::ZERO;
    }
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

impl ModelState {
    /// The state after the first start of every replica.
    pub fn new(scene: &Scene) -> ModelState {
        let cluster = CoreCluster::new(&founding(scene));
        let mut state = ModelState { cluster, network: BTreeMap::new(), past: Past::default(), violation: None };
        for id in state.cluster.ids() {
            state.cluster.node_mut(id).clock_ms = NOW.clock_ms;
            state.start(scene, id, Slot::ZERO).expect("a first start breaks no rule");
            assert!(scene.old_disks == 0 || state.core(id).status().votes, "every replica hears of the start");
        }
        state
    }

    fn core(&self, id: ReplicaId) -> &Replica<MemoryLog> {
        self.cluster.node(id).core.as_ref().expect("a replica restarts at once")
    }

    /// Lists what can happen next.
    pub fn actions(&self, scene: &Scene, actions: &mut Vec<Action>) {
        if self.violation.is_some() {
            return;
        }
        actions.extend(self.network.values().cloned().map(Action::Deliver));
        let past = &self.past;
        for (id, node) in self.cluster.nodes() {
            let core = self.core(id);
            let leads = core.role() == Role::Leader;
            if node.writing().is_some() {
                actions.push(Action::Persist(id));
            }
            let configuration = core.configuration();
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
                let newer = self.cluster.oracle.configurations().filter(|newer| newer.epoch > configuration.epoch);
                let adopted =
                    |newer: &&Configuration| self.others(id).any(|other| self.core(other).configuration() == *newer);
                actions.extend(newer.filter(adopted).cloned().map(|newer| Action::RestartWithTold(id, newer)));
            }
            if past.reads < scene.reads && core.leader().is_some() {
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
        self.cluster.nodes().map(|(other, _)| other).filter(move |other| *other != id)
    }

    /// The state after an action. `None` if the action changes nothing.
    pub fn after(&self, scene: &Scene, action: Action) -> Option<ModelState> {
        let mut state = self.clone();
        let id = action.replica();
        match state.act(scene, id, action) {
            Ok(false) => return None,
            Ok(true) if scene.late => {}
            Ok(true) => state.forget_idle(scene, id, self),
            Err(violation) => state.violation = Some(violation),
        }
        if scene.reads == 0 {
            // States that differ only in this are the same.
            state.cluster.visible = Slot::ZERO;
        }
        (state != *self).then_some(state)
    }

    /// Returns false if the action is refused, or exceeds a limit of the scene.
    fn act(&mut self, scene: &Scene, id: ReplicaId, action: Action) -> Checked<bool> {
        match action {
            Action::Deliver(envelope) => {
                if matches!(envelope.message, Message::ReadIndex { .. }) {
                    self.network.remove(&hash_of(&*envelope));
                }
                // A pre-vote or a transfer may start a campaign. Above the limit of the scene, that message is lost.
                self.deliver((*envelope).clone())?;
                if self.past.campaigns > scene.campaigns {
                    return Ok(false);
                }
            }
            Action::Persist(_) => self.persist(scene, id)?,
            Action::Timeout(_) => self.cluster.tick(id)?,
            Action::Campaign(_, voter) => return self.campaign(scene, id, voter),
            Action::Heartbeat(_) => {
                self.past.heartbeats += 1;
                self.cluster.tick(id)?;
            }
            Action::Propose(_) => {
                self.past.proposals += 1;
                // The entry still differs from those of other slots and ballots, by the seed of its stamp.
                self.cluster.propose(id, ProposalId(0), Bytes::from_static(b"value"), 0)?;
            }
            Action::Read(_) => {
                self.past.reads += 1;
                self.cluster.step(id, Input::Read(ReadId(u64::from(self.past.reads))))?;
            }
            Action::Transfer(_, target) => {
                self.past.transfers += 1;
                self.cluster.step(id, Input::Transfer(Some(target)))?;
            }
            Action::Change(_) => {
                let change = scene.changes[usize::from(self.past.changes)].clone();
                let last = self.core(id).status().last;
                self.past.changes += 1;
                self.cluster.step(id, Input::Reconfigure { id: ProposalId(0), change })?;
                if self.core(id).status().last == last {
                    return Ok(false);
                }
            }
            Action::RestartWithTold(_, configuration) => {
                self.past.configurations_told += 1;
                self.cluster.node_mut(id).log_mut().form(configuration);
                self.restart(scene, id, self.cluster.node(id).applied)?;
            }
            Action::Crash(_, applied) => {
                self.past.crashes += 1;
                self.restart(scene, id, applied)?;
            }
            Action::Wipe(_) => {
                self.past.wipes += 1;
                self.cluster.wipe(id);
                self.restart(scene, id, Slot::ZERO)?;
            }
            Action::GoBack(_) => {
                self.past.old_disks += 1;
                self.past.starts.remove(&id);
                self.cluster.erase(id, Some(founding(scene)));
                self.restart(scene, id, Slot::ZERO)?;
            }
        }
        self.settle(scene, id)?;
        Ok(true)
    }

    /// Delivers a message, and counts the campaign that it starts.
    fn deliver(&mut self, envelope: Envelope) -> Checked {
        let to = envelope.to;
        let before = self.cluster.node(to).ballot_as(Role::Candidate);
        self.cluster.step(to, Input::Message(envelope))?;
        let after = self.cluster.node(to).ballot_as(Role::Candidate);
        self.past.campaigns += u8::from(after.is_some() && after != before);
        Ok(())
    }

    /// Starts a campaign with a bare quorum of pre-votes, from `first` on. Returns false if one of them is refused.
    fn campaign(&mut self, scene: &Scene, id: ReplicaId, first: ReplicaId) -> Checked<bool> {
        let before = self.past.campaigns;
        self.cluster.tick(id)?;
        let asked = self.cluster.ready(id)?.messages;
        let configuration = self.core(id).configuration().clone();
        let others = || self.others(id).filter(|other| configuration.votes(*other));
        let voters: Vec<ReplicaId> = others().chain(others()).skip_while(|other| *other != first).collect();
        for voter in &voters[..configuration.majority() - 1] {
            // A pre-vote changes only the timeouts of the voter, which do not exist here.
            let mut granter = self.core(*voter).clone();
            if let Some(question) = asked.iter().find(|envelope| envelope.to == *voter) {
                granter.step(NOW, Input::Message(question.clone())).expect("this disk never fails");
            }
            let answers = granter.ready().expect("this disk never fails").send_now;
            if let Some(answer) = answers.into_iter().find(|envelope| envelope.to == id) {
                self.deliver(answer)?;
                self.settle(scene, id)?;
            }
        }
        Ok(self.past.campaigns > before)
    }

    /// Carries out what the core asks for, until it asks for nothing more.
    fn settle(&mut self, scene: &Scene, id: ReplicaId) -> Checked {
        loop {
            let output = self.cluster.ready(id)?;
            self.send(scene, output.messages);
            self.past.answered += output.reads.len();
            while self.cluster.apply_next(id)?.is_some() {}
            if scene.fast_disks && output.writes {
                self.persist(scene, id)?;
            } else if !output.applies {
                return Ok(());
            }
        }
    }

    fn send(&mut self, scene: &Scene, messages: Vec<Envelope>) {
        for mut envelope in messages.into_iter().filter(|envelope| scene.carries(envelope)) {
            normalize(&mut envelope);
            self.network.entry(hash_of(&envelope)).or_insert_with(|| Hashed::new(envelope));
        }
    }

    fn persist(&mut self, scene: &Scene, id: ReplicaId) -> Checked {
        self.cluster.persist(id).map(|messages| self.send(scene, messages))
    }

    fn restart(&mut self, scene: &Scene, id: ReplicaId, applied: Slot) -> Checked {
        self.past.restarted.insert(id);
        self.cluster.crash(id);
        self.start(scene, id, applied)
    }

    fn start(&mut self, scene: &Scene, id: ReplicaId, applied: Slot) -> Checked {
        let settings = CoreSettings {
            heartbeat: Ticks(0),
            election_timeout_min: Ticks(0),
            election_timeout_max: Ticks(0),
            inflight_bytes_max: usize::MAX,
            message_bytes_max: if scene.chunks { 1 } else { usize::MAX },
            clock_ahead_ms_max: 0,
            ..consensus::settings(id, self.cluster.node(id).disk, 0)
        };
        self.cluster.start(settings, applied)?;
        if scene.old_disks > 0 {
            let own = self.past.starts.get(&id).map(|starts| starts.own.clone()).unwrap_or_default();
            let votes = self.tell_start(scene, id, own);
            self.cluster.step(id, Input::Vote(votes))?;
        }
        // A single voter leads at once.
        self.settle(scene, id)
    }

    /// Starts a replica on a disk that remembers the starts `own`, and tells all others. Returns whether it may vote.
    fn tell_start(&mut self, scene: &Scene, id: ReplicaId, mut own: OwnStarts) -> bool {
        let disk_id = self.cluster.node(id).disk;
        let others = self.others(id).collect::<Vec<_>>();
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
    fn forget_idle(&mut self, scene: &Scene, changed: ReplicaId, before: &ModelState) {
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
        let before = self.core(envelope.to);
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

    /// Whether a replica leads in the configuration after all changes, and its barrier is chosen.
    pub fn leads_on(&self, changes: usize) -> bool {
        self.cluster.nodes().any(|(id, _)| {
            self.core(id).configuration().epoch.0 == changes as u64 && self.core(id).status().barrier_chosen
        })
    }

    pub fn reads_answered(&self) -> usize {
        self.past.answered
    }

    /// Whether a replica that crashed leads again, and its barrier is chosen.
    pub fn went_on(&self) -> bool {
        self.past.restarted.iter().any(|id| self.core(*id).status().barrier_chosen)
    }

    /// How many ballots have a durable record.
    pub fn ballots_accepted(&self) -> usize {
        let ballots: BTreeSet<Ballot> =
            self.cluster.oracle.accepted_from(Slot::ZERO).map(|(_, ballot, _)| ballot).collect();
        ballots.len()
    }

    /// Whether a condition holds for the values of one ballot and the next in some slot.
    pub fn has_successive_values(&self, holds: impl Fn(&Entry, &Entry) -> bool) -> bool {
        let accepted = || self.cluster.oracle.accepted_from(Slot::ZERO);
        accepted()
            .zip(accepted().skip(1))
            .any(|((slot, _, earlier), (other, _, later))| slot == other && holds(earlier, later))
    }
}
