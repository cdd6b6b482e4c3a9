//! Statements that the stream handles itself: transaction control and per-connection PRAGMAs.

use d3b::api::TransactionMode;
use d3b::sql::pragma::{self, Pragma, PragmaRule};
use d3b::sql::{StatementInfo, TransactionControl};
use d3b::{StatementResult, Value};

use super::tuning::Tuning;

/// A statement handled by the stream rather than the database.
#[derive(Debug, Clone, PartialEq)]
pub(super) enum Control {
    Begin(TransactionMode),
    /// COMMIT or END.
    Commit,
    Rollback,
    Savepoint(String),
    Release(String),
    RollbackTo(String),
    /// Sets or queries `PRAGMA foreign_keys`.
    ForeignKeys(Option<bool>),
    /// Sets or queries `PRAGMA busy_timeout`, in milliseconds.
    BusyTimeout(Option<u32>),
    /// Sets `PRAGMA case_sensitive_like`, which cannot be queried.
    CaseSensitiveLike(bool),
    /// Sets or queries another per-stream boolean PRAGMA. All default to off.
    Switch(String, Option<bool>),
    /// Sets or queries a PRAGMA that [`Tuning`] covers.
    Tuning(Pragma),
}

impl Control {
    /// Returns `None` for ordinary statements.
    pub fn of(info: &StatementInfo) -> Option<Control> {
        if let Some(pragma) = info.pragma() {
            return switch(pragma.clone());
        }
        Some(match info.control()?.clone() {
            TransactionControl::Begin(mode) => Control::Begin(mode),
            TransactionControl::Commit => Control::Commit,
            TransactionControl::Rollback => Control::Rollback,
            TransactionControl::Savepoint(name) => Control::Savepoint(name),
            TransactionControl::Release(name) => Control::Release(name),
            TransactionControl::RollbackTo(name) => Control::RollbackTo(name),
        })
    }
}

fn switch(Pragma { name, value }: Pragma) -> Option<Control> {
    let on = value.as_deref().map(pragma::is_true);
    match name.as_str() {
        "foreign_keys" => Some(Control::ForeignKeys(on)),
        // As in SQLite, a negative or malformed value means 0.
        "busy_timeout" => Some(Control::BusyTimeout(value.map(|value| value.parse().unwrap_or(0)))),
        // SQLite resets it at the end of each transaction.
        "defer_foreign_keys" => None,
        "case_sensitive_like" => on.map(Control::CaseSensitiveLike),
        _ if Tuning::covers(&name) => Some(Control::Tuning(Pragma { name, value })),
        "query_only" => Some(Control::Switch(name, on)),
        _ => (pragma::rule(&name) == Some(PragmaRule::Switch)).then_some(Control::Switch(name, on)),
    }
}

/// Builds a single-value result.
pub(super) fn row(name: &str, value: Value) -> StatementResult {
    let columns = vec![name.to_owned()];
    let types = vec![String::new()];
    StatementResult { columns, types, rows: vec![vec![value]], ..StatementResult::default() }
}
