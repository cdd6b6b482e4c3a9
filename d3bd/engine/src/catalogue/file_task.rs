//! The slow half of a catalogue change: building the file of a new database, or saving the idempotency keys of a dropped one.
//!
//! The catalogue decides the outcome of a change from its own rows and commits it at once. The file work then runs as a
//! [`FileTask`] in a queue of its own, after the previous database with that name has applied its entries. So only requests for
//! that name wait for it. The client gets its response when the task has finished.
//!
//! Tasks are idempotent, and are derived from the catalogue's history, so recovery simply runs them again.

use std::path::Path;

use d3b::entry::Applied;
use d3b::{BlobReference, CatalogueChange, DatabaseId, DatabaseName, Operation};
use d3b_sqlite::room;
use rusqlite::Connection;

use super::install::{self, Plan};
use crate::Blobs;
use crate::database::inheritance::{self, KeyExport, KeyRow};
use crate::database::watermarks::Watermarks;
use crate::database::{changes, media};
use crate::entry::Entry;
use crate::error::{DatabaseError, InstallError};

pub(crate) struct FileTask {
    pub name: DatabaseName,
    /// The result of the catalogue change, held back until the task has finished.
    pub result: Applied,
    pub inheritance: Inheritance,
    pub kind: TaskKind,
}

pub(crate) enum TaskKind {
    Create,
    /// The export starts with the first job.
    Drop(Option<Box<KeyExport>>),
}

/// What a database leaves to the next one with its name: idempotency keys, and after a replacement also media and the change
/// feed setting.
#[derive(Debug, Clone)]
pub(crate) struct Inheritance {
    pub source: InheritanceSource,
    /// The keys of entries that the previous database failed to apply on this replica. Other replicas may have applied them.
    pub unapplied: Vec<KeyRow>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum InheritanceSource {
    /// The catalogue's keys of dropped databases.
    DroppedKeys,
    Database(DatabaseId),
    /// The previous database is unusable on this replica, for this reason.
    Lost(String),
}

/// How far a job has brought a task.
pub(crate) enum TaskProgress {
    Finished,
    /// The uploaded file must be fetched from a peer first.
    NeedsBlob(BlobReference),
    /// A batch of keys must be stored in the catalogue first.
    HasKeys,
}

impl FileTask {
    /// Runs the next step. `id` is the database to create, and `entry` the catalogue change.
    ///
    /// # Errors
    /// A local failure, or [`InstallError::Unusable`] if the database cannot be created on this replica at all.
    pub fn run(
        &mut self,
        directory: &Path,
        watermarks: &Watermarks,
        id: DatabaseId,
        entry: Entry<'_>,
        blobs: &dyn Blobs,
    ) -> Result<TaskProgress, InstallError> {
        let TaskKind::Drop(export) = &mut self.kind else {
            return match self.create(directory, watermarks, id, entry, blobs) {
                Err(InstallError::Damaged(blob)) => {
                    tracing::error!(digest = %blob.digest, "uploaded file is corrupt on this disk; fetching it from a peer");
                    blobs.set_aside(&blob.digest);
                    Ok(TaskProgress::NeedsBlob(blob))
                }
                progress => progress,
            };
        };
        // After a failure the export starts over, which only stores some keys twice.
        let mut current = match export.take() {
            Some(current) => current,
            None => {
                let source = match &self.inheritance.source {
                    InheritanceSource::DroppedKeys => None,
                    InheritanceSource::Database(source) => Some(open(watermarks, *source)?),
                    InheritanceSource::Lost(problem) => return Err(unusable_source(problem)),
                };
                Box::new(KeyExport::new(source, self.inheritance.unapplied.clone(), entry)?)
            }
        };
        if !current.read_batch()? {
            return Ok(TaskProgress::Finished);
        }
        *export = Some(current);
        Ok(TaskProgress::HasKeys)
    }

    /// Takes the keys that wait to be stored in the catalogue.
    pub fn take_keys(&mut self) -> Option<Vec<KeyRow>> {
        match &mut self.kind {
            TaskKind::Drop(Some(export)) => export.batch.take(),
            TaskKind::Drop(None) | TaskKind::Create => None,
        }
    }

    fn create(
        &self,
        directory: &Path,
        watermarks: &Watermarks,
        id: DatabaseId,
        entry: Entry<'_>,
        blobs: &dyn Blobs,
    ) -> Result<TaskProgress, InstallError> {
        let operation = &entry.keyed.operation;
        if install::is_installed(directory, id)? {
            return Ok(TaskProgress::Finished);
        }
        if let InheritanceSource::Lost(problem) = &self.inheritance.source {
            return Err(unusable_source(problem));
        }
        let from = match self.inheritance.source {
            InheritanceSource::Database(source) => open(watermarks, source)?,
            _ => open(watermarks, DatabaseId::catalogue())?,
        };
        let inherit = |to: &Connection| self.inherit(&from, entry, to);
        let plan = Plan { directory, id, created: entry.slot, image: None, inherit: &inherit };
        // A zero-length upload is an empty database. It may replace a large one, so it must fit on a full disk.
        let Some(blob) = operation.blob().filter(|blob| blob.size > 0) else {
            return room::using_reserve(|| plan.install()).map(|()| TaskProgress::Finished);
        };
        let Some(path) = blobs.path(&blob.digest) else { return Ok(TaskProgress::NeedsBlob(blob)) };
        if matches!(operation, Operation::Catalogue(CatalogueChange::RestoreDatabase { .. })) {
            install::install_copy(directory, id, entry.slot, (blob, &path))?;
        } else {
            Plan { image: Some((blob, &path)), ..plan }.install()?;
        }
        Ok(TaskProgress::Finished)
    }

    /// `from` is a connection to the source of the inheritance.
    fn inherit(&self, from: &Connection, entry: Entry<'_>, to: &Connection) -> rusqlite::Result<()> {
        if self.inheritance.source == InheritanceSource::DroppedKeys {
            inheritance::copy_dropped_keys(from, &self.name, to, entry)?;
        } else {
            inheritance::copy_keys(from, to, entry)?;
            changes::inherit(from, to, entry.slot)?;
            media::inherit(from, to)?;
        }
        inheritance::add_keys(&self.inheritance.unapplied, to)
    }
}

fn open(watermarks: &Watermarks, id: DatabaseId) -> Result<Connection, InstallError> {
    match watermarks.open_reader(id) {
        Ok((connection, ..)) => Ok(connection),
        Err(DatabaseError::Failed(error)) => Err(InstallError::Sqlite(error)),
        Err(DatabaseError::Damaged(problem)) => Err(unusable_source(&problem)),
    }
}

/// Without the keys, this replica could execute a retried request that its peers recognize as a duplicate.
fn unusable_source(problem: &str) -> InstallError {
    InstallError::Unusable(format!("the previous database with this name is unreadable: {problem}"))
}
