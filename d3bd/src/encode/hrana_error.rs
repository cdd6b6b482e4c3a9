//! Hrana error encoding. Codes and message prefixes match libsql-server 0.24, because clients match on them.

use d3b::functions::{MissingResults, RESULTS_MISSING};
use d3b::{ApiError, Code, Effect, Reason};
use serde::Serialize;

use super::dialect::Dialect;
use super::hrana_protobuf::write_entry;
use super::protobuf::{write_bytes, write_number};

#[derive(Default, Serialize)]
pub(crate) struct Error {
    pub(crate) message: String,
    pub(crate) code: String,
    /// The kind of constraint that was violated. libsql-server does not report this.
    #[serde(skip_serializing_if = "Option::is_none")]
    extended_code: Option<String>,
    #[serde(flatten)]
    missing_results: Option<MissingResults>,
    /// The error as the REST API reports it, in [`Dialect::Extended`].
    #[serde(skip_serializing_if = "Option::is_none")]
    problem: Option<serde_json::Value>,
}

impl Error {
    pub(crate) fn new(source: &ApiError, dialect: Dialect) -> Error {
        Error { problem: (dialect == Dialect::Extended).then(|| source.to_json()), ..Error::from(source) }
    }

    /// Hrana has no other way to report an incomplete round.
    pub(crate) fn incomplete(missing: MissingResults) -> Error {
        let message = "the statement needs results of the client's functions".to_owned();
        Error { message, code: RESULTS_MISSING.to_owned(), missing_results: Some(missing), ..Error::default() }
    }

    pub(crate) fn encode(&self, dialect: Dialect) -> Vec<u8> {
        let mut out = Vec::new();
        if dialect.is_protobuf() {
            write_bytes(&mut out, 1, &self.message);
            write_bytes(&mut out, 2, &self.code);
        } else {
            d3b::json::write(&mut out, self);
        }
        out
    }

    /// Encodes the cursor entry for a failed step.
    pub(crate) fn step_entry(&self, step: usize, dialect: Dialect) -> Vec<u8> {
        let error = self.encode(dialect);
        if !dialect.is_protobuf() {
            return [format!("{{\"type\":\"step_error\",\"step\":{step},\"error\":").as_bytes(), &error, b"}\n"]
                .concat();
        }
        let mut out = Vec::new();
        write_entry(&mut out, 3, |out| {
            write_number(out, 1, step as u64);
            write_bytes(out, 2, error);
        });
        out
    }
}

impl From<&ApiError> for Error {
    fn from(source: &ApiError) -> Error {
        let code = code(source);
        let detail = &source.detail;
        let message = match (code.as_str(), source.offset) {
            ("SQL_PARSE_ERROR", _) => format!("SQL string could not be parsed: {detail}"),
            ("SQL_INPUT_ERROR", Some(offset)) => format!("SQL input error: {detail} (at offset {offset})"),
            _ if source.sqlite_code.is_some() => format!("SQLite error: {detail}"),
            _ => detail.clone(),
        };
        let message = match source.hint.as_deref() {
            // Applications compare the message of a constraint or a RAISE.
            Some(_) if source.code == Code::Constraint && source.effect != Effect::None => message,
            None => message,
            Some(hint) => format!("{message} ({hint})"),
        };
        Error { message, code, extended_code: source.sqlite_code.and_then(constraint_name), ..Error::default() }
    }
}

pub(crate) fn encode_error(source: &ApiError, dialect: Dialect) -> Vec<u8> {
    Error::new(source, dialect).encode(dialect)
}

fn code(source: &ApiError) -> String {
    /// SQLite's primary result codes, starting at 2. Code 1, SQLITE_ERROR, is too generic to be useful.
    const PRIMARY: &str = "INTERNAL PERM ABORT BUSY LOCKED NOMEM READONLY INTERRUPT IOERR CORRUPT NOTFOUND FULL \
        CANTOPEN PROTOCOL EMPTY SCHEMA TOOBIG CONSTRAINT MISMATCH MISUSE NOLFS AUTH FORMAT RANGE NOTADB";
    let by_reason = match source.reason {
        Some(Reason::Syntax | Reason::IncompleteInput) => Some("SQL_PARSE_ERROR"),
        Some(Reason::NoStatement) => Some("SQL_NO_STATEMENT"),
        Some(Reason::MultipleStatements) => Some("SQL_MANY_STATEMENTS"),
        Some(Reason::Arguments) => Some("ARGS_INVALID"),
        Some(Reason::ResultTooLarge) => Some("RESPONSE_TOO_LARGE"),
        _ => None,
    };
    let by_sqlite =
        || source.sqlite_code.and_then(|code| word(PRIMARY, (code & 0xff) - 2)).map(|it| format!("SQLITE_{it}"));
    if let Some(name) = by_reason.map(str::to_owned).or_else(by_sqlite) {
        return name;
    }
    match source.code {
        // SQLite clients retry on this code.
        Code::Conflict | Code::Overloaded => "SQLITE_BUSY",
        Code::SqlError if source.offset.is_some() => "SQL_INPUT_ERROR",
        Code::SqlError => "SQLITE_UNKNOWN",
        Code::Constraint => "SQLITE_CONSTRAINT",
        Code::StatementDenied => "SQLITE_AUTH",
        Code::TooLarge => "SQLITE_TOOBIG",
        Code::DiskFull => "SQLITE_FULL",
        Code::Cancelled => "SQLITE_INTERRUPT",
        Code::TransactionNotFound => "TRANSACTION_TIMEOUT",
        other => return other.name().replace('-', "_").to_ascii_uppercase(),
    }
    .to_owned()
}

/// Returns the name of an extended constraint result code.
fn constraint_name(code: i32) -> Option<String> {
    const SQLITE_CONSTRAINT: i32 = 19;
    /// Extended codes, starting at 1.
    const KINDS: &str =
        "CHECK COMMITHOOK FOREIGNKEY FUNCTION NOTNULL PRIMARYKEY TRIGGER UNIQUE VTAB ROWID PINNED DATATYPE";
    let kind = word(KINDS, (code >> 8) - 1).filter(|_| code & 0xff == SQLITE_CONSTRAINT)?;
    Some(format!("SQLITE_CONSTRAINT_{kind}"))
}

fn word(words: &str, index: i32) -> Option<&str> {
    words.split(' ').nth(usize::try_from(index).ok()?)
}
