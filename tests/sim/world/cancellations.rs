//! Cancels writes that are in the log, and holds entries back as the engine does.

use d3b::entry::{ChosenEntry, Hold, HoldReport};
use d3b::{Operation, ReplicaId, Slot, Ticket, command};
use d3b_driver::entries::chosen_entry;
use d3b_driver::{Event, MemberRequest};
use d3b_paxos::Storage;
use d3b_paxos::types::Ticks;

use super::machine::Machine;
use super::oracle::Violation;
use super::world::{SimEvent, World};

/// Maximum number of entries per cancellation.
const SLOTS_MAX: usize = 3;

fn is_database_write(entry: &ChosenEntry<'_>) -> bool {
    let command = entry.command.and_then(|bytes| command::decode(bytes).ok());
    command.is_some_and(|it| matches!(it.keyed.operation, Operation::Database(..)))
}

impl<M: Machine> World<M> {
    /// Asks a replica to cancel some of the chosen writes that it has not applied. Others may have applied them.
    pub(super) fn cancel_writes(&mut self, id: ReplicaId) -> Result<bool, Violation> {
        let time = self.time;
        let node = self.node(id);
        let now = node.now(time);
        let Some(process) = node.process.as_ref().filter(|_| !M::REAL) else { return Ok(false) };
        let next = process.machine.applied().next();
        let commit = process.driver.status().commit;
        let records = node.disk.log.read(next, commit.max(next), usize::MAX).unwrap_or_default();
        let writes = records.iter().filter(|it| it.slot <= commit && is_database_write(&chosen_entry(it, false)));
        let slots: Vec<Slot> = writes.rev().take(SLOTS_MAX).map(|record| record.slot).collect();
        if slots.is_empty() {
            return Ok(false);
        }
        self.operator.ticket += 1;
        let ticket = Ticket(self.operator.ticket);
        let deadline = Ticks(now.ticks.0 + 5_000);
        self.event(id, Event::MemberRequest { ticket, request: MemberRequest::Cancel(slots), deadline })?;
        Ok(true)
    }

    /// Replaces a process's hold, and reports on it after a while.
    pub(super) fn hold(&mut self, id: ReplicaId, hold: Hold, voided: Vec<Slot>) {
        let delay = self.random.around(self.scenario.apply_us);
        let node = self.node(id);
        let start = node.starts;
        let Some(process) = &mut node.process else { return };
        let mut is_unapplied = |slot: &Slot| {
            let records = node.disk.log.read(*slot, *slot, 0).unwrap_or_default();
            let is_stored = records.first().is_none_or(|it| process.machine.has_applied(&chosen_entry(it, false)));
            *slot > node.deaths.possibly_applied().max(process.machine.applied()) && !is_stored
        };
        let (promised, refused) = hold.slots.iter().copied().partition(&mut is_unapplied);
        let event = Event::HoldReport(HoldReport { epoch: hold.epoch, promised, refused });
        process.voided.extend(voided);
        process.hold = hold;
        self.after(delay, SimEvent::Late { at: id, start, event });
    }
}
