//! Executes an entry on the catalogue.
//!
//! Only rows change here, so other databases are not blocked for long; files are built afterwards by a
//! [`FileTask`](super::file_task::FileTask). The exception is a cluster restore, which requires an empty cluster.

use std::path::{Path, PathBuf};

use d3b::api::ByteSize;
use d3b::{BlobReference, CatalogueChange, Code, DatabaseName, Operation, OperationResult, Outcome, Rejection};
use d3b_sqlite::error::OperationError;

use super::restore::{BackupLookup, LocalBackup};
use super::revoked::Revoked;
use crate::Blobs;
use crate::database::Database;
use crate::database::apply::{self, Conclusion, Execution};
use crate::entry::Entry;
use crate::error::{ApplyError, InstallError};

/// Free space required to create a database, in bytes.
const NEW_DATABASE_BYTES: u64 = 256 << 10;

/// Engine state that is lent to a catalogue job and returned when the job ends.
pub(crate) struct CatalogueWork {
    directory: PathBuf,
    pub revoked: Revoked,
}

impl CatalogueWork {
    pub fn new(directory: &Path, revoked: Revoked) -> CatalogueWork {
        CatalogueWork { directory: directory.to_owned(), revoked }
    }

    /// Executes an entry in the open transaction.
    ///
    /// # Errors
    ///
    /// Fails if the entry cannot be applied on this replica. A rejected operation is an outcome, not an error.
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
                (None, change) => change_rows(catalogue, entry, change)?,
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

    /// Restores a backup, if the catalogue is empty.
    fn restore(
        &self,
        catalogue: &mut Database,
        entry: Entry<'_>,
        manifest: BlobReference,
        blobs: &dyn Blobs,
    ) -> Result<Execution, ApplyError> {
        let result = OperationResult::Catalogue { id: catalogue.id, name: DatabaseName::catalogue(), replaced: false };
        let change = format!("restore {}", manifest.digest);
        let backup = match LocalBackup::locate(catalogue, manifest, blobs)? {
            BackupLookup::Missing(blob) => return Ok(Execution::NeedsBlob(blob)),
            BackupLookup::Rejected(rejection) => return conclude(catalogue, entry, Err(rejection.into()), &change),
            BackupLookup::Complete(backup) => backup,
        };
        let (from, names) = backup.open()?;
        // Released by the commit that follows this entry.
        catalogue.run_own("/*d3b*/SAVEPOINT d3b_change")?;
        let new_ids = match apply::atomically(catalogue, entry, false, |to| super::restore(to, &from, &names, entry)) {
            Ok(new_ids) => new_ids,
            Err(error) => return conclude(catalogue, entry, Err(error), &change),
        };
        let Err(error) = backup.install(&self.directory, entry.slot, &new_ids) else {
            return conclude(catalogue, entry, Ok(result), &change);
        };
        catalogue.recorder.discard();
        catalogue.keys_expire_at = None;
        catalogue.run_own("/*d3b*/ROLLBACK TO d3b_change")?;
        match error {
            ApplyError::Install(InstallError::Rejected(rejection)) => {
                conclude(catalogue, entry, Err(rejection.into()), &change)
            }
            ApplyError::Install(InstallError::Corrupt(blob)) => {
                tracing::error!(digest = %blob.digest, "backup file is corrupt on this disk; fetching it from a peer");
                blobs.set_aside(&blob.digest);
                Ok(Execution::NeedsBlob(blob))
            }
            error => Err(error),
        }
    }
}

/// Updates the catalogue rows to create, replace, rename or drop a database.
fn change_rows(catalogue: &mut Database, entry: Entry<'_>, change: &CatalogueChange) -> Result<Execution, ApplyError> {
    // Replacing or dropping a database frees space, so only a new database is checked against the write budget.
    let result = apply::atomically(catalogue, Entry { budget: None, ..entry }, false, |catalogue| {
        let changed = super::change(catalogue, entry, change)?;
        let is_new = changed.replaced.is_none() && !matches!(change, CatalogueChange::Rename { .. });
        if let Some(budget) = entry.budget.filter(|it| is_new && it.bytes < NEW_DATABASE_BYTES) {
            let detail = format!("not enough free space for a new database: the disks have {}", ByteSize(budget.bytes));
            return Err(Rejection::new(Code::DiskFull, detail).with_hint("free some space, or drop a database").into());
        }
        Ok(match changed.result {
            Some(result) => OperationResult::Results(vec![result]),
            None => {
                OperationResult::Catalogue { id: changed.id, name: changed.name, replaced: changed.replaced.is_some() }
            }
        })
    });
    conclude(catalogue, entry, result, "")
}

fn conclude(
    catalogue: &mut Database,
    entry: Entry<'_>,
    result: Result<OperationResult, OperationError>,
    change: &str,
) -> Result<Execution, ApplyError> {
    let outcome: Outcome = match result {
        Ok(result) => Ok(result),
        Err(OperationError::Rejected(rejection)) if catalogue.has_ended() => return Ok(Execution::Ended(rejection)),
        Err(OperationError::Rejected(rejection)) => Err(rejection),
        Err(OperationError::Failed(error)) => return Err(error.into()),
    };
    Ok(Execution::Done(apply::conclude(catalogue, entry, outcome, change)?))
}
