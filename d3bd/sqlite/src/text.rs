//! Checks for what SQLite's authorizer does not report, and a parser for edits of `sqlite_schema`.

use d3b::sql::{self, Sql, StatementInfo, TokenKind, list_item, span};

/// The prefix of names that are reserved for d3b.
const HIDDEN: &str = "sqlite_d3b_";

/// Whether a name is reserved for d3b.
pub fn is_hidden(name: &str) -> bool {
    let name = if starts_with(name, "sqlite_autoindex_") { &name["sqlite_autoindex_".len()..] } else { name };
    starts_with(name, HIDDEN)
}

/// Whether a table name belongs to one of d3b's internal tables.
pub fn is_own_table(name: &[u8]) -> bool {
    name.starts_with(HIDDEN.as_bytes())
}

/// Whether SQL contains a reserved name, quoted or not, outside comments.
///
/// The authorizer only sees a name when a statement uses it. A view, trigger, foreign key or virtual table definition
/// merely stores the name, and an internal statement could later use it with internal permissions.
pub fn mentions_hidden(sql: &str) -> bool {
    // Virtual table modules parse their arguments by their own rules, so any word in a token may be a name.
    let is_separator = |c: char| c.is_ascii() && !c.is_ascii_alphanumeric() && c != '_' && c != '$';
    sql::significant_tokens(sql).flat_map(|token| token.text.split(is_separator)).any(is_hidden)
}

/// A fast test that is true whenever [`mentions_hidden`] is.
pub fn may_mention_hidden(sql: &str) -> bool {
    sql.to_ascii_lowercase().contains(HIDDEN)
}

/// ASCII case-insensitive prefix test.
pub fn starts_with(name: &str, prefix: &str) -> bool {
    name.get(..prefix.len()).is_some_and(|start| start.eq_ignore_ascii_case(prefix))
}

/// If a statement is `UPDATE sqlite_schema SET sql = value [WHERE condition]`, returns a query for the rowid and the new value
/// of each matching row. It has the same parameters.
pub fn schema_edit_query(sql: &Sql) -> Option<String> {
    let after_verb = sql::significant_tokens(sql).skip_while(|token| token.kind == TokenKind::Semicolon).skip(1);
    let words = (*sql.info() == StatementInfo::Update)
        .then(|| sql::rest_of_statement(after_verb, sql::DEFINITION_TOKENS_MAX))??;
    let words = match &words[..] {
        [schema, dot, rest @ ..] if schema.names("main") && dot.text == "." => rest,
        rest => rest,
    };
    let [table, set, column, equals, rest @ ..] = words else { return None };
    let is_schema = table.names("sqlite_master") || table.names("sqlite_schema");
    if !(is_schema && set.is("SET") && column.names("sql") && equals.text == "=") {
        return None;
    }
    let mut depth = 0;
    let end = rest.iter().position(|token| {
        depth += i32::from(token.text == "(") - i32::from(token.text == ")");
        depth == 0 && token.is("WHERE")
    });
    let (value, condition) = rest.split_at(end.unwrap_or(rest.len()));
    let value = &sql[span(sql, value).filter(|_| list_item(value) == value)?];
    let condition = span(sql, condition).map_or("", |span| &sql[span]);
    Some(format!("SELECT rowid, CAST(({value}) AS TEXT) FROM main.{} {condition}", table.text))
}

/// Returns the lowercased module name in a CREATE VIRTUAL TABLE statement. It follows the first USING.
#[must_use]
pub fn virtual_table_module(create: &str) -> Option<String> {
    let mut words = sql::tokens(create).skip_while(|token| !token.is("USING")).skip(1);
    words.find_map(|token| token.name()).map(|module| module.to_ascii_lowercase())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reserved_names_are_found_in_any_position() {
        for text in [
            "sqlite_d3b_state",
            "SELECT * FROM SQLITE_D3B_state",
            "CREATE VIEW v AS SELECT * FROM main.sqlite_d3b_state",
            "CREATE VIEW v AS SELECT * FROM \"sqlite_d3b_state\"",
            "CREATE VIEW v AS SELECT * FROM [sqlite_d3b_state]",
            "CREATE VIEW v AS SELECT * FROM `sqlite_d3b_state`",
            "CREATE TABLE c(k REFERENCES 'sqlite_d3b_requests')",
            "CREATE VIRTUAL TABLE f USING fts5(x, content=sqlite_d3b_requests)",
            "CREATE VIRTUAL TABLE f USING fts5(x, \"content='sqlite_d3b_requests'\")",
            "CREATE VIEW v AS SELECT '--' FROM sqlite_d3b_state",
            "CREATE VIEW v AS SELECT \"/*\" FROM sqlite_d3b_state",
            "CREATE VIEW v AS SELECT 1 -- '\n FROM sqlite_d3b_state",
            "CREATE VIEW v AS SELECT 1 /* \" */FROM/**/sqlite_d3b_state",
            "CREATE VIEW v AS SELECT 1 FROM [a'b], sqlite_d3b_state",
            "PRAGMA index_info(sqlite_autoindex_sqlite_d3b_requests_1)",
        ] {
            assert!(may_mention_hidden(text) && mentions_hidden(text), "{text}");
        }
        for text in [
            "CREATE TABLE t(x)",
            "CREATE TABLE my_sqlite_d3b_table(x)",
            "CREATE TABLE \u{e4}sqlite_d3b_table(x)",
            "-- not sqlite_d3b_state\nCREATE TABLE t(x /* nor sqlite_d3b_media */)",
            "CREATE TABLE t(x DEFAULT 'my_sqlite_d3b_')",
            "CREATE TABLE t(x DEFAULT 'open",
            "/* open sqlite_d3b_state",
            "",
        ] {
            assert!(!mentions_hidden(text), "{text}");
        }
    }
}
