//! Poison entries and the replicas that they stall.

use std::ops::RangeInclusive;

use bytes::Bytes;
use d3b::Origin;
use d3b::command;
use d3b::operation::KeyedOperation;
use d3b::{Command, Ticket};
use d3b::{Digest, ReplicaId, Slot};
use d3b_driver::MemberRequest;
use d3b_driver::entries::chosen_entry;
use d3b_driver::{CrashEvidence, CrashHistory, Event, Need, Phase, Stall, WriteRequest};
use d3b_paxos::Storage;
use d3b_paxos::types::Ticks;

use super::machine::Machine;
use super::node::Node;
use super::oracle::Violation;
use super::scenario::Fault;
use super::workload;
use super::world::{SimEvent, World};

/// How long a replica stays stalled before the operator intervenes, which leaves time for automatic recovery.
pub(super) const OPERATOR_DELAY_US: u64 = 20_000_000;
/// How long a void takes. The operator restarts no replica during that time, as d3b-recovery(7) advises.
const VOID_DURATION_US: u64 = 1_000_000;
/// Maximum number of poison entries per run. Each one crashes every replica twice.
const POISONS_MAX: u32 = 3;

impl<M: Machine> Node<M> {
    /// The entries being applied, which the next process would find in the crash marker if this one crashed now.
    pub(super) fn applying(&mut self) -> Option<RangeInclusive<Slot>> {
        let process = self.process.as_mut()?;
        let next = process.machine.applied().next();
        let end = process.to_apply?;
        let upto = self.deaths.together(next, end.min(Slot(next.0 + 3)));
        let records = self.disk.log.read(next, next, 0).ok()?;
        let applied = records.first().is_some_and(|record| process.machine.has_applied(&chosen_entry(record, false)));
        (upto > next || !applied).then_some(next..=upto)
    }

    /// The entry at which the next process stalls, given the earlier crashes.
    pub(super) fn find_stall(&mut self, machine: &mut M) -> Option<Stall> {
        let durable = machine.resume_after();
        let last = self.disk.log.get().last();
        let mark = self.mark.take();
        let answered = self.answered;
        let found = CrashEvidence { mark, acknowledged: answered, boot: Some(self.boots.to_string()), durable, last };
        self.deaths = std::mem::take(&mut self.deaths).after(found);
        let stall = self.deaths.stall()?;
        let records = self.disk.log.read(stall.slot, stall.slot, 0).unwrap_or_default();
        let applied = records.first().is_some_and(|record| machine.has_applied(&chosen_entry(record, false)));
        (!applied).then_some(stall)
    }
}

