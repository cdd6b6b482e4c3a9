//! Errors of SQLite: refusals, which are the same on every replica, and failures of this replica.

use std::cell::Cell;

use d3b::Rejection;
use rusqlite::{ErrorCode, ffi};

/// Why an operation or a read did not run to its end.
#[derive(Debug)]
pub enum OperationError {
    /// It is refused. For an entry this is the outcome, the same on every replica.
    Rejected(Rejection),
    /// SQLite failed on this replica.
    Failed(rusqlite::Error),
}

impl From<Rejection> for OperationError {
    fn from(rejection: Rejection) -> OperationError {
        OperationError::Rejected(rejection)
    }
}

impl From<rusqlite::Error> for OperationError {
    fn from(error: rusqlite::Error) -> OperationError {
        OperationError::Failed(error)
    }
}

/// Whether an error says that a database's file is damaged.
pub fn is_corruption(error: &rusqlite::Error) -> bool {
    is_checksum_mismatch(error)
        || sqlite_error(error)
            .is_some_and(|error| matches!(error.code, ErrorCode::DatabaseCorrupt | ErrorCode::NotADatabase))
}

/// Whether the VFS has found corruption, see [`crate::checksum`]. Unlike other corruption, this is always local to one replica.
pub fn is_checksum_mismatch(error: &rusqlite::Error) -> bool {
    sqlite_error(error).is_some_and(|error| error.extended_code.get() == ffi::SQLITE_IOERR_DATA)
}

/// The text of an error. SQLite itself calls a checksum mismatch a "disk I/O error".
pub fn describe(error: &rusqlite::Error) -> String {
    if is_checksum_mismatch(error) { "checksum mismatch".to_owned() } else { error.to_string() }
}

/// Whether an error says that the disk has no room. The engine has made outcomes of the other errors with this code.
pub fn is_full(error: &rusqlite::Error) -> bool {
    sqlite_error(error).is_some_and(|error| error.code == ErrorCode::DiskFull)
}

/// SQLite's own error, if there is one. rusqlite keeps it in several variants.
pub fn sqlite_error(error: &rusqlite::Error) -> Option<ffi::Error> {
    match error {
        rusqlite::Error::SqlInputError { error, .. } => Some(*error),
        other => other.sqlite_error().copied(),
    }
}

/// The text of SQLite's own error.
pub fn message(error: &rusqlite::Error) -> Option<&str> {
    match error {
        rusqlite::Error::SqlInputError { msg, .. } => Some(msg),
        rusqlite::Error::SqliteFailure(_, message) => message.as_deref(),
        _ => None,
    }
}

/// An error in a statement, as SQLite would report it.
pub(crate) fn sql_error(message: impl Into<String>) -> rusqlite::Error {
    rusqlite::Error::SqliteFailure(ffi::Error::new(ffi::SQLITE_ERROR), Some(message.into()))
}

thread_local! {
    /// Whether SQLite has undone what a failed statement had changed.
    static UNDONE: Cell<bool> = const { Cell::new(false) };
}

/// SQLite reports that it undoes what a failed statement has changed. It does not after `OR FAIL` and `RAISE(FAIL)`.
#[unsafe(no_mangle)]
extern "C" fn d3b_undone() {
    UNDONE.set(true);
}

/// Whether SQLite has undone a failed statement on this thread since the last call.
pub fn take_undone() -> bool {
    UNDONE.replace(false)
}
