//! Holds entries back while the cluster decides whether to cancel them.
//!
//! A job may run a held entry, but waits before finishing it ([`TimeSlice::finish_entry`](crate::TimeSlice::finish_entry)). This
//! replica promises an entry once a job has reached it or an earlier one of the same database, or if the open database is at an earlier
//! slot. That proves that the file does not contain it, which an earlier process or a peer's copy could have caused.

use std::collections::BTreeSet;

use d3b::entry::{Hold, HoldReport};
use d3b::{DatabaseId, Slot};

use super::Scheduler;
use super::record::RecordState;

impl Scheduler {
    /// Replaces the hold. `voided` has the entries of the previous one that the cluster has voided.
    pub fn set_hold(&mut self, hold: Hold, voided: &[Slot]) {
        self.failures.voided.extend(voided);
        for (id, _) in self.running.iter().filter(|(id, _)| *id != DatabaseId::catalogue()) {
            self.records[id].slice.hold(&hold.slots, voided);
        }
        self.hold_report = HoldReport { epoch: hold.epoch, ..HoldReport::default() };
        self.held = hold.slots;
    }

    /// Decides as many of the held entries as it can, and returns the report if that has changed. Call it frequently while jobs run.
    pub fn review_hold(&mut self) -> Option<HoldReport> {
        let HoldReport { promised, refused, .. } = &self.hold_report;
        let is_open = |slot: &&Slot| **slot <= self.queued && !promised.contains(slot) && !refused.contains(slot);
        let mut open: BTreeSet<Slot> = self.held.iter().filter(is_open).copied().collect();
        let last = *open.last()?;
        let decided = promised.len() + refused.len();
        let mut deferred = Vec::new();
        for id in self.uncommitted.range(..=last).map(|(_, id)| id) {
            let record = &self.records[id];
            for write in record.unapplied().take_while(|write| write.slot <= last) {
                let slot = write.slot;
                if !write.can_be_held() || self.failures.may_have_applied(slot) || !open.remove(&slot) {
                    continue;
                }
                let is_before = match record.state {
                    // An entry in the catalogue's queue may still move to its database's.
                    _ if *id == DatabaseId::catalogue() => None,
                    RecordState::Running { .. } => record.slice.is_before(slot),
                    RecordState::Ready => record.backlog.database.as_ref().map(|open| open.state.slot < slot),
                    _ => None,
                };
                match is_before {
                    Some(true) => self.hold_report.promised.push(slot),
                    Some(false) => self.hold_report.refused.push(slot),
                    None => {}
                }
                deferred.extend((record.state == RecordState::Idle).then_some(*id));
            }
        }
        deferred.into_iter().for_each(|id| self.request_flush(id));
        let report = &mut self.hold_report;
        report.refused.extend(open);
        (report.promised.len() + report.refused.len() > decided).then(|| report.clone())
    }
}