impl<M: Machine> World<M> {
    /// Submits an entry that crashes all replicas, or only `victim`, when applied. Returns false if the run has reached
    /// its limit.
    pub(super) fn poison(&mut self, through: ReplicaId, victim: ReplicaId) -> Result<bool, Violation> {
        let injected = self.faults.get(&Fault::Poison).copied().unwrap_or(0);
        let time = self.time;
        let only_one = self.ids().len() > 2 && self.random.percent(40);
        let node = self.node(through);
        let now = node.now(time);
        let Some(process) = node.process.as_mut().filter(|_| !M::REAL && injected < POISONS_MAX) else {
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
            limits: None,
            keyed,
        }));
        let deadline = Ticks(now.ticks.0 + 1_000);
        // No client waits for the result.
        self.event(
            through,
            Event::Write(WriteRequest {
                ticket,
                command,
                need: Need::Write,
                blob: None,
                busy_until: None,
                deadline,
                extension: Ticks(0),
            }),
        )?;
        Ok(true)
    }

    /// Crashes a process while it applies a poison entry.
    pub(super) fn crash_on_poison(&mut self, id: ReplicaId, range: RangeInclusive<Slot>) -> Result<(), Violation> {
        self.note(1_600 + u64::from(id.0), |_| format!("{id} crashes while applying {range:?}"));
        self.crash(id, false)?;
        self.node(id).mark = Some(range);
        let delay = self.random.between(10_000, 500_000);
        self.after(delay, SimEvent::Start { at: id });
        Ok(())
    }

    /// Operator intervention for a replica that is still stalled. Unlike the replicas, the operator can see whether any
    /// replica has applied the entry.
    pub(super) fn check_stalled_replica(&mut self, id: ReplicaId) -> Result<(), Violation> {
        let time = self.time;
        let node = self.node(id);
        let start = node.starts;
        let now = node.now(time);
        let Some(process) = &mut node.process else { return Ok(()) };
        let status = process.driver.status();
        let Some(slot) = status.stalled else { return Ok(()) };
        if time < self.operator.voiding_until {
            self.after(self.operator.voiding_until - time, SimEvent::OperatorCheck { at: id, start });
            return Ok(());
        }
        self.after(OPERATOR_DELAY_US, SimEvent::OperatorCheck { at: id, start });
        // A quarantined replica is being rebuilt, and a restart would only interrupt that.
        if matches!(status.phase, Phase::Quarantined { .. }) || self.resolves_automatically(slot) {
            return Ok(());
        }
        if self.oracle.was_applied(slot) {
            self.bring_back_if_needed(id, slot)?;
            self.note(1_700 + u64::from(id.0), |_| format!("*** the operator makes {id} retry slot {slot}"));
            self.crash(id, false)?;
            let node = self.node(id);
            node.deaths = CrashHistory::default();
            node.mark = None;
            self.after(0, SimEvent::Start { at: id });
            return Ok(());
        }
        self.note(1_800 + u64::from(id.0), |_| format!("*** the operator voids slot {slot}"));
        self.operator.voiding_until = time + VOID_DURATION_US;
        let request = MemberRequest::Void(slot);
        let deadline = Ticks(now.ticks.0 + 5_000);
        self.operator.ticket += 1;
        self.event(id, Event::MemberRequest { ticket: Ticket(self.operator.ticket), request, deadline })
    }

    /// Brings back the missing members if all others are stalled at `slot`, as d3b-recovery(7) advises. If none is left to bring
    /// back, for example because it was removed, fixes the cause of that crash on `stalled` instead.
    fn bring_back_if_needed(&mut self, stalled: ReplicaId, slot: Slot) -> Result<(), Violation> {
        let is_stalled = |id: &ReplicaId| self.nodes[id].deaths.stall().is_some_and(|stall| stall.slot == slot);
        let is_voided = self.oracle.core.last_configuration().voided.contains(slot);
        if is_voided || !self.healthy_members().iter().all(is_stalled) {
            return Ok(());
        }
        if self.operator.left_broken.is_empty() {
            self.node(stalled).immune_to.insert(slot);
        }
        // A replacement would remove a member that the final checks expect to serve.
        let members = &self.oracle.core.last_configuration().members;
        let replaces_member = |id: &ReplicaId| members.get(id).and_then(|it| members.get(&it.replaces?)).is_some();
        self.operator.left_broken.retain(|id| !replaces_member(id));
        for id in std::mem::take(&mut self.operator.left_broken) {
            self.note(1_700 + u64::from(id.0), |_| format!("*** the operator brings back {id}"));
            self.node(id).stopped = false;
            self.network.reconnect(id);
            self.heal(id, true)?;
        }
        Ok(())
    }

    /// Whether the members can void the entry automatically: all are up, stalled at it, and certain that they never
    /// applied it.
    fn resolves_automatically(&self, slot: Slot) -> bool {
        let configuration = self.oracle.core.last_configuration();
        let lost = self.lost();
        let is_certain = |id: &ReplicaId| {
            let node = &self.nodes[id];
            !lost.contains(id) && node.is_awake() && node.deaths.stall() == Some(Stall { slot, certain: true })
        };
        slot > configuration.left_at() && configuration.members.keys().all(is_certain)
    }
}
