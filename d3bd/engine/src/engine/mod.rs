//! The replicated state machine: applies log entries to the databases in a directory.
//!
//! The engine has no threads of its own. The caller repeats these steps, and may run many jobs concurrently:
//!
//! 1. [`Engine::queue`] routes entries to per-database queues.
//! 2. [`Engine::next_job`] hands out work for one database, [`Job::run`] executes it, and [`Engine::end_job`] collects
//!    it.
//! 3. [`Engine::publish`] makes commits visible to readers and returns the results.
//!
//! After a crash some databases are ahead of others, and the entries after the durable mark are reapplied. Each
//! database stores its last applied slot and skips earlier entries, names are resolved as of the entry's slot, and a
//! database file is either missing or complete. All databases therefore converge to the same state.

mod audit;
pub(crate) mod local_repair;
pub(crate) mod replay;

use std::cell::Cell;
use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use d3b::entry::{ChosenEntry, FailedEntry};
use d3b::fs::sync_directory;
use d3b::{BlobReference, DatabaseId, Slot, command, mutant};
use d3b_sqlite::error::is_full;
use d3b_sqlite::{checksum, connection};
use rusqlite::ffi;

use crate::catalogue;
use crate::database::fingerprint::Fingerprint;
use crate::database::storage::files::{self, Checkpoint};
use crate::database::storage::watermarks::Watermark;
use crate::database::{self, Database, FILE_MISSING, media};
use crate::entry::ApplyResult;
use crate::error::{
    Corruption, CorruptionKind, DatabaseError, Fatal, database_failed, file_failed, install_failed, sqlite_failed,
};
use crate::image::install;
use crate::image::snapshot::SnapshotSource;
use crate::reader::Readers;
use crate::schedule::failure::Promise;
use crate::schedule::job::{Job, PENDING_RESULT_BYTES_MAX};
use crate::schedule::record::{DatabaseRecord, RecordState};
use crate::schedule::router::Router;
use crate::schedule::{EngineLoad, Scheduler};
use crate::{Blobs, Options};
use audit::Audit;
use local_repair::LocalRepair;

/// Number of database IDs that a media scan reads per batch.
const MEDIA_DATABASES: u32 = 64;

/// Maximum number of dropped databases whose files are deleted per checkpoint. Deletion blocks new entries.
const REMOVED_PER_CHECKPOINT: usize = 100;

/// The replicated state machine of one replica. After any error the replica must stop; the next process reapplies the
/// uncommitted entries.
#[derive(derive_more::Debug)]
#[debug("Engine {{ queued: {queued:?}, durable: {durable:?}, .. }}")]
pub struct Engine {
    directory: PathBuf,
    pub(crate) scheduler: Scheduler,
    router: Router,
    readers: Readers,
    /// The newest supported execution version.
    execution: u32,
    allows_gaps: bool,
    queued: Slot,
    media_unlisted: Cell<u64>,
    audit: Audit,
    durable: Slot,
    /// Approximate size of the results awaiting [`Engine::publish`], in bytes.
    result_bytes: usize,
    /// Databases that may not be durable yet, each with the number of the first checkpoint that covers it.
    pub(crate) dirty: BTreeMap<DatabaseId, u64>,
    /// The number of the next checkpoint.
    checkpoints: u64,
    /// Whether files of dropped databases may remain, or the list of fenced databases has yet to be stored.
    has_pending_cleanup: bool,
    /// Pins the files of dropped databases. Every [`SnapshotSource`] holds a clone.
    pin: Arc<()>,
}

