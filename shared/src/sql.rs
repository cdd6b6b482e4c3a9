//! Takes SQL texts apart by the rules of SQLite's tokenizer. Nothing here knows whether a text is valid SQL.

use std::collections::HashMap;

/// The highest number of a parameter, as in SQLite.
const PARAMETERS_MAX: usize = 32_766;

/// The kind of a [`SqlToken`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum TokenKind {
    /// White space or a comment.
    Space,
    /// A keyword, or a name without quotes.
    Word,
    /// A text or a name, with its quotes.
    Quoted,
    /// A parameter, such as `?`, `?1` or `:name`.
    Parameter,
    /// `;`
    Semicolon,
    /// A number, an operator, or what SQLite refuses.
    Other,
}

/// A part of an SQL text.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct SqlToken<'a> {
    /// The kind of the token.
    pub kind: TokenKind,
    /// The text of the token.
    pub text: &'a str,
}

impl<'a> SqlToken<'a> {
    /// Whether the token is a keyword.
    pub fn is(&self, keyword: &str) -> bool {
        self.kind == TokenKind::Word && self.text.eq_ignore_ascii_case(keyword)
    }

    /// Whether the token is this name, with or without quotes.
    pub fn names(&self, name: &str) -> bool {
        self.name().is_some_and(|own| own.eq_ignore_ascii_case(name))
    }

    /// The name that a token means, without quotes.
    pub fn name(&self) -> Option<String> {
        match self.kind {
            TokenKind::Word => Some(self.text.to_owned()),
            TokenKind::Quoted => {
                let mut inner = self.text.chars();
                let open = inner.next()?;
                let close = inner.next_back()?;
                let inner = inner.as_str();
                if open == '[' {
                    Some(inner.to_owned())
                } else {
                    Some(inner.replace(&format!("{close}{close}"), &close.to_string()))
                }
            }
            _ => None,
        }
    }

    /// The bytes that a quoted text means after an `x`.
    pub fn blob(&self) -> Option<Vec<u8>> {
        let digits = self.text.strip_prefix('\'')?.strip_suffix('\'')?;
        data_encoding::HEXLOWER_PERMISSIVE.decode(digits.as_bytes()).ok()
    }

    /// The first token of a text that is not empty.
    fn first(text: &'a str) -> SqlToken<'a> {
        let bytes = text.as_bytes();
        let (kind, length) = match bytes[0] {
            b' ' | b'\t' | b'\n' | b'\x0c' | b'\r' => {
                (TokenKind::Space, count(bytes, |byte| matches!(byte, b' ' | b'\t' | b'\n' | b'\x0c' | b'\r')))
            }
            0xef if text.starts_with('\u{feff}') => (TokenKind::Space, '\u{feff}'.len_utf8()),
            b'-' if text.starts_with("--") => (TokenKind::Space, text.find('\n').map_or(text.len(), |at| at + 1)),
            b'/' if text.starts_with("/*") => {
                (TokenKind::Space, text[2..].find("*/").map_or(text.len(), |at| "/*".len() + at + "*/".len()))
            }
            quote @ (b'\'' | b'"' | b'`') => (TokenKind::Quoted, quoted(bytes, quote)),
            b'[' => (TokenKind::Quoted, text.find(']').map_or(text.len(), |at| at + 1)),
            b';' => (TokenKind::Semicolon, 1),
            b'?' => (TokenKind::Parameter, 1 + count(&bytes[1..], |byte| byte.is_ascii_digit())),
            b'$' | b'@' | b':' => match named_parameter(bytes) {
                1 => (TokenKind::Other, 1),
                length => (TokenKind::Parameter, length),
            },
            byte if byte.is_ascii_digit() => (TokenKind::Other, count(bytes, is_of_name)),
            byte if is_of_name(byte) => (TokenKind::Word, count(bytes, is_of_name)),
            _ => (TokenKind::Other, 1),
        };
        SqlToken { kind, text: &text[..length] }
    }
}

fn count(bytes: &[u8], belongs: impl Fn(u8) -> bool) -> usize {
    bytes.iter().take_while(|byte| belongs(**byte)).count()
}

fn is_of_name(byte: u8) -> bool {
    byte.is_ascii_alphanumeric() || byte == b'_' || byte == b'$' || !byte.is_ascii()
}

/// The length of a quoted text. A quote that is written twice does not end it.
fn quoted(bytes: &[u8], quote: u8) -> usize {
    let mut at = 1;
    while at < bytes.len() {
        if bytes[at] == quote {
            if bytes.get(at + 1) != Some(&quote) {
                return at + 1;
            }
            at += 1;
        }
        at += 1;
    }
    bytes.len()
}

/// The length of a parameter with a name. It may hold `::`, and end with a text in parentheses, as in Tcl.
fn named_parameter(bytes: &[u8]) -> usize {
    let mut at = 1;
    while let Some(byte) = bytes.get(at) {
        match byte {
            byte if is_of_name(*byte) => at += 1,
            b':' if bytes.get(at + 1) == Some(&b':') => at += 2,
            b'(' if at > 1 => {
                let inner = count(&bytes[at..], |byte| byte != b')' && !byte.is_ascii_whitespace());
                return if bytes.get(at + inner) == Some(&b')') { at + inner + 1 } else { at };
            }
            _ => break,
        }
    }
    at
}

/// The tokens of a text, with white space and comments.
pub fn tokens(sql: &str) -> impl Iterator<Item = SqlToken<'_>> {
    let mut rest = sql;
    std::iter::from_fn(move || {
        let token = (!rest.is_empty()).then(|| SqlToken::first(rest))?;
        rest = &rest[token.text.len()..];
        Some(token)
    })
}

