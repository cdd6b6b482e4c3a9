//! CSV encoding ([RFC 4180](https://www.rfc-editor.org/rfc/rfc4180)). NULL is an empty field, an empty
//! string is `""`, and BLOBs are base64.

use std::io::Write as _;

use crate::ValueRef;
use crate::values::json::{write_base64, write_separated};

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
        ValueRef::RawText(bytes) => write_text(out, &String::from_utf8_lossy(bytes)),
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

    #[test]
    fn distinguishes_null_from_empty_text() {
        let values = [ValueRef::Null, ValueRef::Text("".into()), ValueRef::Text("a\r\n\"b\",c".into())];
        let mut out = Vec::new();
        write_row(&mut out, &values);
        write_row(&mut out, &[ValueRef::Integer(7)]);
        assert_eq!(String::from_utf8(out).unwrap(), ",\"\",\"a\r\n\"\"b\"\",c\"\r\n7\r\n");
    }
}
