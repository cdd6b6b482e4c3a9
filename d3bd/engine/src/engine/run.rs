//! How entries reach their databases, and how their results come back.
//!
//! Each database with entries that are not applied and committed has one [lane](super::lane). The engine gives it the next
//! entries, and runs all lanes with new entries side by side. An entry for the catalogue is applied at once; only the lane of a
//! database that it replaces or drops comes first. A change whose files take long to make is [postponed](super::postponed).
//! When lanes stop early (a damaged database, a failure), the engine handles them in the order of slots, so that the order in
//! which threads have ended does not matter.

use std::cmp::Reverse;
use std::collections::{BTreeSet, VecDeque};
use std::sync::atomic::Ordering;
use std::sync::{Mutex, PoisonError};

use d3b::command::{self, Command};
use d3b::entry::{Applied, ChosenEntry};
use d3b::{BlobReference, CatalogueChange, Code, DatabaseId, DatabaseName, Operation, Rejection, Slot, Transaction};

use super::error::{ApplyError, sqlite_failed};
use super::lane::{Lane, StopReason};
use super::postponed::{Concerned, NewFiles};
use super::sequence::{EntryResult, Executor, QueuedEntry};
use super::{ANSWER_BYTES_MAX, Engine};
use crate::catalogue::Changed;
use crate::database::apply::{self, Conclusion, Execution, Wait};
use crate::database::{self, Database};
use crate::databases::fenced_rejection;
use crate::entry::Entry;
use crate::error::Fatal;
use crate::{Blobs, catalogue};

/// The work that justifies waking another thread, in operations. Executing it takes about three times as long as the
/// waking.
const WAKE_COST: usize = 16;

/// A lane with more new entries does not hold its transaction: then the commit hardly counts.
const HELD_AT_ONCE_MAX: usize = 8;

/// An entry that cannot be applied before a blob is here.
struct Stuck {
    entry: QueuedEntry,
    /// The slot that needs the blob: that of the entry, or of one before it.
    slot: Slot,
    blob: BlobReference,
}

