//! A lane: one database, the entries that wait for it, and its open transaction. Any thread can run it.
//!
//! Operations on different databases do not affect each other, so lanes can run in parallel and in any order. The
//! engine handles what they share (the catalogue, fenced and dirty databases, results) after they have ended.
//!
//! A lane ends with a commit, or holds its transaction: to commit costs more than to apply a small write. So the results of
//! entries are returned before their transaction is committed, and the next entries join it. The entries are in the log, and
//! after a crash they are applied again. A read waits until the engine has committed, see [`Readers`](crate::Readers).
//!
//! The other lanes wait for the slowest one. So a lane that takes long is preempted, and goes on in the
//! [background](super::background).

use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use d3b::{DatabaseId, Slot};
use d3b_sqlite::room::RoomWatch;
use d3b_sqlite::time_slice::TimeSlice;

use super::ANSWER_BYTES_MAX;
use super::error::ApplyError;
use super::sequence::{Executor, Sequence};
use crate::database::Database;
use crate::database::apply::{self, Execution};
use crate::databases::fenced_rejection;
use crate::entry::Entry;
use crate::error::DatabaseError;
use crate::planted::{self, Planted};

/// The cost of opening a database, in operations.
const OPEN_COST: usize = 16;

/// The cost of a commit, in operations.
const COMMIT_COST: usize = 4;

/// An operation that takes longer is preempted. What it did is lost and must be repeated.
const OPERATION_TIME_MAX: Duration = Duration::from_millis(5);

/// After this time a lane begins no further operation, and is preempted.
const LANE_TIME_MAX: Duration = Duration::from_millis(50);

/// A transaction is not held if it took longer than this. It may have to be repeated while other databases wait. Tests do not
/// depend on it.
const HELD_TIME_MAX: Duration = Duration::from_millis(if cfg!(test) { 60_000 } else { 5 });

/// How many bytes the entries of a held transaction have at most, and their answers.
const HELD_BYTES_MAX: usize = 16 << 10;

pub(super) struct Lane {
    database: LaneDatabase,
    pub sequence: Sequence,
    /// About how much memory the answers of all lanes take in the current call of the engine, in bytes.
    answer_bytes: Arc<AtomicUsize>,
    /// Whether it can be preempted.
    preemptible: bool,
    /// A database that it closes first, to make room.
    closes: Option<Database>,
    /// How long the work on its open transaction has taken so far.
    took: Duration,
    /// The most entries in a transaction that it may hold; 0 if it must commit.
    pub held_entries: usize,
    /// Whether it has made the indexes anew because of damage.
    has_reindexed: bool,
    /// Why it has stopped before its end, and at which entry.
    pub stopped: Option<(Slot, StopReason)>,
}

pub(super) enum StopReason {
    /// The database is damaged. All entries that were not committed are rejected.
    Damaged(String),
    /// The replica must stop.
    Failed(ApplyError),
    /// The time is up. All entries that were not committed wait again.
    Preempted,
    /// The disk has no room for the entry. All entries that were not committed wait again.
    Full(ApplyError),
}

/// A database that is opened when it is first used.
struct LaneDatabase {
    id: DatabaseId,
    path: PathBuf,
    open: Option<Database>,
    slice: Arc<TimeSlice>,
}

impl Executor for LaneDatabase {
    fn database(&mut self) -> Result<&mut Database, ApplyError> {
        let database = match self.open.take() {
            Some(database) => database,
            None => {
                let database = Database::open(&self.path, self.id)?;
                database.guard.set_slice(&self.slice);
                database
            }
        };
        Ok(self.open.insert(database))
    }

    fn execute(&mut self, entry: Entry<'_>) -> Result<Execution, ApplyError> {
        Ok(apply::execute(self.database()?, entry)?)
    }
}

impl Lane {
    pub fn new(id: DatabaseId, path: PathBuf, answer_bytes: &Arc<AtomicUsize>) -> Lane {
        Lane {
            database: LaneDatabase { id, path, open: None, slice: Arc::default() },
            sequence: Sequence::default(),
            answer_bytes: Arc::clone(answer_bytes),
            preemptible: false,
            closes: None,
            took: Duration::ZERO,
            held_entries: 0,
            has_reindexed: false,
            stopped: None,
        }
    }

