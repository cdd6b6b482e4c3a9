//! [`ALTER TABLE`](https://sqlite.org/lang_altertable.html), including the form that libsql adds.

use super::lexer::{SqlToken, significant_tokens};
use super::split::{DEFINITION_TOKENS_MAX, list_item, rest_of_statement, span};

/// An `ALTER TABLE` statement.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Alteration {
    /// The unquoted name, without its schema.
    pub table: String,
    /// libsql's `ALTER COLUMN column TO definition`, which SQLite does not have.
    pub change: Option<ColumnChange>,
}

/// A new definition for a column.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ColumnChange {
    /// The unquoted name.
    pub column: String,
    /// Starts with the column name.
    definition: String,
}

impl Alteration {
    /// Parses the tokens of `sql` that follow `ALTER`. Returns `None` if they name no table.
    pub(super) fn parse<'a>(sql: &str, tokens: impl Iterator<Item = SqlToken<'a>>) -> Option<Alteration> {
        let mut tokens = tokens.peekable();
        tokens.next_if(|token| token.is("TABLE"))?;
        let first = tokens.next()?;
        let schema = tokens.next_if(|token| token.text == ".").map(|_| first);
        let table = if schema.is_some() { tokens.next()? } else { first };
        let is_main = schema.is_none_or(|schema| schema.names("main"));
        let change = tokens.next_if(|verb| verb.is("ALTER") && is_main).and_then(|_| ColumnChange::parse(sql, tokens));
        Some(Alteration { table: table.name()?, change })
    }
}

impl ColumnChange {
    fn parse<'a>(sql: &str, tokens: impl Iterator<Item = SqlToken<'a>>) -> Option<ColumnChange> {
        match &rest_of_statement(tokens, DEFINITION_TOKENS_MAX)?[..] {
            [keyword, column, to, rest @ ..] if keyword.is("COLUMN") && to.is("TO") && list_item(rest) == rest => {
                Some(ColumnChange { column: column.name()?, definition: sql[span(sql, rest)?].to_owned() })
            }
            _ => None,
        }
    }

    /// Substitutes the new definition into a CREATE TABLE statement. Returns `None` if the column does not exist.
    pub fn apply_to(&self, table: &str) -> Option<String> {
        let words: Vec<_> = significant_tokens(table).collect();
        let mut rest = &words[words.iter().position(|token| token.text == "(")? + 1..];
        while !rest.first()?.names(&self.column) {
            rest = rest[list_item(rest).len()..].split_first().filter(|(comma, _)| comma.text == ",")?.1;
        }
        let old = span(table, list_item(rest))?;
        Some([&table[..old.start], &self.definition, &table[old.end..]].concat())
    }
}
