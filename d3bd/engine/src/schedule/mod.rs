//! The scheduler decides which database to work on next. It spawns no threads and does no database I/O.
//!
//! Each active database has one [`DatabaseRecord`]: its queue, connection, state and commit progress. A [`Job`] borrows
//! the queue and the connection from the record, runs on any thread, and returns what is left. Jobs on different
//! databases are independent, so they can run in any order and for any length of time.
//!
//! Because the log is durable, work can be postponed in two ways:
//!
//! * An entry is *deferred* if no client of this replica is waiting for it. It stays queued, and the database may stay
//!   closed.
//! * A transaction *stays open* after its entries are acknowledged, and later entries join it. A commit costs more than
//!   a small write.
//!
//! A read flushes both for its database ([`Scheduler::request_flush`]), and a checkpoint for all databases
//! ([`Scheduler::request_flush_all`]).

pub(crate) mod failure;
pub(crate) mod handover;
pub(crate) mod hold;
pub(crate) mod job;
pub(crate) mod record;
pub(crate) mod router;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use d3b::entry::{Applied, FailedEntry, HoldReport};
use d3b::fair_share::may_take;
use d3b::{BlobReference, Client, DatabaseId, DatabaseName, Slot, mutant};
use d3b_sqlite::checksum;
use foldhash::HashMap;

use crate::catalogue::file_task::TaskKind;
use crate::database::storage::files::fenced_rejection;
use crate::error::{ApplyError, Corruption, CorruptionKind, DatabaseError, FailureKind, Fatal};
use crate::reader::progress::{CROWDED_BYTES, Overview};
use crate::reader::{CpuAccount, Fence, Readers};
use crate::{Blobs, Options};
use failure::{Failures, Promise};
use job::{Ending, Job, JobFailure, PENDING_RESULT_BYTES_MAX};
use record::{DatabaseRecord, QueuedEntry, RecordState};

/// Queue size at which the engine accepts no more entries. It leaves capacity for the writes that three replicas have in flight.
const QUEUED_BYTES_MAX: usize = 8 * CROWDED_BYTES;

/// Queue size at which entries are no longer deferred.
const DEFERRED_BYTES_MAX: usize = CROWDED_BYTES / 2;

/// Queue size at which transactions no longer stay open. This is lower because it saves less per byte than deferring.
const OPEN_BYTES_MAX: usize = CROWDED_BYTES / 6;

/// Maximum number of deferred entries per database. Its next read or write has to wait for them.
const DEFERRED_MAX: usize = 16;

/// At the open database limit, most jobs close the database they opened (bimodal insertion). That is much cheaper than
/// closing one whose memory has left the CPU caches. One job in this many keeps its database open, so a busy database
/// is soon admitted.
const ADMITTED_ONE_IN: u64 = 16;

/// How long a database is applied eagerly after a read had to wait for it, in milliseconds of log time.
const EAGER_AFTER_READ_MS: u64 = 1_000;

/// The same after a slow job. More slow jobs are likely to follow, and a read should not wait for several of them.
const EAGER_AFTER_SLOW_MS: u64 = 10_000;

/// The databases that an engine builds. It always applies every catalogue change.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ReplayScope {
    All,
    /// The databases that have one of these names. With one name of a rename, it must contain the other too.
    Names(BTreeSet<String>),
    Database(DatabaseId),
}

/// The records of all active databases, with indexes over them.
pub struct Scheduler {
    pub(crate) options: Options,
    pub(crate) scope: ReplayScope,
    pub(crate) directory: Arc<Path>,
    pub(crate) readers: Readers,
    /// The databases that are open, have entries, or are under repair.
    records: HashMap<DatabaseId, DatabaseRecord>,
    /// The databases that this replica has fenced as corrupt, each with the reason.
    pub(crate) fenced: BTreeMap<DatabaseId, Corruption>,
    pub failures: Failures,
    /// The entries that no job may finish, see [`hold`].
    pub(crate) held: Vec<Slot>,
    hold_report: HoldReport,
    /// The records that are [`RecordState::WithoutFile`], each with the entry that needs the file.
    without_file: BTreeMap<DatabaseId, (Slot, BlobReference)>,
    /// The records that are [`RecordState::Ready`], oldest first.
    ready: VecDeque<DatabaseId>,
    /// The running jobs, each with the client and slot of the first entry it executes.
    running: Vec<(DatabaseId, Option<(Client, Slot)>)>,
    /// The records with entries, by [`DatabaseRecord::first`].
    uncommitted: BTreeMap<Slot, DatabaseId>,
    /// The records that have an open connection and no job, by [`DatabaseRecord::used`].
    open: BTreeMap<u64, DatabaseId>,
    /// The records that have changed since the last [`Scheduler::publish`].
    changed: Vec<DatabaseId>,
    /// The non-deferred entries that have no result yet.
    awaited: BTreeSet<Slot>,
    /// The results since the last [`Scheduler::publish`].
    pub(crate) results: Vec<Applied>,
    /// Approximate memory used by all queued entries, in bytes.
    bytes: usize,
    /// Every database has been requested to commit its entries up to this slot.
    pub(crate) asked: Slot,
    /// Slot of the last queued entry.
    pub(crate) queued: Slot,
    /// The log time of the newest entry, in milliseconds.
    now_ms: u64,
    /// Number of finished jobs.
    jobs: u64,
    /// The values of `jobs` at the last two calls of [`Scheduler::close_unused`].
    unused: std::ops::Range<u64>,
}

