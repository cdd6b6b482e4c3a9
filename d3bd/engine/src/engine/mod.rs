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
mod checkpointer;
pub(crate) mod local_repair;
pub(crate) mod media_scan;
pub(crate) mod replay;

use std::collections::BTreeSet;
use std::path::Path;
use std::sync::Arc;

use d3b::entry::{ChosenEntry, FailedEntry};
use d3b::{DatabaseId, Slot, command, mutant};
use d3b_sqlite::connection;
use rusqlite::ffi;
use serde::de::DeserializeOwned;

use crate::catalogue;
use crate::catalogue::parked::{self, ParkedEntry};
use crate::database::fingerprint::Fingerprint;
use crate::database::storage::files::{self, Checkpoint};
use crate::database::{self, Database, FILE_MISSING};
use crate::entry::ApplyResult;
use crate::error::{ApplyError, Corruption, CorruptionKind, DatabaseError, Fatal, file_failed, sqlite_failed};
use crate::image::install;
use crate::image::snapshot::SnapshotSource;
use crate::reader::{ReadServices, Readers};
use crate::schedule::Scheduler;
use crate::schedule::failure::Promise;
use crate::schedule::job::{Job, PENDING_RESULT_BYTES_MAX};
use crate::schedule::record::{DatabaseRecord, RecordState};
use crate::schedule::router::Router;
use crate::{Blobs, Options};
use audit::Audit;
use checkpointer::Checkpointer;
use local_repair::LocalRepair;

