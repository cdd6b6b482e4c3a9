//! Errors of the engine. What is refused in the same way on every replica is an outcome of an entry. What fails on this
//! replica alone (its disk, its memory, its file handles) is a different type or variant, and never becomes an outcome.

use std::io;
use std::path::{Path, PathBuf};

use d3b::{BlobReference, DatabaseId, Rejection, Slot};
use d3b_sqlite::error::{is_damage, is_full, sqlite_error};

/// The replica must stop: it cannot apply an entry that other replicas may have applied, and it never skips an entry.
#[derive(Debug, thiserror::Error)]
pub enum Fatal {
    /// SQLite failed because of this replica: its disk, its memory, or a damaged catalogue.
    #[error("slot {slot}: SQLite failed on database {database} with code {code}")]
    Sqlite {
        /// The entry that was being applied, or else the last applied one.
        slot: Slot,
        database: DatabaseId,
        /// SQLite's extended result code; 0 if the error comes from rusqlite.
        code: i32,
        #[source]
        source: rusqlite::Error,
    },
    /// A file could not be written, moved or removed.
    #[error("slot {slot}: a file of the databases failed: {path}", path = path.display())]
    Io {
        /// The entry that was being applied, or else the last applied one.
        slot: Slot,
        path: PathBuf,
        #[source]
        source: io::Error,
    },
    /// The entry needs a version of the SQL semantics that this build does not have.
    #[error("slot {slot} must be applied with execution version {execution}, and this build has {newest}")]
    Execution { slot: Slot, execution: u32, newest: u32 },
    /// The caller left out entries, or passed them twice.
    #[error("slot {found} was handed in where slot {expected} was due")]
    Gap { expected: Slot, found: Slot },
    /// The files of this replica contradict each other.
    #[error("slot {slot}: the state of database {database} is inconsistent: {problem}")]
    State {
        /// The entry that was being applied, or else the last applied one.
        slot: Slot,
        database: DatabaseId,
        problem: String,
    },
}

impl Fatal {
    /// Whether the disk has no room. Nothing is damaged then: a new engine can go on when there is room.
    #[must_use]
    pub fn is_full(&self) -> bool {
        match self {
            Fatal::Sqlite { source, .. } => is_full(source),
            Fatal::Io { source, .. } => {
                matches!(source.kind(), io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded)
            }
            Fatal::Execution { .. } | Fatal::Gap { .. } | Fatal::State { .. } => false,
        }
    }
}

/// Why a database cannot be used on this replica.
#[derive(Debug)]
pub(crate) enum DatabaseError {
    /// Its file is damaged, missing, or that of another database. Other databases are not affected.
    Damaged(String),
    /// SQLite failed on this replica.
    Failed(rusqlite::Error),
}

impl From<rusqlite::Error> for DatabaseError {
    fn from(error: rusqlite::Error) -> DatabaseError {
        if is_damage(&error) { DatabaseError::Damaged(error.to_string()) } else { DatabaseError::Failed(error) }
    }
}

/// Why a file was not created.
#[derive(Debug)]
pub(crate) enum InstallError {
    /// The uploaded file cannot be served. Every replica finds the same.
    Rejected(Rejection),
    /// SQLite failed on this replica.
    Sqlite(rusqlite::Error),
    /// The file system of this replica failed.
    Io(PathBuf, io::Error),
    /// The uploaded file on this replica does not match its digest. Other replicas have the right one.
    Damaged(BlobReference),
    /// The new database is in place, but without the keys of the one that it replaces, whose file is damaged.
    Inherit(String),
}

/// Why an entry could not be applied.
#[derive(Debug)]
pub(crate) enum ApplyError {
    Database(DatabaseError),
    Install(InstallError),
    /// The state of this replica contradicts itself.
    Contradiction(&'static str),
}

impl From<DatabaseError> for ApplyError {
    fn from(error: DatabaseError) -> ApplyError {
        ApplyError::Database(error)
    }
}

impl From<rusqlite::Error> for ApplyError {
    fn from(error: rusqlite::Error) -> ApplyError {
        ApplyError::Database(error.into())
    }
}

impl ApplyError {
    /// Whether the disk has no room for what SQLite had to write.
    pub fn is_full(&self) -> bool {
        matches!(self, ApplyError::Database(DatabaseError::Failed(error)) if is_full(error))
    }

    /// The error with which the replica stops, if it cannot go on without the entry.
    pub fn into_fatal(self, slot: Slot, database: DatabaseId) -> Fatal {
        match self {
            ApplyError::Database(error) => database_failed(error, slot, database),
            ApplyError::Install(error) => install_failed(error, slot, database),
            ApplyError::Contradiction(problem) => Fatal::State { slot, database, problem: problem.to_owned() },
        }
    }
}

pub(crate) fn sqlite_failed(source: rusqlite::Error, slot: Slot, database: DatabaseId) -> Fatal {
    let code = sqlite_error(&source).map_or(0, |error| error.extended_code);
    Fatal::Sqlite { slot, database, code, source }
}

pub(crate) fn database_failed(error: DatabaseError, slot: Slot, database: DatabaseId) -> Fatal {
    match error {
        DatabaseError::Failed(error) => sqlite_failed(error, slot, database),
        DatabaseError::Damaged(problem) => Fatal::State { slot, database, problem },
    }
}

pub(crate) fn install_failed(error: InstallError, slot: Slot, database: DatabaseId) -> Fatal {
    match error {
        InstallError::Sqlite(error) => sqlite_failed(error, slot, database),
        InstallError::Io(path, source) => Fatal::Io { slot, path, source },
        InstallError::Rejected(rejection) => Fatal::State { slot, database, problem: rejection.detail },
        InstallError::Damaged(blob) => {
            Fatal::State { slot, database, problem: format!("the file {} is damaged", blob.digest) }
        }
        InstallError::Inherit(problem) => Fatal::State { slot, database, problem },
    }
}

pub(crate) fn file_failed(slot: Slot, path: &Path) -> impl Fn(io::Error) -> Fatal + Copy {
    move |source| Fatal::Io { slot, path: path.to_owned(), source }
}
