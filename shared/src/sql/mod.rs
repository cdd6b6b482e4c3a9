//! Everything that d3b knows about SQL text: its tokens, where statements end, and what kind each one is.

mod alter;
mod index;
mod info;
pub mod keywords;
pub(crate) mod lexer;
pub mod message;
pub mod pragma;
mod redact;
pub(crate) mod split;

use std::collections::HashMap;

pub use alter::{Alteration, ColumnChange};
pub use index::{resumed_index, split_index, suspended_index};
pub use info::{Sql, StatementInfo, TemporaryCommand, TransactionControl, TransactionMode, Vacuum};
pub use lexer::{SqlToken, TokenKind, significant_tokens, tokens};
pub use redact::{normalized, without_values};
pub use split::{
    DEFINITION_TOKENS_MAX, find_unnested, first_complete, is_blank, list_item, rest_of_statement, span, statements,
};

/// SQLite's highest parameter number.
pub const PARAMETERS_MAX: usize = 250_000;

/// In an interactive transaction, this returns one row per statement that recreates the temporary objects.
pub const SAVE_TEMPORARY: &str = "SELECT d3b_save_temporary()";

/// In an interactive transaction, this runs its arguments, which are the result of [`SAVE_TEMPORARY`].
pub const RESTORE_TEMPORARY: &str = "SELECT d3b_restore_temporary()";

/// Returns true if the SQL calls `last_insert_rowid()`, `changes()` or `total_changes()`.
pub fn asks_for_counters(sql: &str) -> bool {
    let functions = ["last_insert_rowid", "changes", "total_changes"];
    let mut follows_name = false;
    significant_tokens(sql)
        .any(|token| std::mem::replace(&mut follows_name, token.is_any(&functions)) && token.text == "(")
}

/// Returns the lowercased, unquoted tokens, without whitespace or comments.
pub fn plain_words(sql: &str) -> impl Iterator<Item = String> {
    significant_tokens(sql).map(|token| token.name().as_deref().unwrap_or(token.text).to_ascii_lowercase())
}

/// Quotes an identifier so that it is valid anywhere in a statement.
pub fn quoted_name(name: &str) -> String {
    format!("\"{}\"", name.replace('"', "\"\""))
}

/// Quotes a string as an SQL literal.
pub fn quoted_text(text: &str) -> String {
    format!("'{}'", text.replace('\'', "''"))
}

/// Formats bytes as an SQL blob literal.
pub fn quoted_blob(bytes: &[u8]) -> String {
    format!("x'{}'", data_encoding::HEXLOWER.encode(bytes))
}

/// Returns a statement's parameter names in order, starting with parameter 1. Anonymous parameters and unused numbers
/// are `None`.
pub fn parameters(sql: &str) -> Vec<Option<&str>> {
    let mut names: Vec<Option<&str>> = Vec::new();
    let mut numbers = ParameterNumbers::default();
    for token in tokens(sql).filter(|token| token.kind == TokenKind::Parameter) {
        let Some(number) = numbers.assign(token.text) else { continue };
        names.resize(names.len().max(number), None);
        // As in SQLite, a parameter keeps its first name.
        names[number - 1] = names[number - 1].or((token.text != "?").then_some(token.text));
    }
    names
}

/// Numbers a statement's parameters [as SQLite does](https://sqlite.org/lang_expr.html#parameters).
#[derive(Debug, Default)]
pub struct ParameterNumbers<'a> {
    highest: usize,
    named: HashMap<&'a str, usize>,
}

impl<'a> ParameterNumbers<'a> {
    /// Returns the number of the next parameter in the text, counted from 1, or `None` if SQLite rejects its number.
    pub fn assign(&mut self, parameter: &'a str) -> Option<usize> {
        let number = match parameter.strip_prefix('?') {
            Some("") => self.highest + 1,
            Some(digits) => digits.parse().ok().filter(|number| (1..=PARAMETERS_MAX).contains(number))?,
            None => *self.named.entry(parameter).or_insert(self.highest + 1),
        };
        self.highest = self.highest.max(number);
        Some(number)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn numbers_parameters_like_sqlite() {
        assert_eq!(parameters("SELECT ?, :a, @b, $c, :a, ':x', x /* ? */"), [None, Some(":a"), Some("@b"), Some("$c")]);
        assert_eq!(parameters("SELECT ?3, ?, :a, ?1"), [Some("?1"), None, Some("?3"), None, Some(":a")]);
        assert_eq!(parameters("SELECT $a::b(c), a$b, ?99999999999, : "), [Some("$a::b(c)")]);
    }
}
