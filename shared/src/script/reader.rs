//! Splits an SQL stream into statements in linear time, holding one statement in memory.

use std::io::{self, BufRead};

use crate::sql::{self, Sql, TokenKind};

/// Maximum statement length in bytes. Large enough for the hex literal of the largest BLOB a write may store.
const STATEMENT_BYTES_MAX: usize = 130 << 20;

/// A statement without its semicolon, or a shell command line.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ScriptStatement {
    /// Starts at the first token, and can be terminated by appending a semicolon.
    pub sql: Sql,
    /// The 1-based number of the first line.
    pub line: usize,
}

/// An error reading a script.
#[derive(Debug, thiserror::Error)]
pub enum ScriptError {
    /// Reading the input failed. The reader can resume if the input can.
    #[error(transparent)]
    Io(#[from] io::Error),
    /// The script is malformed.
    #[error("line {line}: {reason}")]
    Malformed {
        /// The first line of the statement.
        line: usize,
        /// A description of the error.
        reason: &'static str,
    },
}

/// An iterator over the statements in a script.
#[derive(Debug)]
pub struct ScriptReader<R> {
    input: R,
    partial: PartialStatement,
}

impl<R: BufRead> ScriptReader<R> {
    /// Creates a reader that starts at line 1.
    pub fn new(input: R) -> ScriptReader<R> {
        ScriptReader { input, partial: PartialStatement::at(1) }
    }

    fn read(&mut self) -> Result<Option<ScriptStatement>, ScriptError> {
        loop {
            let bytes = match self.input.fill_buf() {
                Err(error) if error.kind() == io::ErrorKind::Interrupted => continue,
                bytes => bytes?,
            };
            let length = bytes.len();
            let end = bytes.iter().position(|byte| self.partial.push(*byte));
            self.input.consume(end.map_or(length, |end| end + 1));
            let line = self.partial.first_line;
            let malformed = |reason| ScriptError::Malformed { line, reason };
            if self.partial.text.len() > STATEMENT_BYTES_MAX {
                return Err(malformed("the statement is longer than 130 MiB"));
            }
            if length == 0 && self.partial.text.is_empty() {
                return Ok(None);
            }
            if length == 0 && !self.partial.close() {
                return Err(malformed("unexpected end of input in this statement"));
            }
            if length == 0 || end.is_some() {
                let next = PartialStatement::at(self.partial.line);
                let text = String::from_utf8(std::mem::replace(&mut self.partial, next).text);
                return Ok(Some(ScriptStatement {
                    sql: text.or_else(|error| as_utf8(error.as_bytes())).map_err(malformed)?.into(),
                    line,
                }));
            }
        }
    }
}

impl<R: BufRead> Iterator for ScriptReader<R> {
    type Item = Result<ScriptStatement, ScriptError>;

    fn next(&mut self) -> Option<Self::Item> {
        self.read().transpose()
    }
}

/// Lexer state.
#[derive(Debug, Clone, Copy)]
enum LexerState {
    Code,
    /// Holds the closing quote.
    Quotes(u8),
    LineComment,
    BlockComment,
    Command,
}

#[derive(Debug)]
struct PartialStatement {
    /// Empty until the first byte that is not whitespace or part of a comment.
    text: Vec<u8>,
    state: LexerState,
    /// The previous byte, if it could start `--`, `/*` or `*/`.
    previous: u8,
    /// Inside a trigger, the offset in `text` just after the last semicolon.
    in_trigger: Option<usize>,
    first_line: usize,
    /// The line of the next byte.
    line: usize,
}

impl PartialStatement {
    fn at(line: usize) -> PartialStatement {
        PartialStatement {
            text: Vec::new(),
            state: LexerState::Code,
            previous: 0,
            in_trigger: None,
            first_line: line,
            line,
        }
    }

