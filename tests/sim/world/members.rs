//! The simulated operator: requests changes of the members and of the leader while the faults strike.

use std::collections::BTreeSet;

use d3b::{ReplicaId, Slot, Ticket};
use d3b_driver::{Event, Phase};
use d3b_driver::{MemberFailure, MemberRequest};
use d3b_paxos::types::{Change, Configuration, Member, Ticks};

use super::machine::Machine;
use super::node::Node;
use super::oracle::{Violation, demand};
use super::world::{Happening, World, address, disk_id};
use crate::rng::Random;

/// How long a request may still have an effect. No message is on its way, or held by a paused process, for longer.
pub(super) const ASKED_US: u64 = 10_000_000;
/// How many replicas a run has, with those that were removed.
const NODES_MAX: usize = 14;
/// How many members the operator lets the cluster have.
const MEMBERS_MAX: usize = 8;

/// A request of the operator. It may still have an effect, even if the answer was an error.
#[derive(Debug)]
struct Asked {
    at: u64,
    of: ReplicaId,
    ticket: Ticket,
    change: Option<Change>,
    /// Whether the cluster must refuse the request.
    wrong: bool,
}

/// The operator.
#[derive(Debug)]
pub struct Operator {
    random: Random,
    asked: Vec<Asked>,
    /// The last ticket that a request got. Tickets of clients are lower.
    ticket: u64,
}

impl Operator {
    #[must_use]
    pub fn new(random: Random) -> Operator {
        Operator { random, asked: Vec::new(), ticket: 1 << 60 }
    }

    /// Whether any request may still have an effect.
    #[must_use]
    pub fn waits(&self, now: u64) -> bool {
        self.asked.iter().any(|asked| asked.at + ASKED_US > now)
    }

    /// The members that a request may still remove.
    fn removals(&self, now: u64) -> BTreeSet<ReplicaId> {
        let fresh = self.asked.iter().filter(|asked| asked.at + ASKED_US > now);
        let removed = fresh.filter_map(|asked| match asked.change {
            Some(Change::Remove { id }) => Some(id),
            Some(
                Change::Add { .. }
                | Change::Promote { .. }
                | Change::Execution { .. }
                | Change::Sqlite { .. }
                | Change::Void { .. },
            )
            | None => None,
        });
        removed.collect()
    }
}

impl<M: Machine> World<M> {
    /// The replicas that the cluster cannot count on, for good or until they are rebuilt.
    pub(super) fn lost(&self) -> BTreeSet<ReplicaId> {
        let missing = |node: &&Node<M>| node.is_lost() || node.is_ill() || node.catches_rot() || node.stopped;
        self.nodes.values().filter(missing).map(|node| node.id).collect()
    }

    /// Whether a majority is left without these replicas, however the changes end that are under way.
    pub(super) fn tolerates(&self, without: &BTreeSet<ReplicaId>) -> bool {
        self.tolerates_removing(without, None)
    }

    fn tolerates_removing(&self, without: &BTreeSet<ReplicaId>, one: Option<ReplicaId>) -> bool {
        let mut leaving = self.operator.removals(self.time);
        leaving.extend(one);
        let survives = |configuration: &Configuration| {
            // A learner may soon be a voter. A healthy member that leaves takes a healthy vote away.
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

    /// Whether a majority that is left has adopted the last configuration. If not, the majority of the one before is
    /// needed, too, to tell of it.
    fn is_adopted(&self, without: &BTreeSet<ReplicaId>) -> bool {
        let last = self.oracle.core.last_configuration();
        let knows = |id: &ReplicaId| {
            let adopted = self.nodes[id].disk.log.get().configuration();
            !without.contains(id) && adopted.is_some_and(|adopted| adopted.epoch >= last.epoch)
        };
        last.voters().filter(knows).count() >= last.majority()
    }

    /// Makes one request, and schedules the next.
    pub(super) fn operate(&mut self) -> Result<(), Violation> {
        let Some(interval) = self.scenario.changes_us.filter(|_| self.is_rough) else { return Ok(()) };
        let delay = self.random.around(interval);
        self.after(delay, Happening::Operator);
        let time = self.time;
        self.operator.asked.retain(|asked| asked.at + ASKED_US > time);
        let last = self.oracle.core.last_configuration().clone();
        let members: Vec<ReplicaId> = last.members.keys().copied().collect();
        let gone = |id: &ReplicaId| self.nodes[id].is_lost() || self.nodes[id].condemned;
        let lost: Vec<ReplicaId> = members.iter().copied().filter(gone).collect();
        let random = &mut self.operator.random;
        let some = *random.pick(&members);
        match random.below(12) {
            0..3 => self.ask_to_add(&last, None),
            3..6 => {
                let replaced = lost.first().copied().unwrap_or(some);
                self.ask_to_add(&last, Some(replaced))
            }
            6..9 => {
                let id = lost.first().copied().unwrap_or(some);
                if !self.tolerates_removing(&self.lost(), Some(id)) {
                    return Ok(());
                }
                self.ask(Some(Change::Remove { id }), MemberRequest::Change(Change::Remove { id }), false)
            }
            9 => {
                // The id of a founder can never be used again, even if that member was removed.
                let id = ReplicaId(u32::try_from(random.between(1, u64::from(self.scenario.replicas))).expect("few"));
                let change = Change::Add { id, disk: disk_id(id, 9), peer: address(id), replaces: None };
                self.ask(None, MemberRequest::Change(change), true)
            }
            _ => {
                let to = random.percent(50).then_some(some);
                self.ask(None, MemberRequest::Transfer(to), false)
            }
        }
    }

    /// Requests to add a member: a new replica, or one that an earlier request has not got into the cluster.
    fn ask_to_add(&mut self, last: &Configuration, replaces: Option<ReplicaId>) -> Result<(), Violation> {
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
                let greets = last.members.iter().map(|(id, member)| (*id, member.peer.clone()));
                let execution = self.nodes.values().map(|node| node.execution).max().unwrap_or(1);
                let any = self.scenario.readers > 0 && self.operator.random.percent(50);
                let is_reader = replaces.map_or(any, |replaced| last.is_reader(replaced));
                let disk = if is_reader { disk_id(id, 0).for_reader() } else { disk_id(id, 0) };
                let node = Node {
                    greets: greets.chain([(id, address(id))]).collect(),
                    joins: true,
                    execution,
                    ..Node::new(id, disk)
                };
                self.nodes.insert(id, node);
                self.after(0, Happening::Start { at: id });
                id
            }
        };
        let change = Change::Add { id, disk: self.nodes[&id].disk.id, peer: address(id), replaces };
        self.ask(Some(change.clone()), MemberRequest::Change(change), false)
    }

