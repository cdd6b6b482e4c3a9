//! Index definitions. A download [suspends](suspended_index) those whose entries depend on the build of SQLite.

use super::{SqlToken, TokenKind, find_unnested, significant_tokens, span};

/// The condition of a suspended index.
const SUSPENDED: &str = "0 /* d3b: the entries depend on the build of SQLite; create the index again without this 0 */";

/// Splits a `CREATE INDEX` into the part before `WHERE` and the condition after it. Neither ends with a comment.
pub fn split_index(sql: &str) -> (&str, Option<&str>) {
    let words: Vec<_> = significant_tokens(sql).take_while(|token| token.kind != TokenKind::Semicolon).collect();
    let end = |words: &[SqlToken<'_>]| span(sql, words).map_or(0, |span| span.end);
    // An expression may have a subquery that SQLite discards, such as `(SELECT 1 WHERE 1) NOT IN ()`.
    match find_unnested(&words, |token| token.is("WHERE")) {
        Some(at) => (&sql[..end(&words[..at])], Some(&sql[span(sql, &words[at + 1..]).unwrap_or_default()])),
        None => (&sql[..end(&words)], None),
    }
}

/// Returns a `CREATE INDEX` with a condition that no row meets.
pub fn suspended_index(sql: &str) -> String {
    let (head, condition) = split_index(sql);
    format!("{head} WHERE {SUSPENDED} AND ({})", condition.unwrap_or("1"))
}

/// Reverses [`suspended_index`]. Returns `None` for any other definition.
pub fn resumed_index(sql: &str) -> Option<String> {
    let (head, Some(condition)) = split_index(sql) else { return None };
    Some(match condition.strip_prefix(SUSPENDED)?.strip_prefix(" AND (")?.strip_suffix(')')? {
        "1" => head.to_owned(),
        condition => format!("{head} WHERE {condition}"),
    })
}
