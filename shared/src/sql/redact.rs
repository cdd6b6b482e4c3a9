//! Removes the values from SQL text.

use super::lexer::{SqlToken, TokenKind, scan, tokens};

/// What replaces a value.
const VALUE: SqlToken<'static> = SqlToken { kind: TokenKind::Parameter, text: "?" };

/// What replaces a list of values.
const LIST: &str = "(...)";

/// Returns the tokens of a statement, with [`VALUE`] for each string, number and blob. Each comes with the text after it.
///
/// SQLite treats a double-quoted name as a string if no such column exists. Such names are therefore kept only where a
/// string cannot appear: next to a dot, and after FROM, JOIN, INTO, UPDATE or TABLE.
fn redacted(sql: &str) -> impl Iterator<Item = (SqlToken<'_>, &str)> {
    let mut rest = sql;
    let mut tokens = tokens(sql).peekable();
    let mut expects_name = false;
    let mut follows_distinct = false;
    std::iter::from_fn(move || {
        let token = tokens.next()?;
        rest = &rest[token.text.len()..];
        let is_value = match token.kind {
            TokenKind::Space => return Some((SqlToken { text: " ", ..token }, rest)),
            TokenKind::Quoted if token.text.starts_with('"') => {
                !expects_name && tokens.peek().is_none_or(|next| next.text != ".")
            }
            TokenKind::Quoted => token.text.starts_with('\''),
            TokenKind::Number => true,
            TokenKind::Word | TokenKind::Parameter | TokenKind::Semicolon | TokenKind::Other => false,
        };
        // A value follows IS DISTINCT FROM.
        expects_name = token.text == "."
            || token.is_any(&["JOIN", "INTO", "UPDATE", "TABLE"])
            || token.is("FROM") && !follows_distinct;
        follows_distinct = token.is("DISTINCT");
        Some((if is_value { VALUE } else { token }, rest))
    })
}

/// Redacts a statement for logs and bug reports: comments are removed, and each string, number and blob becomes `?`.
/// The result has at most `length_max` bytes, and ends with `...` if truncated.
pub fn without_values(sql: &str, length_max: usize) -> String {
    let mut text = String::new();
    for (token, _) in redacted(sql) {
        text.push_str(crate::truncate_bytes(token.text, length_max + char::MAX_LEN_UTF8));
        if text.len() > length_max {
            return truncated(&text, length_max);
        }
    }
    text
}

/// Like [`without_values`], but the result is the same for statements that differ only in their values, parameters, runs of
/// whitespace, or the length of a list of values or rows. Such a list becomes `(...)`.
pub fn normalized(sql: &str, length_max: usize) -> String {
    let mut text = String::new();
    let mut tokens = redacted(sql);
    while let Some((token, rest)) = tokens.next() {
        match token.kind {
            TokenKind::Space if text.is_empty() || text.ends_with(' ') => {}
            TokenKind::Parameter => text.push_str(VALUE.text),
            _ if token.text == "("
                && let Some(rest) = skip_rows(rest) =>
            {
                text.push_str(LIST);
                tokens = redacted(rest);
            }
            _ => text.push_str(crate::truncate_bytes(token.text, length_max + char::MAX_LEN_UTF8)),
        }
        if text.len() > length_max {
            return truncated(&text, length_max);
        }
    }
    text.truncate(text.trim_end_matches([' ', ';']).len());
    text
}

/// The last part of a list of rows that [`skip_rows`] has seen.
#[derive(Clone, Copy)]
enum Seen {
    Opening,
    Value,
    Closing,
    Comma,
}

/// If only values precede the next closing parenthesis, returns the text after it, and after any further such rows.
///
/// They can be most of a long statement. Going through [`redacted`] would take twice as long.
fn skip_rows(sql: &str) -> Option<&str> {
    let mut seen = Seen::Opening;
    let mut end = None;
    let mut at = 0;
    while at < sql.len() {
        let rest = &sql.as_bytes()[at..];
        let (kind, length) = scan(rest, 0);
        at += length;
        seen = match (seen, kind, &rest[..length]) {
            (_, TokenKind::Space, _) => seen,
            (Seen::Closing, _, b",") => Seen::Comma,
            (Seen::Comma, _, b"(") => Seen::Opening,
            (Seen::Closing | Seen::Comma, ..) => break,
            (Seen::Value, _, b")") => {
                end = Some(at);
                Seen::Closing
            }
            (_, _, b"," | b"-" | b"+") => seen,
            (_, TokenKind::Number | TokenKind::Parameter, _) | (_, _, [b'\'' | b'"', ..]) => Seen::Value,
            // The prefix of a blob.
            (_, _, b"x" | b"X") if rest.get(1) == Some(&b'\'') => seen,
            (_, _, word) if ["NULL", "TRUE", "FALSE"].iter().any(|it| word.eq_ignore_ascii_case(it.as_bytes())) => {
                Seen::Value
            }
            _ => break,
        };
    }
    end.map(|end| &sql[end..])
}

fn truncated(text: &str, length_max: usize) -> String {
    format!("{}...", crate::truncate_bytes(text, length_max.saturating_sub("...".len())))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn normalizes_values_whitespace_and_lists() {
        let check = |sql: &str, expected: &str| assert_eq!(normalized(sql, 60), expected, "{sql}");
        check(
            " SELECT a /* 4711 */\n FROM t WHERE b = :b AND c = 'c' ; -- 4711",
            "SELECT a FROM t WHERE b = ? AND c = ?",
        );
        check(
            "SELECT random(), f(x), f(x, 1) WHERE a IN (1, -2, ?3)",
            "SELECT random(), f(x), f(x, ?) WHERE a IN (...)",
        );
        check("SELECT a IS DISTINCT FROM \"Ada\" FROM \"t\"", "SELECT a IS DISTINCT FROM ? FROM \"t\"");
        check("VALUES (1), (\"t\".a), (2),(3), ()", "VALUES (...), (\"t\".a), (...), ()");
        for rows in [1, 100] {
            let rows = vec!["(1, NULL, x'00', 'a)')"; rows].join(" ,\n");
            check(&format!("INSERT INTO t(a) VALUES {rows} RETURNING a"), "INSERT INTO t(a) VALUES (...) RETURNING a");
        }
        check(&"\u{e4}".repeat(40), &format!("{}...", "\u{e4}".repeat(28)));
    }

    #[test]
    fn redacts_literals() {
        let check = |sql, expected: &str| assert_eq!(without_values(sql, 60), expected, "{sql}");
        check("SELECT a1, 'it''s', 17, -1.5e3, x'00' /* 4711 */ FROM t -- 4711", "SELECT a1, ?, ?, -?, x?   FROM t  ");
        check(
            "SELECT \"u\".\"id\" FROM \"u\" WHERE n = \"Ada\" AND `b c` = ?1",
            "SELECT \"u\".\"id\" FROM \"u\" WHERE n = ? AND `b c` = ?1",
        );
        check(&"\u{e4}".repeat(40), &format!("{}...", "\u{e4}".repeat(28)));
    }
}
