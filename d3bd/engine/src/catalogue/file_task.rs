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
use crate::database::{Database, apply, changes, media};
use crate::entry::Entry;
use crate::error::{ApplyError, FailureKind, InstallError};
use crate::image::DatabaseImage;
use crate::image::install::{self, NewDatabase};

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
/// change feed setting. The time zone is not inherited: it changes the results of SQL, and a drop may abandon a predecessor
/// before that has applied a change to it.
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
            (_, TaskKind::Drop | TaskKind::Rename) => {
                self.export(watermarks, id, entry).map(|()| TaskProgress::Waiting)
            }
            (_, TaskKind::Create) => self.create(watermarks, id, entry, blobs).map(|()| TaskProgress::Finished),
        }
    }

    /// Reads the next batch of keys. After a failure the export starts over, which only stores some keys twice.
    fn export(&mut self, watermarks: &Watermarks, id: DatabaseId, entry: Entry<'_>) -> Result<(), InstallError> {
        let own = Inheritance { source: InheritanceSource::Database(id), unapplied: Vec::new() };
        let Inheritance { source, unapplied } = if self.kind == TaskKind::Rename { &own } else { &self.inheritance };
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
        let new = NewDatabase { directory: &watermarks.directory, id, created: entry.slot };
        let operation = &entry.keyed.operation;
        if install::is_installed(new.directory, id)? {
            return Ok(());
        }
        let from = self.open_source(watermarks)?;
        if self.is_voided && self.inheritance.source != InheritanceSource::DroppedKeys {
            return new.install_unchanged(from);
        }
        let from = from.into_connection()?;
        let origin = operation.restore_origin();
        let has_own_keys = origin == Some(&RestoreOrigin::Backup);
        if !has_own_keys && self.lacks_keys(&from, entry)? {
            let reason = "its idempotency keys were lost; if no peer repairs this, drop the database again";
            return Err(InstallError::Unusable(reason.to_owned()));
        }
        let inherit = |to: &Connection| self.inherit(&from, entry, to);
        // A zero-length upload is an empty database. It may replace a large one, so it must fit on a full disk.
        let Some(blob) = operation.blob().filter(|blob| blob.size > 0 && !self.is_voided) else {
            let context = OperationContext { uses_reserve: true, ..OperationContext::default() };
            return context.run(|| new.install_upload(None, &inherit)).0;
        };
        let path = blobs.path(&blob.digest).ok_or(InstallError::Missing(blob))?;
        if origin.is_none() {
            return new.install_upload(Some((blob, &path)), &inherit);
        }
        if has_own_keys {
            return new.install_copy(blob, &path, &|_| Ok(()));
        }
        new.install_copy(blob, &path, &|to| to.execute("DELETE FROM sqlite_d3b_requests", []).and_then(|_| inherit(to)))
    }

    /// Gives a renamed database what its new name inherits, in the open transaction. The replay of a backup has no peer that could
    /// repair it, so there it takes what is left.
    ///
    /// # Errors
    /// Same as [`FileTask::run`].
    pub fn take_name(
        &self,
        watermarks: &Watermarks,
        database: &mut Database,
        entry: Entry<'_>,
        replays_backup: bool,
    ) -> Result<(), ApplyError> {
        if entry.keyed.operation.is_replacing_rename() {
            // The sinks and subscribers of the name must see a gap, not the earlier changes of this database.
            changes::set_enabled(database, entry.slot, false)?;
            // Its keys and results belong to the old name.
            crate::database::keys::requests::release_all(database, entry)?;
        }
        let inherit = || -> Result<(), InstallError> {
            let from = self.open_source(watermarks)?.into_connection()?;
            // The replica that proposed the rename has the keys, so it can repair this one.
            if !replays_backup && self.lacks_keys(&from, entry)? {
                return Err(InstallError::Unusable("its idempotency keys were lost".to_owned()));
            }
            Ok(self.inherit(&from, entry, database.connection())?)
        };
        match inherit().map_err(ApplyError::from) {
            Err(error) if !replays_backup || error.kind() != FailureKind::Corruption => Err(error),
            _ => Ok(apply::take_name(database, entry.slot)?),
        }
    }

    fn open_source(&self, watermarks: &Watermarks) -> Result<DatabaseImage, InstallError> {
        match &self.inheritance.source {
            InheritanceSource::Database(source) => open(watermarks, *source),
            InheritanceSource::DroppedKeys => open(watermarks, DatabaseId::catalogue()),
            InheritanceSource::Lost(reason) => Err(InstallError::Unusable(reason.clone())),
        }
    }

    fn lacks_keys(&self, from: &Connection, entry: Entry<'_>) -> rusqlite::Result<bool> {
        Ok(self.inheritance.source == InheritanceSource::DroppedKeys
            && inheritance::incomplete_export(from, &self.name, entry.slot, entry.time_ms)?.is_some())
    }

    /// `from` is a connection to the database being inherited from.
    fn inherit(&self, from: &Connection, entry: Entry<'_>, to: &Connection) -> rusqlite::Result<()> {
        let Inheritance { source, unapplied } = &self.inheritance;
        if *source == InheritanceSource::DroppedKeys {
            inheritance::copy_dropped_keys(from, &self.name, to, entry)?;
            return inheritance::add_unapplied(unapplied, to, to, entry.slot);
        }
        inheritance::copy_keys(from, to, entry)?;
        changes::inherit(from, to, entry.slot)?;
        // A copied or renamed database comes with its own media.
        if self.kind == TaskKind::Create && entry.keyed.operation.restore_origin().is_none() {
            media::inherit(from, to)?;
        }
        inheritance::add_unapplied(unapplied, from, to, entry.slot)
    }
}

fn open(watermarks: &Watermarks, id: DatabaseId) -> Result<DatabaseImage, InstallError> {
    DatabaseImage::open(watermarks, id).map_err(|error| InstallError::of_predecessor(error, &watermarks.path(id)))
}
