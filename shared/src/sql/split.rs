//! Finds where statements and their parts end.

use super::lexer::{SqlToken, TokenKind, tokens};

/// Maximum number of tokens in a schema change that d3b runs itself.
pub const DEFINITION_TOKENS_MAX: usize = 100_000;

/// Splits SQL into statements, without the separating semicolons. Semicolons inside a trigger do not end the statement.
/// Empty statements are skipped.
pub fn statements(sql: &str) -> impl Iterator<Item = &str> {
    let mut rest = sql;
    std::iter::from_fn(move || {
        while !rest.is_empty() {
            let (length, has_content) = statement(rest);
            let found = &rest[..length];
            rest = rest[length..].strip_prefix(';').unwrap_or_default();
            if has_content {
                return Some(found.trim_ascii());
            }
        }
        None
    })
}

/// Collects significant tokens up to the end of their statement. Returns `None` if there are more than `count_max`, or if
/// another statement follows.
pub fn rest_of_statement<'a>(
    mut tokens: impl Iterator<Item = SqlToken<'a>>,
    count_max: usize,
) -> Option<Vec<SqlToken<'a>>> {
    let is_end = |token: &SqlToken<'_>| token.kind == TokenKind::Semicolon;
    let rest = tokens.by_ref().take_while(|token| !is_end(token)).take(count_max).collect();
    tokens.all(|token| is_end(&token)).then_some(rest)
}

/// The tokens up to the comma or parenthesis that ends a list item.
pub fn list_item<'t, 'a>(words: &'t [SqlToken<'a>]) -> &'t [SqlToken<'a>] {
    &words[..find_unnested(words, |token| matches!(token.text, "," | ")")).unwrap_or(words.len())]
}

/// The index of the first wanted token that is not within parentheses.
pub fn find_unnested(words: &[SqlToken<'_>], is_wanted: impl Fn(&SqlToken<'_>) -> bool) -> Option<usize> {
    let mut depth = 0;
    words.iter().position(|token| {
        let is_found = depth == 0 && is_wanted(token);
        depth += i32::from(token.text == "(") - i32::from(token.text == ")");
        is_found
    })
}

/// The byte range that `words` occupy in `sql`, from which they must come. Returns `None` if there are none.
pub fn span(sql: &str, words: &[SqlToken<'_>]) -> Option<std::ops::Range<usize>> {
    let start = |token: &SqlToken<'_>| token.text.as_ptr().addr() - sql.as_ptr().addr();
    Some(start(words.first()?)..start(words.last()?) + words.last()?.text.len())
}

/// Returns true if the SQL contains only whitespace and complete comments.
pub fn is_blank(sql: &str) -> bool {
    let is_open = |text: &str| text.starts_with("/*") && (text.len() < "/**/".len() || !text.ends_with("*/"));
    tokens(sql).all(|token| token.kind == TokenKind::Space && !is_open(token.text))
}

/// Returns the length of the first statement including its semicolon, or `None` if it is unterminated.
pub fn first_complete(sql: &str) -> Option<usize> {
    let (length, _) = statement(sql);
    sql[length..].starts_with(';').then_some(length + 1)
}

/// Returns the length of the first statement, and whether it is non-empty.
fn statement(sql: &str) -> (usize, bool) {
    let mut splitter = Splitter::Start;
    let length = tokens(sql).take_while(|token| !splitter.ends_at(token)).map(|token| token.text.len()).sum();
    (length, splitter != Splitter::Start)
}

/// Follows the tokens of one statement, to find its end.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Splitter {
    /// There has been nothing but whitespace and comments.
    Start,
    Explain,
    Create,
    /// In a trigger, whose body ends with `; END`.
    Trigger,
    TriggerSemicolon,
    TriggerEnd,
    Other,
}

