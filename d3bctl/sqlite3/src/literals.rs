//! SQL that is not valid UTF-8. The cluster takes such bytes only as values, so the string literals that have them become
//! parameters. Perl's `quote` produces them.

use std::collections::HashMap;
use std::ffi::CString;

use d3b::Value;
use d3b::functions::CallValue;
use d3b::sql::{self, ParameterNumbers, Sql, TokenKind};

use crate::error::{Error, Result};

/// The text of a statement.
pub(crate) struct Source {
    /// As the program has passed it.
    pub original: CString,
    /// As it is sent to the cluster.
    pub sql: Sql,
    /// The values of the parameters that only `sql` has. They follow the others.
    pub literals: Vec<CallValue>,
}

impl Source {
    /// Fails if something other than a literal or a comment is not valid UTF-8.
    pub fn new(text: &[u8]) -> Result<Source> {
        let (sql, literals) = match str::from_utf8(text) {
            Ok(text) => (text.into(), Vec::new()),
            Err(_) => lift(text)?,
        };
        let literals = literals.into_iter().map(CallValue).collect();
        Ok(Source { original: CString::new(text).unwrap_or_default(), sql, literals })
    }

    /// Whether the cluster gets another text than the local SQLite.
    pub fn is_lifted(&self) -> bool {
        self.sql.as_bytes() != self.original.as_bytes()
    }
}

/// Returns valid text that has the same tokens at the same offsets.
pub(crate) fn masked(text: &[u8]) -> String {
    text.utf8_chunks().map(|chunk| chunk.valid().to_owned() + &"_".repeat(chunk.invalid().len())).collect()
}

/// Returns a statement in UTF-8, and the values of the parameters that it has gained after its own.
fn lift(text: &[u8]) -> Result<(Sql, Vec<Value>)> {
    // SQLite treats all bytes above 127 alike, so Latin-1 has the same tokens.
    let latin1: String = text.iter().copied().map(char::from).collect();
    let bytes = |text: &str| text.chars().map(|it| it as u8).collect::<Vec<_>>();
    let mut numbers = ParameterNumbers::default();
    let parameters = sql::tokens(&latin1).filter(|token| token.kind == TokenKind::Parameter);
    let count = parameters.filter_map(|token| numbers.assign(token.text)).max().unwrap_or(0);
    let mut numbers = ParameterNumbers::default();
    let mut lifted = String::new();
    let mut literals = Vec::new();
    let mut lifted_numbers = HashMap::new();
    for token in sql::tokens(&latin1) {
        lifted += &match (token.kind, String::from_utf8(bytes(token.text))) {
            (TokenKind::Parameter, Ok(_)) => format!("?{} ", numbers.assign(token.text).ok_or_else(invalid_sql)?),
            (_, Ok(valid)) => valid,
            // As in an upload.
            (TokenKind::Space, _) => token.text.to_owned(),
            (TokenKind::Quoted, _) if token.text.starts_with('\'') => {
                // `GROUP BY` and `ORDER BY` must still recognize an expression that repeats one.
                let next = count + literals.len() + 1;
                let number = *lifted_numbers.entry(token.text).or_insert(next);
                if number == next {
                    literals.push(Value::RawText(bytes(&token.name().ok_or_else(invalid_sql)?)));
                }
                format!("?{number} ")
            }
            _ => return Err(invalid_sql()),
        };
    }
    let lifted = Sql::from(lifted);
    // Definitions and PRAGMAs cannot have parameters.
    if literals.is_empty() || lifted.info().is_data() { Ok((lifted, literals)) } else { Err(invalid_sql()) }
}

fn invalid_sql() -> Error {
    let error = Error::unsupported("invalid UTF-8 in this part of a statement");
    error.with_hint("use UTF-8 in names and definitions, and bind other text as a parameter")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parameters_keep_their_numbers() {
        let (sql, literals) = lift(b"SELECT :a, '\xe9''s', ?, '\xc3\xa9', :a, '\xe9''s' /* \xff */").unwrap();
        assert_eq!(sql.as_str(), "SELECT ?1 , ?3 , ?2 , '\u{e9}', ?1 , ?3  /* \u{ff} */");
        assert_eq!(literals, [Value::RawText(b"\xe9's".to_vec())]);
        for text in [&b"SELECT 1 AS \xe9"[..], b"SELECT \"\xe9\"", b"CREATE TABLE t(a DEFAULT '\xe9')"] {
            assert!(lift(text).is_err());
        }
    }
}
