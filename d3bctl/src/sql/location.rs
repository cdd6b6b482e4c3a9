//! Error locations in SQL, and "did you mean" suggestions.

use std::ops::Range;

use d3b::sql::tokens;
use d3b::{ApiError, Code, Reason};
use unicode_width::UnicodeWidthStr as _;

use crate::config::credentials;
use crate::error::{CliError, ErrorLocation};
use crate::output::escaped;
use crate::session::Session;
use crate::sql::tables::Tables;

/// Characters of context shown before and after the start of an error.
const SHOWN_BEFORE: usize = 60;
const SHOWN_AFTER: usize = 60;
/// Minimum similarity for a suggestion, from 0 to 1. clap uses the same threshold.
const SIMILARITY_MIN: f64 = 0.7;

/// The source text that contains a statement.
#[derive(Debug, Clone, Copy)]
pub struct Text<'a> {
    pub text: &'a str,
    /// The text's starting line number in its file.
    pub first_line: usize,
}

impl<'a> Text<'a> {
    pub fn new(text: &'a str) -> Text<'a> {
        Text { text, first_line: 1 }
    }

    /// Returns the line number at a byte offset.
    pub fn line(&self, at: usize) -> usize {
        self.first_line + self.text[..at].matches('\n').count()
    }

    /// Returns the byte offset of a subslice.
    pub fn position(&self, part: &str) -> usize {
        part.as_ptr().addr().saturating_sub(self.text.as_ptr().addr()).min(self.text.len())
    }

    /// Adds a location to an error from `statement`, which must be a subslice of the text. `name` labels the location.
    pub fn locate(&self, error: CliError, statement: &str, name: String) -> CliError {
        let begin = self.position(statement);
        let span = error.api_error().and_then(|api_error| span(api_error, statement));
        let excerpt = span.map(|span| self.excerpt(begin + span.start..begin + span.end));
        ErrorLocation { name, excerpt, suggestion: None }.of(error)
    }

    /// Returns the line containing `range`, with carets under it.
    fn excerpt(&self, range: Range<usize>) -> String {
        let (before, rest) = self.text.split_at(range.start);
        let before = before.rsplit('\n').next().unwrap_or_default();
        let rest = rest.lines().next().unwrap_or_default();
        let cut = before.char_indices().rev().nth(SHOWN_BEFORE - 1).map_or(0, |(at, _)| at);
        let clean = |text: &str| escaped(&text.replace('\t', " "), false);
        let shown: String = rest.chars().take(SHOWN_AFTER).collect();
        let marked = clean(shown.get(..range.len()).unwrap_or(&shown)).width().max(1);
        let before = format!("{}{}", if cut > 0 { "..." } else { "" }, clean(&before[cut..]));
        let after = if shown.len() < rest.len() { "..." } else { "" };
        let number = self.line(range.start).to_string();
        let margin = " ".repeat(number.len());
        let space = " ".repeat(before.width());
        format!("  {number} | {before}{}{after}\n  {margin} | {space}{}", clean(&shown), "^".repeat(marked))
    }
}

/// Returns an error's span in its statement: SQLite's offset if there is one, and otherwise the missing name.
fn span(api_error: &ApiError, statement: &str) -> Option<Range<usize>> {
    if !matches!(api_error.code, Code::SqlError | Code::StatementDenied) {
        return None;
    }
    let offset = api_error.offset.and_then(|offset| usize::try_from(offset).ok());
    if let Some(offset) = offset
        && let Some(rest) = statement.get(offset..)
    {
        return Some(offset..offset + tokens(rest).next().map_or(0, |token| token.text.len()));
    }
    if api_error.reason == Some(Reason::IncompleteInput) {
        return Some(statement.len()..statement.len());
    }
    let name = missing(api_error)?;
    let mut at = 0;
    tokens(statement).find_map(|token| {
        at += token.text.len();
        let found = token.name().is_some_and(|found| found.eq_ignore_ascii_case(name));
        found.then(|| at - token.text.len()..at)
    })
}

/// Returns the unqualified name of the table or column that an error reports as missing.
fn missing(api_error: &ApiError) -> Option<&str> {
    let is_missing = matches!(api_error.reason, Some(Reason::NoSuchTable | Reason::NoSuchColumn));
    api_error.name.as_deref().filter(|_| is_missing)?.rsplit('.').next()
}

/// Suggests a similar name for a missing one, and rewrites authentication errors in terms of logins.
pub fn explain(mut error: CliError, session: &Session) -> CliError {
    let Some(api_error) = error.api_error_mut() else { return error };
    if api_error.code == Code::Unauthorized {
        credentials::explain(api_error, session.settings.credentials.as_ref(), &session.settings.endpoints);
    }
    ErrorLocation { suggestion: similar_name(api_error, session), ..ErrorLocation::default() }.of(error)
}

/// Finds a name like the missing database, table or column. Returns `None` if the names cannot be fetched.
fn similar_name(api_error: &ApiError, session: &Session) -> Option<String> {
    let db = api_error.db.as_deref()?;
    if api_error.code == Code::DatabaseNotFound {
        return near(db, session.database_names().ok()?.iter().map(String::as_str));
    }
    let name = missing(api_error)?;
    let tables = Tables::fetch(session, db).ok()?;
    let is_table = api_error.reason == Some(Reason::NoSuchTable);
    let similar = if is_table { near(name, tables.names()) } else { near(name, tables.columns()) };
    // SQL ignores case, so the same identifier would fail again.
    similar.filter(|similar| !similar.eq_ignore_ascii_case(name))
}

/// Returns the closest match among `names`, if it is similar enough and not `name` itself.
pub fn near<'a>(name: &str, names: impl Iterator<Item = &'a str>) -> Option<String> {
    let lowercase = name.to_lowercase();
    let scored = names.map(|other| (strsim::jaro(&lowercase, &other.to_lowercase()), other));
    let best = scored.filter(|(score, _)| *score > SIMILARITY_MIN).max_by(|one, other| one.0.total_cmp(&other.0));
    best.map(|(_, best)| best.to_owned()).filter(|best| best != name)
}

