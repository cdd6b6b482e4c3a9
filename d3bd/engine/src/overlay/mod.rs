//! Overlays: private copy-on-write views of a database, on which clients run interactive transactions.
//!
//! An overlay reads from a snapshot and buffers its transaction's writes in memory, so it blocks nobody and is free to
//! discard. Committing does not merge the overlay: the replicas replay the statements instead, see
//! [`d3b::Transaction`].

mod pages;
mod pool;
mod quick;
mod vfs;

use std::cell::RefCell;
use std::sync::Arc;
use std::time::{Duration, Instant};

pub use d3b::entry::StepStamp;
use d3b::entry::WriteLimits;
use d3b::functions::{Call, StepFunctions};
use d3b::sql::{Sql, StatementInfo};
use d3b::{
    Code, Counters, DatabaseId, DatabaseName, Reason, Rejection, ResultDigest, ResultParts, RowidRule, Slot, Statement,
    StatementResult, TimeZone, Transaction, TransactionStep,
};
use d3b_sqlite::client_functions::Calls;
use d3b_sqlite::context::OperationContext;
use d3b_sqlite::error::{OperationError, split_error};
use d3b_sqlite::guard::Mode;
use d3b_sqlite::heap::{Retained, SqliteBaseline};
use d3b_sqlite::limits::{ClientBucket, Failure, apply_quota, as_footprint, result_bytes_max};
use d3b_sqlite::prepare;
use d3b_sqlite::rejection::{deferred_violation, files_full};
use d3b_sqlite::rowids::NewRowid;
use d3b_sqlite::time_slice::TimeSlice;
use d3b_sqlite::txid::TxidSource;
use d3b_sqlite::wal::log_path;

use crate::database::sql::rowids::RowidRecorder;
use crate::database::sql::transaction::StepOutcome;
pub use crate::database::sql::transaction::name_lost;
use crate::database::sql::{statement, transaction};
use crate::database::storage::files::{self, fenced_rejection};
use crate::database::{Database, apply};
use crate::entry;
use crate::reader::activity::{Activity, CpuAccount};
use crate::reader::catalogue::{CatalogueReader, Origin};
use crate::reader::pool::cancel_token::CancelToken;
use crate::reader::pool::{Pool, failed, timed_out};
use crate::reader::query::inspect::Inspection;
use crate::reader::query::run::only_reads;
pub use pages::set_page_memory;
use pool::{OverlayPool, Pooled};

/// A transaction that has run for longer may take a while to roll back and free.
const SHORT_TIME_MAX: Duration = Duration::from_millis(20);

/// An interactive transaction and its private view of the database.
pub struct Overlay {
    database: Pooled,
    /// The execution version under which the commit will be applied.
    execution: u32,
    slice: Arc<TimeSlice>,
    catalogue: Arc<CatalogueReader>,
    activity: Arc<Activity>,
    account: CpuAccount,
    db: DatabaseName,
    /// The statements to replay at commit.
    transaction: Transaction,
    limits: Option<WriteLimits>,
    /// Set in a concurrent transaction.
    rowids: Option<Box<dyn RowidSource>>,
    /// Total CPU time. Waiting for a core or for rowids leaves no more to undo or repeat.
    took: Duration,
    /// Whether the connection's state differs from that after the steps, so that the transaction must be restarted. A failed
    /// attempt of [`Overlay::run_round`] or [`Overlay::run_now`] causes that.
    pub(crate) is_interrupted: bool,
}

/// Supplies reserved rowids to a concurrent transaction.
pub trait RowidSource: Send {
    /// Takes a reserved rowid. If none is at hand, waits for a reservation until `deadline`.
    fn take(&mut self, database: DatabaseId, table: &str, deadline: Instant) -> Option<i64>;

    /// Takes a reserved rowid if one is at hand. Does not block.
    fn take_now(&mut self, database: DatabaseId, table: &str) -> Option<i64>;
}

