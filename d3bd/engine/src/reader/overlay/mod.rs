//! Overlays: private copy-on-write views of a database, on which clients run interactive transactions.
//!
//! An overlay reads from a snapshot and buffers its transaction's writes in memory, so it blocks nobody and is free to
//! discard. Committing does not merge the overlay: the replicas replay the statements instead, see
//! [`d3b::Transaction`].

mod pages;
mod vfs;

use std::sync::Arc;
use std::time::{Duration, Instant};

use d3b::{
    Code, Counters, DatabaseId, DatabaseName, Rejection, ResultDigest, ResultParts, Slot, Statement, StatementResult,
    Transaction, TransactionStep,
};
use d3b_sqlite::guard::Mode;
use d3b_sqlite::limits::Limited;
use d3b_sqlite::prepare::prepare_single;
use d3b_sqlite::rejection::deferred_violation;
use d3b_sqlite::time_slice::TimeSlice;
use d3b_sqlite::{connection, text};

use crate::Readers;
use crate::database::Database;
use crate::database::files::fenced_rejection;
use crate::database::transaction;
use crate::database::watermarks::Watermarks;
use crate::error::DatabaseError;
use crate::reader::{Inspection, failed, timed_out};
use pages::Pages;

/// Maximum number of statements per transaction.
const STEPS_MAX: usize = 10_000;

/// Maximum total size of a transaction's statements and arguments, in bytes.
const STATEMENT_BYTES_MAX: usize = 16 << 20;

/// An interactive transaction and its private view of the database.
pub struct Overlay {
    database: Database,
    /// The execution version under which the commit will be applied.
    execution: u32,
    slice: Arc<TimeSlice>,
    /// The statements to replay at commit.
    transaction: Transaction,
    statement_bytes: usize,
}

/// The result of running a statement on an overlay.
#[derive(Debug, Clone, PartialEq)]
pub struct StepResult {
    /// A rejected statement has no effect, except for any partial effects that SQLite keeps.
    pub result: Result<StatementResult, Rejection>,
    /// Whether the transaction is still open. If not, it was rolled back entirely.
    pub open: bool,
}

/// The clock and random seed that a transaction's statement sees.
#[derive(Debug, Clone, Copy)]
pub struct StepStamp {
    /// Log time, in milliseconds since the Unix epoch.
    pub time_ms: u64,
    pub seed: u64,
}

impl Readers {
    /// Resolves a database and checks that it supports interactive transactions.
    ///
    /// # Errors
    ///
    /// Fails if the database does not exist, is the catalogue, or is not served by this replica.
    pub fn check_transactions_supported(&self, db: &DatabaseName) -> Result<DatabaseId, Rejection> {
        let id = self.existing(db)?;
        if id == DatabaseId::catalogue() {
            let rejection =
                Rejection::new(Code::StatementDenied, "the catalogue does not support interactive transactions");
            return Err(rejection.with_hint("send each statement separately"));
        }
        match self.fenced(id) {
            Some(reason) => Err(fenced_rejection(&reason)),
            None => Ok(id),
        }
    }

    /// Starts a transaction on an overlay of this replica's current state of a database. `counters` are the client
    /// connection's counters, and `execution` is the version under which the commit will be applied.
    ///
    /// # Errors
    ///
    /// Fails if the database does not exist, is the catalogue, or cannot be read.
    pub fn overlay(
        &self,
        db: &DatabaseName,
        foreign_keys: bool,
        counters: Counters,
        execution: u32,
    ) -> Result<Overlay, Rejection> {
        let id = self.check_transactions_supported(db)?;
        let open = open(&self.watermarks, id, foreign_keys).and_then(|mut database| {
            database.set_counters(counters)?;
            Ok(database)
        });
        let database = open.map_err(|error| match error {
            DatabaseError::Corrupt(reason) => fenced_rejection(&reason),
            DatabaseError::Failed(error) => failed(&error),
        })?;
        let slice = Arc::new(TimeSlice::default());
        database.guard.set_slice(&slice);
        let began = database.state.slot;
        let transaction = Transaction { db: db.clone(), began, foreign_keys, counters, steps: Vec::new() };
        Ok(Overlay { database, execution, slice, transaction, statement_bytes: 0 })
    }
}

fn open(watermarks: &Watermarks, id: DatabaseId, foreign_keys: bool) -> Result<Database, DatabaseError> {
    let (snapshot, _guard, _) = watermarks.open_reader(id)?;
    // The snapshot is taken by the first read.
    snapshot.execute_batch("BEGIN; SELECT 1 FROM sqlite_schema")?;
    let pages = Pages::new(snapshot)?;
    let (connection, guard) = vfs::with_pages(pages, || connection::open_overlay(vfs::VFS))?;
    let mut database = Database::with(connection, guard, id)?;
    database.set_foreign_keys(foreign_keys)?;
    database.begin()?;
    database.recorder.begin(false, None);
    database.begin_operation()?;
    database.guard.set_interactive(true);
    Ok(database)
}

