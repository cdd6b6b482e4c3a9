//! The scheduler decides which database is worked on next. It starts no thread, and touches no database.
//!
//! Each database in use has one [`DatabaseRecord`]: its queue, its connection, its state, and how far it is committed. A [`Job`]
//! takes the queue and the connection out of the record, runs on any thread, and brings back what is left. Jobs of different
//! databases do not affect each other, so they can run in any order, and for any time.
//!
//! The log is durable, so work can be put off in two ways:
//!
//! * An entry is *deferred* if no client of this replica waits for it. It stays in the queue, and the database may stay closed.
//! * A transaction *stays open* after its entries are answered, and the next entries join it. A commit costs more than a small write.
//!
//! A read ends both for its database ([`Scheduler::hurry`]), and a checkpoint for all ([`Scheduler::ask_for_all`]).

pub(crate) mod failure;
mod handover;
pub(crate) mod job;
pub(crate) mod record;
pub(crate) mod replay;
pub(crate) mod router;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use d3b::entry::Applied;
use d3b::shares::may_take;
use d3b::{BlobReference, Client, DatabaseId, DatabaseName, Slot};
use foldhash::HashMap;

use crate::Options;
use crate::database::files::fenced_rejection;
use crate::error::{ApplyError, DatabaseError, FailureKind, Fatal};
use crate::planted::{self, Planted};
use crate::reader::Readers;
use crate::reader::progress::Overview;
use failure::{Failures, Promise};
use job::{Ending, Job, JobFailure};
use record::{DatabaseRecord, QueuedEntry, RecordState};

/// About how much memory the entries of all records may take, in bytes. Then the engine takes no more entries.
const QUEUED_BYTES_MAX: usize = if cfg!(test) { 1 << 20 } else { 256 << 20 };

/// From this many bytes on, clients hold back writes to slow databases. The queues have room for the writes that are under way.
const CROWDED_BYTES: usize = QUEUED_BYTES_MAX / 4;

/// From this many bytes on, no entry is deferred.
const DEFERRED_BYTES_MAX: usize = QUEUED_BYTES_MAX / 8;

/// From this many bytes on, no transaction stays open. That saves less for each byte.
const OPEN_BYTES_MAX: usize = QUEUED_BYTES_MAX / 24;

/// The most deferred entries of one database. The next read or write of the database waits for them.
const DEFERRED_MAX: usize = 16;

/// An entry with a smaller budget is not deferred, in bytes. The leader has counted on the room that the disks have now.
const DEFERRED_BUDGET_MIN: u64 = 256 << 20;

/// When no more databases may be open, most jobs close the one that they have opened (bimodal insertion). That is much cheaper than to
/// close one whose memory has left the processor's caches. One job in this many keeps it open, so a busy database soon stays.
const ADMITTED_ONE_IN: u64 = 16;

/// For how long no work on a database is put off after a read has waited for it, in milliseconds of log time.
const EAGER_AFTER_READ_MS: u64 = 1_000;

/// The same after a slow job. More slow jobs are likely to follow, and no read should wait for several of them.
const EAGER_AFTER_SLOW_MS: u64 = 10_000;

/// The records of all databases in use, and indexes over them.
pub(crate) struct Scheduler {
    options: Options,
    directory: Arc<Path>,
    readers: Readers,
    /// The databases that are open, have entries, or are under repair.
    records: HashMap<DatabaseId, DatabaseRecord>,
    /// The databases that this replica does not serve, with the damage of their files.
    pub fenced: BTreeMap<DatabaseId, String>,
    pub failures: Failures,
    /// The records that are [`RecordState::WithoutFile`], each with the entry that needs the file.
    pub without_file: BTreeMap<DatabaseId, (Slot, BlobReference)>,
    /// The records that are [`RecordState::Ready`], the oldest first.
    ready: VecDeque<DatabaseId>,
    /// The jobs that are out, each with the client and the slot of the first entry that it executes.
    running: Vec<(DatabaseId, Option<(Client, Slot)>)>,
    /// The records with entries, by [`DatabaseRecord::first`].
    uncommitted: BTreeMap<Slot, DatabaseId>,
    /// The records that have an open connection and no job, by [`DatabaseRecord::used`].
    open: BTreeMap<u64, DatabaseId>,
    /// The records that have changed since the last [`Scheduler::publish`].
    changed: Vec<DatabaseId>,
    /// The entries without a result that were not deferred.
    awaited: BTreeSet<Slot>,
    /// The results since the last [`Scheduler::publish`].
    pub results: Vec<Applied>,
    /// About how much memory the entries of all records take, in bytes.
    bytes: usize,
    /// Every database is to commit its entries up to this slot.
    asked: Slot,
    /// The log time of the newest entry, in milliseconds.
    now_ms: u64,
    /// How many jobs have ended.
    jobs: u64,
    /// The values of `jobs` at the last two calls of [`Scheduler::close_unused`].
    unused: std::ops::Range<u64>,
}

