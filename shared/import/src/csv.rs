//! Reads delimited text: [RFC 4180](https://www.rfc-editor.org/rfc/rfc4180) with any delimiter and quote character.

use std::io::{BufRead, Read as _};

use crate::rows::{COLUMNS_MAX, Diagnostic, Field, ROW_BYTES_MAX, Row};

pub(crate) const DIALECT_HINT: &str = "if the line is correct, set --delimiter or --quote";

#[derive(Clone, Copy)]
pub(crate) struct Dialect {
    pub(crate) delimiter: char,
    pub(crate) quote: Option<u8>,
}

/// Parser state within a field.
#[derive(Clone, Copy, PartialEq)]
enum State {
    Start,
    Bare,
    Quoted,
    /// After a quote inside a quoted field: either the closing quote or the first of a pair.
    Quote,
}

pub(crate) struct CsvReader<R> {
    input: R,
    dialect: Dialect,
    /// The number of lines read so far.
    pub(crate) line: u64,
    /// Reused buffers for the current line and field.
    buffer: Vec<u8>,
    field: Vec<u8>,
}

impl<R: BufRead> CsvReader<R> {
    pub(crate) fn new(input: R, dialect: Dialect) -> CsvReader<R> {
        CsvReader { input, dialect, line: 0, buffer: Vec::new(), field: Vec::new() }
    }

    /// Reads the next row, or returns `None` at the end of input.
    pub(crate) fn next(&mut self) -> Result<Option<Row>, Diagnostic> {
        let Dialect { delimiter, quote } = self.dialect;
        let mut encoded = [0; 4];
        let delimiter = delimiter.encode_utf8(&mut encoded).as_bytes();
        let first = self.line + 1;
        let mut fields = Vec::new();
        let mut state = State::Start;
        let mut size = 0;
        self.field.clear();
        loop {
            self.buffer.clear();
            match (&mut self.input).take(ROW_BYTES_MAX as u64).read_until(b'\n', &mut self.buffer) {
                Ok(0) if state == State::Quoted => {
                    return Err(Diagnostic::new(first, "unterminated quoted field").hint(DIALECT_HINT));
                }
                Ok(0) => return Ok(None),
                Ok(read) => size += read,
                Err(error) => return Err(Diagnostic::new(self.line + 1, error)),
            }
            self.line += 1;
            if size >= ROW_BYTES_MAX {
                return Err(Diagnostic::too_long(first));
            }
            let line = self.buffer.as_slice();
            if self.line == 1 && declared_delimiter(line).is_some() {
                return self.next();
            }
            let content = line.strip_suffix(b"\n").unwrap_or(line);
            let content = content.strip_suffix(b"\r").unwrap_or(content);
            let mut rest = content;
            while let [byte, after @ ..] = rest {
                let byte = *byte;
                let is_delimiter = byte == delimiter[0] && rest.starts_with(delimiter);
                rest = after;
                let is_quote = Some(byte) == quote;
                state = match state {
                    State::Start if is_quote => State::Quoted,
                    State::Quoted if is_quote => State::Quote,
                    State::Start | State::Bare | State::Quote if is_delimiter => {
                        rest = &rest[delimiter.len() - 1..];
                        fields.push(finish(&mut self.field, state, self.line)?);
                        // Bounds memory. With its last field, such a row is still too wide to be accepted.
                        fields.truncate(COLUMNS_MAX);
                        State::Start
                    }
                    State::Start | State::Bare | State::Quote if byte == b'\r' && self.line == 1 => {
                        return Err(Diagnostic::new(1, "lines must end with LF or CR LF, not with CR alone"));
                    }
                    State::Quote if !is_quote => {
                        let error = Diagnostic::new(self.line, "unexpected text after a closing quote");
                        return Err(error.hint(DIALECT_HINT));
                    }
                    State::Quoted | State::Quote => {
                        self.field.push(byte);
                        rest = copy_until(rest, &mut self.field, |byte| Some(byte) == quote);
                        State::Quoted
                    }
                    State::Start | State::Bare => {
                        self.field.push(byte);
                        rest = copy_until(rest, &mut self.field, |byte| byte == delimiter[0] || byte == b'\r');
                        State::Bare
                    }
                };
            }
            if state != State::Quoted {
                fields.push(finish(&mut self.field, state, self.line)?);
                return Ok(Some(Row { line: first, names: None, fields }));
            }
            self.field.extend_from_slice(&line[content.len()..]);
        }
    }
}

/// Appends the bytes before the first special one to `field`, and returns the rest.
fn copy_until<'a>(bytes: &'a [u8], field: &mut Vec<u8>, is_special: impl Fn(u8) -> bool) -> &'a [u8] {
    let (plain, rest) = bytes.split_at(bytes.iter().position(|byte| is_special(*byte)).unwrap_or(bytes.len()));
    field.extend_from_slice(plain);
    rest
}

/// Takes the completed field out of the buffer.
fn finish(field: &mut Vec<u8>, state: State, line: u64) -> Result<Field, Diagnostic> {
    let text = str::from_utf8(field).map_err(|_| Diagnostic::not_utf8(line))?.to_owned();
    field.clear();
    Ok(match state {
        State::Start => Field::Null,
        State::Bare => Field::Bare(text),
        State::Quoted | State::Quote => Field::Quoted(text),
    })
}

/// Returns the delimiter that a first line such as `sep=;` declares, as in files written for Excel.
pub(crate) fn declared_delimiter(start: &[u8]) -> Option<char> {
    str::from_utf8(start.strip_prefix(b"sep=")?).ok()?.split_once(['\r', '\n'])?.0.parse().ok()
}
