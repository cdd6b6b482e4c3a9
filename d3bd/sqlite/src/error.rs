//! SQLite errors: rejections, which are identical on every replica, and local failures.

use d3b::{Reason, Rejection};
use rusqlite::{ErrorCode, ffi};

use crate::context;

/// Why an operation or read did not complete.
#[derive(Debug, derive_more::From)]
pub enum OperationError {
    /// It was rejected. For an entry this is the outcome, identical on every replica.
    Rejected(Rejection),
    /// A local SQLite failure.
    Failed(rusqlite::Error),
}

impl OperationError {
    /// Changes a rejection, and leaves a local failure as it is.
    pub fn map_rejection(self, change: impl FnOnce(Rejection) -> Rejection) -> OperationError {
        if let OperationError::Rejected(rejection) = self { change(rejection).into() } else { self }
    }

    /// Removes the error offset, for generated SQL that the client has not seen.
    pub fn without_offset(self) -> OperationError {
        self.map_rejection(|rejection| Rejection { offset: None, ..rejection })
    }
}

/// Separates a rejection, which is an outcome, from a local failure.
///
/// # Errors
///
/// The outer error is the local failure.
pub fn split_error<T>(result: Result<T, OperationError>) -> rusqlite::Result<Result<T, Rejection>> {
    match result {
        Ok(value) => Ok(Ok(value)),
        Err(OperationError::Rejected(rejection)) => Ok(Err(rejection)),
        Err(OperationError::Failed(error)) => Err(error),
    }
}

/// Whether an error indicates a corrupt database file.
pub fn is_corruption(error: &rusqlite::Error) -> bool {
    is_checksum_mismatch(error)
        || sqlite_error(error)
            .is_some_and(|error| matches!(error.code, ErrorCode::DatabaseCorrupt | ErrorCode::NotADatabase))
}

/// Whether the VFS has found corruption, see [`crate::checksum`]. Unlike other corruption, this is always local to one replica.
pub fn is_checksum_mismatch(error: &rusqlite::Error) -> bool {
    sqlite_error(error).is_some_and(|error| error.extended_code.get() == ffi::SQLITE_IOERR_DATA)
}

/// Returns an error's message. SQLite itself reports a checksum mismatch as a "disk I/O error".
pub fn describe(error: &rusqlite::Error) -> String {
    if is_checksum_mismatch(error) { crate::checksum::MISMATCH_PREFIX.to_owned() } else { error.to_string() }
}

/// Whether an error indicates a full disk. The engine has already converted other `SQLITE_FULL` errors to outcomes.
pub fn is_full(error: &rusqlite::Error) -> bool {
    has_code(error, ErrorCode::DiskFull)
}

/// Whether an error has the given primary result code.
pub fn has_code(error: &rusqlite::Error, code: ErrorCode) -> bool {
    sqlite_error(error).is_some_and(|error| error.code == code)
}

/// Extracts the underlying SQLite error, which rusqlite stores in several variants.
pub fn sqlite_error(error: &rusqlite::Error) -> Option<ffi::Error> {
    match error {
        rusqlite::Error::SqlInputError { error, .. } => Some(*error),
        other => other.sqlite_error().copied(),
    }
}

/// Extracts the message of the underlying SQLite error.
pub fn message(error: &rusqlite::Error) -> Option<&str> {
    match error {
        rusqlite::Error::SqlInputError { msg, .. } => Some(msg),
        rusqlite::Error::SqliteFailure(_, message) => message.as_deref(),
        _ => None,
    }
}

/// Returns the cause of the underlying SQLite error, if only its message tells it.
pub fn reason(error: &rusqlite::Error) -> Option<Reason> {
    message(error).and_then(d3b::sql::message::reason)
}

/// Creates an error from an SQLite result code.
pub fn sqlite_failure(code: i32, message: Option<String>) -> rusqlite::Error {
    rusqlite::Error::SqliteFailure(ffi::Error::new(code), message)
}

/// Creates a generic `SQLITE_ERROR` with a message.
pub(crate) fn sql_error(message: impl Into<String>) -> rusqlite::Error {
    sqlite_failure(ffi::SQLITE_ERROR, Some(message.into()))
}

/// Called by SQLite when it rolls back a failed statement's changes, which it does not do for `OR FAIL` and
/// `RAISE(FAIL)`.
#[unsafe(no_mangle)]
extern "C" fn d3b_undone() {
    context::note(|report| report.is_undone = true);
}

/// Called by SQLite when a statement stops because of `OR FAIL`, `ON CONFLICT FAIL` or `RAISE(FAIL)`.
#[unsafe(no_mangle)]
extern "C" fn d3b_kept() {
    context::note(|report| report.is_kept = true);
}
