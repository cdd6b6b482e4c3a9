//! Operations, which replicas agree on and apply, and their outcomes.
//!
//! The HTTP layer builds operations. [`crate::command`] encodes them for the log.

use serde::{Deserialize, Serialize};

use crate::script::ScriptText;
use crate::sink::SinkChange;
use crate::{AccessChange, ApiError, Code, DatabaseId, DatabaseName, Digest, FileId, IdempotencyKey, Slot, Value};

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

/// What a statement of a batch must do. If it does something else, the whole batch is rolled back.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Expectation {
    /// It changes exactly this number of rows.
    RowsAffected(u64),
    /// It returns exactly this number of rows.
    RowsReturned(u64),
}

/// One SQL statement.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Statement {
    /// The text of exactly one statement.
    pub sql: String,
    /// The values of its parameters.
    pub arguments: Arguments,
    /// What it must do, if it matters.
    pub expect: Option<Expectation>,
}

impl Statement {
    /// The length of the text and its arguments, in bytes.
    #[must_use]
    pub fn size(&self) -> usize {
        let size = |value: &Value| value.as_ref().size();
        self.sql.len()
            + match &self.arguments {
                Arguments::Positional(values) => values.iter().map(size).sum::<usize>(),
                Arguments::Named(values) => values.iter().map(|(name, value)| name.len() + size(value)).sum(),
            }
    }
}

/// Refers to a file in the blob stores of the replicas. The log never contains the bytes of a file.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct BlobReference {
    /// SHA-256 of the bytes.
    pub digest: Digest,
    /// Length in bytes.
    pub size: u64,
}

/// A change to the media of a database, in the same atomic step as the SQL of the operation.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum MediaChange {
    /// Stores a file. It replaces an older file with the same id.
    Upload {
        /// The id of the file in its database.
        file_id: FileId,
        /// The content of the file.
        blob: BlobReference,
        /// The media type, such as `image/jpeg`.
        media_type: String,
    },
    /// Removes a file; `media-not-found` if there is none.
    Delete {
        /// The id of the file in its database.
        file_id: FileId,
    },
}

/// Whether an upload may replace a database with the same name.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum InsertMode {
    /// Creates or replaces the database.
    Replace,
    /// Creates the database; `exists` if there is one.
    CreateOnly,
}

/// A change to the catalogue, which lists all databases.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub enum CatalogueChange {
    /// Creates or replaces a database.
    Upload {
        /// The name of the database, never that of the catalogue.
        name: DatabaseName,
        /// The account that created it, or any text in a cluster without accounts.
        owner: String,
        /// The column `fileid` of the catalogue.
        file_id: FileId,
        /// The SQLite file; `None` creates an empty database.
        blob: Option<BlobReference>,
        /// Whether it may replace a database.
        mode: InsertMode,
    },
    /// Drops a database with its media; `db-not-found` if there is none.
    Delete {
        /// The name of the database.
        name: DatabaseName,
        /// Whether its idempotency keys are discarded instead of being passed to the next database with this name. Set if the
        /// database is out of service, because its keys may be unreadable on every replica.
        discard_keys: bool,
    },
    /// Uploads a database by the original API: the client sends the `INSERT INTO tables ...` itself. The statement must
    /// change exactly one row, whose `fileid` is `file_id`. Otherwise it is rolled back: `bad-request`.
    RawUpload {
        /// The statement of the client.
        statement: Statement,
        /// The file id that the client chose.
        file_id: FileId,
        /// The SQLite file.
        blob: BlobReference,
    },
    /// Drops a database by the original API, with a `DELETE FROM tables ...` under the same rule.
    RawDelete {
        /// The statement of the client.
        statement: Statement,
        /// The file id that the client chose.
        file_id: FileId,
    },
    /// Restores a backup into a cluster without databases; `exists` if it has one.
    Restore {
        /// A [`RestoreManifest`](crate::restore::RestoreManifest): the list of the files in the backup.
        manifest: BlobReference,
    },
    /// Creates a database from its file in a backup; `exists` if there is one with that name.
    RestoreDatabase {
        /// The new name.
        name: DatabaseName,
        /// The owner in the backup.
        owner: String,
        /// The column `fileid` of the catalogue.
        file_id: FileId,
        /// The SQLite file, including the tables of d3b itself.
        blob: BlobReference,
        /// The media files that it names.
        media: Vec<BlobReference>,
    },
}

/// What a connection of SQLite remembers of earlier statements, for its functions of these names.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Counters {
    /// The rowid of the last `INSERT`; 0 if there was none.
    pub last_insert_rowid: i64,
    /// How many rows the last `INSERT`, `UPDATE` or `DELETE` has changed.
    pub changes: i64,
    /// How many rows all statements have changed, with those of triggers.
    pub total_changes: i64,
}

/// The parts of an answer that its client gets. What it does not get may change until the commit.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Shown {
    /// The rows, and the names of their columns.
    pub rows: bool,
    /// The names and types of the columns, the number of changed rows, and the last rowid.
    pub summary: bool,
}

