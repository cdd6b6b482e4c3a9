//! An SQL lexer that follows SQLite's tokenizer rules. It does not validate syntax.

use std::collections::HashMap;

/// SQLite's highest parameter number.
pub const PARAMETERS_MAX: usize = 250_000;

/// The kind of a [`SqlToken`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum TokenKind {
    /// Whitespace or a comment.
    Space,
    /// A keyword or unquoted identifier.
    Word,
    /// A string literal or quoted identifier, including the quotes.
    Quoted,
    /// A parameter, such as `?`, `?1` or `:name`.
    Parameter,
    /// `;`
    Semicolon,
    /// A number, an operator, or an invalid token.
    Other,
}

/// An SQL token.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct SqlToken<'a> {
    /// The kind of the token.
    pub kind: TokenKind,
    /// The text of the token.
    pub text: &'a str,
}

impl<'a> SqlToken<'a> {
    /// Returns true if the token is `keyword`, ignoring case.
    pub fn is(&self, keyword: &str) -> bool {
        self.kind == TokenKind::Word && self.text.eq_ignore_ascii_case(keyword)
    }

    /// Returns true if the token is the identifier `name`, quoted or not.
    pub fn names(&self, name: &str) -> bool {
        self.name().is_some_and(|own| own.eq_ignore_ascii_case(name))
    }

    /// Returns the unquoted identifier.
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

    /// Decodes the quoted part of an `x'...'` literal.
    pub fn blob(&self) -> Option<Vec<u8>> {
        let digits = self.text.strip_prefix('\'')?.strip_suffix('\'')?;
        data_encoding::HEXLOWER_PERMISSIVE.decode(digits.as_bytes()).ok()
    }

    /// Returns the first token of a non-empty string.
    fn first(text: &'a str) -> SqlToken<'a> {
        let bytes = text.as_bytes();
        let (kind, length) = match bytes[0] {
            b' ' | b'\t' | b'\n' | b'\x0c' | b'\r' => (TokenKind::Space, count(bytes, is_space)),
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
            byte if byte.is_ascii_digit() => (TokenKind::Other, count(bytes, is_identifier_byte)),
            byte if is_identifier_byte(byte) => (TokenKind::Word, count(bytes, is_identifier_byte)),
            _ => (TokenKind::Other, 1),
        };
        SqlToken { kind, text: &text[..length] }
    }
}

fn count(bytes: &[u8], belongs: impl Fn(u8) -> bool) -> usize {
    bytes.iter().take_while(|byte| belongs(**byte)).count()
}

/// Like `sqlite3Isspace`. A vertical tab can continue whitespace, but cannot start it.
fn is_space(byte: u8) -> bool {
    byte.is_ascii_whitespace() || byte == b'\x0b'
}

fn is_identifier_byte(byte: u8) -> bool {
    byte.is_ascii_alphanumeric() || byte == b'_' || byte == b'$' || !byte.is_ascii()
}

/// Returns the length of a quoted token. A doubled quote is an escape.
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

/// Returns the length of a named parameter. As in Tcl, it may contain `::` and end with a parenthesized suffix.
fn named_parameter(bytes: &[u8]) -> usize {
    let mut at = 1;
    while let Some(byte) = bytes.get(at) {
        match byte {
            byte if is_identifier_byte(*byte) => at += 1,
            b':' if bytes.get(at + 1) == Some(&b':') => at += 2,
            b'(' if at > 1 => {
                let inner = count(&bytes[at..], |byte| byte != b')' && !is_space(byte));
                return if bytes.get(at + inner) == Some(&b')') { at + inner + 1 } else { at };
            }
            _ => break,
        }
    }
    at
}

/// Tokenizes SQL, including whitespace and comments.
pub fn tokens(sql: &str) -> impl Iterator<Item = SqlToken<'_>> {
    let mut rest = sql;
    std::iter::from_fn(move || {
        let token = (!rest.is_empty()).then(|| SqlToken::first(rest))?;
        rest = &rest[token.text.len()..];
        Some(token)
    })
}