/// The result of running a statement on an overlay.
#[derive(Debug, Clone, PartialEq, serde::Serialize, serde::Deserialize)]
pub struct StepResult {
    /// A rejected statement has no effect, except for any partial effects that SQLite keeps.
    #[serde(with = "with_usage")]
    pub result: Result<StatementResult, Rejection>,
    /// Whether the transaction is still open. If not, it was rolled back entirely.
    pub open: bool,
}

impl StepResult {
    /// The result of a statement that has rolled back its transaction.
    fn ended(rejection: Rejection) -> StepResult {
        StepResult { result: Err(rejection), open: false }
    }
}

/// Serializes a result together with its usage, for the replica that has forwarded the statement.
mod with_usage {
    use serde::{Deserialize, Deserializer, Serialize as _, Serializer};

    use super::{StatementResult, StepOutcome};

    pub fn serialize<S: Serializer>(outcome: &StepOutcome, serializer: S) -> Result<S::Ok, S::Error> {
        outcome.as_ref().map(|result| (result, result.usage)).serialize(serializer)
    }

    pub fn deserialize<'de, D: Deserializer<'de>>(deserializer: D) -> Result<StepOutcome, D::Error> {
        let outcome: Result<_, _> = Deserialize::deserialize(deserializer)?;
        Ok(outcome.map(|(result, usage)| StatementResult { usage, ..result }))
    }
}

/// Starts overlays, and manages the WALs that their snapshots hold back.
pub struct Overlays {
    pub(crate) pool: Arc<Pool>,
    pub(crate) catalogue: Arc<CatalogueReader>,
    pub(crate) idle: Arc<OverlayPool>,
}

impl Overlays {
    /// Resolves a database and checks that it supports interactive transactions.
    ///
    /// # Errors
    ///
    /// Fails if the database does not exist, is the catalogue, or is not served by this replica.
    pub fn check_supported(&self, db: &DatabaseName) -> Result<DatabaseId, Rejection> {
        let id = self.catalogue.existing(db)?;
        if id == DatabaseId::catalogue() {
            let rejection =
                Rejection::new(Code::StatementDenied, "the catalogue does not support interactive transactions");
            return Err(rejection.with_hint("send each statement separately"));
        }
        match self.pool.fenced(id) {
            Some(reason) => Err(fenced_rejection(reason)),
            None => Ok(id),
        }
    }

    /// Starts a transaction on an overlay of this replica's current state of a database. `counters` are the client
    /// connection's counters, and `execution` is the version under which the commit will be applied. Loading the schema is charged to
    /// the client of `token`.
    ///
    /// # Errors
    ///
    /// Fails if the database does not exist, is the catalogue, or cannot be read, or if the client has its fair share of memory.
    pub fn begin(
        &self,
        db: &DatabaseName,
        foreign_keys: bool,
        counters: Counters,
        execution: u32,
        token: &CancelToken,
    ) -> Result<Overlay, Rejection> {
        let id = self.check_supported(db)?;
        let pool = &self.idle;
        let idle = pool.take(id);
        let start = SqliteBaseline::now();
        let load = || Ok(as_footprint(|| pool.open(&self.pool.watermarks, id))?);
        let open =
            || self.pool.activity.run(id, &token.account, false, || token.run_metered(Retained::default(), load));
        let mut database = idle.map_or_else(open, Ok)?;
        database.charge(start).map_err(|_| too_large())?;
        Overlay::new(self, database, db, foreign_keys, counters, execution).map_err(|error| failed(&error))
    }

    /// Whether a recent transaction found that plain `BEGIN` takes the write lock in a database. Does not block.
    #[must_use]
    pub fn recently_locked_by_default(&self, db: &DatabaseName) -> bool {
        self.catalogue.known_id(db).and_then(|id| self.idle.was_concurrent(id)) == Some(false)
    }

    /// Like [`Self::begin`], if an idle connection can be reused. Does not block.
    #[must_use]
    pub fn reuse(&self, db: &DatabaseName, foreign_keys: bool, counters: Counters, execution: u32) -> Option<Overlay> {
        let database = self.idle.take(self.catalogue.known_id(db)?)?;
        Overlay::new(self, database, db, foreign_keys, counters, execution).ok()
    }

