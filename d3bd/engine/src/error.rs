//! Errors of the engine. What is refused in the same way on every replica is an outcome of an entry. What fails on this
//! replica alone (its disk, its memory, its file handles) is a different type or variant, and never becomes an outcome.

use std::io;
use std::path::PathBuf;

use d3b::{DatabaseId, Slot};
use d3b_sqlite::error::{is_damage, is_full};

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
