//! Tracks how far each database is committed. A read that needs a particular state waits until [`CommitProgress::ask`]
//! returns true.

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Condvar, Mutex, MutexGuard, OnceLock, PoisonError};
use std::time::Instant;

use d3b::{Command, DatabaseId, DatabaseName, DatabaseOperation, Operation, Slot, lock};
use d3b_sqlite::time_slice::TimeSlice;
use foldhash::HashMap;

use super::activity::CpuAccount;

/// Approximate memory of all queued entries, in bytes, at which writes to slow databases get backpressure.
pub(crate) const CROWDED_BYTES: usize = if cfg!(test) { 256 << 10 } else { 64 << 20 };

/// Queue size at which all large writes get backpressure. Each could otherwise make one more database slow.
const SMALL_WRITES_ONLY_BYTES: usize = 2 * CROWDED_BYTES;

/// Number of unapplied writes at which a slow database gets backpressure. A write that waits outside the log costs nothing to cancel.
const SLOW_WRITES_MAX: usize = 64;

/// State shared between the engine and its readers. Calls do not block unless documented otherwise.
#[derive(Default)]
pub struct CommitProgress {
    /// Slot of the last queued entry. No database is ahead of it.
    queued: AtomicU64,
    /// A copy of [`Overview::committed`], so that most reads need no lock.
    committed: AtomicU64,
    lags: Mutex<Lags>,
    published: Condvar,
    /// Called when a read requests deferred work.
    on_flush_request: OnceLock<Box<dyn Fn() + Send + Sync>>,
    on_entry: OnceLock<OnEntry>,
}

/// Called with the database and slot of each entry that the engine queues.
type OnEntry = Box<dyn Fn(&DatabaseName, Slot) + Send + Sync>;

/// Which entries up to some slot a read must see.
#[derive(Debug, Clone, Copy)]
pub enum Demand<'a> {
    /// Account and token changes.
    Accounts,
    /// All entries for one database, or for every database if `None`.
    All(Option<&'a DatabaseName>),
    /// Like `All`, except for slow entries that have not been acknowledged.
    Quick(Option<&'a DatabaseName>),
}

/// Commit progress across all databases.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct Overview {
    /// The lags cover the entries up to this slot.
    pub reported: Slot,
    /// Every database is committed up to this slot.
    pub committed: Slot,
    /// Like `committed`, ignoring databases under repair.
    pub served: Slot,
    /// Like `committed`, ignoring all slow databases.
    pub soon: Slot,
    /// Approximate memory used by the queues that backpressure can limit.
    pub queued_bytes: usize,
}

/// The state of a database that has uncommitted entries.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Lag {
    pub committed: Slot,
    /// The last entry with a result, if the next one is slow.
    pub slow_after: Option<Slot>,
    /// Whether it is slow, or is waiting for a thread.
    pub is_held_up: bool,
    /// Whether a read has requested the entries.
    pub is_requested: bool,
}

/// A write that is in the log, and has no result on this replica yet.
#[derive(Debug, Clone)]
pub struct UnappliedWrite {
    pub slot: Slot,
    /// The entry's log time, in milliseconds since the Unix epoch.
    pub time_ms: u64,
    pub command: Arc<Command>,
}

impl UnappliedWrite {
    /// The catalogue commits its changes before their database's job sees them, and a comparison is not executed.
    pub(crate) fn can_be_held(&self) -> bool {
        matches!(&self.command.keyed.operation, Operation::Database(_, it) if !matches!(it, DatabaseOperation::Compare))
    }
}

/// The writes that wait for a database's slow job.
#[derive(Debug, Clone)]
pub struct SlowQueue {
    pub name: DatabaseName,
    /// In slot order.
    pub writes: Vec<UnappliedWrite>,
    /// Shows which of them is running.
    pub slice: Arc<TimeSlice>,
    /// The CPU time of the job. A slow job ends after its current entry.
    pub cpu: CpuAccount,
}

#[derive(Default)]
pub(crate) struct Lags {
    overview: Overview,
    /// After a restart, a replaced database and its successor may both lag.
    by_name: HashMap<DatabaseName, Vec<(DatabaseId, Lag)>>,
    slow: HashMap<DatabaseId, Arc<SlowQueue>>,
    /// How far the catalogue is committed, if it lags.
    catalogue: Option<Slot>,
    /// For each name, the last entry in the catalogue's queue that affects it.
    in_catalogue: HashMap<DatabaseName, Slot>,
    /// The databases that reads have requested since the engine last polled.
    asked: Vec<DatabaseId>,
    /// Reads have requested all databases up to this slot.
    asked_all: Slot,
    /// Number of waiting threads.
    blocked: usize,
}

