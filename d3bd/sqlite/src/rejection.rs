//! Converts SQLite errors into rejections that are identical on every replica.

use d3b::api::ByteSize;
use d3b::entry::WriteBudget;
use d3b::sql::message::translate;
use d3b::{Code, Reason, Rejection};
use rusqlite::{ErrorCode, ffi};

use crate::context;
use crate::error::{OperationError, message, sqlite_error};
use crate::guard::Guard;
use crate::limits::{self, Excess, Failure, READ_VALUE_BYTES_MAX, value_bytes_max};

/// Maximum error message length, in bytes. SQLite's messages may quote values of any size.
const MESSAGE_BYTES_MAX: usize = 16 << 10;

const READ_MEMORY: &str =
    "read memory limit reached: this client's reads use half of it, or all clients together use too much";
const FILES_FULL: &str = "the temporary files of this client or database would exceed its share or its quota";
const LOCAL_TIME: &str = "the 'localtime' and 'utc' modifiers need a time zone";

/// Converts a SQLite error into a deterministic rejection.
///
/// # Errors
///
/// Returns the original error if it is a local failure or indicates a corrupt file.
pub fn rejection(error: rusqlite::Error, guard: &Guard) -> rusqlite::Result<Rejection> {
    let Some(cause) = sqlite_error(&error).filter(|_| !guard.has_preempted()) else { return Err(error) };
    let message = message(&error).map_or_else(|| cause.to_string(), |it| d3b::shortened_bytes(it, MESSAGE_BYTES_MAX));
    let offset = if let rusqlite::Error::SqlInputError { offset, .. } = error { offset.try_into().ok() } else { None };
    let rejection = classify(cause, message, guard).ok_or(error)?;
    Ok(Rejection { sqlite_code: Some(cause.extended_code.get()), offset, ..rejection })
}

impl Failure {
    /// Returns the error for the client, or `None` if this is a local failure.
    #[must_use]
    pub fn rejection(self) -> Option<Rejection> {
        match self {
            Failure::System => None,
            Failure::Pool => Some(
                Rejection::new(Code::Overloaded, READ_MEMORY)
                    .with_hint("wait for other reads to finish, or query less data"),
            ),
            Failure::Footprint => Some(
                too_large("the SQL is too complex: it needs too much memory or time".to_owned())
                    .with_hint("simplify it, and the views, triggers and generated columns that it uses"),
            ),
        }
    }
}

impl Guard {
    /// Converts an error of this connection into a [`rejection`] or a local failure.
    pub fn failure(&self, error: rusqlite::Error) -> OperationError {
        rejection(error, self).map_or_else(OperationError::Failed, OperationError::Rejected)
    }

    /// Like [`Guard::failure`], for d3b's own work on a tenant's schema. Only exceeding the memory or write limit is a rejection there.
    pub fn limit_failure(&self, error: rusqlite::Error) -> OperationError {
        match sqlite_error(&error).map(|cause| cause.code) {
            Some(ErrorCode::OutOfMemory) => self.failure(error),
            Some(ErrorCode::OperationInterrupted) if limits::excess().is_some() => self.failure(error),
            _ => OperationError::Failed(error),
        }
    }
}

/// Returns `None` for a local failure.
fn classify(cause: ffi::Error, message: String, guard: &Guard) -> Option<Rejection> {
    use ErrorCode as E;
    let denial = guard.take_denial();
    Some(match cause.code {
        // SQLite reports denied functions as ordinary errors.
        E::AuthorizationForStatementDenied | E::Unknown if let Some(denial) = denial => denial,
        // These are denied outside the authorizer, and SQLite may discard their messages.
        E::AuthorizationForStatementDenied => Rejection::new(Code::StatementDenied, message).with_hint(
            "look for a trigger or foreign key action on a shadow table, or a constraint that calls a denied function",
        ),
        E::ReadOnly if guard.read_only.get() => Rejection::new(Code::StatementDenied, message),
        // SQLite reports a type mismatch for a non-integer value in an INTEGER PRIMARY KEY.
        E::ConstraintViolation | E::TypeMismatch => Rejection::new(Code::Constraint, message),
        E::OperationInterrupted if let Err(excess) = check_written() => excess,
        E::OperationInterrupted => {
            let detail = format!("the operation exceeded the limit of {} million steps", guard.steps_max() / 1_000_000);
            too_large(detail).with_hint("split it into smaller operations, or raise limits.steps_max")
        }
        E::TooBig => {
            let bound = if guard.read_only.get() { READ_VALUE_BYTES_MAX } else { value_bytes_max() };
            too_large(format!("a value or row exceeds the size limit of {} MiB", bound >> 20))
        }
        // Outside of a context nothing is limited, so only this machine can run out of memory or space.
        E::OutOfMemory => match context::with_report(|report| report.allocation_failure)? {
            Some(failure) => failure.rejection()?,
            None => {
                let bound = limits::memory_bytes_max(guard.read_only.get()) >> 20;
                too_large(format!("the operation needs more than {bound} MiB of memory for its values"))
                    .with_hint("split it into smaller operations")
            }
        },
        E::DiskFull if context::with_report(|report| report.is_disk_full)? => return None,
        E::DiskFull if context::with_report(|report| report.are_files_full)? => files_full(),
        E::DiskFull if context::with_report(|report| report.is_temporary_full)? => {
            let (bound, is_limited_by_disk) = limits::temporary_max();
            let detail = format!("the operation needs a temporary file of more than {} MiB", bound >> 20);
            Rejection::new(if is_limited_by_disk { Code::DiskFull } else { Code::TooLarge }, detail)
                .with_hint("add an index that matches its sort order, split it, or raise the quota or limits.write_max")
        }
        E::DiskFull => {
            Rejection::new(Code::SqlError, "the table has exhausted its AUTOINCREMENT values or full-text segments")
        }
        E::Unknown | E::OperationAborted | E::DatabaseLocked | E::ParameterOutOfRange => sql_error(&message),
        // Only the query planner raises it, so it follows from the statement and the schema.
        E::InternalMalfunction => sql_error(&message)
            .with_hint("SQLite cannot compile this statement; rewrite it, for example with NOT INDEXED"),
        // Inconsistent virtual table content came from an upload or from SQL, so every replica has it.
        E::DatabaseCorrupt if cause.extended_code.get() == ffi::SQLITE_CORRUPT_VTAB => sql_error(&message),
        _ => return None,
    })
}

