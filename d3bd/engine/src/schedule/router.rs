//! The router finds the database of each entry, and decides when the catalogue can go on.
//!
//! The catalogue has a record like any database. Its queue also holds the entries for names that a waiting change concerns: it is
//! not known yet which database they mean. They move to that database when they reach the front. A change that replaces or drops a
//! database waits until that one has committed its entries. No other database is waited for. Only an entry that may concern any
//! database, such as a change of the accounts, holds up all later ones until the catalogue has come to it.

use std::sync::Arc;

use d3b::entry::{Applied, ChosenEntry};
use d3b::{Code, DatabaseId, DatabaseName, Rejection, Slot, command};
use foldhash::HashMap;

use super::Scheduler;
use super::job::{Ending, Job};
use super::record::{DatabaseRecord, QueuedEntry, RecordState};
use crate::catalogue::change::{CatalogueWork, Obstacle};
use crate::catalogue::revoked::Revoked;
use crate::catalogue::serials::Serials;
use crate::catalogue::{self, Changed, Lifetime};
use crate::database::Database;
use crate::planted::{self, Planted};

/// How many resolved names are cached. When there are more, all are dropped.
const NAMES_MAX: usize = 16 * 1024;

pub(crate) struct Router {
    /// A connection beside that of the catalogue's record. It only writes what belongs to this replica, while that has no job.
    pub catalogue: Database,
    pub serials: Serials,
    pub revoked: Revoked,
    /// Resolved names, for the slots in their lifetimes.
    names: HashMap<DatabaseName, (DatabaseId, Lifetime)>,
    /// An entry for the catalogue that may concern any database. No later entry can be routed yet.
    pub barrier: Option<Slot>,
    /// What the first entry of the catalogue will do, if a job has tried it.
    planned: Option<Changed>,
    /// Whether the catalogue has had a job since the other databases had their turn.
    pub was_last: bool,
}

impl Router {
    pub fn new(catalogue: Database) -> rusqlite::Result<Router> {
        let (serials, revoked) = (catalogue::serials(&catalogue)?, catalogue::revoked(&catalogue)?);
        Ok(Router {
            catalogue,
            serials,
            revoked,
            names: HashMap::default(),
            barrier: None,
            planned: None,
            was_last: false,
        })
    }

    /// Puts the next entry of the log into a queue, or gives it a result if there is nothing to do.
    pub fn route(&mut self, chosen: &ChosenEntry<'_>, scheduler: &mut Scheduler) -> rusqlite::Result<()> {
        let slot = chosen.slot;
        let command = match chosen.command.map(command::decode) {
            Some(Ok(it)) if !it.serial.is_some_and(|serial| self.serials.is_repetition(slot, it.origin, serial)) => it,
            other => {
                let error = other.and_then(Result::err);
                let outcome = error.map(|error| Err(Rejection::new(Code::BadRequest, error.to_string())));
                scheduler.results.push(Applied { outcome, ..Applied::nothing(slot) });
                return Ok(());
            }
        };
        let mut entry = QueuedEntry::new(chosen, command);
        entry.refusal = self.revoked.judge(&self.catalogue, entry.entry())?;
        let (name, progress) = (entry.operation().database(), scheduler.readers.progress());
        progress.note_entry(&name, slot);
        let first_change = scheduler.record(DatabaseId::catalogue()).and_then(DatabaseRecord::first);
        let is_changing = first_change.is_some() && progress.last_in_catalogue(&name) >= first_change;
        if !is_changing || planted::breaks(Planted::WaitingChangePassed) {
            entry.database = self.resolve(&name, slot)?;
        }
        // The catalogue also answers for a database that does not exist.
        let id = entry.database.unwrap_or_else(DatabaseId::catalogue);
        if id == DatabaseId::catalogue() {
            progress.set_in_catalogue(entry.operation().subject(), slot);
            self.barrier = entry.operation().may_concern_any().then_some(slot);
        }
        scheduler.push(id, entry);
        Ok(())
    }