/// The tokens of a statement after its first keyword, without white space and final semicolons. `None` if it begins otherwise, or
/// has more than `count_max` of them.
pub fn words<'a>(sql: &'a str, keyword: &str, count_max: usize) -> Option<Vec<SqlToken<'a>>> {
    let is_end = |token: &SqlToken<'_>| token.kind == TokenKind::Semicolon;
    let mut rest = tokens(sql).filter(|token| token.kind != TokenKind::Space).skip_while(is_end);
    rest.next().filter(|first| first.is(keyword))?;
    let words = rest.by_ref().take_while(|token| !is_end(token)).take(count_max).collect();
    rest.all(|token| is_end(&token)).then_some(words)
}

/// Whether a statement is `VACUUM` or `VACUUM main`.
pub fn is_vacuum(sql: &str) -> bool {
    words(sql, "VACUUM", 1).is_some_and(|words| words.iter().all(|schema| schema.names("main")))
}

/// Whether a statement makes room. It may use the last room on the disk, which other writes may not.
pub fn removes(sql: &str) -> bool {
    begins_with(sql, &["DELETE", "DROP", "VACUUM"])
}

/// Whether a statement begins with one of these keywords.
pub fn begins_with(sql: &str, keywords: &[&str]) -> bool {
    let first = tokens(sql).find(|token| !matches!(token.kind, TokenKind::Space | TokenKind::Semicolon));
    first.is_some_and(|first| keywords.iter().any(|keyword| first.is(keyword)))
}

/// Whether a statement certainly only reads rows, or is wrong.
pub fn only_reads(sql: &str) -> bool {
    let writes = || tokens(sql).any(|token| ["INTO", "UPDATE", "DELETE"].iter().any(|word| token.is(word)));
    begins_with(sql, &["SELECT", "VALUES", "EXPLAIN"]) || begins_with(sql, &["WITH"]) && !writes()
}

/// Whether a text calls a function that tells what earlier statements of its connection have inserted or changed.
pub fn asks_for_counters(sql: &str) -> bool {
    let functions = ["last_insert_rowid", "changes", "total_changes"];
    let mut tokens = tokens(sql).filter(|token| token.kind != TokenKind::Space).peekable();
    while let Some(token) = tokens.next() {
        if functions.iter().any(|name| token.is(name)) && tokens.peek().is_some_and(|next| next.text == "(") {
            return true;
        }
    }
    false
}

/// Divides a text into its statements, without the semicolons between them. A semicolon within a trigger does not end
/// a statement. Statements without content are left out.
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

