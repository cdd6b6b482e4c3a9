//! Decides where a statement runs. The cluster does not know how the program has opened its connection, and cannot reach its
//! files, so the library does those parts.

use std::collections::BTreeSet;

use d3b::Value;
use d3b::functions::CallValue;
use d3b::session::{Flag, Setting};
use d3b::sql::{self, Sql, SqlToken, StatementInfo, TokenKind, TransactionControl, TransactionMode};
use libsqlite3_sys as ffi;

use crate::connection::Connection;
use crate::error::{Error, Result};
use crate::local::copy::LocalCopy;
use crate::local::library::real;
use crate::remote::rows::Rows;

/// Runs one of the program's statements.
pub(crate) fn execute(connection: &Connection, sql: &Sql, args: &[CallValue]) -> Result<Rows> {
    match sql.info() {
        StatementInfo::Vacuum(_) => vacuum(connection, sql, args),
        StatementInfo::Invalid if sql::significant_tokens(sql).next().is_some_and(|verb| verb.is("ATTACH")) => {
            let advice = "open the other database on its own connection, or attach it to a copy made by VACUUM INTO";
            Err(Error::unsupported("ATTACH").with_hint(advice))
        }
        _ if let Some(form) = sql.read_only_form().filter(|_| connection.check_writable().is_err()) => {
            connection.execute(&form, args)
        }
        info if info.may_write() => write(connection, sql, args),
        // As in SQLite, this takes no write lock on a read-only connection.
        info if connection.options.is_readonly
            && info.control() == Some(&TransactionControl::Begin(TransactionMode::Immediate)) =>
        {
            check_query_only(connection)?;
            connection.execute(&"BEGIN".into(), &[])
        }
        StatementInfo::Query if let Some(rewritten) = with_pragma_tables(connection, sql)? => {
            connection.execute(&rewritten, args).map_err(|error| Error { offset: None, ..error })
        }
        info if is_database_list(info) => Ok(database_list(connection)),
        info => {
            // A connection has either a timeout or a handler.
            if Setting::of(info) == Some(Setting::BusyTimeout) && info.pragma().is_some_and(|it| it.value.is_some()) {
                connection.busy_handler.set(None);
            }
            connection.execute(sql, args)
        }
    }
}

/// Enforces `PRAGMA query_only` for a statement that the cluster does not see.
fn check_query_only(connection: &Connection) -> Result<()> {
    if connection.query("PRAGMA query_only")? == [[Value::Integer(1)]] { Err(Error::readonly()) } else { Ok(()) }
}

fn write(connection: &Connection, sql: &Sql, args: &[CallValue]) -> Result<Rows> {
    const TEMPORARY: Value = Value::Integer(1);
    if !connection.options.is_readonly {
        connection.check_writable()?;
        return match connection.execute(sql, args) {
            // `PRAGMA query_only` makes the cluster refuse these without looking.
            Err(error) if error.code == ffi::SQLITE_READONLY && sql.is_conditional() => {
                connection.refresh_schema()?;
                let writes = transactions(connection, sql).map_or(true, |opened| opened.iter().any(|it| it.is_write));
                if writes { Err(error) } else { Ok(Rows::default()) }
            }
            outcome => outcome,
        };
    }
    // A read-only connection may still write to temporary tables, and run statements that have nothing to do. The copy decides
    // that, so it must not have a temporary table that the cluster has dropped.
    connection.refresh_schema()?;
    match transactions(connection, sql)?.as_slice() {
        [] => Err(Error::readonly()),
        opened if opened.iter().any(|it| it.is_write && it.database != TEMPORARY) => Err(Error::readonly()),
        opened if opened.iter().any(|it| it.is_write) => connection.execute(sql, args),
        // It is not sent, because another client may give it something to do in the meantime.
        _ => Ok(Rows::default()),
    }
}

/// The operands of a [`Transaction` opcode](https://www.sqlite.org/opcode.html#Transaction).
struct Opened {
    database: Value,
    is_write: bool,
}

