//! Branches: private copies of a database, on which clients run interactive transactions.
//!
//! A branch shows a snapshot of the database and keeps what its transaction writes in memory. So nobody waits for it,
//! and it costs nothing to drop. A commit does not merge it: the replicas run the statements again, see
//! [`d3b::Transaction`].

mod pages;
mod vfs;

use std::sync::Arc;
use std::time::{Duration, Instant};

use d3b::{
    AnswerDigest, Code, Counters, DatabaseId, DatabaseName, Rejection, Shown, Slot, Statement, StatementResult,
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

/// The most statements of a transaction.
const STEPS_MAX: usize = 10_000;

/// The most bytes of statements and their arguments in a transaction.
const STATEMENT_BYTES_MAX: usize = 16 << 20;

/// An interactive transaction and its copy of the database.
pub struct Branch {
    database: Database,
    /// The execution version by which the commit will be applied.
    execution: u32,
    slice: Arc<TimeSlice>,
    /// What a commit will run again.
    transaction: Transaction,
    statement_bytes: usize,
}

/// The answer to a statement on a branch.
#[derive(Debug, Clone, PartialEq)]
pub struct Answered {
    /// A rejected statement has no effect, or the part of it that SQLite keeps.
    pub result: Result<StatementResult, Rejection>,
    /// Whether the transaction goes on. If not, nothing of it takes effect.
    pub open: bool,
}

/// The time and the randomness that a statement of a transaction sees.
#[derive(Debug, Clone, Copy)]
pub struct StepStamp {
    /// Log time, in milliseconds since 1970.
    pub time_ms: u64,
    pub seed: u64,
}

impl Readers {
    /// Finds a database, and checks that it can have branches.
    ///
    /// # Errors
    /// There is no such database, it is the catalogue, or this replica does not serve it.
    pub fn check_branches(&self, db: &DatabaseName) -> Result<DatabaseId, Rejection> {
        let id = self.existing(db)?;
        if id == DatabaseId::catalogue() {
            let rejection = Rejection::new(Code::StatementDenied, "the catalogue has no transactions");
            return Err(rejection.with_hint("send each statement by itself"));
        }
        match self.fenced(id) {
            Some(problem) => Err(fenced_rejection(&problem)),
            None => Ok(id),
        }
    }

    /// Begins a transaction on a branch of a database, as this replica has it now. `counters` is what the client's connection
    /// remembers, and `execution` the version by which the entry will be applied.
    ///
    /// # Errors
    /// There is no such database, it is the catalogue, or it cannot be read.
    pub fn branch(
        &self,
        db: &DatabaseName,
        foreign_keys: bool,
        counters: Counters,
        execution: u32,
    ) -> Result<Branch, Rejection> {
        let id = self.check_branches(db)?;
        let open = open(&self.watermarks, id, foreign_keys).and_then(|mut database| {
            database.set_counters(counters)?;
            Ok(database)
        });
        let database = open.map_err(|error| match error {
            DatabaseError::Corrupt(problem) => fenced_rejection(&problem),
            DatabaseError::Failed(error) => failed(&error),
        })?;
        let slice = Arc::new(TimeSlice::default());
        database.guard.set_slice(&slice);
        let began = database.state.slot;
        let transaction = Transaction { db: db.clone(), began, foreign_keys, counters, steps: Vec::new() };
        Ok(Branch { database, execution, slice, transaction, statement_bytes: 0 })
    }
}

fn open(watermarks: &Watermarks, id: DatabaseId, foreign_keys: bool) -> Result<Database, DatabaseError> {
    let (snapshot, _guard, _) = watermarks.open_reader(id)?;
    // The snapshot is taken by the first read.
    snapshot.execute_batch("BEGIN; SELECT 1 FROM sqlite_schema")?;
    let pages = Pages::new(snapshot)?;
    let (connection, guard) = vfs::with_pages(pages, || connection::open_branch(vfs::VFS))?;
    let mut database = Database::with(connection, guard, id)?;
    database.set_foreign_keys(foreign_keys)?;
    database.begin()?;
    database.recorder.begin(false, None);
    database.begin_operation()?;
    database.guard.set_interactive(true);
    Ok(database)
}

impl Branch {
    /// Runs a statement for at most `time_max`, and gives the client the parts of its answer that are `shown`. The statement
    /// sees the log time `time_ms`, unless an earlier one has seen a later time, and random values from the seed.
    pub fn run(
        &mut self,
        statement: Statement,
        shown: Shown,
        StepStamp { time_ms, seed }: StepStamp,
        time_max: Duration,
    ) -> Answered {
        let bytes = statement.size();
        if self.transaction.steps.len() >= STEPS_MAX || self.statement_bytes + bytes > STATEMENT_BYTES_MAX {
            return Answered { result: Err(too_long()), open: true };
        }
        let reads = text::only_reads(&statement.sql);
        // Nothing that a client does depends on the plan of a query.
        let shown = if text::explains(&statement.sql) { Shown::NOTHING } else { shown };
        let time_ms = self.transaction.steps.last().map_or(time_ms, |last| last.time_ms.max(time_ms));
        let mut step = TransactionStep { statement, time_ms, seed, reads, shown, answer: AnswerDigest([0; 16]) };
        self.slice.begin(Some(time_max));
        let outcome = {
            let steps_max = self.database.guard.steps_max();
            let _limited = Limited::write(self.database.parts().0, Some(&self.slice), steps_max);
            transaction::run(&mut self.database, &step, time_ms, self.execution)
        };
        if vfs::take_full() {
            return Answered { result: Err(too_large()), open: false };
        }
        match d3b_sqlite::checksum::check(self.database.parts().0).and(outcome) {
            Ok(result) if self.database.has_ended() => Answered { result, open: false },
            Ok(result) => {
                step.answer = transaction::digest(&result, shown);
                self.transaction.steps.push(step);
                self.statement_bytes += bytes;
                Answered { result, open: true }
            }
            Err(_) if self.slice.has_preempted() => Answered { result: Err(timed_out()), open: false },
            Err(error) => Answered { result: Err(failed(&error)), open: false },
        }
    }

    /// Inspects a statement by the schema that the transaction has made. It must not be a PRAGMA, which may act when it is prepared.
    ///
    /// # Errors
    /// The inner error refuses the statement. After the outer one the transaction cannot go on.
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

    /// Returns a function that ends the statement that runs now, and the transaction with it.
    pub fn canceller(&self) -> impl Fn() + Send + Sync + use<> {
        let slice = Arc::clone(&self.slice);
        move || slice.end()
    }

    /// Whether a commit would change nothing.
    #[must_use]
    pub fn only_reads(&self) -> bool {
        self.transaction.steps.iter().all(|step| step.reads || text::is_savepoint(&step.statement.sql))
    }

    /// Takes the place of an older branch that has only read: runs its statements again. Returns false if an answer is not the
    /// one that the client has seen, or if they take longer than `time_max`.
    pub fn replace(&mut self, older: &Branch, time_max: Duration) -> bool {
        let deadline = Instant::now() + time_max;
        older.transaction.steps.iter().all(|step| {
            let time_max = deadline.saturating_duration_since(Instant::now());
            let answered = self.run(
                step.statement.clone(),
                step.shown,
                StepStamp { time_ms: step.time_ms, seed: step.seed },
                time_max,
            );
            answered.open && self.transaction.steps.last().is_some_and(|again| again.answer == step.answer)
        })
    }

    /// The slot after which the branch shows the database.
    #[must_use]
    pub fn began(&self) -> Slot {
        self.transaction.began
    }

    /// Checks what SQLite checks at a commit. After an error the transaction goes on.
    ///
    /// # Errors
    /// `constraint`: a deferred foreign key is violated.
    pub fn check_commit(&self) -> Result<(), Rejection> {
        let violated = self.database.has_deferred_violations().map_err(|error| failed(&error))?;
        if violated { Err(deferred_violation()) } else { Ok(()) }
    }

    /// What a commit must propose.
    #[must_use]
    pub fn into_transaction(self) -> Transaction {
        self.transaction
    }
}

/// Whether a statement may write rows or change the schema.
#[must_use]
pub fn may_write(sql: &str) -> bool {
    !text::only_reads(sql) && !text::is_savepoint(sql) && !text::only_asks(sql)
}

fn too_long() -> Rejection {
    let detail =
        format!("a transaction has at most {STEPS_MAX} statements, and {} MiB of them", STATEMENT_BYTES_MAX >> 20);
    Rejection::new(Code::TooLarge, detail).with_hint("commit it, and begin another one")
}

fn too_large() -> Rejection {
    let detail = format!(
        "the transaction changes more than {} MiB of pages, so it was rolled back",
        pages::BRANCH_BYTES_MAX >> 20
    );
    Rejection::new(Code::TooLarge, detail).with_hint("divide it into smaller ones, or send it as a batch")
}
