//! Entries that create, replace or drop a database. They change the catalogue and create the database's file.

use std::ops::ControlFlow;
use std::path::Path;

use d3b::{Answer, BlobReference, CatalogueChange, Rejection};
use d3b_sqlite::error::OperationError;
use d3b_sqlite::wal_index::log_path;

use super::Engine;
use super::error::ApplyError;
use crate::Blobs;
use crate::catalogue::install::{InstallError, Plan};
use crate::catalogue::{self, Changed};
use crate::database::apply::{self, Execution, Wait};
use crate::database::requests;
use crate::database::{self, Database};
use crate::entry::Entry;
use crate::error::DatabaseError;

/// A change takes long if it copies a file, or replaces or drops a database, that has at least this size, in bytes.
const LONG_BYTES: u64 = if cfg!(test) { 64 << 10 } else { 1 << 20 };

impl Engine {
    pub(super) fn change_catalogue(
        &mut self,
        entry: Entry<'_>,
        change: &CatalogueChange,
        blobs: &dyn Blobs,
    ) -> Result<Execution, ApplyError> {
        if let Some(conclusion) = apply::conclude_by_key(&mut self.catalogue, entry)? {
            return Ok(Execution::Done(conclusion));
        }
        // A file without bytes is an empty database.
        let image = match entry.keyed.operation.blob().filter(|blob| blob.size > 0) {
            None => None,
            Some(blob) => match blobs.path(&blob.digest) {
                Some(path) => Some((blob, path)),
                None => return Ok(Execution::Waits(Wait::Blob(blob))),
            },
        };
        let rows = |catalogue: &mut Database| catalogue::change(catalogue, entry, change);
        let files = |engine: &mut Engine, changed: &Changed| {
            if engine.takes_long(changed, entry)? {
                return Ok(ControlFlow::Break(Wait::Files(changed.clone())));
            }
            engine.install(changed, entry, image.as_ref().map(|(blob, path)| (*blob, &**path)))?;
            engine.keep_keys(changed, entry).map(ControlFlow::Continue)
        };
        let outcome = match self.change_rows_and_files(entry, blobs, rows, files)? {
            ControlFlow::Continue(changed) => changed.map(answer),
            ControlFlow::Break(execution) => return Ok(execution),
        };
        Ok(Execution::Done(apply::conclude(&mut self.catalogue, entry, outcome, "")?))
    }

    /// Changes rows of the catalogue, and then creates files. If a file is rejected or the entry must wait, rolls back the
    /// rows. Breaks if the entry cannot be concluded now.
    pub(super) fn change_rows_and_files<T>(
        &mut self,
        entry: Entry<'_>,
        blobs: &dyn Blobs,
        rows: impl FnOnce(&mut Database) -> Result<T, OperationError>,
        files: impl FnOnce(&mut Engine, &T) -> Result<ControlFlow<Wait>, ApplyError>,
    ) -> Result<ControlFlow<Execution, Result<T, Rejection>>, ApplyError> {
        self.catalogue.run_own("/*d3b*/SAVEPOINT d3b_change")?;
        let changed = match apply::atomically(&mut self.catalogue, entry, false, rows) {
            Ok(changed) => changed,
            Err(OperationError::Rejected(rejection)) if self.catalogue.has_ended() => {
                return Ok(ControlFlow::Break(Execution::Ended(rejection)));
            }
            Err(OperationError::Rejected(rejection)) => {
                self.catalogue.keys_expire_at = None;
                self.catalogue.run_own("/*d3b*/RELEASE d3b_change")?;
                return Ok(ControlFlow::Continue(Err(rejection)));
            }
            Err(OperationError::Failed(error)) => return Err(error.into()),
        };
        let result = match files(self, &changed) {
            Ok(ControlFlow::Break(wait)) => ControlFlow::Break(Execution::Waits(wait)),
            Ok(ControlFlow::Continue(())) => {
                self.names.clear();
                self.catalogue.run_own("/*d3b*/RELEASE d3b_change")?;
                return Ok(ControlFlow::Continue(Ok(changed)));
            }
            Err(ApplyError::Install(InstallError::Rejected(rejection))) => ControlFlow::Continue(Err(rejection)),
            Err(ApplyError::Install(InstallError::Damaged(blob))) => {
                // The entry is applied again when another replica has sent the file.
                tracing::error!(digest = %blob.digest, "an uploaded file is damaged on this disk, and is fetched from another replica");
                blobs.set_aside(&blob.digest);
                ControlFlow::Break(Execution::Waits(Wait::Blob(blob)))
            }
            Err(error) => return Err(error),
        };
        self.catalogue.recorder.discard();
        self.catalogue.keys_expire_at = None;
        self.catalogue.run_own("/*d3b*/ROLLBACK TO d3b_change")?;
        self.catalogue.run_own("/*d3b*/RELEASE d3b_change")?;
        Ok(result)
    }