/// Returns the transactions that a statement opens in the schema copy.
fn transactions(connection: &Connection, sql: &Sql) -> Result<Vec<Opened>> {
    let verb = sql::significant_tokens(sql).find(|token| token.kind != TokenKind::Semicolon);
    let start = sql::span(sql, verb.as_slice()).unwrap_or_default().start;
    let program = connection.schema.prepare(&format!("EXPLAIN {}", &sql[start..])).map_err(|error| {
        let offset = error.offset.and_then(|offset| (offset + start as u32).checked_sub("EXPLAIN ".len() as u32));
        Error { offset, ..error }
    })?;
    let opened = |instruction: &Vec<Value>| match &instruction[..] {
        [_, Value::Text(opcode), database, mode, ..] if opcode == "Transaction" => {
            Some(Opened { database: database.clone(), is_write: *mode != Value::Integer(0) })
        }
        _ => None,
    };
    Ok(program.rows()?.iter().filter_map(opened).collect())
}

/// Runs any form of `VACUUM`. `VACUUM [schema] INTO expression` runs on a download.
fn vacuum(connection: &Connection, sql: &Sql, args: &[CallValue]) -> Result<Rows> {
    let tokens: Vec<_> = sql::significant_tokens(sql).filter(|token| token.kind != TokenKind::Semicolon).collect();
    let target = match tokens.as_slice() {
        // SQLite ignores this too.
        [_, schema, ..] if schema.names("temp") => return Ok(Rows::default()),
        [_, into, target @ ..] | [_, _, into, target @ ..] if into.is("INTO") => sql::span(sql, target),
        _ => None,
    };
    if !connection.stream.is_autocommit() || connection.stream.has_unsettled_commit() {
        return Err(Error::new(ffi::SQLITE_ERROR, "cannot VACUUM from within a transaction"));
    }
    let Some(target) = target else { return write(connection, sql, args) };
    // The expression may have subqueries. Its parameters keep their numbers.
    let name = execute(connection, &format!("SELECT {}", &sql[target]).into(), args)?.next(&|| false)?;
    check_query_only(connection)?;
    let copy = LocalCopy::download(&connection.stream.cluster, connection.options.accepts_uris)?;
    let vacuum = copy.db.prepare("VACUUM INTO ?")?;
    vacuum.start(name.iter().flatten())?;
    let hint = "use sqlite3_backup_init or d3bctl download";
    vacuum.step().map_err(|error| if error.is_undefined() { error.with_hint(hint) } else { error })?;
    Ok(Rows::default())
}

fn is_database_list(info: &StatementInfo) -> bool {
    info.pragma().is_some_and(|pragma| pragma.name == "database_list")
}

fn database_list(connection: &Connection) -> Rows {
    let row = |index, name: &str, file: &[u8]| {
        vec![Value::Integer(index), Value::Text(name.to_owned()), Value::text(file.to_vec())]
    };
    let mut rows = vec![row(0, "main", connection.options.path.to_bytes())];
    // SAFETY: the connection is open. The result is NULL until SQLite has opened the temporary database.
    if !unsafe { real!(sqlite3_db_filename(connection.schema.handle(), c"temp".as_ptr())) }.is_null() {
        rows.push(row(1, "temp", b""));
    }
    Rows::new(["seq", "name", "file"].map(str::to_owned).into(), rows)
}

/// Returns the PRAGMA behind a `pragma_*` table, if it describes the connection.
fn connection_pragma(table: &SqlToken<'_>) -> Option<String> {
    let (prefix, name) = table.text.trim_matches(['"', '\'', '`', '[', ']']).split_at_checked("pragma_".len())?;
    let info = prefix.eq_ignore_ascii_case("pragma_").then(|| StatementInfo::of(&format!("PRAGMA {name}")))?;
    // The cluster applies the other flags to the connection that runs the query.
    let is_setting =
        matches!(Setting::of(&info), Some(Setting::Flag(Flag::QueryOnly) | Setting::BusyTimeout | Setting::Tuning(..)));
    let pragma = info.pragma().filter(|pragma| pragma.value.is_none())?;
    (is_setting || is_database_list(&info)).then(|| pragma.name.clone())
}

