//! A job applies the queued entries of one database, on any thread. The entries share a transaction but are isolated
//! from each other.

use std::cell::Cell;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, LazyLock};
use std::time::Duration;

use d3b::entry::{Applied, WriteLimits};
use d3b::script::BYTES_PER_SECOND_MIN;
use d3b::{BlobReference, DatabaseId, DatabaseOperation, Operation, OperationResult, Slot, mutant};
use d3b_sqlite::context::{self, OperationContext};
use d3b_sqlite::error::sqlite_failure;
use d3b_sqlite::limits;
use d3b_sqlite::rejection::inconsistent_schema;
use d3b_sqlite::time_slice::TimeSlice;
use rusqlite::ffi;

use super::record::{Backlog, DatabaseRecord, RecordState};
use crate::Blobs;
use crate::catalogue::change::CatalogueWork;
use crate::catalogue::file_task::{TaskKind, TaskProgress, TaskStage};
use crate::database::apply::{self, Execution};
use crate::database::keys::requests;
use crate::database::sql::vacuum;
use crate::database::storage::files::fenced_rejection;
use crate::database::{Database, script};
use crate::error::{ApplyError, CorruptionKind, DatabaseError, FailureKind, InstallError};
use crate::reader::Readers;
use crate::reader::activity::CpuAccount;

/// Maximum number of results per job, after which it yields to other databases.
const RESULTS_MAX: usize = 1024;

/// A transaction that has added more pages does not stay open. Disk reports count its growth only after the commit.
const OPEN_PAGES_MAX: u32 = 256;

/// Applying pauses while unpublished results total about this many bytes. Each job may overshoot by one result.
pub(crate) const PENDING_RESULT_BYTES_MAX: usize = if cfg!(test) { 1 << 20 } else { 16 << 20 };

/// A unit of work on one database, returned by [`Engine::next_job`](crate::Engine::next_job).
#[derive(derive_more::Debug)]
#[debug("Job {{ database: {id:?}, .. }}")]
#[must_use = "the database is blocked until the job is passed to Engine::end_job"]
pub struct Job {
    pub(crate) id: DatabaseId,
    readers: Readers,
    pub(super) backlog: Backlog,
    ending: Ending,
    is_slow: Arc<AtomicBool>,
    slice: Arc<TimeSlice>,
    cpu: CpuAccount,
    /// Set only for catalogue jobs, which apply a single entry.
    pub(crate) catalogue: Option<Box<CatalogueWork>>,
    /// In slot order.
    pub(super) results: Vec<Applied>,
    /// Approximate size of the results, in bytes.
    pub(crate) result_bytes: usize,
    /// Queue memory released by the entries that the job committed, in bytes.
    pub(super) committed_bytes: usize,
    /// Whether the next checkpoint must sync the database.
    pub(crate) is_dirty: bool,
    /// What the next entry is waiting for, if anything.
    pub(super) next_state: RecordState,
    /// Whether the job replays a backup. No peer can repair its databases, and recorded fingerprints verify them.
    pub(super) replays_backup: bool,
    /// The entries up to this slot may have been applied and acknowledged by another process.
    pub(super) possibly_applied: Slot,
    /// Number of consecutive failed jobs on this database. After a failure, a job commits each entry separately.
    pub(super) failures: u32,
    /// Whether the job must recover from a failed fsync, see [`Database::flush`].
    pub(super) must_flush: bool,
    /// Whether an fsync has failed during the job.
    pub(super) has_failed_sync: bool,
    /// Whether the job was interrupted and rolled back.
    pub(super) is_preempted: bool,
    /// The entry that is being executed.
    executing: Option<Slot>,
    /// The entry before which the indexes are rebuilt.
    reindexes: Option<Slot>,
    pub(super) failure: Option<JobFailure>,
}

/// Why a job ended early.
#[derive(Debug)]
pub(super) struct JobFailure {
    pub error: ApplyError,
    /// The entry that was being executed or committed on its own, if any.
    pub entry: Option<Slot>,
}

