//! Replays a log on copies of databases, for restores, branches, rollbacks and [local repairs](super::local_repair).
//!
//! A replay is crash recovery in another directory: a temporary engine opens a copy of the catalogue, and applies the entries after
//! its durable mark. Every entry therefore sees the accounts, names and quotas that it saw originally, even if the replay builds
//! only some of the databases.
//!
//! The results are compared with the fingerprints that were recorded when the entries were first applied. A fingerprint covers all
//! earlier entries of its database, so the last comparison for each database decides.

use std::collections::BTreeMap;
use std::path::Path;

use d3b::entry::{Applied, ChosenEntry, RecordedState};
use d3b::{BlobReference, DatabaseId, DatabaseName, Slot};

use super::Engine;
use crate::error::{DatabaseError, FailureKind, Fatal};
use crate::schedule::ReplayScope;
use crate::{Blobs, Options, catalogue};

/// Why a replay or a local repair failed.
#[derive(Debug, thiserror::Error)]
pub enum ReplayError {
    #[error("the log no longer has the entries after slot {0}")]
    Compacted(Slot),
    #[error("the replay does not reproduce the fingerprint recorded at slot {0}")]
    Mismatch(Slot),
    #[error("slot {0} cannot be applied")]
    Failed(Slot),
    /// An I/O error or resource exhaustion, so another attempt or another machine may succeed.
    #[error("the replay failed on this replica: {0}")]
    Local(String),
    #[error("slot {0} requires a file that is missing ({size} bytes, SHA-256 {digest})", size = .1.size, digest = .1.digest)]
    MissingFile(Slot, BlobReference),
    #[error("not enough disk space to replay the log")]
    DiskFull,
    #[error(transparent)]
    Apply(#[from] Fatal),
    #[error(transparent)]
    Database(DatabaseError),
}

impl<E: Into<DatabaseError>> From<E> for ReplayError {
    fn from(error: E) -> ReplayError {
        ReplayError::Database(error.into())
    }
}

/// A temporary engine. Its methods block, and need a stack of [`STACK_BYTES`](crate::STACK_BYTES).
#[derive(Debug)]
pub struct Replay {
    pub engine: Engine,
    /// The databases whose state differs from the recorded one, each with the first slot that differed.
    pub mismatches: BTreeMap<DatabaseId, Slot>,
    /// The entries that have stopped their database, each with the cause.
    pub stops: BTreeMap<Slot, ReplayError>,
    /// The dropped and replaced databases that still have files.
    ended: Vec<(DatabaseId, DatabaseName)>,
}

impl Replay {
    /// Opens the copies in a directory, which must include the catalogue.
    ///
    /// # Errors
    ///
    /// Same as [`Engine::open`].
    pub fn open(directory: &Path, scope: ReplayScope, options: Options) -> Result<Replay, Fatal> {
        let options = Options { is_replay: true, open_entries_max: 0, defers_on: None, ..options };
        let mut engine = Engine::open(directory, options)?;
        engine.scheduler.scope = scope;
        Ok(Replay { engine, mismatches: BTreeMap::new(), stops: BTreeMap::new(), ended: Vec::new() })
    }

