//! The router resolves each entry's database and schedules catalogue jobs.
//!
//! The catalogue has a record like any other database. Its queue also holds entries for names with a pending catalogue
//! change, because those names cannot be resolved yet; they move to their database's queue when they reach the front.
//! An entry that may affect any database, such as an account change, is a barrier: it blocks all later entries until
//! the catalogue has applied it. That is brief, because the catalogue never waits for a database, see
//! [`super::handover`].

use d3b::api::limits::{Access, LimitKind};
use d3b::entry::{Applied, ChosenEntry};
use d3b::{Code, DatabaseId, DatabaseName, Rejection, Slot, command, mutant};
use foldhash::HashMap;

use super::Scheduler;
use super::handover::{Handovers, NewTask};
use super::job::{Ending, Job};
use super::record::{DatabaseRecord, QueuedEntry, RecordState};
use crate::catalogue::access::AuthFailure;
use crate::catalogue::change::CatalogueWork;
use crate::catalogue::quotas::QuotaCache;
use crate::catalogue::revoked::Revoked;
use crate::catalogue::serials::Serials;
use crate::catalogue::{self, Lifetime};
use crate::database::{self, Database};
use crate::entry::Entry;

/// Capacity of the name cache. It is cleared when full.
const NAMES_MAX: usize = 16 * 1024;

pub(crate) struct Router {
    /// A second connection to the catalogue. It writes only replica-local state, and only while no catalogue job is
    /// running.
    pub catalogue: Database,
    pub serials: Serials,
    pub revoked: Revoked,
    /// Cached name resolutions, each valid for the slots in its lifetime.
    names: HashMap<DatabaseName, (DatabaseId, Lifetime)>,
    quotas: QuotaCache,
    access: QuotaCache,
    /// A catalogue entry that may affect any database. No later entry can be routed until it is applied.
    pub barrier: Option<Slot>,
    pub handovers: Handovers,
    /// A copy of the entry that the catalogue's job executes, if it may need a file task.
    executing: Option<Box<QueuedEntry>>,
    /// Whether the other databases are offered a job before the next one of the catalogue.
    pub owes_turn: bool,
}

impl Router {
    /// # Errors
    ///
    /// Fails if the catalogue cannot be read.
    pub fn new(catalogue: Database) -> rusqlite::Result<Router> {
        let serials = catalogue::serials(&catalogue)?;
        let revoked = catalogue::revoked(&catalogue)?;
        Ok(Router {
            catalogue,
            serials,
            revoked,
            names: HashMap::default(),
            quotas: QuotaCache::new(LimitKind::Size),
            access: QuotaCache::new(LimitKind::Access),
            barrier: None,
            handovers: Handovers::default(),
            executing: None,
            owes_turn: false,
        })
    }

    /// Queues the next log entry, or completes it immediately if there is nothing to do.
    ///
    /// # Errors
    ///
    /// Fails if a catalogue query fails.
    pub fn route(&mut self, chosen: &ChosenEntry<'_>, scheduler: &mut Scheduler) -> rusqlite::Result<()> {
        let slot = chosen.slot;
        let command = match chosen.command.map(command::decode) {
            Some(Ok(it)) if !it.serial.is_some_and(|serial| self.serials.is_duplicate(slot, it.origin, serial)) => it,
            other => {
                let error = other.and_then(Result::err);
                let outcome = error.map(|error| Err(Rejection::new(Code::BadRequest, error.to_string())));
                scheduler.results.push(Applied { outcome, ..Applied::nothing(slot) });
                return Ok(());
            }
        };
        let mut entry = QueuedEntry::new(chosen, command);
        let is_latency_bound = entry.command.author.as_ref().is_some_and(|author| author.is_latency_bound);
        scheduler.readers.activity.throttle.note_entry(&entry.client(), entry.bytes as u64, is_latency_bound);
        entry.auth_failure = self.revoked.authorize(&self.catalogue, entry.entry())?;
        let name = entry.operation().database();
        let progress = &scheduler.readers.progress;
        progress.note_entry(&name, slot);
        let first_change = scheduler.record(DatabaseId::catalogue()).and_then(DatabaseRecord::first);
        let is_changing = first_change.is_some() && progress.last_in_catalogue(&name) >= first_change;
        if !is_changing || mutant!(PendingChangeOvertaken) {
            entry.database = self.resolve(&name, slot)?;
            if entry.auth_failure.is_none() && !name.is_catalogue() {
                entry.auth_failure = self.check_names(entry.entry(), &name)?;
            }
            entry.quota = self.quotas.limit_at(&self.catalogue, &name, slot)?;
        }
        // The catalogue also handles entries for nonexistent databases.
        let id = entry.database.unwrap_or_else(DatabaseId::catalogue);
        if id == DatabaseId::catalogue() {
            progress.set_in_catalogue(entry.operation().subject(), slot);
            entry.operation().new_name().into_iter().for_each(|to| progress.set_in_catalogue(to.clone(), slot));
            self.barrier = entry.operation().may_concern_any().then_some(slot);
        }
        scheduler.push(id, entry);
        Ok(())
    }

