//! Restricts client-supplied SQL to a single expression over one row, and inlines its parameters.

use std::collections::BTreeMap;

use d3b::sql::{SqlToken, TokenKind, quoted_text, tokens};
use d3b::{Code, Rejection};

/// Maximum size of an expression with its parameters inlined, in bytes.
const EXPRESSION_BYTES_MAX: usize = 128 << 10;
/// The only punctuation allowed outside names, numbers and quotes. SQLite may tokenize other characters differently
/// than we do.
const OPERATORS: &str = "()+-*/%<>=!&|~,.";

/// Returns SQL that cannot escape enclosing parentheses and reads no table.
///
/// Electric clients write PostgreSQL syntax, so `$1`, `= ANY($1)` and ILIKE are translated. `is_boolean` returns
/// whether a name is a boolean column, or `None` if it is not a column.
pub(super) fn confine(
    sql: &str,
    arguments: &BTreeMap<String, String>,
    is_boolean: impl Fn(&str) -> Option<bool>,
) -> Result<String, Rejection> {
    let invalid = |cause: &str| Rejection::new(Code::BadRequest, format!("the expression {cause}"));
    let too_long = || {
        let detail = format!("the expression and its parameters exceed {} KiB", EXPRESSION_BYTES_MAX >> 10);
        Rejection::new(Code::TooLarge, detail)
    };
    if arguments.values().map(String::len).sum::<usize>() + sql.len() > EXPRESSION_BYTES_MAX {
        return Err(too_long());
    }
    let argument = |token: &SqlToken<'_>| {
        let value = token.text.strip_prefix('$').and_then(|number| arguments.get(number));
        value.ok_or_else(|| {
            invalid(&format!("has no value for {}", token.text)).with_hint("params[1] supplies the value of $1")
        })
    };
    let all: Vec<SqlToken<'_>> = tokens(sql).collect();
    let words_from = |at: usize| all[at..].iter().enumerate().filter(|(_, token)| token.kind != TokenKind::Space);
    let mut out = String::new();
    let mut depth = 0_u32;
    let mut after_boolean = false;
    let mut at = 0;
    while let Some(token) = all.get(at) {
        at += 1;
        after_boolean = token.name().and_then(|name| is_boolean(&name)).unwrap_or(after_boolean);
        let is_before_list = || words_from(at).next().is_some_and(|(_, next)| next.text == "(");
        match token.kind {
            TokenKind::Space => out.push(' '),
            TokenKind::Semicolon => return Err(invalid("must not contain a semicolon")),
            TokenKind::Quoted if !is_closed(token.text) => return Err(invalid("has an unterminated quote")),
            TokenKind::Word if token.is("SELECT") || token.is("VALUES") || token.is("IN") && !is_before_list() => {
                return Err(invalid("must not contain a subquery")
                    .with_hint("a filter can only use the current row of one table"));
            }
            TokenKind::Other if !token.text.starts_with(|it: char| it.is_ascii_digit() || OPERATORS.contains(it)) => {
                return Err(invalid(&format!("must not contain {:?}", token.text))
                    .with_hint("filters use SQLite syntax; write CAST instead of ::"));
            }
            TokenKind::Word if token.is("ILIKE") => out.push_str("LIKE"),
            TokenKind::Parameter => out.push_str(&format!("({})", literal(argument(token)?, after_boolean))),
            TokenKind::Other if token.text == "=" => match words_from(at).take(4).collect::<Vec<_>>()[..] {
                [(_, any), (_, open), (_, list), (end, close)]
                    if any.is("ANY") && [open.text, close.text] == ["(", ")"] =>
                {
                    let elements =
                        elements(argument(list)?).ok_or_else(|| invalid("needs an array such as {1,2} for ANY"))?;
                    let literals: Vec<String> = elements.iter().map(|it| literal(it, after_boolean)).collect();
                    out.push_str(&format!(" IN ({})", literals.join(", ")));
                    at += end + 1;
                }
                _ => out.push('='),
            },
            TokenKind::Word | TokenKind::Quoted | TokenKind::Other => {
                depth += u32::from(token.text == "(");
                depth = depth.checked_sub((token.text == ")").into()).ok_or_else(|| invalid("has an unmatched )"))?;
                out.push_str(token.text);
            }
        }
        if out.len() > EXPRESSION_BYTES_MAX {
            return Err(too_long());
        }
    }
    if depth > 0 {
        return Err(invalid("has an unmatched ("));
    }
    if out.contains('\0') { Err(invalid("contains a NUL character")) } else { Ok(out.trim().to_owned()) }
}