    /// The size of a database's WAL in bytes, or 0 if its name is not cached. Does not block.
    #[must_use]
    pub fn log_bytes(&self, db: &DatabaseName) -> u64 {
        let log = self.catalogue.known_id(db).map(|id| log_path(&self.pool.watermarks.path(id)));
        log.and_then(|log| log.metadata().ok()).map_or(0, |log| log.len())
    }

    /// Whether a [stream](crate::Streams) keeps a database's WAL from restarting, whatever its transactions do. Does not block.
    #[must_use]
    pub fn is_streamed(&self, db: &DatabaseName) -> bool {
        self.catalogue.known_id(db).is_some_and(|id| self.pool.streams.pins(id))
    }

    /// Checkpoints a database's WAL as far as open reads and transactions allow. Returns whether the checkpoint is
    /// complete, in which case the next write restarts the WAL.
    ///
    /// # Errors
    ///
    /// Fails if the database does not exist or cannot be written.
    pub fn checkpoint_wal(&self, db: &DatabaseName) -> Result<bool, Rejection> {
        let id = self.catalogue.existing(db)?;
        files::checkpoint_wal(&self.pool.watermarks.path(id), true).map_err(|error| failed(&error))
    }
}

/// Opens a copy-on-write view of what the read-only connection `snapshot` sees now, for changes that are no client's.
pub(crate) fn open_editable(snapshot: rusqlite::Connection) -> rusqlite::Result<rusqlite::Connection> {
    vfs::with_pages(pages::Pages::new(snapshot)?, || d3b_sqlite::connection::open_editable_overlay(vfs::VFS))
}

impl Overlay {
    fn new(
        overlays: &Overlays,
        database: Pooled,
        db: &DatabaseName,
        foreign_keys: bool,
        counters: Counters,
        execution: u32,
    ) -> rusqlite::Result<Overlay> {
        let slice = Arc::new(TimeSlice::default());
        database.guard.set_slice(&slice);
        let mut overlay = Overlay {
            database,
            execution,
            slice,
            catalogue: Arc::clone(&overlays.catalogue),
            activity: Arc::clone(&overlays.pool.activity),
            account: CpuAccount::default(),
            db: db.clone(),
            transaction: Transaction { began: Slot::ZERO, foreign_keys, counters, steps: Vec::new() },
            limits: None,
            rowids: None,
            took: Duration::ZERO,
            is_interrupted: false,
        };
        overlay.database.keeps_changes = false;
        overlay.begin().inspect_err(|_| overlay.database.is_reusable = false)?;
        Ok(overlay)
    }

    fn begin(&mut self) -> rusqlite::Result<()> {
        self.database.begin()?;
        self.database.reload_state()?;
        self.transaction.began = self.database.state.slot;
        self.database.set_foreign_keys(self.transaction.foreign_keys)?;
        self.database.set_counters(self.transaction.counters);
        self.database.recorder.begin(false, None);
        self.database.guard.interactive.set(true);
        self.database.begin_operation()
    }

    /// Whether a plain `BEGIN` means `BEGIN CONCURRENT` in this snapshot.
    #[must_use]
    pub fn is_concurrent_by_default(&self) -> bool {
        self.database.settings.begin_concurrent
    }

    /// Replaces the default limits of the transaction's statements.
    pub fn set_limits(&mut self, limits: WriteLimits) {
        self.limits = limits.stamp();
    }

    /// Charges the transaction's CPU time to `account`, and its memory to that client. Call it before the first statement.
    ///
    /// # Errors
    ///
    /// Returns `too-large` if the client has no memory left for the schema.
    pub fn charge_to(&mut self, account: CpuAccount) -> Result<(), Rejection> {
        let client = ClientBucket::of(account.client());
        self.account = account;
        vfs::pages_of(&mut self.database).set_client(client).map_err(|_| too_large())
    }

    /// Makes the transaction concurrent: its new rows take their rowids from `source`.
    pub fn reserve_rowids_from(&mut self, source: Box<dyn RowidSource>) {
        self.rowids = Some(source);
    }