    /// Consumes one byte. Returns true if it ends the statement.
    fn push(&mut self, byte: u8) -> bool {
        let previous = self.previous;
        self.previous = byte;
        if byte == b'\n' {
            self.line += 1;
        }
        match (self.state, previous, byte) {
            (LexerState::Code, b'-', b'-') | (LexerState::Code, b'/', b'*') => {
                self.state = if byte == b'-' { LexerState::LineComment } else { LexerState::BlockComment };
                self.previous = 0;
                if self.text.len() == 1 {
                    self.text.clear();
                }
            }
            (LexerState::Code, ..) => return self.push_code(byte),
            (LexerState::Command, _, b'\n') => return true,
            (LexerState::Quotes(end), ..) if byte == end => self.state = LexerState::Code,
            (LexerState::LineComment, _, b'\n') | (LexerState::BlockComment, b'*', b'/') => {
                self.state = LexerState::Code;
                self.previous = 0;
            }
            _ => {}
        }
        if !self.text.is_empty() {
            self.text.push(byte);
        }
        false
    }

    fn push_code(&mut self, byte: u8) -> bool {
        if self.text.is_empty() {
            self.first_line = self.line;
            match byte {
                b'.' | b'\\' => self.state = LexerState::Command,
                // sqlite3 skips such lines between statements.
                b'#' => self.state = LexerState::LineComment,
                _ => {}
            }
            if byte.is_ascii_whitespace() || matches!(byte, b';' | b'#') {
                return false;
            }
        }
        match byte {
            b'\'' | b'"' | b'`' => self.state = LexerState::Quotes(byte),
            b'[' => self.state = LexerState::Quotes(b']'),
            b';' if self.is_complete() => return true,
            b';' => self.in_trigger = Some(self.text.len() + 1),
            b'\r' | b'\n' if matches!(&self.text[..], b"quit" | b"exit" | b"help") => return true,
            // A byte order mark.
            0xbf if self.text == [0xef, 0xbb] => {
                self.text.clear();
                return false;
            }
            _ => {}
        }
        self.text.push(byte);
        false
    }

    /// Returns true if a semicolon would end the statement. A trigger body ends with `; END`.
    fn is_complete(&self) -> bool {
        match self.in_trigger {
            Some(at) => sql::significant_tokens(&String::from_utf8_lossy(&self.text[at..]))
                .next()
                .is_some_and(|it| it.is("END")),
            None if matches!(self.text[0], b'C' | b'c' | b'E' | b'e') => {
                sql::first_complete(&format!("{};", String::from_utf8_lossy(&self.text))).is_some()
            }
            None => true,
        }
    }

    /// Finishes the last statement, which needs no semicolon. Returns false if it is incomplete.
    fn close(&mut self) -> bool {
        match self.state {
            LexerState::Quotes(_) => return false,
            LexerState::LineComment => self.text.push(b'\n'),
            LexerState::BlockComment => self.text.extend_from_slice(b"*/"),
            LexerState::Code | LexerState::Command => {}
        }
        self.is_complete()
    }
}

/// Rewrites a statement as equivalent valid UTF-8. SQLite strings may contain arbitrary bytes, which sqlite3 dumps
/// verbatim.
fn as_utf8(mut bytes: &[u8]) -> Result<String, &'static str> {
    let ascii: String = bytes.iter().map(|byte| if byte.is_ascii() { char::from(*byte) } else { '_' }).collect();
    let mut text = String::new();
    for token in sql::tokens(&ascii) {
        let (part, rest) = bytes.split_at(token.text.len());
        bytes = rest;
        match (std::str::from_utf8(part), part) {
            (Ok(valid), _) => text.push_str(valid),
            (Err(_), _) if token.kind == TokenKind::Space => text.push_str(token.text),
            (Err(_), [b'\'', inner @ .., b'\'']) => {
                let mut quotes = 0_usize;
                let mut value = inner.to_vec();
                value.retain(|byte| {
                    quotes += usize::from(*byte == b'\'');
                    *byte != b'\'' || quotes.is_multiple_of(2)
                });
                text.push_str(&format!("(CAST(x'{}' AS TEXT)||'')", data_encoding::HEXLOWER.encode(&value)));
            }
            (Err(_), _) => return Err("the statement is not valid UTF-8"),
        }
    }
    Ok(text)
}

#[cfg(test)]
mod tests {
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
