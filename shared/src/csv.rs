//! CSV encoding and decoding ([RFC 4180](https://www.rfc-editor.org/rfc/rfc4180)). NULL is an empty field, an empty
//! string is `""`, and BLOBs are base64.

use std::io::{BufRead, Read as _, Write as _};

use crate::ValueRef;
use crate::json::{write_base64, write_separated};

/// Maximum record size accepted by [`Reader`], in bytes.
const RECORD_BYTES_MAX: u64 = 64 << 20;

/// An error reading a record.
#[derive(Debug, thiserror::Error)]
#[error("line {line}: {reason}")]
pub struct CsvError {
    /// The 1-based line number.
    pub line: u64,
    /// A description of the error.
    pub reason: String,
}

/// A record's starting line number and its fields. An empty, unquoted field is `None`.
pub type CsvRecord = (u64, Vec<Option<String>>);

/// Reads newline-separated records. Quoted fields may contain separators, newlines and doubled quotes.
#[derive(Debug)]
pub struct Reader<R> {
    input: R,
    separator: u8,
    /// The number of lines read so far.
    line: u64,
}

/// Parser state within a field.
#[derive(Clone, Copy, PartialEq)]
enum FieldState {
    Start,
    Plain,
    Quoted,
    /// After a quote inside a quoted field: either the closing quote or the first of a pair.
    Quote,
}

impl<R: BufRead> Reader<R> {
    /// Creates a reader with the given field separator, a comma or a tab.
    pub fn new(input: R, separator: u8) -> Reader<R> {
        Reader { input, separator, line: 0 }
    }

    /// Reads the next record, or returns `None` at the end of input.
    ///
    /// # Errors
    ///
    /// Fails on I/O errors, invalid quoting, invalid UTF-8, or a record of 64 MiB or more.
    pub fn record(&mut self) -> Result<Option<CsvRecord>, CsvError> {
        let first = self.line + 1;
        let fail = |line, reason: String| Err(CsvError { line, reason });
        let mut fields = Vec::new();
        let mut field = Vec::new();
        let mut state = FieldState::Start;
        let mut size = 0;
        let mut line = Vec::new();
        loop {
            line.clear();
            match (&mut self.input).take(RECORD_BYTES_MAX).read_until(b'\n', &mut line) {
                Ok(0) if state == FieldState::Quoted => return fail(first, "unterminated quoted field".to_owned()),
                Ok(0) => return Ok(None),
                Ok(read) => size += read as u64,
                Err(error) => return fail(self.line + 1, error.to_string()),
            }
            self.line += 1;
            if size >= RECORD_BYTES_MAX {
                return fail(first, format!("record is longer than {} MiB", RECORD_BYTES_MAX >> 20));
            }
            let mut bytes = line.as_slice();
            if self.line == 1 {
                bytes = bytes.strip_prefix("\u{feff}".as_bytes()).unwrap_or(bytes);
            }
            let content = bytes.strip_suffix(b"\n").unwrap_or(bytes);
            let content = content.strip_suffix(b"\r").unwrap_or(content);
            for byte in content {
                state = match (state, *byte) {
                    (FieldState::Start, b'"') => FieldState::Quoted,
                    (FieldState::Quoted, b'"') => FieldState::Quote,
                    (FieldState::Start | FieldState::Plain | FieldState::Quote, byte) if byte == self.separator => {
                        fields.push(text(&mut field, state, self.line)?);
                        FieldState::Start
                    }
                    (FieldState::Quote, byte) if byte != b'"' => {
                        return fail(self.line, "unexpected text after a closing quote".to_owned());
                    }
                    (FieldState::Quoted | FieldState::Quote, byte) => {
                        field.push(byte);
                        FieldState::Quoted
                    }
                    (FieldState::Start | FieldState::Plain, byte) => {
                        field.push(byte);
                        FieldState::Plain
                    }
                };
            }
            if state != FieldState::Quoted {
                fields.push(text(&mut field, state, self.line)?);
                return Ok(Some((first, fields)));
            }
            field.extend_from_slice(&bytes[content.len()..]);
        }
    }
}

