//! Runs a transaction's short statements on the caller's thread. Waking another thread, and being woken by it, costs more than
//! such a statement.
//!
//! As for [reads](crate::reader::pool::quick), the statement must already be compiled, to opcodes that take constant time, and it
//! gets a small budget. An attempt that fails for any reason is undone by restarting the transaction on its snapshot, so
//! only [`Overlay::run`] reports errors.

use std::cell::Cell;
use std::time::Duration;

use d3b::sql::Sql;
use d3b::{ResultParts, Statement, StatementResult, TransactionStep};
use d3b_sqlite::context::OperationContext;
use d3b_sqlite::heap::SqliteBaseline;
use d3b_sqlite::limits::{Meter, value_bytes_max};
use d3b_sqlite::prepare::Pace;
use rusqlite::limits::Limit;

use super::{Overlay, StepStamp};
use crate::database::sql::transaction::{self, StepOutcome};
use crate::reader::activity::CpuTimer;
use crate::reader::pool::quick::{ProgramKind, VALUE_BYTES_MAX, analyse};

/// After a failed attempt, a statement takes the usual path this many times.
const RUNS_AFTER_FAILURE: u8 = 8;

/// An attempt that takes longer than this has waited, for a core or the disk.
const ATTEMPT_TIME_MAX: Duration = Duration::from_millis(1);

impl Overlay {
    /// Like [`Overlay::run`], if the statement succeeds within microseconds. Does not block. After `None`, the caller must
    /// call [`Overlay::run`] before anything else.
    pub fn run_now(&mut self, statement: &Statement, shown: ResultParts, stamp: StepStamp) -> Option<StatementResult> {
        if !self.may_be_quick()
            || statement.size() > VALUE_BYTES_MAX as usize
            || self.pace(statement).is_none_or(|pace| *pace != Pace::Quick)
            || self.catalogue.known_origin(&self.db) != Some(self.origin())
        {
            return None;
        }
        let step = self.new_step(statement.clone(), shown, stamp, false);
        // It needs no savepoint.
        let step = TransactionStep { failed: false, ..step };
        let timer = CpuTimer::start(false);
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
        let is_counted = step.reads && outcome.as_ref().is_some_and(Result::is_ok);
        self.took += self.activity.add(self.database.id, is_counted.into(), 0, timer).min(ATTEMPT_TIME_MAX);
        let (Some(Ok(result)), Ok(rowids), false) = (outcome, rowids, lacks_rowid.get()) else {
            self.is_interrupted = true;
            if let Some(pace) = self.pace(statement) {
                *pace = Pace::Paused(RUNS_AFTER_FAILURE);
            }
            return None;
        };
        self.push(step, rowids, Ok(result)).result.ok()
    }

    fn attempt(&mut self, context: OperationContext<'_>, step: &TransactionStep) -> Option<StepOutcome> {
        let database = &mut self.database;
        let meter = Meter::quick_write(&database.guard, self.limits);
        let start = SqliteBaseline::now();
        database.connection().set_limit(Limit::SQLITE_LIMIT_LENGTH, VALUE_BYTES_MAX).ok()?;
        database.guard.frozen.set(true);
        let (outcome, report) =
            OperationContext { meter: Some(&meter), ..context }.run(|| transaction::run(database, step));
        database.guard.frozen.set(false);
        database.connection().set_limit(Limit::SQLITE_LIMIT_LENGTH, value_bytes_max()).ok()?;
        database.charge(start).ok()?;
        d3b_sqlite::checksum::check(database.connection()).ok()?;
        outcome.ok().filter(|_| !report.is_overlay_full && !report.has_failed_read)
    }

    /// Whether the transaction is cheap to restart, and a statement needs no other SQL around it.
    pub(super) fn may_be_quick(&self) -> bool {
        self.is_short() && self.database.is_plain()
    }

    /// What the connection knows about a statement, if it has seen it before.
    pub(super) fn pace(&mut self, statement: &Statement) -> Option<&mut Pace> {
        let (connection, _, admission) = self.database.parts();
        admission.pace(connection, &statement.sql)
    }

    /// Learns from a statement that the connection had seen before, and has just run again. It is now in the cache.
    pub(super) fn learn_pace(&mut self, sql: &Sql) {
        let (connection, _, admission) = self.database.parts();
        let Some(pace) = admission.pace(connection, sql) else { return };
        match *pace {
            Pace::Unknown => {
                let is_quick = analyse(connection, sql).is_ok_and(|kind| kind != ProgramKind::Slow);
                *pace = if is_quick { Pace::Quick } else { Pace::Slow };
                // Explaining a write resets SQLite's count for `changes()`, which only running the write again restores.
                self.is_interrupted = sql.info().is_dml();
            }
            Pace::Paused(runs) => *pace = runs.checked_sub(1).map_or(Pace::Quick, Pace::Paused),
            Pace::Quick | Pace::Slow => {}
        }
    }
}
