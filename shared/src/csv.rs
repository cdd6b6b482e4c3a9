//! Rows as comma-separated values (RFC 4180). NULL is an empty field, and empty text is a quoted one (`""`). BLOBs are
//! base64.

use std::io::{BufRead, Read as _, Write as _};

use crate::ValueRef;
use crate::json::{write_base64, write_separated};

/// The longest record that [`Reader`] accepts, in bytes.
const RECORD_BYTES_MAX: u64 = 64 << 20;

/// A record that cannot be read.
#[derive(Debug, thiserror::Error)]
#[error("line {line}: {problem}")]
pub struct Unreadable {
    /// The number of the line, from 1.
    pub line: u64,
    /// What is wrong with it, for people.
    pub problem: String,
}

/// A record: the number of its first line, and its fields. A field without any character, not even quotes, is `None`.
pub type CsvRecord = (u64, Vec<Option<String>>);

/// Reads records that are separated by line ends. A field in quotes may contain separators, line ends and doubled
/// quotes.
#[derive(Debug)]
pub struct Reader<R> {
    input: R,
    separator: u8,
    /// The number of lines read so far.
    line: u64,
}

/// Where a reader is within a field.
#[derive(Clone, Copy, PartialEq)]
enum FieldPlace {
    Start,
    Plain,
    Quoted,
    /// After a quote in a quoted field: its end, or the first of two quotes.
    Quote,
}

impl<R: BufRead> Reader<R> {
    /// Reads fields with this separator: a comma, or a tab.
    pub fn new(input: R, separator: u8) -> Reader<R> {
        Reader { input, separator, line: 0 }
    }

    /// The next record; `None` at the end.
    ///
    /// # Errors
    /// The input cannot be read, or is not in this format.
    pub fn record(&mut self) -> Result<Option<CsvRecord>, Unreadable> {
        let first = self.line + 1;
        let fail = |line, problem: String| Err(Unreadable { line, problem });
        let mut fields = Vec::new();
        let mut field = Vec::new();
        let mut place = FieldPlace::Start;
        let mut size = 0;
        let mut line = Vec::new();
        loop {
            line.clear();
            match (&mut self.input).take(RECORD_BYTES_MAX).read_until(b'\n', &mut line) {
                Ok(0) if place == FieldPlace::Quoted => return fail(first, "a quote is not closed".to_owned()),
                Ok(0) => return Ok(None),
                Ok(read) => size += read as u64,
                Err(error) => return fail(self.line + 1, error.to_string()),
            }
            self.line += 1;
            if size >= RECORD_BYTES_MAX {
                return fail(first, format!("it is longer than {} MiB", RECORD_BYTES_MAX >> 20));
            }
            let mut bytes = line.as_slice();
            if self.line == 1 {
                bytes = bytes.strip_prefix("\u{feff}".as_bytes()).unwrap_or(bytes);
            }
            let content = bytes.strip_suffix(b"\n").unwrap_or(bytes);
            let content = content.strip_suffix(b"\r").unwrap_or(content);
            for byte in content {
                place = match (place, *byte) {
                    (FieldPlace::Start, b'"') => FieldPlace::Quoted,
                    (FieldPlace::Quoted, b'"') => FieldPlace::Quote,
                    (FieldPlace::Start | FieldPlace::Plain | FieldPlace::Quote, byte) if byte == self.separator => {
                        fields.push(text(&mut field, place, self.line)?);
                        FieldPlace::Start
                    }
                    (FieldPlace::Quote, byte) if byte != b'"' => {
                        return fail(self.line, "there is text after the end of a quoted field".to_owned());
                    }
                    (FieldPlace::Quoted | FieldPlace::Quote, byte) => {
                        field.push(byte);
                        FieldPlace::Quoted
                    }
                    (FieldPlace::Start | FieldPlace::Plain, byte) => {
                        field.push(byte);
                        FieldPlace::Plain
                    }
                };
            }
            if place != FieldPlace::Quoted {
                fields.push(text(&mut field, place, self.line)?);
                return Ok(Some((first, fields)));
            }
            field.extend_from_slice(&bytes[content.len()..]);
        }
    }
}

/// Takes the text of a field that ends at this place.
fn text(field: &mut Vec<u8>, place: FieldPlace, line: u64) -> Result<Option<String>, Unreadable> {
    let text = String::from_utf8(std::mem::take(field));
    let text = text.map_err(|_| Unreadable { line, problem: "it is not UTF-8".to_owned() })?;
    Ok((place != FieldPlace::Start).then_some(text))
}

/// Writes the line with the names of the columns, or nothing if there are none.
pub fn write_header(out: &mut Vec<u8>, names: &[String]) {
    if !names.is_empty() {
        write_separated(out, names, |out, name| write_text(out, name));
        out.extend_from_slice(b"\r\n");
    }
}

/// Writes the line of a row.
pub fn write_row(out: &mut Vec<u8>, values: &[ValueRef<'_>]) {
    write_separated(out, values, |out, value| match value {
        ValueRef::Null => {}
        ValueRef::Integer(integer) => write!(out, "{integer}").expect("writing into memory does not fail"),
        // The shortest text that reads back as the same number. Infinities are `inf` and `-inf`.
        ValueRef::Real(real) => write!(out, "{real:?}").expect("writing into memory does not fail"),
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
    fn records_are_read_as_they_were_written() {
        let values = [ValueRef::Null, ValueRef::Text("".into()), ValueRef::Text("a\r\n\"b\",c".into())];
        let mut out = Vec::new();
        write_row(&mut out, &values);
        write_row(&mut out, &[ValueRef::Integer(7)]);
        let text = String::from_utf8(out).unwrap();
        check(&text, &[(1, &[None, Some(""), Some("a\r\n\"b\",c")]), (3, &[Some("7")])]);
    }

    #[test]
    fn files_of_other_programs_are_read() {
        check("", &[]);
        check("\u{feff}a,b\n1,5\" pipe", &[(1, &[Some("a"), Some("b")]), (2, &[Some("1"), Some("5\" pipe")])]);
        check("a\n\n\"\"\n", &[(1, &[Some("a")]), (2, &[None]), (3, &[Some("")])]);
        check("a,\n", &[(1, &[Some("a"), None])]);
    }

    #[test]
    fn a_record_that_cannot_be_read_has_a_line() {
        for (text, line) in [(&b"a\n\"b\nc"[..], 2), (b"a\n\"b\"c", 2), (b"a\n\n\xff", 3)] {
            let mut reader = Reader::new(text, b',');
            let error = std::iter::repeat_with(|| reader.record()).find_map(Result::err).unwrap();
            assert_eq!(error.line, line, "{error}");
        }
    }
}