/// The replicated state machine of one replica. After any error the replica must stop; the next process reapplies the
/// uncommitted entries.
#[derive(derive_more::Debug)]
#[debug("Engine {{ queued: {:?}, .. }}", scheduler.queued)]
pub struct Engine {
    pub scheduler: Scheduler,
    router: Router,
    pub(crate) checkpointer: Checkpointer,
    audit: Audit,
    readers: Readers,
    /// Approximate size of the results awaiting [`Engine::publish`], in bytes.
    result_bytes: usize,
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
        let fatal = |error: ApplyError| error.into_fatal(Slot::ZERO, id);
        install::install_catalogue(directory).map_err(|error| fatal(error.into()))?;
        let catalogue = Database::open(&database::path(directory, id), id).map_err(|error| fatal(error.into()))?;
        let durable = catalogue::mark(&catalogue).map_err(sqlite)?;
        let readers = ReadServices::new(directory, options.readers_max);
        let mut scheduler = Scheduler::new(directory, options, readers.clone());
        catalogue::fenced(&catalogue).map_err(sqlite)?.into_iter().for_each(|(id, reason)| scheduler.fence(id, reason));
        scheduler.failures.parked_voids = parked::voided(&catalogue).map_err(sqlite)?;
        let promises = catalogue::poisoned(&catalogue).map_err(sqlite)?.into_iter();
        scheduler.failures.poisoned =
            promises.map(|(slot, database)| (slot, Promise { is_durable: true, ..Promise::new(database) })).collect();
        readers.progress.set_queued(durable);
        scheduler.queued = durable;
        scheduler.publish(durable);
        if !options.is_replay {
            // Half the budget, because SQLite does not count allocator overhead, statement caches or the engine's records.
            // SAFETY: SQLite only stores the number.
            unsafe { ffi::sqlite3_soft_heap_limit64(i64::try_from(options.memory / 2).unwrap_or(i64::MAX)) };
        }
        let checkpointer = Checkpointer::new(durable, parked::load(&catalogue).map_err(sqlite)?);
        let router = Router::new(catalogue).map_err(sqlite)?;
        Ok(Engine { scheduler, router, checkpointer, audit, readers, result_bytes: 0 })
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
        self.scheduler.queued
    }

    /// The slot of the entry that must be queued next. After a start, the [parked] entries come first.
    #[must_use]
    pub fn next_slot(&self) -> Slot {
        let parked = &self.checkpointer.parked;
        let next = self.queued().next();
        if next > parked.upto { next } else { parked.slots.range(next..).next().map_or(parked.upto.next(), |it| *it) }
    }

    /// Every entry up to this slot is applied, parked, or deferred until a read or a checkpoint needs it.
    #[must_use]
    pub fn applied(&self) -> Slot {
        let parked = self.checkpointer.parked.upto;
        self.scheduler.applied(parked, self.queued().max(parked))
    }

    /// Every entry up to this slot is committed in its database.
    #[must_use]
    pub fn committed(&self) -> Slot {
        self.scheduler.committed(self.applied().min(self.queued()), |_, _| true)
    }

    /// The durable mark: every database is durable up to this slot. Later entries are reapplied after a restart.
    #[must_use]
    pub fn durable(&self) -> Slot {
        self.checkpointer.durable
    }

    /// Every entry up to this slot is durable or parked. A restart needs the log after it.
    #[must_use]
    pub fn resume_after(&self) -> Slot {
        self.durable().max(self.checkpointer.parked.upto)
    }

    /// The slots of the parked entries, in order.
    pub fn parked(&self) -> impl Iterator<Item = Slot> {
        self.checkpointer.parked.slots.iter().copied()
    }

    /// Returns the [`ParkedEntry::record`] of a slot.
    ///
    /// # Errors
    ///
    /// Fails if the entry is not parked, or the catalogue cannot be read.
    pub fn parked_record<T: DeserializeOwned>(&self, slot: Slot) -> Result<T, Fatal> {
        parked::record(&self.router.catalogue, slot).map_err(failed(slot))
    }

    /// Queues entries in slot order, starting at [`Engine::next_slot`], and returns how many were accepted. Stops
    /// when the queues are full or after a barrier entry, which may affect any database. Running jobs clears both
    /// conditions.
    ///
    /// # Errors
    ///
    /// Fails if there is a gap in the slots, an entry needs a newer build, or the catalogue cannot be read.
    pub fn queue<'a>(&mut self, entries: impl IntoIterator<Item = ChosenEntry<'a>>) -> Result<usize, Fatal> {
        let Options { execution: newest, is_replay, .. } = self.scheduler.options;
        let mut count = 0;
        for entry @ ChosenEntry { slot, execution, .. } in entries {
            if self.router.barrier.is_some() || !self.scheduler.has_capacity() {
                break;
            }
            if slot != self.next_slot() && !(is_replay && slot > self.queued()) {
                return Err(Fatal::Gap { expected: self.next_slot(), found: slot });
            }
            if entry.command.is_some() && execution > newest {
                return Err(Fatal::Execution { slot, execution, newest });
            }
            let voided = self.scheduler.failures.parked_voids.remove(&slot) || entry.voided;
            self.router.route(&ChosenEntry { voided, ..entry }, &mut self.scheduler).map_err(failed(slot))?;
            self.scheduler.queued = slot;
            count += 1;
        }
        self.readers.progress.set_queued(self.queued());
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
        let (databases, all) = self.readers.progress.take_flush_requests();
        databases.into_iter().for_each(|id| self.scheduler.request_flush(id));
        self.scheduler.asked = self.scheduler.asked.max(all);
        self.router.handovers.advance(&self.router.catalogue, &mut self.scheduler).map_err(failed(self.queued()))?;
        // The catalogue has priority, but takes turns with other work.
        if std::mem::take(&mut self.router.owes_turn)
            && let Some(job) = self.scheduler.next_job()
        {
            return Ok(Some(job));
        }
        let change = self.router.next_job(&mut self.scheduler).map_err(failed(self.queued()))?;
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
            let task = self.router.take_task(&mut job).map_err(failed(self.queued()))?;
            self.scheduler.end(job)?;
            self.router.end_job(*work, task, &mut self.scheduler);
        } else {
            if job.is_dirty {
                self.checkpointer.set_dirty(job.id);
            }
            self.scheduler.end(job)?;
        }
        self.store_promises()?;
        self.router.handovers.advance(&self.router.catalogue, &mut self.scheduler).map_err(failed(self.queued()))
    }

    /// Publishes the commit progress to readers and returns the results since the last call.
    pub fn publish(&mut self) -> ApplyResult {
        self.result_bytes = 0;
        let applied = self.scheduler.publish(self.router.barrier.map_or(self.queued(), Slot::previous));
        ApplyResult { applied, needs_blob: self.scheduler.needed_file() }
    }

    /// Queues, runs and publishes entries on the calling thread. Stops early if a blob is missing, the disk is full, or
    /// the results are large.
    ///
    /// # Errors
    ///
    /// Returns the errors of [`Engine::queue`], [`Engine::next_job`] and [`Engine::end_job`].
    pub fn apply(&mut self, mut entries: &[ChosenEntry<'_>], blobs: &dyn Blobs) -> Result<ApplyResult, Fatal> {
        self.scheduler.retry(blobs);
        loop {
            entries = &entries[self.queue(entries.iter().copied())?..];
            let Some(mut job) = self.next_job()? else { return Ok(self.publish()) };
            job.run(blobs);
            self.end_job(job)?;
        }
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
        let may_delete = !self.scheduler.load().is_changing_catalogue;
        let is_busy = |id| {
            let state = self.scheduler.record(id).map(|record| record.state);
            matches!(state, Some(RecordState::Running { .. } | RecordState::Repairing { .. }))
        };
        if may_delete {
            self.audit.delete_temporary(is_busy);
        }
        self.audit.find_lost(&self.router.catalogue, &self.readers.watermarks).map_err(failed(self.queued()))?;
        self.fence_regressed()?;
        Ok(!self.audit.is_finished())
    }

    /// Sets the last slot that an earlier process can have applied, unless the log has lost entries. Call it before the first
    /// entry is queued. Each database is compared with it on first use or by [`Engine::audit`], and one that is beyond it cannot be
    /// opened.
    pub fn set_log_end(&mut self, end: Slot) {
        self.readers.watermarks.set_log_end(end);
    }

    /// The last slot that the catalogue has applied, or has recorded as durable. Call it before the first entry is queued.
    #[must_use]
    pub fn catalogue_slot(&self) -> Slot {
        self.router.catalogue.state.slot.max(self.resume_after())
    }

    /// An applied slot that was found beyond the [end of the log](Engine::set_log_end). The replica must then stop.
    #[must_use]
    pub fn beyond_log(&self) -> Option<Slot> {
        self.readers.watermarks.beyond_log()
    }

    /// The highest slot that an earlier process is known to have applied. If the log ends before it, the log has lost
    /// entries. Considers the catalogue and the most recently written databases. It lists the whole directory, so it is for
    /// offline tools.
    ///
    /// # Errors
    ///
    /// Fails if the directory cannot be listed.
    pub fn newest_slot(&self) -> Result<Slot, Fatal> {
        let newest = files::newest_slot(&self.scheduler.directory, &self.readers.watermarks)
            .map_err(file_failed(self.queued(), &self.scheduler.directory))?;
        Ok(newest.max(self.catalogue_slot()))
    }

    /// Whether the entry's database has already applied it, for example before a crash.
    ///
    /// # Errors
    ///
    /// Fails if the catalogue cannot be read.
    pub fn has_applied(&mut self, entry: &ChosenEntry<'_>) -> Result<bool, Fatal> {
        let Some(Ok(command)) = entry.command.map(command::decode) else { return Ok(false) };
        let created = catalogue::created_by(&self.router.catalogue, entry.slot, &command.keyed.operation);
        if let Some((id, _)) = created.map_err(failed(entry.slot))? {
            return Ok(self.readers.watermarks.path(id).exists());
        }
        let found = catalogue::resolve(&self.router.catalogue, &command.keyed.operation.database(), entry.slot);
        let id = found.map_err(failed(entry.slot))?.map_or_else(DatabaseId::catalogue, |(id, _)| id);
        if let Some(database) = self.scheduler.record(id).and_then(|record| record.backlog.database.as_ref()) {
            return Ok(entry.slot <= database.state.slot);
        }
        match self.readers.watermarks.open_own_tables(id) {
            Ok((_, state)) => Ok(entry.slot <= state.slot),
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
        self.checkpointer.is_needed(&self.scheduler)
    }

    /// Starts a checkpoint of the committed state, see [`Scheduler::request_flush_all`]. It can run on another thread while the
    /// engine continues. Checkpoints must not overlap.
    pub fn begin_checkpoint(&mut self) -> Checkpoint {
        self.checkpointer.begin(&self.scheduler)
    }

    /// Advances the durable mark, deletes the files of databases dropped up to it, and returns it. The mark does not
    /// advance while a catalogue job is running, or until all databases have recovered from failed syncs.
    ///
    /// # Errors
    ///
    /// Fails if the catalogue or its directory cannot be synced.
    pub fn end_checkpoint(&mut self, checkpoint: Checkpoint) -> Result<Slot, Fatal> {
        self.checkpointer.end(checkpoint, &mut self.router, &mut self.scheduler)
    }

    /// Returns the dropped and replaced databases whose files checkpoints have deleted since the last call.
    pub fn take_deleted(&mut self) -> Vec<DatabaseId> {
        std::mem::take(&mut self.checkpointer.deleted)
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

    /// Advances [`Engine::resume_after`] past the entries for which the last checkpoint did not wait, by [parking](parked) them.
    /// `read` returns the entry at a slot, or `None` to stop before it.
    ///
    /// # Errors
    ///
    /// Same as [`Engine::end_checkpoint`].
    pub fn park(
        &mut self,
        is_voided: impl Fn(Slot) -> bool,
        read: impl FnMut(Slot) -> Option<ParkedEntry>,
    ) -> Result<(), Fatal> {
        self.checkpointer.park(&self.router, &self.scheduler, is_voided, read)
    }

    /// Takes the databases whose jobs [hang](crate::TimeSlice::set_hung) out of service.
    ///
    /// # Errors
    ///
    /// Same as [`Engine::end_checkpoint`].
    pub fn abandon_hung_jobs(&mut self) -> Result<(), Fatal> {
        self.scheduler.abandon_hung_jobs();
        self.store_promises()
    }

    fn store_promises(&mut self) -> Result<(), Fatal> {
        let is_stored = self.scheduler.failures.poisoned.values().all(|promise| promise.is_durable);
        if is_stored { Ok(()) } else { self.store_failures() }
    }

    /// Durably stores the fenced databases and the poison entries, or leaves that to the next checkpoint.
    fn store_failures(&mut self) -> Result<(), Fatal> {
        self.checkpointer.store_mark(self.checkpointer.durable, &mut self.router, &mut self.scheduler).map(drop)
    }

    /// Starts a snapshot at [`Engine::resume_after`]. It can be taken on another thread while the engine continues. The files
    /// of dropped databases are retained until the source is dropped.
    #[must_use]
    pub fn snapshot_at_mark(&self) -> SnapshotSource {
        let serials = database::rows::encode(&self.router.serials);
        let pin = Arc::clone(&self.checkpointer.pin);
        SnapshotSource::new(self.durable(), self.resume_after(), serials, Arc::clone(&self.readers.pool), pin)
    }

    /// Like [`Engine::snapshot_at_mark`], but first runs checkpoints on the calling thread.
    ///
    /// # Errors
    ///
    /// Same as [`Engine::end_checkpoint`].
    pub fn begin_snapshot(&mut self) -> Result<SnapshotSource, Fatal> {
        // One checkpoint removes only a part of the parked entries.
        while self.durable() < self.checkpoint()? && !self.checkpointer.parked.slots.is_empty() {}
        Ok(self.snapshot_at_mark())
    }

    // Repair.

    /// The databases to repair from a peer: the corrupt ones, those whose jobs keep failing, and the replacements that wait
    /// for one.
    #[must_use]
    pub fn in_need_of_repair(&self) -> BTreeSet<DatabaseId> {
        let corrupt = self.scheduler.corrupt().keys().copied();
        let mut databases: BTreeSet<DatabaseId> = corrupt.chain(self.scheduler.failures.out_of_service()).collect();
        if !databases.is_empty() {
            databases.extend(self.router.handovers.blocked(&self.scheduler));
        }
        databases
    }

    /// Rejects one of [`Failures::entries`](crate::Failures::entries) instead of executing it, because the cluster has voided it. If a retry
    /// has applied it in the meantime, its database needs a repair.
    ///
    /// # Errors
    ///
    /// Same as [`Engine::set_corrupt`].
    pub fn void(&mut self, entry: FailedEntry) -> Result<(), Fatal> {
        let FailedEntry { database, slot, .. } = entry;
        let is_queued = self.scheduler.record(database).and_then(DatabaseRecord::first).is_some_and(|it| it <= slot);
        if !is_queued && !entry.is_promised {
            let reason = format!("it may have applied slot {slot}, which the cluster has voided");
            return self.set_corrupt(database, Corruption::divergence(reason));
        }
        self.scheduler.failures.voided.insert(slot);
        self.scheduler.retry_suspended(true);
        Ok(())
    }

    /// Durably fences a corrupt database.
    ///
    /// # Errors
    ///
    /// Fails if the database is the catalogue, without which the replica cannot serve anything, or if the catalogue
    /// cannot be written.
    pub fn set_corrupt(&mut self, id: DatabaseId, corruption: impl Into<Corruption>) -> Result<(), Fatal> {
        if id == DatabaseId::catalogue() {
            return Err(Fatal::State { slot: self.queued(), database: id, reason: corruption.into().reason });
        }
        self.scheduler.fence(id, corruption.into());
        self.store_failures()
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
            if self.scheduler.fenced.contains_key(&id) {
                continue;
            }
            if self.readers.watermarks.is_lost(id) {
                self.set_corrupt(id, FILE_MISSING.to_owned())?;
            } else if let Err(DatabaseError::Corrupt(reason)) = self.readers.watermarks.open_own_tables(id) {
                self.set_corrupt(id, reason)?;
            }
        }
        let is_replayable = |kind| matches!(kind, CorruptionKind::Regressed | CorruptionKind::Checksum);
        Ok(self.scheduler.fenced.iter().filter(|(_, it)| is_replayable(it.kind)).map(|(id, _)| *id).collect())
    }

    /// Records which of the databases from [`Engine::fence_regressed`] a replay may still repair.
    pub fn set_replayable(&self, ids: Vec<DatabaseId>) {
        *d3b::lock(&self.readers.pool.replayable) = ids;
    }

    /// Like [`Engine::begin_repair`], but rebuilds a database from [`Engine::fence_regressed`] from this replica's own
    /// log.
    ///
    /// # Errors
    ///
    /// Fails if the catalogue cannot be read.
    pub fn begin_replay(&mut self, id: DatabaseId) -> Result<Option<LocalRepair>, Fatal> {
        let Some(repair) = LocalRepair::new(self, id).map_err(failed(self.queued()))? else { return Ok(None) };
        Ok(self.begin_repair(id)?.map(|_| repair))
    }

    /// Starts repairing an out-of-service database; its entries are held back from now on. Returns the slot up to which
    /// a peer's copy must contain every entry ([`crate::snapshot::Images::repair_source`]), or `None` if the database is in service,
    /// was dropped, or is still in use.
    ///
    /// # Errors
    ///
    /// Fails if the catalogue cannot be read.
    pub fn begin_repair(&mut self, id: DatabaseId) -> Result<Option<Slot>, Fatal> {
        let after = self.queued();
        let exists = catalogue::live_name(&self.router.catalogue, id).map_err(failed(after))?.is_some();
        let state = self.scheduler.record(id).map_or(RecordState::Idle, |record| record.state);
        let is_repairable = match state {
            RecordState::Idle => self.scheduler.fenced.contains_key(&id),
            RecordState::Suspended => self.scheduler.failures.is_out_of_service(id),
            RecordState::Waiting => self.router.handovers.blocked(&self.scheduler).contains(&id),
            _ => false,
        };
        // Until the parked entries are queued, later slots are skipped, and a copy up to `after` would lack them.
        if !exists || !is_repairable || after < self.resume_after() {
            return Ok(None);
        }
        let is_open = self.scheduler.record(id).and_then(DatabaseRecord::open_since).is_some();
        assert!(!is_open, "the writer must be closed before its file is replaced");
        self.scheduler.begin_repair(id, after);
        Ok(Some(after))
    }

    /// Deletes the file of a database that is corrupt or keeps failing, to free space for its replacement. Does nothing unless
    /// the repair for which [`Engine::begin_repair`] returned `after` is still running.
    ///
    /// # Errors
    ///
    /// Same as [`Engine::set_corrupt`].
    pub fn discard_corrupt(&mut self, id: DatabaseId, after: Slot) -> Result<(), Fatal> {
        if !self.scheduler.has_state(id, RecordState::Repairing { after }) {
            return Ok(());
        }
        if self.scheduler.failures.is_out_of_service(id) {
            self.set_corrupt(id, "its file kept failing, and was deleted to free space for a peer's copy".to_owned())?;
        }
        let Some(corruption) = self.scheduler.fenced.get(&id) else { return Ok(()) };
        // Ends the reads of its remains, which keep the file open.
        self.readers.fence(id, crate::reader::Fence::Corrupt, &corruption.reason);
        if let Err(error) = install::remove(&self.readers.watermarks.path(id)) {
            tracing::warn!(database = %id, %error, "failed to delete a corrupt database");
        }
        Ok(())
    }

    /// Ends the repair for which [`Engine::begin_repair`] returned `after`, and installs the file `copy`, which must be
    /// in the database directory, and synced with its checksums. The database resumes its queue, skipping the entries that
    /// the copy contains. Without a copy, it stays out of service.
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
        let read = |copy| {
            let copy = connection::open_immutable(copy)?;
            connection::skip_user_schema(&copy)?;
            database::read_state(&copy, id)
        };
        let warn = |error: &_| tracing::warn!(database = %id, %error, "repair copy of the database is unusable");
        let state = copy.and_then(|copy| read(copy).inspect_err(warn).ok());
        if let (Some(copy), Some(state)) = (copy, state) {
            if let Err(error) = install::replace(&self.readers.watermarks.path(id), copy) {
                self.set_corrupt(id, format!("its repaired file could not be installed: {error}"))?;
                self.scheduler.end_repair(id);
                return Ok(None);
            }
            self.scheduler.failures.unsynced.remove(&id);
            self.scheduler.clear_failures(id);
            self.readers.watermarks.reset(id, state);
            self.scheduler.fenced.remove(&id);
            self.router.handovers.set_repaired(id);
            self.store_failures()?;
            self.readers.forget(id);
        }
        self.scheduler.end_repair(id);
        Ok(state.map(|state| (state.slot, state.fingerprint)))
    }
}

/// Converts a catalogue error.
fn failed(slot: Slot) -> impl Fn(rusqlite::Error) -> Fatal + Copy {
    move |error| sqlite_failed(error, slot, DatabaseId::catalogue())
}
