//! Gives chosen entries to the engine, and takes its reports.

use d3b::Code;
use d3b_paxos::types::Voided;
use d3b_paxos::{Input, Storage, StorageError};

use crate::{ApplyReport, Driver, DurabilityProof, Effect, Stage, WriteFailure};

impl<S: Storage + Clone, D: DurabilityProof> Driver<S, D> {
    /// Gives the next range of entries to the engine, unless the engine has not taken all of the last one, or entries are
    /// gathered. The range ends before the entry at which this replica is stalled.
    pub(crate) fn apply_next(&mut self) {
        let stalled = self.local.stalled();
        let Stage::Active(active) = &mut self.local.stage else { return };
        if active.taken < active.handed || self.local.now.ticks < active.gathering.until {
            return;
        }
        let Some(range) = active.to_apply.take() else { return };
        let (start, ready) = range.into_inner();
        let end = stalled.map_or(ready, |stall| ready.min(stall.slot.previous()));
        active.to_apply = (end < ready).then(|| start.max(end.next())..=ready);
        if start > end {
            return;
        }
        let in_range = |voided: &Voided| voided.slots().filter(|slot| (start..=end).contains(slot)).collect();
        let voided = in_range(&active.core.configuration().voided);
        debug_assert!(start > active.handed, "the engine gets each entry once");
        active.handed = end;
        active.gathering.begin(self.local.now.ticks);
        self.local.effects.push(Effect::Apply { range: start..=end, voided });
    }

    /// The engine has applied entries: answers the clients whose writes are done.
    pub(crate) fn handle_applied(&mut self, report: ApplyReport) -> Result<(), StorageError> {
        debug_assert!(self.local.applied <= report.applied, "what is applied stays applied");
        // This counts deferred entries, whose fingerprints come in later reports.
        self.local.applied = report.applied;
        self.local.releases.note_applied(&report);
        for (database, slot, fingerprint) in report.fingerprints {
            if !self.repairs.has(database) {
                self.fingerprints.record_chain(database, slot, fingerprint);
            }
        }
        let Stage::Active(active) = &mut self.local.stage else { return Ok(()) };
        if report.finished {
            active.taken = active.handed;
        }
        for own in report.own {
            if active.writes.remove(own.ticket) {
                let result = match own.outcome {
                    // The database is damaged here. The other replicas may have executed the write.
                    Err(rejection) if rejection.code == Code::DatabaseFenced => Err(WriteFailure::OutcomeUnknown),
                    // Another release of SQLite has taken over since the write began.
                    _ if !self.local.releases.is_witness() => Err(WriteFailure::OutcomeUnknown),
                    outcome => Ok((own.slot, outcome)),
                };
                self.local.effects.push(Effect::WriteDone { ticket: own.ticket, result });
            }
        }
        self.local.step(Input::Applied(report.applied))?;
        self.apply_next();
        Ok(())
    }
}
