//! Replicated operations and their outcomes.
//!
//! The HTTP layer builds operations, and [`crate::command`] encodes them for the log.

use std::ops::Range;

use serde::{Deserialize, Serialize};

use crate::api::usage::QuotaSetting;
use crate::lineage::RestoreOrigin;
use crate::script::ScriptText;
use crate::sink::SinkChange;
use crate::sql::{Sql, StatementInfo, Vacuum};
use crate::{AccessChange, DatabaseId, DatabaseName, Digest, FileId, IdempotencyKey, Rejection, Slot, Value};

/// The arguments of one statement.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub enum Arguments {
    /// Bound to `?1`, `?2`, ... in order.
    Positional(Vec<Value>),
    /// Bound by name. The name includes its prefix (`:`, `@` or `$`).
    Named(Vec<(String, Value)>),
}

impl Default for Arguments {
    fn default() -> Self {
        Arguments::Positional(Vec::new())
    }
}

/// An assertion about a statement in a batch. If it fails, the whole batch is rolled back.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Expectation {
    /// The statement changes exactly this many rows.
    RowsAffected(u64),
    /// The statement returns exactly this many rows.
    RowsReturned(u64),
}

/// One SQL statement.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Statement {
    /// The text of exactly one statement.
    pub sql: Sql,
    /// Values for the statement's parameters.
    pub arguments: Arguments,
    /// An optional assertion about the result.
    pub expect: Option<Expectation>,
}

impl Statement {
    /// Creates a statement without arguments or an expectation.
    pub fn new(sql: impl Into<Sql>) -> Statement {
        Statement { sql: sql.into(), arguments: Arguments::default(), expect: None }
    }

    /// Returns the combined size of the SQL text and arguments, in bytes.
    #[must_use]
    pub fn size(&self) -> usize {
        let size = |value: &Value| value.as_ref().size();
        self.sql.len()
            + match &self.arguments {
                Arguments::Positional(values) => values.iter().map(size).sum::<usize>(),
                Arguments::Named(values) => values.iter().map(|(name, value)| name.len() + size(value)).sum(),
            }
    }

    /// Returns the approximate memory size of the statement in a batch or transaction, in bytes.
    #[must_use]
    pub fn memory_size(&self) -> usize {
        let overhead = match &self.arguments {
            Arguments::Positional(values) => size_of_val(&values[..]),
            Arguments::Named(values) => size_of_val(&values[..]),
        };
        self.size() + overhead + size_of::<TransactionStep>()
    }
}

/// A reference to a file in the replicas' blob stores. File contents are never stored in the log.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct BlobReference {
    /// SHA-256 of the bytes.
    pub digest: Digest,
    /// Length in bytes.
    pub size: u64,
}

/// A media change, applied atomically with the operation's SQL.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum MediaChange {
    /// Stores a file, replacing any file with the same ID.
    Upload {
        /// The file ID, unique within the database.
        file_id: FileId,
        /// The content of the file.
        blob: BlobReference,
        /// The media type, such as `image/jpeg`.
        media_type: String,
    },
    /// Deletes a file. Fails with `media-not-found` if it does not exist.
    Delete {
        /// The file ID, unique within the database.
        file_id: FileId,
    },
}

/// Whether an upload may replace a database with the same name.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum InsertMode {
    /// Creates or replaces the database.
    Replace,
    /// Creates the database. Fails with `exists` if it already exists.
    CreateOnly,
}

