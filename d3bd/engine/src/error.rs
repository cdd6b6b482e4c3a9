//! Engine errors.
//!
//! A rejection that is identical on every replica is the outcome of an entry. A local failure (disk, memory, file
//! descriptors) has a different type or variant and never becomes an outcome.

use std::io;
use std::path::{Path, PathBuf};

use d3b::fs::is_disk_full;
use d3b::{BlobReference, DatabaseId, Rejection, Slot};
use d3b_sqlite::error::{describe, is_checksum_mismatch, is_corruption, is_full, sqlite_error};
use rusqlite::{ErrorCode, ffi};

/// The replica must stop, because its catalogue has failed or its log cannot be applied. A failure of any other database only
/// takes that database out of service.
#[derive(Debug, thiserror::Error)]
pub enum Fatal {
    /// A local SQLite failure: disk, memory, or a corrupt catalogue.
    #[error("slot {slot}: SQLite failed on database {database} with code {code}")]
    Sqlite {
        /// The entry being applied, or else the last applied one.
        slot: Slot,
        database: DatabaseId,
        /// SQLite's extended result code; 0 if the error comes from rusqlite.
        code: i32,
        source: rusqlite::Error,
    },
    /// A file could not be written, moved or removed.
    #[error("slot {slot}: I/O error on {path}", path = path.display())]
    Io {
        /// The entry being applied, or else the last applied one.
        slot: Slot,
        path: PathBuf,
        source: io::Error,
    },
    /// The entry needs an execution version that this build does not support.
    #[error("slot {slot} requires execution version {execution}, but this build supports only up to {newest}")]
    Execution { slot: Slot, execution: u32, newest: u32 },
    /// The caller skipped entries or passed them twice.
    #[error("out-of-order entry: expected slot {expected}, got slot {found}")]
    Gap { expected: Slot, found: Slot },
    /// This replica's files are inconsistent with each other.
    #[error("slot {slot}: the state of database {database} is inconsistent: {reason}")]
    State {
        /// The entry being applied, or else the last applied one.
        slot: Slot,
        database: DatabaseId,
        reason: String,
    },
}

impl Fatal {
    /// Whether the disk is full. Nothing is corrupt in that case: a new engine can resume once space is available.
    #[must_use]
    pub fn is_full(&self) -> bool {
        match self {
            Fatal::Sqlite { source, .. } => is_full(source),
            Fatal::Io { source, .. } => is_disk_full(source),
            Fatal::Execution { .. } | Fatal::Gap { .. } | Fatal::State { .. } => false,
        }
    }
}

/// Why a database cannot be used or copied on this replica.
#[derive(Debug, thiserror::Error)]
pub enum DatabaseError {
    /// Its file is corrupt, missing, or belongs to another database. Other databases are not affected.
    #[error("{0}")]
    Corrupt(Corruption),
    /// A local SQLite failure.
    #[error("{0}")]
    Failed(rusqlite::Error),
    /// A copy could not be written, or its [`Pace`](crate::Pace) callback abandoned it.
    #[error(transparent)]
    Io(io::Error),
}

impl From<io::Error> for DatabaseError {
    /// Unwraps the error of a read from [`Contents`](crate::Contents).
    fn from(error: io::Error) -> DatabaseError {
        error.downcast().unwrap_or_else(DatabaseError::Io)
    }
}

impl DatabaseError {
    pub(crate) fn corrupt(reason: impl Into<String>) -> DatabaseError {
        DatabaseError::Corrupt(reason.into().into())
    }

    /// Counts an error that does not come from this machine as corruption, so that it fails only this database. `context` says
    /// what could not be done.
    #[must_use]
    pub fn blame_file(self, context: &str) -> DatabaseError {
        match self {
            DatabaseError::Failed(cause) if FailureKind::of(&cause) == FailureKind::Unexpected => {
                DatabaseError::corrupt(format!("{context}: {cause}"))
            }
            error => error,
        }
    }
}

/// What is wrong with a database's file.
#[derive(Debug, Clone, PartialEq, Eq, derive_more::Display, serde::Serialize, serde::Deserialize)]
#[display("{reason}")]
pub struct Corruption {
    pub(crate) kind: CorruptionKind,
    pub reason: String,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub(crate) enum CorruptionKind {
    /// The file has [lost committed entries](crate::database::storage::watermarks).
    Regressed,
    /// The VFS found a bad page or frame. If it is in the WAL, the main file has an older, valid state.
    Checksum,
    /// The other replicas have other contents. Unlike the other kinds, this can be true of a copy that was verified.
    Diverged,
    /// Replaying the local log cannot repair it, or would reproduce it.
    Other,
}

impl Corruption {
    /// The database differs from the other replicas' copies.
    #[must_use]
    pub fn divergence(reason: String) -> Corruption {
        Corruption { kind: CorruptionKind::Diverged, reason }
    }