    pub fn id(&self) -> DatabaseId {
        self.database.id
    }

    /// Prepares the lane to run while others wait for it.
    pub fn send(&mut self, database: Option<Database>, preemptible: bool) {
        if let Some(database) = &database {
            database.guard.set_slice(&self.database.slice);
        }
        self.database.open = database;
        self.preemptible = preemptible;
        self.database.slice.begin(None);
    }

    /// Prepares the lane to run to its end and commit, in the background. The returned time slice can stop it.
    pub fn send_to_background(&mut self) -> Arc<TimeSlice> {
        self.held_entries = 0;
        self.preemptible = false;
        self.database.slice.begin_in_background();
        Arc::clone(&self.database.slice)
    }

    /// Preempts the lane before it has begun.
    pub fn preempt(&mut self) {
        self.stopped = Some((Slot::ZERO, StopReason::Preempted));
    }

    /// Commits the entries whose results were returned while their transaction was held. A preempted lane does so before
    /// it goes on in the background. If it has no other entries, it has ended.
    pub fn settle(&mut self) {
        if !self.sequence.has_returned() {
            return;
        }
        self.closes.take().into_iter().for_each(Database::close_quickly);
        self.database.slice.begin(None);
        match self.sequence.settle(&mut self.database) {
            // Clients have got answers to these entries, so they cannot wait.
            Err((slot, error)) if error.is_full() => self.stop((slot, StopReason::Failed(error))),
            Err((slot, error)) => self.stop((slot, error.into())),
            Ok(()) if self.sequence.first_slot().is_none() => self.stopped = None,
            Ok(()) => {}
        }
    }

    /// Whether it goes on in the background, because it takes long or the disk is full.
    pub fn goes_on(&self) -> bool {
        matches!(self.stopped, Some((_, StopReason::Preempted | StopReason::Full(_))))
    }

    /// Whether it has ended and holds its transaction.
    pub fn is_held(&self) -> bool {
        self.stopped.is_none()
            && self.held_entries > 0
            && self.database.open.as_ref().is_some_and(Database::in_transaction)
    }

    /// Whether it may hold its transaction, with all that the entries have done.
    fn may_hold(&self, took: Duration) -> bool {
        let size = self.sequence.size();
        size.entries <= self.held_entries
            && size.bytes <= HELD_BYTES_MAX
            && !size.has_media
            && self.sequence.waiting() == 0
            && took <= HELD_TIME_MAX
    }

    /// Whether the lane must open its database.
    pub fn opens(&self) -> bool {
        self.database.open.is_none()
    }

    /// Makes the lane close another database first.
    pub fn close_first(&mut self, other: Database) {
        self.closes = Some(other);
    }

    /// The cost of running the lane, in operations.
    pub fn cost(&self) -> usize {
        let commit = if self.held_entries == 0 { COMMIT_COST } else { 0 };
        self.sequence.waiting() + if self.opens() { OPEN_COST } else { 0 } + commit
    }

    pub fn take_database(&mut self) -> Option<Database> {
        self.database.open.take()
    }

    /// Runs the lane. Afterwards, [`Lane::stopped`] says whether it has come to its end.
    pub fn run(&mut self) {
        self.closes.take().into_iter().for_each(Database::close_quickly);
        self.stopped = None;
        let began = Instant::now();
        if let Err(reason) = self.advance(began) {
            self.stop(reason);
        }
        self.took += began.elapsed();
    }