/// Hides each such table behind a common table expression with the result of its PRAGMA. The cluster's table would describe a
/// replica's connection. Returns `None` if the query has none.
fn with_pragma_tables(connection: &Connection, sql: &Sql) -> Result<Option<Sql>> {
    let mut pragmas: BTreeSet<_> = sql::significant_tokens(sql).filter_map(|token| connection_pragma(&token)).collect();
    pragmas.retain(|name| !is_defined(connection, sql, &format!("pragma_{name}")));
    if pragmas.is_empty() {
        return Ok(None);
    }
    let define = |name| {
        let mut result = execute(connection, &format!("PRAGMA {name}").into(), &[])?;
        let tuple = |row: &Vec<Value>| format!("({})", row.iter().map(literal).collect::<Vec<_>>().join(", "));
        let rows: Vec<_> = result.all()?.iter().map(tuple).collect();
        let columns: Vec<_> = result.columns.iter().map(|column| sql::quoted_name(&column.name)).collect();
        Ok(format!("pragma_{name}({}) AS (VALUES {})", columns.join(", "), rows.join(", ")))
    };
    let definitions: Vec<_> = pragmas.iter().map(define).collect::<Result<_>>()?;
    Ok(Some(with_tables(sql, &pragmas, &definitions.join(", ")).into()))
}

/// Whether the schema or the query has its own table with this name.
fn is_defined(connection: &Connection, sql: &str, table: &str) -> bool {
    let tokens: Vec<_> = sql::significant_tokens(sql).collect();
    let starts_definition = |rest: &[SqlToken<'_>]| {
        let columns = rest.iter().position(|token| token.text == ")").filter(|_| rest[0].text == "(");
        matches!(&rest[columns.map_or(0, |end| end + 1)..], [word, next, ..]
            if word.is("AS") && (next.text == "(" || next.is_any(&["NOT", "MATERIALIZED"])))
    };
    (1..tokens.len()).any(|at| tokens[at - 1].names(table) && starts_definition(&tokens[at..]))
        || connection.schema.rows(&connection.schema.definitions_query(table)).is_ok_and(|rows| !rows.is_empty())
}

fn literal(value: &Value) -> String {
    match value {
        Value::Integer(integer) => integer.to_string(),
        Value::Text(text) => sql::quoted_text(text),
        Value::RawText(bytes) => sql::quoted_text(&String::from_utf8_lossy(bytes)),
        // These PRAGMAs return no other types.
        Value::Null | Value::Real(_) | Value::Blob(_) => "NULL".to_owned(),
    }
}

/// Adds common table expressions to a query. They cannot be called or qualified, so the tables of `pragmas` lose their empty argument
/// lists and their schemas.
fn with_tables(sql: &str, pragmas: &BTreeSet<String>, definitions: &str) -> String {
    let tokens: Vec<_> = sql::significant_tokens(sql).skip_while(|token| token.kind == TokenKind::Semicolon).collect();
    let is_table = |token| connection_pragma(token).is_some_and(|name| pragmas.contains(&name));
    let mut text = sql.to_owned();
    for window in tokens.windows(3) {
        let excess = match window {
            [table, open, close] if is_table(table) && open.text == "(" && close.text == ")" => &window[1..],
            [schema, dot, table]
                if is_table(table) && dot.text == "." && (schema.names("main") || schema.names("temp")) =>
            {
                &window[..2]
            }
            _ => continue,
        };
        let span = sql::span(sql, excess).unwrap_or_default();
        text.replace_range(span.clone(), &" ".repeat(span.len()));
    }
    // `RECURSIVE` has no effect in SQLite.
    let keywords = tokens.iter().take_while(|token| token.is_any(&["WITH", "RECURSIVE"])).count();
    let start = sql::span(sql, &tokens[keywords..]).unwrap_or_default().start;
    format!("WITH {definitions}{} {}", if keywords == 0 { "" } else { "," }, &text[start..])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn adds_tables_to_any_form_of_query() {
        for (query, expected) in [
            ("; SELECT * FROM main.pragma_busy_timeout()t", "WITH X SELECT * FROM      pragma_busy_timeout  t"),
            ("with recursive a AS (SELECT f()) VALUES(1)", "WITH X, a AS (SELECT f()) VALUES(1)"),
        ] {
            assert_eq!(with_tables(query, &["busy_timeout".to_owned()].into(), "X"), expected);
        }
    }
}
