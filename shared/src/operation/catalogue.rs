//! Operations on the catalogue: the list of databases, accounts, sinks and quotas.

use serde::{Deserialize, Serialize};

use crate::operation::lineage::RestoreOrigin;
use crate::operation::sink::SinkChange;
use crate::{AccessChange, BlobReference, DatabaseName, FileId, Operation, Rejection, Statement};

/// An operation that the catalogue executes.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, derive_more::From)]
pub enum CatalogueOperation {
    /// Creates, replaces, renames or drops a database.
    #[from]
    Databases(CatalogueChange),
    /// Restores a backup into an empty cluster. Fails with `exists` if the cluster has a database.
    Restore {
        /// A [`RestoreManifest`](crate::operation::restore::RestoreManifest): the list of the files in the backup.
        manifest: BlobReference,
    },
    /// A change to the accounts.
    #[from]
    Access(AccessChange),
    /// A change to the sinks. Requires execution version [`SINKS_EXECUTION`](crate::operation::sink::SINKS_EXECUTION).
    #[from]
    Sink(SinkChange),
    /// Stores the error of a request that failed before it became an operation, so that no other attempt with its idempotency key
    /// can take effect.
    Refusal {
        /// The [`Operation::key_scope`] that the request would have had.
        db: DatabaseName,
        /// The error.
        rejection: Box<Rejection>,
    },
}

impl<T: Into<CatalogueOperation>> From<T> for Operation {
    fn from(operation: T) -> Operation {
        Operation::Catalogue(operation.into())
    }
}

/// Whether an upload may replace a database with the same name.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum InsertMode {
    /// Creates or replaces the database.
    Replace,
    /// Creates the database. Fails with `exists` if it already exists.
    CreateOnly,
}

/// A change to the catalogue's list of databases.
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
    /// Creates a database from a copy of another. Unless it is a rollback or a reset, fails with `exists` if the name is taken.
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
    /// Gives a database another name.
    Rename {
        /// The current name.
        name: DatabaseName,
        /// The new name.
        to: DatabaseName,
        /// The new value of the catalogue's `fileid` column.
        file_id: FileId,
        /// Whether it replaces a database named `to`, which must then exist. Otherwise that name must be unused.
        replaces: bool,
    },
}

impl CatalogueChange {
    /// Maximum length of a [label](CatalogueChange::is_label), in characters.
    pub const LABEL_MAX: usize = 255;

    /// Whether a text may be stored in a database's catalogue row, for example as its owner.
    #[must_use]
    pub fn is_label(text: &str) -> bool {
        text.chars().count() <= Self::LABEL_MAX && !text.contains('\0')
    }

    /// Returns the database name, or `None` for a raw change, which has it only in its SQL.
    #[must_use]
    pub fn name(&self) -> Option<&DatabaseName> {
        match self {
            Self::Upload { name, .. }
            | Self::Delete { name, .. }
            | Self::Rename { name, .. }
            | Self::RestoreDatabase { name, .. } => Some(name),
            Self::RawUpload { .. } | Self::RawDelete { .. } => None,
        }
    }

    /// Returns the SQLite file of the new database.
    #[must_use]
    pub fn blob(&self) -> Option<BlobReference> {
        match self {
            Self::Upload { blob, .. } => *blob,
            Self::RawUpload { blob, .. } | Self::RestoreDatabase { blob, .. } => Some(*blob),
            Self::Delete { .. } | Self::RawDelete { .. } | Self::Rename { .. } => None,
        }
    }
}
