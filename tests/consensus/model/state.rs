//! The model's state, a cloneable and hashable [`CoreCluster`] plus network, and the actions that change it.
//!
//! These reductions keep the state space small without hiding anything that safety depends on:
//!
//! * **The network is a set** of all messages ever sent. A message may arrive at any time, in any order, any number of
//!   times, or never. Messages that can no longer have an effect are dropped, unless [`Scene::late`] is set. A read
//!   index request is delivered only once, because each one starts a heartbeat round.
//! * **There is no time.** All timeouts are zero and all clocks are frozen, so an election timeout can fire at any
//!   moment, no replica rejects a pre-vote because of a recent leader, and no leader steps down for lack of
//!   acknowledgements.
//! * **A pre-vote round is a single action**, because it does not change the voters' state. [`Scene::pre_votes`] uses
//!   real messages instead.
//! * **Each scene omits** whatever it is not testing: slow disks, heartbeats, catch-up requests ([`Scene::quiet`]) or
//!   Nacks. That is equivalent to losing those messages, and other scenes cover them.
//! * When disks are rolled back, every replica learns of every start, because a replica cannot detect what only others
//!   know.
//!
//! Every action checks the invariants. [`ModelState::violation`] records the first violation, which ends that path.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use d3b::{ReplicaId, Slot};
use d3b_paxos::message::{Envelope, Message};
use d3b_paxos::starts::{OwnStarts, StartCheck, StartId, Starts, is_known};
use d3b_paxos::types::{Ballot, Configuration, Entry, Now, ProposalId, ReadId, Ticks};
use d3b_paxos::{CoreSettings, Input, Replica, Role};
use d3b_sim::paxos::oracle::Checked;
use d3b_sim::paxos::{self as consensus, CoreCluster, Hashed, MemoryLog, hash_of};

use super::scene::Scene;

#[derive(Debug, Clone, PartialEq, Hash)]
pub struct ModelState {
    pub cluster: CoreCluster,
    /// Messages keyed by hash, giving a set with deterministic order.
    network: BTreeMap<u64, Hashed<Envelope>>,
    past: Past,
    /// The first violated invariant.
    pub violation: Option<String>,
}

/// History needed for the scene's bounds and coverage properties.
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
    configurations_learned: u8,
    reads_done: usize,
    /// The replicas that have crashed.
    restarted: BTreeSet<ReplicaId>,
    /// Each disk's record of replica starts, in scenes with disk rollbacks.
    starts: BTreeMap<ReplicaId, Starts>,
}

#[derive(Debug, Clone, PartialEq)]
pub enum Action {
    Deliver(Hashed<Envelope>),
    /// A batch becomes durable.
    Persist(ReplicaId),
    /// An election timeout fires and the replica requests pre-votes.
    Timeout(ReplicaId),
    /// An election timeout fires and the replica collects pre-votes, starting with the given member.
    Campaign(ReplicaId, ReplicaId),
    /// The leader's next heartbeat is due.
    Heartbeat(ReplicaId),
    Propose(ReplicaId),
    Read(ReplicaId),
    /// The first replica is asked to transfer leadership to the second.
    Transfer(ReplicaId, ReplicaId),
    /// The next membership change is proposed.
    Change(ReplicaId),
    /// A replica restarts with a newer configuration that it learned out of band.
    RestartWithLearned(ReplicaId, Configuration),
    /// A replica crashes and restarts with its state machine at the given slot.
    Crash(ReplicaId, Slot),
    /// A replica restarts with an empty disk.
    Wipe(ReplicaId),
    /// A replica restarts with a copy of its disk from before its first start.
    RollBack(ReplicaId),
}

impl Action {
    /// The only replica that the action modifies.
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
            | Action::RestartWithLearned(id, _)
            | Action::Crash(id, _)
            | Action::Wipe(id)
            | Action::RollBack(id) => *id,
        }
    }
}

/// Clears fields that are purely informational.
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

/// The frozen clock.
const NOW: Now = Now { ticks: Ticks(0), clock_ms: 0 };

