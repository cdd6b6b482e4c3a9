//! Runs a transaction's short statements on the caller's thread. Waking another thread, and being woken by it, costs more than
//! such a statement.
//!
//! A [`quick::attempt`] that fails for any reason is undone by restarting the transaction on its snapshot, so only
//! [`Overlay::run`] reports errors.

use std::cell::Cell;
use std::time::{Duration, Instant};

use d3b::{ResultParts, Statement, StatementResult, TransactionStep};
use d3b_sqlite::context::OperationContext;
use d3b_sqlite::heap::SqliteBaseline;
use d3b_sqlite::limits::Meter;
use d3b_sqlite::quick;
use d3b_sqlite::runs::StatementRun;

use super::{Overlay, StepStamp};
use crate::database::Database;
use crate::database::sql::transaction::{self, StepOutcome};

/// An attempt that takes longer than this has waited, for a core or the disk.
const ATTEMPT_TIME_MAX: Duration = Duration::from_millis(1);

impl Overlay {
    /// Like [`Overlay::run`], if the statement succeeds within microseconds. Does not block. After `None`, the caller must
    /// call [`Overlay::run`] before anything else.
    pub fn run_now(&mut self, statement: &Statement, shown: ResultParts, stamp: StepStamp) -> Option<StatementResult> {
        if !self.may_be_quick()
            || statement.size() > quick::VALUE_BYTES_MAX as usize
            || self.catalogue.known_origin(&self.db) != Some(self.origin())
        {
            return None;
        }
        let (connection, _, admission) = self.database.parts();
        admission.quick_program(connection, &statement.sql)?;
        let step = self.new_step(statement.clone(), shown, stamp, false);
        // It needs no savepoint.
        let step = TransactionStep { failed: false, ..step };
        // Reading the CPU clock would cost two system calls.
        let started_at = Instant::now();
        let lacks_rowid = Cell::new(false);
        let (outcome, rowids) = self.in_step(
            &step,
            |source, id, table| {
                let rowid = source.take_now(id, table);
                lacks_rowid.update(|lacks| lacks || rowid.is_none());
                rowid
            },
            |overlay, context| overlay.attempt(context, &step),
        );
        let used = started_at.elapsed();
        self.account.add(used);
        self.took += used.min(ATTEMPT_TIME_MAX);
        let (Some(Ok(result)), Ok(rowids), false) = (outcome, rowids, lacks_rowid.get()) else {
            self.activity.add(self.database.id, 0, 0, used, &[]);
            self.is_interrupted = true;
            self.database.parts().2.pause(&statement.sql);
            return None;
        };
        let statement = self.database.parts().2.normalized(&statement.sql);
        let run = StatementRun { statement, time: used, rows: result.usage };
        self.activity.add(self.database.id, step.reads.into(), 0, used, &[run]);
        self.push(step, rowids, Ok(result)).result.ok()
    }

    fn attempt(&mut self, context: OperationContext<'_>, step: &TransactionStep) -> Option<StepOutcome> {
        let meter = Meter::quick(self.limits);
        let start = SqliteBaseline::now();
        let context = OperationContext { meter: Some(&meter), ..context };
        let run = |database: &mut Database| transaction::run(database, step);
        let (outcome, report) = quick::attempt(&mut *self.database, context, run).ok()?;
        self.database.charge(start).ok()?;
        outcome.ok().filter(|_| !report.is_overlay_full && !report.has_failed_read)
    }

    /// Whether the transaction is cheap to restart, and a statement needs no other SQL around it.
    pub(super) fn may_be_quick(&self) -> bool {
        self.is_short() && self.database.is_plain()
    }
}