/// What a job does with its transaction after the last entry.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Ending {
    /// Leave the transaction open if it contains only plain writes, at most `entries_max` of them, and has added little.
    StayOpen {
        entries_max: usize,
    },
    Commit,
    /// Commit and close the database.
    Close,
}

impl Job {
    /// Borrows the record's backlog. The record's slice and CPU account must be those of this job.
    pub(super) fn new(id: DatabaseId, readers: Readers, record: &mut DatabaseRecord, ending: Ending) -> Job {
        Job {
            id,
            readers,
            backlog: record.lend(),
            ending,
            is_slow: Arc::clone(&record.is_slow),
            slice: Arc::clone(&record.slice),
            cpu: record.cpu.clone().unwrap_or_default(),
            catalogue: None,
            results: Vec::new(),
            result_bytes: 0,
            committed_bytes: 0,
            is_dirty: false,
            next_state: RecordState::Idle,
            replays_backup: false,
            possibly_applied: Slot::ZERO,
            failures: 0,
            must_flush: false,
            has_failed_sync: false,
            is_preempted: false,
            executing: None,
            reindexes: None,
            failure: None,
        }
    }

    #[must_use]
    pub fn database(&self) -> DatabaseId {
        self.id
    }

    /// Shows other threads whether the job makes progress.
    #[must_use]
    pub fn slice(&self) -> Arc<TimeSlice> {
        Arc::clone(&self.slice)
    }

    /// Runs the job. It may take minutes, and needs a stack of [`STACK_BYTES`](crate::STACK_BYTES).
    ///
    /// Errors and panics are recorded in the job, and only affect its database.
    pub fn run(&mut self, blobs: &dyn Blobs) {
        let account = self.cpu.clone();
        let activity = Arc::clone(&self.readers.activity);
        activity.run(self.id, &account, self.backlog.waiting() > 1, || self.run_to_end(blobs));
    }

    fn run_to_end(&mut self, blobs: &dyn Blobs) {
        let slice = Arc::clone(&self.slice);
        let context = OperationContext { slice: Some(&slice), ..OperationContext::default() };
        let mut done = catch_failures(context, || self.try_run(blobs));
        if slice.has_overrun() {
            done = Err(overrun());
        }
        let kind = done.as_ref().err().map(ApplyError::kind);
        self.has_failed_sync |= kind == Some(FailureKind::Sync);
        self.note_failed_sync();
        // A virtual table module may report an interrupt as any error.
        self.is_preempted = slice.has_preempted() && !slice.has_overrun();
        if self.is_preempted {
            self.roll_back();
        } else if let Err(error) = done {
            if kind == Some(FailureKind::DiskFull) {
                self.backlog.database.take().into_iter().for_each(|database| database.close_full());
            }
            self.failure = Some(JobFailure { error, entry: self.executing });
            self.roll_back();
        }
        let writes = self.results.iter().filter(|it| it.fingerprint.is_some() && it.database == Some(self.id)).count();
        self.readers.activity.add(self.id, 0, writes as u64, Duration::ZERO, &[]);
    }

    fn try_run(&mut self, blobs: &dyn Blobs) -> Result<(), ApplyError> {
        debug_assert_eq!(
            self.catalogue.is_some(),
            self.id == DatabaseId::catalogue(),
            "only the router starts catalogue jobs"
        );
        // Entries that were acknowledged and then rolled back are committed on their own, so that readers see them
        // promptly.
        let only_repeats = self.backlog.next().is_some_and(|entry| entry.effect.is_some());
        let mut rejected = None;
        // A write can find an intact file corrupt, for example if an indexed expression has changed its value. Each turn
        // tries the next remedy for the entry, and every replica tries them on the same rows.
        loop {
            let (done, report) = context::observe(|| self.advance(blobs, only_repeats));
            let Err(ApplyError::Database(DatabaseError::Corrupt(corruption))) = &done else { return done };
            let is_local = corruption.kind != CorruptionKind::Other
                || report.has_failed_read
                || report.allocation_failure.is_some()
                || self.slice.has_preempted();
            let Some(slot) = self.executing.filter(|_| !is_local && self.catalogue.is_none()) else { return done };
            self.roll_back();
            if self.backlog.next().is_none_or(|first| first.slot > slot) {
                return done;
            } else if self.failures == 0 {
                // This commits the entries before it.
                self.failures = 1;
            } else if self.reindexes.replace(slot) != Some(slot) {
                tracing::warn!(database = %self.id, %corruption, "rebuilding the database's indexes after a corruption error");
            } else if rejected.replace(slot) != Some(slot) && self.open()?.is_well_formed()? {
                self.backlog.entries[0].rollback = Some(Box::new(inconsistent_schema()));
            } else {
                return done;
            }
        }
    }

