//! Entries that kill the processes which apply them, and replicas that are stalled because of them.

use std::ops::RangeInclusive;

use bytes::Bytes;
use d3b::Origin;
use d3b::command;
use d3b::operation::KeyedOperation;
use d3b::{Command, Ticket};
use d3b::{Digest, ReplicaId, Slot};
use d3b_driver::MemberRequest;
use d3b_driver::entries::chosen_entry;
use d3b_driver::{Deaths, Event, Found, Phase, Stall, WriteRequest};
use d3b_paxos::Storage;
use d3b_paxos::types::{Change, Ticks};

use super::machine::Machine;
use super::node::Node;
use super::oracle::Violation;
use super::scenario::Fault;
use super::workload;
use super::world::{Happening, World};

/// How long a replica is stalled before the operator looks after it. By then the cluster has solved what it can solve
/// by itself.
pub(super) const PERSON_US: u64 = 20_000_000;
/// How many such entries a run has. Each of them kills two processes of every replica.
const POISONS_MAX: u32 = 3;

impl<M: Machine> Node<M> {
    /// The entries that its process is applying. If the process died now, the next one would find them marked on the
    /// disk.
    pub(super) fn applying(&mut self) -> Option<RangeInclusive<Slot>> {
        let process = self.process.as_mut()?;
        let next = process.machine.applied().next();
        let end = process.to_apply?;
        let upto = self.deaths.together(next, end.min(Slot(next.0 + 3)));
        let records = self.disk.log.read(next, next, 0).ok()?;
        let applied = records.first().is_some_and(|record| process.machine.has_applied(&chosen_entry(record, false)));
        (upto > next || !applied).then_some(next..=upto)
    }

    /// The entry at which the next process is stalled, after the deaths of earlier ones.
    pub(super) fn find_stall(&mut self, machine: &mut M) -> Option<Stall> {
        let durable = machine.resume_after();
        let last = self.disk.log.get().last();
        let mark = self.mark.take();
        let answered = self.answered;
        let found = Found { mark, answered, boot: Some(self.boots.to_string()), durable, last };
        self.deaths = std::mem::take(&mut self.deaths).after(found);
        let stall = self.deaths.stall()?;
        let records = self.disk.log.read(stall.slot, stall.slot, 0).unwrap_or_default();
        let applied = records.first().is_some_and(|record| machine.has_applied(&chosen_entry(record, false)));
        (!applied).then_some(stall)
    }
}

impl<M: Machine> World<M> {
    /// A client sends an entry that kills every process that applies it, or those of one replica. Returns false if the
    /// run has had enough of them.
    pub(super) fn poison(&mut self, through: ReplicaId, victim: ReplicaId) -> Result<bool, Violation> {
        let struck = self.faults.get(&Fault::Poison).copied().unwrap_or(0);
        let time = self.time;
        let only_one = self.ids().len() > 2 && self.random.percent(40);
        let node = self.node(through);
        let now = node.now(time);
        let Some(process) = node.process.as_mut().filter(|_| !M::REAL && struck < POISONS_MAX) else {
            return Ok(false);
        };
        process.next_ticket += 1;
        let ticket = Ticket(process.next_ticket);
        let incarnation = process.identity.incarnation;
        let operation = workload::poison(if only_one { victim.0.into() } else { 0 });
        let serial = Some(process.serials.begin(ticket));
        let origin = Origin { replica: through, incarnation, ticket };
        let keyed = KeyedOperation { key: origin.key(), request: Digest::of(&ticket.0.to_le_bytes()), operation };
        let command = Bytes::from(command::encode(&Command {
            origin,
            author: None,
            serial,
            counters: d3b::Counters::default(),
            keyed,
        }));
        let deadline = Ticks(now.ticks.0 + 1_000);
        // No client waits for the answer.
        self.event(through, Event::Write(WriteRequest { ticket, command, blob: None, deadline }))?;
        Ok(true)
    }

    /// A process dies of an entry that it applies.
    pub(super) fn die_of_poison(&mut self, id: ReplicaId, range: RangeInclusive<Slot>) -> Result<(), Violation> {
        self.note(1_600 + u64::from(id.0), |_| format!("{id} is killed by one of the entries {range:?}"));
        self.crash(id, false)?;
        self.node(id).mark = Some(range);
        let delay = self.random.between(10_000, 500_000);
        self.after(delay, Happening::Start { at: id });
        Ok(())
    }

    /// The operator looks after a replica that is still stalled. It sees what no replica can see: whether any replica
    /// has applied the entry.
    pub(super) fn look_after_stalled(&mut self, id: ReplicaId) -> Result<(), Violation> {
        let time = self.time;
        let node = self.node(id);
        let start = node.starts;
        let now = node.now(time);
        let Some(process) = &mut node.process else { return Ok(()) };
        let status = process.driver.status();
        let Some(slot) = status.stalled else { return Ok(()) };
        self.after(PERSON_US, Happening::Person { at: id, start });
        // A quarantined replica is rebuilt, which a restart would only interrupt.
        if matches!(status.phase, Phase::Quarantined { .. }) || self.needs_no_person(slot) {
            return Ok(());
        }
        if self.oracle.was_applied(slot) {
            self.note(1_700 + u64::from(id.0), |_| format!("*** the operator has {id} try slot {slot} again"));
            self.crash(id, false)?;
            let node = self.node(id);
            node.deaths = Deaths::default();
            node.mark = None;
            self.after(0, Happening::Start { at: id });
            return Ok(());
        }
        self.note(1_800 + u64::from(id.0), |_| format!("*** the operator wants slot {slot} to be voided"));
        let request = MemberRequest::Change(Change::Void { slot });
        let deadline = Ticks(now.ticks.0 + 5_000);
        self.event(id, Event::MemberRequest { ticket: Ticket(u64::MAX), request, deadline })
    }

    /// Whether the members can void the entry by themselves: all of them are there, stalled at it, and certain that
    /// they never applied it.
    fn needs_no_person(&self, slot: Slot) -> bool {
        let configuration = self.oracle.core.last_configuration();
        let lost = self.lost();
        let is_certain = |id: &ReplicaId| {
            let node = &self.nodes[id];
            !lost.contains(id) && node.is_awake() && node.deaths.stall() == Some(Stall { slot, certain: true })
        };
        slot > configuration.left_at() && configuration.members.keys().all(is_certain)
    }
}