    /// Whether the transaction has done so little that dropping it does not block.
    #[must_use]
    pub fn is_short(&self) -> bool {
        self.took <= SHORT_TIME_MAX && self.database.is_clean() && !self.is_interrupted
    }

    /// Runs a statement for at most `time_max`. `shown` says which parts of the result the client will see. The
    /// statement sees the stamp's random seed, and its log time unless an earlier statement saw a later one.
    ///
    /// It must not run on an async thread: compiling, or a single step, can overrun `time_max` by any amount.
    pub fn run(
        &mut self,
        mut statement: Statement,
        shown: ResultParts,
        stamp: StepStamp,
        time_max: Duration,
    ) -> StepResult {
        if let Err(rejection) = self.resume(time_max) {
            return StepResult::ended(rejection);
        }
        if let Some(pragma) = statement.sql.info().pragma().filter(|pragma| pragma.is_local()) {
            // As in a read outside a transaction.
            if pragma.name == "data_version" {
                statement.sql = format!("SELECT {} AS data_version", self.began().0).into();
            }
            return self.run_unreplicated(&statement, time_max);
        }
        let step = self.execute(statement, shown, stamp, time_max).unwrap_or_else(StepResult::ended);
        if step.result.is_ok() && self.may_be_quick() {
            let (connection, guard, admission) = self.database.parts();
            self.transaction.steps.last().inspect(|it| admission.analyse(connection, guard, &it.statement.sql));
            // SQLite rolls back if it runs out of memory while it explains a write.
            self.is_interrupted = self.database.has_ended();
        }
        step
    }

    /// Runs a PRAGMA whose result is specific to this replica, such as `integrity_check`. It sees the transaction's writes,
    /// but does not become one of its steps, so the commit does not verify its result.
    fn run_unreplicated(&mut self, pragma: &Statement, time_max: Duration) -> StepResult {
        self.database.guard.unreplicated.set(true);
        let result = self.run_limited(OperationContext::default(), time_max, |database| {
            split_error(statement::run(database, pragma, Mode::Write, &mut result_bytes_max()))
        });
        self.database.guard.unreplicated.set(false);
        result.map_or_else(StepResult::ended, |result| StepResult { result, open: !self.database.has_ended() })
    }

    /// Runs `work` in `context`, under the transaction's limits and for at most `time_max`.
    fn run_limited<T>(
        &mut self,
        context: OperationContext<'_>,
        time_max: Duration,
        work: impl FnOnce(&mut Database) -> rusqlite::Result<T>,
    ) -> Result<T, Rejection> {
        let (quota, _) = self.catalogue.quota(&self.db)?;
        let meter = self.database.meter(self.limits, None).for_client(ClientBucket::of(self.account.client()));
        self.slice.begin(Some(time_max));
        let start = SqliteBaseline::now();
        let id = self.database.id;
        let work = || {
            if let Some(quota) = quota {
                apply_quota(quota, self.database.size.total().unsigned_abs(), self.activity.files(id));
            }
            work(&mut self.database).map_err(|error| self.database.guard.limit_failure(error))
        };
        let used = self.account.used();
        let context = OperationContext { meter: Some(&meter), ..context };
        let (result, report) = self.activity.run(id, &self.account, false, || context.run(work));
        self.took += self.account.used() - used;
        let is_full = self.database.charge(start).is_err() || report.is_overlay_full;
        let is_preempted = self.slice.has_preempted();
        self.slice.begin(None);
        match d3b_sqlite::checksum::check(self.database.parts().0).map_err(OperationError::Failed).and(result) {
            _ if is_full => Err(too_large()),
            // The commit could not reproduce these failures. Repeating only the statement would not help, so they are not `overloaded`.
            _ if report.allocation_failure == Some(Failure::Pool) => Err(lacks_memory()),
            _ if report.are_files_full => Err(Rejection { code: Code::TooLarge, ..files_full() }),
            _ if is_preempted => Err(timed_out()),
            Ok(value) => Ok(value),
            Err(OperationError::Failed(error)) => Err(self.fail(&error)),
            Err(OperationError::Rejected(rejection)) => {
                self.database.is_reusable = false;
                Err(rejection)
            }
        }
    }