impl Engine {
    /// Opens the databases in a directory, creating the directory and the catalogue if they are missing. It takes the same
    /// time with any number of databases: each is checked on first use, or by [`Engine::audit`].
    ///
    /// # Errors
    ///
    /// Fails if the directory or the catalogue cannot be created, opened or read.
    pub fn open(directory: &Path, options: Options) -> Result<Engine, Fatal> {
        let id = DatabaseId::catalogue();
        let io = file_failed(Slot::ZERO, directory);
        let sqlite = failed(Slot::ZERO);
        std::fs::create_dir_all(directory).map_err(io)?;
        let mut audit = Audit::new(directory).map_err(io)?;
        // The disk may be too full to start.
        audit.delete_temporary(|_| false);
        local_repair::recover(directory).map_err(io)?;
        install::install_catalogue(directory).map_err(|error| install_failed(error, Slot::ZERO, id))?;
        let catalogue = Database::open(&database::path(directory, id), id)
            .map_err(|error| database_failed(error, Slot::ZERO, id))?;
        let durable = catalogue::mark(&catalogue).map_err(sqlite)?;
        let readers = Readers::new(directory, options.readers_max);
        let mut scheduler = Scheduler::new(directory, options, readers.clone());
        catalogue::fenced(&catalogue).map_err(sqlite)?.into_iter().for_each(|(id, reason)| scheduler.fence(id, reason));
        let promises = catalogue::poisoned(&catalogue).map_err(sqlite)?.into_iter();
        scheduler.failures.poisoned =
            promises.map(|(slot, database)| (slot, Promise { database, is_durable: true })).collect();
        readers.progress().set_queued(durable);
        scheduler.publish(durable);
        if !options.is_replay {
            // Half the budget, because SQLite does not count allocator overhead, statement caches or the engine's records.
            // SAFETY: SQLite only stores the number.
            unsafe { ffi::sqlite3_soft_heap_limit64(i64::try_from(options.memory / 2).unwrap_or(i64::MAX)) };
        }
        Ok(Engine {
            directory: directory.to_owned(),
            scheduler,
            router: Router::new(catalogue).map_err(sqlite)?,
            readers,
            execution: options.execution,
            allows_gaps: options.is_replay,
            queued: durable,
            media_unlisted: 0.into(),
            audit,
            durable,
            result_bytes: 0,
            dirty: BTreeMap::new(),
            checkpoints: 0,
            has_pending_cleanup: true,
            pin: Arc::default(),
        })
    }

    #[must_use]
    pub fn readers(&self) -> Readers {
        self.readers.clone()
    }

    /// The slot of the last applied change of accounts or tokens.
    #[must_use]
    pub fn accounts_changed(&self) -> Slot {
        self.router.revoked.changed
    }

    /// Slot of the last queued entry.
    #[must_use]
    pub fn queued(&self) -> Slot {
        self.queued
    }

    /// Every entry up to this slot is applied, or deferred until a read or a checkpoint needs it.
    #[must_use]
    pub fn applied(&self) -> Slot {
        self.scheduler.applied(self.queued)
    }

    /// Every entry up to this slot is committed in its database.
    #[must_use]
    pub fn committed(&self) -> Slot {
        self.scheduler.committed(self.applied(), |_, _| true)
    }

    /// The durable mark: every database is durable up to this slot. Later entries are reapplied after a restart.
    #[must_use]
    pub fn resume_after(&self) -> Slot {
        self.durable
    }

    #[must_use]
    pub fn load(&self) -> EngineLoad {
        self.scheduler.load()
    }

