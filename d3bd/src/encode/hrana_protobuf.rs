//! Hrana protobuf encoding of results. The numeric literals are field numbers from the Hrana specification.

use d3b::ValueRef;
use prost::encoding::{double, sint64};

use super::RowCounts;
use super::hrana::Column;
use super::protobuf::{write_bytes, write_delimited, write_message, write_number};

/// Writes a `CursorEntry`.
pub(super) fn write_entry(out: &mut Vec<u8>, tag: u32, write: impl FnOnce(&mut Vec<u8>)) {
    write_delimited(out, |out| write_message(out, tag, write));
}

pub(crate) fn write_columns<'a>(out: &mut Vec<u8>, tag: u32, columns: impl Iterator<Item = Column<'a>>) {
    for (name, kind) in columns {
        write_message(out, tag, |out| {
            write_bytes(out, 1, name);
            kind.iter().for_each(|kind| write_bytes(out, 2, kind));
        });
    }
}

pub(super) fn write_row(out: &mut Vec<u8>, values: &[ValueRef<'_>]) {
    for value in values {
        write_message(out, 1, |out| match value {
            ValueRef::Null => write_bytes(out, 1, b""),
            ValueRef::Integer(integer) => sint64::encode(2, integer, out),
            ValueRef::Real(real) => double::encode(3, real, out),
            ValueRef::Text(text) => write_bytes(out, 4, text.as_bytes()),
            ValueRef::RawText(bytes) => write_bytes(out, 4, String::from_utf8_lossy(bytes).as_bytes()),
            ValueRef::Blob(bytes) => write_bytes(out, 5, bytes),
        });
    }
}

/// Writes the row counts as fields `tag` and `tag + 1`.
pub(super) fn write_end(out: &mut Vec<u8>, tag: u32, end: RowCounts) {
    write_number(out, tag, end.rows_affected);
    if end.last_insert_rowid != 0 {
        sint64::encode(tag + 1, &end.last_insert_rowid, out);
    }
}
