//! Errors in SQLite's terms.

use std::ffi::c_int;
use std::fmt::Display;

use d3b::client::ClientError;
use d3b::marker::MarkerError;
use d3b::{ApiError, Code, Effect, Reason};
use libsqlite3_sys as ffi;

pub(crate) type Result<T, E = Error> = std::result::Result<T, E>;

/// What `sqlite3_extended_errcode` and `sqlite3_errmsg` report.
#[derive(Debug, Clone)]
pub(crate) struct Error {
    pub code: c_int,
    pub message: String,
    /// The byte offset of the token that has kept a statement from being prepared.
    pub offset: Option<u32>,
}

impl Error {
    /// An error with SQLite's own message.
    pub fn new(code: c_int, message: impl Into<String>) -> Error {
        Error { code, message: message.into(), offset: None }
    }

    /// An error that a local file would not cause. The prefix identifies d3b as its source.
    pub fn d3b(code: c_int, message: impl Display) -> Error {
        Error::new(code, format!("d3b: {message}"))
    }

    pub fn io(cause: impl Display) -> Error {
        Error::d3b(ffi::SQLITE_IOERR, cause)
    }

    pub fn unsupported(feature: &str) -> Error {
        Error::d3b(ffi::SQLITE_ERROR, format_args!("{feature} is not supported on a linked database"))
    }

    /// Appends what the user can do about it.
    pub fn with_hint(self, hint: &str) -> Error {
        Error { message: format!("{} ({hint})", self.message), ..self }
    }

    /// The cause of an error from the local SQLite.
    pub fn reason(&self) -> Option<Reason> {
        d3b::sql::message::reason(&self.message)
    }

    /// Whether the local SQLite lacks a function or a collation.
    pub fn is_undefined(&self) -> bool {
        matches!(self.reason(), Some(Reason::NoSuchFunction | Reason::NoSuchCollation))
    }

    pub fn readonly() -> Error {
        Error::new(ffi::SQLITE_READONLY, "attempt to write a readonly database")
    }

    pub fn interrupted() -> Error {
        Error::new(ffi::SQLITE_INTERRUPT, "interrupted")
    }
}

impl From<ApiError> for Error {
    fn from(error: ApiError) -> Error {
        let code = error.sqlite_code.unwrap_or(match error.code {
            // Programs take most other codes to mean that nothing has changed.
            _ if matches!(error.effect, Effect::Unknown | Effect::Kept) => ffi::SQLITE_IOERR,
            Code::SqlError | Code::BadRequest | Code::StatementDenied => ffi::SQLITE_ERROR,
            Code::Constraint => ffi::SQLITE_CONSTRAINT,
            Code::Busy | Code::Overloaded => ffi::SQLITE_BUSY,
            Code::Conflict | Code::TransactionNotFound => ffi::SQLITE_BUSY_SNAPSHOT,
            Code::Unauthorized | Code::Forbidden => ffi::SQLITE_PERM,
            Code::DatabaseNotFound => ffi::SQLITE_CANTOPEN,
            Code::TooLarge => ffi::SQLITE_TOOBIG,
            Code::DiskFull => ffi::SQLITE_FULL,
            Code::Cancelled => ffi::SQLITE_INTERRUPT,
            _ => ffi::SQLITE_IOERR,
        });
        match (error.code, error.hint) {
            (Code::SqlError, _) if error.reason == Some(Reason::NoSuchCollation) => {
                Error::d3b(code, error.detail).with_hint(
                    "a linked database cannot use custom collations; use BINARY, NOCASE or RTRIM, or sort by a function that \
                     returns a sort key",
                )
            }
            // Programs match on these messages.
            (Code::SqlError | Code::Constraint, _) => Error { code, message: error.detail, offset: error.offset },
            (Code::Busy, _) => Error::new(code, "database is locked"),
            (_, Some(hint)) => Error::d3b(code, error.detail).with_hint(&hint),
            (_, None) => Error::d3b(code, error.detail),
        }
    }
}

impl From<MarkerError> for Error {
    fn from(error: MarkerError) -> Error {
        Error::d3b(ffi::SQLITE_CANTOPEN, error)
    }
}

impl From<ClientError> for Error {
    fn from(error: ClientError) -> Error {
        match error {
            ClientError::ApiError { error, .. } => Error::from(*error),
            other => Error::io(other),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keeps_the_messages_that_programs_match_on() {
        let convert = |code, detail| {
            let Error { code, message, .. } = ApiError::new(code, detail).with_hint("a hint").into();
            (code, message)
        };
        let unique = "UNIQUE constraint failed: t.x";
        assert_eq!(convert(Code::Constraint, unique), (ffi::SQLITE_CONSTRAINT, unique.to_owned()));
        assert_eq!(
            convert(Code::Busy, "a transaction holds the lock"),
            (ffi::SQLITE_BUSY, "database is locked".to_owned())
        );
        assert_eq!(convert(Code::NoQuorum, "no quorum"), (ffi::SQLITE_IOERR, "d3b: no quorum (a hint)".to_owned()));
    }
}