/// Like [`tokens`], without whitespace and comments.
pub fn significant_tokens(sql: &str) -> impl Iterator<Item = SqlToken<'_>> {
    tokens(sql).filter(|token| token.kind != TokenKind::Space)
}

/// Returns the tokens that follow the leading `keyword`, without whitespace or trailing semicolons. Returns `None` if
/// the statement starts with something else or has more than `count_max` such tokens.
pub fn words<'a>(sql: &'a str, keyword: &str, count_max: usize) -> Option<Vec<SqlToken<'a>>> {
    let is_end = |token: &SqlToken<'_>| token.kind == TokenKind::Semicolon;
    let mut rest = significant_tokens(sql).skip_while(is_end);
    rest.next().filter(|first| first.is(keyword))?;
    let words = rest.by_ref().take_while(|token| !is_end(token)).take(count_max).collect();
    rest.all(|token| is_end(&token)).then_some(words)
}

/// Whether a statement is `VACUUM`, `VACUUM main` or `VACUUM ERASE`.
pub fn is_vacuum(sql: &str) -> bool {
    words(sql, "VACUUM", 1).is_some_and(|words| words.iter().all(|word| word.names("main") || word.is("ERASE")))
}

/// Whether a statement is `VACUUM ERASE`. Unlike a plain `VACUUM`, it has a visible effect and must never be skipped.
pub fn is_erasure(sql: &str) -> bool {
    words(sql, "VACUUM", 1).is_some_and(|words| words.iter().any(|word| word.is("ERASE")))
}

/// In an interactive transaction, this returns one row per statement that recreates the temporary objects.
pub const SAVE_TEMPORARY: &str = "SELECT d3b_save_temporary()";

/// In an interactive transaction, this runs its arguments, which are the result of [`SAVE_TEMPORARY`].
pub const RESTORE_TEMPORARY: &str = "SELECT d3b_restore_temporary()";

/// Whether a statement has the form `CREATE TEMP ...` or `CREATE ... temp.name`.
pub fn creates_temporary(sql: &str) -> bool {
    let mut words = significant_tokens(sql).skip_while(|token| token.kind == TokenKind::Semicolon);
    if !words.next().is_some_and(|first| first.is("CREATE")) {
        return false;
    }
    let words: Vec<_> = words.take(7).collect();
    let before_name = ["UNIQUE", "VIRTUAL", "TABLE", "VIEW", "INDEX", "TRIGGER", "IF", "NOT", "EXISTS"];
    let keywords = words.iter().take_while(|word| before_name.iter().any(|known| word.is(known))).count();
    match &words[keywords..] {
        [word, ..] if keywords == 0 => word.is("TEMP") || word.is("TEMPORARY"),
        [schema, dot, ..] => schema.names("temp") && dot.text == ".",
        _ => false,
    }
}

/// Returns true if the statement frees space. Unlike other writes, it may use the last of the free disk space.
pub fn removes(sql: &str) -> bool {
    begins_with(sql, &["DELETE", "DROP", "VACUUM"])
}

/// Whether a statement begins with one of these keywords.
pub fn begins_with(sql: &str, keywords: &[&str]) -> bool {
    let first = tokens(sql).find(|token| !matches!(token.kind, TokenKind::Space | TokenKind::Semicolon));
    first.is_some_and(|first| keywords.iter().any(|keyword| first.is(keyword)))
}

/// Returns true if the statement is certain to be read-only or invalid.
pub fn only_reads(sql: &str) -> bool {
    let writes = || tokens(sql).any(|token| ["INTO", "UPDATE", "DELETE"].iter().any(|word| token.is(word)));
    begins_with(sql, &["SELECT", "VALUES", "EXPLAIN"]) || begins_with(sql, &["WITH"]) && !writes()
}

/// Returns true if the SQL calls `last_insert_rowid()`, `changes()` or `total_changes()`.
pub fn asks_for_counters(sql: &str) -> bool {
    let functions = ["last_insert_rowid", "changes", "total_changes"];
    let mut tokens = significant_tokens(sql).peekable();
    while let Some(token) = tokens.next() {
        if functions.iter().any(|name| token.is(name)) && tokens.peek().is_some_and(|next| next.text == "(") {
            return true;
        }
    }
    false
}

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

