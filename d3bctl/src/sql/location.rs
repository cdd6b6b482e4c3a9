//! The place of an error in an SQL text, and the name that the user may have meant.

use std::ops::Range;

use d3b::sql::tokens;
use d3b::{ApiError, Code};
use unicode_width::UnicodeWidthStr as _;

use crate::error::{CliError, ErrorPlace};
use crate::output::escaped;
use crate::session::Session;
use crate::sql::tables::Tables;

/// How many characters of a line are shown before the place, and after its beginning.
const SHOWN_BEFORE: usize = 60;
const SHOWN_AFTER: usize = 60;
/// How similar a name must be to be suggested, from 0 to 1. clap has the same limit for commands.
const SIMILARITY_MIN: f64 = 0.7;

/// The text that a statement comes from.
#[derive(Debug, Clone, Copy)]
pub struct Text<'a> {
    pub text: &'a str,
    /// The number of the first line of the text in its file.
    pub first_line: usize,
}

impl<'a> Text<'a> {
    pub fn new(text: &'a str) -> Text<'a> {
        Text { text, first_line: 1 }
    }

    /// The number of the line at a position.
    pub fn line(&self, at: usize) -> usize {
        self.first_line + self.text[..at].matches('\n').count()
    }

    /// The position of a part of the text.
    pub fn position(&self, part: &str) -> usize {
        part.as_ptr().addr().saturating_sub(self.text.as_ptr().addr()).min(self.text.len())
    }

    /// Adds the place to an error of `statement`, which is a part of the text. `name` is the name of the place.
    pub fn locate(&self, error: CliError, statement: &str, name: String, session: &Session, db: &str) -> CliError {
        let Some(problem) = error.problem() else {
            return if name.is_empty() { error } else { ErrorPlace { name, ..ErrorPlace::default() }.of(error) };
        };
        let begin = self.position(statement);
        let excerpt = span(problem, statement).map(|span| self.excerpt(begin + span.start..begin + span.end));
        ErrorPlace { name, excerpt, suggestion: missing_name(problem, session, db) }.of(error)
    }

    /// The line at a place, with a mark below the place.
    fn excerpt(&self, place: Range<usize>) -> String {
        let (before, rest) = self.text.split_at(place.start);
        let before = before.rsplit('\n').next().unwrap_or_default();
        let rest = rest.lines().next().unwrap_or_default();
        let cut = before.char_indices().rev().nth(SHOWN_BEFORE - 1).map_or(0, |(at, _)| at);
        let clean = |text: &str| escaped(&text.replace('\t', " "), false);
        let shown: String = rest.chars().take(SHOWN_AFTER).collect();
        let marked = clean(shown.get(..place.len()).unwrap_or(&shown)).width().max(1);
        let before = format!("{}{}", if cut > 0 { "..." } else { "" }, clean(&before[cut..]));
        let after = if shown.len() < rest.len() { "..." } else { "" };
        let number = self.line(place.start).to_string();
        let margin = " ".repeat(number.len());
        let space = " ".repeat(before.width());
        format!("  {number} | {before}{}{after}\n  {margin} | {space}{}", clean(&shown), "^".repeat(marked))
    }
}

/// Where an error is in its statement: where SQLite says, or else at the name that is missing.
fn span(problem: &ApiError, statement: &str) -> Option<Range<usize>> {
    if !matches!(problem.code, Code::SqlError | Code::StatementDenied) {
        return None;
    }
    let offset = problem.offset.and_then(|offset| usize::try_from(offset).ok());
    if let Some(offset) = offset
        && let Some(rest) = statement.get(offset..)
    {
        return Some(offset..offset + tokens(rest).next().map_or(0, |token| token.text.len()));
    }
    if problem.detail == "incomplete input" {
        return Some(statement.len()..statement.len());
    }
    let (_, name) = missing(&problem.detail)?;
    let mut at = 0;
    tokens(statement).find_map(|token| {
        at += token.text.len();
        let found = token.name().is_some_and(|found| found.eq_ignore_ascii_case(name));
        found.then(|| at - token.text.len()..at)
    })
}

#[derive(Debug, Clone, Copy, PartialEq)]
enum Missing {
    Table,
    Column,
}

/// What SQLite says is missing.
fn missing(detail: &str) -> Option<(Missing, &str)> {
    let found = [("no such table: ", Missing::Table), ("no such column: ", Missing::Column)];
    let (kind, name) = found
        .into_iter()
        .find_map(|(beginning, kind)| Some((kind, detail.strip_prefix(beginning)?)))
        .or_else(|| Some((Missing::Column, detail.split_once(" has no column named ")?.1)))?;
    let name = name.split(" - ").next().unwrap_or(name);
    Some((kind, name.rsplit('.').next().unwrap_or(name)))
}

/// The table or column that the user may have meant. It needs the schema; without an answer, there is no suggestion.
fn missing_name(problem: &ApiError, session: &Session, db: &str) -> Option<String> {
    let (kind, name) = missing(&problem.detail)?;
    let tables = Tables::fetch(session, db).ok()?;
    match kind {
        Missing::Table => near(name, tables.names()),
        Missing::Column => near(name, tables.columns()),
    }
}

/// The most similar of some names, if one is similar enough.
pub fn near<'a>(name: &str, names: impl Iterator<Item = &'a str>) -> Option<String> {
    let name = name.to_lowercase();
    let scored = names.map(|other| (strsim::jaro(&name, &other.to_lowercase()), other));
    let best = scored.filter(|(score, _)| *score > SIMILARITY_MIN).max_by(|one, other| one.0.total_cmp(&other.0));
    best.map(|(_, name)| name.to_owned())
}

