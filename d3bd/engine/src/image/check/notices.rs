//! Notices for the client that uploads a file: what will not work in d3b as it did in the file's application.

use std::collections::BTreeSet;

use d3b::Reason;
use d3b::sql::message::Finding;
use d3b::sql::{TokenKind, quoted_name, significant_tokens, tokens};
use d3b_sqlite::error::{has_code, message, reason};
use d3b_sqlite::metered::Metered;
use d3b_sqlite::missing;
use rusqlite::{ErrorCode, OptionalExtension as _};

use crate::database::InternalSql as _;
use crate::database::storage::integrity::{self, Cause, shorten};

/// Maximum number of notices per upload.
const NOTICES_MAX: usize = 100;

/// Whether SQL passes the `localtime` or `utc` modifier to a date and time function. SQLite also accepts one in double quotes.
fn converts_times(sql: &str) -> bool {
    const FUNCTIONS: [&str; 6] = ["date", "time", "datetime", "julianday", "unixepoch", "strftime"];
    // For each open parenthesis, whether it starts the arguments of such a function.
    let mut calls = Vec::new();
    significant_tokens(sql).zip(significant_tokens(sql).skip(1)).any(|(before, token)| {
        match token.text {
            "(" => calls.push(FUNCTIONS.iter().any(|function| before.names(function))),
            ")" => drop(calls.pop()),
            _ => {}
        }
        let is_modifier = token.kind == TokenKind::Quoted && (token.names("localtime") || token.names("utc"));
        is_modifier && before.text == "," && calls.contains(&true)
    })
}

/// Inspects a writable copy of an upload, and registers stubs on its connection. `contents` is a finding of the integrity
/// check about the rows, other than the `mistyped` columns. Stops early when `should_continue` returns false.
///
/// # Errors
///
/// Fails if the copy cannot be read.
pub(super) fn find(
    copy: &Metered<'_>,
    mut contents: Option<String>,
    mistyped: &BTreeSet<String>,
    should_continue: impl Fn() -> bool,
) -> rusqlite::Result<Vec<String>> {
    let sql = "/*d3b*/SELECT type, name, sql FROM sqlite_schema WHERE sql IS NOT NULL AND name NOT GLOB 'sqlite_*'";
    let objects: Vec<(String, String, String)> = copy.list(sql, [], |row| row.try_into())?;
    let mut notices = Vec::new();
    for (kind, name, sql) in objects.iter().take_while(|_| should_continue()) {
        if converts_times(sql) {
            let hint = "except in linked programs, that needs d3bctl settings DB --time-zone ZONE";
            notices.push(format!("{kind} {name} uses the 'localtime' or 'utc' modifier; {hint}"));
        }
        if kind == "table" {
            notices.extend(check_foreign_keys(copy, name)?);
            notices.extend(check_stored_columns(copy, name, sql)?);
        } else if kind == "view"
            && let Err(error) = copy.prepare(&format!("SELECT * FROM main.{}", quoted_name(name)))
            && let Some(cause) = message(&error).filter(|_| reason(&error) == Some(Reason::UntrustedSchema))
        {
            notices.push(format!("view {name} cannot be used, because trusted_schema is off: {cause}"));
        }
    }
    let missing = missing::find(copy, &should_continue)?;
    // A read-only connection skips CHECK constraints. A stub's result says nothing about them.
    let has_checks = objects.iter().any(|(_, _, sql)| tokens(sql).any(|token| token.is("CHECK")));
    if contents.is_none() && has_checks && missing.is_empty() {
        let check = format!("PRAGMA quick_check({})", super::FINDINGS_MAX);
        let is_known = |finding: &str| matches!(Finding::of(finding), Finding::Type(_));
        contents = integrity::find(copy, &check, is_known)?.map(|(_, finding)| finding);
    }
    notices.extend(
        mistyped.iter().map(|column| format!("column {column} has values of another type; {}", integrity::CONVERT)),
    );
    notices.extend(missing.iter().map(|what| format!("{what} is not available, so statements that need it fail")));
    notices.extend(contents.map(|finding| {
        let warning = integrity::describe(Cause::Contents, &finding);
        match Finding::of(&finding) {
            // SQLite calls an index malformed that merely lags behind.
            Finding::FullText(table) => format!("full-text index {table} does not match its table; {}", warning.hint),
            _ => format!("the file fails the integrity check: {}; {}", warning.problem, warning.hint),
        }
    }));
    Ok(notices)
}

/// Bounds the number and length of notices.
pub(super) fn limit(notices: Vec<String>) -> Vec<String> {
    let omitted = notices.len().saturating_sub(NOTICES_MAX);
    let more = (omitted > 0).then(|| format!("{omitted} more notices were omitted"));
    notices.iter().take(NOTICES_MAX).map(|notice| shorten(notice)).chain(more).collect()
}

/// SQLite does not enforce foreign keys by default, so an application may never have noticed that they are broken.
fn check_foreign_keys(copy: &Metered<'_>, table: &str) -> rusqlite::Result<Option<String>> {
    let sql = format!("PRAGMA main.foreign_key_check({})", quoted_name(table));
    let problem = match copy.query_row(&sql, [], |row| row.get::<_, String>(2)).optional() {
        Ok(parent) => parent.map(|parent| format!("a row has no parent in {parent}")),
        Err(error) if missing::of(&error).is_some() => None,
        Err(error) if has_code(&error, ErrorCode::Unknown) => message(&error).map(str::to_owned),
        Err(error) => return Err(error),
    };
    Ok(problem.map(|problem| format!("d3b enforces foreign keys, so writes to {table} may fail: {problem}")))
}

/// Finds stored generated columns whose values d3b would compute differently.
fn check_stored_columns(copy: &Metered<'_>, table: &str, definition: &str) -> rusqlite::Result<Vec<String>> {
    let expressions = generated_expressions(definition);
    if expressions.is_empty() {
        return Ok(Vec::new());
    }
    let sql = "/*d3b*/SELECT name, hidden = 3 FROM temp.pragma_table_xinfo(?, 'main') WHERE hidden > 1 ORDER BY cid";
    let columns: Vec<(String, bool)> = copy.list(sql, [table], |row| row.try_into())?;
    let mut notices = Vec::new();
    for ((column, _), expression) in columns.iter().zip(expressions).filter(|((_, is_stored), _)| *is_stored) {
        let from = quoted_name(table);
        let sql = format!("SELECT 1 FROM main.{from} WHERE {} COLLATE BINARY IS NOT {expression}", quoted_name(column));
        let differs = match d3b_sqlite::prepare::prepare_first(copy, &sql)
            .and_then(|mut it| Ok(it.raw_query().next()?.is_some()))
        {
            Err(error) if has_code(&error, ErrorCode::Unknown) => missing::of(&error).is_none(),
            found => found?,
        };
        notices.extend(differs.then(|| {
            format!(
                "d3b computes other values for the generated column {table}.{column}; they change when a row is updated"
            )
        }));
    }
    Ok(notices)
}

/// Returns the parenthesized expressions of the generated columns in a CREATE TABLE statement, in column order.
fn generated_expressions(definition: &str) -> Vec<&str> {
    let mut expressions = Vec::new();
    let mut depth = 0;
    let mut end = 0;
    let mut start = None;
    for token in tokens(definition) {
        end += token.text.len();
        match token.text {
            "(" => depth += 1,
            ")" if depth == 2 => {
                depth -= 1;
                expressions.extend(start.take().map(|start| &definition[start..end]));
            }
            ")" => depth -= 1,
            _ if depth == 1 && token.is("AS") => start = Some(end),
            _ => {}
        }
    }
    expressions
}
