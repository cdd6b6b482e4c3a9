//! Converts SQLite errors into rejections that are identical on every replica.

use d3b::api::ByteSize;
use d3b::entry::WriteBudget;
use d3b::sql::message::translate;
use d3b::{Code, Reason, Rejection};
use rusqlite::{ErrorCode, ffi};

use crate::context::{self, Report};
use crate::guard::Guard;
use crate::limits::{self, Excess, Failure, READ_VALUE_BYTES_MAX, value_bytes_max};

/// Maximum error message length, in bytes. SQLite's messages may quote values of any size.
const MESSAGE_BYTES_MAX: usize = 16 << 10;

/// Converts a SQLite error into a deterministic rejection.
///
/// # Errors
///
/// Returns the original error if it is a local failure or indicates a corrupt file.
pub fn rejection(error: rusqlite::Error, guard: &Guard) -> rusqlite::Result<Rejection> {
    if guard.has_preempted() {
        return Err(error);
    }
    let truncated = |message: &str| d3b::shortened_bytes(message, MESSAGE_BYTES_MAX);
    let (cause, message, offset) = match &error {
        rusqlite::Error::SqliteFailure(cause, message) => (*cause, message.as_deref().map(truncated), None),
        rusqlite::Error::SqlInputError { error: cause, msg, offset, .. } => {
            (*cause, Some(truncated(msg)), u32::try_from(*offset).ok())
        }
        _ => return Err(error),
    };
    let denial = guard.take_denial();
    let report = match context::with_report(Report::clone) {
        // Outside of a context nothing is limited, so only this machine can run out of memory or space.
        None if matches!(cause.code, ErrorCode::OutOfMemory | ErrorCode::DiskFull) => return Err(error),
        report => report.unwrap_or_default(),
    };
    let temporary_full = report.is_temporary_full;
    // SQLite reports denied functions as ordinary errors.
    let denied =
        denial.is_some() && matches!(cause.code, ErrorCode::AuthorizationForStatementDenied | ErrorCode::Unknown);
    if cause.code == ErrorCode::OperationInterrupted
        && let Err(excess) = check_written()
    {
        return Ok(Rejection { sqlite_code: Some(cause.extended_code.get()), ..excess });
    }
    let (temporary_max, is_limited_by_disk) = limits::temporary_max();
    let code = match cause.code {
        _ if denied => Code::StatementDenied,
        // SQLite reports a type mismatch for a non-integer value in an INTEGER PRIMARY KEY.
        ErrorCode::ConstraintViolation | ErrorCode::TypeMismatch => Code::Constraint,
        ErrorCode::AuthorizationForStatementDenied => Code::StatementDenied,
        ErrorCode::ReadOnly if guard.is_read_only() => Code::StatementDenied,
        ErrorCode::TooBig | ErrorCode::OperationInterrupted => Code::TooLarge,
        ErrorCode::OutOfMemory => match report.allocation_failure {
            None => Code::TooLarge,
            Some(Failure::Reads) => Code::Overloaded,
            Some(Failure::System) => return Err(error),
        },
        ErrorCode::Unknown
        | ErrorCode::OperationAborted
        | ErrorCode::DatabaseLocked
        | ErrorCode::ParameterOutOfRange => Code::SqlError,
        ErrorCode::DiskFull if report.is_disk_full => return Err(error),
        ErrorCode::DiskFull if temporary_full && is_limited_by_disk => Code::DiskFull,
        ErrorCode::DiskFull if temporary_full => Code::TooLarge,
        ErrorCode::DiskFull => Code::SqlError,
        // Inconsistent virtual table content came from an upload or from SQL, so every replica has it.
        ErrorCode::DatabaseCorrupt if cause.extended_code.get() == ffi::SQLITE_CORRUPT_VTAB => Code::SqlError,
        _ => return Err(error),
    };
    let translated = message.as_deref().filter(|_| code == Code::SqlError).and_then(translate);
    let reason = translated.map(|(reason, _)| reason);
    let name = translated.and_then(|(_, name)| name).map(str::to_owned);
    let (detail, hint) = match (denial, cause.code) {
        (Some(denial), _) if denied => (denial.detail, denial.hint),
        (_, ErrorCode::OperationInterrupted) => (
            format!("the operation exceeded the limit of {} million steps", guard.steps_max() / 1_000_000),
            Some("split it into smaller operations, or raise limits.steps_max".to_owned()),
        ),
        (_, ErrorCode::TooBig) => {
            let bound = if guard.is_read_only() { READ_VALUE_BYTES_MAX } else { value_bytes_max() };
            (format!("a value or row exceeds the size limit of {} MiB", bound >> 20), None)
        }
        (_, ErrorCode::OutOfMemory) if code == Code::Overloaded => {
            let detail = "read memory limit reached: this client's reads use half of it, or all clients together use too \
                 much";
            (detail.to_owned(), Some("wait for other reads to finish, or query less data".to_owned()))
        }
        (_, ErrorCode::OutOfMemory) => (
            format!(
                "the operation needs more than {} MiB of memory for its values",
                limits::memory_bytes_max(guard.is_read_only()) >> 20
            ),
            Some("split it into smaller operations".to_owned()),
        ),
        (_, ErrorCode::DiskFull) if temporary_full => (
            format!("the operation needs a temporary file of more than {} MiB", temporary_max >> 20),
            Some("add an index that matches its sort order, or raise limits.write_max".to_owned()),
        ),
        (_, ErrorCode::DiskFull) => ("the table has exhausted its AUTOINCREMENT values".to_owned(), None),
        _ if reason == Some(Reason::LocalTime) => (
            "the 'localtime' and 'utc' modifiers are not supported: the server does not know your time zone".to_owned(),
            Some("use an explicit offset, such as '+02:00', or convert times in the application".to_owned()),
        ),
        _ if reason == Some(Reason::NoQueryPlan) => (
            "no query solution".to_owned(),
            Some(
                "INDEXED BY names an unusable index, or the table needs a collation that d3bctl info lists as missing"
                    .to_owned(),
            ),
        ),
        _ => (message.unwrap_or_else(|| cause.to_string()), None),
    };
    let sqlite_code = Some(cause.extended_code.get());
    Ok(Rejection { reason, name, hint, sqlite_code, offset, ..Rejection::new(code, detail) })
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
            (Code::TooLarge, format!("the operation changes more than {bound} MiB of rows"), "raise limits.write_max")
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

/// The rejection for the maximum rowid, after which SQLite would choose rowids at random.
pub fn greatest_rowid() -> Rejection {
    Rejection::new(
        Code::Constraint,
        format!("rowid {} is not allowed: SQLite would choose the next rowid at random", i64::MAX),
    )
}

/// The rejection for an operation that leaves a deferred foreign key violated.
pub fn deferred_violation() -> Rejection {
    let rejection = Rejection::new(Code::Constraint, "FOREIGN KEY constraint failed")
        .with_hint("a deferred foreign key is violated, or the write also resolves an older orphan row; see PRAGMA foreign_key_check");
    Rejection { sqlite_code: Some(ffi::SQLITE_CONSTRAINT_FOREIGNKEY), ..rejection }
}