impl CommitProgress {
    /// Slot of the last queued entry. A read that waits for this slot sees at least as much as any earlier read.
    pub fn queued(&self) -> Slot {
        Slot(self.queued.load(Ordering::Acquire))
    }

    /// The last slot that the engine has published. This replica has not responded for any later entry.
    pub fn reported(&self) -> Slot {
        self.lock().overview.reported
    }

    /// Every database is committed up to this slot.
    pub fn committed_everywhere(&self) -> Slot {
        Slot(self.committed.load(Ordering::Acquire))
    }

    /// A read of `db` that starts now sees every entry up to this slot.
    pub fn committed(&self, db: &DatabaseName) -> Slot {
        self.lock().committed(db)
    }

    /// Whether a read that starts now sees the demanded entries up to `slot`. If not, requests them from the engine.
    /// The caller should retry after each [`Engine::publish`](crate::Engine::publish).
    pub fn ask(&self, demand: Demand<'_>, slot: Slot) -> bool {
        self.committed_everywhere() >= slot || self.ask_locked(&mut self.lock(), demand, slot)
    }

    /// Blocks until a database has committed its entries up to `slot`, under all of its names. Returns false at the deadline, or if
    /// no thread is driving the engine.
    pub(crate) fn wait(&self, id: DatabaseId, slot: Slot, deadline: Instant) -> bool {
        let mut lags = self.lock();
        let mut is_met = false;
        lags.blocked += 1;
        let left = deadline.saturating_duration_since(Instant::now());
        let waited = self.published.wait_timeout_while(lags, left, |lags| {
            let lagging = lags.by_name.iter().find(|(_, lags)| lags.iter().any(|(known, _)| *known == id));
            let name = lagging.map(|(name, _)| name.clone());
            // An entry in the catalogue's queue may still move to the database's.
            let is_routed = lags.committed(&DatabaseName::catalogue()) >= slot;
            is_met = name.is_none_or(|name| self.ask_locked(lags, Demand::All(Some(&name)), slot)) && is_routed;
            !is_met && self.on_flush_request.get().is_some()
        });
        waited.unwrap_or_else(PoisonError::into_inner).0.blocked -= 1;
        is_met
    }

    fn ask_locked(&self, lags: &mut Lags, demand: Demand<'_>, slot: Slot) -> bool {
        let (Demand::All(db) | Demand::Quick(db)) = demand else { return lags.overview.reported >= slot };
        let is_quick = matches!(demand, Demand::Quick(_));
        let before = (lags.asked.len(), lags.asked_all);
        let mut is_met = lags.overview.reported >= slot;
        if let Some(db) = db {
            is_met &= is_quick || lags.committed(db) >= slot;
            for (id, lag) in lags.by_name.get_mut(db).into_iter().flatten().filter(|(_, lag)| lag.committed < slot) {
                is_met &= lag.slow_after.is_some_and(|acknowledged| acknowledged <= lag.committed);
                if !std::mem::replace(&mut lag.is_requested, true) {
                    lags.asked.push(*id);
                }
            }
        } else if is_met {
            is_met = slot <= if is_quick { lags.overview.soon } else { lags.overview.served };
            lags.asked_all = lags.asked_all.max(slot);
        }
        if before != (lags.asked.len(), lags.asked_all) {
            self.on_flush_request.get().inspect(|on_flush_request| on_flush_request());
        }
        is_met
    }

    /// Returns the queues of the databases that have a slow job.
    pub fn slow_queues(&self) -> Vec<(DatabaseId, Arc<SlowQueue>)> {
        self.lock().slow.iter().map(|(id, queue)| (*id, Arc::clone(queue))).collect()
    }

    /// Whether a write about `db` needs backpressure: many are waiting for the slow job of `executor`, which is `db` or the catalogue, or
    /// the queues are long and the write is large or `db` is held up. It should wait before being proposed: full queues stall all databases.
    pub fn is_crowded(&self, db: &DatabaseName, executor: &DatabaseName, is_large: bool) -> bool {
        let lags = self.lock();
        let bytes = lags.overview.queued_bytes;
        let is_held_up = || {
            lags.by_name.get(db).into_iter().flatten().any(|(_, lag)| lag.is_held_up)
                || lags.in_catalogue.contains_key(db)
        };
        let is_full = |queue: &Arc<SlowQueue>| queue.writes.len() >= SLOW_WRITES_MAX && queue.name == *executor;
        lags.slow.values().any(is_full)
            || is_large && bytes >= SMALL_WRITES_ONLY_BYTES
            || bytes >= CROWDED_BYTES && is_held_up()
    }