    /// Like [`Overlay::run`], for the 0-based `round` of a statement with client functions.
    ///
    /// # Errors
    ///
    /// Returns the calls that have no result. The statement has then had no effect.
    pub fn run_round(
        &mut self,
        statement: &Statement,
        functions: StepFunctions,
        round: u32,
        shown: ResultParts,
        stamp: StepStamp,
        time_max: Duration,
    ) -> Result<StepResult, Vec<Call>> {
        if let Err(rejection) = self.resume(time_max) {
            return Ok(StepResult::ended(rejection));
        }
        let counters = self.database.counters();
        let steps = self.database.guard.calls();
        let calls = RefCell::new(Calls::new(functions, true));
        loop {
            let context = OperationContext { calls: Some(&calls), ..OperationContext::default() };
            let (step, _) = context.run(|| self.execute(statement.clone(), shown, stamp, time_max));
            let step = step.unwrap_or_else(StepResult::ended);
            if calls.borrow().is_complete() {
                if let Some(last) = self.transaction.steps.last_mut().filter(|_| step.open) {
                    last.functions = Some(Box::new(calls.into_inner().into_used()));
                }
                return Ok(step);
            }
            let is_discarded = step.result.as_ref().is_err_and(|it| it.reason == Some(Reason::MissingResults));
            if step.open {
                self.transaction.steps.pop();
            } else if !is_discarded {
                return Ok(step);
            }
            // A placeholder may have rolled back the whole transaction, as with OR ROLLBACK.
            self.is_interrupted = !step.open || !is_discarded;
            if let Err(rejection) = self.resume(time_max) {
                return Ok(StepResult::ended(rejection));
            }
            if self.database.touched_schema {
                self.database.schema_changed();
            }
            if let Err(rejection) = self.run_limited(OperationContext::default(), time_max, |it| it.parse_schema()) {
                return Ok(StepResult::ended(rejection));
            }
            self.database.set_counters(counters);
            self.database.guard.set_calls(steps);
            if !calls.borrow_mut().start_probe(round) {
                return Err(calls.into_inner().into_missing());
            }
        }
    }

    /// The slot in which the transaction's database got its name.
    #[must_use]
    pub fn named(&self) -> Slot {
        self.database.state.named
    }

    fn origin(&self) -> Origin {
        (self.database.id, self.database.state.named)
    }

    /// Prepares for the next statement, unless the database has lost its name. An interrupt rolls back SQLite's transaction, so after
    /// one this repeats everything on the same snapshot.
    fn resume(&mut self, time_max: Duration) -> Result<(), Rejection> {
        if self.catalogue.origin(&self.db)? != Some(self.origin()) {
            return Err(transaction::name_lost());
        }
        if !std::mem::take(&mut self.is_interrupted) {
            return Ok(());
        }
        let restarted = self.database.roll_back().and_then(|()| {
            vfs::pages_of(&mut self.database).rewind();
            if self.database.touched_schema {
                self.database.reload_schema()?;
            }
            self.begin()
        });
        restarted.map_err(|error| self.fail(&error))?;
        let steps = std::mem::take(&mut self.transaction.steps);
        self.replay(steps, time_max)
    }

    /// Runs a statement and records its step. An error ends the transaction.
    fn execute(
        &mut self,
        statement: Statement,
        shown: ResultParts,
        stamp: StepStamp,
        time_max: Duration,
    ) -> Result<StepResult, Rejection> {
        debug_assert!(!self.is_interrupted, "an interrupted transaction must be restarted first");
        let is_no_op =
            statement.sql.is_conditional() && self.inspect(&statement.sql, time_max)?.is_ok_and(|it| it.is_no_op);
        let step = self.new_step(statement, shown, stamp, is_no_op);
        let deadline = Instant::now() + time_max;
        self.activity.add(self.database.id, step.reads.into(), 0, Duration::ZERO, &[]);
        let (outcome, rowids) = self.in_step(
            &step,
            |source, id, table| source.take(id, table, deadline),
            |overlay, context| {
                overlay.run_limited(context, time_max, |database| {
                    transaction::run(database, &step).or_else(|error| apply::invalid_schema(database, error).map(Err))
                })
            },
        );
        let result = outcome?.map_err(|it| it.with_counters(self.database.counters()));
        let rowids = rowids?;
        Ok(if self.database.has_ended() { StepResult { result, open: false } } else { self.push(step, rowids, result) })
    }

