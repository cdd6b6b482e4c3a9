//! Hrana JSON encoding of results. Every value is tagged with its type.

use d3b::ValueRef;
use d3b::json::{self, Integers, Style, write_base64, write_integer, write_list, write_string};

use super::RowCounts;
use super::dialect::Dialect;

/// A column's name and declared type.
pub(crate) type Column<'a> = (&'a String, Option<&'a String>);

pub(crate) fn write_columns<'a>(out: &mut Vec<u8>, columns: impl Iterator<Item = Column<'a>>) {
    write_list(out, columns, |out, (name, kind)| {
        out.extend_from_slice(b"{\"name\":");
        write_string(out, name);
        out.extend_from_slice(b",\"decltype\":");
        match kind {
            Some(kind) => write_string(out, kind),
            None => out.extend_from_slice(b"null"),
        }
        out.push(b'}');
    });
}

pub(super) fn write_row(out: &mut Vec<u8>, values: &[ValueRef<'_>], dialect: Dialect) {
    write_list(out, values, |out, value| write_value(out, value, dialect));
}

fn write_value(out: &mut Vec<u8>, value: &ValueRef<'_>, dialect: Dialect) {
    match value {
        ValueRef::Null => out.extend_from_slice(b"{\"type\":\"null\""),
        ValueRef::Integer(integer) => {
            out.extend_from_slice(b"{\"type\":\"integer\",\"value\":");
            write_integer(out, *integer, Integers::Strings);
        }
        ValueRef::Real(real) => {
            out.extend_from_slice(b"{\"type\":\"float\",\"value\":");
            if real.is_finite() || dialect == Dialect::FiniteJson {
                json::write(out, &real.clamp(f64::MIN, f64::MAX));
            } else if dialect == Dialect::Extended {
                write_string(out, &real.to_string());
            } else {
                out.extend_from_slice(if *real > 0.0 { b"1e999" } else { b"-1e999" });
            }
        }
        ValueRef::Text(text) => {
            out.extend_from_slice(b"{\"type\":\"text\",\"value\":");
            write_string(out, text);
        }
        ValueRef::RawText(bytes) => {
            out.extend_from_slice(b"{\"type\":\"text\",");
            if dialect == Dialect::Extended {
                write_blob(out, bytes);
            } else {
                out.extend_from_slice(b"\"value\":");
                write_string(out, &String::from_utf8_lossy(bytes));
            }
        }
        ValueRef::Blob(bytes) => {
            out.extend_from_slice(b"{\"type\":\"blob\",");
            write_blob(out, bytes);
        }
    }
    out.push(b'}');
}

/// Writes a value in libsql's pre-Hrana format.
pub(super) fn write_plain_value(out: &mut Vec<u8>, value: &ValueRef<'_>) {
    let ValueRef::Blob(bytes) = value else { return json::write_value(out, value, Style::LEGACY) };
    out.push(b'{');
    write_blob(out, bytes);
    out.push(b'}');
}

fn write_blob(out: &mut Vec<u8>, bytes: &[u8]) {
    out.extend_from_slice(b"\"base64\":\"");
    write_base64(out, bytes);
    // Some clients reject base64 padding, and none require it.
    while out.ends_with(b"=") {
        out.pop();
    }
    out.push(b'"');
}

/// Writes the row count fields, without enclosing braces.
pub(super) fn write_end(out: &mut Vec<u8>, end: RowCounts) {
    out.extend_from_slice(b"\"affected_row_count\":");
    json::write(out, &end.rows_affected);
    out.extend_from_slice(b",\"last_insert_rowid\":");
    match end.last_insert_rowid {
        0 => out.extend_from_slice(b"null"),
        rowid => write_integer(out, rowid, Integers::Strings),
    }
}