    /// Sends a request to a random replica.
    fn ask(&mut self, change: Option<Change>, request: MemberRequest, wrong: bool) -> Result<(), Violation> {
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
        self.operator.asked.push(Asked { at: time, of, ticket, change, wrong });
        self.note(1_400 + u64::from(of.0), |_| format!("*** {of} is asked for {request:?}"));
        self.event(of, Event::MemberRequest { ticket, request, deadline })
    }

    /// A driver has answered a request.
    pub(super) fn member_request_done(
        &mut self,
        id: ReplicaId,
        ticket: Ticket,
        result: Result<Slot, MemberFailure>,
    ) -> Result<(), Violation> {
        self.note(1_500 + u64::from(id.0), |_| format!("{id} answers {ticket:?}: {result:?}"));
        let asked = self.operator.asked.iter().find(|asked| (asked.of, asked.ticket) == (id, ticket));
        let Some(asked) = asked else { return Ok(()) };
        demand!(!(asked.wrong && result.is_ok()), "{id} says that an id may be used again");
        self.answered_changes += u32::from(result.is_ok() && asked.change.is_some());
        Ok(())
    }

    /// The members that are healthy, or can be healed.
    pub(super) fn well(&self) -> Vec<ReplicaId> {
        let members = self.oracle.core.last_configuration().members.keys();
        let lost = self.lost();
        members.copied().filter(|id| !lost.contains(id)).collect()
    }

    /// Whether the changes that the last configuration has begun are finished, as far as the healthy members can finish
    /// them.
    pub(super) fn is_at_rest(&self) -> bool {
        let last = self.oracle.core.last_configuration();
        let well = self.well();
        let member = |id: &ReplicaId| last.members.get(id);
        let unfinished = |id: &ReplicaId| {
            let replaces = |it: &Member| it.replaces.is_some_and(|replaced| member(&replaced).is_some());
            member(id).is_some_and(|it| !it.votes && !it.is_reader() || replaces(it))
        };
        // While entries of the leader are not chosen yet, a change may be among them.
        let leads = |id: &ReplicaId| {
            let status = self.nodes[id].process.as_ref().map(|process| process.driver.status());
            status.is_some_and(|it| it.phase == Phase::Leader && it.epoch == last.epoch && it.commit == it.last)
        };
        self.nodes.keys().any(leads) && !well.iter().any(unfinished)
    }

    /// The removed replicas that do not know yet that they were removed, although some member could tell them.
    pub(super) fn ignorant(&self) -> Vec<ReplicaId> {
        let last = self.oracle.core.last_configuration();
        let ignorant = |node: &&Node<M>| {
            let was_member = node.disk.log.get().configuration().is_some() && !last.members.contains_key(&node.id);
            let phase = node.process.as_ref().map(|process| process.driver.status().phase);
            // If every member that it knows was removed, cut off or quarantined, no replica can tell it.
            let known = node.disk.log.get().configuration();
            let tells = |id: &ReplicaId| {
                let peer = &self.nodes[id];
                last.members.contains_key(id) && !peer.stopped && !peer.condemned && !peer.is_lost()
            };
            let is_told = known.is_some_and(|known| known.members.keys().any(tells));
            was_member && is_told && !node.stopped && !node.condemned && !matches!(phase, Some(Phase::Evicted { .. }))
        };
        self.nodes.values().filter(ignorant).map(|node| node.id).collect()
    }
}