    /// Queues entries in slot order, starting right after [`Engine::queued`], and returns how many were accepted. Stops
    /// when the queues are full or after a barrier entry, which may affect any database. Running jobs clears both
    /// conditions.
    ///
    /// # Errors
    ///
    /// Fails if there is a gap in the slots, an entry needs a newer build, or the catalogue cannot be read.
    pub fn queue<'a>(&mut self, entries: impl IntoIterator<Item = ChosenEntry<'a>>) -> Result<usize, Fatal> {
        let mut count = 0;
        for entry @ ChosenEntry { slot, execution, .. } in entries {
            if self.router.barrier.is_some() || !self.scheduler.has_capacity() {
                break;
            }
            if slot != self.queued.next() && !(self.allows_gaps && slot > self.queued) {
                return Err(Fatal::Gap { expected: self.queued.next(), found: slot });
            }
            if entry.command.is_some() && execution > self.execution {
                return Err(Fatal::Execution { slot, execution, newest: self.execution });
            }
            self.router.route(&entry, &mut self.scheduler).map_err(failed(slot))?;
            self.queued = slot;
            count += 1;
        }
        self.readers.progress().set_queued(self.queued);
        Ok(count)
    }

    /// Returns the next job, or `None` if there is no work or large results are awaiting [`Engine::publish`].
    ///
    /// # Errors
    ///
    /// Fails if the catalogue cannot be read.
    pub fn next_job(&mut self) -> Result<Option<Job>, Fatal> {
        if self.result_bytes >= PENDING_RESULT_BYTES_MAX {
            return Ok(None);
        }
        let (databases, all) = self.readers.progress().take_flush_requests();
        databases.into_iter().for_each(|id| self.scheduler.request_flush(id));
        self.scheduler.request_flush_all(all);
        self.router.advance_handovers(&mut self.scheduler).map_err(failed(self.queued))?;
        // The catalogue has priority, but never runs twice in a row while other work is waiting.
        if std::mem::take(&mut self.router.was_last)
            && let Some(job) = self.scheduler.next_job()
        {
            return Ok(Some(job));
        }
        let change = self.router.next_job(&mut self.scheduler).map_err(failed(self.queued))?;
        Ok(change.or_else(|| self.scheduler.next_job()))
    }

    /// Collects a finished job.
    ///
    /// # Errors
    ///
    /// Fails if the catalogue has failed. A failure of any other database only takes that database out of service.
    pub fn end_job(&mut self, mut job: Job) -> Result<(), Fatal> {
        self.result_bytes += job.result_bytes;
        if let Some(work) = job.catalogue.take() {
            let task = self.router.take_task(&mut job).map_err(failed(self.queued))?;
            self.scheduler.end(job)?;
            self.router.end_job(*work, task, &mut self.scheduler);
        } else {
            if job.is_dirty {
                self.dirty.insert(job.id, self.checkpoints);
            }
            self.scheduler.end(job)?;
        }
        if self.scheduler.failures.poisoned.values().any(|promise| !promise.is_durable) {
            self.store_mark(self.durable)?;
        }
        self.router.advance_handovers(&mut self.scheduler).map_err(failed(self.queued))
    }

    /// Marks a database's running job as slow. Stale reads and checkpoints do not wait for it.
    pub fn set_slow(&mut self, id: DatabaseId) {
        self.scheduler.change(id, DatabaseRecord::set_slow);
    }

    /// Publishes the commit progress to readers and returns the results since the last call.
    pub fn publish(&mut self) -> ApplyResult {
        self.result_bytes = 0;
        let applied = self.scheduler.publish(self.router.barrier.map_or(self.queued, Slot::previous));
        let needs_blob = self.scheduler.without_file.values().copied().min_by_key(|(slot, _)| *slot);
        ApplyResult { applied, needs_blob }
    }

    /// Resumes the databases whose blob has arrived or whose backoff has expired. Call it frequently while any are
    /// waiting.
    pub fn retry(&mut self, blobs: &dyn Blobs) {
        let arrived = self.scheduler.without_file.iter().filter(|(_, (_, blob))| blobs.path(&blob.digest).is_some());
        for id in arrived.map(|(id, _)| *id).collect::<Vec<_>>() {
            self.scheduler.change(id, |record| record.state = RecordState::Idle);
        }
        self.scheduler.retry_suspended(false);
    }

    /// Queues, runs and publishes entries on the calling thread. Stops early if a blob is missing, the disk is full, or
    /// the results are large.
    ///
    /// # Errors
    ///
    /// Returns the errors of [`Engine::queue`], [`Engine::next_job`] and [`Engine::end_job`].
    pub fn apply(&mut self, mut entries: &[ChosenEntry<'_>], blobs: &dyn Blobs) -> Result<ApplyResult, Fatal> {
        self.retry(blobs);
        loop {
            entries = &entries[self.queue(entries.iter().copied())?..];
            let Some(mut job) = self.next_job()? else { return Ok(self.publish()) };
            job.run(blobs);
            self.end_job(job)?;
        }
    }

    /// Requests a flush of deferred work up to `upto`. Returns whether all of it is committed, ignoring slow databases.
    pub fn request_flush_all(&mut self, upto: Slot) -> bool {
        self.scheduler.request_flush_all(upto);
        self.scheduler.committed_soon(upto) == upto
    }

    /// Schedules databases that were unused since the last call for closing, and closes idle read connections, so that
    /// unused databases hold no file descriptors or memory.
    pub fn close_unused(&mut self) {
        self.scheduler.close_unused();
        self.readers.close_stale();
    }

    /// Interrupts and rolls back the running jobs. The engine can still checkpoint afterwards.
    pub fn interrupt(&self) {
        self.scheduler.interrupt();
    }

    // Crash recovery.

    /// Runs the next step of checking the directory after a start, and fences the databases that are missing or have lost
    /// commits. A snapshot or backup may have omitted a corrupt database. A step takes a few milliseconds. Returns whether
    /// more are left.
    ///
    /// # Errors
    ///
    /// Fails if the catalogue cannot be read or written.
    pub fn audit(&mut self) -> Result<bool, Fatal> {
        // A cluster restore builds files for databases that have no job of their own.
        let may_delete = !self.load().is_changing_catalogue;
        let is_busy = |id| {
            let state = self.scheduler.record(id).map(|record| record.state);
            matches!(state, Some(RecordState::Running { .. } | RecordState::Repairing { .. }))
        };
        if may_delete {
            self.audit.delete_temporary(is_busy);
        }
        self.audit.find_lost(&self.router.catalogue, &self.readers.watermarks).map_err(failed(self.queued))?;
        self.fence_regressed()?;
        Ok(!self.audit.is_finished())
    }

    /// The highest slot that an earlier process is known to have applied. If the log ends before it, the log has lost
    /// entries. Considers the catalogue and the most recently written databases.
    ///
    /// # Errors
    ///
    /// Fails if the directory cannot be listed.
    pub fn newest_slot(&self) -> Result<Slot, Fatal> {
        let known = self.router.catalogue.state.slot.max(self.queued);
        let newest = files::newest_slot(&self.directory, &self.readers.watermarks)
            .map_err(file_failed(self.queued, &self.directory))?;
        Ok(newest.max(known))
    }

    /// Whether the entry's database has already applied it, for example before a crash. No job may be running.
    ///
    /// # Errors
    ///
    /// Fails if the catalogue cannot be read.
    pub fn has_applied(&mut self, entry: &ChosenEntry<'_>) -> Result<bool, Fatal> {
        let Some(Ok(command)) = entry.command.map(command::decode) else { return Ok(false) };
        let created = catalogue::created_by(&self.router.catalogue, entry.slot, &command.keyed.operation);
        if let Some((id, _)) = created.map_err(failed(entry.slot))? {
            return Ok(database::path(&self.directory, id).exists());
        }
        let found = catalogue::resolve(&self.router.catalogue, &command.keyed.operation.database(), entry.slot);
        let id = found.map_err(failed(entry.slot))?.map_or_else(DatabaseId::catalogue, |(id, _)| id);
        if let Some(database) = self.scheduler.record(id).and_then(|record| record.backlog.database.as_ref()) {
            return Ok(entry.slot <= database.state.slot);
        }
        match self.readers.watermarks.open_reader(id) {
            Ok((_, _, state)) => Ok(entry.slot <= state.slot),
            Err(DatabaseError::Failed(error)) if id == DatabaseId::catalogue() => Err(failed(entry.slot)(error)),
            // An unreadable database applies nothing.
            Err(_) => Ok(false),
        }
    }

    /// Discards all state about entries after `last`, because those slots will be reused. Only for a new cluster that
    /// takes over the databases of a lost one.
    ///
    /// # Errors
    ///
    /// Same as [`Engine::end_checkpoint`].
    pub fn end_log_at(&mut self, last: Slot) -> Result<(), Fatal> {
        self.router.serials.end_log_at(last);
        self.router.revoked.end_log_at(last);
        self.scheduler.failures.poisoned.split_off(&last.next());
        self.checkpoint().map(|_| ())
    }

    // Checkpoints.

    /// Whether a checkpoint has anything to do.
    #[must_use]
    pub fn needs_checkpoint(&self) -> bool {
        self.durable < self.queued || self.has_pending_cleanup || !self.dirty.is_empty()
    }

    /// Starts a checkpoint of the committed state, see [`Engine::request_flush_all`]. It can run on another thread while the
    /// engine continues. Checkpoints must not overlap.
    pub fn begin_checkpoint(&mut self) -> Checkpoint {
        let slot = self.scheduler.committed(self.queued, |_, record| {
            if record.is_running() { !mutant!(WatermarkPassesJob) } else { !mutant!(WatermarkPassesDeferred) }
        });
        let is_open = |record: &DatabaseRecord| record.is_running() || record.open_since().is_some();
        let served = self.dirty.keys().filter(|id| !self.scheduler.fenced.contains_key(id));
        self.readers.watermarks.begin_sync(served.clone().copied());
        let databases = served.map(|id| (*id, self.scheduler.record(*id).is_some_and(is_open))).collect();
        self.checkpoints += 1;
        Checkpoint {
            number: self.checkpoints - 1,
            slot,
            directory: self.directory.clone(),
            databases,
            synced: None,
            unsynced: Vec::new(),
        }
    }

    /// Advances the durable mark, deletes the files of databases dropped up to it, and returns it. The mark does not
    /// advance while a catalogue job is running, or until all databases have recovered from failed syncs.
    ///
    /// # Errors
    ///
    /// Fails if the catalogue or its directory cannot be synced.
    pub fn end_checkpoint(&mut self, mut checkpoint: Checkpoint) -> Result<Slot, Fatal> {
        assert!(checkpoint.number < self.checkpoints, "the checkpoint was started by another engine");
        checkpoint.run();
        checkpoint.synced.transpose()?;
        self.readers.watermarks.end_sync(&checkpoint.unsynced);
        self.dirty.retain(|_, number| *number > checkpoint.number);
        checkpoint.unsynced.into_iter().for_each(|id| self.scheduler.set_unsynced(id));
        let is_synced = self.scheduler.failures.unsynced.is_empty();
        if self.store_mark(if is_synced { checkpoint.slot } else { self.durable })? {
            self.remove_dropped()?;
        }
        Ok(self.durable)
    }

    /// Runs a complete checkpoint on the calling thread.
    ///
    /// # Errors
    ///
    /// Same as [`Engine::end_checkpoint`].
    pub fn checkpoint(&mut self) -> Result<Slot, Fatal> {
        let checkpoint = self.begin_checkpoint();
        self.end_checkpoint(checkpoint)
    }

    /// Stores the durable mark, the fenced databases and the poison entries. Returns false if a catalogue job is
    /// running.
    fn store_mark(&mut self, slot: Slot) -> Result<bool, Fatal> {
        // The log is truncated up to the mark.
        assert!(
            self.durable <= slot && slot <= self.queued,
            "invalid durable mark change from {} to {slot}",
            self.durable
        );
        assert!(
            slot == self.durable || self.scheduler.failures.unsynced.is_empty(),
            "the durable mark must wait for databases with a failed sync"
        );
        if self.load().is_changing_catalogue {
            self.has_pending_cleanup = true;
            return Ok(false);
        }
        let Router { catalogue, serials, revoked, .. } = &mut self.router;
        serials.duplicates.prune(slot);
        // A snapshot in progress starts at an earlier mark.
        if Arc::strong_count(&self.pin) == 1 {
            revoked.denied.prune(slot);
        }
        let failures = &mut self.scheduler.failures;
        failures.voided = failures.voided.split_off(&slot.next());
        failures.poisoned = failures.poisoned.split_off(&slot.next());
        let store = || {
            catalogue::set_poisoned(catalogue, failures.poisoned.iter().map(|(slot, it)| (*slot, it.database)))?;
            catalogue::set_mark(catalogue, slot, serials, revoked)?;
            self.readers.watermarks.store(catalogue)?;
            catalogue::set_fenced(catalogue, self.durable, &self.scheduler.fenced)
        };
        catalogue.write_locally(store).map_err(failed(slot))?;
        files::sync_log(&database::path(&self.directory, catalogue.id)).map_err(file_failed(slot, &self.directory))?;
        self.readers.watermarks.stored();
        self.durable = slot;
        failures.poisoned.values_mut().for_each(|promise| promise.is_durable = true);
        // On a full disk, the data is still safe in the WAL.
        catalogue.checkpoint().or_else(|error| if is_full(&error) { Ok(()) } else { Err(failed(slot)(error)) })?;
        Ok(true)
    }

    /// Deletes the files of dropped and replaced databases. The catalogue has just been synced.
    fn remove_dropped(&mut self) -> Result<(), Fatal> {
        let slot = self.durable;
        let mut dropped =
            catalogue::dropped(&self.router.catalogue, slot, REMOVED_PER_CHECKPOINT).map_err(failed(slot))?;
        let count = dropped.len();
        // A snapshot may still have to copy these files.
        if Arc::strong_count(&self.pin) > 1 && !mutant!(DroppedFilesRemovedUnderSnapshot) {
            self.has_pending_cleanup = count > 0;
            return Ok(());
        }
        // A suspended database holds back the durable mark, and may be waiting for the space of a database that was
        // dropped later. If recovery replays that database's entries, they are rejected, and nothing depends on them.
        if self.load().suspended > 0 {
            for id in self.router.retired_after(slot, self.queued, &self.scheduler).map_err(failed(slot))? {
                self.remove_files(id);
            }
        }
        dropped.retain(|id| self.remove_files(*id));
        self.has_pending_cleanup = count == REMOVED_PER_CHECKPOINT || dropped.len() < count;
        if dropped.is_empty() {
            return Ok(());
        }
        for id in &dropped {
            self.scheduler.fenced.remove(id);
            self.readers.forget(*id);
            self.readers.watermarks.forget(*id);
            self.readers.activity.forget(*id);
        }
        sync_directory(&self.directory).map_err(file_failed(slot, &self.directory))?;
        // The catalogue rows are removed last, because after a crash the files can only be found through the history.
        let catalogue = &self.router.catalogue;
        let forget = || dropped.iter().try_for_each(|id| catalogue::forget(catalogue, *id));
        catalogue.write_locally(forget).map_err(failed(slot))
    }

    /// Deletes the files of a database that no longer exists. Returns false if that must be retried later.
    fn remove_files(&mut self, id: DatabaseId) -> bool {
        // A job may be closing it.
        if self.scheduler.record(id).is_some_and(DatabaseRecord::is_running) {
            return false;
        }
        self.scheduler.end_repair(id);
        self.scheduler.discard_if_failing(id);
        self.scheduler.failures.unsynced.remove(&id);
        self.dirty.remove(&id);
        let open = self.scheduler.change(id, |record| record.backlog.database.take());
        open.into_iter().for_each(|database| database.close_quickly());
        if !self.scheduler.fenced.contains_key(&id) {
            self.readers.forget(id);
        }
        let removed = install::remove(&database::path(&self.directory, id));
        removed
            .inspect_err(|error| tracing::warn!(database = %id, %error, "failed to delete a dropped database"))
            .is_ok()
    }

    /// Starts a snapshot at the durable mark. It can be taken on another thread while the engine continues. The files
    /// of dropped databases are retained until the source is dropped.
    #[must_use]
    pub fn snapshot_at_mark(&self) -> SnapshotSource {
        let serials = self.router.serials.encode();
        SnapshotSource::new(self.durable, serials, self.readers(), Arc::clone(&self.pin))
    }

    /// Like [`Engine::snapshot_at_mark`], but first runs a checkpoint on the calling thread.
    ///
    /// # Errors
    ///
    /// Same as [`Engine::end_checkpoint`].
    pub fn begin_snapshot(&mut self) -> Result<SnapshotSource, Fatal> {
        self.checkpoint().map(|_| self.snapshot_at_mark())
    }

    // Repair.

    /// The databases that this replica has fenced as corrupt, each with the reason.
    #[must_use]
    pub fn corrupt(&self) -> &BTreeMap<DatabaseId, Corruption> {
        &self.scheduler.fenced
    }

    /// The databases that a copy from a peer could return to service: the corrupt ones, and those whose jobs keep failing.
    #[must_use]
    pub fn out_of_service(&self) -> BTreeSet<DatabaseId> {
        self.corrupt().keys().copied().chain(self.scheduler.failures.out_of_service()).collect()
    }

    /// The entries that keep their databases out of service, in slot order.
    #[must_use]
    pub fn failed_entries(&self) -> Vec<FailedEntry> {
        self.scheduler.failures.entries()
    }

    /// Declares that earlier processes may have acknowledged the entries up to `slot`. The engine never promises that
    /// it has not applied one of them.
    pub fn set_possibly_applied(&mut self, slot: Slot) {
        self.scheduler.failures.possibly_applied = slot;
    }

    /// Rejects one of [`Engine::failed_entries`] instead of executing it, because the cluster has voided it. If a retry
    /// has applied it in the meantime, its database needs a repair.
    ///
    /// # Errors
    ///
    /// Same as [`Engine::set_corrupt`].
    pub fn void(&mut self, entry: FailedEntry) -> Result<(), Fatal> {
        let FailedEntry { database, slot, .. } = entry;
        let is_queued = self.scheduler.record(database).and_then(DatabaseRecord::first).is_some_and(|it| it <= slot);
        if !is_queued && !entry.is_promised {
            return self
                .set_corrupt(database, format!("it may have applied slot {slot}, which the cluster has voided"));
        }
        self.scheduler.failures.voided.insert(slot);
        self.scheduler.retry_suspended(true);
        Ok(())
    }

    /// Returns the in-service databases in which a checksum mismatch was detected since the last call, each with a
    /// description. A report about the catalogue is kept for [`crate::is_corruption_reported`].
    #[must_use]
    pub fn take_corrupt(&self) -> Vec<(DatabaseId, Corruption)> {
        let served = |found: checksum::Corruption| {
            let id = found.path.file_name()?.to_str()?.strip_suffix(".sqlite3")?.parse().ok()?;
            if id == DatabaseId::catalogue() {
                checksum::report_again(found.clone());
            }
            (!self.corrupt().contains_key(&id))
                .then_some((id, Corruption { kind: CorruptionKind::Checksum, reason: found.reason }))
        };
        checksum::take_corrupt(&self.directory).into_iter().filter_map(served).collect()
    }

    /// Durably fences a corrupt database.
    ///
    /// # Errors
    ///
    /// Fails if the database is the catalogue, without which the replica cannot serve anything, or if the catalogue
    /// cannot be written.
    pub fn set_corrupt(&mut self, id: DatabaseId, corruption: impl Into<Corruption>) -> Result<(), Fatal> {
        if id == DatabaseId::catalogue() {
            return Err(Fatal::State { slot: self.queued, database: id, reason: corruption.into().reason });
        }
        self.scheduler.fence(id, corruption.into());
        self.store_mark(self.durable).map(|_| ())
    }

    /// Fences the databases that readers found to have lost committed entries or their file. Returns all fenced databases that a
    /// replay may repair.
    ///
    /// # Errors
    ///
    /// Same as [`Engine::set_corrupt`].
    pub fn fence_regressed(&mut self) -> Result<Vec<DatabaseId>, Fatal> {
        for id in self.readers.watermarks.take_regressed() {
            // The database may have been repaired since the report.
            if self.corrupt().contains_key(&id) {
                continue;
            }
            if self.readers.watermarks.is_lost(id) {
                self.set_corrupt(id, FILE_MISSING.to_owned())?;
            } else if let Err(DatabaseError::Corrupt(reason)) = self.readers.watermarks.open_reader(id) {
                self.set_corrupt(id, reason)?;
            }
        }
        Ok(self.corrupt().iter().filter(|(_, it)| it.kind != CorruptionKind::Other).map(|(id, _)| *id).collect())
    }

    /// Like [`Engine::begin_repair`], but rebuilds a database from [`Engine::fence_regressed`] from this replica's own
    /// log.
    ///
    /// # Errors
    ///
    /// Fails if the catalogue cannot be read.
    pub fn begin_replay(&mut self, id: DatabaseId) -> Result<Option<LocalRepair>, Fatal> {
        let Some(repair) = LocalRepair::new(self, id).map_err(failed(self.queued))? else { return Ok(None) };
        Ok(self.begin_repair(id)?.map(|_| repair))
    }

    /// Starts repairing an out-of-service database; its entries are held back from now on. Returns the slot up to which
    /// a peer's copy must contain every entry ([`Readers::copy_database`]), or `None` if the database is in service,
    /// was dropped, or is still in use.
    ///
    /// # Errors
    ///
    /// Fails if the catalogue cannot be read.
    pub fn begin_repair(&mut self, id: DatabaseId) -> Result<Option<Slot>, Fatal> {
        let after = self.queued;
        let exists = catalogue::exists(&self.router.catalogue, id).map_err(failed(after))?;
        let state = self.scheduler.record(id).map_or(RecordState::Idle, |record| record.state);
        let is_repairable = match state {
            RecordState::Idle => self.corrupt().contains_key(&id),
            RecordState::Suspended => self.scheduler.failures.is_out_of_service(id),
            _ => false,
        };
        if !exists || !is_repairable {
            return Ok(None);
        }
        let is_open = self.scheduler.record(id).and_then(DatabaseRecord::open_since).is_some();
        assert!(!is_open, "the writer must be closed before its file is replaced");
        self.scheduler.change(id, |record| record.state = RecordState::Repairing { after });
        Ok(Some(after))
    }

    /// Ends the repair for which [`Engine::begin_repair`] returned `after`, and installs the file `copy`, which must be
    /// in the database directory. The database resumes its queue, skipping the entries that the copy contains. Without
    /// a copy, it stays out of service.
    ///
    /// Returns the copy's last applied slot and fingerprint, or `None` if the repair was abandoned or the copy is
    /// unusable.
    ///
    /// # Errors
    ///
    /// Fails if the catalogue cannot be written.
    pub fn end_repair(
        &mut self,
        id: DatabaseId,
        after: Slot,
        copy: Option<&Path>,
    ) -> Result<Option<(Slot, Fingerprint)>, Fatal> {
        if !self.scheduler.has_state(id, RecordState::Repairing { after }) && !mutant!(OldCopyAccepted) {
            return Ok(None);
        }
        let read = |copy| database::read_state(&connection::open_immutable(copy)?, id);
        let warn = |error: &_| tracing::warn!(database = %id, ?error, "repair copy of the database is unusable");
        let state = copy.and_then(|copy| read(copy).inspect_err(warn).ok());
        if let (Some(copy), Some(state)) = (copy, state) {
            if let Err(error) = install::replace(&database::path(&self.directory, id), copy) {
                self.set_corrupt(id, format!("its repaired file could not be installed: {error}"))?;
                self.scheduler.end_repair(id);
                return Ok(None);
            }
            self.scheduler.failures.unsynced.remove(&id);
            self.scheduler.clear_failures(id);
            self.readers.watermarks.reset(id, state);
            self.scheduler.fenced.remove(&id);
            self.store_mark(self.durable)?;
            self.readers.forget(id);
        }
        self.scheduler.end_repair(id);
        Ok(state.map(|state| (state.slot, state.fingerprint)))
    }

    // Media.

    /// Number of times [`Engine::media_in_part`] has skipped an unreadable database.
    pub fn media_unlisted(&self) -> u64 {
        self.media_unlisted.get()
    }

    /// Calls `visit` for the media files of the databases after `after`, in ID order. With `created_after`, reads only
    /// databases created after that slot. Calls `enough` after each database; if it returns true, stops and returns
    /// that database's ID.
    ///
    /// Databases that are known to have no media files are not opened. Media that was added after the durable mark may
    /// be missed until its entry is committed, or reapplied after a restart.
    ///
    /// # Errors
    ///
    /// Fails if a database cannot be read for a reason other than corruption. The engine stays usable, and the scan can
    /// be retried.
    ///
    /// # Panics
    ///
    /// Panics if a catalogue job is running. It could move media to a new database, which the scan would miss.
    pub fn media_in_part(
        &self,
        created_after: Option<Slot>,
        mut after: Option<DatabaseId>,
        enough: &dyn Fn() -> bool,
        visit: &mut dyn FnMut(BlobReference),
    ) -> Result<Option<DatabaseId>, Fatal> {
        assert!(!self.load().is_changing_catalogue, "a media scan must not run during a catalogue change");
        let scan = MediaScan(self);
        if after.is_none() {
            let mut predecessors = self.router.handovers.predecessors();
            predecessors.try_for_each(|id| scan.visit(id, visit))?;
        }
        loop {
            let ids = scan.candidates(created_after, after).map_err(failed(self.queued))?;
            if ids.is_empty() {
                return Ok(None);
            }
            for id in ids {
                if scan.must_open(id).map_err(failed(self.queued))? {
                    scan.visit(id, visit)?;
                }
                after = Some(id);
                if enough() {
                    return Ok(after);
                }
            }
        }
    }
}