/// A change to the catalogue, which lists all databases.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub enum CatalogueChange {
    /// Creates or replaces a database.
    Upload {
        /// The database name. Never the catalogue's.
        name: DatabaseName,
        /// The creating account, or an arbitrary string in a cluster without accounts.
        owner: String,
        /// The value of the catalogue's `fileid` column.
        file_id: FileId,
        /// The SQLite file; `None` creates an empty database.
        blob: Option<BlobReference>,
        /// Whether an existing database may be replaced.
        mode: InsertMode,
    },
    /// Drops a database and its media. Fails with `db-not-found` if it does not exist.
    Delete {
        /// The database name.
        name: DatabaseName,
        /// Whether its idempotency keys are discarded instead of being passed to the next database with this name. Set if the
        /// database is out of service, because its keys may be unreadable on every replica.
        discard_keys: bool,
    },
    /// Uploads a database through the original API, where the client supplies the `INSERT INTO tables ...`. The
    /// statement must change exactly one row, whose `fileid` is `file_id`. Otherwise it is rolled back with
    /// `bad-request`.
    RawUpload {
        /// The client's statement.
        statement: Statement,
        /// The client-chosen file ID.
        file_id: FileId,
        /// The SQLite file.
        blob: BlobReference,
    },
    /// Drops a database through the original API, using a `DELETE FROM tables ...` subject to the same rule.
    RawDelete {
        /// The client's statement.
        statement: Statement,
        /// The client-chosen file ID.
        file_id: FileId,
    },
    /// Restores a backup into an empty cluster. Fails with `exists` if the cluster has a database.
    Restore {
        /// A [`RestoreManifest`](crate::restore::RestoreManifest): the list of the files in the backup.
        manifest: BlobReference,
    },
    /// Creates a database from a copy of another. Unless it is a rollback, fails with `exists` if the name is taken.
    RestoreDatabase {
        /// The new name.
        name: DatabaseName,
        /// The owner in the backup.
        owner: String,
        /// The value of the catalogue's `fileid` column.
        file_id: FileId,
        /// The SQLite file, including d3b's internal tables.
        blob: BlobReference,
        /// The media files the database references.
        media: Vec<BlobReference>,
        /// Where the copy comes from.
        origin: Box<RestoreOrigin>,
    },
    /// Gives a database another name. Fails with `exists` if that name is taken.
    Rename {
        /// The current name.
        name: DatabaseName,
        /// The new name.
        to: DatabaseName,
        /// The new value of the catalogue's `fileid` column.
        file_id: FileId,
    },
}

/// Per-connection state behind the SQLite functions of the same names.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Counters {
    /// The rowid of the last `INSERT`, or 0.
    pub last_insert_rowid: i64,
    /// Rows changed by the last `INSERT`, `UPDATE` or `DELETE`.
    pub changes: i64,
    /// Rows changed by all statements, including triggers.
    pub total_changes: i64,
}

/// The parts of a result that the client received. Other parts may change before the commit without causing a conflict.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct ResultParts {
    /// The rows and their column names.
    pub rows: bool,
    /// The column names and types, the number of changed rows, and the last rowid.
    pub summary: bool,
}

impl ResultParts {
    /// The client receives the full result.
    pub const ALL: ResultParts = ResultParts { rows: true, summary: true };
    /// The client receives only success or the error.
    pub const NOTHING: ResultParts = ResultParts { rows: false, summary: false };
}

/// A digest of the result that a client saw for one statement in a transaction.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct ResultDigest(pub [u8; 16]);

/// How a statement in a transaction chose rowids for a table. Without a rule, the choice was SQLite's.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum RowidRule {
    /// SQLite chose them, but rowids below `first` were reserved.
    AtLeast {
        /// The table name, as declared.
        table: String,
        /// The first unreserved rowid.
        first: i64,
    },
    /// The table's next new rows got these rowids. If one of them is in use at commit, the transaction conflicts.
    Pinned {
        /// The table name, as declared.
        table: String,
        /// In insertion order.
        rowids: Range<i64>,
    },
}

/// One statement of a [`Transaction`].
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct TransactionStep {
    /// The statement. It has no expectation.
    pub statement: Statement,
    /// The log time the statement observed, in milliseconds since the Unix epoch. If the commit's log time is earlier,
    /// that is used instead.
    pub time_ms: u64,
    /// The seed for the statement's random values.
    pub seed: u64,
    /// Whether the statement is read-only.
    pub reads: bool,
    /// Whether the client received an error.
    pub failed: bool,
    /// How the statement chose its rowids.
    pub rowids: Vec<RowidRule>,
    /// The parts of the result that the client received.
    pub shown: ResultParts,
    /// The digest of what the client received.
    pub result_digest: ResultDigest,
    /// The client's functions, with the results that the statement used.
    pub functions: Option<Box<crate::functions::StepFunctions>>,
}