    /// Applies and commits the next entries, which must be in slot order. Writes outside the scope may be omitted. `recorded` returns
    /// the state that the entry at a slot produced originally, if it is known.
    ///
    /// # Errors
    ///
    /// Fails if an entry cannot be applied. A mismatch is not an error, and neither is a corrupt database. In a backup, a
    /// failing entry or a missing file only stops its own database, see [`Replay::finish`].
    pub fn apply(
        &mut self,
        entries: &[ChosenEntry<'_>],
        recorded: impl Fn(Slot) -> Option<RecordedState>,
        blobs: &dyn Blobs,
    ) -> Result<(), ReplayError> {
        // The files of dropped databases are deleted at once, because a short log can create any number of large ones.
        let may_drop = |entry: &ChosenEntry<'_>| entry.command.is_some_and(|it| d3b::command::target(it).is_none());
        for end in (1..entries.len()).filter(|end| may_drop(&entries[end - 1])).chain([entries.len()]) {
            let before = self.engine.queued();
            self.run_until_idle(&entries[..end], &recorded, blobs)?;
            if self.is_backup() {
                self.delete_ended(before)?;
            }
        }
        Ok(())
    }

    /// Deletes the databases that have ended after `slot`, and earlier ones that no successor needs any more.
    fn delete_ended(&mut self, slot: Slot) -> Result<(), Fatal> {
        let Engine { router, scheduler, checkpointer, .. } = &mut self.engine;
        let ended = catalogue::ended_between(&router.catalogue, slot, scheduler.queued).map_err(super::failed(slot))?;
        self.ended.extend(ended.into_iter().map(|(database, _)| database));
        self.ended.retain(|(id, name)| router.handovers.concern(name) || !checkpointer.remove_files(scheduler, *id));
        Ok(())
    }

    fn run_until_idle(
        &mut self,
        entries: &[ChosenEntry<'_>],
        recorded: impl Fn(Slot) -> Option<RecordedState>,
        blobs: &dyn Blobs,
    ) -> Result<(), ReplayError> {
        loop {
            let queued = entries.partition_point(|entry| entry.slot <= self.engine.queued());
            let progress = self.engine.apply(&entries[queued..], blobs)?;
            let is_backup = self.is_backup();
            let scheduler = &mut self.engine.scheduler;
            let missing_files = if is_backup { scheduler.stop_waiting_for_files() } else { Vec::new() };
            let load = scheduler.load();
            if load.waiting_for_space > 0 {
                return Err(ReplayError::DiskFull);
            }
            if let Some((slot, blob)) = scheduler.needed_file() {
                return Err(ReplayError::MissingFile(slot, blob));
            }
            let known = self.stops.len();
            self.stops
                .extend(missing_files.into_iter().map(|(slot, blob)| (slot, ReplayError::MissingFile(slot, blob))));
            let has_ended = progress.applied.is_empty() && self.stops.len() == known;
            let is_stuck = has_ended && entries.last().is_some_and(|last| self.engine.queued() < last.slot);
            if is_stuck || load.suspended > self.stopped().len() {
                let failed = self.engine.scheduler.failures.entries().first().map(|entry| entry.slot);
                return Err(ReplayError::Failed(failed.unwrap_or(self.engine.committed().next())));
            }
            if has_ended {
                return Ok(());
            }
            for applied in &progress.applied {
                let Some(recorded) = recorded(applied.slot) else { continue };
                self.compare(applied, recorded);
                if applied.state().is_some_and(|state| state.is_rejected != recorded.is_rejected) {
                    let entry = entries.iter().find(|entry| entry.slot == applied.slot);
                    entry.map_or(Ok(()), |entry| self.distrust_subjects(entry))?;
                }
            }
        }
    }

    /// Applies the [parked](crate::catalogue::parked) entries of the copied catalogue, which precede the log.
    ///
    /// # Errors
    ///
    /// Same as [`Replay::apply`].
    pub fn apply_parked(&mut self, entries: &[ChosenEntry<'_>], blobs: &dyn Blobs) -> Result<(), ReplayError> {
        self.apply(entries, |_| None, blobs)?;
        self.engine.scheduler.queued = self.engine.queued().max(self.engine.resume_after());
        Ok(())
    }

    /// Ends a replay. A database that a failing entry has stopped keeps its last good state, which counts as a mismatch.
    ///
    /// # Errors
    ///
    /// Same as [`Replay::apply`].
    pub fn finish(&mut self, blobs: &dyn Blobs) -> Result<(), ReplayError> {
        while let Some((database, slot)) = self.stopped().pop() {
            let successors = self.engine.router.handovers.creating();
            self.mismatches.extend(successors.chain([database]).map(|id| (id, slot)));
            let scheduler = &mut self.engine.scheduler;
            self.stops.entry(slot).or_insert_with(|| match scheduler.failures.by_database[&database].kind {
                FailureKind::Environment | FailureKind::Sync | FailureKind::DiskFull => {
                    ReplayError::Local(scheduler.readers.pool.fenced(database).unwrap_or_default())
                }
                FailureKind::Corruption | FailureKind::Unexpected => ReplayError::Failed(slot),
            });
            scheduler.discard_if_failing(database);
            self.apply(&[], |_| None, blobs)?;
        }
        let committed = self.engine.committed();
        if committed < self.engine.queued() { Err(ReplayError::Failed(committed.next())) } else { Ok(()) }
    }

    /// False for a local repair.
    fn is_backup(&self) -> bool {
        !matches!(self.engine.scheduler.scope, ReplayScope::Database(_))
    }

    /// The databases of a backup that are suspended, each with the entry that keeps failing. The kind of error does not matter: one
    /// that seems to come from this machine may occur on every machine.
    fn stopped(&self) -> Vec<(DatabaseId, Slot)> {
        let scheduler = &self.engine.scheduler;
        if !self.is_backup() {
            return Vec::new();
        }
        scheduler.failures.out_of_service().filter_map(|id| Some((id, scheduler.record(id)?.first()?))).collect()
    }

    /// Records a mismatch for the databases that an entry names. The fingerprint of a catalogue change belongs to the catalogue,
    /// so it would not show that a database was replaced or renamed only in the replay, or only originally.
    fn distrust_subjects(&mut self, entry: &ChosenEntry<'_>) -> Result<(), Fatal> {
        let Some(Ok(command)) = entry.command.map(d3b::command::decode) else { return Ok(()) };
        let operation = &command.keyed.operation;
        for name in [&operation.subject()].into_iter().chain(operation.new_name()) {
            if let Some(id) = self.engine.router.resolve(name, entry.slot.next()).map_err(super::failed(entry.slot))? {
                self.mismatches.entry(id).or_insert(entry.slot);
            }
        }
        Ok(())
    }

    fn compare(&mut self, applied: &Applied, recorded: RecordedState) {
        if applied.state() == Some(recorded) {
            self.mismatches.remove(&recorded.database);
        } else if applied.fingerprint.is_some() || applied.stored_in() != recorded.database {
            self.mismatches.entry(recorded.database).or_insert(applied.slot);
            self.mismatches.entry(applied.stored_in()).or_insert(applied.slot);
        }
    }
}
