//! A job applies the waiting entries of one database, on any thread. The entries share a transaction, and do not affect each other.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use d3b::entry::Applied;
use d3b::{Answer, BlobReference, DatabaseId, Operation, Slot};
use d3b_sqlite::time_slice::TimeSlice;

use super::record::Backlog;
use crate::Blobs;
use crate::catalogue::change::CatalogueWork;
use crate::database::apply::{self, Execution};
use crate::database::{self, Database, requests, script, vacuum};
use crate::error::{ApplyError, DatabaseError};
use crate::planted::{self, Planted};
use crate::reader::Readers;

/// The most results of one job. Then other databases have their turn.
const RESULTS_MAX: usize = 1024;

/// No more entries are applied while answers of about this many bytes wait. Each job may exceed it by one answer.
pub(crate) const ANSWER_BYTES_MAX: usize = if cfg!(test) { 1 << 20 } else { 16 << 20 };

/// Work on one database. [`Engine::next_job`](crate::Engine::next_job) gives it out.
#[must_use = "its database waits until the engine has the job back"]
pub struct Job {
    pub(crate) id: DatabaseId,
    directory: Arc<Path>,
    readers: Readers,
    pub(super) backlog: Backlog,
    ending: Ending,
    is_slow: Arc<AtomicBool>,
    slice: Arc<TimeSlice>,
    /// Only a job of the catalogue has it. Such a job applies one entry.
    pub(crate) catalogue: Option<Box<CatalogueWork>>,
    /// In the order of slots.
    pub(super) results: Vec<Applied>,
    /// About how much memory the answers take, in bytes.
    pub(crate) answer_bytes: usize,
    /// How much memory the entries took that the job has committed, in bytes.
    pub(super) committed_bytes: usize,
    /// Whether the next checkpoint must look at the database.
    pub(crate) is_dirty: bool,
    /// The script of the next entry, if this replica does not have it.
    pub(super) missing_file: Option<BlobReference>,
    /// Why the job has ended early, and at which entry.
    pub(super) failure: Option<(Slot, ApplyError)>,
}

/// What a job does after its last entry.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Ending {
    /// It leaves the transaction open, if that has only plain writes, and not too many.
    StayOpen {
        entries_max: usize,
    },
    Commit,
    /// It commits, and closes the database.
    Close,
}

impl std::fmt::Debug for Job {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Job").field("database", &self.id).finish_non_exhaustive()
    }
}

impl Job {
    pub(super) fn new(
        id: DatabaseId,
        directory: Arc<Path>,
        readers: Readers,
        backlog: Backlog,
        ending: Ending,
        is_slow: Arc<AtomicBool>,
        slice: Arc<TimeSlice>,
    ) -> Job {
        Job {
            id,
            directory,
            readers,
            backlog,
            ending,
            is_slow,
            slice,
            catalogue: None,
            results: Vec::new(),
            answer_bytes: 0,
            committed_bytes: 0,
            is_dirty: false,
            missing_file: None,
            failure: None,
        }
    }

    #[must_use]
    pub fn database(&self) -> DatabaseId {
        self.id
    }

    pub(super) fn path(&self) -> PathBuf {
        database::path(&self.directory, self.id)
    }

    /// Does the work. It may take minutes, and needs a stack of [`STACK_BYTES`](crate::STACK_BYTES).
    pub fn run(&mut self, blobs: &dyn Blobs) {
        // Entries that were answered and then rolled back are committed by themselves, so that readers see them soon.
        let only_repeats = self.backlog.next().is_some_and(|entry| entry.effect.is_some());
        let mut done = self.advance(blobs, only_repeats);
        if let (Err(ApplyError::Database(DatabaseError::Damaged(problem))), None) = (&done, &self.catalogue)
            && !self.slice.has_preempted()
        {
            // An index may not match its table, for example because another release of SQLite computes other values.
            self.roll_back();
            match self.open().and_then(|database| Ok(database.run_own("/*d3b*/REINDEX")?)) {
                Ok(()) => {
                    tracing::warn!(database = %self.id, problem, "the indexes of a database were made anew");
                    done = self.advance(blobs, only_repeats);
                }
                Err(error) if error.is_full() => done = Err(error),
                Err(_) => {}
            }
        }
        // A module of SQLite may report an interrupt as any error.
        if self.slice.has_preempted() {
            self.roll_back();
        } else if let Err(error) = done {
            if error.is_full() {
                self.backlog.database.take().into_iter().for_each(|database| database.close_full());
            }
            let entry = self.backlog.next().or(self.backlog.entries.back().map(|last| &**last));
            self.failure = Some((entry.map_or(Slot::ZERO, |entry| entry.slot), error));
            self.roll_back();
        }
    }

