//! The entries of a run for one database. They share a transaction, are applied in order, and do not affect each other.

use d3b::entry::{Applied, WriteBudget};
use d3b::{Author, Client, Counters, KeyedOperation, Outcome, Rejection, Slot};

use super::error::ApplyError;
use crate::catalogue::access::Refusal;
use crate::database::Database;
use crate::database::apply::{self, Conclusion, Execution, Wait};
use crate::database::requests;
use crate::entry::Entry;
use crate::planted::{self, Planted};

/// An entry that waits for its turn. It owns its command.
pub(super) struct QueuedEntry {
    /// The result that the engine will return. Its outcome is still missing.
    pub applied: Applied,
    pub time_ms: u64,
    pub seed: u64,
    pub execution: u32,
    pub budget: Option<WriteBudget>,
    /// Whether it is rejected instead of executed.
    pub voided: bool,
    /// Why its author may not do it any more.
    pub refusal: Option<Refusal>,
    pub author: Option<Author>,
    pub has_serial: bool,
    pub counters: Counters,
    pub keyed: KeyedOperation,
    /// The length of the encoded command.
    pub bytes: usize,
}

impl QueuedEntry {
    pub fn slot(&self) -> Slot {
        self.applied.slot
    }

    fn entry(&self) -> Entry<'_> {
        let QueuedEntry { time_ms, seed, execution, budget, has_serial, counters, ref keyed, .. } = *self;
        let (slot, author) = (self.slot(), self.author.as_ref());
        Entry { slot, time_ms, seed, execution, budget, author, has_serial, counters, keyed }
    }
}

/// What came of an entry on its database.
#[derive(Clone)]
pub(super) enum EntryResult {
    /// An earlier process of this replica had applied it. Its outcome and the slot of its execution, if they are still
    /// stored.
    Before(Option<(Slot, Outcome)>),
    Now(Conclusion),
    /// The database is damaged on this replica.
    Fenced(Rejection),
    /// The entry waits. It must be taken out of the sequence.
    Waits(Wait),
}

impl EntryResult {
    /// About how much memory the answer takes, in bytes.
    fn bytes(&self) -> usize {
        let outcome = match self {
            EntryResult::Before(Some((_, outcome))) => outcome,
            EntryResult::Now(conclusion) => &conclusion.outcome,
            EntryResult::Before(None) | EntryResult::Fenced(_) | EntryResult::Waits(_) => return 0,
        };
        match outcome {
            Ok(d3b::Answer::Results(results)) => {
                results.iter().flat_map(|result| &result.rows).flatten().map(|value| 32 + value.as_ref().size()).sum()
            }
            Ok(d3b::Answer::Catalogue { .. }) | Err(_) => 0,
        }
    }
}

enum Attempt {
    Before(Option<(Slot, Outcome)>),
    Now(Execution),
}

/// Executes the entries of a sequence.
pub(super) trait Executor {
    /// The database of the sequence, opened if necessary.
    fn database(&mut self) -> Result<&mut Database, ApplyError>;

    /// Executes an entry in the open transaction.
    fn execute(&mut self, entry: Entry<'_>) -> Result<Execution, ApplyError>;

    /// Drops what was cached from the transaction, because SQLite has rolled it back.
    fn forget(&mut self) {}
}

/// What decides whether the transaction of a sequence can be held.
pub(super) struct Size {
    pub entries: usize,
    /// About how much memory the entries and their answers take, in bytes.
    pub bytes: usize,
    /// Whether a new entry attaches a file. The search for unused files only sees what is committed.
    pub has_media: bool,
}

/// The entries, and the results of the first ones.
#[derive(Default)]
pub(super) struct Sequence {
    /// In the order of slots.
    entries: Vec<QueuedEntry>,
    /// The results of the first entries. The other entries wait.
    results: Vec<EntryResult>,
    /// The results before this index are committed, the others are in the open transaction.
    open: usize,
    /// The results before this index were returned while their transaction stayed open.
    returned: usize,
    /// Whether the database has commits that are not synced.
    dirty: bool,
}

impl Sequence {
    pub fn push(&mut self, entry: QueuedEntry) {
        debug_assert!(self.entries.last().is_none_or(|last| last.slot() < entry.slot()), "entries come in order");
        self.entries.push(entry);
    }

