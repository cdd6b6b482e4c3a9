//! Failure handling for database jobs.
//!
//! A failed job rolls back and closes its database, and its entries stay queued. A failure is never the outcome of an entry:
//!
//! 1. The job is retried at once, with a commit after every entry, so that a failure can be attributed to a single entry.
//! 2. If it keeps failing, the database is taken out of service on this replica and retried with exponential backoff. The driver
//!    may repair it from a peer in the meantime.
//! 3. An entry that repeatedly fails with an unexpected error or a panic is a *poison entry*. If this replica has never applied
//!    it, it durably promises not to try again, which allows the cluster to void the entry.
//!
//! A job that hangs cannot be retried, so it goes straight to the last step. Its database stays out of service until the job
//! returns or the process restarts.

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::time::{Duration, Instant};

use d3b::entry::FailedEntry;
use d3b::{DatabaseId, Slot};
use d3b_sqlite::disk_space::SpaceBackoff;

use super::job::{Job, JobFailure};
use super::record::void_rejection;
use crate::error::{FailureKind, IMMEDIATE_RETRIES};

/// How long after a promise its void is expected. None comes if another member is down, or has applied the entry.
pub(crate) const VOID_TIMEOUT: Duration = Duration::from_secs(5);

/// The consecutive failures of one database.
#[derive(Debug)]
pub(crate) struct FailureHistory {
    pub kind: FailureKind,
    pub attempts: u32,
    /// The entry that the last failure was attributed to.
    entry: Option<Slot>,
    /// Whether the previous failure had the same entry and kind.
    is_repeated: bool,
    /// `None` while the database is retried without backoff.
    backoff: Option<SpaceBackoff>,
}

impl FailureHistory {
    pub fn is_persistent(&self) -> bool {
        self.backoff.is_some()
    }

    pub fn is_due(&self) -> bool {
        self.backoff.as_ref().is_none_or(SpaceBackoff::is_due)
    }

    /// A database that is only out of disk space stays in service: its requests wait, or fail with `disk-full`.
    pub fn is_out_of_service(&self) -> bool {
        self.is_persistent() && self.kind != FailureKind::DiskFull
    }

    /// The entry that keeps the database out of service.
    pub fn culprit(&self) -> Option<Slot> {
        self.entry.filter(|_| self.is_repeated && self.is_out_of_service())
    }
}

/// This replica's promise that it has never applied an entry and will not retry it.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Promise {
    pub database: DatabaseId,
    /// Only a durable promise may be reported to peers.
    pub is_durable: bool,
    /// When this process made or loaded it.
    pub since: Instant,
}

impl Promise {
    pub fn new(database: DatabaseId) -> Promise {
        Promise { database, is_durable: false, since: Instant::now() }
    }

    pub(super) fn is_recent(&self) -> bool {
        self.since.elapsed() < VOID_TIMEOUT
    }
}

/// The failure state of all databases.
#[derive(Debug, Default)]
pub struct Failures {
    pub(crate) by_database: BTreeMap<DatabaseId, FailureHistory>,
    /// Databases with a failed fsync. Their WAL may have holes on disk, so the durable mark cannot advance until a job has
    /// checkpointed and truncated it. The value says whether such a job has started since the failure.
    pub(crate) unsynced: BTreeMap<DatabaseId, bool>,
    pub(crate) poisoned: BTreeMap<Slot, Promise>,
    /// Entries that the cluster voided after they were queued.
    pub(crate) voided: BTreeSet<Slot>,
    /// Voided entries that were parked when the engine opened, and have not been queued since.
    pub(crate) parked_voids: BTreeSet<Slot>,
    /// An earlier process may have applied and acknowledged the entries up to this slot.
    pub possibly_applied: Slot,
    /// The entries after `possibly_applied` that an earlier process has acknowledged, in slot order. Databases do not wait for each other.
    pub acknowledged: Vec<Slot>,
}

impl Failures {
    /// Whether a client may have received the result of an entry from an earlier process. If so, it must not be promised.
    pub(super) fn may_have_applied(&self, slot: Slot) -> bool {
        slot <= self.possibly_applied || self.acknowledged.binary_search(&slot).is_ok()
    }