impl Overlay {
    /// Runs a statement for at most `time_max`. `shown` says which parts of the result the client will see. The
    /// statement sees the stamp's random seed, and its log time unless an earlier statement saw a later one.
    pub fn run(
        &mut self,
        statement: Statement,
        shown: ResultParts,
        StepStamp { time_ms, seed }: StepStamp,
        time_max: Duration,
    ) -> StepResult {
        let bytes = statement.size();
        if self.transaction.steps.len() >= STEPS_MAX || self.statement_bytes + bytes > STATEMENT_BYTES_MAX {
            return StepResult { result: Err(too_long()), open: true };
        }
        let reads = text::only_reads(&statement.sql);
        // Query plans are not compared at commit: client logic does not depend on them.
        let shown = if text::explains(&statement.sql) { ResultParts::NOTHING } else { shown };
        let time_ms = self.transaction.steps.last().map_or(time_ms, |last| last.time_ms.max(time_ms));
        let mut step = TransactionStep { statement, time_ms, seed, reads, shown, result_digest: ResultDigest([0; 16]) };
        self.slice.begin(Some(time_max));
        let outcome = {
            let steps_max = self.database.guard.steps_max();
            let _limited = Limited::write(self.database.parts().0, Some(&self.slice), steps_max);
            let first = self.transaction.steps.first().unwrap_or(&step);
            let _txid = d3b_sqlite::txid::TxidScope::enter(first.seed, self.database.id.offset());
            transaction::run(&mut self.database, &step, time_ms, self.execution)
        };
        if vfs::take_full() {
            return StepResult { result: Err(too_large()), open: false };
        }
        match d3b_sqlite::checksum::check(self.database.parts().0).and(outcome) {
            Ok(result) if self.database.has_ended() => StepResult { result, open: false },
            Ok(result) => {
                step.result_digest = transaction::digest(&result, shown);
                self.transaction.steps.push(step);
                self.statement_bytes += bytes;
                StepResult { result, open: true }
            }
            Err(_) if self.slice.has_preempted() => StepResult { result: Err(timed_out()), open: false },
            Err(error) => StepResult { result: Err(failed(&error)), open: false },
        }
    }

    /// Inspects a statement against the transaction's current schema. It must not be a PRAGMA, which may take effect
    /// when prepared.
    ///
    /// # Errors
    ///
    /// The inner error rejects only the statement. After the outer error, the transaction cannot continue.
    pub fn inspect(&mut self, sql: &str, time_max: Duration) -> Result<Result<Inspection, Rejection>, Rejection> {
        self.slice.begin(Some(time_max));
        let (connection, guard, _) = self.database.parts();
        let inspection = {
            let _limited = Limited::write(connection, Some(&self.slice), guard.steps_max());
            guard.set(Mode::Write);
            let prepared = prepare_single(connection, guard, sql);
            guard.set(Mode::Internal);
            let prepared =
                prepared.map_err(|error| if self.slice.has_preempted() { timed_out() } else { failed(&error) })?;
            prepared
                .map(|it| Inspection::of(&it, !text::changes_schema(sql) && (it.readonly() || it.is_explain() != 0)))
        };
        if self.database.has_ended() { inspection.map(Ok) } else { Ok(inspection) }
    }

    /// Returns a function that aborts the running statement and its transaction.
    pub fn canceller(&self) -> impl Fn() + Send + Sync + use<> {
        let slice = Arc::clone(&self.slice);
        move || slice.end()
    }

    /// Whether a commit would change nothing.
    #[must_use]
    pub fn only_reads(&self) -> bool {
        self.transaction.steps.iter().all(|step| step.reads || text::is_savepoint(&step.statement.sql))
    }

    /// Takes over from an older read-only overlay by replaying its statements. Returns false if a result differs from
    /// what the client saw, or if the replay takes longer than `time_max`.
    pub fn replace(&mut self, older: &Overlay, time_max: Duration) -> bool {
        let deadline = Instant::now() + time_max;
        older.transaction.steps.iter().all(|step| {
            let time_max = deadline.saturating_duration_since(Instant::now());
            let replayed = self.run(
                step.statement.clone(),
                step.shown,
                StepStamp { time_ms: step.time_ms, seed: step.seed },
                time_max,
            );
            replayed.open
                && self.transaction.steps.last().is_some_and(|again| again.result_digest == step.result_digest)
        })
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

    /// Returns the transaction to propose for commit.
    #[must_use]
    pub fn into_transaction(self) -> Transaction {
        self.transaction
    }
}

/// Whether a statement may write rows or change the schema.
#[must_use]
pub fn may_write(sql: &str) -> bool {
    !text::only_reads(sql) && !text::is_savepoint(sql) && !text::is_pragma_or_explain(sql)
}

fn too_long() -> Rejection {
    let detail = format!(
        "transaction too large: the limits are {STEPS_MAX} statements and {} MiB of SQL and arguments",
        STATEMENT_BYTES_MAX >> 20
    );
    Rejection::new(Code::TooLarge, detail).with_hint("commit it and start a new transaction")
}

fn too_large() -> Rejection {
    let detail = format!(
        "the transaction modified more than {} MiB of pages and was rolled back",
        pages::OVERLAY_BYTES_MAX >> 20
    );
    Rejection::new(Code::TooLarge, detail).with_hint("split it into smaller transactions, or send it as a batch")
}
