//! The simulated operator, which requests membership changes and leadership transfers during faults.

use std::collections::BTreeSet;

use d3b::{ReplicaId, Slot, Ticket};
use d3b_driver::{Event, Phase};
use d3b_driver::{MemberFailure, MemberRequest};
use d3b_paxos::types::{Change, Configuration, Member, Ticks};

use super::machine::Machine;
use super::node::Node;
use super::oracle::{Violation, ensure};
use super::world::{SimEvent, World, address, disk_id};
use d3b_tests::rng::Random;

/// How long a request can still take effect. No message is in flight, or queued at a paused process, for longer.
pub(super) const REQUEST_LIFETIME_US: u64 = 10_000_000;
/// Maximum number of replicas in a run, including removed ones.
const NODES_MAX: usize = 14;
/// Maximum cluster size.
const MEMBERS_MAX: usize = 8;

/// An operator request. It may take effect even if it returned an error.
#[derive(Debug)]
struct PendingRequest {
    at: u64,
    of: ReplicaId,
    ticket: Ticket,
    change: Option<Change>,
    /// Whether the cluster must reject the request.
    must_fail: bool,
}

#[derive(Debug)]
pub struct Operator {
    random: Random,
    pending: Vec<PendingRequest>,
    /// The last ticket issued. Client tickets are always lower.
    pub(super) ticket: u64,
    /// The members that were deliberately not healed when the faults ended.
    pub(super) left_broken: Vec<ReplicaId>,
    /// When its last `log void` command has finished, in microseconds.
    pub(super) voiding_until: u64,
}

impl Operator {
    #[must_use]
    pub fn new(random: Random) -> Operator {
        Operator { random, pending: Vec::new(), ticket: 1 << 60, left_broken: Vec::new(), voiding_until: 0 }
    }

    /// Whether any request can still take effect.
    #[must_use]
    pub fn waits(&self, now: u64) -> bool {
        self.pending.iter().any(|pending| pending.at + REQUEST_LIFETIME_US > now)
    }

    /// The members that a pending request may still remove.
    fn removals(&self, now: u64) -> BTreeSet<ReplicaId> {
        let fresh = self.pending.iter().filter(|pending| pending.at + REQUEST_LIFETIME_US > now);
        let removed = fresh.filter_map(|pending| match pending.change {
            Some(Change::Remove { id }) => Some(id),
            Some(
                Change::Add { .. }
                | Change::Promote { .. }
                | Change::Execution { .. }
                | Change::Sqlite { .. }
                | Change::Void { .. }
                | Change::Hold(_),
            )
            | None => None,
        });
        removed.collect()
    }
}

impl<M: Machine> World<M> {
    /// The replicas that are unavailable permanently or until they are rebuilt.
    pub(super) fn lost(&self) -> BTreeSet<ReplicaId> {
        let missing =
            |node: &&Node<M>| node.is_lost() || node.needs_rebuild() || node.has_corrupt_snapshot() || node.stopped;
        self.nodes.values().filter(missing).map(|node| node.id).collect()
    }

    /// Whether a majority remains without these replicas, whatever the outcome of pending membership changes.
    pub(super) fn tolerates(&self, without: &BTreeSet<ReplicaId>) -> bool {
        self.tolerates_removing(without, None)
    }

    fn tolerates_removing(&self, without: &BTreeSet<ReplicaId>, one: Option<ReplicaId>) -> bool {
        let mut leaving = self.operator.removals(self.time);
        leaving.extend(one);
        let survives = |configuration: &Configuration| {
            // A learner may soon be promoted, and removing a healthy member loses a healthy vote.
            let replaced =
                |id: &ReplicaId| configuration.members.values().any(|it| it.votes && it.replaces == Some(*id));
            let leaves = |id: &ReplicaId| (leaving.contains(id) || replaced(id)) && !without.contains(id);
            let voters = configuration.voters().filter(|id| !leaves(id)).count();
            let missing = configuration.without_readers().filter(|id| without.contains(id)).count();
            voters > 0 && missing <= (voters - 1) / 2
        };
        let before = self.oracle.core.configurations().nth_back(1).filter(|_| !self.is_adopted(without));
        self.oracle.possible_configurations().chain(before).all(survives)
    }