    fn advance(&mut self, blobs: &dyn Blobs, only_repeats: bool) -> Result<(), ApplyError> {
        let mut is_plain = true;
        while let Some(entry) = self.backlog.next() {
            let has_enough = self.catalogue.is_some()
                || self.is_slow.load(Ordering::Relaxed)
                || self.results.len() >= RESULTS_MAX
                || self.result_bytes >= PENDING_RESULT_BYTES_MAX;
            // The job never stops while it is re-executing entries that SQLite rolled back.
            let is_new = entry.effect.is_none() && entry.rollback.is_none();
            is_plain &= entry.is_plain;
            if is_new && (only_repeats || has_enough && !self.results.is_empty())
                || self.slice.is_over()
                || !self.step(blobs).or_else(|error| self.await_blob(error, blobs))?
            {
                break;
            }
            if self.failures > 0 {
                self.commit()?;
            }
        }
        self.executing = None;
        let stays_open = matches!(self.ending, Ending::StayOpen { entries_max } if self.backlog.executed <= entries_max)
            && self.backlog.database.as_ref().is_none_or(|database| database.added_pages() <= OPEN_PAGES_MAX);
        if only_repeats || self.must_flush || !stays_open || !is_plain || self.is_slow.load(Ordering::Relaxed) {
            self.commit()?;
        }
        if self.must_flush {
            self.open()?.flush()?;
        }
        self.note_failed_sync();
        if let Some(database) = self.backlog.database.take_if(|_| self.ending == Ending::Close) {
            database.close_quickly();
            // Its WAL may now be large enough to checkpoint.
            self.is_dirty = true;
        }
        Ok(())
    }