/// An interactive transaction submitted for commit.
///
/// The client ran it on a private overlay of the database. Every replica re-executes the steps at this operation's
/// slot. If any result differs from what the client saw, the transaction fails with `conflict` and has no effect.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Transaction {
    /// The database that had this name when the transaction started.
    pub db: DatabaseName,
    /// The slot the overlay was based on.
    pub began: Slot,
    /// Whether SQLite enforces foreign keys.
    pub foreign_keys: bool,
    /// The connection's counters when the transaction started.
    pub counters: Counters,
    /// The statements the client ran. Empty for an abandoned transaction, which is rejected so that an earlier request
    /// with the same key cannot take effect later.
    pub steps: Vec<TransactionStep>,
}

/// One atomic step of the replicated state machine.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub enum Operation {
    /// SQL on one database, with at most one media change.
    Sql {
        /// The database name, resolved at this operation's slot.
        db: DatabaseName,
        /// The statements, in order. Empty only if `media` is set.
        statements: Vec<Statement>,
        /// Whether foreign keys are checked at the end instead of after each statement.
        deferred_foreign_keys: bool,
        /// A file to store or delete in the same step.
        media: Option<MediaChange>,
        /// Whether this is a single statement in SQLite's autocommit mode, and not an atomic batch. If it is rejected
        /// with [`Effect::Kept`](crate::Effect::Kept), its changes are committed.
        autocommit: bool,
    },
    /// A change to the catalogue.
    Catalogue(CatalogueChange),
    /// An interactive transaction.
    Transaction(Transaction),
    /// A change to the accounts.
    Access(AccessChange),
    /// Enables or disables change data capture.
    KeepChanges {
        /// The database that had this name when the request arrived.
        db: DatabaseName,
        /// Whether to record row changes. Disabling discards those already recorded.
        keep: bool,
    },
    /// An SQL script of any length, which may contain its own transactions and PRAGMAs.
    Script {
        /// The database name, resolved at this operation's slot.
        db: DatabaseName,
        /// The statements.
        text: ScriptText,
    },
    /// A change to the sinks. Requires execution version [`SINKS_EXECUTION`](crate::sink::SINKS_EXECUTION).
    Sink(SinkChange),
    /// Makes every replica compute a digest of a database's contents at this slot, for comparison. It changes nothing, not even the
    /// slot of the database, so a build that cannot decode it stays consistent.
    Compare {
        /// The database name, resolved at this operation's slot.
        db: DatabaseName,
    },
    /// Reserves consecutive rowids for `BEGIN CONCURRENT` transactions. The result is one row with the first of them.
    ReserveRowids {
        /// The database name, resolved at this operation's slot.
        db: DatabaseName,
        /// The table name, as declared.
        table: String,
        /// How many rowids to reserve.
        count: u32,
        /// How many rowids to leave for the holder of the write lock. If it is 0, the operation waits for the lock instead.
        gap: u32,
    },
    /// Sets whether a plain `BEGIN` means `BEGIN CONCURRENT`.
    SetTransactionMode {
        /// The database name, resolved at this operation's slot.
        db: DatabaseName,
        /// The new value.
        concurrent: bool,
    },
    /// An [`Operation::Sql`] or [`Operation::Transaction`] that is too large for the log. It travels as a blob, so it delays
    /// neither heartbeats nor other databases.
    Large {
        /// The database name, resolved at this operation's slot.
        db: DatabaseName,
        /// The operation, encoded with postcard.
        blob: BlobReference,
        /// The operation's [`Operation::earliest_ms`].
        earliest_ms: u64,
    },
    /// Sets the storage quota for the entries after this one.
    Quota {
        /// The database name, or `None` for the cluster default.
        db: Option<DatabaseName>,
        /// The new quota.
        setting: QuotaSetting,
    },
}

impl Operation {
    /// SQL that is larger than this many bytes when encoded becomes an [`Operation::Large`].
    pub const INLINE_BYTES_MAX: usize = 8 << 20;

