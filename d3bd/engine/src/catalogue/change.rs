//! Executes an entry on the catalogue. One that creates, replaces or restores databases also makes their files: whether a file can
//! be used is a part of its outcome.

use std::ops::ControlFlow;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use d3b::{Answer, BlobReference, CatalogueChange, DatabaseId, DatabaseName, Operation, Rejection};
use d3b_sqlite::error::OperationError;

use super::Changed;
use super::install::{Plan, install_copy};
use super::restore::{Gathered, LocalBackup};
use super::revoked::Revoked;
use crate::Blobs;
use crate::database::apply::{self, Conclusion, Execution};
use crate::database::watermarks::Watermarks;
use crate::database::{self, Database, requests};
use crate::entry::Entry;
use crate::error::{ApplyError, DatabaseError, InstallError};

/// What a job of the catalogue must know of the engine, and what it tells the engine.
pub(crate) struct CatalogueWork {
    directory: PathBuf,
    watermarks: Arc<Watermarks>,
    pub revoked: Revoked,
    /// Whether an earlier job has met [`Obstacle::Database`], and the engine has removed it.
    is_planned: bool,
    /// The damage of the database that the entry replaces or drops, if that one is not served.
    damage: Option<String>,
    /// Why the entry was not applied.
    pub obstacle: Option<Obstacle>,
    /// The databases that cannot be served any more, and why.
    pub damaged: Vec<(DatabaseId, String)>,
}

pub(crate) enum Obstacle {
    /// This replica does not have a file.
    File(BlobReference),
    /// The engine must know which database the change concerns, and that one must commit its entries first.
    Database(Changed),
}

impl CatalogueWork {
    pub fn new(
        directory: &Path,
        watermarks: Arc<Watermarks>,
        revoked: Revoked,
        is_planned: bool,
        damage: Option<String>,
    ) -> CatalogueWork {
        let directory = directory.to_owned();
        CatalogueWork { directory, watermarks, revoked, is_planned, damage, obstacle: None, damaged: Vec::new() }
    }

    /// Executes an entry in the open transaction.
    pub fn execute(
        &mut self,
        catalogue: &mut Database,
        entry: Entry<'_>,
        blobs: &dyn Blobs,
    ) -> Result<Execution, ApplyError> {
        let operation = &entry.keyed.operation;
        let execution = match (operation, operation.database()) {
            (Operation::Catalogue(change), _) => match (apply::conclude_by_key(catalogue, entry)?, change) {
                (Some(conclusion), _) => Execution::Done(conclusion),
                (None, CatalogueChange::Restore { manifest }) => self.restore(catalogue, entry, *manifest, blobs)?,
                (None, change) => self.change(catalogue, entry, change, blobs)?,
            },
            (_, db) if db.is_catalogue() => apply::execute(catalogue, entry, None)?,
            (_, db) => apply::reject_unknown_database(catalogue, entry, &db)?,
        };
        if let Execution::Done(Conclusion { outcome: Ok(_), executed_at, .. }) = &execution
            && *executed_at == entry.slot
            && operation.changes_accounts()
        {
            self.revoked.changed = entry.slot;
            super::set_revoked(catalogue, &self.revoked)?;
        }
        Ok(execution)
    }

    fn wait(&mut self, obstacle: Obstacle) -> Execution {
        self.obstacle = Some(obstacle);
        Execution::Waits
    }

    fn change(
        &mut self,
        catalogue: &mut Database,
        entry: Entry<'_>,
        change: &CatalogueChange,
        blobs: &dyn Blobs,
    ) -> Result<Execution, ApplyError> {
        let operation = &entry.keyed.operation;
        let rows = |catalogue: &mut Database| super::change(catalogue, entry, change);
        let files = |work: &mut CatalogueWork, catalogue: &Database, changed: &Changed| {
            if !work.is_planned && (changed.replaced.is_some() || operation.may_concern_any()) {
                return Ok(Some(Obstacle::Database(changed.clone())));
            }
            // A file without bytes is an empty database.
            let blob = operation.blob().filter(|blob| blob.size > 0);
            match (blob, blob.and_then(|blob| blobs.path(&blob.digest))) {
                (Some(missing), None) => Ok(Some(Obstacle::File(missing))),
                (Some(blob), Some(path)) if matches!(change, CatalogueChange::RestoreDatabase { .. }) => {
                    install_copy(&work.directory, changed.id, entry.slot, (blob, &path))
                        .map_err(ApplyError::Install)?;
                    Ok(None)
                }
                (blob, path) => work.make_files(catalogue, changed, entry, blob.zip(path.as_deref())).map(|()| None),
            }
        };
        let answer = |changed: Changed| match changed.result {
            Some(result) => Answer::Results(vec![result]),
            None => Answer::Catalogue { id: changed.id, name: changed.name, replaced: changed.replaced.is_some() },
        };
        Ok(match self.change_rows_and_files(catalogue, entry, blobs, rows, files)? {
            ControlFlow::Continue(changed) => {
                Execution::Done(apply::conclude(catalogue, entry, changed.map(answer), "")?)
            }
            ControlFlow::Break(execution) => execution,
        })
    }