/// The rejection for a statement that has reported [`are_files_full`](context::Report::are_files_full).
pub fn files_full() -> Rejection {
    Rejection::new(Code::Overloaded, FILES_FULL)
        .with_hint("wait for other statements to finish, add an index that matches the sort order, or query less data")
}

fn too_large(detail: String) -> Rejection {
    Rejection::new(Code::TooLarge, detail)
}

fn sql_error(message: &str) -> Rejection {
    let Some((reason, name)) = translate(message) else { return Rejection::new(Code::SqlError, message) };
    let rejection = |detail: &str| Rejection {
        name: name.map(str::to_owned),
        ..Rejection::new(Code::SqlError, detail).with_reason(reason)
    };
    match reason {
        Reason::LocalTime => rejection(LOCAL_TIME).with_hint(
            "use an offset such as '+02:00' or, except for a shape, run d3bctl settings DB --time-zone ZONE",
        ),
        Reason::NoQueryPlan => rejection(message).with_hint(
            "INDEXED BY names an unusable index, or the table needs a collation that d3bctl info lists as missing",
        ),
        Reason::ReservedName => rejection(message).with_hint(
            "the name belongs to SQLite or to a virtual table; if this is an rqlite dump, upload a binary backup instead",
        ),
        _ => rejection(message),
    }
}

/// Checks the current operation's write limits, even if SQLite has not interrupted it.
///
/// # Errors
///
/// Returns `too-large` if it changed too many bytes of rows, or `disk-full` if it exceeded its write budget.
pub fn check_written() -> Result<(), Rejection> {
    let (code, detail, remedy) = match limits::excess() {
        None => return Ok(()),
        Some(Excess::Limit) => {
            let bound = limits::written_bytes_max() >> 20;
            let detail = format!("the operation changes more than {bound} MiB of rows or index entries");
            (Code::TooLarge, detail, "raise limits.write_max")
        }
        Some(Excess::Budget(WriteBudget { bytes, .. })) => {
            let detail = format!(
                "not enough disk space: the operation needs more than the {} available on the replicas",
                ByteSize(bytes)
            );
            (Code::DiskFull, detail, "free some disk space")
        }
    };
    Err(Rejection::new(code, detail).with_hint(format!("split it into smaller operations, or {remedy}")))
}

/// The rejection for a write that gets `SQLITE_CORRUPT` from an intact file.
pub fn inconsistent_schema() -> Rejection {
    let rejection = Rejection::new(Code::SqlError, "an index or one of SQLite's tables does not match its definition")
        .with_hint("drop any index whose expression or WHERE clause can give different results for the same row");
    Rejection { sqlite_code: Some(ffi::SQLITE_CORRUPT), ..rejection }
}

/// The rejection for the maximum rowid, after which SQLite would choose rowids at random.
pub fn greatest_rowid() -> Rejection {
    let detail = format!("rowid {} is not allowed: SQLite would choose the next rowid at random", i64::MAX);
    Rejection::new(Code::Constraint, detail)
}

/// The rejection for an operation that leaves a deferred foreign key violated.
pub fn deferred_violation() -> Rejection {
    let rejection = Rejection::new(Code::Constraint, "FOREIGN KEY constraint failed")
        .with_hint("a deferred foreign key is violated, or the write also resolves an older orphan row; see PRAGMA foreign_key_check");
    Rejection { sqlite_code: Some(ffi::SQLITE_CONSTRAINT_FOREIGNKEY), ..rejection }
}