/// Strips the sort directions from the terms of an ORDER BY clause.
pub(super) fn without_directions(order: &str) -> String {
    let mut is_after_nulls = false;
    let should_keep = |token: &SqlToken<'_>| {
        token.kind == TokenKind::Space
            || !std::mem::replace(&mut is_after_nulls, token.is("NULLS"))
                && !["ASC", "DESC", "NULLS"].iter().any(|it| token.is(it))
    };
    tokens(order).filter(should_keep).map(|token| token.text).collect()
}

fn is_closed(quoted: &str) -> bool {
    match quoted.chars().next() {
        Some('[') => quoted.ends_with(']'),
        // Embedded quotes are doubled.
        Some(quote) => quoted.matches(quote).count() % 2 == 0,
        None => false,
    }
}

/// Converts a parameter, which arrives as a string, to an SQL literal. Numeric strings become numbers; TEXT affinity
/// converts them back.
fn literal(text: &str, is_for_boolean: bool) -> String {
    let is_integer = text.parse::<i64>().is_ok_and(|integer| integer.to_string() == text);
    let is_real =
        text.len() <= 15 && text.contains('.') && text.parse::<f64>().is_ok_and(|real| real.to_string() == text);
    match text {
        "true" | "t" if is_for_boolean => "1".to_owned(),
        "false" | "f" if is_for_boolean => "0".to_owned(),
        _ if is_integer || is_real => text.to_owned(),
        _ => quoted_text(text),
    }
}

/// Parses a PostgreSQL array literal such as `{1,"a b"}`. NULLs are omitted, because they never compare equal.
fn elements(array: &str) -> Option<Vec<String>> {
    let mut chars = array.strip_prefix('{')?.strip_suffix('}')?.chars().chain([',']);
    let mut elements = Vec::new();
    let mut element = String::new();
    let mut is_inside = false;
    let mut was_quoted = false;
    while let Some(char) = chars.next() {
        match char {
            '"' => (is_inside, was_quoted) = (!is_inside, true),
            '\\' => element.push(chars.next()?),
            ',' if !is_inside => {
                let element = std::mem::take(&mut element);
                let is_value = std::mem::take(&mut was_quoted) || !matches!(element.as_str(), "" | "NULL");
                elements.extend(is_value.then_some(element));
            }
            ' ' if !is_inside && element.is_empty() => {}
            _ => element.push(char),
        }
    }
    (!is_inside).then_some(elements)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn confined(sql: &str, arguments: &[&str]) -> Result<String, String> {
        let arguments =
            arguments.iter().zip(1..).map(|(value, number): (_, u32)| (number.to_string(), (*value).to_owned()));
        let is_boolean = |name: &str| matches!(name, "done" | "a").then_some(name == "done");
        confine(sql, &arguments.collect(), is_boolean).map_err(|rejection| rejection.detail)
    }

    #[test]
    fn inlines_arguments() {
        assert_eq!(confined("a = $1 OR a -$2 -- why", &["it's", "-5"]).unwrap(), "a = ('it''s') OR a -(-5)");
        assert_eq!(confined("a IN ($1, $2, $3)", &["007", "1.5", "1.50"]).unwrap(), "a IN (('007'), (1.5), ('1.50'))");
        assert_eq!(
            confined(r#""done" = $1 AND a ILIKE $1"#, &["true"]).unwrap(),
            r#""done" = (1) AND a LIKE ('true')"#
        );
        assert_eq!(confined("a = ANY($1)", &[r#"{1,"b,\"c",NULL,""}"#]).unwrap(), r#"a  IN (1, 'b,"c', '')"#);
        assert_eq!(confined("a = ANY($1)", &["{}"]).unwrap(), "a  IN ()");
    }

    #[test]
    fn rejects_anything_but_one_expression() {
        for (sql, cause) in [
            ("a = 1)", "unmatched )"),
            ("(a = 1", "unmatched ("),
            ("a = 'x''", "unterminated quote"),
            ("a = 1;", "semicolon"),
            ("a = #b", "must not contain"),
            ("a::int = 1", "must not contain"),
            ("a = (SELECT 1)", "subquery"),
            ("a IN t", "subquery"),
            ("a = $2", "no value for $2"),
            ("a = ?", "no value for ?"),
            ("a = ANY($1)", "needs an array"),
        ] {
            assert!(confined(sql, &["1"]).unwrap_err().contains(cause), "{sql}");
        }
        assert!(confined("a IN ($1, $1, $1)", &[&"x".repeat(50_000)]).unwrap_err().contains("128 KiB"));
    }
}
