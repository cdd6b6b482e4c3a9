//! Cancels writes that are already in the log, by voiding them.
//!
//! As for a poison entry, every member must promise that it has not applied the entry and will not. But a healthy entry may finish
//! on one member while the others are promising, so these promises must be able to end. They last for one epoch:
//!
//! 1. The leader proposes [`Change::Hold`]. A member that has adopted this configuration does not finish the held entries, even
//!    after a restart. It keeps running them, so a failed cancellation wastes no work.
//! 2. Each member reports, for each slot, whether it has stopped in time.
//! 3. The leader proposes [`Change::Void`] with the slots that all members have promised, which may be none.
//!
//! The next configuration ends the hold, whatever it changes. So a void is only chosen while all promises are in force, and any leader
//! can finish the procedure.

use d3b::entry::{Hold, HoldReport};
use d3b::{ReplicaId, Slot, mutant};
use d3b_paxos::Storage;
use d3b_paxos::types::{Change, Configuration, Ticks, Void};

use crate::active::{Active, Context};
use crate::{DurabilityProof, Effect, Local, MemberFailure, PeerMessage};

/// How long a leader waits for the promises.
pub(crate) const HOLD_TIMEOUT: Ticks = Ticks(3_000);

/// Cancellations leave capacity for this many voids of poison entries.
const VOIDS_RESERVED: usize = 256;

impl<S: Storage> Active<S> {
    /// Tells the engine about a hold that has started or ended. It must precede every range that is dispatched under the adopted
    /// configuration.
    pub(crate) fn update_hold<D>(&mut self, ctx: &mut Context<'_, D>) {
        let Configuration { epoch, voided, .. } = self.core.configuration();
        if self.hold.epoch == epoch.0 || self.hold.slots.is_empty() && voided.held.is_empty() {
            return;
        }
        let ended = std::mem::replace(&mut self.hold, Hold { epoch: epoch.0, slots: voided.held.clone() });
        let voided = ended.slots.into_iter().filter(|slot| voided.contains(*slot)).collect();
        ctx.effects.push(Effect::Hold { hold: self.hold.clone(), voided });
    }
}

impl<S: Storage + Clone, D: DurabilityProof> Local<S, D> {
    /// Checks whether the cancellation of `slots` can succeed, and returns the change that holds those of them for which it can.
    pub(crate) fn hold_change(&self, mut slots: Vec<Slot>) -> Result<Change, MemberFailure> {
        let core = self.core().ok_or(MemberFailure::NoLeader)?;
        let configuration = core.configuration();
        if !configuration.voided.held.is_empty() || slots.iter().any(|slot| *slot > core.commit()) {
            return Err(MemberFailure::InProgress);
        }
        // A member that has since been removed may have applied the entry.
        slots.retain(|slot| *slot > configuration.left_at() && !configuration.voided.contains(*slot));
        for &id in configuration.members.keys() {
            if !self.is_present(id) {
                return Err(MemberFailure::Unreachable(id));
            }
            slots.retain(|slot| !self.has_executed(id, *slot));
        }
        let capacity = configuration.voided.capacity(self.lowest_log_base()).saturating_sub(VOIDS_RESERVED);
        match slots.len() {
            0 => Err(MemberFailure::TooLate),
            count if count > capacity => Err(MemberFailure::TooManyVoids),
            _ => Ok(Change::Hold(slots)),
        }
    }

    /// Returns the change that ends the hold, once every slot is decided or the leader `has_timed_out`.
    pub(crate) fn end_of_hold(&self, configuration: &Configuration, has_timed_out: bool) -> Option<Change> {
        let held = &configuration.voided.held;
        let reports = || configuration.members.keys().filter_map(|id| self.hold_report_of(*id, configuration));
        let needed = if mutant!(CancelledByMajority) { configuration.majority() } else { configuration.members.len() };
        let is_promised = |slot: &&Slot| reports().filter(|it| it.promised.contains(slot)).count() >= needed;
        let is_decided = |slot| is_promised(&slot) || reports().any(|it| it.refused.contains(slot));
        let voids = held.iter().filter(is_promised).map(|slot| Void { slot: *slot, unpromised: Vec::new() });
        (!held.is_empty() && (has_timed_out || held.iter().all(is_decided))).then(|| {
            // A new leader may know less about the members' logs than the one that started the hold.
            let log_base = self.lowest_log_base();
            Change::Void { voids: voids.take(configuration.voided.capacity(log_base)).collect(), log_base }
        })
    }

    fn hold_report_of(&self, id: ReplicaId, configuration: &Configuration) -> Option<&HoldReport> {
        let report = if id == self.me() { &self.hold_report } else { &self.peers.get(id)?.hold_report };
        (report.epoch == configuration.epoch.0).then_some(report)
    }

    /// Sends the engine's report to the other members, while its hold lasts.
    pub(crate) fn broadcast_hold_report(&mut self) {
        let is_held = |it: &&Configuration| !it.voided.held.is_empty();
        let report = self.configuration().filter(is_held).and_then(|it| self.hold_report_of(self.me(), it));
        if let Some(report) = report.cloned() {
            self.send_to_members(&PeerMessage::HoldReport(report));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::health::quarantine::tests::{Empty, Written, now, start};
    use crate::{Driver, Event, Repair};

    const SLOTS: [Slot; 2] = [Slot(5), Slot(6)];

    /// Returns the driver for replica 1 of three, which has restarted during a hold.
    fn holding() -> (Driver<Empty, Written>, Configuration) {
        let mut start = start(3, Repair::default());
        let held = start.configuration.take().unwrap().changed(&Change::Hold(SLOTS.to_vec()), Slot(7)).unwrap();
        start.last = Slot(7);
        start.configuration = Some(held.clone());
        (Driver::new(start, Empty, now(0)).unwrap(), held)
    }

    #[test]
    fn hold_survives_a_restart() {
        let (mut driver, _) = holding();
        let effects = driver.decide(now(0)).unwrap();
        assert!(effects.iter().any(|it| matches!(it, Effect::Hold { hold, .. } if hold.slots == SLOTS)), "{effects:?}");
    }

    #[test]
    fn voids_what_every_member_has_promised_in_this_hold() {
        let report = |epoch, promised: &[Slot], refused: &[Slot]| HoldReport {
            epoch,
            promised: promised.to_vec(),
            refused: refused.to_vec(),
        };
        for (third, has_timed_out, expected) in [
            (report(1, &SLOTS, &[]), false, Some(&SLOTS[..])),
            (report(1, &SLOTS[1..], &SLOTS[..1]), false, Some(&SLOTS[1..])),
            (report(1, &SLOTS[1..], &[]), false, None),
            (report(1, &SLOTS[1..], &[]), true, Some(&SLOTS[1..])),
            (report(0, &SLOTS, &[]), false, None),
            (report(0, &SLOTS, &[]), true, Some(&[][..])),
        ] {
            let (mut driver, held) = holding();
            driver.handle(now(1), Event::HoldReport(report(1, &SLOTS, &[]))).unwrap();
            for (from, report) in [(2, report(1, &SLOTS, &[])), (3, third.clone())] {
                let message = PeerMessage::HoldReport(report);
                driver.handle(now(1), Event::Peer { from: ReplicaId(from), message }).unwrap();
            }
            let next = driver.local.end_of_hold(&held, has_timed_out).map(|it| held.changed(&it, Slot(8)).unwrap());
            assert_eq!(next.map(|it| Vec::from_iter(it.voided.slots())).as_deref(), expected, "{third:?}");
        }
    }
}
