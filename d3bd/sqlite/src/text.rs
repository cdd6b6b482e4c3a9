//! Lexical analysis of SQL before SQLite prepares it: statement kinds and identifiers.

use d3b::sql::{self, SqlToken};

/// A statement's kind, judged by its first keyword.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Kind {
    /// It reads or writes rows, and does not change the schema.
    Data,
    /// It may change the schema or the statistics, or is not a valid statement.
    Other,
}

impl Kind {
    pub fn of(sql: &str) -> Kind {
        let data = ["INSERT", "UPDATE", "DELETE", "REPLACE", "SELECT", "WITH", "VALUES"];
        if starts_with_keyword(sql, &data) { Kind::Data } else { Kind::Other }
    }
}

const WRITES: [&str; 4] = ["INSERT", "UPDATE", "DELETE", "REPLACE"];

/// Whether a statement starts with a DML keyword, and so either writes rows or is invalid.
pub fn writes_rows(sql: &str) -> bool {
    starts_with_keyword(sql, &WRITES)
}

/// Whether a statement is guaranteed to be read-only.
pub fn only_reads(sql: &str) -> bool {
    let first = first_word(sql);
    let is = |known: &&str| first.eq_ignore_ascii_case(known);
    ["SELECT", "VALUES", "EXPLAIN"].iter().any(is)
        || is(&"WITH")
            && !words(sql).any(|word| ["INTO", "UPDATE", "DELETE"].iter().any(|known| word.eq_ignore_ascii_case(known)))
}

/// Whether a statement is a PRAGMA or an EXPLAIN.
pub fn is_pragma_or_explain(sql: &str) -> bool {
    starts_with_keyword(sql, &["PRAGMA", "EXPLAIN"])
}

/// Whether a statement is an EXPLAIN, which executes nothing.
pub fn explains(sql: &str) -> bool {
    starts_with_keyword(sql, &["EXPLAIN"])
}

/// Whether a statement is SAVEPOINT, RELEASE or ROLLBACK.
pub fn is_savepoint(sql: &str) -> bool {
    starts_with_keyword(sql, &["SAVEPOINT", "RELEASE", "ROLLBACK"])
}

/// Whether a statement may change the schema, the statistics or the indexes.
pub fn changes_schema(sql: &str) -> bool {
    starts_with_keyword(sql, &["CREATE", "ALTER", "DROP", "ANALYZE", "REINDEX", "VACUUM"])
}

fn starts_with_keyword(sql: &str, words: &[&str]) -> bool {
    let word = first_word(sql);
    words.iter().any(|known| word.eq_ignore_ascii_case(known))
}

/// The first word after whitespace, comments and empty statements, as SQLite's tokenizer sees them.
pub fn first_word(sql: &str) -> &str {
    let mut rest = sql;
    loop {
        rest = rest.trim_start_matches([' ', '\t', '\n', '\x0b', '\x0c', '\r', '\u{feff}', ';']);
        if let Some(comment) = rest.strip_prefix("--") {
            rest = comment.find('\n').map_or("", |end| &comment[end + 1..]);
        } else if let Some(comment) = rest.strip_prefix("/*") {
            rest = comment.find("*/").map_or("", |end| &comment[end + 2..]);
        } else {
            let end = rest.bytes().position(|byte| !(byte.is_ascii_alphanumeric() || byte == b'_'));
            return &rest[..end.unwrap_or(rest.len())];
        }
    }
}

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
    let mut rest = sql;
    let mut within_word = false;
    while let Some(next) = rest.chars().next() {
        // Check for quotes first, because comment markers have no effect inside them.
        if let Some(quoted) = quoted(rest) {
            if words(quoted).any(is_hidden) {
                return true;
            }
            rest = &rest[quoted.len()..];
            within_word = false;
        } else if let Some(comment) = comment(rest) {
            rest = &rest[comment..];
            within_word = false;
        } else {
            if !within_word && is_hidden(rest) {
                return true;
            }
            within_word = is_word_char(next);
            rest = &rest[next.len_utf8()..];
        }
    }
    false
}

/// Whether SQL may contain a USING or NATURAL join.
pub fn joins_by_name(sql: &str) -> bool {
    // Most statements contain neither word, and a substring search is faster than tokenizing.
    let contains =
        |word: &str| sql.as_bytes().windows(word.len()).any(|part| part.eq_ignore_ascii_case(word.as_bytes()));
    (contains("USING") || contains("NATURAL")) && sql::tokens(sql).any(|token| token.is("USING") || token.is("NATURAL"))
}

/// Whether a USING or NATURAL join in the SQL may compare `sqlite_schema.rootpage`.
pub fn may_join_on_rootpage(sql: &str) -> bool {
    joins_by_name(sql)
        && sql::tokens(sql).any(|token| token.names("sqlite_master") || token.names("sqlite_schema"))
        && sql::tokens(sql).any(|token| token.is("NATURAL") || token.names("rootpage"))
}

/// The quoted token at the start of `text`, including its quotes.
fn quoted(text: &str) -> Option<&str> {
    let open = text.chars().next()?;
    let close = match open {
        '\'' | '"' | '`' => open,
        '[' => ']',
        _ => return None,
    };
    let length = text[1..].find(close).map_or(text.len(), |at| at + 2);
    Some(&text[..length])
}

