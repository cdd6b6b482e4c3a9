//! Replicated operations and their outcomes.
//!
//! The HTTP layer builds operations, and [`crate::command`] encodes them for the log.

pub mod access;
mod catalogue;
pub mod command;
mod database;
pub mod entry;
pub mod lineage;
pub mod restore;
pub mod sink;
mod statement;

use serde::{Deserialize, Serialize};

use crate::operation::lineage::RestoreOrigin;
use crate::sql::{StatementInfo, Vacuum};
use crate::{AccessChange, DatabaseId, DatabaseName, Digest, IdempotencyKey, Rejection};

pub use catalogue::{CatalogueChange, CatalogueOperation, InsertMode};
pub use database::{Batch, DatabaseOperation, MediaChange, NamedTimeZone, SettingsChange};
pub use statement::*;

/// A reference to a file in the replicas' blob stores. File contents are never stored in the log.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct BlobReference {
    /// SHA-256 of the bytes.
    pub digest: Digest,
    /// Length in bytes.
    pub size: u64,
}

/// One atomic step of the replicated state machine.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub enum Operation {
    /// An operation on the database that has this name at the operation's slot.
    Database(DatabaseName, DatabaseOperation),
    /// An operation on the catalogue.
    Catalogue(CatalogueOperation),
}

impl Operation {
    /// SQL that is larger than this many bytes, when encoded or in memory, becomes a [`DatabaseOperation::Large`].
    pub const INLINE_BYTES_MAX: usize = 8 << 20;

    /// Maximum size of an operation on the catalogue, in bytes. All databases may have to wait for it.
    pub const CATALOGUE_BYTES_MAX: usize = 256 << 10;

    /// Maximum size of the blob of a [`DatabaseOperation::Large`], in bytes.
    pub const LARGE_BYTES_MAX: u64 = 1 << 30;

    /// Returns the batch, if the operation is one.
    #[must_use]
    pub fn batch(&self) -> Option<&Batch> {
        if let Operation::Database(_, DatabaseOperation::Sql(batch)) = self { Some(batch) } else { None }
    }

    /// Returns the change, if the operation creates, replaces, renames or drops a database.
    #[must_use]
    pub fn change(&self) -> Option<&CatalogueChange> {
        if let Operation::Catalogue(CatalogueOperation::Databases(change)) = self { Some(change) } else { None }
    }

    /// Returns true if a [`Serial`](crate::Serial) may replace the idempotency key: the operation is a batch without media.
    #[must_use]
    pub fn may_have_serial(&self) -> bool {
        self.batch().is_some_and(|batch| batch.media.is_none())
    }

    /// Returns the minimum log time for the operation's entry, in milliseconds since the Unix epoch. For a transaction this is
    /// the latest time that its client observed; otherwise it is 0.
    #[must_use]
    pub fn earliest_ms(&self) -> u64 {
        match self {
            Operation::Database(_, DatabaseOperation::Transaction(it)) => {
                it.steps.iter().map(|step| step.time_ms).max().unwrap_or(0)
            }
            Operation::Database(_, DatabaseOperation::Large { earliest_ms, .. }) => *earliest_ms,
            _ => 0,
        }
    }

    /// Returns false if the operation is proposed even while a transaction holds the write lock, because it cannot change
    /// that transaction's results.
    #[must_use]
    pub fn waits_for_lock(&self) -> bool {
        matches!(self, Operation::Database(_, operation) if operation.waits_for_lock())
    }

    /// Returns the database whose `sqlite_d3b_requests` table stores this operation's key and outcome.
    #[must_use]
    pub fn database(&self) -> DatabaseName {
        match self {
            Operation::Database(db, _) => db.clone(),
            Operation::Catalogue(_) => DatabaseName::catalogue(),
        }
    }

    /// Returns the affected database: the one named by a catalogue change, or otherwise [`Operation::database`].
    #[must_use]
    pub fn subject(&self) -> DatabaseName {
        self.change().and_then(CatalogueChange::name).cloned().unwrap_or_else(|| self.database())
    }

    /// Returns the name to which the operation's idempotency key belongs. Other names may use the same key.
    #[must_use]
    pub fn key_scope(&self) -> DatabaseName {
        match self {
            Operation::Catalogue(
                CatalogueOperation::Refusal { db, .. }
                | CatalogueOperation::Access(
                    AccessChange::SetLimits { db: Some(db), .. } | AccessChange::RevokeTenantTokens { db },
                )
                | CatalogueOperation::Sink(sink::SinkChange::Add { db, .. }),
            ) => db.clone(),
            _ => self.subject(),
        }
    }

    /// Returns the new name if the operation is a rename. It affects that name as well as [`Operation::subject`].
    #[must_use]
    pub fn new_name(&self) -> Option<&DatabaseName> {
        if let CatalogueChange::Rename { to, .. } = self.change()? { Some(to) } else { None }
    }

