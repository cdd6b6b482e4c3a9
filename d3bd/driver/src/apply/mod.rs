//! Dispatches chosen entries to the engine and processes its reports.

pub(crate) mod batching;

use d3b::Code;
use d3b_paxos::{Input, Storage, StorageError};

use crate::active::{Active, Context};
use crate::{ApplyRange, ApplyReport, Driver, DurabilityProof, Effect, OwnOutcome, WriteFailure};

impl<S: Storage + Clone, D: DurabilityProof> Driver<S, D> {
    /// Handles a report from the engine, and completes the writes that it covers.
    pub(crate) fn handle_applied(&mut self, report: ApplyReport) -> Result<(), StorageError> {
        debug_assert!(self.local.applied <= report.applied, "the applied slot must not decrease");
        // Includes deferred entries, whose fingerprints arrive in later reports.
        self.local.applied = report.applied;
        self.local.upgrade.record_applied(&report);
        for (database, slot, fingerprint) in report.fingerprints {
            if !self.repairs.has(database) {
                self.fingerprints.record_chain(database, slot, fingerprint);
            }
        }
        self.local.try_with_active(|active, ctx| active.complete_writes(ctx, report.own, report.finished))
    }
}

/// Whether an entry can be rejected with this code although its key has another outcome.
#[must_use]
pub fn precedes_key_lookup(code: Code) -> bool {
    matches!(code, Code::DatabaseNotFound | Code::Unauthorized | Code::Forbidden)
}

impl<S: Storage> Active<S> {
    /// Dispatches the next range of entries, unless the engine is still busy with the previous one, a void awaits adoption, or a
    /// batching window is open. The range stops short of a poison entry.
    pub(crate) fn apply_next<D>(&mut self, ctx: &mut Context<'_, D>) {
        self.update_hold(ctx);
        let stalled = ctx.start.pending_stall(ctx.applied, Some(&self.core.configuration().voided));
        if self.consumed < self.dispatched || self.awaits_void() || ctx.now.ticks < self.batching.until {
            return;
        }
        let Some(range) = self.to_apply.take() else { return };
        let (start, ready) = range.into_inner();
        let end = stalled.map_or(ready, |stall| ready.min(stall.slot.previous()));
        self.to_apply = (end < ready).then(|| start.max(end.next())..=ready);
        if start > end {
            return;
        }
        let first = ctx.start.before_parked(self.dispatched).next();
        let voided = self.core.configuration().voided.slots().filter(|slot| (first..=end).contains(slot)).collect();
        debug_assert!(start > self.dispatched, "an entry was dispatched twice");
        self.dispatched = end;
        self.batching.begin(ctx.now.ticks);
        ctx.effects.push(Effect::Apply(ApplyRange { slots: start..=end, voided }));
    }

    /// Responds to the clients whose writes were applied. `finished` means that the engine is ready for the next range.
    fn complete_writes<D>(
        &mut self,
        ctx: &mut Context<'_, D>,
        outcomes: Vec<OwnOutcome>,
        finished: bool,
    ) -> Result<(), StorageError> {
        if finished {
            self.consumed = self.dispatched;
        }
        for own in outcomes {
            let was_resent = self.writes.was_resent(own.ticket);
            if self.writes.remove(own.ticket) {
                let result = match own.outcome {
                    // The database is out of service locally, but other replicas may have executed the write.
                    Err(rejection) if rejection.code == Code::DatabaseFenced => Err(WriteFailure::OutcomeUnknown),
                    // An earlier copy may still be queued for its database, or have been skipped by a snapshot.
                    Err(rejection) if was_resent && precedes_key_lookup(rejection.code) => {
                        Err(WriteFailure::OutcomeUnknown)
                    }
                    // The active SQLite version changed while the write was in flight.
                    _ if !ctx.upgrade.is_authoritative() => Err(WriteFailure::OutcomeUnknown),
                    outcome => Ok((own.slot, outcome)),
                };
                ctx.effects.push(Effect::WriteDone { ticket: own.ticket, result });
            }
        }
        self.core.step(ctx.now, Input::Applied(ctx.applied))?;
        self.apply_next(ctx);
        Ok(())
    }
}