    /// Checks that an entry's author may write to its `subject` and to any new name. The catalogue must have applied all earlier
    /// entries for them.
    fn check_names(&mut self, entry: Entry<'_>, subject: &DatabaseName) -> rusqlite::Result<Option<AuthFailure>> {
        let failure = self.revoked.check_name(&self.catalogue, entry)?;
        if failure.is_some() || subject.is_catalogue() || entry.author.is_none_or(|author| author.is_exempt) {
            return Ok(failure);
        }
        for name in std::iter::once(subject).chain(entry.keyed.operation.new_name()) {
            if Access::from_limit(self.access.limit_at(&self.catalogue, name, entry.slot)?) != Access::ReadWrite {
                return Ok(Some(AuthFailure::NotWritable));
            }
        }
        Ok(None)
    }

    /// Returns the next catalogue job, if one can run.
    ///
    /// # Errors
    ///
    /// Fails if a catalogue query fails.
    pub fn next_job(&mut self, scheduler: &mut Scheduler) -> rusqlite::Result<Option<Job>> {
        let id = DatabaseId::catalogue();
        loop {
            let record = scheduler.record(id).filter(|record| record.state == RecordState::Idle);
            let Some(first) = record.and_then(|record| record.backlog.next()) else { return Ok(None) };
            let slot = first.slot;
            let subject = first.operation().subject();
            let new_name = first.operation().new_name().cloned();
            let is_any = first.operation().may_concern_any();
            self.executing = first.operation().change().map(|_| first.for_task());
            let name = first.operation().database();
            let auth_failure = match first.auth_failure {
                None => self.check_names(first.entry(), &subject)?,
                failure => failure,
            };
            let found = self.resolve(&name, slot)?;
            scheduler.change(id, |record| {
                record.backlog.entries[0].database = found;
                record.backlog.entries[0].auth_failure = auth_failure;
            });
            if let Some(other) = found.filter(|found| *found != id) {
                let quota = self.quotas.limit_at(&self.catalogue, &name, slot)?;
                scheduler.change(id, |record| record.backlog.entries[0].quota = quota);
                scheduler.change(id, DatabaseRecord::pop).into_iter().for_each(|entry| scheduler.push(other, entry));
                continue;
            }
            // No entry for these names is resolved until the job has ended.
            self.names.remove(&subject);
            new_name.and_then(|name| self.names.remove(&name));
            if is_any && self.executing.is_some() {
                self.names.clear();
            }
            let mut job = scheduler.start(id, Ending::Commit);
            let work = CatalogueWork { directory: scheduler.directory.to_path_buf(), revoked: self.revoked.clone() };
            job.catalogue = Some(Box::new(work));
            return Ok(Some(job));
        }
    }

    /// If a catalogue job created, replaced, renamed or dropped a database, moves its result into a new file task.
    ///
    /// # Errors
    ///
    /// Fails if the catalogue cannot be read.
    pub fn take_task(&mut self, job: &mut Job) -> rusqlite::Result<Option<NewTask>> {
        let (Some(entry), Some(result)) = (self.executing.take(), job.results.last()) else { return Ok(None) };
        assert_eq!(entry.slot, result.slot, "a catalogue job applies exactly one entry");
        let task = self.handovers.plan(&self.catalogue, entry, result)?;
        job.results.pop_if(|_| task.is_some());
        Ok(task)
    }

    /// Absorbs the state from a finished catalogue job, after the scheduler has collected it.
    pub fn end_job(&mut self, work: CatalogueWork, task: Option<NewTask>, scheduler: &mut Scheduler) {
        let first = scheduler.record(DatabaseId::catalogue()).and_then(DatabaseRecord::first);
        // A barrier is the last entry in the queue.
        self.barrier = self.barrier.filter(|_| first.is_some());
        // A barrier holds back all later entries, so the queue before it runs without turns.
        self.owes_turn = self.barrier.is_none();
        scheduler.readers.catalogue.invalidate(self.revoked.changed != work.revoked.changed);
        self.revoked.changed = work.revoked.changed;
        self.quotas = QuotaCache::new(LimitKind::Size);
        self.access = QuotaCache::new(LimitKind::Access);
        task.into_iter().for_each(|task| self.handovers.queue(task, scheduler));
    }

    /// Returns the databases replaced or dropped after `slot` whose files still exist but are not needed by any task, each with
    /// the slot that ended it.
    ///
    /// # Errors
    ///
    /// Fails if the catalogue cannot be read.
    pub fn retired_after(&self, slot: Slot, scheduler: &Scheduler) -> rusqlite::Result<Vec<(DatabaseId, Slot)>> {
        let first_change = scheduler.record(DatabaseId::catalogue()).and_then(DatabaseRecord::first);
        let ended =
            catalogue::ended_between(&self.catalogue, slot, first_change.map_or(scheduler.queued, Slot::previous))?;
        let retired =
            ended.into_iter().filter(|((_, name), _)| !self.handovers.concern(name)).map(|((id, _), at)| (id, at));
        Ok(retired.filter(|(id, _)| database::path(&scheduler.directory, *id).exists()).collect())
    }

    /// Resolves a name to the database that had it at slot `at`.
    ///
    /// # Errors
    ///
    /// Fails if the catalogue cannot be read.
    pub fn resolve(&mut self, name: &DatabaseName, at: Slot) -> rusqlite::Result<Option<DatabaseId>> {
        if name.is_catalogue() {
            return Ok(Some(DatabaseId::catalogue()));
        }
        let at = if mutant!(NamesResolvedAsOfNow) { Slot(i64::MAX.unsigned_abs()) } else { at };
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