    /// Returns true if the operation is a rename that replaces a database.
    #[must_use]
    pub fn is_replacing_rename(&self) -> bool {
        matches!(self.change(), Some(CatalogueChange::Rename { replaces: true, .. }))
    }

    /// Returns the origin if the operation is a [`CatalogueChange::RestoreDatabase`].
    #[must_use]
    pub fn restore_origin(&self) -> Option<&RestoreOrigin> {
        if let CatalogueChange::RestoreDatabase { origin, .. } = self.change()? { Some(origin) } else { None }
    }

    /// Returns true if the operation may change accounts or tokens.
    #[must_use]
    pub fn changes_accounts(&self) -> bool {
        matches!(self, Operation::Catalogue(CatalogueOperation::Access(_) | CatalogueOperation::Restore { .. }))
    }

    /// Returns true if the operation may affect databases other than [`Operation::subject`]. Account and quota changes affect
    /// all databases, and a raw operation names its target only in its SQL.
    #[must_use]
    pub fn may_concern_any(&self) -> bool {
        match self {
            Operation::Database(..)
            | Operation::Catalogue(CatalogueOperation::Sink(_) | CatalogueOperation::Refusal { .. }) => false,
            Operation::Catalogue(CatalogueOperation::Databases(change)) => change.name().is_none(),
            Operation::Catalogue(_) => true,
        }
    }

    /// Returns true if [`Operation::blob`] must be on the local disk before applying. Media files may arrive later.
    #[must_use]
    pub fn needs_blob_to_apply(&self) -> bool {
        self.batch().is_none() && self.blob().is_some()
    }

    /// Returns true if the operation may leave a blob unreferenced.
    #[must_use]
    pub fn may_release_blobs(&self) -> bool {
        self.batch().is_some_and(|batch| batch.media.is_some()) || self.change().is_some() || self.blob().is_some()
    }

    /// Returns the operation's statements, except those of a script or of a file.
    pub fn statements(&self) -> impl Iterator<Item = &Statement> {
        let (statements, steps): (&[Statement], &[TransactionStep]) = match self {
            Operation::Database(_, DatabaseOperation::Sql(batch)) => (&batch.statements, &[]),
            Operation::Database(_, DatabaseOperation::Transaction(transaction)) => (&[], &transaction.steps),
            Operation::Catalogue(CatalogueOperation::Databases(
                CatalogueChange::RawUpload { statement, .. } | CatalogueChange::RawDelete { statement, .. },
            )) => (std::slice::from_ref(statement), &[]),
            _ => (&[], &[]),
        };
        statements.iter().chain(steps.iter().map(|step| &step.statement))
    }

    /// Returns true if the operation consists solely of [statements](Operation::statements) on one database.
    #[must_use]
    pub fn has_only_statements(&self) -> bool {
        use DatabaseOperation::{Sql, Transaction};
        matches!(self, Operation::Database(_, Sql(Batch { media: None, .. }) | Transaction(_)))
    }

    /// Returns the approximate memory size of a batch's or transaction's statements, in bytes. It can be many times their encoded size.
    #[must_use]
    pub fn statement_bytes(&self) -> usize {
        match self {
            Operation::Database(_, DatabaseOperation::Sql(batch)) => {
                batch.statements.iter().map(Statement::memory_size).sum()
            }
            Operation::Database(_, DatabaseOperation::Transaction(transaction)) => {
                transaction.steps.iter().map(TransactionStep::memory_size).sum()
            }
            _ => 0,
        }
    }

    /// Returns true if the operation is a lone `VACUUM ERASE`.
    #[must_use]
    pub fn is_erasure(&self) -> bool {
        let Some(Batch { statements, .. }) = self.batch() else { return false };
        matches!(&statements[..], [only] if *only.sql.info() == StatementInfo::Vacuum(Vacuum::Erase))
    }

    /// Returns the blob that a majority must store before this operation is proposed.
    #[must_use]
    pub fn blob(&self) -> Option<BlobReference> {
        match self {
            Operation::Database(_, operation) => operation.blob(),
            Operation::Catalogue(CatalogueOperation::Restore { manifest }) => Some(*manifest),
            Operation::Catalogue(_) => self.change()?.blob(),
        }
    }
}

/// An operation with its idempotency key, ready to be proposed.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct KeyedOperation {
    /// The client's key, or one generated by the receiving replica.
    pub key: IdempotencyKey,
    /// Digest of the route, database and body. Distinguishes a retry from a different request with the same key.
    pub request: Digest,
    /// The operation.
    pub operation: Operation,
}

/// The result of a successful operation.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub enum OperationResult {
    /// The result of each statement.
    Results(Vec<StatementResult>),
    /// The database that was created, replaced or dropped.
    Catalogue {
        /// The database ID.
        id: DatabaseId,
        /// The database name.
        name: DatabaseName,
        /// Whether an older database was replaced or dropped.
        replaced: bool,
    },
}

/// The outcome of an operation: the same on every replica, and stored with its idempotency key.
pub type Outcome = Result<OperationResult, Rejection>;