impl Scheduler {
    pub fn new(directory: &Path, options: Options, readers: Readers) -> Scheduler {
        Scheduler {
            options,
            directory: directory.into(),
            readers,
            records: HashMap::default(),
            fenced: BTreeMap::new(),
            failures: Failures::default(),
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
            now_ms: 0,
            jobs: 0,
            unused: 0..0,
        }
    }

    pub fn record(&self, id: DatabaseId) -> Option<&DatabaseRecord> {
        self.records.get(&id)
    }

    /// Changes a record, and brings the indexes up to date. Every change of a record goes through here.
    pub fn change<T>(&mut self, id: DatabaseId, change: impl FnOnce(&mut DatabaseRecord) -> T) -> T {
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
            && let Some(problem) = self.fenced.get(&id)
        {
            for applied in record.reject_all(&fenced_rejection(problem)) {
                self.awaited.remove(&applied.slot);
                self.results.push(applied);
            }
        }
        if record.state == RecordState::Idle
            && std::mem::take(&mut record.is_due)
            && (record.first().is_some() || self.failures.unsynced.contains_key(&id))
        {
            record.state = RecordState::Ready;
            self.ready.push_back(id);
        }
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

    /// Appends an entry to the queue of a database.
    pub fn push(&mut self, id: DatabaseId, entry: Box<QueuedEntry>) {
        self.now_ms = self.now_ms.max(entry.time_ms);
        let slot = entry.slot;
        let now_ms = self.now_ms;
        let is_catalogue = id == DatabaseId::catalogue();
        let is_of_other = self.options.defers_on.is_some_and(|here| entry.command.origin.replica != here);
        let has_room = entry.budget.is_none_or(|budget| budget.bytes >= DEFERRED_BUDGET_MIN);
        let may_wait = is_of_other && !is_catalogue && entry.is_plain && has_room;
        let may_wait = may_wait && self.bytes < DEFERRED_BYTES_MAX && !self.awaited.contains(&slot);
        let is_due = self.change(id, |record| {
            let name = || match &entry.task {
                Some(task) => task.name.clone(),
                None if is_catalogue => DatabaseName::catalogue(),
                None => entry.operation().database(),
            };
            record.name.get_or_insert_with(name);
            let is_due = !may_wait || record.is_eager(now_ms) || record.backlog.waiting() >= DEFERRED_MAX;
            // The engine decides when the catalogue can go on.
            record.is_due |= is_due && !is_catalogue;
            record.push(entry);
            is_due
        });
        // The entry has a result already if its database is not served.
        if is_due && self.results.last().is_none_or(|last| last.slot != slot) {
            self.awaited.insert(slot);
        }
    }

    /// Schedules a job that commits the entries of a database. No work on it is put off for [`EAGER_AFTER_READ_MS`].
    pub fn hurry(&mut self, id: DatabaseId) {
        let until_ms = self.now_ms + EAGER_AFTER_READ_MS;
        self.change(id, |record| {
            record.eager_until_ms = record.eager_until_ms.max(until_ms);
            (record.is_due, record.must_commit) = (id != DatabaseId::catalogue(), record.first().is_some());
        });
    }

    /// Schedules jobs that commit the entries of all databases up to a slot.
    pub fn ask_for_all(&mut self, upto: Slot) {
        self.asked = self.asked.max(upto);
    }

    /// Schedules jobs that close the databases that had no job since the last call.
    pub fn close_unused(&mut self) {
        self.unused = self.unused.end..self.jobs;
    }

    /// The next job on a database other than the catalogue.
    pub fn next_job(&mut self) -> Option<Job> {
        let idlest = || self.open.iter().find(|(_, id)| self.may_start(**id));
        if self.open.len() > self.options.connections_max
            && let Some((_, id)) = idlest()
        {
            return Some(self.start(*id, Ending::Close));
        }
        let ready = || {
            let id = self.ready.iter().find(|id| self.may_start(**id))?;
            Some((*id, Ending::StayOpen { entries_max: self.options.open_entries_max }))
        };
        let upkeep = || match self.uncommitted.range(..=self.asked).find(|(_, id)| self.may_start(**id)) {
            Some((_, id)) => Some((*id, Ending::Commit)),
            None => idlest().filter(|(used, _)| **used <= self.unused.start).map(|(_, id)| (*id, Ending::Close)),
        };
        // The two kinds take turns, so that neither starves.
        let (id, ending) = if self.jobs.is_multiple_of(2) { ready().or_else(upkeep) } else { upkeep().or_else(ready) }?;
        Some(self.start(id, ending))
    }

    pub fn has_state(&self, id: DatabaseId, state: RecordState) -> bool {
        self.record(id).is_some_and(|record| record.state == state)
    }

    /// Whether a record can have a job now. Clients share the jobs, see [`d3b::shares`].
    fn may_start(&self, id: DatabaseId) -> bool {
        let record = &self.records[&id];
        let has_share = |entry: &QueuedEntry| {
            let client = entry.client();
            let held = self.running.iter().filter(|(_, job)| job.as_ref().is_some_and(|job| job.0 == client)).count();
            may_take(held as u64, 1, self.options.jobs_max.saturating_sub(self.running.len()) as u64)
        };
        matches!(record.state, RecordState::Idle | RecordState::Ready)
            && id != DatabaseId::catalogue()
            && self.running.len() < self.options.jobs_max
            && (self.running.is_empty() || record.backlog.next().is_none_or(has_share))
    }

    /// Makes a job of a record.
    pub fn start(&mut self, id: DatabaseId, mut ending: Ending) -> Job {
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
        self.running.push((id, record.backlog.next().map(|entry| (entry.client(), entry.slot))));
        let is_slow = Arc::clone(&record.is_slow);
        let slice = Arc::clone(&record.slice);
        let backlog = self.change(id, DatabaseRecord::lend);
        let mut job = Job::new(id, Arc::clone(&self.directory), self.readers.clone(), backlog, ending, is_slow, slice);
        self.failures.prepare(&mut job);
        job
    }

    /// Makes the jobs that are out end soon and roll back.
    pub fn interrupt(&self) {
        self.running.iter().for_each(|(id, _)| self.records[id].slice.end());
    }

    /// Takes back what a job has done.
    ///
    /// # Errors
    /// The catalogue has failed.
    pub fn end(&mut self, mut job: Job) -> Result<(), Fatal> {
        let id = job.id;
        if job.committed_bytes > 0 {
            self.readers.describe().set_changed(id);
        }
        let is_catalogue = id == DatabaseId::catalogue();
        let is_voided = |applied: &Applied| self.failures.voided.contains(&applied.slot);
        if let Some(applied) = job.results.iter().find(|it| is_voided(it) && matches!(it.outcome, Some(Ok(_)))) {
            let error =
                DatabaseError::Corrupt(format!("it applied slot {}, which the cluster has voided", applied.slot));
            job.failure = Some(JobFailure { error: error.into(), entry: None });
        }
        if job.has_failed_sync && !is_catalogue {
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
                let state = if job.has_keys { RecordState::Waiting } else { RecordState::Idle };
                job.missing_file.map_or(state, RecordState::WithoutFile)
            }
        };
        let needs_job = job.backlog.waiting() > 0 || self.failures.unsynced.contains_key(&id);
        self.running.retain(|(running, _)| *running != id);
        self.jobs += 1;
        let used = self.jobs;
        let now_ms = self.now_ms;
        let answered = job.results.last().map(|last| last.slot);
        for mut applied in job.results {
            // The corruption may have been found while the job ran. The result of a file task is that of the catalogue.
            if let Some(problem) = self.fenced.get(&id).filter(|_| applied.database == Some(id)) {
                applied.outcome = Some(Err(fenced_rejection(problem)));
                applied.fingerprint = None;
            }
            self.awaited.remove(&applied.slot);
            self.results.push(applied);
        }
        self.change(id, |record| {
            record.is_due |= needs_job && !is_catalogue;
            // A database stays slow until a job has come to the end of its queue.
            if record.is_slow.fetch_and(job.backlog.waiting() > 0, Ordering::Relaxed) {
                record.eager_until_ms = now_ms + EAGER_AFTER_SLOW_MS;
            }
            record.take_back(job.backlog);
            record.bytes -= job.committed_bytes;
            record.state = state;
            record.used = used;
            record.applied = answered.unwrap_or(record.applied);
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
            self.fence(id, failure.error.to_string());
            return Ok(RecordState::Idle);
        }
        let was_out_of_service = self.failures.is_out_of_service(id);
        if job.backlog.entries.is_empty() && !self.failures.unsynced.contains_key(&id) {
            tracing::warn!(database = %id, error = %failure.error, "database closed after an error; its writes are committed");
            self.clear_failures(id);
            return Ok(RecordState::Idle);
        }
        let history = self.failures.record(id, &failure, job.path());
        let problem = match history.culprit() {
            Some(slot) => format!("slot {slot} cannot be applied: {}", history.problem),
            None => history.problem.clone(),
        };
        if !history.is_persistent() {
            tracing::warn!(database = %id, problem, "applying entries failed; retrying");
            return Ok(RecordState::Idle);
        }
        let poison = history.culprit().filter(|_| kind == FailureKind::Unexpected);
        // An entry has an effect if its client may have received the outcome.
        let is_unacknowledged = |slot: &Slot| {
            *slot > self.failures.possibly_applied
                && job.backlog.entries.iter().any(|entry| entry.slot == *slot && entry.effect.is_none())
        };
        if let Some(slot) = poison.filter(is_unacknowledged) {
            self.failures.poisoned.entry(slot).or_insert(Promise { database: id, is_durable: false });
        }
        match (was_out_of_service, self.failures.is_out_of_service(id)) {
            (false, true) => {
                tracing::error!(database = %id, problem, "database taken out of service on this replica; see d3b-recovery(7)");
                self.readers.fence(id, &problem);
                // The file is intact, only behind.
                self.readers.serve_remains(id);
            }
            (true, false) => self.readers.forget(id),
            (false, false) | (true, true) => tracing::debug!(database = %id, problem, "retry failed"),
        }
        Ok(RecordState::Suspended)
    }

    /// Forgets the failures of a database, and returns it to service unless it is fenced.
    pub fn clear_failures(&mut self, id: DatabaseId) {
        if self.failures.is_out_of_service(id) && !self.fenced.contains_key(&id) {
            tracing::info!(database = %id, "database is back in service");
            self.readers.forget(id);
        }
        self.failures.by_database.remove(&id);
    }

    /// Schedules the recovery from a failed fsync.
    pub fn set_unsynced(&mut self, id: DatabaseId) {
        if !self.fenced.contains_key(&id) {
            self.failures.unsynced.insert(id, false);
            self.hurry(id);
        }
    }

    /// Retries the suspended databases whose backoff has ended, or all of them.
    pub fn retry_suspended(&mut self, all: bool) {
        let is_suspended = |id: &DatabaseId| self.has_state(*id, RecordState::Suspended);
        let due =
            self.failures.by_database.iter().filter(|(id, history)| is_suspended(id) && (all || history.is_due()));
        for id in due.map(|(id, _)| *id).collect::<Vec<_>>() {
            self.change(id, |record| record.state = RecordState::Idle);
            self.hurry(id);
        }
    }

    /// Gives up on a failing database that has been replaced or dropped.
    pub fn discard_if_failing(&mut self, id: DatabaseId) {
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

    /// Stops serving a damaged database. Its entries are rejected until a repair begins.
    pub fn fence(&mut self, id: DatabaseId, problem: String) {
        tracing::error!(database = %id, problem, "a database is damaged and is not served by this replica any more");
        self.readers.fence(id, &problem);
        self.fenced.entry(id).or_insert(problem);
        self.failures.unsynced.remove(&id);
        self.clear_failures(id);
        self.change(id, |record| {
            if !matches!(record.state, RecordState::Running { .. } | RecordState::Repairing { .. }) {
                record.state = RecordState::Idle;
            }
        });
    }

    /// Ends the repair of a database, if there is one. If the database is still fenced, the entries that have waited are rejected.
    pub fn end_repair(&mut self, id: DatabaseId) {
        self.change(id, |record| {
            if let RecordState::Repairing { .. } = record.state {
                record.state = RecordState::Idle;
                record.is_due = true;
            }
        });
    }

    /// Whether the queues have room for another entry. They only grow long for a slow database, for which the others must not
    /// wait. If they are full, repairs are given up.
    pub fn has_room(&mut self) -> bool {
        if self.bytes >= QUEUED_BYTES_MAX {
            // Writes only pile up for a database that other replicas still serve, so a repair can replace them.
            let is_large = |id: &DatabaseId| self.record(*id).is_some_and(|it| it.bytes >= QUEUED_BYTES_MAX / 2);
            for id in self.failures.out_of_service().filter(is_large).collect::<Vec<_>>() {
                self.fence(id, "too many writes arrived while it was out of service".to_owned());
            }
            self.fenced.clone().into_keys().for_each(|id| self.end_repair(id));
        }
        let is_slow = |id| self.record(id).is_some_and(DatabaseRecord::takes_long);
        let busy =
            self.running.iter().map(|(id, _)| id).chain(self.failures.by_database.keys()).chain(self.fenced.keys());
        let busy = busy.chain(self.without_file.keys());
        self.bytes < CROWDED_BYTES
            || self.bytes < QUEUED_BYTES_MAX && busy.copied().chain([DatabaseId::catalogue()]).any(is_slow)
    }

    /// The slot up to which the records that count have committed their entries; `last` at most.
    pub fn committed(&self, last: Slot, counts: impl Fn(DatabaseId, &DatabaseRecord) -> bool) -> Slot {
        let first = self.uncommitted.range(..=last).find(|(_, id)| counts(**id, &self.records[id]));
        first.map_or(last, |(first, _)| first.previous())
    }

    /// The same for all records that can commit soon.
    pub fn committed_soon(&self, last: Slot) -> Slot {
        self.committed(last, |id, record| !record.takes_long() && (record.is_running() || self.may_start(id)))
    }

    /// The slot up to which every entry has a result or was deferred; `last` at most.
    pub fn applied(&self, last: Slot) -> Slot {
        self.awaited.first().map_or(last, |first| first.previous())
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
            without_room: persistent().filter(|history| history.kind == FailureKind::DiskFull).count(),
            suspended: persistent().count(),
            is_changing_catalogue: self.running.iter().any(|(id, _)| *id == DatabaseId::catalogue()),
        }
    }

    /// Tells readers how far the databases are, and returns the new results in the order of slots. The records know of every
    /// entry up to `reported` that concerns them.
    pub fn publish(&mut self, reported: Slot) -> Vec<Applied> {
        let mut results = std::mem::take(&mut self.results);
        results.sort_unstable_by_key(|applied| applied.slot);
        self.readers.add_outcomes(&results);
        if !self.failures.poisoned.is_empty() {
            self.failures.poisoned.retain(|slot, _| results.binary_search_by_key(slot, |it| it.slot).is_err());
        }
        let overview = Overview {
            reported,
            committed: self.committed(reported, |_, _| true),
            served: self
                .committed(reported, |id, _| !self.fenced.contains_key(&id) && !self.failures.is_out_of_service(id)),
            soon: self.committed_soon(reported),
            is_crowded: self.bytes >= CROWDED_BYTES,
        };
        self.readers.progress().publish(overview, |lags| {
            for id in self.changed.drain(..) {
                let record = self.records.get_mut(&id).expect("only this loop removes records");
                record.is_changed = false;
                let is_hidden = planted::breaks(Planted::OpenTransactionNotAwaited) && record.backlog.waiting() == 0
                    || planted::breaks(Planted::DeferredNotAwaited) && record.backlog.executed == 0;
                record.name.iter().for_each(|name| lags.set(name, id, record.lag().filter(|_| !is_hidden)));
                if record.state == RecordState::Idle && record.first().is_none() && record.open_since().is_none() {
                    self.records.remove(&id);
                }
            }
        });
        debug_assert!(self.bytes == 0 || !self.uncommitted.is_empty(), "only entries take memory");
        debug_assert!(overview.committed <= self.applied(reported), "a committed entry has a result");
        results
    }
}

/// What an engine is busy with.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct EngineLoad {
    /// How many results wait for [`Engine::publish`](crate::Engine::publish).
    pub results: usize,
    /// Whether that call has other news for readers.
    pub has_changes: bool,
    /// How many databases wait for a thread.
    pub ready: usize,
    /// How many jobs are out.
    pub running: usize,
    /// The first entry that one of them executes.
    pub first_running: Option<Slot>,
    /// How many databases are open for writing.
    pub open: usize,
    /// How many databases wait for room on the disk.
    pub without_room: usize,
    /// How many databases wait for a retry, for that or any other reason.
    pub suspended: usize,
    /// Whether a job writes to the catalogue.
    pub is_changing_catalogue: bool,
}

/// Moves a database in an index from one key to another.
fn move_key<K: Ord>(index: &mut BTreeMap<K, DatabaseId>, keys: std::ops::Range<Option<K>>, id: DatabaseId) {
    if keys.start != keys.end {
        keys.start.and_then(|key| index.remove(&key));
        let other = keys.end.and_then(|key| index.insert(key, id));
        debug_assert_eq!(other, None, "a key belongs to one database");
    }
}