    /// Whether the files of a change take so long that other databases should not wait for them.
    fn takes_long(&mut self, changed: &Changed, entry: Entry<'_>) -> Result<bool, ApplyError> {
        if let Some(replaced) = changed.replaced.filter(|id| self.background.held_after(*id).is_some()) {
            // The change must not wait for the repair, which is of no use any more.
            self.give_repair_up(replaced);
        }
        if !self.background.is_enabled() || self.postponed.was_tried(entry.slot) {
            return Ok(false);
        }
        if changed.replaced.is_some_and(|id| self.background.has(id)) {
            return Ok(true);
        }
        if let Some(state) = &mut self.lane_order {
            // Tests put off changes at random.
            return Ok(d3b::splitmix64(state) & 1 == 0);
        }
        let length = |path: &Path| std::fs::metadata(path).map_or(0, |file| file.len());
        let replaced = changed.replaced.map(|id| database::path(self.databases.directory(), id));
        let replaced = replaced.map_or(0, |path| length(&path) + length(&log_path(&path)));
        let copied = entry.keyed.operation.blob().map_or(0, |blob| blob.size);
        Ok(replaced + copied >= LONG_BYTES || requests::has_many_dropped(&self.catalogue, &changed.name)?)
    }

    /// Stores the keys of a dropped database in the catalogue, so that a repeated request is not executed again in a
    /// new database with the same name.
    fn keep_keys(&mut self, changed: &Changed, entry: Entry<'_>) -> Result<(), ApplyError> {
        if changed.made || self.postponed.has_made(entry.slot) {
            return Ok(());
        }
        let at = (entry.slot, entry.time_ms);
        let kept = match self.databases.fenced(changed.id) {
            Some(problem) => Err(DatabaseError::Damaged(problem.to_owned())),
            None => self.databases.get(changed.id).and_then(|database| {
                let mut last = None;
                loop {
                    last = requests::keep(database, &self.catalogue, &changed.name, at, last)?;
                    if last.is_none() {
                        return Ok(());
                    }
                }
            }),
        };
        match kept {
            // A damaged database is repaired by dropping and creating it again, so that must not fail.
            Err(DatabaseError::Damaged(problem)) => {
                tracing::warn!(database = %changed.id, problem, "the keys of a dropped database cannot be kept here");
                Ok(())
            }
            result => Ok(result?),
        }
    }

    /// Creates the file of a new database.
    fn install(
        &mut self,
        changed: &Changed,
        entry: Entry<'_>,
        image: Option<(BlobReference, &Path)>,
    ) -> Result<(), ApplyError> {
        if !changed.made {
            return Ok(());
        }
        let directory = self.databases.directory().to_owned();
        let (id, created, replaces, dropped) = (changed.id, entry.slot, None, None);
        let mut plan = Plan { directory: &directory, id, created, image, replaces, dropped };
        let Some(replaced) = changed.replaced else {
            plan.dropped = Some((&self.catalogue, &changed.name));
            return plan.install().map_err(ApplyError::Install);
        };
        // The new database inherits the keys of all earlier operations.
        let problem = match self.databases.fenced(replaced) {
            Some(problem) => problem.to_owned(),
            None => match self.databases.get(replaced) {
                Err(DatabaseError::Damaged(problem)) => problem,
                Err(DatabaseError::Failed(error)) => return Err(error.into()),
                Ok(database) => {
                    plan.replaces = Some(database);
                    match plan.install() {
                        Err(InstallError::Inherit(problem)) => problem,
                        result => return result.map_err(ApplyError::Install),
                    }
                }
            },
        };
        // Without the keys, this replica might execute a request again that the others know to be repeated.
        self.fence(changed.id, format!("it could not inherit the keys of the one before: {problem}"));
        self.fence(replaced, problem);
        Ok(())
    }
}

fn answer(changed: Changed) -> Answer {
    match changed.result {
        Some(result) => Answer::Results(vec![result]),
        None => Answer::Catalogue { id: changed.id, name: changed.name, replaced: changed.replaced.is_some() },
    }
}