    /// Sets the callback that runs when a read requests work. The engine's owner should then call
    /// [`Engine::next_job`](crate::Engine::next_job). The callback must not block.
    pub fn set_on_flush_request(&self, on_flush_request: impl Fn() + Send + Sync + 'static) {
        self.on_flush_request.get_or_init(|| Box::new(on_flush_request));
    }

    /// Sets the callback that receives each entry's database and slot before the entry is applied. It must not block.
    pub fn set_on_entry(&self, on_entry: impl Fn(&DatabaseName, Slot) + Send + Sync + 'static) {
        self.on_entry.get_or_init(|| Box::new(on_entry));
    }

    pub(crate) fn note_entry(&self, db: &DatabaseName, slot: Slot) {
        self.on_entry.get().inspect(|on_entry| on_entry(db, slot));
    }

    pub(crate) fn set_queued(&self, slot: Slot) {
        debug_assert!(self.queued() <= slot, "the queued slot must not decrease");
        self.queued.store(slot.0, Ordering::Release);
    }

    /// Records that an entry in the catalogue's queue affects the name `db`.
    pub(crate) fn set_in_catalogue(&self, db: DatabaseName, slot: Slot) {
        self.lock().in_catalogue.insert(db, slot);
    }

    /// The last such entry for a name. The catalogue may have applied it since.
    pub(crate) fn last_in_catalogue(&self, db: &DatabaseName) -> Option<Slot> {
        self.lock().in_catalogue.get(db).copied()
    }

    /// Takes the databases that reads have requested, and the slot up to which all databases were requested.
    pub(crate) fn take_flush_requests(&self) -> (Vec<DatabaseId>, Slot) {
        let mut lags = self.lock();
        (std::mem::take(&mut lags.asked), lags.asked_all)
    }

    pub(crate) fn publish(&self, overview: Overview, update: impl FnOnce(&mut Lags)) {
        let mut lags = self.lock();
        debug_assert!(lags.overview.committed <= overview.committed, "the committed slot must not decrease");
        debug_assert!(lags.overview.reported <= overview.reported, "the reported slot must not decrease");
        debug_assert!(
            [overview.served, overview.soon].iter().all(|slot| (overview.committed..=overview.reported).contains(slot)),
            "ignoring databases can only raise the committed slot, and never past the reported one"
        );
        update(&mut lags);
        lags.overview = overview;
        self.committed.store(overview.committed.0, Ordering::Release);
        if lags.blocked > 0 {
            self.published.notify_all();
        }
    }

    fn lock(&self) -> MutexGuard<'_, Lags> {
        lock(&self.lags)
    }
}

impl Lags {
    /// Sets a database's lag, or clears it if all its entries are committed.
    pub fn set(&mut self, db: &DatabaseName, id: DatabaseId, mut lag: Option<Lag>) {
        if db.is_catalogue() {
            self.catalogue = lag.map(|lag| lag.committed);
            self.in_catalogue.retain(|_, last| self.catalogue.is_some_and(|committed| committed < *last));
        }
        let Some(lags) = self.by_name.get_mut(db) else {
            return self.by_name.extend(lag.map(|lag| (db.clone(), vec![(id, lag)])));
        };
        let before = lags.iter().position(|(known, _)| *known == id).map(|at| lags.swap_remove(at).1);
        if let (Some(lag), Some(before)) = (&mut lag, before) {
            // A request stays pending until the next commit.
            lag.is_requested = before.is_requested && before.committed == lag.committed;
        }
        lags.extend(lag.map(|lag| (id, lag)));
        if lags.is_empty() {
            self.by_name.remove(db);
        }
    }

    pub fn set_slow_queue(&mut self, id: DatabaseId, queue: Option<SlowQueue>) {
        match queue {
            Some(queue) => self.slow.insert(id, Arc::new(queue)),
            None => self.slow.remove(&id),
        };
    }

    fn committed(&self, db: &DatabaseName) -> Slot {
        let own = self.by_name.get(db).into_iter().flatten().map(|(_, lag)| lag.committed);
        own.chain(self.catalogue.filter(|_| self.in_catalogue.contains_key(db))).fold(self.overview.reported, Slot::min)
    }
}