impl Shown {
    /// The client gets everything.
    pub const ALL: Shown = Shown { rows: true, summary: true };
    /// The client only learns whether the statement has succeeded, and if not, why.
    pub const NOTHING: Shown = Shown { rows: false, summary: false };
}

/// A digest of what a client saw as the answer to one statement of a transaction.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct AnswerDigest(pub [u8; 16]);

/// One statement of a [`Transaction`].
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct TransactionStep {
    /// The statement. It expects nothing.
    pub statement: Statement,
    /// The log time that the statement saw, in milliseconds since 1970. If that of the commit is earlier, it counts.
    pub time_ms: u64,
    /// The seed of its random values.
    pub seed: u64,
    /// Whether it only reads.
    pub reads: bool,
    /// Which parts of the answer the client got.
    pub shown: Shown,
    /// What the client saw.
    pub answer: AnswerDigest,
}

/// An interactive transaction that its client commits.
///
/// The client has run it on a private copy of the database. Every replica runs the steps again, at the slot of this
/// operation. If a step gives another answer than the client saw, nothing takes effect: `conflict`.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Transaction {
    /// The database that had this name when the transaction began.
    pub db: DatabaseName,
    /// The private copy was of the database after this slot.
    pub began: Slot,
    /// Whether SQLite enforces foreign keys.
    pub foreign_keys: bool,
    /// What the client's connection remembered when the transaction began.
    pub counters: Counters,
    /// The statements that the client has run. Empty for a transaction that its client gives up: it is refused, so that
    /// an older request with the same key cannot take effect later.
    pub steps: Vec<TransactionStep>,
}

/// One atomic step of the replicated state machine. All of it takes effect, or nothing.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub enum Operation {
    /// SQL on one database, with at most one change to its media.
    Sql {
        /// The name that the database has at the slot of this operation.
        db: DatabaseName,
        /// The statements, in order. Empty only if `media` is set.
        statements: Vec<Statement>,
        /// Whether SQLite checks foreign keys at the end, and not after each statement.
        deferred_foreign_keys: bool,
        /// The file that is stored or removed in the same step.
        media: Option<MediaChange>,
    },
    /// A change to the catalogue.
    Catalogue(CatalogueChange),
    /// An interactive transaction.
    Transaction(Transaction),
    /// A change to the accounts.
    Access(AccessChange),
    /// Begins or ends to keep the changes of rows, for programs that follow them.
    KeepChanges {
        /// The database that had this name when the request came.
        db: DatabaseName,
        /// Whether they are kept from now on. If not, those that are there are dropped.
        keep: bool,
    },
    /// An SQL text of any length, with transactions and settings of its own.
    Script {
        /// The name that the database has at the slot of this operation.
        db: DatabaseName,
        /// The statements.
        text: ScriptText,
    },
    /// A change to the sinks, from [`SINKS_EXECUTION`](crate::sink::SINKS_EXECUTION) on.
    Sink(SinkChange),
    /// Makes every replica compute a digest of a database's contents at this slot, for comparison. It changes nothing, not even the
    /// slot of the database, so a build that cannot decode it stays consistent.
    Compare {
        /// The name that the database has at the slot of this operation.
        db: DatabaseName,
    },
}

impl Operation {
    /// The database whose table `sqlite_d3b_requests` keeps the key and the answer of this operation.
    #[must_use]
    pub fn database(&self) -> DatabaseName {
        match self {
            Operation::Sql { db, .. }
            | Operation::KeepChanges { db, .. }
            | Operation::Compare { db }
            | Operation::Script { db, .. } => db.clone(),
            Operation::Transaction(transaction) => transaction.db.clone(),
            Operation::Catalogue(_) | Operation::Access(_) | Operation::Sink(_) => DatabaseName::catalogue(),
        }
    }

    /// The database that this operation is about: the one that a change of the catalogue names, or else
    /// [`Operation::database`].
    #[must_use]
    pub fn subject(&self) -> DatabaseName {
        match self {
            Operation::Catalogue(
                CatalogueChange::Upload { name, .. }
                | CatalogueChange::Delete { name, .. }
                | CatalogueChange::RestoreDatabase { name, .. },
            ) => name.clone(),
            _ => self.database(),
        }
    }

    /// Whether it may change accounts or tokens.
    #[must_use]
    pub fn changes_accounts(&self) -> bool {
        matches!(self, Operation::Access(_) | Operation::Catalogue(CatalogueChange::Restore { .. }))
    }

    /// Whether it may concern other databases than [`Operation::subject`]: rights hold for all, and only its SQL tells which database
    /// a raw client means.
    #[must_use]
    pub fn may_concern_any(&self) -> bool {
        match self {
            Operation::Sql { .. }
            | Operation::Transaction(_)
            | Operation::Script { .. }
            | Operation::KeepChanges { .. }
            | Operation::Compare { .. }
            | Operation::Sink(_) => false,
            Operation::Catalogue(
                CatalogueChange::Upload { .. }
                | CatalogueChange::Delete { .. }
                | CatalogueChange::RestoreDatabase { .. },
            ) => false,
            Operation::Catalogue(_) | Operation::Access(_) => true,
        }
    }