impl Scheduler {
    pub(crate) fn new(directory: &Path, options: Options, readers: Readers) -> Scheduler {
        Scheduler {
            options,
            scope: ReplayScope::All,
            directory: directory.into(),
            readers,
            records: HashMap::default(),
            fenced: BTreeMap::new(),
            failures: Failures::default(),
            held: Vec::new(),
            hold_report: HoldReport::default(),
            without_file: BTreeMap::new(),
            ready: VecDeque::new(),
            running: Vec::new(),
            uncommitted: BTreeMap::new(),
            open: BTreeMap::new(),
            changed: Vec::new(),
            awaited: BTreeSet::new(),
            results: Vec::new(),
            bytes: 0,
            asked: Slot::ZERO,
            queued: Slot::ZERO,
            now_ms: 0,
            jobs: 0,
            unused: 0..0,
        }
    }

    pub(crate) fn record(&self, id: DatabaseId) -> Option<&DatabaseRecord> {
        self.records.get(&id)
    }

    /// Modifies a record and updates the indexes. Every record mutation goes through here.
    pub(crate) fn change<T>(&mut self, id: DatabaseId, change: impl FnOnce(&mut DatabaseRecord) -> T) -> T {
        let record = self.records.entry(id).or_default();
        let first = record.first();
        let bytes = record.bytes;
        let open = record.open_since();
        let was_ready = record.state == RecordState::Ready;
        let result = change(record);
        if was_ready && record.state != RecordState::Ready {
            self.ready.iter().position(|ready| *ready == id).and_then(|at| self.ready.remove(at));
        }
        if record.state == RecordState::Idle
            && let Some(reason) = self.fenced.get(&id)
        {
            for applied in record.reject_all(&fenced_rejection(reason)) {
                self.awaited.remove(&applied.slot);
                self.results.push(applied);
            }
        }
        if record.state == RecordState::Idle
            && std::mem::take(&mut record.is_due)
            && (record.first().is_some() || self.failures.unsynced.contains_key(&id))
        {
            record.state = RecordState::Ready;
            debug_assert!(!self.ready.contains(&id), "a database waits for a job only once");
            self.ready.push_back(id);
        }
        record.trim();
        match (record.state, record.first()) {
            (RecordState::WithoutFile(blob), Some(slot)) => self.without_file.insert(id, (slot, blob)),
            _ => self.without_file.remove(&id),
        };
        move_key(&mut self.uncommitted, first..record.first(), id);
        // The catalogue is never closed.
        if id != DatabaseId::catalogue() {
            move_key(&mut self.open, open..record.open_since(), id);
        }
        self.bytes = self.bytes - bytes + record.bytes;
        if !std::mem::replace(&mut record.is_changed, true) {
            self.changed.push(id);
        }
        if record.first().is_none() && !record.is_running() {
            record.is_slow.store(false, Ordering::Relaxed);
        }
        record.check();
        result
    }

