//! Checks that the rows of an uploaded `sqlite_schema` are as SQLite writes them.
//!
//! SQLite loads a schema from the SQL text alone and tolerates much in the other columns, on which d3b's own queries rely.

use std::collections::HashSet;

use d3b::sql::{significant_tokens, tokens};
use d3b_sqlite::text::{is_hidden, starts_with};
use rusqlite::Connection;
use rusqlite::types::ValueRef;

/// Describes the first irregular row, if there is one. Text need not be valid UTF-8.
pub(super) fn find_irregular(connection: &Connection) -> rusqlite::Result<Option<String>> {
    let sql = "SELECT type, name, tbl_name, CAST(coalesce(sql, '') AS TEXT), rootpage IS 0 FROM sqlite_schema";
    let mut statement = connection.prepare(sql)?;
    let mut rows = statement.raw_query();
    let mut seen = HashSet::new();
    while let Some(row) = rows.next()? {
        let [ValueRef::Text(kind), ValueRef::Text(name), ValueRef::Text(table), ValueRef::Text(sql)] =
            [row.get_ref(0)?, row.get_ref(1)?, row.get_ref(2)?, row.get_ref(3)?]
        else {
            return Ok(Some("the type or name of a schema object is not text".to_owned()));
        };
        let is_new = seen.insert((kind.to_vec(), name.to_ascii_lowercase()));
        let [kind, name, table, sql] = [kind, name, table, sql].map(String::from_utf8_lossy);
        let is_virtual = significant_tokens(&sql).nth(1).is_some_and(|token| token.is("VIRTUAL"));
        let problem = if !["table", "index", "view", "trigger"].contains(&&*kind) {
            "has an unknown type"
        } else if name.contains('\0') || table.contains('\0') {
            "has a NUL character in its name"
        } else if !is_new {
            "is defined twice"
        } else if kind == "table" && is_virtual != row.get::<_, bool>(4)? {
            "has an invalid root page"
        } else if starts_with(&table, "sqlite_") && !is_hidden(&table) && !is_plain(&table, &sql) {
            "changes a table that belongs to SQLite"
        } else {
            continue;
        };
        return Ok(Some(format!("schema object {name:?} {problem}")));
    }
    Ok(None)
}

/// Whether a reserved table only stores values. d3b uses these tables outside of any limits, and takes `sqlite_dbpage` for
/// the built-in one.
fn is_plain(table: &str, sql: &str) -> bool {
    let evaluates = tokens(sql).any(|token| token.is_any(&["AS", "CHECK", "DEFAULT", "INDEX", "TRIGGER", "VIRTUAL"]));
    !evaluates && !table.eq_ignore_ascii_case("sqlite_dbpage")
}