    /// Whether a replica can only apply it with [`Operation::blob`] on its disk. A media file may come later.
    #[must_use]
    pub fn needs_blob_to_apply(&self) -> bool {
        matches!(self, Operation::Catalogue(_) | Operation::Script { text: ScriptText::Blob(_), .. })
    }

    /// Whether it may leave a blob without a reference.
    #[must_use]
    pub fn may_release_blobs(&self) -> bool {
        matches!(self, Operation::Sql { media: Some(_), .. }) || self.needs_blob_to_apply()
    }

    /// Its statements, if it is SQL on one database and nothing else.
    pub fn only_statements(&self) -> Option<impl Iterator<Item = &Statement>> {
        let (statements, steps): (&[Statement], &[TransactionStep]) = match self {
            Operation::Sql { statements, media: None, .. } => (statements, &[]),
            Operation::Transaction(transaction) => (&[], &transaction.steps),
            Operation::Sql { .. }
            | Operation::Catalogue(_)
            | Operation::Access(_)
            | Operation::Script { .. }
            | Operation::KeepChanges { .. }
            | Operation::Compare { .. }
            | Operation::Sink(_) => {
                return None;
            }
        };
        Some(statements.iter().chain(steps.iter().map(|step| &step.statement)))
    }

    /// The blob that must be on the disks of a majority before this operation is proposed.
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
            | Operation::Sink(_) => None,
            Operation::Script { text: ScriptText::Blob(blob), .. } => Some(*blob),
            Operation::Catalogue(CatalogueChange::Upload { blob, .. }) => *blob,
            Operation::Catalogue(
                CatalogueChange::RawUpload { blob, .. } | CatalogueChange::RestoreDatabase { blob, .. },
            ) => Some(*blob),
            Operation::Catalogue(CatalogueChange::Restore { manifest }) => Some(*manifest),
            Operation::Catalogue(CatalogueChange::Delete { .. } | CatalogueChange::RawDelete { .. }) => None,
        }
    }
}

/// An operation with its idempotency key, ready to be proposed.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct KeyedOperation {
    /// The key of the client, or one that the replica made which received the request.
    pub key: IdempotencyKey,
    /// Digest over route, database and body. It tells a repeated request from a different one with the same key.
    pub request: Digest,
    /// The operation.
    pub operation: Operation,
}

/// The result of one statement.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub struct StatementResult {
    /// The names of the columns, in order. Two columns may have the same name. Empty if the statement returns no rows.
    pub columns: Vec<String>,
    /// The declared type of each column, or "".
    pub types: Vec<String>,
    /// The rows of a `RETURNING` clause, or of a read in a batch.
    pub rows: Vec<Vec<Value>>,
    /// Rows that the statement inserted, updated or deleted, without triggers, as `sqlite3_changes64` counts them.
    pub rows_affected: u64,
    /// What the connection remembers after the statement.
    pub counters: Counters,
}

/// The answer of an operation that took effect.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub enum Answer {
    /// The result of each statement.
    Results(Vec<StatementResult>),
    /// The database of the catalogue that was created, replaced or dropped.
    Catalogue {
        /// The id of the database.
        id: DatabaseId,
        /// The name of the database.
        name: DatabaseName,
        /// Whether an older database was replaced or dropped.
        replaced: bool,
    },
}

/// Why an operation was refused. Every replica refuses it in the same way, and nothing of it takes effect.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Rejection {
    /// The kind of error.
    pub code: Code,
    /// The cause, for people.
    pub detail: String,
    /// What the user can do about it.
    pub hint: Option<String>,
    /// SQLite's extended result code, if SQLite refused.
    pub sqlite_code: Option<i32>,
    /// Where the error is in the statement, in bytes.
    pub offset: Option<u32>,
    /// The index of the statement in its batch, from 0.
    pub statement: Option<u32>,
}

impl Rejection {
    /// A rejection with a cause and nothing else.
    #[must_use]
    pub fn new(code: Code, detail: impl Into<String>) -> Rejection {
        Rejection { code, detail: detail.into(), hint: None, sqlite_code: None, offset: None, statement: None }
    }

    /// Sets the hint.
    #[must_use]
    pub fn with_hint(mut self, hint: impl Into<String>) -> Rejection {
        self.hint = Some(hint.into());
        self
    }
}

impl From<ApiError> for Rejection {
    fn from(problem: ApiError) -> Rejection {
        Rejection {
            hint: problem.hint,
            sqlite_code: problem.sqlite_code,
            offset: problem.offset,
            statement: problem.statement,
            ..Rejection::new(problem.code, problem.detail)
        }
    }
}

impl From<Rejection> for ApiError {
    fn from(rejection: Rejection) -> ApiError {
        ApiError {
            hint: rejection.hint,
            sqlite_code: rejection.sqlite_code,
            offset: rejection.offset,
            statement: rejection.statement,
            ..ApiError::new(rejection.code, rejection.detail)
        }
    }
}

/// The outcome of an operation: the same on every replica, and stored with its idempotency key.
pub type Outcome = Result<Answer, Rejection>;