    fn check(&self) {
        let Sequence { entries, results, open, returned, .. } = self;
        debug_assert!(*open <= results.len() && results.len() <= entries.len(), "only results are committed");
        debug_assert!(*returned <= entries.len(), "only results are returned");
    }

    /// How many entries wait.
    pub fn waiting(&self) -> usize {
        self.entries.len() - self.results.len()
    }

    /// Whether the database has new commits since the last call that are not synced.
    pub fn take_dirty(&mut self) -> bool {
        std::mem::take(&mut self.dirty)
    }

    /// About how much memory the last answer takes, in bytes.
    pub fn last_answer_bytes(&self) -> usize {
        self.results.last().map_or(0, EntryResult::bytes)
    }

    /// Who has sent the first entry.
    pub fn first_client(&self) -> Client {
        let author = self.entries.first().and_then(|entry| entry.author.as_ref());
        author.map_or(Client::Host, |author| Client::of(&author.identity, author.address))
    }

    pub fn first_slot(&self) -> Option<Slot> {
        self.entries.first().map(QueuedEntry::slot)
    }

    /// The slot of the first entry that waits.
    pub fn first_waiting(&self) -> Option<Slot> {
        self.entries.get(self.results.len()).map(QueuedEntry::slot)
    }

    /// Drops the results in the open transaction, which was rolled back. Their entries wait again.
    pub fn rewind(&mut self) {
        self.check();
        self.results.truncate(self.open);
    }

    /// The results that were not returned before, and the entries that still wait.
    pub fn end(mut self) -> (impl Iterator<Item = (Applied, EntryResult)>, Vec<QueuedEntry>) {
        let waiting = self.entries.split_off(self.results.len());
        let results = self.entries.into_iter().map(|entry| entry.applied).zip(self.results);
        (results.skip(self.returned), waiting)
    }

    /// Returns the results that were not returned before, and keeps them.
    pub fn return_results(&mut self) -> Vec<(Applied, EntryResult)> {
        let new = std::mem::replace(&mut self.returned, self.results.len())..;
        let entries = self.entries[new.clone()].iter().map(|entry| entry.applied.clone());
        entries.zip(self.results[new].iter().cloned()).collect()
    }

    pub fn has_returned(&self) -> bool {
        self.returned > 0
    }

    pub fn size(&self) -> Size {
        // The others were checked when their transaction was held.
        let new = &self.entries[self.returned..];
        Size {
            entries: self.entries.len(),
            bytes: self
                .entries
                .iter()
                .map(|entry| entry.bytes)
                .chain(self.results.iter().map(EntryResult::bytes))
                .sum(),
            has_media: new.iter().any(|entry| entry.keyed.operation.blob().is_some()),
        }
    }

    /// Commits the entries whose results were returned, and forgets them. Applies them again if they were rolled back.
    ///
    /// # Errors
    /// As for [`Sequence::advance`].
    pub fn settle(&mut self, executor: &mut impl Executor) -> Result<(), (Slot, ApplyError)> {
        while self.results.len() < self.returned {
            self.step(executor)?;
        }
        self.commit(executor)?;
        self.entries.drain(..self.returned);
        self.results.drain(..self.returned);
        self.open = self.results.len();
        self.returned = 0;
        self.check();
        Ok(())
    }

    /// Takes out the last entry if it waits.
    pub fn take_waiting(&mut self) -> Option<(QueuedEntry, Wait)> {
        let result = self.results.pop_if(|last| matches!(last, EntryResult::Waits(_)))?;
        let (Some(entry), EntryResult::Waits(wait)) = (self.entries.pop(), result) else { return None };
        self.check();
        Some((entry, wait))
    }

    /// Applies all waiting entries, in the open transaction.
    ///
    /// # Errors
    /// The entry that could not be applied, and why. It waits, and so do the entries after it.
    pub fn advance(&mut self, executor: &mut impl Executor) -> Result<(), (Slot, ApplyError)> {
        while self.step(executor)? {}
        Ok(())
    }

    /// Applies the first waiting entry; `false` if none waits.
    ///
    /// # Errors
    /// As for [`Sequence::advance`].
    pub fn step(&mut self, executor: &mut impl Executor) -> Result<bool, (Slot, ApplyError)> {
        let Some(slot) = self.first_waiting() else { return Ok(false) };
        let result = self.apply_next(executor).map_err(|error| (slot, error))?;
        self.results.push(result);
        self.check();
        Ok(true)
    }