/// Adds the closest match among `names` to an error.
pub fn suggest<'a>(error: CliError, name: &str, names: impl Iterator<Item = &'a str>) -> CliError {
    ErrorLocation { suggestion: near(name, names), ..ErrorLocation::default() }.of(error)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[track_caller]
    fn check(text: &str, statement: &str, detail: &str, offset: Option<u32>, expected: &str) {
        let (reason, name) = d3b::sql::message::translate(detail).unwrap();
        let api_error = ApiError {
            offset,
            name: name.map(str::to_owned),
            ..ApiError::new(Code::SqlError, detail).with_reason(reason)
        };
        let begin = text.find(statement).unwrap();
        let span = span(&api_error, statement).unwrap();
        assert_eq!(Text::new(text).excerpt(begin + span.start..begin + span.end), expected);
    }

    #[test]
    fn underlines_error() {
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
    fn truncates_long_lines_around_error() {
        let text = format!("SELECT {}nmae{}", "1, ".repeat(100), ", 1".repeat(100));
        let span = 307..311;
        let excerpt = Text::new(&text).excerpt(span);
        assert!(excerpt.lines().all(|line| line.len() < 140), "{excerpt}");
        let (line, carets) = excerpt.split_once('\n').unwrap();
        assert_eq!(line.find("nmae"), carets.find("^^^^"), "{excerpt}");
    }

    #[test]
    fn suggests_similar_names() {
        let near = |name| near(name, ["users", "orders", "id"].into_iter());
        assert_eq!(near("usr").as_deref(), Some("users"));
        assert_eq!(near("ORDER").as_deref(), Some("orders"));
        assert_eq!(near("pictures"), None);
    }
}