    /// The next job of the catalogue, if it can go on.
    pub fn next_job(&mut self, scheduler: &mut Scheduler) -> rusqlite::Result<Option<Job>> {
        let id = DatabaseId::catalogue();
        loop {
            let record = scheduler.record(id).filter(|record| record.state == RecordState::Idle);
            let Some(first) = record.and_then(|record| record.backlog.next()) else { return Ok(None) };
            if self.planned.as_ref().is_some_and(|planned| !has_ended(planned, scheduler)) {
                return Ok(None);
            }
            let (slot, subject) = (first.slot, first.operation().subject());
            let found = self.resolve(&first.operation().database(), slot)?;
            scheduler.change(id, |record| record.backlog.entries[0].database = found);
            if let Some(other) = found.filter(|found| *found != id) {
                scheduler.change(id, DatabaseRecord::pop).into_iter().for_each(|entry| scheduler.push(other, entry));
                continue;
            }
            // No entry for this name is resolved until the job has ended.
            self.names.remove(self.planned.as_ref().map_or(&subject, |planned| &planned.name));
            let damage = self.planned.as_ref().and_then(|planned| scheduler.fenced.get(&planned.replaced?)).cloned();
            let watermarks = Arc::clone(&scheduler.readers.watermarks);
            let work = CatalogueWork::new(
                &scheduler.directory,
                watermarks,
                self.revoked.clone(),
                self.planned.is_some(),
                damage,
            );
            let mut job = scheduler.start(id, Ending::Commit);
            job.catalogue = Some(Box::new(work));
            return Ok(Some(job));
        }
    }

    /// Takes over what a job of the catalogue has found. The scheduler has the job back.
    pub fn end_job(&mut self, work: CatalogueWork, scheduler: &mut Scheduler) {
        let id = DatabaseId::catalogue();
        let first = scheduler.record(id).and_then(DatabaseRecord::first);
        self.was_last = true;
        work.damaged.into_iter().for_each(|(id, problem)| scheduler.fence(id, problem));
        match work.obstacle {
            Some(Obstacle::File(blob)) => scheduler.change(id, |record| record.state = RecordState::WithoutFile(blob)),
            Some(Obstacle::Database(planned)) => {
                // Now it is known which database a raw client means.
                if let Some(slot) = self.barrier.take_if(|barrier| Some(*barrier) == first) {
                    scheduler.readers.progress().set_in_catalogue(planned.name.clone(), slot);
                }
                self.planned = Some(planned);
            }
            None => {
                // A barrier is the last entry in the queue.
                self.barrier = self.barrier.filter(|_| first.is_some());
                (self.planned, self.revoked.changed) = (None, work.revoked.changed);
                scheduler.readers.forget_names();
            }
        }
    }

    /// Has the database commit that the next change replaces or drops. The change does not wait for its repair. A drop does not wait
    /// for room either, because it makes room.
    pub fn clear_the_way(&self, scheduler: &mut Scheduler) {
        let Some(Changed { replaced: Some(id), made, .. }) = self.planned else { return };
        if !made && scheduler.has_state(id, RecordState::WithoutRoom) {
            scheduler.fence(id, "it is being dropped, and the disk had no room for its last entries".to_owned());
        }
        scheduler.end_repair(id);
        scheduler.hurry(id);
    }

    /// The database that had a name at a slot.
    pub fn resolve(&mut self, name: &DatabaseName, at: Slot) -> rusqlite::Result<Option<DatabaseId>> {
        if name.is_catalogue() {
            return Ok(Some(DatabaseId::catalogue()));
        }
        let at = if planted::breaks(Planted::NamesResolvedAsOfNow) { Slot(i64::MAX.unsigned_abs()) } else { at };
        if let Some((id, _)) = self.names.get(name).filter(|(_, lifetime)| lifetime.covers(at)) {
            return Ok(Some(*id));
        }
        if self.names.len() >= NAMES_MAX {
            self.names.clear();
        }
        let found = catalogue::resolve(&self.catalogue, name, at)?;
        self.names.extend(found.map(|found| (name.clone(), found)));
        Ok(found.map(|(id, _)| id))
    }
}

/// Whether the database that a change replaces or drops has committed all its entries.
fn has_ended(planned: &Changed, scheduler: &Scheduler) -> bool {
    let first = planned.replaced.and_then(|id| scheduler.record(id)?.first());
    first.is_none() || planted::breaks(Planted::ReplacedBeforeItsEntries)
}