    /// If a step failed for lack of an intact blob, makes the queue wait for it. Returns false, like any step that must wait.
    fn await_blob(&mut self, error: ApplyError, blobs: &dyn Blobs) -> Result<bool, ApplyError> {
        let ApplyError::Install(cause @ (InstallError::Missing(blob) | InstallError::Corrupt(blob))) = &error else {
            return Err(error);
        };
        if let InstallError::Corrupt(_) = cause {
            tracing::error!(digest = %blob.digest, "uploaded file is corrupt on this disk; fetching it from a peer");
            blobs.set_aside(&blob.digest);
        }
        self.next_state = RecordState::WithoutFile(*blob);
        Ok(false)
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
        self.executing = None;
        let next = self.backlog.next().expect("checked by the caller");
        if next.task.is_some() {
            return self.step_task(blobs);
        }
        let is_comparison = matches!(next.operation(), Operation::Database(_, DatabaseOperation::Compare));
        let is_vacuum = vacuum::is_requested(self.id, next.operation());
        self.open()?;
        if is_comparison {
            return self.compare().map(|()| true);
        }
        if is_vacuum {
            self.commit()?;
        }
        let Backlog { database, entries, executed } = &mut self.backlog;
        let database = database.as_mut().expect("the database was opened above");
        let queued = &mut entries[*executed];
        let entry = queued.entry();
        if entry.slot <= database.state.slot {
            assert_eq!(*executed, 0, "skipping an entry would forget uncommitted ones");
            // An earlier process applied the entry, and may have crashed before syncing it.
            self.is_dirty |= !mutant!(PreviousProcessAssumedSynced);
            let (executed_at, outcome) = requests::recall(database, entry)?.unzip();
            // A repair may install a copy that is past a voided keyless write, whose client is still waiting.
            let outcome = outcome.or_else(|| queued.void_rejection().map(Err));
            let result = Applied { outcome, executed_at: executed_at.unwrap_or(entry.slot), ..queued.result() };
            self.result_bytes += result_bytes(&result);
            self.results.extend(queued.effect.is_none().then_some(result));
            *executed += 1;
            self.forget_executed();
            return Ok(true);
        }
        self.executing = Some(entry.slot);
        if queued.is_poisoned && !queued.voided {
            return Err(ApplyError::Internal(format!("slot {} failed repeatedly and is not retried", entry.slot)));
        }
        let runs =
            self.catalogue.is_none() && queued.rollback.is_none() && !queued.voided && queued.auth_failure.is_none();
        let blob = queued.operation().blob().filter(|_| runs && queued.operation().needs_blob_to_apply());
        let file = blob.map(|blob| script::open(blob, blobs)).transpose()?;
        database.begin()?;
        database.guard.begin_operation();
        database.is_reapplying = entry.slot <= self.possibly_applied || queued.effect.is_some();
        self.slice.limit_cpu(runs.then(|| cpu_max(entry.limits, blob)));
        self.slice.set_entry(Some(entry.slot));
        let unlimit = scopeguard::guard(&self.slice, |slice| {
            slice.limit_cpu(None);
            slice.set_entry(None);
        });
        if !runs || is_vacuum {
            // VACUUM commits automatically, so it cannot be abandoned.
            finish_entry(&self.slice)?;
        } else if self.reindexes == Some(entry.slot) {
            database.reindex()?;
        }
        // Every replica executes the entry, and some more than once. Its statements count once, where its request was received.
        let is_own = self.readers.activity.is_own(queued.command.origin);
        let ran = Cell::new(0);
        let is_counted = || {
            ran.update(|ran| ran + 1);
            let is_new = is_own && ran > queued.counted && !self.slice.has_preempted();
            queued.counted.update(|counted| counted + u64::from(is_new));
            is_new
        };
        let counting = OperationContext { is_counted: Some(&is_counted), ..OperationContext::default() };
        let execution = if let Some(rejection) = &queued.rollback {
            Execution::Done(apply::conclude(database, entry, Err((**rejection).clone()), "")?)
        } else if let Some(rejection) = queued.void_rejection() {
            Execution::Done(apply::reject(database, entry, rejection)?)
        } else if let Some(auth_failure) = queued.auth_failure {
            Execution::Done(apply::reject_without_storing(database, entry, auth_failure.into())?)
        } else if let Some(catalogue) = &mut self.catalogue {
            catalogue.execute(database, entry, blobs)?
        } else if is_vacuum {
            let path = self.readers.watermarks.path(self.id);
            Execution::Done(counting.run(|| vacuum::execute(database, entry, &path)).0?)
        } else {
            counting.run(|| apply::execute(database, entry, file)).0?
        };
        finish_entry(&self.slice)?;
        drop(unlimit);
        if self.slice.has_overrun() {
            return Err(overrun());
        }
        let conclusion = match execution {
            Execution::Done(conclusion) => database.shed_memory().map(|()| conclusion)?,
            Execution::Ended(rejection) => {
                // Re-execute the transaction's earlier entries, then reject this one.
                queued.rollback = Some(Box::new(rejection));
                database.forget_transaction()?;
                if mutant!(RolledBackBatchNotReplayed) {
                    self.forget_executed();
                }
                self.backlog.executed = 0;
                return Ok(true);
            }
        };
        self.readers.metadata.note_keys(database, entry);
        match queued.effect.replace(conclusion.fingerprint) {
            None => {
                let outcome = Some(conclusion.outcome);
                let fingerprint = Some(conclusion.fingerprint.0);
                let result = Applied { outcome, fingerprint, executed_at: conclusion.executed_at, ..queued.result() };
                self.result_bytes += result_bytes(&result);
                self.results.push(result);
            }
            Some(before) if before == conclusion.fingerprint => {}
            Some(before) => {
                queued.effect = Some(before);
                return Err(DatabaseError::corrupt("re-executing an entry produced a different fingerprint").into());
            }
        }
        *executed += 1;
        // Committing after a rollback ensures that no entry is re-executed twice.
        if database.discard_operation_state()? || queued.rollback.is_some() || is_vacuum {
            self.commit()?;
        }
        Ok(true)
    }

