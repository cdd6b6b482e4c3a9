//! The slow half of a catalogue change: building the file of a new database, or saving the idempotency keys of a name that a
//! drop or a rename has released.
//!
//! The catalogue decides the outcome of a change from its own rows and commits it immediately. The file work then runs
//! as a [`FileTask`] in a separate queue, after the previous database with that name has applied its entries, so only
//! requests for that name are blocked. A rename's task runs in the queue of its database, between the entries for the two
//! names. The client receives its response when the task has finished.
//!
//! If building a file crashes every replica, the cluster voids the entry even though the catalogue has committed it.
//! The new database then keeps the contents of the one it replaces, or stays empty.
//!
//! Tasks are idempotent and derived from the catalogue's history, so recovery simply runs them again.

use d3b::entry::Applied;
use d3b::lineage::RestoreOrigin;
use d3b::{CatalogueChange, DatabaseId, DatabaseName};
use d3b_sqlite::context::OperationContext;
use rusqlite::Connection;

use crate::Blobs;
use crate::database::keys::inheritance::{self, KeyExport, KeyRow};
use crate::database::storage::watermarks::Watermarks;
use crate::database::{changes, media};
use crate::entry::Entry;
use crate::error::InstallError;
use crate::image::{DatabaseImage, install};

pub(crate) struct FileTask {
    pub name: DatabaseName,
    /// The result of the catalogue change, held back until the task has finished.
    pub result: Applied,
    pub inheritance: Inheritance,
    pub kind: TaskKind,
    pub is_voided: bool,
    pub stage: TaskStage,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum TaskKind {
    Create,
    Drop,
    Rename,
}

pub(crate) enum TaskStage {
    /// Waiting for earlier work on its name, see [`crate::schedule::handover`].
    Blocked,
    Started,
    Exporting(Box<KeyExport>),
    /// The keys of the released name are saved, or lost on this replica.
    Exported,
}

/// State that the next database with the same name inherits: idempotency keys and, after a replacement, media and the
/// change feed setting.
#[derive(Debug, Clone)]
pub(crate) struct Inheritance {
    pub source: InheritanceSource,
    /// The keys of writes that the source failed to apply on this replica. Other replicas may have applied them.
    pub unapplied: Vec<KeyRow>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum InheritanceSource {
    /// The keys of dropped databases that are stored in the catalogue.
    DroppedKeys,
    Database(DatabaseId),
    /// The previous database is unusable on this replica, for the given reason.
    Lost(String),
}

/// The state of a task after a job has run one step.
pub(crate) enum TaskProgress {
    Finished,
    /// The engine must unblock the task, or store a batch of keys in the catalogue.
    Waiting,
}

impl FileTask {
    /// Runs the next step. `id` is the database to create or rename, and `entry` the catalogue change.
    ///
    /// # Errors
    /// A local failure, or [`InstallError::Unusable`] if the database cannot be created on this replica at all.
    pub fn run(
        &mut self,
        watermarks: &Watermarks,
        id: DatabaseId,
        entry: Entry<'_>,
        blobs: &dyn Blobs,
    ) -> Result<TaskProgress, InstallError> {
        match (&self.stage, self.kind) {
            (TaskStage::Blocked, _) => Ok(TaskProgress::Waiting),
            (TaskStage::Exported, _) => Ok(TaskProgress::Finished),
            (_, TaskKind::Drop | TaskKind::Rename) => self.export(watermarks, entry).map(|()| TaskProgress::Waiting),
            (_, TaskKind::Create) => self.create(watermarks, id, entry, blobs).map(|()| TaskProgress::Finished),
        }
    }