    /// Whether a surviving majority has adopted the latest configuration. If not, a majority of the previous one is
    /// also needed to propagate it.
    pub(super) fn is_adopted(&self, without: &BTreeSet<ReplicaId>) -> bool {
        let last = self.oracle.core.last_configuration();
        let has_adopted = |id: &ReplicaId| {
            let adopted = self.nodes.get(id).and_then(|node| node.disk.log.get().configuration());
            !without.contains(id) && adopted.is_some_and(|adopted| adopted.epoch >= last.epoch)
        };
        last.voters().filter(has_adopted).count() >= last.majority()
    }

    /// Issues one request and schedules the next.
    pub(super) fn operate(&mut self) -> Result<(), Violation> {
        let Some(interval) = self.scenario.changes_us.filter(|_| self.faults_enabled) else { return Ok(()) };
        let delay = self.random.around(interval);
        self.after(delay, SimEvent::Operator);
        let time = self.time;
        self.operator.pending.retain(|pending| pending.at + REQUEST_LIFETIME_US > time);
        let last = self.oracle.core.last_configuration().clone();
        let members: Vec<ReplicaId> = last.members.keys().copied().collect();
        let gone = |id: &ReplicaId| self.nodes[id].is_lost() || self.nodes[id].awaits_rebuild;
        let lost: Vec<ReplicaId> = members.iter().copied().filter(gone).collect();
        let random = &mut self.operator.random;
        let some = *random.pick(&members);
        match random.below(12) {
            0..3 => self.request_add(&last, None),
            3..6 => {
                let replaced = lost.first().copied().unwrap_or(some);
                self.request_add(&last, Some(replaced))
            }
            6..9 => {
                let id = lost.first().copied().unwrap_or(some);
                if !self.tolerates_removing(&self.lost(), Some(id)) {
                    return Ok(());
                }
                self.send_request(Some(Change::Remove { id }), MemberRequest::Change(Change::Remove { id }), false)
            }
            9 => {
                // A founder's ID must never be reused, even after its removal.
                let id = ReplicaId(
                    u32::try_from(random.between(1, u64::from(self.scenario.replicas))).expect("value out of range"),
                );
                let change = Change::Add { id, disk: disk_id(id, 9), peer: address(id), replaces: None };
                self.send_request(None, MemberRequest::Change(change), true)
            }
            _ => {
                let to = random.percent(50).then_some(some);
                self.send_request(None, MemberRequest::Transfer(to), false)
            }
        }
    }

    /// Requests the addition of a new replica, or of one that an earlier request failed to add.
    fn request_add(&mut self, last: &Configuration, replaces: Option<ReplicaId>) -> Result<(), Violation> {
        if last.members.len() >= MEMBERS_MAX {
            return Ok(());
        }
        let waiting = self.nodes.values().find(|node| node.joins && node.id >= last.next_id && !node.is_lost());
        let id = match waiting.map(|node| node.id) {
            Some(id) => id,
            None if self.nodes.len() >= NODES_MAX => return Ok(()),
            None => {
                let newest = self.nodes.keys().next_back().map_or(0, |id| id.0);
                let id = ReplicaId(newest.max(last.next_id.0 - 1) + 1);
                let seed_peers = last.members.iter().map(|(id, member)| (*id, member.peer.clone()));
                let execution = self.nodes.values().map(|node| node.execution).max().unwrap_or(1);
                let any = self.scenario.readers > 0 && self.operator.random.percent(50);
                let is_reader = replaces.map_or(any, |replaced| last.is_reader(replaced));
                let disk = if is_reader { disk_id(id, 0).for_reader() } else { disk_id(id, 0) };
                let node = Node {
                    seed_peers: seed_peers.chain([(id, address(id))]).collect(),
                    joins: true,
                    execution,
                    ..Node::new(id, disk)
                };
                self.nodes.insert(id, node);
                self.after(0, SimEvent::Start { at: id });
                id
            }
        };
        let change = Change::Add { id, disk: self.nodes[&id].disk.id, peer: address(id), replaces };
        self.send_request(Some(change.clone()), MemberRequest::Change(change), false)
    }

