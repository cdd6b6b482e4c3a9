//! Operations on one database.

use serde::{Deserialize, Serialize};

use crate::script::ScriptText;
use crate::{BlobReference, DatabaseName, FileId, Operation, Slot, Statement, TimeZone, Transaction};

/// An operation that one database executes.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, strum::EnumDiscriminants)]
#[strum_discriminants(name(Kind), derive(Deserialize), doc = "The variant of a [`DatabaseOperation`].")]
pub enum DatabaseOperation {
    /// SQL, with at most one media change.
    Sql(Batch),
    /// The commit of an interactive transaction.
    Transaction(Transaction),
    /// An SQL script of any length, which may contain its own transactions and PRAGMAs.
    Script(ScriptText),
    /// A batch or transaction that is too large for the log. It travels as a blob, so it delays neither heartbeats nor other
    /// databases.
    Large {
        /// The [`Operation`], encoded with postcard.
        blob: BlobReference,
        /// The operation's [`Operation::earliest_ms`].
        earliest_ms: u64,
    },
    /// Enables or disables change data capture.
    KeepChanges {
        /// Whether to record row changes. Disabling discards those already recorded.
        keep: bool,
    },
    /// Makes every replica compute a digest of the database's contents at this slot, for comparison. It changes nothing, not even the
    /// slot of the database, so a build that cannot decode it stays consistent.
    Compare,
    /// Reserves consecutive rowids for `BEGIN CONCURRENT` transactions. The result is one row with the first of them.
    ReserveRowids {
        /// The table name, as declared.
        table: String,
        /// How many rowids to reserve.
        count: u32,
        /// How many rowids to leave for the holder of the write lock. If it is 0, the operation waits for the lock instead.
        gap: u32,
    },
    /// Changes the database's settings. See [`DatabaseSettings::from_result`](crate::api::DatabaseSettings::from_result).
    ChangeSettings(SettingsChange),
}

/// New values for a database's settings. `None` keeps one unchanged.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub struct SettingsChange {
    /// Whether a plain `BEGIN` means `BEGIN CONCURRENT`.
    pub begin_concurrent: Option<bool>,
    /// The time zone of statements that have none. `Some(None)` removes it.
    pub time_zone: Option<Option<NamedTimeZone>>,
}

/// A time zone, with its rules as of when it was set.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct NamedTimeZone {
    /// Its IANA name, such as `Europe/Berlin`. It is only displayed.
    pub name: String,
    /// What converts times.
    pub rules: TimeZone,
}

impl DatabaseOperation {
    /// Addresses the operation to a database.
    #[must_use]
    pub fn on(self, db: DatabaseName) -> Operation {
        Operation::Database(db, self)
    }

    /// See [`Operation::waits_for_lock`].
    pub(super) fn waits_for_lock(&self) -> bool {
        match self {
            Self::Sql(batch) => batch.media.is_some() || batch.statements.iter().any(|it| it.sql.info().may_write()),
            Self::Transaction(transaction) => !transaction.steps.is_empty(),
            Self::ReserveRowids { gap, .. } => *gap == 0,
            Self::Script(_) | Self::Large { .. } => true,
            Self::ChangeSettings(change) => change.time_zone.is_some(),
            Self::KeepChanges { .. } | Self::Compare => false,
        }
    }

    /// See [`Operation::blob`].
    #[must_use]
    pub fn blob(&self) -> Option<BlobReference> {
        match self {
            Self::Sql(Batch { media: Some(MediaChange::Upload { blob, .. }), .. }) => Some(*blob),
            Self::Script(ScriptText::Blob(blob)) | Self::Large { blob, .. } => Some(*blob),
            Self::Sql(_) | Self::Transaction(_) | Self::Script(ScriptText::Inline(_)) | Self::Compare => None,
            Self::KeepChanges { .. } | Self::ReserveRowids { .. } | Self::ChangeSettings(_) => None,
        }
    }
}

/// Statements and a media change that are applied atomically.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub struct Batch {
    /// The statements, in order. Empty only if `media` is set.
    pub statements: Vec<Statement>,
    /// Whether foreign keys are checked at the end instead of after each statement.
    pub deferred_foreign_keys: bool,
    /// A file to store or delete in the same step.
    pub media: Option<MediaChange>,
    /// Whether this is a single statement in SQLite's autocommit mode, and not an atomic batch. If it is rejected
    /// with [`Effect::Kept`](crate::Effect::Kept), its changes are committed.
    pub autocommit: bool,
    /// Binds the batch to the database that had its name at this slot. A later database with that name rejects it.
    pub named: Option<Slot>,
}

impl Batch {
    /// Addresses the batch to a database.
    #[must_use]
    pub fn on(self, db: DatabaseName) -> Operation {
        DatabaseOperation::Sql(self).on(db)
    }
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