    /// Applies the waiting entries, and commits or holds the transaction. If the answers take too much memory, the last entries
    /// wait for the next run.
    fn advance(&mut self, began: Instant) -> Result<(), (Slot, StopReason)> {
        while self.sequence.waiting() > 0 && self.answer_bytes.load(Ordering::Relaxed) < ANSWER_BYTES_MAX {
            if self.preemptible && began.elapsed() >= LANE_TIME_MAX {
                return Err((Slot::ZERO, StopReason::Preempted));
            }
            if self.preemptible {
                self.database.slice.begin(Some(OPERATION_TIME_MAX));
            } else if self.database.slice.is_over() {
                // The engine is being dropped.
                self.check_preempted()?;
            }
            let stepped = self.sequence.step(&mut self.database);
            self.check_preempted()?;
            match stepped.map_err(|(slot, error)| (slot, error.into())) {
                Err((slot, StopReason::Damaged(problem))) if !self.has_reindexed => self.reindex(slot, problem)?,
                stepped => _ = stepped?,
            }
            self.answer_bytes.fetch_add(self.sequence.last_answer_bytes(), Ordering::Relaxed);
        }
        if self.preemptible {
            self.database.slice.begin(None);
        }
        if !self.may_hold(self.took + began.elapsed()) {
            self.held_entries = 0;
        }
        // A database that is not open has no transaction.
        if self.held_entries == 0 && !self.opens() {
            let committed = self.sequence.commit(&mut self.database);
            self.check_preempted()?;
            committed.map_err(|(slot, error)| (slot, error.into()))?;
        }
        Ok(())
    }

    /// Makes the indexes anew from their tables, after an entry has met damage. An index may not match its table, for example
    /// because another release of SQLite computes another value for an expression. Then the entry can be applied.
    fn reindex(&mut self, slot: Slot, problem: String) -> Result<(), (Slot, StopReason)> {
        self.sequence.rewind();
        // Rolls back the open transaction.
        self.database.open = None;
        let made = self.database.database().and_then(|database| Ok(database.run_own("/*d3b*/REINDEX")?));
        self.check_preempted()?;
        match made.map_err(StopReason::from) {
            Ok(()) => tracing::warn!(database = %self.id(), problem, "the indexes of a database were made anew"),
            Err(full @ StopReason::Full(_)) => return Err((slot, full)),
            Err(_) => return Err((slot, StopReason::Damaged(problem))),
        }
        self.has_reindexed = true;
        Ok(())
    }

    /// Whether it has stopped because the disk has no room.
    pub fn lacks_room(&self) -> bool {
        matches!(self.stopped, Some((_, StopReason::Full(_))))
    }

    /// Waits before it tries again to find room on the disk. Returns false if the engine is being dropped, or the database: then
    /// its entries are given up, as those of a damaged one.
    pub fn wait_for_room(&mut self, watch: &RoomWatch, is_dropped: &AtomicBool, tries: u32) -> bool {
        let goes_on = watch.wait(&self.database.path, (&self.database.slice, is_dropped), tries);
        if is_dropped.load(Ordering::Relaxed)
            && let Some((slot, _)) = self.stopped
        {
            let problem = "it is being dropped, and the disk had no room for its last entries".to_owned();
            self.stop((slot, StopReason::Damaged(problem)));
            return false;
        }
        goes_on
    }

    fn stop(&mut self, (slot, reason): (Slot, StopReason)) {
        if let StopReason::Full(_) = &reason {
            self.sequence.rewind();
            self.database.open.take().into_iter().for_each(Database::close_full);
        }
        if let StopReason::Damaged(problem) = &reason {
            self.sequence.fence(&fenced_rejection(problem));
            // Rolls back the open transaction.
            self.database.open = None;
        }
        self.stopped = Some((slot, reason));
    }

    /// Drops everything that a preempted operation did, with its connection, as in a crash.
    fn check_preempted(&mut self) -> Result<(), (Slot, StopReason)> {
        if !self.database.slice.has_preempted() || planted::breaks(Planted::PreemptionIsOutcome) {
            return Ok(());
        }
        self.sequence.rewind();
        self.closes = self.database.open.take();
        Err((Slot::ZERO, StopReason::Preempted))
    }
}

impl From<ApplyError> for StopReason {
    fn from(error: ApplyError) -> StopReason {
        match error {
            ApplyError::Database(DatabaseError::Damaged(problem)) => StopReason::Damaged(problem),
            error if error.is_full() => StopReason::Full(error),
            error => StopReason::Failed(error),
        }
    }
}
