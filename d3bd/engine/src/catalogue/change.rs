//! Executes an entry on the catalogue.
//!
//! Only rows change here, so other databases are not blocked for long; files are built afterwards by a
//! [`FileTask`](super::file_task::FileTask). The exception is a cluster restore, which requires an empty cluster.

use std::path::PathBuf;

use d3b::api::ByteSize;
use d3b::{
    CatalogueChange, CatalogueOperation, Code, DatabaseName, DatabaseOperation, Effect, Operation, OperationResult,
    Rejection, StatementResult,
};
use d3b_sqlite::error::OperationError;
use d3b_sqlite::guard::Mode;

use super::revoked::Revoked;
use super::{access, restore, sinks};
use crate::Blobs;
use crate::database::apply::{self, Conclusion, Execution, atomically};
use crate::database::keys::inheritance;
use crate::database::{Database, media};
use crate::entry::Entry;
use crate::error::{ApplyError, InstallError};

/// Free space required to create a database, in bytes.
const NEW_DATABASE_BYTES: u64 = 256 << 10;

/// Engine state that is lent to a catalogue job and returned when the job ends.
pub(crate) struct CatalogueWork {
    pub directory: PathBuf,
    pub revoked: Revoked,
}

impl CatalogueWork {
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
        let execution = match apply::conclude_by_key(catalogue, entry)? {
            Some(conclusion) => Execution::Done(conclusion),
            None => self.execute_fresh(catalogue, entry, blobs)?,
        };
        if let Operation::Database(db, _) = &entry.keyed.operation
            && !db.is_catalogue()
            && let Execution::Done(Conclusion { outcome: Err(rejection), .. }) = &execution
            && rejection.effect == Effect::None
        {
            inheritance::store_rejected_key(catalogue, db, entry, rejection.code)?;
        }
        Ok(execution)
    }

    /// Executes an entry that is not a duplicate.
    fn execute_fresh(
        &mut self,
        catalogue: &mut Database,
        entry: Entry<'_>,
        blobs: &dyn Blobs,
    ) -> Result<Execution, ApplyError> {
        let operation = &entry.keyed.operation;
        // `change` describes the operation for the fingerprint.
        let (result, change) = match operation {
            Operation::Catalogue(CatalogueOperation::Databases(change)) => {
                (change_rows(catalogue, entry, change), String::new())
            }
            Operation::Catalogue(CatalogueOperation::Restore { manifest }) => {
                let restored = match restore::execute(catalogue, entry, *manifest, &self.directory, blobs) {
                    Err(ApplyError::Install(InstallError::Rejected(rejection))) => Err(rejection.into()),
                    restored => restored?,
                };
                let result =
                    OperationResult::Catalogue { id: catalogue.id, name: DatabaseName::catalogue(), replaced: false };
                (restored.map(|()| result), format!("restore {}", manifest.digest))
            }
            Operation::Catalogue(CatalogueOperation::Access(change)) => {
                let results = atomically(catalogue, entry, false, |it| access::change(it, entry, change));
                (results.map(OperationResult::Results), access::describe(change))
            }
            Operation::Catalogue(CatalogueOperation::Sink(change)) => {
                let results = atomically(catalogue, entry, false, |it| sinks::change(it, entry, change));
                (results.map(OperationResult::Results), sinks::describe(change))
            }
            Operation::Catalogue(CatalogueOperation::Refusal { rejection, .. }) => {
                (Err((**rejection).clone().into()), String::new())
            }
            Operation::Database(db, operation) => {
                let change = entry.keyed.operation.batch().map(media::describe).unwrap_or_default();
                (execute_as_database(catalogue, entry, db, operation).map(OperationResult::Results), change)
            }
        };
        let execution = apply::conclude_attempt(catalogue, entry, result, &change)?;
        if matches!(execution, Execution::Done(Conclusion { outcome: Ok(_), .. })) && operation.changes_accounts() {
            self.revoked.changed = entry.slot;
            super::set_revoked(catalogue, &self.revoked)?;
        }
        Ok(execution)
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
    super::check_length(&batch.statements)?;
    let mode = if access::has_accounts(catalogue)? { Mode::ReplicatedRead } else { Mode::OneTable };
    let hint = "create and drop databases with d3bctl, or PUT /v1/db/NAME/file and DELETE /v1/db/NAME";
    let explain = |it: Rejection| if it.code == Code::StatementDenied { it.with_hint(hint) } else { it };
    apply::execute_batch(catalogue, entry, batch, mode).map_err(|error| error.map_rejection(explain))
}

/// Updates the catalogue rows to create, replace, rename or drop a database.
fn change_rows(
    catalogue: &mut Database,
    entry: Entry<'_>,
    change: &CatalogueChange,
) -> Result<OperationResult, OperationError> {
    // Replacing or dropping a database frees space, so only a new database is checked against the write budget.
    atomically(catalogue, Entry { budget: None, ..entry }, false, |catalogue| {
        let changed = super::change(catalogue, entry, change)?;
        let is_new = changed.replaced.is_none() && !matches!(change, CatalogueChange::Rename { .. });
        if let Some(budget) = entry.budget.filter(|it| is_new && it.bytes < NEW_DATABASE_BYTES) {
            let detail = format!("not enough free space for a new database: the disks have {}", ByteSize(budget.bytes));
            return Err(Rejection::new(Code::DiskFull, detail).with_hint("free some space, or drop a database").into());
        }
        let super::Changed { id, name, replaced, result } = changed;
        let summary = OperationResult::Catalogue { id, name, replaced: replaced.is_some() };
        Ok(result.map_or(summary, |result| OperationResult::Results(vec![result])))
    })
}