    /// Applies a comparison: commits the entries before it, and pins the resulting state for the scrubber.
    fn compare(&mut self) -> Result<(), ApplyError> {
        self.commit()?;
        let entry = &self.backlog.entries[0];
        // The catalogue also receives the entries for unknown databases.
        if entry.database == Some(self.id) {
            self.readers.comparisons.pin(&self.readers.watermarks, self.id);
        }
        self.results.push(Applied { outcome: Some(Ok(OperationResult::Results(Vec::new()))), ..entry.result() });
        self.backlog.executed = 1;
        self.forget_executed();
        Ok(())
    }

    /// Advances the next entry's file task. Returns false if it must wait.
    fn step_task(&mut self, blobs: &dyn Blobs) -> Result<bool, ApplyError> {
        self.commit()?;
        let queued = &mut self.backlog.entries[0];
        let mut task = queued.task.take().expect("checked by the caller");
        let watermarks = &self.readers.watermarks;
        let progress =
            catch_failures(OperationContext::default(), || Ok(task.run(watermarks, self.id, queued.entry(), blobs)?));
        let task = queued.task.insert(task);
        match progress {
            Ok(TaskProgress::Finished) => {}
            Ok(TaskProgress::Waiting) => {
                self.next_state = RecordState::Waiting;
                return Ok(false);
            }
            Err(error) if task.kind != TaskKind::Create => {
                // Dropping the database may be the fix for the failure, so it must not depend on the dropped file.
                if error.kind().is_retried_at_once(self.failures + 1) {
                    return Err(error);
                }
                let is_rename = task.kind == TaskKind::Rename;
                let name = if is_rename { queued.command.keyed.operation.subject() } else { task.name.clone() };
                tracing::warn!(%name, %error, "idempotency keys of a dropped or renamed database are lost on this replica");
                task.stage = TaskStage::Exported;
                return Ok(true);
            }
            Err(error) => {
                if let ApplyError::Install(InstallError::Rejected(rejection)) = &error {
                    // The upload passed validation, so this replica cannot know its outcome on the others.
                    task.result.outcome = Some(Err(fenced_rejection(&rejection.detail)));
                }
                return Err(error);
            }
        }
        let result = task.result.clone();
        match task.kind {
            // If this fails, the first listing opens the database.
            TaskKind::Create => drop(watermarks.summarize(self.id)),
            TaskKind::Rename => self.take_name()?,
            TaskKind::Drop => {}
        }
        self.results.push(result);
        self.backlog.executed = 1;
        self.forget_executed();
        Ok(true)
    }

    /// Applies and commits the rename at the front of the queue, unless the database already has.
    fn take_name(&mut self) -> Result<(), ApplyError> {
        self.open()?;
        self.is_dirty = true;
        let Backlog { database, entries, executed } = &mut self.backlog;
        debug_assert_eq!(*executed, 0, "the entries for the old name are committed first");
        let database = database.as_mut().expect("the database was opened above");
        let queued = &entries[0];
        if queued.slot <= database.state.slot {
            return Ok(());
        }
        let task = queued.task.as_ref().expect("checked by the caller");
        let warnings = &self.readers.warnings;
        warnings.set(self.id, warnings.of(self.id).map(|warning| (task.name.to_string(), warning)));
        database.begin()?;
        task.take_name(&self.readers.watermarks, database, queued.entry(), self.replays_backup)?;
        database.commit()?;
        if queued.operation().is_replacing_rename() {
            // If the WAL is lost, a local repair cannot repeat this without the replaced database.
            database.truncate_wal(Duration::ZERO)?;
        }
        Ok(())
    }

    fn commit(&mut self) -> Result<(), ApplyError> {
        self.is_dirty |= self.backlog.executed > 0;
        self.backlog.database.iter_mut().try_for_each(|database| database.commit())?;
        self.forget_executed();
        Ok(())
    }