    /// Appends an entry to a database's queue, unless the database is out of scope.
    pub(crate) fn push(&mut self, id: DatabaseId, entry: Box<QueuedEntry>) {
        let is_catalogue = id == DatabaseId::catalogue();
        let is_in_scope = match &self.scope {
            ReplayScope::All => true,
            ReplayScope::Names(names) => names.contains(entry.name().as_str()),
            ReplayScope::Database(only) => id == *only,
        };
        if !is_in_scope && !is_catalogue {
            self.awaited.remove(&entry.slot);
            let skipped = entry.result();
            self.results.push(entry.task.map_or(skipped, |task| task.result));
            return;
        }
        self.now_ms = self.now_ms.max(entry.time_ms);
        let slot = entry.slot;
        let now_ms = self.now_ms;
        let is_from_other_replica = self.options.defers_on.is_some_and(|here| entry.command.origin.replica != here);
        let may_defer = is_from_other_replica && !is_catalogue && entry.is_plain;
        let may_defer = may_defer && self.bytes < DEFERRED_BYTES_MAX && !self.awaited.contains(&slot);
        let is_due = self.change(id, |record| {
            if let Some(task) = entry.task.as_ref().filter(|task| task.kind == TaskKind::Rename) {
                let former = record.name.replace(task.name.clone());
                record.former_name = record.former_name.take().or(former);
            }
            record.name.get_or_insert_with(|| if is_catalogue { DatabaseName::catalogue() } else { entry.name() });
            let is_due = !may_defer || record.is_eager(now_ms) || record.backlog.waiting() >= DEFERRED_MAX;
            // The router schedules catalogue jobs.
            record.is_due |= is_due && !is_catalogue;
            record.push(entry);
            is_due
        });
        // If the database is fenced, the entry already has a result.
        if is_due && self.results.last().is_none_or(|last| last.slot != slot) {
            self.awaited.insert(slot);
        }
    }

    /// Schedules a job that commits a database's entries, and applies it eagerly for [`EAGER_AFTER_READ_MS`].
    pub(crate) fn request_flush(&mut self, id: DatabaseId) {
        let until_ms = self.now_ms + EAGER_AFTER_READ_MS;
        self.change(id, |record| {
            record.eager_until_ms = record.eager_until_ms.max(until_ms);
            record.is_due = id != DatabaseId::catalogue();
            record.must_commit = record.first().is_some();
        });
    }

    /// Marks a database's running job as slow. Stale reads and checkpoints do not wait for it.
    pub fn set_slow(&mut self, id: DatabaseId) {
        self.change(id, DatabaseRecord::set_slow);
    }

    /// Whether every running job is slow.
    #[must_use]
    pub fn has_only_slow_jobs(&self) -> bool {
        self.running.iter().all(|(id, _)| self.records[id].is_long_running())
    }

    /// Resumes the databases whose blob has arrived or whose backoff has expired. Call it frequently while any are
    /// waiting.
    pub fn retry(&mut self, blobs: &dyn Blobs) {
        let arrived = self
            .without_file
            .iter()
            .filter(|(_, (slot, blob))| blobs.path(&blob.digest).is_some() || self.failures.voided.contains(slot));
        for id in arrived.map(|(id, _)| *id).collect::<Vec<_>>() {
            self.change(id, |record| record.state = RecordState::Idle);
        }
        self.retry_suspended(false);
    }

