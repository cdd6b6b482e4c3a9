//! Executes an entry on the catalogue.
//!
//! Only rows change here, so other databases are not blocked for long; files are built afterwards by a
//! [`FileTask`](super::file_task::FileTask). The exception is a cluster restore, which requires an empty cluster.

use std::path::{Path, PathBuf};

use d3b::api::ByteSize;
use d3b::{
    BlobReference, CatalogueChange, CatalogueOperation, Code, DatabaseName, DatabaseOperation, Operation,
    OperationResult, Rejection, StatementResult,
};
use d3b_sqlite::error::OperationError;
use d3b_sqlite::guard::Mode;

use super::restore::{BackupLookup, LocalBackup};
use super::revoked::Revoked;
use super::{access, quotas, sinks};
use crate::Blobs;
use crate::database::apply::{self, Conclusion, Execution, atomically};
use crate::database::{Database, media};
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
        if let Some(conclusion) = apply::conclude_by_key(catalogue, entry)? {
            return Ok(Execution::Done(conclusion));
        }
        let execution = match operation {
            Operation::Catalogue(operation) => self.execute_fresh(catalogue, entry, operation, blobs)?,
            Operation::Database(db, operation) => {
                let change = entry.keyed.operation.batch().map(media::describe).unwrap_or_default();
                let result = execute_as_database(catalogue, entry, db, operation).map(OperationResult::Results);
                conclude(catalogue, entry, result, &change)?
            }
        };
        if matches!(execution, Execution::Done(Conclusion { outcome: Ok(_), .. })) && operation.changes_accounts() {
            self.revoked.changed = entry.slot;
            super::set_revoked(catalogue, &self.revoked)?;
        }
        Ok(execution)
    }

    /// Executes an operation that is not a duplicate.
    fn execute_fresh(
        &self,
        catalogue: &mut Database,
        entry: Entry<'_>,
        operation: &CatalogueOperation,
        blobs: &dyn Blobs,
    ) -> Result<Execution, ApplyError> {
        let (results, change) = match operation {
            CatalogueOperation::Databases(change) => return change_rows(catalogue, entry, change),
            CatalogueOperation::Restore { manifest } => return self.restore(catalogue, entry, *manifest, blobs),
            CatalogueOperation::Access(change) => {
                (atomically(catalogue, entry, false, |it| access::change(it, entry, change)), access::describe(change))
            }
            CatalogueOperation::Sink(change) => {
                (atomically(catalogue, entry, false, |it| sinks::change(it, entry, change)), sinks::describe(change))
            }
            CatalogueOperation::Quota { db, setting } => {
                let set = atomically(catalogue, entry, false, |it| quotas::change(it, entry, db.as_ref(), *setting));
                (set.map(|()| Vec::new()), format!("quota {} {setting}", db.as_ref().map_or("", DatabaseName::as_str)))
            }
        };
        conclude(catalogue, entry, results.map(OperationResult::Results), &change)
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
        let new_ids = match atomically(catalogue, entry, false, |to| super::restore(to, &from, &names, entry)) {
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

/// Executes a database operation whose name does not resolve to a user database. The catalogue itself accepts only plain SQL.
fn execute_as_database(
    catalogue: &mut Database,
    entry: Entry<'_>,
    db: &DatabaseName,
    operation: &DatabaseOperation,
) -> Result<Vec<StatementResult>, OperationError> {
    if !db.is_catalogue() {
        return Err(super::not_found(db).into());
    }
    let DatabaseOperation::Sql(batch) = operation else {
        let detail = "the catalogue does not support scripts, transactions, large batches, settings or a change feed";
        let hint = "send statements separately; d3bctl log shows which databases were created and dropped";
        return Err(Rejection::new(Code::StatementDenied, detail).with_hint(hint).into());
    };
    let mode = if access::has_accounts(catalogue)? { Mode::ReplicatedRead } else { Mode::OneTable };
    apply::execute_batch(catalogue, entry, batch, mode).map_err(|error| match error {
        OperationError::Rejected(rejection) if rejection.code == Code::StatementDenied => {
            let hint = "create and drop databases with d3bctl, or PUT /v1/db/NAME/file and DELETE /v1/db/NAME";
            rejection.with_hint(hint).into()
        }
        other => other,
    })
}

/// Updates the catalogue rows to create, replace, rename or drop a database.
fn change_rows(catalogue: &mut Database, entry: Entry<'_>, change: &CatalogueChange) -> Result<Execution, ApplyError> {
    // Replacing or dropping a database frees space, so only a new database is checked against the write budget.
    let result = atomically(catalogue, Entry { budget: None, ..entry }, false, |catalogue| {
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
    Ok(apply::conclude_attempt(catalogue, entry, result, change)?)
}
