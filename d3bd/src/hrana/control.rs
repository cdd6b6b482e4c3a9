//! Statements that the stream handles itself: transaction control and per-connection PRAGMAs.

use d3b::api::TransactionMode;
use d3b::pragma::{self, Pragma, PragmaRule};
use d3b::sql::{SqlToken, TokenKind, tokens};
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
    /// Classifies a statement. Returns `None` for ordinary statements and for ones that SQLite would reject.
    pub fn of(sql: &str) -> Option<Control> {
        let mut tokens = tokens(sql).filter(|token| token.kind != TokenKind::Space);
        let first = tokens.by_ref().find(|token| token.kind != TokenKind::Semicolon)?;
        let is_control = ["BEGIN", "COMMIT", "END", "ROLLBACK", "SAVEPOINT", "RELEASE", "PRAGMA"];
        if !is_control.iter().any(|keyword| first.is(keyword)) {
            return None;
        }
        // The longest form is `ROLLBACK TRANSACTION name TO SAVEPOINT name`.
        let mut rest: Vec<SqlToken<'_>> = tokens.take(8).collect();
        while rest.last().is_some_and(|token| token.kind == TokenKind::Semicolon) {
            rest.pop();
        }
        if first.is("PRAGMA") {
            return switch(Pragma::parse(sql)?);
        }
        if first.is("SAVEPOINT") {
            return name(&rest).map(Control::Savepoint);
        }
        if first.is("RELEASE") {
            return name(without(&rest, "SAVEPOINT")).map(Control::Release);
        }
        if first.is("BEGIN") {
            return begin(&rest);
        }
        let rest = transaction(&rest);
        match rest {
            [] if first.is("ROLLBACK") => Some(Control::Rollback),
            [] => Some(Control::Commit),
            [to, rest @ ..] if first.is("ROLLBACK") && to.is("TO") => {
                name(without(rest, "SAVEPOINT")).map(Control::RollbackTo)
            }
            _ => None,
        }
    }
}

fn begin(rest: &[SqlToken<'_>]) -> Option<Control> {
    let modes = ["DEFERRED", "IMMEDIATE", "EXCLUSIVE", "CONCURRENT"];
    let mode = rest.first().and_then(|token| modes.iter().find(|mode| token.is(mode)));
    let rest = transaction(if mode.is_some() { &rest[1..] } else { rest });
    // libsql clients use this keyword for read-only transactions.
    let rest = without(rest, "READONLY");
    rest.is_empty().then_some(Control::Begin(match mode {
        Some(&("IMMEDIATE" | "EXCLUSIVE")) => TransactionMode::Immediate,
        Some(&"CONCURRENT") => TransactionMode::Concurrent,
        _ => TransactionMode::Deferred,
    }))
}

/// Skips an optional `TRANSACTION [name]`.
fn transaction<'t, 'a>(rest: &'t [SqlToken<'a>]) -> &'t [SqlToken<'a>] {
    match rest {
        [keyword, name, rest @ ..]
            if keyword.is("TRANSACTION") && !name.is("TO") && !name.is("READONLY") && name.name().is_some() =>
        {
            rest
        }
        _ => without(rest, "TRANSACTION"),
    }
}

fn without<'t, 'a>(tokens: &'t [SqlToken<'a>], keyword: &str) -> &'t [SqlToken<'a>] {
    match tokens {
        [first, rest @ ..] if first.is(keyword) => rest,
        _ => tokens,
    }
}

fn name(tokens: &[SqlToken<'_>]) -> Option<String> {
    match tokens {
        [token] => token.name(),
        _ => None,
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

#[cfg(test)]
mod tests {
    use super::*;

    #[track_caller]
    fn check(sql: &str, expected: Control) {
        assert_eq!(Control::of(sql), Some(expected), "{sql}");
    }

    #[test]
    fn parses_transaction_control() {
        for sql in ["BEGIN", " ;-- c\n/**/begin transaction;", "BEGIN DEFERRED", "BEGIN TRANSACTION READONLY"] {
            check(sql, Control::Begin(TransactionMode::Deferred));
        }
        for sql in ["BEGIN IMMEDIATE", "BEGIN EXCLUSIVE TRANSACTION x"] {
            check(sql, Control::Begin(TransactionMode::Immediate));
        }
        check("begin concurrent", Control::Begin(TransactionMode::Concurrent));
        for sql in ["COMMIT", "end transaction", "COMMIT TRANSACTION x;"] {
            check(sql, Control::Commit);
        }
        check("ROLLBACK", Control::Rollback);
        check("ROLLBACK TRANSACTION", Control::Rollback);
        check("ROLLBACK TO a", Control::RollbackTo("a".to_owned()));
        check("ROLLBACK TRANSACTION TO SAVEPOINT \"a b\"", Control::RollbackTo("a b".to_owned()));
        check("SAVEPOINT 'x'", Control::Savepoint("x".to_owned()));
        check("RELEASE SAVEPOINT x", Control::Release("x".to_owned()));
        check("RELEASE x", Control::Release("x".to_owned()));
    }

    #[test]
    fn parses_connection_pragmas() {
        check("PRAGMA foreign_keys=off", Control::ForeignKeys(Some(false)));
        check("pragma foreign_keys = 'ON';", Control::ForeignKeys(Some(true)));
        check("PRAGMA main.foreign_keys(1)", Control::ForeignKeys(Some(true)));
        check("PRAGMA foreign_keys", Control::ForeignKeys(None));
        check("PRAGMA Recursive_Triggers = yes", Control::Switch("recursive_triggers".to_owned(), Some(true)));
    }

    #[test]
    fn ignores_other_statements() {
        for sql in [
            "",
            "SELECT 1",
            "BEGIN foo",
            "BEGIN; SELECT 1",
            "COMMIT x y",
            "ROLLBACK TO",
            "SAVEPOINT",
            "PRAGMA user_version",
            "PRAGMA other.foreign_keys",
            "EXPLAIN COMMIT",
        ] {
            assert_eq!(Control::of(sql), None, "{sql}");
        }
    }
}