    /// Restores a backup, if the catalogue is empty.
    fn restore(
        &mut self,
        catalogue: &mut Database,
        entry: Entry<'_>,
        manifest: BlobReference,
        blobs: &dyn Blobs,
    ) -> Result<Execution, ApplyError> {
        let restored = match LocalBackup::gather(catalogue, manifest, blobs)? {
            Gathered::Missing(blob) => return Ok(self.wait(Obstacle::File(blob))),
            Gathered::Refused(rejection) => Err(rejection),
            Gathered::Complete(backup) => {
                let (from, names) = backup.open()?;
                let rows = |to: &mut Database| super::restore(to, &from, &names, entry);
                let files = |work: &mut CatalogueWork, _: &Database, made: &_| {
                    backup.install(&work.directory, entry.slot, made).map(|()| None)
                };
                match self.change_rows_and_files(catalogue, entry, blobs, rows, files)? {
                    ControlFlow::Continue(restored) => restored,
                    ControlFlow::Break(execution) => return Ok(execution),
                }
            }
        };
        let answer = Answer::Catalogue { id: catalogue.id, name: DatabaseName::catalogue(), replaced: false };
        let change = format!("restore {}", manifest.digest);
        Ok(Execution::Done(apply::conclude(catalogue, entry, restored.map(|_| answer), &change)?))
    }

    /// Changes rows of the catalogue, and then creates files. If a file is rejected or the entry must wait, rolls back the
    /// rows. Breaks if the entry cannot be concluded now.
    fn change_rows_and_files<T>(
        &mut self,
        catalogue: &mut Database,
        entry: Entry<'_>,
        blobs: &dyn Blobs,
        rows: impl FnOnce(&mut Database) -> Result<T, OperationError>,
        files: impl FnOnce(&mut CatalogueWork, &Database, &T) -> Result<Option<Obstacle>, ApplyError>,
    ) -> Result<ControlFlow<Execution, Result<T, Rejection>>, ApplyError> {
        // The commit after this entry releases it.
        catalogue.run_own("/*d3b*/SAVEPOINT d3b_change")?;
        let result = match apply::atomically(catalogue, entry, false, rows) {
            Err(OperationError::Failed(error)) => return Err(error.into()),
            Err(OperationError::Rejected(rejection)) if catalogue.has_ended() => {
                return Ok(ControlFlow::Break(Execution::Ended(rejection)));
            }
            Err(OperationError::Rejected(rejection)) => ControlFlow::Continue(Err(rejection)),
            Ok(changed) => match files(self, catalogue, &changed) {
                Ok(None) => return Ok(ControlFlow::Continue(Ok(changed))),
                Ok(Some(obstacle)) => ControlFlow::Break(self.wait(obstacle)),
                Err(ApplyError::Install(InstallError::Rejected(rejection))) => ControlFlow::Continue(Err(rejection)),
                Err(ApplyError::Install(InstallError::Damaged(blob))) => {
                    tracing::error!(digest = %blob.digest, "an uploaded file is damaged on this disk, and is fetched from another replica");
                    blobs.set_aside(&blob.digest);
                    ControlFlow::Break(self.wait(Obstacle::File(blob)))
                }
                Err(error) => return Err(error),
            },
        };
        catalogue.recorder.discard();
        catalogue.keys_expire_at = None;
        catalogue.run_own("/*d3b*/ROLLBACK TO d3b_change")?;
        Ok(result)
    }

    /// Creates the file of a new database, which inherits the idempotency keys of its name. Those of a dropped database go to the
    /// catalogue. So a repeated request is not executed again in a later database with the same name.
    fn make_files(
        &mut self,
        catalogue: &Database,
        changed: &Changed,
        entry: Entry<'_>,
        image: Option<(BlobReference, &Path)>,
    ) -> Result<(), ApplyError> {
        let (directory, dropped) = (&*self.directory, Some((catalogue, &changed.name)));
        let plan = Plan { directory, id: changed.id, created: entry.slot, image, replaces: None, dropped };
        let Some(id) = changed.replaced else { return plan.install().map_err(ApplyError::Install) };
        if changed.made && database::path(directory, changed.id).exists() && !database::path(directory, id).exists() {
            // Only the catalogue has lost this entry: the new file is complete, and the old one was deleted afterwards.
            return Ok(());
        }
        let opened = match self.damage.take() {
            Some(problem) => Err(DatabaseError::Damaged(problem)),
            None => self.watermarks.open_writer(id),
        };
        let done = opened.map_err(ApplyError::from).and_then(|replaced| {
            let done = if changed.made {
                Plan { replaces: Some(&replaced), ..plan }.install().map_err(ApplyError::Install)
            } else {
                requests::keep(&replaced, catalogue, &changed.name, entry).map_err(ApplyError::from)
            };
            replaced.close_quickly();
            done
        });
        let Err(
            ApplyError::Database(DatabaseError::Damaged(problem)) | ApplyError::Install(InstallError::Inherit(problem)),
        ) = done
        else {
            return done;
        };
        if changed.made {
            // Without the keys, this replica might execute a request again that the others know to be repeated.
            let heir = (changed.id, format!("it could not inherit the keys of the one before: {problem}"));
            self.damaged = vec![heir, (id, problem)];
        } else {
            // A user may drop a database because it is damaged, so that must not fail.
            tracing::warn!(database = %id, problem, "the keys of a dropped database cannot be kept here");
        }
        Ok(())
    }
}