    fn advance(&mut self, blobs: &dyn Blobs, only_repeats: bool) -> Result<(), ApplyError> {
        let mut is_plain = true;
        while let Some(entry) = self.backlog.next() {
            let has_enough = self.catalogue.is_some()
                || self.is_slow.load(Ordering::Relaxed)
                || self.results.len() >= RESULTS_MAX
                || self.answer_bytes >= ANSWER_BYTES_MAX;
            // The job goes on if it only repeats what SQLite has rolled back.
            let is_new = entry.effect.is_none() && entry.rollback.is_none();
            is_plain &= entry.is_plain;
            if is_new && (only_repeats || has_enough && !self.results.is_empty())
                || self.slice.is_over()
                || !self.step(blobs)?
            {
                break;
            }
        }
        let stays_open =
            matches!(self.ending, Ending::StayOpen { entries_max } if self.backlog.executed <= entries_max);
        if only_repeats || !stays_open || !is_plain || self.is_slow.load(Ordering::Relaxed) {
            self.commit()?;
        }
        if self.ending == Ending::Close {
            self.backlog.database.take().into_iter().for_each(|database| database.close_quickly());
            // Its write-ahead log may be worth folding now.
            self.is_dirty = true;
        }
        Ok(())
    }

    fn open(&mut self) -> Result<&mut Database, ApplyError> {
        let database = match self.backlog.database.take() {
            Some(database) => database,
            None => {
                let database = self.readers.watermarks.open_writer(self.id)?;
                database.guard.set_slice(&self.slice);
                Box::new(database)
            }
        };
        Ok(self.backlog.database.insert(database))
    }