/// Takes the completed field out of the buffer.
fn text(field: &mut Vec<u8>, state: FieldState, line: u64) -> Result<Option<String>, CsvError> {
    let text = String::from_utf8(std::mem::take(field));
    let text = text.map_err(|_| CsvError { line, reason: "field is not valid UTF-8".to_owned() })?;
    Ok((state != FieldState::Start).then_some(text))
}

/// Writes the header line, unless there are no columns.
pub fn write_header(out: &mut Vec<u8>, names: &[String]) {
    if !names.is_empty() {
        write_separated(out, names, |out, name| write_text(out, name));
        out.extend_from_slice(b"\r\n");
    }
}

/// Writes one row.
pub fn write_row(out: &mut Vec<u8>, values: &[ValueRef<'_>]) {
    write_separated(out, values, |out, value| match value {
        ValueRef::Null => {}
        ValueRef::Integer(integer) => write!(out, "{integer}").expect("writing to a Vec cannot fail"),
        // Debug gives the shortest representation that round-trips. Infinities are `inf` and `-inf`.
        ValueRef::Real(real) => write!(out, "{real:?}").expect("writing to a Vec cannot fail"),
        ValueRef::Text(text) => write_text(out, text),
        ValueRef::Blob(bytes) => write_base64(out, bytes),
    });
    out.extend_from_slice(b"\r\n");
}

fn write_text(out: &mut Vec<u8>, text: &str) {
    let plain = !text.is_empty()
        && !text.bytes().any(|byte| matches!(byte, b',' | b'"' | b'\r' | b'\n'))
        && !text.starts_with(' ')
        && !text.ends_with(' ');
    if plain {
        out.extend_from_slice(text.as_bytes());
        return;
    }
    out.push(b'"');
    for byte in text.bytes() {
        if byte == b'"' {
            out.push(b'"');
        }
        out.push(byte);
    }
    out.push(b'"');
}

#[cfg(test)]
mod tests {
    use super::*;

    #[track_caller]
    fn check(text: &str, expected: &[(u64, &[Option<&str>])]) {
        let mut reader = Reader::new(text.as_bytes(), b',');
        for (line, fields) in expected {
            let (found, record) = reader.record().unwrap().expect(text);
            let record: Vec<Option<&str>> = record.iter().map(Option::as_deref).collect();
            assert_eq!((found, record.as_slice()), (*line, *fields), "{text}");
        }
        assert!(reader.record().unwrap().is_none(), "{text}");
    }

    #[test]
    fn round_trip() {
        let values = [ValueRef::Null, ValueRef::Text("".into()), ValueRef::Text("a\r\n\"b\",c".into())];
        let mut out = Vec::new();
        write_row(&mut out, &values);
        write_row(&mut out, &[ValueRef::Integer(7)]);
        let text = String::from_utf8(out).unwrap();
        check(&text, &[(1, &[None, Some(""), Some("a\r\n\"b\",c")]), (3, &[Some("7")])]);
    }

    #[test]
    fn reads_third_party_files() {
        check("", &[]);
        check("\u{feff}a,b\n1,5\" pipe", &[(1, &[Some("a"), Some("b")]), (2, &[Some("1"), Some("5\" pipe")])]);
        check("a\n\n\"\"\n", &[(1, &[Some("a")]), (2, &[None]), (3, &[Some("")])]);
        check("a,\n", &[(1, &[Some("a"), None])]);
    }

    #[test]
    fn errors_report_line_number() {
        for (text, line) in [(&b"a\n\"b\nc"[..], 2), (b"a\n\"b\"c", 2), (b"a\n\n\xff", 3)] {
            let mut reader = Reader::new(text, b',');
            let error = std::iter::repeat_with(|| reader.record()).find_map(Result::err).unwrap();
            assert_eq!(error.line, line, "{error}");
        }
    }
}
