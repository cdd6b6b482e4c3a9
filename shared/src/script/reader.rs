//! Divides a stream of SQL into statements. It keeps one statement in memory, and its time is linear in the input.

use std::io::{self, BufRead};

use crate::sql::{self, TokenKind};

/// The longest statement, in bytes. It has room for the digits of the longest BLOB that a write may store.
const STATEMENT_BYTES_MAX: usize = 130 << 20;

/// A statement without its semicolon, or a line with a command of the shell.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ScriptStatement {
    /// It begins with its first word. A semicolon after it would end it.
    pub sql: String,
    /// The number of its first line, from 1.
    pub line: usize,
}

/// Why a script cannot be read.
#[derive(Debug, thiserror::Error)]
pub enum ScriptError {
    /// The input has failed. The reader can go on if the input can.
    #[error(transparent)]
    Io(#[from] io::Error),
    /// The text is wrong.
    #[error("line {line}: {problem}")]
    Malformed {
        /// The first line of the statement.
        line: usize,
        /// The cause, for people.
        problem: &'static str,
    },
}

/// The statements of a script.
#[derive(Debug)]
pub struct ScriptReader<R> {
    input: R,
    partial: PartialStatement,
}

impl<R: BufRead> ScriptReader<R> {
    /// Begins at line 1.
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
            let malformed = |problem| ScriptError::Malformed { line, problem };
            if self.partial.text.len() > STATEMENT_BYTES_MAX {
                return Err(malformed("the statement is longer than 130 MiB"));
            }
            if length == 0 && self.partial.text.is_empty() {
                return Ok(None);
            }
            if length == 0 && !self.partial.close() {
                return Err(malformed("the input ends within this statement"));
            }
            if length == 0 || end.is_some() {
                let next = PartialStatement::at(self.partial.line);
                let text = String::from_utf8(std::mem::replace(&mut self.partial, next).text);
                return Ok(Some(ScriptStatement {
                    sql: text.or_else(|error| as_utf8(error.as_bytes())).map_err(malformed)?,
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

/// What the next byte belongs to.
#[derive(Debug, Clone, Copy)]
enum Within {
    Code,
    /// With the byte that ends them.
    Quotes(u8),
    LineComment,
    BlockComment,
    Command,
}

#[derive(Debug)]
struct PartialStatement {
    /// Empty until the first byte that is neither white space nor in a comment.
    text: Vec<u8>,
    within: Within,
    /// The byte before, if it can be the first half of `--`, `/*` or `*/`.
    previous: u8,
    /// In a trigger: the position in `text` after the last semicolon.
    in_trigger: Option<usize>,
    first_line: usize,
    /// The line of the next byte.
    line: usize,
}

impl PartialStatement {
    fn at(line: usize) -> PartialStatement {
        PartialStatement {
            text: Vec::new(),
            within: Within::Code,
            previous: 0,
            in_trigger: None,
            first_line: line,
            line,
        }
    }

    /// Takes the next byte. Returns whether it ends the statement.
    fn push(&mut self, byte: u8) -> bool {
        let previous = self.previous;
        self.previous = byte;
        if byte == b'\n' {
            self.line += 1;
        }
        match (self.within, previous, byte) {
            (Within::Code, b'-', b'-') | (Within::Code, b'/', b'*') => {
                self.within = if byte == b'-' { Within::LineComment } else { Within::BlockComment };
                self.previous = 0;
                if self.text.len() == 1 {
                    self.text.clear();
                }
            }
            (Within::Code, ..) => return self.push_code(byte),
            (Within::Command, _, b'\n') => return true,
            (Within::Quotes(end), ..) if byte == end => self.within = Within::Code,
            (Within::LineComment, _, b'\n') | (Within::BlockComment, b'*', b'/') => {
                self.within = Within::Code;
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
                b'.' | b'\\' => self.within = Within::Command,
                // sqlite3 skips such lines between statements.
                b'#' => self.within = Within::LineComment,
                _ => {}
            }
            if byte.is_ascii_whitespace() || matches!(byte, b';' | b'#') {
                return false;
            }
        }
        match byte {
            b'\'' | b'"' | b'`' => self.within = Within::Quotes(byte),
            b'[' => self.within = Within::Quotes(b']'),
            b';' if self.is_whole() => return true,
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

    /// Whether a semicolon would end the statement. The body of a trigger ends with `; END`.
    fn is_whole(&self) -> bool {
        match self.in_trigger {
            Some(at) => sql::begins_with(&String::from_utf8_lossy(&self.text[at..]), &["END"]),
            None if matches!(self.text[0], b'C' | b'c' | b'E' | b'e') => {
                sql::first_complete(&format!("{};", String::from_utf8_lossy(&self.text))).is_some()
            }
            None => true,
        }
    }

    /// Ends the last statement, which needs no semicolon. Returns false if it was cut off.
    fn close(&mut self) -> bool {
        match self.within {
            Within::Quotes(_) => return false,
            Within::LineComment => self.text.push(b'\n'),
            Within::BlockComment => self.text.extend_from_slice(b"*/"),
            Within::Code | Within::Command => {}
        }
        self.is_whole()
    }
}

/// A statement with the same meaning in UTF-8. A text in SQLite may have any bytes, and sqlite3 dumps them as they are.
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
            (Err(_), _) => return Err("the statement is not UTF-8"),
        }
    }
    Ok(text)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The result must not depend on the pieces in which the input comes.
    #[track_caller]
    fn check(text: &[u8], expected: &str) {
        for capacity in [1, 2, 1000] {
            let reader = ScriptReader::new(io::BufReader::with_capacity(capacity, text));
            let found: Result<Vec<_>, _> = reader.map(|it| it.map(|it| format!("{} {}", it.line, it.sql))).collect();
            assert_eq!(found.map_or_else(|error| error.to_string(), |all| all.join("|")), expected);
        }
    }

    #[test]
    fn statements_have_their_lines() {
        check(
            b"\xef\xbb\xbf-- a;\n/*/ ; */;a;b\n;\n# it's\n.mode x;\nquit\nc -- d",
            "2 a|2 b\n|5 .mode x;|6 quit|7 c -- d\n",
        );
        check(b"a ';''\n.x', [;], \";\" /*;*/*2;--> statement-breakpoint\n", "1 a ';''\n.x', [;], \";\" /*;*/*2");
        let trigger = "create trigger t begin select case 1 when 1 then 2 end; x; end";
        check(format!("{trigger}; END; a /* b").as_bytes(), &format!("1 {trigger}|1 END|1 a /* b*/"));
    }

    #[test]
    fn a_statement_that_is_cut_off_is_an_error() {
        check(b"a;\nb 'c;", "line 2: the input ends within this statement");
        check(b"CREATE TRIGGER t BEGIN a;", "line 1: the input ends within this statement");
    }

    #[test]
    fn texts_keep_bytes_that_are_not_utf8() {
        check(b"a('\xe9''', '\xc3\xa9') /*\xe9*/", "1 a((CAST(x'e927' AS TEXT)||''), '\u{e9}') /*_*/");
        check(b"a \xe9", "line 1: the statement is not UTF-8");
    }
}