/// Returns the lowercased, unquoted tokens, without whitespace or comments.
pub fn plain_words(sql: &str) -> impl Iterator<Item = String> {
    significant_tokens(sql).map(|token| token.name().as_deref().unwrap_or(token.text).to_ascii_lowercase())
}

/// Quotes a string as an SQL literal.
pub fn quoted_text(text: &str) -> String {
    format!("'{}'", text.replace('\'', "''"))
}

/// Formats bytes as an SQL blob literal.
pub fn quoted_blob(bytes: &[u8]) -> String {
    format!("x'{}'", bytes.iter().map(|byte| format!("{byte:02x}")).collect::<String>())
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
    let mut length = 0;
    let mut head = StatementHead::Start;
    // A trigger body ends with `; END`.
    let mut after_semicolon = false;
    let mut after_end = false;
    for token in tokens(sql) {
        match token.kind {
            TokenKind::Space => {}
            TokenKind::Semicolon if head != StatementHead::Trigger || after_end => {
                return (length, head != StatementHead::Start);
            }
            TokenKind::Semicolon => {
                after_semicolon = true;
                after_end = false;
            }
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

/// Classification of a statement by its leading keywords.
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

/// Returns a statement's parameter names in order, starting with parameter 1. Anonymous parameters and unused numbers
/// are `None`.
pub fn parameters(sql: &str) -> Vec<Option<&str>> {
    let mut names: Vec<Option<&str>> = Vec::new();
    let mut known = HashMap::new();
    for token in tokens(sql).filter(|token| token.kind == TokenKind::Parameter) {
        match token.text.strip_prefix('?') {
            Some("") => names.push(None),
            Some(number) => {
                // SQLite rejects out-of-range numbers.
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

/// Returns true if the statement is a PRAGMA, optionally preceded by EXPLAIN.
pub fn is_pragma(sql: &str) -> bool {
    let mut words = tokens(sql).filter(|token| token.kind == TokenKind::Word);
    words
        .find(|word| !["EXPLAIN", "QUERY", "PLAN"].iter().any(|skipped| word.is(skipped)))
        .is_some_and(|word| word.is("PRAGMA"))
}

/// Redacts a statement for logs and bug reports: comments are removed, and each string, number and blob becomes `?`.
/// The result has at most `length_max` bytes, and ends with `...` if truncated.
///
/// SQLite treats a double-quoted name as a string if no such column exists. Such names are therefore kept only where a
/// string cannot appear: next to a dot, and after FROM, JOIN, INTO, UPDATE or TABLE.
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
            return format!("{}...", crate::truncate_bytes(&text, length_max.saturating_sub("...".len())));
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

    #[test]
    fn numbers_parameters_like_sqlite() {
        assert_eq!(parameters("SELECT ?, :a, @b, $c, :a, ':x', x /* ? */"), [None, Some(":a"), Some("@b"), Some("$c")]);
        assert_eq!(parameters("SELECT ?3, ?, :a, ?1"), [Some("?1"), None, Some("?3"), None, Some(":a")]);
        assert_eq!(parameters("SELECT $a::b(c), a$b, ?99999999999, : "), [Some("$a::b(c)")]);
    }

    #[test]
    fn unquotes_identifiers() {
        let name = |sql| tokens(sql).next().and_then(|token| token.name());
        assert_eq!(name("\"a\"\"b\" x").as_deref(), Some("a\"b"));
        assert_eq!(name("[a b]").as_deref(), Some("a b"));
        assert_eq!(name("ab-c").as_deref(), Some("ab"));
        assert_eq!(name("'"), None);
        assert_eq!(name("1"), None);
    }

    #[test]
    fn redacts_literals() {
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
    fn tokenizes_any_input() {
        for sql in ["\u{e4}\u{feff}\u{1f600}", "$", ":(", "$a(b", "[", "/*", "--", "'\u{e4}", "#\0"] {
            assert_eq!(tokens(sql).map(|token| token.text).collect::<String>(), sql);
        }
    }
}