    pub(super) fn last_possibly_applied(&self) -> Slot {
        self.acknowledged.last().copied().unwrap_or(self.possibly_applied)
    }

    /// Records a failure of the database stored at `path`.
    pub(super) fn record(&mut self, id: DatabaseId, failure: &JobFailure, path: PathBuf) -> &FailureHistory {
        let kind = failure.error.kind();
        let last = self.by_database.remove(&id);
        let attempts = last.as_ref().map_or(1, |last| last.attempts.saturating_add(1));
        let is_repeated = last.as_ref().is_some_and(|last| last.entry == failure.entry && last.kind == kind);
        let is_persistent = !kind.is_retried_at_once(attempts);
        let backoff = is_persistent.then(|| SpaceBackoff::after(last.and_then(|last| last.backoff), path));
        let history = FailureHistory { kind, attempts, entry: failure.entry, is_repeated, backoff };
        self.by_database.entry(id).or_insert(history)
    }

    /// Records that the database stored at `path` cannot continue, although no job has failed.
    pub(super) fn record_stop(&mut self, id: DatabaseId, entry: Option<Slot>, path: PathBuf) {
        let backoff = Some(SpaceBackoff::after(None, path));
        let history = FailureHistory {
            kind: FailureKind::Unexpected,
            attempts: IMMEDIATE_RETRIES,
            entry,
            is_repeated: true,
            backoff,
        };
        self.by_database.insert(id, history);
    }

    /// Passes a database's failure state to its new job.
    pub(crate) fn prepare(&mut self, job: &mut Job) {
        let history = self.by_database.get(&job.id);
        job.failures = history.map_or(0, |history| history.attempts);
        // The catalogue executes a voided change, in case it was the file task that failed. If the change itself keeps failing,
        // no replica has committed it.
        if let Some(FailureHistory { kind: FailureKind::Unexpected, is_repeated: true, entry: Some(slot), .. }) =
            history
            && job.id == DatabaseId::catalogue()
            && let Some(first) = job.backlog.entries.front_mut()
            && first.slot == *slot
            && first.is_voided_by_task()
            && (first.voided || self.voided.contains(slot))
        {
            first.rollback = Some(Box::new(void_rejection()));
        }
        if let Some(is_flushing) = self.unsynced.get_mut(&job.id) {
            *is_flushing = true;
            job.must_flush = true;
        }
        if self.poisoned.is_empty() && self.voided.is_empty() {
            return;
        }
        let mut follows_void = false;
        for entry in &mut job.backlog.entries {
            entry.is_poisoned = self.poisoned.contains_key(&entry.slot);
            if !entry.voided && self.voided.contains(&entry.slot) {
                entry.voided = true;
                follows_void = true;
            }
            // An operator may void an acknowledged entry, which changes the effects of all later ones.
            entry.effect.take_if(|_| follows_void);
        }
    }

    /// The databases that are out of service until a retry or a repair succeeds.
    pub(crate) fn out_of_service(&self) -> impl Iterator<Item = DatabaseId> {
        let failing = self.by_database.iter().filter(|(_, history)| history.is_out_of_service());
        failing.map(|(id, _)| *id).filter(|id| *id != DatabaseId::catalogue())
    }

    pub(crate) fn is_out_of_service(&self, id: DatabaseId) -> bool {
        id != DatabaseId::catalogue() && self.by_database.get(&id).is_some_and(FailureHistory::is_out_of_service)
    }

    /// The entries that this replica cannot apply, in slot order.
    pub fn entries(&self) -> Vec<FailedEntry> {
        let mut entries = BTreeMap::new();
        for (&database, history) in &self.by_database {
            entries.extend(history.culprit().map(|slot| (slot, FailedEntry { database, slot, is_promised: false })));
        }
        for (&slot, promise) in &self.poisoned {
            entries.insert(slot, FailedEntry { database: promise.database, slot, is_promised: promise.is_durable });
        }
        entries.into_values().filter(|entry| !self.voided.contains(&entry.slot)).collect()
    }
}