/// The tokens of a text in lower case, without quotes, white space and comments.
pub fn plain_words(sql: &str) -> impl Iterator<Item = String> {
    let tokens = tokens(sql).filter(|token| token.kind != TokenKind::Space);
    tokens.map(|token| token.name().as_deref().unwrap_or(token.text).to_ascii_lowercase())
}

/// A text as a value in SQL.
pub fn quoted_text(text: &str) -> String {
    format!("'{}'", text.replace('\'', "''"))
}

/// Whether a text has only white space and complete comments.
pub fn is_blank(sql: &str) -> bool {
    let is_open = |text: &str| text.starts_with("/*") && (text.len() < "/**/".len() || !text.ends_with("*/"));
    tokens(sql).all(|token| token.kind == TokenKind::Space && !is_open(token.text))
}

/// The length of the first statement with its semicolon. `None` if the text ends before it.
pub fn first_complete(sql: &str) -> Option<usize> {
    let (length, _) = statement(sql);
    sql[length..].starts_with(';').then_some(length + 1)
}

/// The length of the first statement, and whether there is anything in it.
fn statement(sql: &str) -> (usize, bool) {
    let mut length = 0;
    let mut head = StatementHead::Start;
    // The body of a trigger ends with `; END`.
    let mut after_semicolon = false;
    let mut after_end = false;
    for token in tokens(sql) {
        match token.kind {
            TokenKind::Space => {}
            TokenKind::Semicolon if head != StatementHead::Trigger || after_end => {
                return (length, head != StatementHead::Start);
            }
            TokenKind::Semicolon => (after_semicolon, after_end) = (true, false),
            _ => {
                head = head.next(&token);
                after_end = after_semicolon && token.is("END");
                after_semicolon = false;
            }
        }
        length += token.text.len();
    }
    (length, head != StatementHead::Start)
}

/// What the first words of a statement say.
#[derive(Clone, Copy, PartialEq, Eq)]
enum StatementHead {
    Start,
    Explain,
    Create,
    Trigger,
    Other,
}

impl StatementHead {
    fn next(self, token: &SqlToken<'_>) -> StatementHead {
        let is = |keywords: &[&str]| keywords.iter().any(|keyword| token.is(keyword));
        match self {
            StatementHead::Start if is(&["EXPLAIN"]) => StatementHead::Explain,
            StatementHead::Explain if is(&["QUERY", "PLAN"]) => StatementHead::Explain,
            StatementHead::Start | StatementHead::Explain if is(&["CREATE"]) => StatementHead::Create,
            StatementHead::Create if is(&["TEMP", "TEMPORARY"]) => StatementHead::Create,
            StatementHead::Create if is(&["TRIGGER"]) => StatementHead::Trigger,
            StatementHead::Trigger => StatementHead::Trigger,
            _ => StatementHead::Other,
        }
    }
}

/// The names of a statement's parameters, in the order of their numbers from 1; `None` for a parameter without a name
/// and for a number that is not used.
pub fn parameters(sql: &str) -> Vec<Option<&str>> {
    let mut names: Vec<Option<&str>> = Vec::new();
    let mut known = HashMap::new();
    for token in tokens(sql).filter(|token| token.kind == TokenKind::Parameter) {
        match token.text.strip_prefix('?') {
            Some("") => names.push(None),
            Some(number) => {
                // SQLite refuses a number that is too high.
                let Some(number) = number.parse().ok().filter(|number| (1..=PARAMETERS_MAX).contains(number)) else {
                    continue;
                };
                names.resize(names.len().max(number), None);
                // As in SQLite, a parameter keeps its first name.
                names[number - 1].get_or_insert(token.text);
            }
            None => {
                known.entry(token.text).or_insert_with(|| names.push(Some(token.text)));
            }
        }
    }
    names
}

/// Whether a statement is a PRAGMA, also after EXPLAIN.
pub fn is_pragma(sql: &str) -> bool {
    let mut words = tokens(sql).filter(|token| token.kind == TokenKind::Word);
    words
        .find(|word| !["EXPLAIN", "QUERY", "PLAN"].iter().any(|skipped| word.is(skipped)))
        .is_some_and(|word| word.is("PRAGMA"))
}