impl Engine {
    /// Takes in the first entries, or all, and applies them. Returns the first entry that was not taken in because its blob is
    /// missing.
    pub(super) fn run(
        &mut self,
        entries: &[ChosenEntry<'_>],
        blobs: &dyn Blobs,
    ) -> Result<Option<(Slot, BlobReference)>, Fatal> {
        self.collect_background(false)?;
        let mut needs_blob = self.resume_postponed(blobs)?;
        for entry in entries {
            if needs_blob.is_some() || self.has_large_answers() {
                break;
            }
            let expected = self.visible.next();
            if entry.slot != expected {
                return Err(Fatal::Gap { expected, found: entry.slot });
            }
            if entry.command.is_some() && entry.execution > self.execution {
                let (slot, execution) = (entry.slot, entry.execution);
                return Err(Fatal::Execution { slot, execution, newest: self.execution });
            }
            needs_blob = self.take_in(entry, blobs)?;
            if needs_blob.is_none() {
                self.visible = entry.slot;
            }
        }
        // Reads need not wait for a missing blob.
        if needs_blob.is_some() || !self.may_hold() {
            self.commit()?;
        } else {
            self.run_due()?;
            if !self.may_hold() {
                // A lane was preempted just now.
                self.commit()?;
            }
        }
        self.commit_catalogue()?;
        for (applied, result) in std::mem::take(&mut self.changes).end().0 {
            self.add_result(applied, DatabaseId::catalogue(), result);
        }
        Ok(needs_blob)
    }

    /// Whether transactions may be held. None is held while there is work in the background: after a crash, all entries since
    /// its beginning are suspects, except for those whose effects are in the databases.
    fn may_hold(&self) -> bool {
        self.background.any().is_none() && self.postponed.is_empty()
    }

    /// Whether the answers that the engine has to return take so much memory that no more entries are applied.
    pub(super) fn has_large_answers(&self) -> bool {
        self.answer_bytes.load(Ordering::Relaxed) >= ANSWER_BYTES_MAX
    }

    /// Takes the next entry in. If a blob is missing, leaves the entry out and returns the blob, with the slot that needs it.
    fn take_in(&mut self, entry: &ChosenEntry<'_>, blobs: &dyn Blobs) -> Result<Option<(Slot, BlobReference)>, Fatal> {
        let ChosenEntry { slot, time_ms, seed, execution, budget, voided, command: _ } = *entry;
        let mut applied = Applied {
            slot,
            key: None,
            origin: None,
            db: None,
            database: None,
            outcome: None,
            executed_at: slot,
            fingerprint: None,
        };
        let Command { origin, author, serial, counters, keyed } = match entry.command.map(command::decode) {
            None => {
                self.results.push(applied);
                return Ok(None);
            }
            Some(Err(error)) => {
                applied.outcome = Some(Err(Rejection::new(Code::BadRequest, error.to_string())));
                self.results.push(applied);
                return Ok(None);
            }
            Some(Ok(command)) => command,
        };
        if serial.is_some_and(|serial| self.serials.is_repetition(slot, origin, serial)) {
            self.results.push(applied);
            return Ok(None);
        }
        let name = keyed.operation.database();
        applied.key = Some(keyed.key.clone());
        applied.origin = Some(origin);
        applied.db = Some(name);
        let judged = self.revoked.judge(&self.catalogue, (slot, time_ms), author.as_ref(), &keyed.operation);
        let refusal = judged.map_err(|error| sqlite_failed(error, slot, DatabaseId::catalogue()))?;
        let bytes = entry.command.map_or(0, <[u8]>::len);
        let has_serial = serial.is_some();
        let queued = QueuedEntry {
            applied,
            time_ms,
            seed,
            execution,
            budget,
            voided,
            refusal,
            author,
            has_serial,
            counters,
            keyed,
            bytes,
        };
        Ok(self.hand_over(queued, blobs)?.map(|stuck| (stuck.slot, stuck.blob)))
    }

    /// Gives an entry to its database, or applies it to the catalogue. Returns it if a blob is missing.
    fn hand_over(&mut self, mut entry: QueuedEntry, blobs: &dyn Blobs) -> Result<Option<Stuck>, Fatal> {
        if !self.postponed.is_empty() {
            let concerned = self.concerned(&entry)?;
            let can_wait = can_wait(&entry.keyed.operation);
            if !can_wait || self.postponed.holds_back(&concerned) {
                if can_wait && !self.postponed.is_full() {
                    self.postponed.push(entry, concerned);
                    return Ok(None);
                }
                // Reads need not wait for the background.
                self.commit()?;
                if let Some((slot, blob)) = self.finish_postponed(blobs)? {
                    return Ok(Some(Stuck { entry, slot, blob }));
                }
            }
        }
        let name = entry.keyed.operation.database();
        entry.applied.database = self.resolve(&name, entry.slot())?;
        // The catalogue answers for a database that does not exist.
        let id = entry.applied.database.unwrap_or_else(DatabaseId::catalogue);
        if id == DatabaseId::catalogue() {
            return self.apply_to_catalogue(entry, blobs);
        }
        if self.background.has(id) {
            if !self.background.is_full() {
                self.background.push(id, entry);
                return Ok(None);
            }
            self.commit()?;
            self.finish_background(id)?;
        }
        if !self.lanes.contains_key(&id) && self.lanes.len() >= self.databases.connections_max() {
            self.commit()?;
        }
        self.push(id, entry);
        Ok(None)
    }

    /// Gives an entry to the lane of its database. If that is not served, the entry is rejected.
    pub(super) fn push(&mut self, id: DatabaseId, entry: QueuedEntry) {
        if let Some(problem) = self.databases.fenced(id) {
            let rejection = fenced_rejection(problem);
            return self.add_result(entry.applied, id, EntryResult::Fenced(rejection));
        }
        let (directory, answer_bytes) = (self.databases.directory(), &self.answer_bytes);
        let lane = || Lane::new(id, database::path(directory, id), answer_bytes);
        self.lanes.entry(id).or_insert_with(lane).sequence.push(entry);
        self.due.insert(id);
    }

    /// Applies an entry to the catalogue. Returns it if its blob is missing.
    fn apply_to_catalogue(&mut self, entry: QueuedEntry, blobs: &dyn Blobs) -> Result<Option<Stuck>, Fatal> {
        match &entry.keyed.operation {
            Operation::Catalogue(CatalogueChange::Upload { name, .. } | CatalogueChange::Delete { name }) => {
                let concerned = self.resolve(name, entry.slot())?;
                concerned.map_or(Ok(()), |id| self.commit_database(id))?;
                self.commit_catalogue()?;
            }
            // It is not known before which database it concerns.
            Operation::Catalogue(_) => self.commit()?,
            Operation::Sql { .. }
            | Operation::Transaction(_)
            | Operation::Access(_)
            | Operation::KeepChanges { .. } => {}
        }
        let mut changes = std::mem::take(&mut self.changes);
        changes.push(entry);
        let fatal = |(slot, error): (Slot, ApplyError)| error.into_fatal(slot, DatabaseId::catalogue());
        changes.advance(&mut CatalogueExecutor { engine: self, blobs }).map_err(fatal)?;
        self.answer_bytes.fetch_add(changes.last_answer_bytes(), Ordering::Relaxed);
        let waiting = changes.take_waiting();
        self.changes = changes;
        match waiting {
            None => Ok(None),
            Some((entry, Wait::Blob(blob))) => Ok(Some(Stuck { slot: entry.slot(), entry, blob })),
            Some((entry, Wait::Files(changed))) => self.postpone(entry, changed, blobs).map(|()| None),
        }
    }

    /// Puts off a change of the catalogue until its files are made.
    fn postpone(&mut self, entry: QueuedEntry, changed: Changed, blobs: &dyn Blobs) -> Result<(), Fatal> {
        // The thread only sees what is committed.
        self.commit_catalogue()?;
        let mut concerned = self.concerned(&entry)?;
        concerned.push((changed.name.clone(), changed.replaced));
        match changed.replaced.filter(|id| self.background.has(*id)) {
            Some(busy) => {
                if !changed.made {
                    self.background.drop_later(busy);
                }
                self.postponed.wait_for(busy);
            }
            None => {
                let image = entry.keyed.operation.blob().filter(|blob| blob.size > 0);
                let files = NewFiles {
                    directory: self.databases.directory().to_owned(),
                    changed,
                    slot: entry.slot(),
                    time_ms: entry.time_ms,
                    image: image.and_then(|blob| Some((blob, blobs.path(&blob.digest)?))),
                };
                self.postponed.start(files, self.background.on_ended());
            }
        }
        self.postponed.push(entry, concerned);
        Ok(())
    }

    /// The databases on which an entry depends, or which depend on it. They do not include what a raw client's statement
    /// changes in the catalogue.
    fn concerned(&mut self, entry: &QueuedEntry) -> Result<Vec<Concerned>, Fatal> {
        let (slot, operation) = (entry.slot(), &entry.keyed.operation);
        let name = operation.database();
        let id = self.resolve(&name, slot)?;
        let mut concerned = vec![(name, id)];
        if id.is_none() {
            // The catalogue answers.
            concerned.push((DatabaseName::catalogue(), Some(DatabaseId::catalogue())));
        }
        if let Operation::Catalogue(CatalogueChange::Upload { name, .. } | CatalogueChange::Delete { name }) = operation
        {
            concerned.push((name.clone(), self.resolve(name, slot)?));
        }
        Ok(concerned)
    }

    /// Applies the postponed entries, if the files of the first one are made. Returns the blob that is missing, if one
    /// is.
    fn resume_postponed(&mut self, blobs: &dyn Blobs) -> Result<Option<(Slot, BlobReference)>, Fatal> {
        let mut entries = self.postponed.take_ready(&self.background);
        while let Some(entry) = entries.pop_front() {
            if let Some(Stuck { entry, slot, blob }) = self.hand_over(entry, blobs)? {
                entries.push_front(entry);
                self.put_back(entries)?;
                return Ok(Some((slot, blob)));
            }
            if self.has_large_answers() {
                self.put_back(entries)?;
                break;
            }
        }
        Ok(None)
    }

    fn put_back(&mut self, entries: VecDeque<QueuedEntry>) -> Result<(), Fatal> {
        for entry in entries {
            let concerned = self.concerned(&entry)?;
            self.postponed.push(entry, concerned);
        }
        Ok(())
    }

    /// Waits until all postponed entries are applied. Returns the blob that is missing, if one is.
    fn finish_postponed(&mut self, blobs: &dyn Blobs) -> Result<Option<(Slot, BlobReference)>, Fatal> {
        while !self.postponed.is_empty() {
            self.answer_bytes.store(0, Ordering::Relaxed);
            if let Some(busy) = self.postponed.busy() {
                self.finish_background(busy)?;
            }
            self.postponed.wait();
            if let Some(missing) = self.resume_postponed(blobs)? {
                return Ok(Some(missing));
            }
        }
        Ok(None)
    }

    /// Applies all entries that wait. Each lane then commits or holds its transaction. Those for whose commit a read waits
    /// commit.
    fn run_due(&mut self) -> Result<(), Fatal> {
        if let Some(state) = &mut self.lane_order
            && d3b::splitmix64(state).is_multiple_of(4)
        {
            // Tests commit at random.
            return self.commit();
        }
        let mut due = std::mem::take(&mut self.due);
        due.extend(self.readers.awaited());
        let mut lanes: Vec<Lane> = due.iter().filter_map(|id| self.lanes.remove(id)).collect();
        // The others make room for databases that are opened next.
        let places = (self.databases.connections_max() * 7 / 8).saturating_sub(self.lanes.len());
        let can_be_held = |lane: &&Lane| self.held_entries > 0 && lane.sequence.waiting() <= HELD_AT_ONCE_MAX;
        let mut held: BTreeSet<DatabaseId> = lanes.iter().filter(can_be_held).take(places).map(Lane::id).collect();
        // Tests that choose the order of lanes depend on no clock. They read after `commit_held`.
        if self.lane_order.is_none() {
            self.readers.hold(&mut held);
        }
        for lane in &mut lanes {
            lane.held_entries = if held.contains(&lane.id()) { self.held_entries } else { 0 };
        }
        self.run_lanes(lanes)
    }

    /// Applies all entries that wait, and commits all transactions but those in the background.
    pub(super) fn commit(&mut self) -> Result<(), Fatal> {
        self.due.clear();
        let mut lanes: Vec<Lane> = std::mem::take(&mut self.lanes).into_values().collect();
        lanes.iter_mut().for_each(|lane| lane.held_entries = 0);
        self.run_lanes(lanes)?;
        self.commit_catalogue()
    }

    fn commit_catalogue(&mut self) -> Result<(), Fatal> {
        self.catalogue.commit().map_err(|error| sqlite_failed(error, self.visible, DatabaseId::catalogue()))?;
        self.changes.committed();
        Ok(())
    }

    /// Applies and commits all entries for a database, unless that takes long.
    fn commit_database(&mut self, id: DatabaseId) -> Result<(), Fatal> {
        while let Some(mut lane) = self.lanes.remove(&id) {
            self.due.remove(&id);
            self.answer_bytes.store(0, Ordering::Relaxed);
            lane.held_entries = 0;
            self.run_lanes(vec![lane])?;
        }
        Ok(())
    }

    /// Runs lanes, and takes over what they have done.
    fn run_lanes(&mut self, mut lanes: Vec<Lane>) -> Result<(), Fatal> {
        // Without a background, the replica has to stop if a disk is full.
        let preemptible = self.background.is_enabled();
        for lane in &mut lanes {
            lane.send(self.databases.take(lane.id()), preemptible);
        }
        let mut idle = self.databases.take_idle(lanes.len()).into_iter();
        for lane in lanes.iter_mut().filter(|lane| lane.opens()) {
            idle.next().into_iter().for_each(|other| lane.close_first(other));
        }
        idle.for_each(Database::close_quickly);
        self.run_side_by_side(&mut lanes);
        // The order in which the lanes have ended must not matter.
        lanes.sort_unstable_by_key(|lane| (lane.stopped.as_ref().map(|(slot, _)| *slot), lane.id()));
        let mut committed = Vec::new();
        for mut lane in lanes {
            if lane.is_held() {
                self.hold(lane);
                continue;
            }
            committed.push(lane.id());
            if preemptible && lane.goes_on() {
                lane.settle();
            }
            if preemptible && lane.goes_on() {
                self.note_dirty(&mut lane);
                self.background.add(lane);
            } else {
                self.end_lane(lane)?;
            }
        }
        self.readers.committed(&committed);
        Ok(())
    }

    /// Runs lanes in parallel, and returns when all have ended. Other threads are only woken if they can take over
    /// enough work: that of all lanes but the longest.
    fn run_side_by_side(&mut self, mut lanes: &mut [Lane]) {
        lanes.sort_unstable_by_key(|lane| (Reverse(lane.cost()), lane.id()));
        let shared: usize = lanes.iter().skip(1).map(Lane::cost).sum();
        let mut helpers = shared / WAKE_COST;
        if let Some(state) = &mut self.lane_order {
            shuffle(lanes, state);
            helpers = usize::MAX;
            if self.background.is_enabled() {
                // Tests preempt lanes at random.
                let (rest, preempted) = lanes.split_at_mut((*state >> 40) as usize % (lanes.len() + 1));
                preempted.iter_mut().for_each(Lane::preempt);
                lanes = rest;
            }
        }
        helpers = helpers.min(lanes.len().saturating_sub(1));
        let waiting = Mutex::new(lanes.iter_mut());
        let next = || waiting.lock().unwrap_or_else(PoisonError::into_inner).next();
        let work = || std::iter::from_fn(next).for_each(Lane::run);
        match &self.threads {
            Some(threads) if helpers > 0 => threads.in_place_scope(|scope| {
                (0..helpers.min(threads.current_num_threads())).for_each(|_| scope.spawn(|_| work()));
                work();
            }),
            _ => work(),
        }
    }

    /// Returns the results of a lane, and holds its transaction.
    fn hold(&mut self, mut lane: Lane) {
        let id = lane.id();
        self.note_dirty(&mut lane);
        lane.take_database().into_iter().for_each(|database| self.databases.put(database));
        for (applied, result) in lane.sequence.return_results() {
            self.add_result(applied, id, result);
        }
        self.lanes.insert(id, lane);
    }

    fn note_dirty(&mut self, lane: &mut Lane) {
        if lane.sequence.take_dirty() {
            self.databases.set_dirty(lane.id());
        }
    }

    /// Takes over the database and the results of a lane that has ended. If entries still wait, they get a new lane.
    fn end_lane(&mut self, mut lane: Lane) -> Result<(), Fatal> {
        let id = lane.id();
        if let Some(database) = lane.take_database()
            && self.databases.fenced(id).is_none()
        {
            self.databases.put(database);
        }
        self.note_dirty(&mut lane);
        let problem = match lane.stopped.take() {
            Some((slot, StopReason::Failed(error) | StopReason::Full(error))) => return Err(error.into_fatal(slot, id)),
            Some((slot, StopReason::Damaged(problem))) => {
                tracing::error!(%slot, database = %id, problem, "a database is damaged and is not served by this replica any more");
                Some(problem)
            }
            Some((_, StopReason::Preempted)) | None => None,
        };
        let (results, waiting) = lane.sequence.end();
        for (applied, result) in results {
            self.add_result(applied, id, result);
        }
        problem.into_iter().for_each(|problem| self.fence(id, problem));
        waiting.into_iter().for_each(|entry| self.push(id, entry));
        Ok(())
    }

    /// Takes over the lanes that have ended in the background; with `waits`, at least one. The entries that have waited for them
    /// are due.
    fn collect_background(&mut self, mut waits: bool) -> Result<(), Fatal> {
        while let Some(lane) = self.background.take_ended(std::mem::take(&mut waits)) {
            let id = lane.id();
            let queue = self.background.remove(id);
            self.end_lane(lane)?;
            queue.into_iter().for_each(|entry| self.push(id, entry));
        }
        Ok(())
    }

    /// Waits until a database has left the background. Gives a repair up.
    pub(super) fn finish_background(&mut self, id: DatabaseId) -> Result<(), Fatal> {
        if self.background.held_after(id).is_some() {
            self.give_repair_up(id);
        }
        while self.background.has(id) {
            self.collect_background(true)?;
            self.commit()?;
        }
        Ok(())
    }

    /// Completes the result of an entry. The current call returns it at its end.
    pub(super) fn add_result(&mut self, mut applied: Applied, id: DatabaseId, result: EntryResult) {
        match result {
            EntryResult::Before(recalled) => {
                if let Some((slot, outcome)) = recalled {
                    applied.executed_at = slot;
                    applied.outcome = Some(outcome);
                }
            }
            EntryResult::Now(conclusion) => {
                applied.executed_at = conclusion.executed_at;
                applied.outcome = Some(conclusion.outcome);
                applied.fingerprint = Some(conclusion.fingerprint.0);
                if self.databases.fenced(id).is_none() {
                    self.set_fingerprint(id, applied.slot, conclusion.fingerprint);
                }
            }
            EntryResult::Fenced(rejection) => applied.outcome = Some(Err(rejection)),
            // `apply_to_catalogue` has taken such an entry out of the run.
            EntryResult::Waits(_) => {}
        }
        self.results.push(applied);
    }
}

/// Executes entries on the catalogue.
struct CatalogueExecutor<'e> {
    engine: &'e mut Engine,
    blobs: &'e dyn Blobs,
}