    /// Whether earlier copies of the database are suspect too.
    #[must_use]
    pub fn is_divergence(&self) -> bool {
        self.kind == CorruptionKind::Diverged
    }
}

impl From<String> for Corruption {
    fn from(reason: String) -> Corruption {
        Corruption { kind: CorruptionKind::Other, reason }
    }
}

impl From<rusqlite::Error> for DatabaseError {
    fn from(error: rusqlite::Error) -> DatabaseError {
        if !is_corruption(&error) {
            return DatabaseError::Failed(error);
        }
        let kind = if is_checksum_mismatch(&error) { CorruptionKind::Checksum } else { CorruptionKind::Other };
        DatabaseError::Corrupt(Corruption { kind, reason: describe(&error) })
    }
}

/// Why a database file could not be created.
#[derive(Debug, thiserror::Error)]
pub(crate) enum InstallError {
    /// The uploaded file cannot be served. Every replica reaches the same verdict.
    #[error("{}", .0.detail)]
    Rejected(Rejection),
    /// A local SQLite failure.
    #[error(transparent)]
    Sqlite(#[from] rusqlite::Error),
    /// A local file system failure.
    #[error("{}: {}", .0.display(), .1)]
    Io(PathBuf, io::Error),
    /// The file must be fetched from a peer first.
    #[error("blob {} is missing", .0.digest)]
    Missing(BlobReference),
    /// The local copy of the uploaded file does not match its digest. Other replicas have an intact copy.
    #[error("blob {} is corrupt", .0.digest)]
    Corrupt(BlobReference),
    /// Retrying cannot help: this replica needs a copy from a peer.
    #[error("the previous database with this name is unreadable: {0:.300}")]
    Unusable(String),
}

/// Why an entry could not be applied.
#[derive(Debug, thiserror::Error)]
pub(crate) enum ApplyError {
    #[error(transparent)]
    Database(#[from] DatabaseError),
    #[error(transparent)]
    Install(#[from] InstallError),
    /// A panic or a violated invariant.
    #[error("internal error: {0}")]
    Internal(String),
}

/// Decides how the engine recovers from an [`ApplyError`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum FailureKind {
    /// The database must be repaired from a peer.
    Corruption,
    DiskFull,
    /// A failed fsync. The kernel may have dropped the data, and report success for the next fsync.
    Sync,
    /// Any other failure of this machine: I/O, memory, file descriptors or locks. It never voids an entry.
    Environment,
    /// Probably a bug that the entry triggers on every replica.
    Unexpected,
}

/// Number of consecutive failures that are retried without backoff.
pub(crate) const IMMEDIATE_RETRIES: u32 = 2;

impl FailureKind {
    /// Whether the given attempt, counted from 1, is retried without backoff.
    pub fn is_retried_at_once(self, attempt: u32) -> bool {
        attempt <= IMMEDIATE_RETRIES && !matches!(self, FailureKind::DiskFull | FailureKind::Corruption)
    }

    pub fn of(error: &rusqlite::Error) -> FailureKind {
        if let rusqlite::Error::ToSqlConversionFailure(cause) = error
            && cause.is::<io::Error>()
        {
            return FailureKind::Environment;
        }
        let Some(error) = sqlite_error(error) else { return FailureKind::Unexpected };
        match error.code {
            ErrorCode::DatabaseCorrupt | ErrorCode::NotADatabase => FailureKind::Corruption,
            ErrorCode::DiskFull => FailureKind::DiskFull,
            ErrorCode::SystemIoFailure if error.extended_code.get() == ffi::SQLITE_IOERR_FSYNC => FailureKind::Sync,
            ErrorCode::SystemIoFailure
            | ErrorCode::CannotOpen
            | ErrorCode::OutOfMemory
            | ErrorCode::DatabaseBusy
            | ErrorCode::PermissionDenied
            | ErrorCode::ReadOnly
            | ErrorCode::FileLockingProtocolFailed
            | ErrorCode::NoLargeFileSupport => FailureKind::Environment,
            _ => FailureKind::Unexpected,
        }
    }
}

impl From<rusqlite::Error> for ApplyError {
    fn from(error: rusqlite::Error) -> ApplyError {
        ApplyError::Database(error.into())
    }
}

impl ApplyError {
    pub fn kind(&self) -> FailureKind {
        match self {
            ApplyError::Database(DatabaseError::Failed(error)) | ApplyError::Install(InstallError::Sqlite(error)) => {
                FailureKind::of(error)
            }
            ApplyError::Database(DatabaseError::Corrupt(_))
            | ApplyError::Install(InstallError::Rejected(_) | InstallError::Unusable(_)) => FailureKind::Corruption,
            ApplyError::Database(DatabaseError::Io(error)) | ApplyError::Install(InstallError::Io(_, error))
                if is_disk_full(error) =>
            {
                FailureKind::DiskFull
            }
            ApplyError::Database(DatabaseError::Io(_)) | ApplyError::Install(_) => FailureKind::Environment,
            ApplyError::Internal(_) => FailureKind::Unexpected,
        }
    }

    /// Converts to the fatal error with which the replica stops if it cannot continue without the entry.
    pub fn into_fatal(self, slot: Slot, database: DatabaseId) -> Fatal {
        match self {
            ApplyError::Database(DatabaseError::Failed(error)) | ApplyError::Install(InstallError::Sqlite(error)) => {
                sqlite_failed(error, slot, database)
            }
            ApplyError::Install(InstallError::Io(path, source)) => Fatal::Io { slot, path, source },
            other => Fatal::State { slot, database, reason: other.to_string() },
        }
    }
}

pub(crate) fn sqlite_failed(source: rusqlite::Error, slot: Slot, database: DatabaseId) -> Fatal {
    let code = sqlite_error(&source).map_or(0, |error| error.extended_code.get());
    Fatal::Sqlite { slot, database, code, source }
}

pub(crate) fn file_failed(slot: Slot, path: &Path) -> impl Fn(io::Error) -> Fatal + Copy {
    move |source| Fatal::Io { slot, path: path.to_owned(), source }
}