impl Splitter {
    /// Consumes a token. Returns true if it is the semicolon that ends the statement.
    pub fn ends_at(&mut self, token: &SqlToken<'_>) -> bool {
        use Splitter as S;
        *self = match (*self, token.kind) {
            (same, TokenKind::Space) => same,
            (_, TokenKind::Semicolon) if self.is_complete() => return true,
            (_, TokenKind::Semicolon) => S::TriggerSemicolon,
            (S::Start, _) if token.is("EXPLAIN") => S::Explain,
            (S::Explain, _) if token.is_any(&["QUERY", "PLAN"]) => S::Explain,
            (S::Start | S::Explain, _) if token.is("CREATE") => S::Create,
            (S::Create, _) if token.is_any(&["TEMP", "TEMPORARY"]) => S::Create,
            (S::Create, _) if token.is("TRIGGER") => S::Trigger,
            (S::TriggerSemicolon, _) if token.is("END") => S::TriggerEnd,
            (S::Trigger | S::TriggerSemicolon | S::TriggerEnd, _) => S::Trigger,
            (S::Start | S::Explain | S::Create | S::Other, _) => S::Other,
        };
        false
    }

    /// Whether a semicolon would end the statement.
    pub fn is_complete(self) -> bool {
        !matches!(self, Splitter::Trigger | Splitter::TriggerSemicolon)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[track_caller]
    fn check_statements(sql: &str, expected: &[&str]) {
        assert_eq!(statements(sql).collect::<Vec<_>>(), expected, "{sql}");
    }

    #[test]
    fn splits_statements_at_semicolons() {
        check_statements("", &[]);
        check_statements(" ;; -- nothing\n;", &[]);
        check_statements("SELECT 1", &["SELECT 1"]);
        check_statements("SELECT 1; SELECT 2;\n", &["SELECT 1", "SELECT 2"]);
        check_statements(
            "SELECT ';', \";\", [;], `;` /* ; */ -- ;\n, 'it''s;'; x",
            &["SELECT ';', \";\", [;], `;` /* ; */ -- ;\n, 'it''s;'", "x"],
        );
        check_statements("SELECT 'open; x", &["SELECT 'open; x"]);
        check_statements("BEGIN; INSERT INTO t VALUES(1); END; x", &["BEGIN", "INSERT INTO t VALUES(1)", "END", "x"]);
    }

    #[test]
    fn does_not_split_triggers() {
        let trigger = "CREATE TEMP TRIGGER a AFTER INSERT ON t BEGIN\n\
                       UPDATE t SET x = CASE x WHEN 1 THEN 2 END; DELETE FROM u;\nEND";
        check_statements(&format!("{trigger}; SELECT 1"), &[trigger, "SELECT 1"]);
        check_statements(
            &format!("explain query plan {trigger} ; x"),
            &[&format!("explain query plan {trigger}"), "x"],
        );
        check_statements("CREATE TABLE trigger_t(x); END", &["CREATE TABLE trigger_t(x)", "END"]);
    }

    #[test]
    fn statement_is_complete_after_semicolon() {
        for (sql, expected) in [
            ("SELECT 1; SELECT 2", Some(9)),
            (";", Some(1)),
            ("", None),
            ("SELECT 1", None),
            ("SELECT ';", None),
            ("SELECT 1 /* ;", None),
            ("SELECT 1 -- ;", None),
            ("CREATE TRIGGER a AFTER INSERT ON t BEGIN DELETE FROM u;", None),
            ("CREATE TRIGGER a AFTER INSERT ON t BEGIN DELETE FROM u; END;", Some(60)),
        ] {
            assert_eq!(first_complete(sql), expected, "{sql}");
        }
    }

    #[test]
    fn only_complete_comments_are_blank() {
        for blank in ["", " \n", "-- a", "/* a */ /**/"] {
            assert!(is_blank(blank), "{blank}");
        }
        for text in ["a", ";", "/* a", "/*/", "/* a */ b"] {
            assert!(!is_blank(text), "{text}");
        }
    }
}