    /// Sends a request to a random replica.
    fn send_request(
        &mut self,
        change: Option<Change>,
        request: MemberRequest,
        must_fail: bool,
    ) -> Result<(), Violation> {
        let ids = self.ids();
        let of = *self.operator.random.pick(&ids);
        let timeout_ms = self.operator.random.between(100, 5_000);
        let time = self.time;
        let node = self.node(of);
        let now = node.now(time);
        if node.process.is_none() {
            return Ok(());
        }
        self.operator.ticket += 1;
        let ticket = Ticket(self.operator.ticket);
        let deadline = Ticks(now.ticks.0 + timeout_ms);
        self.operator.pending.push(PendingRequest { at: time, of, ticket, change, must_fail });
        self.note(1_400 + u64::from(of.0), |_| format!("*** {of} receives {request:?}"));
        self.event(of, Event::MemberRequest { ticket, request, deadline })
    }

    /// Handles a driver's response to an operator request.
    pub(super) fn member_request_done(
        &mut self,
        id: ReplicaId,
        ticket: Ticket,
        result: Result<Slot, MemberFailure>,
    ) -> Result<(), Violation> {
        self.note(1_500 + u64::from(id.0), |_| format!("{id} completes {ticket:?}: {result:?}"));
        let pending = self.operator.pending.iter().find(|pending| (pending.of, pending.ticket) == (id, ticket));
        let Some(pending) = pending else { return Ok(()) };
        ensure!(!(pending.must_fail && result.is_ok()), "{id} allowed a replica ID to be reused");
        self.committed_changes += u32::from(result.is_ok() && pending.change.is_some());
        Ok(())
    }

    /// The members that are healthy or can be healed.
    pub(super) fn healthy_members(&self) -> Vec<ReplicaId> {
        let members = self.oracle.core.last_configuration().members.keys();
        let lost = self.lost();
        members.copied().filter(|id| !lost.contains(id)).collect()
    }

    /// Whether the healthy members have completed all the follow-up changes they can for the latest configuration.
    pub(super) fn is_quiescent(&self) -> bool {
        let last = self.oracle.core.last_configuration();
        let healthy_ids = self.healthy_members();
        let member = |id: &ReplicaId| last.members.get(id);
        let unfinished = |id: &ReplicaId| {
            let replaces = |it: &Member| it.replaces.is_some_and(|replaced| member(&replaced).is_some());
            member(id).is_some_and(|it| !it.votes && !it.is_reader() || replaces(it))
        };
        // The leader's unchosen entries might include a membership change.
        let is_settled_leader = |id: &ReplicaId| {
            let status = self.nodes[id].process.as_ref().map(|process| process.driver.status());
            status.is_some_and(|it| it.phase == Phase::Leader && it.epoch == last.epoch && it.commit == it.last)
        };
        self.nodes.keys().any(is_settled_leader) && last.voided.held.is_empty() && !healthy_ids.iter().any(unfinished)
    }

    /// Removed replicas that have not learned of their removal, although some member could notify them.
    pub(super) fn unaware_of_removal(&self) -> Vec<ReplicaId> {
        let last = self.oracle.core.last_configuration();
        let unaware_of_removal = |node: &&Node<M>| {
            let was_member = node.disk.log.get().configuration().is_some() && !last.members.contains_key(&node.id);
            let phase = node.process.as_ref().map(|process| process.driver.status().phase);
            // It cannot be notified if all the members it knows of are removed, partitioned or quarantined.
            let known = node.disk.log.get().configuration();
            let can_notify = |id: &ReplicaId| {
                let Some(peer) = self.nodes.get(id) else { return false };
                last.members.contains_key(id) && !peer.stopped && !peer.awaits_rebuild && !peer.is_lost()
            };
            let is_reachable = known.is_some_and(|known| known.members.keys().any(can_notify));
            was_member
                && is_reachable
                && !node.stopped
                && !node.awaits_rebuild
                && !matches!(phase, Some(Phase::Evicted { .. }))
        };
        self.nodes.values().filter(unaware_of_removal).map(|node| node.id).collect()
    }
}