/// A statement without its values and comments, for logs and bug reports: each text, number and blob becomes `?`. The
/// result has at most `length_max` bytes, and ends with `...` if it was cut.
///
/// SQLite takes a name in double quotes for a text if there is no such column. So such a name stays only where no text
/// can stand: next to a dot, and after FROM, JOIN, INTO, UPDATE or TABLE.
pub fn without_values(sql: &str, length_max: usize) -> String {
    let mut text = String::new();
    let mut tokens = tokens(sql).peekable();
    let mut names_table = false;
    while let Some(token) = tokens.next() {
        let is_value = match token.kind {
            TokenKind::Space => {
                text.push(' ');
                continue;
            }
            TokenKind::Quoted if token.text.starts_with('"') => {
                let in_path = text.ends_with('.') || tokens.peek().is_some_and(|next| next.text == ".");
                !in_path && !names_table
            }
            TokenKind::Quoted => token.text.starts_with('\''),
            TokenKind::Other => token.text.starts_with(|c: char| c.is_ascii_digit()),
            TokenKind::Word | TokenKind::Parameter | TokenKind::Semicolon => false,
        };
        text.push_str(if is_value { "?" } else { token.text });
        names_table = ["FROM", "JOIN", "INTO", "UPDATE", "TABLE"].iter().any(|keyword| token.is(keyword));
        if text.len() > length_max {
            return format!("{}...", crate::beginning(&text, length_max.saturating_sub("...".len())));
        }
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[track_caller]
    fn check_statements(sql: &str, expected: &[&str]) {
        assert_eq!(statements(sql).collect::<Vec<_>>(), expected, "{sql}");
    }

    #[test]
    fn texts_are_divided_at_semicolons_between_statements() {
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
    fn a_trigger_is_one_statement() {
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
    fn a_statement_is_complete_after_its_semicolon() {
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
    fn a_comment_is_blank_when_it_is_complete() {
        for blank in ["", " \n", "-- a", "/* a */ /**/"] {
            assert!(is_blank(blank), "{blank}");
        }
        for text in ["a", ";", "/* a", "/*/", "/* a */ b"] {
            assert!(!is_blank(text), "{text}");
        }
    }

    #[test]
    fn parameters_have_the_numbers_that_sqlite_gives_them() {
        assert_eq!(parameters("SELECT ?, :a, @b, $c, :a, ':x', x /* ? */"), [None, Some(":a"), Some("@b"), Some("$c")]);
        assert_eq!(parameters("SELECT ?3, ?, :a, ?1"), [Some("?1"), None, Some("?3"), None, Some(":a")]);
        assert_eq!(parameters("SELECT $a::b(c), a$b, ?99999999999, : "), [Some("$a::b(c)")]);
    }

    #[test]
    fn names_lose_their_quotes() {
        let name = |sql| tokens(sql).next().and_then(|token| token.name());
        assert_eq!(name("\"a\"\"b\" x").as_deref(), Some("a\"b"));
        assert_eq!(name("[a b]").as_deref(), Some("a b"));
        assert_eq!(name("ab-c").as_deref(), Some("ab"));
        assert_eq!(name("'"), None);
        assert_eq!(name("1"), None);
    }

    #[test]
    fn values_are_taken_out() {
        let check = |sql, expected: &str| assert_eq!(without_values(sql, 60), expected, "{sql}");
        check(
            "SELECT a1, 'it''s', 17, -1.5e3, x'00' /* 4711 */ FROM t -- 4711",
            "SELECT a1, ?, ?, -?.?, x?   FROM t  ",
        );
        check(
            "SELECT \"u\".\"id\" FROM \"u\" WHERE n = \"Ada\" AND `b c` = ?1",
            "SELECT \"u\".\"id\" FROM \"u\" WHERE n = ? AND `b c` = ?1",
        );
        check(&"\u{e4}".repeat(40), &format!("{}...", "\u{e4}".repeat(28)));
    }

    #[test]
    fn every_text_has_tokens() {
        for sql in ["\u{e4}\u{feff}\u{1f600}", "$", ":(", "$a(b", "[", "/*", "--", "'\u{e4}", "#\0"] {
            assert_eq!(tokens(sql).map(|token| token.text).collect::<String>(), sql);
        }
    }
}