    /// Executes the next entry. Returns false if it must wait.
    fn step(&mut self, blobs: &dyn Blobs) -> Result<bool, ApplyError> {
        self.open()?;
        if self.backlog.next().is_some_and(|next| matches!(next.operation(), Operation::Compare { .. })) {
            return self.compare().map(|()| true);
        }
        let is_vacuum = self.backlog.next().is_some_and(|next| vacuum::is_asked(self.id, next.operation()));
        if is_vacuum {
            self.commit()?;
        }
        let Backlog { database, entries, executed } = &mut self.backlog;
        let (database, queued) = (database.as_mut().expect("it was opened just now"), &mut entries[*executed]);
        let entry = queued.entry();
        if entry.slot <= database.state.slot {
            // An earlier process has applied the entry, and may have died before a sync.
            self.is_dirty |= !planted::breaks(Planted::EarlierProcessTakenForSynced);
            let (executed_at, outcome) = requests::recall(database, entry)?.unzip();
            let result = Applied { outcome, executed_at: executed_at.unwrap_or(entry.slot), ..queued.result() };
            self.answer_bytes += answer_bytes(&result);
            self.results.extend(queued.effect.is_none().then_some(result));
            *executed += 1;
            self.forget_executed();
            return Ok(true);
        }
        let mut file = None;
        let runs = self.catalogue.is_none() && queued.rollback.is_none() && !queued.voided && queued.refusal.is_none();
        if let Some(blob) = queued.operation().blob().filter(|_| runs && queued.operation().needs_blob_to_apply()) {
            file = script::open(blob, blobs).map_err(ApplyError::Install)?;
            if file.is_none() {
                self.missing_file = Some(blob);
                return Ok(false);
            }
        }
        database.begin()?;
        let execution = if let Some(rejection) = &queued.rollback {
            Execution::Done(apply::conclude(database, entry, Err((**rejection).clone()), "")?)
        } else if queued.voided {
            apply::reject_voided(database, entry)?
        } else if let Some(refusal) = queued.refusal {
            Execution::Done(apply::refuse(database, entry, refusal.into())?)
        } else if let Some(catalogue) = &mut self.catalogue {
            catalogue.execute(database, entry, blobs)?
        } else if is_vacuum {
            Execution::Done(vacuum::execute(database, entry, &database::path(&self.directory, self.id))?)
        } else {
            apply::execute(database, entry, file)?
        };
        let conclusion = match execution {
            Execution::Done(conclusion) => conclusion,
            Execution::Waits => return Ok(false),
            Execution::Ended(rejection) => {
                // The earlier entries of the transaction are executed again, and then this one is rejected.
                queued.rollback = Some(Box::new(rejection));
                database.forget_transaction()?;
                if planted::breaks(Planted::EndedTransactionNotDoneAgain) {
                    self.forget_executed();
                }
                self.backlog.executed = 0;
                return Ok(true);
            }
        };
        match queued.effect.replace(conclusion.fingerprint) {
            None => {
                let (outcome, fingerprint) = (Some(conclusion.outcome), Some(conclusion.fingerprint.0));
                let result = Applied { outcome, fingerprint, executed_at: conclusion.executed_at, ..queued.result() };
                self.answer_bytes += answer_bytes(&result);
                self.results.push(result);
            }
            Some(before) if before == conclusion.fingerprint => {}
            Some(before) => {
                queued.effect = Some(before);
                return Err(DatabaseError::Damaged("an entry that was repeated had another effect".to_owned()).into());
            }
        }
        *executed += 1;
        // The commit after a rollback ensures that no entry is repeated twice.
        if database.end_virtual_use()? || queued.rollback.is_some() || is_vacuum {
            self.commit()?;
        }
        Ok(true)
    }

    /// Applies a comparison: commits the entries before it, and pins the resulting state for the scrubber.
    fn compare(&mut self) -> Result<(), ApplyError> {
        self.commit()?;
        let entry = &self.backlog.entries[0];
        // The catalogue also gets the entries for unknown databases.
        if entry.database == Some(self.id) {
            self.readers.comparisons.pin(&self.readers.watermarks, self.id);
        }
        self.results.push(Applied { outcome: Some(Ok(Answer::Results(Vec::new()))), ..entry.result() });
        self.backlog.executed = 1;
        self.forget_executed();
        Ok(())
    }

    fn commit(&mut self) -> Result<(), ApplyError> {
        self.is_dirty |= self.backlog.executed > 0;
        self.backlog.database.iter_mut().try_for_each(|database| database.commit())?;
        self.forget_executed();
        Ok(())
    }

    fn forget_executed(&mut self) {
        let executed = self.backlog.entries.drain(..std::mem::take(&mut self.backlog.executed));
        self.committed_bytes += executed.map(|entry| entry.bytes).sum::<usize>();
    }

    /// Closes the database, and takes back the results of this job that are not committed. Their entries wait again.
    fn roll_back(&mut self) {
        self.backlog.database.take().into_iter().for_each(|database| database.close_quickly());
        self.backlog.executed = 0;
        for entry in self.backlog.entries.iter_mut().rev() {
            entry.rollback = None;
            if self.results.pop_if(|last| last.slot == entry.slot).is_some() {
                entry.effect = None;
            }
        }
    }
}

/// About how much memory an answer takes.
fn answer_bytes(applied: &Applied) -> usize {
    let Some(Ok(Answer::Results(results))) = &applied.outcome else { return 0 };
    let names = results.iter().flat_map(|result| result.columns.iter().chain(&result.types)).map(String::len);
    let values = results.iter().flat_map(|result| &result.rows).flatten().map(|value| value.as_ref().size());
    names.chain(values).map(|bytes| 32 + bytes).sum()
}