/// The steps of [`Engine::media_in_part`].
struct MediaScan<'e>(&'e Engine);

impl MediaScan<'_> {
    /// The next databases to consider, in ID order.
    fn candidates(&self, created_after: Option<Slot>, after: Option<DatabaseId>) -> rusqlite::Result<Vec<DatabaseId>> {
        let engine = self.0;
        let catalogue = &engine.router.catalogue;
        if let Some(slot) = created_after {
            return catalogue::created_after(catalogue, slot, after, MEDIA_DATABASES);
        }
        let unstored =
            engine.readers.watermarks.unsaved_with_media().into_iter().chain(engine.corrupt().keys().copied());
        let mut ids: BTreeSet<_> = unstored.filter(|id| Some(*id) > after).collect();
        ids.extend(catalogue::with_media_after(catalogue, after, MEDIA_DATABASES)?);
        Ok(ids.into_iter().take(MEDIA_DATABASES as usize).collect())
    }

    fn must_open(&self, id: DatabaseId) -> rusqlite::Result<bool> {
        let engine = self.0;
        // The watermark of a fenced database does not cover its rejected entries.
        let may_have_media = engine.corrupt().contains_key(&id)
            || engine.readers.watermarks.get(id)?.is_none_or(|watermark| watermark.may_have_media());
        Ok(may_have_media && catalogue::exists(&engine.router.catalogue, id)?)
    }

    fn visit(&self, id: DatabaseId, visit: &mut dyn FnMut(BlobReference)) -> Result<(), Fatal> {
        let engine = self.0;
        let path = database::path(&engine.directory, id);
        // Its media files are those of its predecessor, or those named by its entry.
        if engine.router.handovers.is_creating(id) && !path.exists() {
            return Ok(());
        }
        let opened = engine.readers.watermarks.open_reader(id);
        let is_unknown = |watermark: Option<Watermark>| watermark.is_none_or(|it| it.summary.is_none());
        let mut has_media = false;
        let mut visit = |reference| {
            has_media = true;
            visit(reference);
        };
        match opened.and_then(|(connection, _guard, _)| Ok(media::visit(&connection, &mut visit)?)) {
            Err(DatabaseError::Failed(error)) if path.exists() => return Err(sqlite_failed(error, engine.queued, id)),
            Err(error) => {
                engine.media_unlisted.set(engine.media_unlisted.get() + 1);
                tracing::warn!(database = %id, ?error, "failed to list the database's media files")
            }
            // With a summary, later scans can skip it.
            Ok(()) if !has_media && engine.readers.watermarks.get(id).is_ok_and(is_unknown) => {
                drop(engine.readers.watermarks.summarize(id));
            }
            Ok(()) => {}
        }
        Ok(())
    }
}

/// Converts a catalogue error.
fn failed(slot: Slot) -> impl Fn(rusqlite::Error) -> Fatal + Copy {
    move |error| sqlite_failed(error, slot, DatabaseId::catalogue())
}