    fn apply_next(&mut self, executor: &mut impl Executor) -> Result<EntryResult, ApplyError> {
        let index = self.results.len();
        match self.attempt(index, executor)? {
            Attempt::Before(recalled) => {
                // The earlier process may have died before it synced the commit, so the next checkpoint must sync it.
                self.dirty |= !planted::breaks(Planted::EarlierProcessTakenForSynced);
                Ok(EntryResult::Before(recalled))
            }
            Attempt::Now(Execution::Waits(wait)) => Ok(EntryResult::Waits(wait)),
            Attempt::Now(Execution::Done(conclusion)) => {
                if executor.database()?.end_virtual_use()? {
                    self.dirty = true;
                    self.open = index + 1;
                }
                Ok(EntryResult::Now(conclusion))
            }
            Attempt::Now(Execution::Ended(rejection)) => self.redo(executor, rejection).map(EntryResult::Now),
        }
    }

    /// Executes an entry, unless its database has already applied it. All executions go through here, also repeated
    /// ones.
    fn attempt(&self, index: usize, executor: &mut impl Executor) -> Result<Attempt, ApplyError> {
        let entry = self.entries[index].entry();
        let database = executor.database()?;
        if entry.slot <= database.state.slot {
            return Ok(Attempt::Before(requests::recall(database, entry)?));
        }
        database.begin()?;
        if self.entries[index].voided {
            return Ok(Attempt::Now(apply::reject_voided(database, entry)?));
        }
        if let Some(refusal) = self.entries[index].refusal {
            return Ok(Attempt::Now(Execution::Done(apply::refuse(database, entry, refusal.into())?)));
        }
        executor.execute(entry).map(Attempt::Now)
    }

    /// After a rejection for which SQLite has rolled back the transaction: executes the earlier entries of the
    /// transaction again, and stores the rejection after them. Then commits, so that no entry is repeated more than
    /// once.
    fn redo(&mut self, executor: &mut impl Executor, rejection: Rejection) -> Result<Conclusion, ApplyError> {
        let index = self.results.len();
        executor.forget();
        executor.database()?.forget_transaction()?;
        if planted::breaks(Planted::EndedTransactionNotDoneAgain) {
            self.open = index;
        }
        for earlier in self.open..index {
            let EntryResult::Now(before) = &self.results[earlier] else { continue };
            let same = match self.attempt(earlier, executor)? {
                Attempt::Now(Execution::Done(again)) => again == *before,
                Attempt::Now(Execution::Waits(_) | Execution::Ended(_)) | Attempt::Before(_) => false,
            };
            if !same {
                return Err(ApplyError::Contradiction("an operation that was done again came out differently"));
            }
        }
        let database = executor.database()?;
        database.begin()?;
        let conclusion = apply::conclude(database, self.entries[index].entry(), Err(rejection), "")?;
        database.commit()?;
        self.dirty = true;
        self.open = index + 1;
        Ok(conclusion)
    }

    /// Commits the open transaction, if there is one.
    ///
    /// # Errors
    /// The last entry, and why the transaction was not committed.
    pub fn commit(&mut self, executor: &mut impl Executor) -> Result<(), (Slot, ApplyError)> {
        let slot = self.entries.last().map_or(Slot::ZERO, QueuedEntry::slot);
        let mut commit = || -> Result<(), ApplyError> {
            let database = executor.database()?;
            if database.in_transaction() {
                self.dirty = true;
                database.commit()?;
            }
            Ok(())
        };
        commit().map_err(|error| (slot, error))?;
        self.committed();
        Ok(())
    }

    /// The caller has committed the transaction.
    pub fn committed(&mut self) {
        self.open = self.results.len();
    }

    /// Rejects all entries that are not committed, because the database is damaged.
    pub fn fence(&mut self, rejection: &Rejection) {
        for result in &mut self.results[self.open..] {
            if matches!(result, EntryResult::Now(_)) {
                *result = EntryResult::Fenced(rejection.clone());
            }
        }
        self.results.resize_with(self.entries.len(), || EntryResult::Fenced(rejection.clone()));
        self.open = self.results.len();
    }
}