    /// Returns the step for a statement that is about to run.
    fn new_step(&self, statement: Statement, shown: ResultParts, stamp: StepStamp, is_no_op: bool) -> TransactionStep {
        let info = statement.sql.info();
        TransactionStep {
            time_ms: self.transaction.steps.last().map_or(stamp.time_ms, |last| last.time_ms.max(stamp.time_ms)),
            seed: stamp.seed,
            reads: is_no_op || !info.may_write() && !info.is_savepoint(),
            // It may fail, so it needs its own savepoint.
            failed: true,
            rowids: Vec::new(),
            // Query plans are not compared at commit: client logic does not depend on them.
            shown: if matches!(info, StatementInfo::Explain { .. }) { ResultParts::NOTHING } else { shown },
            result_digest: ResultDigest([0; 16]),
            functions: None,
            statement,
        }
    }

    /// Calls `run` with the context of a new step, and returns how the step has chosen its rowids. `take` gets a reserved one.
    fn in_step<T>(
        &mut self,
        step: &TransactionStep,
        take: impl Fn(&mut dyn RowidSource, DatabaseId, &str) -> Option<i64>,
        run: impl FnOnce(&mut Overlay, OperationContext<'_>) -> T,
    ) -> (T, Result<Vec<RowidRule>, Rejection>) {
        let id = self.database.id;
        let reservations = Arc::clone(&self.database.reservations);
        let recorder = RefCell::new(RowidRecorder::new(&reservations));
        let reserved_rowids = self.rowids.take().map(RefCell::new);
        let choose = |new: NewRowid<'_>| {
            let Some(source) = &reserved_rowids else { return recorder.borrow_mut().next(new) };
            let reserved = take(&mut **source.borrow_mut(), id, new.table);
            recorder.borrow_mut().pin(new, reserved)
        };
        let source = entry::source(step.time_ms, step.seed, self.execution);
        let time_zone = step.statement.time_zone.clone().or_else(|| self.time_zone());
        let context = OperationContext {
            entry: Some(&source),
            time_zone: time_zone.as_ref(),
            txid: Some(TxidSource { seed: self.transaction.steps.first().unwrap_or(step).seed, offset: id.offset() }),
            rowids: Some(&choose),
            ..OperationContext::default()
        };
        let outcome = run(self, context);
        self.rowids = reserved_rowids.map(RefCell::into_inner);
        (outcome, recorder.into_inner().finish())
    }

    /// The time zone of the steps that have none.
    fn time_zone(&self) -> Option<TimeZone> {
        self.transaction.time_zone().or(self.database.settings.time_zone()).cloned()
    }

    /// Records a step that has left the transaction open.
    fn push(&mut self, step: TransactionStep, rowids: Vec<RowidRule>, result: StepOutcome) -> StepResult {
        let result_digest = transaction::digest(&result, step.shown);
        self.transaction.steps.push(TransactionStep { failed: result.is_err(), rowids, result_digest, ..step });
        StepResult { result, open: true }
    }

    fn fail(&mut self, error: &rusqlite::Error) -> Rejection {
        self.database.is_reusable = false;
        failed(error)
    }

    /// Repeats the statements that the transaction has run on another overlay, whose snapshot was at slot `began`. It must
    /// precede all new statements.
    ///
    /// # Errors
    ///
    /// Returns `conflict` if a result differs from what the client saw, or `request-timeout` after `time_max`. The overlay
    /// is then unusable.
    pub fn take_over(&mut self, began: Slot, steps: Vec<TransactionStep>, time_max: Duration) -> Result<(), Rejection> {
        transaction::check_not_replaced(&self.database, began)?;
        self.replay(steps, time_max)
    }

