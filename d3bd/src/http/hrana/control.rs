//! Statements for the stream rather than for its database: those that begin and end transactions, and PRAGMAs for a
//! connection, which drivers send by habit.

use d3b::sql::{SqlToken, TokenKind, tokens};
use d3b::{StatementResult, Value};

/// A statement that the stream carries out.
#[derive(Debug, Clone, PartialEq)]
pub(super) enum Control {
    Begin {
        immediate: bool,
    },
    /// COMMIT or END.
    Commit,
    Rollback,
    Savepoint(String),
    Release(String),
    RollbackTo(String),
    /// Switches foreign keys on or off, or asks for them.
    ForeignKeys(Option<bool>),
    /// A PRAGMA without effect, and its answer.
    Setting(StatementResult),
}

impl Control {
    /// What a statement asks of the stream; `None` for statements that are for the database, and for those that SQLite
    /// refuses.
    pub fn of(sql: &str) -> Option<Control> {
        let mut tokens = tokens(sql).filter(|token| token.kind != TokenKind::Space);
        let first = tokens.by_ref().find(|token| token.kind != TokenKind::Semicolon)?;
        let is_control = ["BEGIN", "COMMIT", "END", "ROLLBACK", "SAVEPOINT", "RELEASE", "PRAGMA"];
        if !is_control.iter().any(|keyword| first.is(keyword)) {
            return None;
        }
        // The longest one is `ROLLBACK TRANSACTION name TO SAVEPOINT name`.
        let mut rest: Vec<SqlToken<'_>> = tokens.take(8).collect();
        while rest.last().is_some_and(|token| token.kind == TokenKind::Semicolon) {
            rest.pop();
        }
        if first.is("PRAGMA") {
            return pragma(&rest);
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
    // Clients of libsql begin transactions that only read with this word.
    let rest = without(rest, "READONLY");
    rest.is_empty().then_some(Control::Begin { immediate: matches!(mode, Some(&("IMMEDIATE" | "EXCLUSIVE"))) })
}

/// What comes after `TRANSACTION name`, of which both are optional.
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

fn pragma(tokens: &[SqlToken<'_>]) -> Option<Control> {
    let tokens = match tokens {
        [schema, dot, rest @ ..] if schema.is("main") && dot.text == "." => rest,
        _ => tokens,
    };
    let (name, value) = match tokens {
        [name] => (name, None),
        [name, equals, value @ ..] if equals.text == "=" => (name, Some(value)),
        [name, open, value @ .., close] if open.text == "(" && close.text == ")" => (name, Some(value)),
        _ => return None,
    };
    let value = match value {
        None => None,
        // A number may have a sign.
        Some([value] | [_, value]) => Some(value.name().unwrap_or_else(|| value.text.to_owned())),
        Some(_) => return None,
    };
    let name = name.text.to_ascii_lowercase();
    let number = Value::Integer;
    Some(match (name.as_str(), value) {
        ("foreign_keys", value) => Control::ForeignKeys(value.map(|value| is_true(&value))),
        // These two answer although they are given a value.
        ("journal_mode", _) => Control::Setting(row(&name, Value::Text("wal".to_owned()))),
        ("busy_timeout", value) => {
            Control::Setting(row("timeout", number(value.and_then(|value| value.parse().ok()).unwrap_or_default())))
        }
        ("synchronous", None) => Control::Setting(row(&name, number(2))),
        ("cache_size", None) => Control::Setting(row(&name, number(-2000))),
        ("temp_store", None) => Control::Setting(row(&name, number(0))),
        ("synchronous" | "cache_size" | "temp_store", Some(_)) => Control::Setting(StatementResult::default()),
        _ => return None,
    })
}

/// Reads a boolean as SQLite does.
fn is_true(value: &str) -> bool {
    let is = |word: &str| value.eq_ignore_ascii_case(word);
    is("on") || is("yes") || is("true") || value.parse::<i64>().is_ok_and(|number| number != 0)
}

/// A result with a single value.
pub(super) fn row(name: &str, value: Value) -> StatementResult {
    let (columns, types) = (vec![name.to_owned()], vec![String::new()]);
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
    fn transactions() {
        for sql in ["BEGIN", " ;-- c\n/**/begin transaction;", "BEGIN DEFERRED", "BEGIN TRANSACTION READONLY"] {
            check(sql, Control::Begin { immediate: false });
        }
        for sql in ["BEGIN IMMEDIATE", "BEGIN EXCLUSIVE TRANSACTION x"] {
            check(sql, Control::Begin { immediate: true });
        }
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
    fn settings_of_a_connection() {
        check("PRAGMA foreign_keys=off", Control::ForeignKeys(Some(false)));
        check("pragma foreign_keys = 'ON';", Control::ForeignKeys(Some(true)));
        check("PRAGMA main.foreign_keys(1)", Control::ForeignKeys(Some(true)));
        check("PRAGMA foreign_keys", Control::ForeignKeys(None));
        let rows = |sql| match Control::of(sql) {
            Some(Control::Setting(result)) => result.rows,
            other => panic!("{sql}: {other:?}"),
        };
        assert_eq!(rows("PRAGMA journal_mode = DELETE"), [[Value::Text("wal".to_owned())]]);
        assert_eq!(rows("PRAGMA busy_timeout = 5000"), [[Value::Integer(5000)]]);
        assert!(rows("PRAGMA cache_size = -4000").is_empty());
        assert_eq!(rows("PRAGMA synchronous"), [[Value::Integer(2)]]);
    }

    #[test]
    fn everything_else_is_for_the_database() {
        for sql in [
            "",
            "SELECT 1",
            "BEGIN foo",
            "BEGIN; SELECT 1",
            "COMMIT x y",
            "ROLLBACK TO",
            "SAVEPOINT",
            "PRAGMA user_version",
            "PRAGMA writable_schema=1",
            "PRAGMA temp.foreign_keys",
            "EXPLAIN COMMIT",
        ] {
            assert_eq!(Control::of(sql), None, "{sql}");
        }
    }
}