impl ModelState {
    /// The state after every replica's first start.
    pub fn new(scene: &Scene) -> ModelState {
        let cluster = CoreCluster::new(&founding(scene));
        let mut state = ModelState { cluster, network: BTreeMap::new(), past: Past::default(), violation: None };
        for id in state.cluster.ids() {
            state.cluster.node_mut(id).clock_ms = NOW.clock_ms;
            state.start(scene, id, Slot::ZERO).expect("first start violated an invariant");
            assert!(scene.old_disks == 0 || state.core(id).status().votes, "every replica should learn of the start");
        }
        state
    }

    fn core(&self, id: ReplicaId) -> &Replica<MemoryLog> {
        self.cluster.node(id).core.as_ref().expect("replicas restart immediately")
    }

    /// Lists the enabled actions.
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
            if past.configurations_learned < scene.configurations_learned {
                let newer = self.cluster.oracle.configurations().filter(|newer| newer.epoch > configuration.epoch);
                let adopted =
                    |newer: &&Configuration| self.others(id).any(|other| self.core(other).configuration() == *newer);
                actions.extend(newer.filter(adopted).cloned().map(|newer| Action::RestartWithLearned(id, newer)));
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
                actions.push(Action::RollBack(id));
            }
        }
    }

    fn others(&self, id: ReplicaId) -> impl Iterator<Item = ReplicaId> {
        self.cluster.nodes().map(|(other, _)| other).filter(move |other| *other != id)
    }

    /// The state after an action, or `None` if it has no effect.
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
            // States that differ only in this field are equivalent.
            state.cluster.visible = Slot::ZERO;
        }
        (state != *self).then_some(state)
    }

    /// Returns false if the action is rejected or exceeds one of the scene's bounds.
    fn act(&mut self, scene: &Scene, id: ReplicaId, action: Action) -> Checked<bool> {
        match action {
            Action::Deliver(envelope) => {
                if matches!(envelope.message, Message::ReadIndex { .. }) {
                    self.network.remove(&hash_of(&*envelope));
                }
                // A pre-vote or transfer message may start a campaign. Beyond the scene's bound, treat it as lost.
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
                // The seed in its stamp still makes the entry distinct from those of other slots and ballots.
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
            Action::RestartWithLearned(_, configuration) => {
                self.past.configurations_learned += 1;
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
            Action::RollBack(_) => {
                self.past.old_disks += 1;
                self.past.starts.remove(&id);
                self.cluster.erase(id, Some(founding(scene)));
                self.restart(scene, id, Slot::ZERO)?;
            }
        }
        self.settle(scene, id)?;
        Ok(true)
    }

    /// Delivers a message and counts any campaign that it starts.
    fn deliver(&mut self, envelope: Envelope) -> Checked {
        let to = envelope.to;
        let before = self.cluster.node(to).ballot_as(Role::Candidate);
        self.cluster.step(to, Input::Message(envelope))?;
        let after = self.cluster.node(to).ballot_as(Role::Candidate);
        self.past.campaigns += u8::from(after.is_some() && after != before);
        Ok(())
    }

    /// Starts a campaign with a minimal quorum of pre-votes, starting with `first`. Returns false if one is rejected.
    fn campaign(&mut self, scene: &Scene, id: ReplicaId, first: ReplicaId) -> Checked<bool> {
        let before = self.past.campaigns;
        self.cluster.tick(id)?;
        let asked = self.cluster.ready(id)?.messages;
        let configuration = self.core(id).configuration().clone();
        let others = || self.others(id).filter(|other| configuration.votes(*other));
        let voters: Vec<ReplicaId> = others().chain(others()).skip_while(|other| *other != first).collect();
        for voter in &voters[..configuration.majority() - 1] {
            // A pre-vote only affects the voter's timeouts, which the model does not have.
            let mut granter = self.core(*voter).clone();
            if let Some(request) = asked.iter().find(|envelope| envelope.to == *voter) {
                granter.step(NOW, Input::Message(request.clone())).expect("in-memory storage cannot fail");
            }
            let responses = granter.ready().expect("in-memory storage cannot fail").send_now;
            if let Some(response) = responses.into_iter().find(|envelope| envelope.to == id) {
                self.deliver(response)?;
                self.settle(scene, id)?;
            }
        }
        Ok(self.past.campaigns > before)
    }

    /// Executes the core's effects until there are none left.
    fn settle(&mut self, scene: &Scene, id: ReplicaId) -> Checked {
        loop {
            let output = self.cluster.ready(id)?;
            self.send(scene, output.messages);
            self.past.reads_done += output.reads.len();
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
            let votes = self.announce_start(scene, id, own);
            self.cluster.step(id, Input::Vote(votes))?;
        }
        // A single voter becomes leader immediately.
        self.settle(scene, id)
    }

    /// Starts a replica whose disk has recorded the starts in `own`, and notifies all peers. Returns whether it may
    /// vote.
    fn announce_start(&mut self, scene: &Scene, id: ReplicaId, mut own: OwnStarts) -> bool {
        let disk_id = self.cluster.node(id).disk;
        let others = self.others(id).collect::<Vec<_>>();
        // Start IDs must be unique.
        own.begin(StartId(u64::from(self.past.crashes) << 8 | u64::from(self.past.old_disks)));
        let mut hear = |other: &ReplicaId| {
            let heard = self.past.starts.entry(*other).or_default().hear(id, disk_id, &own);
            matches!(heard, StartCheck::New | StartCheck::Known)
        };
        let noted_by = others.into_iter().filter(|other| hear(other)).collect();
        self.past.starts.entry(id).or_default().own = own;
        is_known(&founding(scene), id, &noted_by)
    }

    /// Drops messages to a replica that can no longer have an effect.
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

    /// Whether neither a message nor the responses it triggers have any effect.
    fn is_idle(&self, scene: &Scene, envelope: &Envelope, depth: u8) -> bool {
        let before = self.core(envelope.to);
        let mut core = before.clone();
        core.step(NOW, Input::Message(envelope.clone())).expect("in-memory storage cannot fail");
        let mut ready = core.ready().expect("in-memory storage cannot fail");
        ready.send_now.iter_mut().for_each(normalize);
        let has_no_effect = |response: &Envelope| {
            !scene.carries(response)
                || self.network.contains_key(&hash_of(response))
                || depth > 0 && self.is_idle(scene, response, depth - 1)
        };
        core == *before && ready.persist.is_none() && ready.apply.is_none() && ready.send_now.iter().all(has_no_effect)
    }

    // Coverage properties.

    /// Whether the final configuration has a leader whose barrier is chosen.
    pub fn leads_on(&self, changes: usize) -> bool {
        self.cluster.nodes().any(|(id, _)| {
            self.core(id).configuration().epoch.0 == changes as u64 && self.core(id).status().barrier_chosen
        })
    }

    pub fn reads_completed(&self) -> usize {
        self.past.reads_done
    }

    /// Whether a replica that crashed has become leader again and had its barrier chosen.
    pub fn recovered(&self) -> bool {
        self.past.restarted.iter().any(|id| self.core(*id).status().barrier_chosen)
    }

    /// Number of ballots with a durable record.
    pub fn ballots_accepted(&self) -> usize {
        let ballots: BTreeSet<Ballot> =
            self.cluster.oracle.accepted_from(Slot::ZERO).map(|(_, ballot, _)| ballot).collect();
        ballots.len()
    }

    /// Whether `holds` is true for the values of two successive ballots in some slot.
    pub fn has_successive_values(&self, holds: impl Fn(&Entry, &Entry) -> bool) -> bool {
        let accepted = || self.cluster.oracle.accepted_from(Slot::ZERO);
        accepted()
            .zip(accepted().skip(1))
            .any(|((slot, _, earlier), (other, _, later))| slot == other && holds(earlier, later))
    }
}