    fn replay(&mut self, steps: Vec<TransactionStep>, time_max: Duration) -> Result<(), Rejection> {
        debug_assert!(self.transaction.steps.is_empty(), "a replay precedes all new statements");
        let txid = steps.first().map(|first| TxidSource { seed: first.seed, offset: self.database.id.offset() });
        let time_zone = steps.first().and_then(|first| first.statement.time_zone.clone()).or_else(|| self.time_zone());
        let execution = self.execution;
        let context = OperationContext { txid, time_zone: time_zone.as_ref(), ..OperationContext::default() };
        let repeated = self.run_limited(context, time_max, |database| {
            let repeat = |step: &TransactionStep| transaction::repeat(database, step, step.time_ms, execution);
            steps.iter().map(repeat).find(|outcome| !matches!(outcome, Ok(Ok(())))).unwrap_or(Ok(Ok(())))
        });
        self.transaction.steps = steps;
        repeated?
    }

    /// Inspects a statement against the transaction's current schema. It must not be a PRAGMA that may take effect
    /// when prepared.
    ///
    /// # Errors
    ///
    /// The inner error rejects only the statement. After the outer error, the transaction cannot continue.
    pub fn inspect(&mut self, sql: &Sql, time_max: Duration) -> Result<Result<Inspection, Rejection>, Rejection> {
        self.resume(time_max)?;
        // Compiling an index changes the row estimate of its table.
        self.database.is_reusable &=
            !sql.info().changes_schema() && !matches!(sql.info(), StatementInfo::Explain { .. });
        let inspection = self.run_limited(OperationContext::default(), time_max, |database| {
            let (connection, guard, _) = database.parts();
            guard.set(Mode::Write);
            let describe = |it: rusqlite::Statement<'_>| Inspection::of(connection, sql, &it, only_reads(sql, &it));
            let inspection = split_error(prepare::describe(connection, guard, sql).map(describe));
            guard.set(Mode::Internal);
            inspection
        })?;
        if self.database.has_ended() { inspection.map(Ok) } else { Ok(inspection) }
    }

    /// Returns a function that aborts the running statement and its transaction.
    pub fn canceller(&self) -> impl Fn() + Send + Sync + use<> {
        let slice = Arc::clone(&self.slice);
        move || slice.end()
    }

    /// Whether the commit must go through the log, because the transaction has written.
    #[must_use]
    pub fn needs_commit(&self) -> bool {
        !self.transaction.steps.iter().all(|step| step.reads || step.statement.sql.info().is_savepoint())
    }

    /// The name that the database had when the transaction started.
    #[cfg(test)]
    pub(crate) fn db(&self) -> &DatabaseName {
        &self.db
    }

    /// The transaction so far, as it would be proposed for commit.
    #[must_use]
    pub fn transaction(&self) -> &Transaction {
        &self.transaction
    }

    /// The slot of the snapshot that the overlay is based on.
    #[must_use]
    pub fn began(&self) -> Slot {
        self.transaction.began
    }

    /// Runs the checks that SQLite runs at commit. The transaction stays open after an error.
    ///
    /// # Errors
    ///
    /// Returns `constraint` if a deferred foreign key is violated.
    pub fn check_commit(&self) -> Result<(), Rejection> {
        let violated = self.database.has_deferred_violations().map_err(|error| failed(&error))?;
        if violated { Err(deferred_violation()) } else { Ok(()) }
    }
}

fn lacks_memory() -> Rejection {
    let detail = "the transaction was rolled back: the running statements of this client, or of all clients, use too much memory";
    Rejection::new(Code::TooLarge, detail)
        .with_hint("repeat it when other statements have finished, or simplify its SQL")
}

fn too_large() -> Rejection {
    let detail = format!(
        "the transaction was rolled back: it may use {} MiB for modified pages and its schema, or less if other transactions use memory",
        pages::overlay_bytes_max() >> 20
    );
    Rejection::new(Code::TooLarge, detail).with_hint("send it as one batch or script, or raise transactions.memory")
}