/// The length of the comment at the start of `text`.
fn comment(text: &str) -> Option<usize> {
    let (body, end) = match text.strip_prefix("--") {
        Some(body) => (body, "\n"),
        None => (text.strip_prefix("/*")?, "*/"),
    };
    Some(body.find(end).map_or(text.len(), |at| "--".len() + at + end.len()))
}

/// Splits a quoted string into words. Virtual table modules parse such strings by their own rules, so any word may be a
/// name.
fn words(text: &str) -> impl Iterator<Item = &str> {
    text.split(|c| !is_word_char(c))
}

fn is_word_char(c: char) -> bool {
    c.is_ascii_alphanumeric() || c == '_' || c == '$' || !c.is_ascii()
}

/// ASCII case-insensitive prefix test.
pub fn starts_with(name: &str, prefix: &str) -> bool {
    name.get(..prefix.len()).is_some_and(|start| start.eq_ignore_ascii_case(prefix))
}

/// Quotes an identifier so that it is valid anywhere in a statement.
pub fn quoted_name(name: &str) -> String {
    format!("\"{}\"", name.replace('"', "\"\""))
}

/// libsql's statement `ALTER TABLE table ALTER COLUMN column TO definition`.
#[derive(Debug, PartialEq, Eq)]
pub struct ColumnChange<'a> {
    pub table: String,
    pub column: String,
    /// Starts with the column name.
    definition: &'a str,
}

impl<'a> ColumnChange<'a> {
    pub fn parse(sql: &'a str) -> Option<ColumnChange<'a>> {
        let words = sql::words(sql, "ALTER", 100_000)?;
        let words = match words.split_first().filter(|(first, _)| first.is("TABLE"))?.1 {
            [schema, dot, rest @ ..] if schema.names("main") && dot.text == "." => rest,
            rest => rest,
        };
        let [table, alter, keyword, column, to, definition @ ..] = words else { return None };
        if !(alter.is("ALTER") && keyword.is("COLUMN") && to.is("TO")) || list_item(definition) != definition {
            return None;
        }
        Some(ColumnChange { table: table.name()?, column: column.name()?, definition: &sql[span(sql, definition)?] })
    }

    /// Substitutes the new definition into a CREATE TABLE statement. Returns `None` if the column does not exist.
    pub fn apply_to(&self, table: &str) -> Option<String> {
        let words: Vec<_> = sql::significant_tokens(table).collect();
        let mut rest = &words[words.iter().position(|token| token.text == "(")? + 1..];
        while !rest.first()?.names(&self.column) {
            rest = rest[list_item(rest).len()..].split_first().filter(|(comma, _)| comma.text == ",")?.1;
        }
        let old = span(table, list_item(rest))?;
        Some([&table[..old.start], self.definition, &table[old.end..]].concat())
    }
}

/// If a statement is `UPDATE sqlite_schema SET sql = value [WHERE condition]`, returns a query for the rowid and the new value
/// of each matching row. It has the same parameters.
pub fn schema_edit_query(sql: &str) -> Option<String> {
    let words = sql::words(sql, "UPDATE", 100_000)?;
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

/// The name of the table that a DROP TABLE statement drops, without its schema.
pub fn dropped_table(sql: &str) -> Option<String> {
    let words = sql::words(sql, "DROP", 6)?;
    words.last().filter(|_| words[0].is("TABLE"))?.name()
}

/// The tokens up to the comma or parenthesis that ends a list item.
fn list_item<'t, 'a>(words: &'t [SqlToken<'a>]) -> &'t [SqlToken<'a>] {
    let mut depth = 0;
    let end = words.iter().position(|token| {
        depth += i32::from(token.text == "(") - i32::from(token.text == ")");
        depth < 0 || depth == 0 && token.text == ","
    });
    &words[..end.unwrap_or(words.len())]
}

/// The byte range that `words` occupy in `sql`.
fn span(sql: &str, words: &[SqlToken<'_>]) -> Option<std::ops::Range<usize>> {
    let start = |token: &SqlToken<'_>| token.text.as_ptr().addr() - sql.as_ptr().addr();
    Some(start(words.first()?)..start(words.last()?) + words.last()?.text.len())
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

    #[track_caller]
    fn check(sql: &str, expected: Kind) {
        assert_eq!(Kind::of(sql), expected, "{sql:?}");
    }

    #[test]
    fn classifies_statements_by_first_keyword() {
        check("INSERT INTO t VALUES(1)", Kind::Data);
        check(" -- a comment\n /* another */ select 1", Kind::Data);
        check("\u{feff}with a as (select 1) delete from t", Kind::Data);
        check("VALUES(1)", Kind::Data);
        check("CREATE TABLE t(x)", Kind::Other);
        check("INSERTED", Kind::Other);
        check("EXPLAIN INSERT INTO t VALUES(1)", Kind::Other);
        check("analyze", Kind::Other);
        check("", Kind::Other);
        check("/* unfinished", Kind::Other);
        check("-- INSERT", Kind::Other);
        check(";INSERT INTO t VALUES(1)", Kind::Data);
        check(" ; -- c\n ;DROP TABLE t", Kind::Other);
        check(";", Kind::Other);
    }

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
            assert!(mentions_hidden(text), "{text}");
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