    /// Maximum size of the blob of an [`Operation::Large`], in bytes.
    pub const LARGE_BYTES_MAX: u64 = 1 << 30;

    /// Returns the minimum log time for the operation's entry, in milliseconds since the Unix epoch. For a transaction this is
    /// the latest time that its client observed; otherwise it is 0.
    #[must_use]
    pub fn earliest_ms(&self) -> u64 {
        match self {
            Operation::Transaction(transaction) => transaction.steps.iter().map(|step| step.time_ms).max().unwrap_or(0),
            Operation::Large { earliest_ms, .. } => *earliest_ms,
            _ => 0,
        }
    }

    /// Returns false if the operation is proposed even while a transaction holds the write lock, because it cannot change
    /// that transaction's results.
    #[must_use]
    pub fn waits_for_lock(&self) -> bool {
        match self {
            Operation::Transaction(transaction) => !transaction.steps.is_empty(),
            Operation::ReserveRowids { gap, .. } => *gap == 0,
            Operation::Sql { statements, media, .. } => {
                media.is_some() || statements.iter().any(|it| it.sql.info().may_write())
            }
            Operation::Script { .. } | Operation::Large { .. } => true,
            Operation::KeepChanges { .. }
            | Operation::Catalogue(_)
            | Operation::Access(_)
            | Operation::Sink(_)
            | Operation::Quota { .. }
            | Operation::Compare { .. }
            | Operation::SetTransactionMode { .. } => false,
        }
    }

    /// Returns the database whose `sqlite_d3b_requests` table stores this operation's key and outcome.
    #[must_use]
    pub fn database(&self) -> DatabaseName {
        match self {
            Operation::Sql { db, .. }
            | Operation::KeepChanges { db, .. }
            | Operation::Compare { db }
            | Operation::ReserveRowids { db, .. }
            | Operation::SetTransactionMode { db, .. }
            | Operation::Large { db, .. }
            | Operation::Script { db, .. } => db.clone(),
            Operation::Transaction(transaction) => transaction.db.clone(),
            Operation::Catalogue(_) | Operation::Access(_) | Operation::Sink(_) | Operation::Quota { .. } => {
                DatabaseName::catalogue()
            }
        }
    }

    /// Returns the affected database: the one named by a catalogue change, or otherwise [`Operation::database`].
    #[must_use]
    pub fn subject(&self) -> DatabaseName {
        match self {
            Operation::Catalogue(
                CatalogueChange::Upload { name, .. }
                | CatalogueChange::Delete { name, .. }
                | CatalogueChange::Rename { name, .. }
                | CatalogueChange::RestoreDatabase { name, .. },
            ) => name.clone(),
            _ => self.database(),
        }
    }

    /// Returns the new name if the operation is a rename. It affects that name as well as [`Operation::subject`].
    #[must_use]
    pub fn new_name(&self) -> Option<&DatabaseName> {
        if let Operation::Catalogue(CatalogueChange::Rename { to, .. }) = self { Some(to) } else { None }
    }

    /// Returns the origin if the operation is a [`CatalogueChange::RestoreDatabase`].
    #[must_use]
    pub fn restore_origin(&self) -> Option<&RestoreOrigin> {
        if let Operation::Catalogue(CatalogueChange::RestoreDatabase { origin, .. }) = self {
            Some(origin)
        } else {
            None
        }
    }

    /// Returns true if the operation may change accounts or tokens.
    #[must_use]
    pub fn changes_accounts(&self) -> bool {
        matches!(self, Operation::Access(_) | Operation::Catalogue(CatalogueChange::Restore { .. }))
    }

    /// Returns true if the operation may affect databases other than [`Operation::subject`]. Account and quota changes affect
    /// all databases, and a raw operation names its target only in its SQL.
    #[must_use]
    pub fn may_concern_any(&self) -> bool {
        match self {
            Operation::Sql { .. }
            | Operation::Transaction(_)
            | Operation::Script { .. }
            | Operation::Large { .. }
            | Operation::KeepChanges { .. }
            | Operation::Compare { .. }
            | Operation::ReserveRowids { .. }
            | Operation::SetTransactionMode { .. }
            | Operation::Sink(_) => false,
            Operation::Catalogue(
                CatalogueChange::Upload { .. }
                | CatalogueChange::Delete { .. }
                | CatalogueChange::Rename { .. }
                | CatalogueChange::RestoreDatabase { .. },
            ) => false,
            Operation::Catalogue(_) | Operation::Access(_) | Operation::Quota { .. } => true,
        }
    }

