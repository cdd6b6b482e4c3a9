//! Why an entry could not be applied, and when that stops the replica.

use d3b::{DatabaseId, Slot};
use d3b_sqlite::error::{is_full, sqlite_error};

use crate::catalogue::install::InstallError;
use crate::error::{DatabaseError, Fatal};

#[derive(Debug)]
pub(super) enum ApplyError {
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

pub(super) fn sqlite_failed(source: rusqlite::Error, slot: Slot, database: DatabaseId) -> Fatal {
    let code = sqlite_error(&source).map_or(0, |error| error.extended_code);
    Fatal::Sqlite { slot, database, code, source }
}

pub(super) fn database_failed(error: DatabaseError, slot: Slot, database: DatabaseId) -> Fatal {
    match error {
        DatabaseError::Failed(error) => sqlite_failed(error, slot, database),
        DatabaseError::Damaged(problem) => Fatal::State { slot, database, problem },
    }
}

pub(super) fn install_failed(error: InstallError, slot: Slot, database: DatabaseId) -> Fatal {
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