impl Executor for CatalogueExecutor<'_> {
    fn database(&mut self) -> Result<&mut Database, ApplyError> {
        Ok(&mut self.engine.catalogue)
    }

    fn execute(&mut self, entry: Entry<'_>) -> Result<Execution, ApplyError> {
        let catalogue = &mut self.engine.catalogue;
        let execution = match &entry.keyed.operation {
            Operation::Sql { db, .. }
            | Operation::Transaction(Transaction { db, .. })
            | Operation::KeepChanges { db, .. }
                if !db.is_catalogue() =>
            {
                return Ok(apply::reject_unknown_database(catalogue, entry, db)?);
            }
            Operation::Sql { .. } | Operation::Transaction(_) | Operation::KeepChanges { .. } => {
                return Ok(apply::execute(catalogue, entry)?);
            }
            Operation::Access(_) => apply::execute(catalogue, entry)?,
            Operation::Catalogue(CatalogueChange::Restore { manifest }) => {
                self.engine.restore(entry, *manifest, self.blobs)?
            }
            Operation::Catalogue(change) => return self.engine.change_catalogue(entry, change, self.blobs),
        };
        if let Execution::Done(Conclusion { outcome: Ok(_), executed_at, .. }) = &execution
            && *executed_at == entry.slot
        {
            self.engine.revoked.changed = entry.slot;
            catalogue::set_revoked(&self.engine.catalogue, &self.engine.revoked)?;
        }
        Ok(execution)
    }

    fn forget(&mut self) {
        self.engine.names.clear();
    }
}

/// Whether an operation may wait for a change that is postponed. The others are rare. What a raw client changes is not
/// known before, and rights must change at once.
fn can_wait(operation: &Operation) -> bool {
    match operation {
        Operation::Sql { .. } | Operation::Transaction(_) | Operation::KeepChanges { .. } => true,
        Operation::Catalogue(CatalogueChange::Upload { .. } | CatalogueChange::Delete { .. }) => true,
        Operation::Catalogue(_) | Operation::Access(_) => false,
    }
}

/// Shuffles lanes with the state of a generator.
fn shuffle(lanes: &mut [Lane], state: &mut u64) {
    for last in (1..lanes.len()).rev() {
        let other = (d3b::splitmix64(state) >> 33) as usize % (last + 1);
        lanes.swap(last, other);
    }
}