    /// The databases that this replica has fenced as corrupt, each with the reason.
    #[must_use]
    pub fn corrupt(&self) -> &BTreeMap<DatabaseId, Corruption> {
        &self.fenced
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

    /// Requests a flush of deferred work up to `upto`. Returns whether all of it is committed, ignoring slow databases.
    pub fn request_flush_all(&mut self, upto: Slot) -> bool {
        self.asked = self.asked.max(upto);
        self.committed_soon(upto) == upto
    }

    /// Schedules jobs that close the databases that had no job since the last call, and closes idle read connections.
    /// The databases that stay open trim their WALs. Doing that at every restart of a WAL would slow down writes.
    pub fn close_unused(&mut self) {
        self.unused = self.unused.end..self.jobs;
        // The catalogue has a second writer, and needs its WAL's space when the disk is full.
        self.records.iter_mut().for_each(|(id, record)| record.is_trim_due = *id != DatabaseId::catalogue());
        self.readers.pool.close_stale();
        self.readers.overlays.idle.close_stale(&self.readers.pool.closer);
    }

    /// The next job on a database other than the catalogue.
    pub(crate) fn next_job(&mut self) -> Option<Job> {
        let least_recently_used = || self.open.iter().find(|(_, id)| self.may_start(**id));
        if self.open.len() > self.options.connections_max
            && let Some((_, id)) = least_recently_used()
        {
            return Some(self.start(*id, Ending::Close));
        }
        let ready = || {
            let id = self.ready.iter().find(|id| self.may_start(**id))?;
            Some((*id, Ending::StayOpen { entries_max: self.options.open_entries_max }))
        };
        let maintenance = || match self.uncommitted.range(..=self.asked).find(|(_, id)| self.may_start(**id)) {
            Some((_, id)) => Some((*id, Ending::Commit)),
            None => least_recently_used()
                .filter(|(used, _)| **used <= self.unused.start)
                .map(|(_, id)| (*id, Ending::Close)),
        };
        // Alternate between the two kinds, so that neither starves.
        let (id, ending) =
            if self.jobs.is_multiple_of(2) { ready().or_else(maintenance) } else { maintenance().or_else(ready) }?;
        Some(self.start(id, ending))
    }

    pub(crate) fn has_state(&self, id: DatabaseId, state: RecordState) -> bool {
        self.record(id).is_some_and(|record| record.state == state)
    }

    /// Whether a record may start a job now, subject to the per-client fair-share limit.
    fn may_start(&self, id: DatabaseId) -> bool {
        let record = &self.records[&id];
        let is_within_fair_share = |entry: &QueuedEntry| {
            let client = entry.client();
            let clients = || self.running.iter().filter_map(|(_, job)| Some(&job.as_ref()?.0));
            let held = clients().filter(|other| **other == client).count();
            let total = self.options.jobs_max as u64;
            // An account can sign tokens for any number of tenants.
            let of_account = clients().filter(|other| other.shares_account(&client)).count();
            (of_account as u64) < total - total / 8
                && may_take(held as u64, 1, total.saturating_sub(self.running.len() as u64), total)
        };
        matches!(record.state, RecordState::Idle | RecordState::Ready)
            && id != DatabaseId::catalogue()
            && self.running.len() < self.options.jobs_max
            && (self.running.is_empty() || record.backlog.next().is_none_or(is_within_fair_share))
    }

    /// Starts a job for a record.
    pub(crate) fn start(&mut self, id: DatabaseId, mut ending: Ending) -> Job {
        debug_assert!(!self.fenced.contains_key(&id), "a fenced database has no jobs");
        let record = &self.records[&id];
        let must_commit = record.is_eager(self.now_ms) || record.first() <= Some(self.asked);
        if ending != Ending::Close && (must_commit || self.bytes >= OPEN_BYTES_MAX) {
            ending = Ending::Commit;
        }
        let is_full = self.open.len() >= self.options.connections_max && id != DatabaseId::catalogue();
        if is_full
            && record.open_since().is_none()
            && !d3b::splitmix64(&mut { self.jobs }).is_multiple_of(ADMITTED_ONE_IN)
        {
            ending = Ending::Close;
        }
        let is_catalogue = id == DatabaseId::catalogue();
        let first = record.backlog.next().map(|entry| (entry.client(), entry.slot));
        let cpu = (!is_catalogue).then(|| CpuAccount::new(first.clone().unwrap_or_default().0));
        record.slice.begin_job(if is_catalogue { &[] } else { &self.held });
        self.running.push((id, first));
        let readers = self.readers.clone();
        let mut job = self.change(id, |record| {
            if let Some(database) = &mut record.backlog.database {
                database.has_long_tail |= std::mem::take(&mut record.is_trim_due);
            }
            record.cpu = cpu;
            Job::new(id, readers, record, ending)
        });
        job.replays_backup = self.options.is_replay && !matches!(self.scope, ReplayScope::Database(_));
        job.possibly_applied = if self.options.is_replay { self.queued } else { self.failures.last_possibly_applied() };
        self.failures.prepare(&mut job);
        job
    }

    /// Interrupts and rolls back the running jobs.
    pub fn interrupt(&self) {
        self.running.iter().for_each(|(id, _)| self.records[id].slice.end());
    }

    /// Collects a finished job.
    ///
    /// # Errors
    ///
    /// Fails if the catalogue has failed.
    pub(crate) fn end(&mut self, mut job: Job) -> Result<(), Fatal> {
        let id = job.id;
        assert!(self.running.iter().any(|(running, _)| *running == id), "the job was started by another engine");
        debug_assert!(job.results.is_sorted_by_key(|applied| applied.slot), "a job applies entries in slot order");
        let is_catalogue = id == DatabaseId::catalogue();
        // A voided retry still has the outcome of its idempotency key.
        let is_voided = |it: &Applied| self.failures.voided.contains(&it.slot) && it.executed_at == it.slot;
        if let Some(applied) = job.results.iter().find(|it| is_voided(it) && matches!(it.outcome, Some(Ok(_)))) {
            let error =
                DatabaseError::corrupt(format!("it applied slot {}, which the cluster has voided", applied.slot));
            job.failure = Some(JobFailure { error: error.into(), entry: None });
        }
        // A fenced database has no job that could recover from it, and its file will be replaced.
        if job.has_failed_sync && !is_catalogue && !self.fenced.contains_key(&id) {
            self.failures.unsynced.insert(id, false);
        }
        let state = match job.failure.take() {
            _ if self.fenced.contains_key(&id) => RecordState::Idle,
            Some(failure) => self.handle_failure(&job, failure)?,
            None if job.is_preempted => RecordState::Idle,
            None => {
                if self.failures.unsynced.get(&id) == Some(&true) {
                    self.failures.unsynced.remove(&id);
                }
                self.clear_failures(id);
                job.next_state
            }
        };
        let needs_job = job.backlog.waiting() > 0 || self.failures.unsynced.contains_key(&id);
        self.running.retain(|(running, _)| *running != id);
        self.jobs += 1;
        let used = self.jobs;
        let now_ms = self.now_ms;
        let last_result = job.results.last().map(|last| last.slot);
        for mut applied in job.results {
            // Corruption may have been detected while the job ran. A file task's result belongs to the catalogue and is
            // unaffected.
            if let Some(reason) = self.fenced.get(&id).filter(|_| applied.database == Some(id)) {
                applied.outcome = Some(Err(fenced_rejection(reason)));
                applied.fingerprint = None;
            }
            self.awaited.remove(&applied.slot);
            self.results.push(applied);
        }
        self.change(id, |record| {
            record.is_due |= needs_job && !is_catalogue;
            // Jobs that end at a large result may each be short, but nothing should wait for all of them.
            record.is_slow.fetch_or(job.result_bytes >= PENDING_RESULT_BYTES_MAX, Ordering::Relaxed);
            // A database stays slow until a job drains its queue.
            if record.is_slow.fetch_and(job.backlog.waiting() > 0, Ordering::Relaxed) {
                record.eager_until_ms = now_ms + EAGER_AFTER_SLOW_MS;
            }
            record.take_back(job.backlog);
            record.bytes -= job.committed_bytes;
            record.state = state;
            record.used = used;
            record.applied = last_result.unwrap_or(record.applied);
        });
        Ok(())
    }

    /// Decides how to recover from a failed job, and returns the next state of its record.
    fn handle_failure(&mut self, job: &Job, failure: JobFailure) -> Result<RecordState, Fatal> {
        let id = job.id;
        let kind = failure.error.kind();
        if id == DatabaseId::catalogue() {
            let is_own_file = matches!(failure.error, ApplyError::Database(_)) && kind != FailureKind::Unexpected;
            if job.has_failed_sync || is_own_file && !kind.is_retried_at_once(job.failures + 1) {
                return Err(failure.error.into_fatal(failure.entry.unwrap_or_default(), id));
            }
        } else if kind == FailureKind::Corruption {
            match failure.error {
                ApplyError::Database(DatabaseError::Corrupt(corruption)) => self.fence(id, corruption),
                other => self.fence(id, other.to_string().into()),
            }
            return Ok(RecordState::Idle);
        }
        let was_out_of_service = self.failures.is_out_of_service(id);
        if job.backlog.entries.is_empty() && !self.failures.unsynced.contains_key(&id) {
            tracing::warn!(database = %id, error = %failure.error, "database closed after an error; its writes are committed");
            self.clear_failures(id);
            return Ok(RecordState::Idle);
        }
        if job.backlog.entries.iter().any(|entry| !entry.voided && self.failures.voided.contains(&entry.slot)) {
            // The entry was voided while the job ran, so the next job can succeed.
            return Ok(RecordState::Idle);
        }
        let history = self.failures.record(id, &failure, self.readers.watermarks.path(id));
        let reason = match history.culprit() {
            Some(slot) => format!("slot {slot} cannot be applied: {}", failure.error),
            None => failure.error.to_string(),
        };
        if !history.is_persistent() {
            tracing::warn!(database = %id, reason, "failed to apply entries; retrying");
            return Ok(RecordState::Idle);
        }
        let poison = history.culprit().filter(|_| kind == FailureKind::Unexpected);
        // An entry has an effect if its client may have received the outcome.
        let is_unacknowledged = |slot: &Slot| {
            !self.failures.may_have_applied(*slot)
                && job.backlog.entries.iter().any(|entry| entry.slot == *slot && entry.effect.is_none())
        };
        if let Some(slot) = poison.filter(is_unacknowledged) {
            self.failures.poisoned.entry(slot).or_insert_with(|| Promise::new(id));
        }
        match (was_out_of_service, self.failures.is_out_of_service(id)) {
            (false, true) => self.take_out_of_service(id, &reason),
            (true, false) => self.readers.forget(id),
            (false, false) | (true, true) => tracing::debug!(database = %id, reason, "retry failed"),
        }
        self.readers.pool.set_local_fault(id, self.has_local_fault(id));
        Ok(RecordState::Suspended)
    }

    fn take_out_of_service(&self, id: DatabaseId, reason: &str) {
        tracing::error!(database = %id, reason, "database taken out of service on this replica; see d3b-recovery(7)");
        self.readers.fence(id, Fence::Behind { is_local: self.has_local_fault(id), is_repairing: false }, reason);
    }

    fn has_local_fault(&self, id: DatabaseId) -> bool {
        self.failures.by_database.get(&id).is_some_and(|history| history.kind != FailureKind::Unexpected)
    }

    /// See [`Engine::abandon_hung_jobs`](crate::Engine::abandon_hung_jobs).
    pub(crate) fn abandon_hung_jobs(&mut self) {
        for &(id, _) in &self.running {
            let record = &self.records[&id];
            if !record.slice.take_hung() || self.fenced.contains_key(&id) {
                continue;
            }
            let entry = record.slice.abandon_entry();
            self.failures.record_stop(id, entry, self.readers.watermarks.path(id));
            if let Some(slot) = entry.filter(|slot| *slot > record.applied && !self.failures.may_have_applied(*slot)) {
                self.failures.poisoned.entry(slot).or_insert_with(|| Promise::new(id));
            }
            let work = entry.map_or("a write".to_owned(), |slot| format!("slot {slot}"));
            self.take_out_of_service(id, &format!("{work} makes no progress, and only a restart can interrupt it"));
        }
    }

    /// The first entry that waits for a file.
    pub(crate) fn needed_file(&self) -> Option<(Slot, BlobReference)> {
        self.without_file.values().copied().min_by_key(|(slot, _)| *slot)
    }

    /// Describes the entry in `slot` as failed, if it waits for a file and has not been voided.
    #[must_use]
    pub fn without_file(&self, slot: Slot) -> Option<FailedEntry> {
        let (&database, _) = self.without_file.iter().find(|(_, (waiting, _))| *waiting == slot)?;
        (!self.failures.voided.contains(&slot)).then_some(FailedEntry { database, slot, is_promised: false })
    }

    /// Treats the entries that wait for a file as failing, except the catalogue's. Returns them.
    pub(crate) fn stop_waiting_for_files(&mut self) -> Vec<(Slot, BlobReference)> {
        let mut waiting = self.without_file.clone();
        waiting.remove(&DatabaseId::catalogue());
        for (&id, &(slot, _)) in &waiting {
            self.failures.record_stop(id, Some(slot), self.readers.watermarks.path(id));
            self.change(id, |record| record.state = RecordState::Suspended);
        }
        waiting.into_values().collect()
    }

    /// Clears a database's failure history, and returns it to service unless it is fenced.
    pub(crate) fn clear_failures(&mut self, id: DatabaseId) {
        if self.failures.is_out_of_service(id) && !self.fenced.contains_key(&id) {
            tracing::info!(database = %id, "database is back in service");
            self.readers.forget(id);
        }
        self.failures.by_database.remove(&id);
    }

    /// Schedules the recovery from a failed fsync.
    pub(crate) fn set_unsynced(&mut self, id: DatabaseId) {
        if !self.fenced.contains_key(&id) {
            self.failures.unsynced.insert(id, false);
            self.request_flush(id);
        }
    }

    /// Retries the suspended databases whose backoff has expired, or all of them.
    pub(crate) fn retry_suspended(&mut self, all: bool) {
        let is_suspended = |id: &DatabaseId| self.has_state(*id, RecordState::Suspended);
        let due =
            self.failures.by_database.iter().filter(|(id, history)| is_suspended(id) && (all || history.is_due()));
        for id in due.map(|(id, _)| *id).collect::<Vec<_>>() {
            self.change(id, |record| record.state = RecordState::Idle);
            self.request_flush(id);
        }
    }

    /// Gives up on a failing database that has been replaced or dropped.
    pub(crate) fn discard_if_failing(&mut self, id: DatabaseId) {
        if !self.has_state(id, RecordState::Abandoned) && !self.has_state(id, RecordState::Suspended) {
            return;
        }
        self.failures.unsynced.remove(&id);
        self.failures.by_database.remove(&id);
        self.readers.forget(id);
        let rejection = fenced_rejection("it was replaced or dropped before this replica could apply the write");
        let results: Vec<Applied> = self.change(id, |record| {
            record.state = RecordState::Idle;
            record.reject_all(&rejection).collect()
        });
        results.iter().for_each(|applied| _ = self.awaited.remove(&applied.slot));
        self.results.extend(results);
    }

    /// Stops serving a corrupt database. Its entries are rejected until a repair starts.
    pub(crate) fn fence(&mut self, id: DatabaseId, corruption: Corruption) {
        tracing::error!(database = %id, reason = corruption.reason, "database is corrupt; taking it out of service on this replica");
        self.readers.fence(id, Fence::Corrupt, &corruption.reason);
        if corruption.is_divergence() {
            self.readers.pool.note_divergence();
        }
        self.fenced.entry(id).or_insert(corruption);
        self.failures.unsynced.remove(&id);
        self.clear_failures(id);
        self.change(id, |record| {
            if !matches!(record.state, RecordState::Running { .. } | RecordState::Repairing { .. }) {
                record.state = RecordState::Idle;
            }
        });
    }

    /// Holds back a database's entries until [`Scheduler::end_repair`].
    pub(crate) fn begin_repair(&mut self, id: DatabaseId, after: Slot) {
        self.readers.pool.set_repairing(id, true);
        self.change(id, |record| record.state = RecordState::Repairing { after });
    }

    /// Ends a database's repair, if any. If it is still fenced, the held-back entries are rejected.
    pub(crate) fn end_repair(&mut self, id: DatabaseId) {
        self.readers.pool.set_repairing(id, false);
        self.change(id, |record| {
            if let RecordState::Repairing { .. } = record.state {
                record.state = RecordState::Idle;
                record.is_due = true;
            }
        });
    }

    /// Whether the queues can accept another entry. They may only grow long because of a slow database, which must not
    /// block the others. When they are full, repairs are abandoned.
    pub(crate) fn has_capacity(&mut self) -> bool {
        if self.bytes >= QUEUED_BYTES_MAX {
            // Writes only pile up for a database that other replicas still serve, so a repair can replace them. A replay
            // cannot wait for any of them.
            let bytes_min = if self.options.is_replay { 0 } else { QUEUED_BYTES_MAX / 2 };
            let sizes = self.failures.out_of_service().filter_map(|id| Some((self.record(id)?.bytes, id)));
            let mut large: BTreeSet<_> = sizes.filter(|(bytes, _)| *bytes >= bytes_min).collect();
            while self.bytes >= QUEUED_BYTES_MAX
                && let Some((_, id)) = large.pop_last()
            {
                let cause = self.readers.pool.fenced(id).map(|cause| format!(": {cause}")).unwrap_or_default();
                self.fence(id, format!("too many writes arrived while it was out of service{cause}").into());
            }
            self.fenced.clone().into_keys().for_each(|id| self.end_repair(id));
        }
        self.bytes < CROWDED_BYTES
            || self.bytes < QUEUED_BYTES_MAX && self.uncommitted.values().any(|id| self.records[id].is_long_running())
    }

    /// The queued bytes of databases that are out of service because of this machine. Their writes come through other replicas,
    /// so holding back the writes of this one would not help. [`Scheduler::has_capacity`] bounds them.
    fn locally_failing_bytes(&self) -> usize {
        let failing = self.failures.out_of_service().filter(|id| self.has_local_fault(*id));
        failing.chain(self.fenced.keys().copied()).filter_map(|id| self.record(id)).map(|record| record.bytes).sum()
    }

    /// The slot up to which the records selected by `counts` are committed, capped at `last`.
    pub(crate) fn committed(&self, last: Slot, counts: impl Fn(DatabaseId, &DatabaseRecord) -> bool) -> Slot {
        let first = self.uncommitted.range(..=last).find(|(_, id)| counts(**id, &self.records[id]));
        first.map_or(last, |(first, _)| first.previous())
    }

    /// Like [`Scheduler::committed`], for the records that can commit soon.
    pub(crate) fn committed_soon(&self, last: Slot) -> Slot {
        self.committed(last, |id, record| !record.is_long_running() && (record.is_running() || self.may_start(id)))
    }

    /// The slot up to which every entry after `after` has a result or was deferred, capped at `last`.
    pub(crate) fn applied(&self, after: Slot, last: Slot) -> Slot {
        self.awaited.range(after.next()..).next().map_or(last, |first| first.previous())
    }

    /// The slots of the uncommitted entries up to `last`.
    pub(crate) fn uncommitted_slots(&self, last: Slot) -> BTreeSet<Slot> {
        let records = self.uncommitted.range(..=last).map(|(_, id)| &self.records[id]);
        records.flat_map(|record| record.slots().take_while(|slot| *slot <= last)).collect()
    }

    pub fn load(&self) -> EngineLoad {
        let persistent = || self.failures.by_database.values().filter(|history| history.is_persistent());
        EngineLoad {
            results: self.results.len(),
            has_changes: !self.changed.is_empty(),
            ready: self.ready.len(),
            running: self.running.len(),
            first_running: self.running.iter().filter_map(|(_, job)| Some(job.as_ref()?.1)).min(),
            open: self.open.len() + self.running.len(),
            waiting_for_space: persistent().filter(|history| history.kind == FailureKind::DiskFull).count(),
            suspended: persistent().count(),
            is_changing_catalogue: self.running.iter().any(|(id, _)| *id == DatabaseId::catalogue()),
        }
    }

    /// Publishes commit progress to readers and returns the new results in slot order. Every entry up to `reported`
    /// must have been routed to its record.
    pub(crate) fn publish(&mut self, reported: Slot) -> Vec<Applied> {
        let mut results = std::mem::take(&mut self.results);
        results.sort_unstable_by_key(|applied| applied.slot);
        self.readers.outcomes.add(&results);
        if !self.failures.poisoned.is_empty() {
            self.failures.poisoned.retain(|slot, _| results.binary_search_by_key(slot, |it| it.slot).is_err());
        }
        let overview = Overview {
            reported,
            committed: self.committed(reported, |_, _| true),
            served: self
                .committed(reported, |id, _| !self.fenced.contains_key(&id) && !self.failures.is_out_of_service(id)),
            soon: self.committed_soon(reported),
            queued_bytes: self.bytes - self.locally_failing_bytes(),
        };
        self.readers.progress.publish(overview, |lags| {
            for id in self.changed.drain(..) {
                let record = self.records.get_mut(&id).expect("only this loop removes records");
                record.is_changed = false;
                let is_hidden = mutant!(OpenTransactionNotAwaited) && record.backlog.waiting() == 0
                    || mutant!(DeferredNotAwaited) && record.backlog.executed == 0;
                record.former_name.take().iter().for_each(|name| lags.set(name, id, None));
                record.name.iter().for_each(|name| lags.set(name, id, record.lag().filter(|_| !is_hidden)));
                lags.set_slow_queue(id, record.slow_queue());
                if record.state == RecordState::Idle && record.first().is_none() && record.open_since().is_none() {
                    self.records.remove(&id);
                }
            }
        });
        debug_assert!(
            self.bytes == 0 || !self.uncommitted.is_empty(),
            "queue memory is nonzero although no entries are queued"
        );
        debug_assert!(overview.committed <= self.applied(Slot::ZERO, reported), "a committed entry must have a result");
        results
    }
}

/// A summary of an engine's current workload.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct EngineLoad {
    /// Number of results awaiting [`Engine::publish`](crate::Engine::publish).
    pub results: usize,
    /// Whether there is other progress to publish.
    pub has_changes: bool,
    /// Number of databases waiting for a thread.
    pub ready: usize,
    /// Number of running jobs.
    pub running: usize,
    /// The lowest starting slot among the running jobs.
    pub first_running: Option<Slot>,
    /// Number of databases open for writing.
    pub open: usize,
    /// Number of databases waiting for free disk space.
    pub waiting_for_space: usize,
    /// Number of databases waiting for a retry, for any reason including a full disk.
    pub suspended: usize,
    /// Whether a catalogue job is running.
    pub is_changing_catalogue: bool,
}

/// Moves a database in an index from one key to another.
fn move_key<K: Ord>(index: &mut BTreeMap<K, DatabaseId>, keys: std::ops::Range<Option<K>>, id: DatabaseId) {
    if keys.start != keys.end {
        let removed = keys.start.map(|key| index.remove(&key));
        debug_assert!(removed.is_none_or(|removed| removed == Some(id)), "the index matches the records");
        let other = keys.end.and_then(|key| index.insert(key, id));
        debug_assert_eq!(other, None, "each index key maps to one database");
    }
}
