//! Turns errors of SQLite into refusals that are the same on every replica.

use d3b::api::ByteSize;
use d3b::entry::WriteBudget;
use d3b::{Code, Rejection};
use rusqlite::{ErrorCode, ffi};

use crate::guard::Guard;
use crate::limits::{self, Excess, Failure, READ_VALUE_BYTES_MAX, value_bytes_max};
use crate::vfs;

/// The longest error message, in bytes. SQLite's messages may quote a value of any size.
const MESSAGE_BYTES_MAX: usize = 16 << 10;

fn truncated(message: &str) -> String {
    if message.len() <= MESSAGE_BYTES_MAX {
        return message.to_owned();
    }
    format!("{}...", String::from_utf8_lossy(&message.as_bytes()[..MESSAGE_BYTES_MAX]))
}

/// The refusal that an error of SQLite means.
///
/// # Errors
/// The error itself, if this replica or the database's file has failed.
pub fn rejection(error: rusqlite::Error, guard: &Guard) -> rusqlite::Result<Rejection> {
    if guard.has_preempted() {
        return Err(error);
    }
    let (cause, message, offset) = match &error {
        rusqlite::Error::SqliteFailure(cause, message) => (*cause, message.as_deref().map(truncated), None),
        rusqlite::Error::SqlInputError { error: cause, msg, offset, .. } => {
            (*cause, Some(truncated(msg)), u32::try_from(*offset).ok())
        }
        _ => return Err(error),
    };
    let denial = guard.take_denial();
    let temporary_full = vfs::take_temporary_full();
    // SQLite reports functions that are not allowed as ordinary errors.
    let denied =
        denial.is_some() && matches!(cause.code, ErrorCode::AuthorizationForStatementDenied | ErrorCode::Unknown);
    if cause.code == ErrorCode::OperationInterrupted
        && let Err(excess) = check_written()
    {
        return Ok(Rejection { sqlite_code: Some(cause.extended_code.get()), ..excess });
    }
    let (temporary_max, for_room) = limits::temporary_max();
    let code = match cause.code {
        _ if denied => Code::StatementDenied,
        // SQLite reports a mismatch for a value that is no integer in an INTEGER PRIMARY KEY.
        ErrorCode::ConstraintViolation | ErrorCode::TypeMismatch => Code::Constraint,
        ErrorCode::AuthorizationForStatementDenied => Code::StatementDenied,
        ErrorCode::ReadOnly if guard.is_read_only() => Code::StatementDenied,
        ErrorCode::TooBig | ErrorCode::OperationInterrupted => Code::TooLarge,
        ErrorCode::OutOfMemory => match limits::take_failure() {
            None => Code::TooLarge,
            Some(Failure::Reads) => Code::Overloaded,
            Some(Failure::System) => return Err(error),
        },
        ErrorCode::Unknown
        | ErrorCode::OperationAborted
        | ErrorCode::DatabaseLocked
        | ErrorCode::ParameterOutOfRange => Code::SqlError,
        ErrorCode::DiskFull if temporary_full && for_room => Code::DiskFull,
        ErrorCode::DiskFull if temporary_full => Code::TooLarge,
        ErrorCode::DiskFull if !vfs::take_disk_full() => Code::SqlError,
        // The inconsistent content of a virtual table came from an upload or from SQL, so every replica has it.
        ErrorCode::DatabaseCorrupt if cause.extended_code.get() == ffi::SQLITE_CORRUPT_VTAB => Code::SqlError,
        _ => return Err(error),
    };
    let (detail, hint) = match (denial, cause.code) {
        (Some(denial), _) if denied => (denial.detail, denial.hint),
        (_, ErrorCode::OperationInterrupted) => (
            format!("the operation took more than {} million steps", guard.steps_max() / 1_000_000),
            Some("divide it into smaller ones".to_owned()),
        ),
        (_, ErrorCode::TooBig) => {
            let bound = if guard.is_read_only() { READ_VALUE_BYTES_MAX } else { value_bytes_max() };
            (format!("a value or row would be longer than {} MiB", bound >> 20), None)
        }
        (_, ErrorCode::OutOfMemory) if code == Code::Overloaded => {
            let detail =
                "the reads of this client use half of the memory for reads, or those of all clients use too much";
            (detail.to_owned(), Some("wait until others have ended, or ask for less".to_owned()))
        }
        (_, ErrorCode::OutOfMemory) => (
            format!("the operation needs more than {} MiB of memory for its values", limits::memory_bytes_max() >> 20),
            Some("divide it into smaller ones".to_owned()),
        ),
        (_, ErrorCode::DiskFull) if temporary_full => (
            format!("the operation needs a temporary file of more than {} MiB", temporary_max >> 20),
            Some("divide it into smaller ones, or add an index for its order".to_owned()),
        ),
        (_, ErrorCode::DiskFull) => ("the table has used up its AUTOINCREMENT values".to_owned(), None),
        _ if message.as_deref() == Some("no query solution") => (
            "no query solution".to_owned(),
            Some(
                "INDEXED BY does not fit, or the table needs a collation that d3bctl info lists as missing".to_owned(),
            ),
        ),
        _ => (message.unwrap_or_else(|| cause.to_string()), None),
    };
    Ok(Rejection { code, detail, hint, sqlite_code: Some(cause.extended_code.get()), offset, statement: None })
}

/// Refuses an operation that has written too much, even if SQLite has not interrupted it.
pub fn check_written() -> Result<(), Rejection> {
    let (code, detail) = match limits::excess() {
        None => return Ok(()),
        Some(Excess::Limit) => {
            let bound = limits::written_bytes_max() >> 20;
            (Code::TooLarge, format!("the rows that the operation changes have more than {bound} MiB"))
        }
        Some(Excess::Budget(WriteBudget { bytes, .. })) => {
            let detail = format!(
                "the operation needs more than the {} that the disks of the replicas have left",
                ByteSize(bytes)
            );
            (Code::DiskFull, detail)
        }
    };
    Err(Rejection::new(code, detail).with_hint("divide it into smaller ones"))
}

/// The refusal of the greatest rowid. SQLite would choose the one after it at random.
pub fn greatest_rowid() -> Rejection {
    Rejection::new(Code::Constraint, format!("the rowid {} cannot be used: the next one would be random", i64::MAX))
}

/// The refusal of an operation that leaves a deferred foreign key violated.
pub fn deferred_violation() -> Rejection {
    let rejection = Rejection::new(Code::Constraint, "FOREIGN KEY constraint failed")
        .with_hint("a deferred foreign key is violated, or the write also resolves an older orphan row; see PRAGMA foreign_key_check");
    Rejection { sqlite_code: Some(ffi::SQLITE_CONSTRAINT_FOREIGNKEY), ..rejection }
}