    fn forget_executed(&mut self) {
        let is_open = self.backlog.database.as_ref().is_some_and(|database| database.in_transaction());
        assert!(!is_open, "entries stay queued until they are committed");
        let executed = self.backlog.entries.drain(..std::mem::take(&mut self.backlog.executed));
        self.committed_bytes += executed.map(|entry| entry.bytes).sum::<usize>();
    }

    /// Call this before the database is closed, which forgets a failed sync.
    fn note_failed_sync(&mut self) {
        self.has_failed_sync |= self.backlog.database.as_ref().is_some_and(|database| database.check_syncs().is_err());
    }

    /// Closes the database and retracts this job's uncommitted results. Their entries are queued again.
    fn roll_back(&mut self) {
        self.note_failed_sync();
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

/// See [`TimeSlice::finish_entry`].
fn finish_entry(slice: &TimeSlice) -> Result<(), ApplyError> {
    if slice.finish_entry() { Ok(()) } else { Err(ApplyError::Internal("the entry was interrupted".to_owned())) }
}

fn overrun() -> ApplyError {
    ApplyError::Internal("the entry has used too much CPU time or memory".to_owned())
}

/// Runs part of a job, converting a panic into an error. After an error, the caller must discard the connections that
/// `work` used.
///
/// Local failures can be disguised: rusqlite panics if SQLite runs out of memory while converting a value, and SQLite
/// reports `EIO` from a read as corruption. They are reclassified here, because a retry may succeed.
fn catch_failures<T>(
    context: OperationContext<'_>,
    work: impl FnOnce() -> Result<T, ApplyError>,
) -> Result<T, ApplyError> {
    let local = |code, text: &str| sqlite_failure(code, Some(text.to_owned())).into();
    let (result, report) = context.run(|| catch_unwind(AssertUnwindSafe(work)));
    match result {
        Ok(Err(error)) if error.kind() == FailureKind::Corruption && report.has_failed_read => {
            Err(local(ffi::SQLITE_IOERR_READ, "I/O error while reading a page"))
        }
        // No free space would help d3b's own SQL, so the entry must not wait for it.
        Ok(Err(ApplyError::Database(DatabaseError::Failed(error))))
            if d3b_sqlite::error::is_full(&error) && report.is_temporary_full && !report.is_disk_full =>
        {
            Err(ApplyError::Internal("an internal statement needs too large a temporary file".to_owned()))
        }
        Ok(result) => result,
        Err(_) if report.allocation_failure == Some(limits::Failure::System) => {
            Err(local(ffi::SQLITE_NOMEM, "out of memory"))
        }
        Err(panic) => {
            let message = panic.downcast_ref::<String>().map(String::as_str);
            let message = message.or(panic.downcast_ref::<&str>().copied()).unwrap_or("no message");
            Err(ApplyError::Internal(format!("panic: {message}")))
        }
    }
}

/// The CPU time after which an operation has evidently escaped its step limit. That is a local failure, so the entry is voided
/// only if it fails on every replica. Tests can override the limit, in milliseconds.
fn cpu_max(limits: Option<WriteLimits>, script: Option<BlobReference>) -> Duration {
    static OVERRIDE_MS: LazyLock<Option<u64>> = LazyLock::new(|| d3b::test_override("D3B_TEST_CPU_MAX"));
    let for_script = Duration::from_secs(script.map_or(0, |script| script.size / BYTES_PER_SECOND_MIN));
    OVERRIDE_MS.map_or(limits.unwrap_or(WriteLimits::DEFAULT).time_max() + for_script, Duration::from_millis)
}

/// Approximate memory size of a result.
fn result_bytes(applied: &Applied) -> usize {
    let Some(Ok(OperationResult::Results(results))) = &applied.outcome else { return 0 };
    let names = results.iter().flat_map(|result| result.columns.iter().chain(&result.types)).map(String::len);
    let values = results.iter().flat_map(|result| &result.rows).flatten().map(|value| value.as_ref().size());
    names.chain(values).map(|bytes| 32 + bytes).sum()
}