    /// Reads the next batch of keys. After a failure the export starts over, which only stores some keys twice.
    fn export(&mut self, watermarks: &Watermarks, entry: Entry<'_>) -> Result<(), InstallError> {
        let Inheritance { source, unapplied } = &self.inheritance;
        let discards_keys = self.is_voided
            || matches!(entry.keyed.operation.change(), Some(CatalogueChange::Delete { discard_keys: true, .. }));
        let mut export = match (std::mem::replace(&mut self.stage, TaskStage::Started), source) {
            (TaskStage::Exporting(export), _) => export,
            _ if discards_keys => Box::new(KeyExport::discarded(entry)),
            (_, InheritanceSource::Lost(reason)) => return Err(InstallError::Unusable(reason.clone())),
            (_, InheritanceSource::DroppedKeys) => Box::new(KeyExport::new(None, unapplied, entry)?),
            (_, InheritanceSource::Database(id)) => {
                Box::new(KeyExport::new(Some(open(watermarks, *id)?.into_connection()?), unapplied, entry)?)
            }
        };
        // A job that was interrupted has left its batch behind.
        if export.batch.is_none() {
            export.read_batch()?;
        }
        self.stage = TaskStage::Exporting(export);
        Ok(())
    }

    fn create(
        &self,
        watermarks: &Watermarks,
        id: DatabaseId,
        entry: Entry<'_>,
        blobs: &dyn Blobs,
    ) -> Result<(), InstallError> {
        let directory = &watermarks.directory;
        let operation = &entry.keyed.operation;
        if install::is_installed(directory, id)? {
            return Ok(());
        }
        let from = match &self.inheritance.source {
            InheritanceSource::Database(source) => open(watermarks, *source)?,
            InheritanceSource::DroppedKeys => open(watermarks, DatabaseId::catalogue())?,
            InheritanceSource::Lost(reason) => return Err(InstallError::Unusable(reason.clone())),
        };
        if self.is_voided && self.inheritance.source != InheritanceSource::DroppedKeys {
            return install::install_unchanged(directory, id, entry.slot, from);
        }
        let from = from.into_connection()?;
        let is_replacement = self.inheritance.source != InheritanceSource::DroppedKeys;
        let origin = operation.restore_origin();
        let has_own_keys = origin == Some(&RestoreOrigin::Backup);
        let inherits_keys = !is_replacement && !has_own_keys;
        if inherits_keys && inheritance::incomplete_export(&from, &self.name, entry.slot, entry.time_ms)?.is_some() {
            let reason = "its idempotency keys were lost; if no peer repairs this, drop the database again";
            return Err(InstallError::Unusable(reason.to_owned()));
        }
        let inherit = |to: &Connection| self.inherit(&from, entry, to);
        let install = |upload| install::install_upload(directory, id, entry.slot, upload, &inherit);
        // A zero-length upload is an empty database. It may replace a large one, so it must fit on a full disk.
        let Some(blob) = operation.blob().filter(|blob| blob.size > 0 && !self.is_voided) else {
            let context = OperationContext { uses_reserve: true, ..OperationContext::default() };
            return context.run(|| install(None)).0;
        };
        let path = blobs.path(&blob.digest).ok_or(InstallError::Missing(blob))?;
        if origin.is_none() {
            return install(Some((blob, &path)));
        }
        install::install_copy(directory, id, entry.slot, blob, &path, &|to| {
            if has_own_keys {
                Ok(())
            } else {
                to.execute("DELETE FROM sqlite_d3b_requests", []).and_then(|_| inherit(to))
            }
        })
    }

    /// `from` is a connection to the database being inherited from.
    fn inherit(&self, from: &Connection, entry: Entry<'_>, to: &Connection) -> rusqlite::Result<()> {
        // A copy of a database comes with its own media.
        let inherits_media = entry.keyed.operation.restore_origin().is_none();
        if self.inheritance.source == InheritanceSource::DroppedKeys {
            inheritance::copy_dropped_keys(from, &self.name, to, entry)?;
        } else {
            inheritance::copy_keys(from, to, entry)?;
            changes::inherit(from, to, entry.slot)?;
            if inherits_media {
                media::inherit(from, to)?;
            }
        }
        inheritance::add_unapplied(&self.inheritance.unapplied, to, entry.slot)
    }
}

fn open(watermarks: &Watermarks, id: DatabaseId) -> Result<DatabaseImage, InstallError> {
    DatabaseImage::open(watermarks, id).map_err(|error| InstallError::of_predecessor(error, &watermarks.path(id)))
}