    /// Returns true if [`Operation::blob`] must be on the local disk before applying. Media files may arrive later.
    #[must_use]
    pub fn needs_blob_to_apply(&self) -> bool {
        matches!(
            self,
            Operation::Catalogue(_) | Operation::Script { text: ScriptText::Blob(_), .. } | Operation::Large { .. }
        )
    }

    /// Returns true if the operation may leave a blob unreferenced.
    #[must_use]
    pub fn may_release_blobs(&self) -> bool {
        matches!(self, Operation::Sql { media: Some(_), .. }) || self.needs_blob_to_apply()
    }

    /// Returns the statements, if the operation consists solely of SQL on one database.
    pub fn only_statements(&self) -> Option<impl Iterator<Item = &Statement>> {
        let (statements, steps): (&[Statement], &[TransactionStep]) = match self {
            Operation::Sql { statements, media: None, .. } => (statements, &[]),
            Operation::Transaction(transaction) => (&[], &transaction.steps),
            Operation::Sql { .. }
            | Operation::Catalogue(_)
            | Operation::Access(_)
            | Operation::Script { .. }
            | Operation::Large { .. }
            | Operation::KeepChanges { .. }
            | Operation::Compare { .. }
            | Operation::ReserveRowids { .. }
            | Operation::SetTransactionMode { .. }
            | Operation::Quota { .. }
            | Operation::Sink(_) => {
                return None;
            }
        };
        Some(statements.iter().chain(steps.iter().map(|step| &step.statement)))
    }

    /// Returns true if the operation is a lone `VACUUM ERASE`.
    #[must_use]
    pub fn is_erasure(&self) -> bool {
        let Operation::Sql { statements, .. } = self else { return false };
        matches!(&statements[..], [only] if *only.sql.info() == StatementInfo::Vacuum(Vacuum::Erase))
    }

    /// Returns the blob that a majority must store before this operation is proposed.
    #[must_use]
    pub fn blob(&self) -> Option<BlobReference> {
        match self {
            Operation::Sql { media: Some(MediaChange::Upload { blob, .. }), .. } => Some(*blob),
            Operation::Sql { .. }
            | Operation::Transaction(_)
            | Operation::Access(_)
            | Operation::Script { text: ScriptText::Inline(_), .. }
            | Operation::KeepChanges { .. }
            | Operation::Compare { .. }
            | Operation::ReserveRowids { .. }
            | Operation::SetTransactionMode { .. }
            | Operation::Quota { .. }
            | Operation::Sink(_) => None,
            Operation::Script { text: ScriptText::Blob(blob), .. } | Operation::Large { blob, .. } => Some(*blob),
            Operation::Catalogue(CatalogueChange::Upload { blob, .. }) => *blob,
            Operation::Catalogue(
                CatalogueChange::RawUpload { blob, .. } | CatalogueChange::RestoreDatabase { blob, .. },
            ) => Some(*blob),
            Operation::Catalogue(CatalogueChange::Restore { manifest }) => Some(*manifest),
            Operation::Catalogue(
                CatalogueChange::Delete { .. } | CatalogueChange::RawDelete { .. } | CatalogueChange::Rename { .. },
            ) => None,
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

/// The result of one statement.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub struct StatementResult {
    /// Column names in order, possibly with duplicates. Empty if the statement returns no rows.
    pub columns: Vec<String>,
    /// The declared type of each column, or "".
    pub types: Vec<String>,
    /// The rows of a `RETURNING` clause, or of a read in a batch.
    pub rows: Vec<Vec<Value>>,
    /// Rows inserted, updated or deleted, excluding triggers, as counted by `sqlite3_changes64`.
    pub rows_affected: u64,
    /// The connection's counters after the statement.
    pub counters: Counters,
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
