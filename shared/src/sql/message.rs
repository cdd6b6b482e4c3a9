//! Translates SQLite's messages to types, where SQLite offers nothing but text. No other module inspects them.
//!
//! The wording is that of SQLite 3.55 and of the older versions that linked programs use. The engine's `messages` test
//! checks it against the bundled SQLite.

use super::lexer::{TokenKind, tokens};
use crate::Reason;

/// Messages that consist of a prefix and a name.
const NAMED: &[(&str, Reason)] = &[
    ("no such table: ", Reason::NoSuchTable),
    ("no such column: ", Reason::NoSuchColumn),
    ("no such view: ", Reason::NoSuchObject),
    ("no such index: ", Reason::NoSuchObject),
    ("no such trigger: ", Reason::NoSuchObject),
    ("no such function: ", Reason::NoSuchFunction),
    ("unknown function: ", Reason::NoSuchFunction),
    ("no such collation sequence: ", Reason::NoSuchCollation),
    ("no such module: ", Reason::NoSuchModule),
    ("no such tokenizer: ", Reason::NoSuchTokenizer),
    ("unknown tokenizer: ", Reason::NoSuchTokenizer),
    ("object name reserved for internal use: ", Reason::ReservedName),
    ("wrong number of arguments to function ", Reason::FunctionArity),
];

/// Returns the reason for one of SQLite's error messages, and the name of the object that it is about.
pub fn translate(message: &str) -> Option<(Reason, Option<&str>)> {
    let reason = match message {
        "incomplete input" => Reason::IncompleteInput,
        "local time unavailable" => Reason::LocalTime,
        "no query solution" => Reason::NoQueryPlan,
        _ if message.starts_with("near \"") && message.ends_with("\": syntax error") => Reason::Syntax,
        _ if message.starts_with("unrecognized token: ") => Reason::Syntax,
        _ if message.starts_with("unsafe use of ") => Reason::UntrustedSchema,
        _ if message.starts_with("malformed database schema") => Reason::MalformedSchema,
        _ => return about_object(message).map(|(reason, name)| (reason, Some(bare(name)))),
    };
    Some((reason, None))
}

/// Translates a message that names an object.
fn about_object(message: &str) -> Option<(Reason, &str)> {
    let named = NAMED.iter().find_map(|(prefix, reason)| Some((*reason, message.strip_prefix(prefix)?)));
    let missing_column =
        || Some((Reason::NoSuchColumn, message.strip_prefix("table ")?.split_once(" has no column named ")?.1));
    let existing = || Some((Reason::ObjectExists, message.strip_suffix(" already exists")?.split_once(' ')?.1));
    // `ALTER TABLE` starts with the view or trigger that it could not resolve.
    let missing_function =
        || Some((Reason::NoSuchFunction, message.strip_prefix("error in ")?.rsplit_once(": no such function: ")?.1));
    named.or_else(missing_column).or_else(missing_function).or_else(existing)
}

/// Like [`translate`], without the name.
pub fn reason(message: &str) -> Option<Reason> {
    translate(message).map(|(reason, _)| reason)
}

/// Removes what SQLite adds to a name: quotes, advice after them, and the parentheses of a function.
fn bare(name: &str) -> &str {
    let quoted = tokens(name).next().filter(|token| token.kind == TokenKind::Quoted && token.name().is_some());
    quoted.map_or(name.trim_end_matches("()"), |token| &token.text[1..token.text.len() - 1])
}

/// Whether a message may contain the schema name of the copy that `VACUUM` makes, which SQLite chooses at random.
pub fn names_vacuum_copy(message: &str) -> bool {
    message.contains("vacuum_")
}

/// Whether a schema fails to load because of a trigger on a virtual table's shadow table.
pub fn is_about_shadow_trigger(message: &str) -> bool {
    message.ends_with(" - cannot create triggers on shadow tables")
}

/// Rewords a message about a partial index for a shape filter, which is validated as one.
pub fn about_filter(message: &str) -> String {
    message.replace("partial index WHERE clauses", "filters")
}

/// A row of [`PRAGMA integrity_check`](https://sqlite.org/pragma.html#pragma_integrity_check).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Finding<'a> {
    /// The check found nothing.
    Ok,
    /// Pages or b-trees are corrupt.
    Structure,
    /// The index with this name does not match its table.
    Index(&'a str),
    /// The rows of the `WITHOUT ROWID` table with this name are out of order.
    KeyOrder(&'a str),
    /// A `NOT NULL` column is NULL.
    NullValue,
    /// A row violates a `CHECK` constraint.
    Check,
    /// This `table.column` has a value that its declared type would have converted or refused.
    Type(&'a str),
    /// The full-text index with this name does not match its content.
    FullText(&'a str),
    /// Anything else, such as a corrupt R-tree.
    Other,
}

fn mismatched_index(row: &str) -> Option<&str> {
    // The text before and after an optional row number.
    let starts = [
        ("wrong # of entries in index ", None),
        ("non-unique entry in index ", None),
        ("row ", Some(" missing from index ")),
        ("row ", Some(" values differ from index ")),
        ("rowid not at end-of-record for row ", Some(" of index ")),
    ];
    let name = starts.iter().find_map(|(start, middle)| {
        let rest = row.strip_prefix(start)?;
        middle.map_or(Some(rest), |middle| rest.trim_start_matches(|it: char| it.is_ascii_digit()).strip_prefix(middle))
    });
    name.or_else(|| {
        Some(row.strip_prefix("index ")?.rsplit_once(" stores an imprecise floating-point value for row ")?.0)
    })
}

fn mistyped_column(row: &str) -> Option<&str> {
    let (kind, column) = row.split_once(" value in ")?;
    matches!(kind, "TEXT" | "NUMERIC" | "non-INT" | "non-INTEGER" | "non-REAL" | "non-TEXT" | "non-BLOB")
        .then_some(column)
}

fn full_text_table(row: &str) -> Option<&str> {
    if let Some(problem) = row.strip_prefix("fts5: ") {
        return problem.split_once(" table \"")?.1.strip_suffix('"');
    }
    let rest = ["malformed", "unable to validate the"].iter().find_map(|start| row.strip_prefix(start))?;
    rest.strip_prefix(" inverted index for FTS")?.split_once(" main.")?.1.split(':').next()
}

impl Finding<'_> {
    /// Translates a row. Users choose the names in it, so its kind follows only from the text before the first name.
    pub fn of(row: &str) -> Finding<'_> {
        match row {
            "ok" => Finding::Ok,
            // The check ends with this row if it cannot decode a record.
            "database disk image is malformed" => Finding::Structure,
            _ if row.starts_with("*** in database ") => Finding::Structure,
            _ if let Some(index) = mismatched_index(row) => Finding::Index(index),
            _ if let Some(table) = row.strip_prefix("row not in PRIMARY KEY order for ") => Finding::KeyOrder(table),
            _ if row.starts_with("NULL value in") => Finding::NullValue,
            _ if row.starts_with("CHECK constraint failed in ") => Finding::Check,
            _ if let Some(column) = mistyped_column(row) => Finding::Type(column),
            _ => full_text_table(row).map_or(Finding::Other, Finding::FullText),
        }
    }
}
