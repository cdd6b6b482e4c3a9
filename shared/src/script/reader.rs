//! Splits an SQL stream into statements in linear time, holding one statement in memory.

use std::borrow::Cow;
use std::io::BufRead;

use super::tokens::{STATEMENT_BYTES_MAX, ScriptError, ScriptToken, ScriptTokens};
use crate::sql::split::Splitter;
use crate::sql::{Sql, SqlToken, TokenKind};

const NOT_UTF8: &str = "the statement is not valid UTF-8";

/// A statement without its semicolon, or a shell command line.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ScriptStatement {
    /// Starts at the first token, and can be terminated by appending a semicolon.
    pub sql: Sql,
    /// The 1-based number of the first line.
    pub line: usize,
}

/// An iterator over the statements in a script.
#[derive(Debug)]
pub struct ScriptReader<R> {
    tokens: ScriptTokens<R>,
    /// The statement so far. It is empty until the first token that is not whitespace or a comment.
    text: String,
    /// The line on which `text` starts.
    line: usize,
    splitter: Splitter,
}

impl<R: BufRead> ScriptReader<R> {
    /// Creates a reader that starts at line 1.
    pub fn new(input: R) -> ScriptReader<R> {
        ScriptReader { tokens: ScriptTokens::new(input), text: String::new(), line: 1, splitter: Splitter::Start }
    }

    /// Reads until `text` holds a whole statement or shell command, or the input ends.
    fn read(&mut self) -> Result<(), ScriptError> {
        // Between statements, sqlite3 takes these lines for commands and comments.
        while let Some(token) = self.tokens.next(if self.text.is_empty() { b".\\#" } else { b"" })? {
            let is_first = self.text.is_empty();
            let is_command = is_first && matches!(token.bytes, [b'.' | b'\\', ..]);
            if is_first && !is_command && matches!(token.kind, TokenKind::Space | TokenKind::Semicolon) {
                continue;
            }
            if is_first {
                self.line = token.line;
            }
            let text = as_utf8(token).ok_or(ScriptError::Malformed { line: self.line, reason: NOT_UTF8 })?;
            if is_command {
                self.text.push_str(text.trim_end_matches('\n'));
                return Ok(());
            }
            let is_bare_command =
                matches!(self.text.as_str(), "quit" | "exit" | "help") && text.starts_with(['\r', '\n']);
            if is_bare_command || self.splitter.ends_at(&SqlToken { kind: token.kind, text: &text }) {
                return Ok(());
            }
            self.text.push_str(&text);
            if self.text.len() > STATEMENT_BYTES_MAX {
                return Err(ScriptError::too_long(self.line));
            }
        }
        // The last statement needs no semicolon.
        if self.splitter.is_complete() { Ok(()) } else { Err(ScriptError::unexpected_end(self.line)) }
    }
}

impl<R: BufRead> Iterator for ScriptReader<R> {
    type Item = Result<ScriptStatement, ScriptError>;

    fn next(&mut self) -> Option<Self::Item> {
        match self.read() {
            Err(ScriptError::Malformed { reason, .. }) if !self.text.is_empty() => {
                Some(Err(ScriptError::Malformed { line: self.line, reason }))
            }
            Err(error) => Some(Err(error)),
            Ok(()) if self.text.is_empty() => None,
            Ok(()) => {
                self.splitter = Splitter::Start;
                Some(Ok(ScriptStatement { sql: std::mem::take(&mut self.text).into(), line: self.line }))
            }
        }
    }
}

/// Rewrites a token as equivalent valid UTF-8, if there is such a form. SQLite strings may contain arbitrary bytes, which
/// sqlite3 dumps verbatim. D1 and Turso do so even with NUL, at which SQLite would stop reading.
fn as_utf8(token: ScriptToken<'_>) -> Option<Cow<'_, str>> {
    match (std::str::from_utf8(token.bytes), token.bytes) {
        (Ok(valid), [b'\'', .., b'\'']) if valid.contains('\0') => {
            Some(format!("(unistr({}))", valid.replace('\\', r"\\").replace('\0', r"\0000")).into())
        }
        (Ok(valid), _) => Some(valid.into()),
        (Err(_), comment @ [b'-' | b'/', ..]) => {
            Some(comment.iter().map(|byte| if byte.is_ascii() { char::from(*byte) } else { '_' }).collect())
        }
        (Err(_), [b'\'', inner @ .., b'\'']) => {
            let mut quotes = 0_usize;
            let mut value = inner.to_vec();
            value.retain(|byte| {
                quotes += usize::from(*byte == b'\'');
                *byte != b'\'' || quotes.is_multiple_of(2)
            });
            Some(format!("(CAST(x'{}' AS TEXT)||'')", data_encoding::HEXLOWER.encode(&value)).into())
        }
        (Err(_), _) => None,
    }
}

#[cfg(test)]
mod tests {
    use std::io;

    use super::*;

    /// Checks that the result does not depend on how the input is chunked.
    #[track_caller]
    fn check(text: &[u8], expected: &str) {
        for capacity in [1, 2, 1000] {
            let reader = ScriptReader::new(io::BufReader::with_capacity(capacity, text));
            let found: Result<Vec<_>, _> = reader.map(|it| it.map(|it| format!("{} {}", it.line, it.sql))).collect();
            assert_eq!(found.map_or_else(|error| error.to_string(), |all| all.join("|")), expected);
        }
    }

    #[test]
    fn reports_line_numbers() {
        check(
            b"\xef\xbb\xbf-- a;\n/*/ ; */;a;b\n;\n# it's\n.mode x;\nquit\nc -- d",
            "2 a|2 b\n|5 .mode x;|6 quit|7 c -- d\n",
        );
        check(b"a ';''\n.x', [;], \";\" /*;*/*2;--> statement-breakpoint\n", "1 a ';''\n.x', [;], \";\" /*;*/*2");
        let trigger = "create trigger t begin select case 1 when 1 then 2 end; x; end";
        check(format!("{trigger}; END; a /* b").as_bytes(), &format!("1 {trigger}|1 END|1 a /* b*/"));
    }

    #[test]
    fn splits_like_the_lexer() {
        let text = "a $b(;';) ;c #d(--);e '\n;'';' /*\n;*/ -- ;\n[;\n]\n;CREATE TRIGGER t BEGIN f; END g; END;h";
        let expected: Vec<_> = crate::sql::statements(text).collect();
        for capacity in [1, 3, 1000] {
            let reader = ScriptReader::new(io::BufReader::with_capacity(capacity, text.as_bytes()));
            let found: Vec<_> = reader.map(|statement| statement.unwrap().sql.trim_end().to_owned()).collect();
            assert_eq!(found, expected);
        }
        assert_eq!(expected.len(), 5);
    }

    #[test]
    fn rejects_incomplete_statement() {
        check(b"a;\nb 'c;", "line 2: unexpected end of input in this statement");
        check(b"CREATE TRIGGER t BEGIN a;", "line 1: unexpected end of input in this statement");
    }

    #[test]
    fn preserves_invalid_utf8_in_strings() {
        check(b"a('\xe9''', '\xc3\xa9') /*\xe9*/", "1 a((CAST(x'e927' AS TEXT)||''), '\u{e9}') /*_*/");
        check(b"a \xe9", "line 1: the statement is not valid UTF-8");
    }
}