/// Suggests the name of another database if there is none with the given name.
pub fn suggest_database(error: CliError, session: &Session) -> CliError {
    let missing = error.problem().filter(|problem| problem.code == Code::DatabaseNotFound);
    let Some(wanted) = missing.and_then(|problem| problem.db.clone()) else { return error };
    suggest(error, &wanted, session.database_names().iter().flatten().map(String::as_str))
}

/// Adds to an error the one of `names` that the user may have meant.
pub fn suggest<'a>(error: CliError, name: &str, names: impl Iterator<Item = &'a str>) -> CliError {
    ErrorPlace { suggestion: near(name, names), ..ErrorPlace::default() }.of(error)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[track_caller]
    fn check(text: &str, statement: &str, detail: &str, offset: Option<u32>, expected: &str) {
        let problem = ApiError { offset, ..ApiError::new(Code::SqlError, detail) };
        let begin = text.find(statement).unwrap();
        let span = span(&problem, statement).unwrap();
        assert_eq!(Text::new(text).excerpt(begin + span.start..begin + span.end), expected);
    }

    #[test]
    fn the_place_is_underlined() {
        check(
            "SELECT 1;\nSELECT\t'\u{6f22}', nmae\nFROM t",
            "SELECT\t'\u{6f22}', nmae\nFROM t",
            "no such column: nmae",
            Some(14),
            "  2 | SELECT '\u{6f22}', nmae\n    |              ^^^^",
        );
        check(
            "SELECT * FROM usr",
            "SELECT * FROM usr",
            "no such table: main.usr",
            None,
            "  1 | SELECT * FROM usr\n    |               ^^^",
        );
        check("SELECT (", "SELECT (", "incomplete input", None, "  1 | SELECT (\n    |         ^");
    }

    #[test]
    fn long_lines_are_cut_around_the_place() {
        let text = format!("SELECT {}nmae{}", "1, ".repeat(100), ", 1".repeat(100));
        let span = 307..311;
        let excerpt = Text::new(&text).excerpt(span);
        assert!(excerpt.lines().all(|line| line.len() < 140), "{excerpt}");
        let (line, mark) = excerpt.split_once('\n').unwrap();
        assert_eq!(line.find("nmae"), mark.find("^^^^"), "{excerpt}");
    }

    #[test]
    fn near_names_are_suggested() {
        let near = |name| near(name, ["users", "orders", "id"].into_iter());
        assert_eq!(near("usr").as_deref(), Some("users"));
        assert_eq!(near("ORDER").as_deref(), Some("orders"));
        assert_eq!(near("pictures"), None);
    }
}
