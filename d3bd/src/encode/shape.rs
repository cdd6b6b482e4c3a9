//! The messages of Electric's protocol, for the rows of a shape.
//!
//! Postgres sends every value as a text, which the client parses by the type of its column. A column of SQLite can hold any
//! value, and a parser that fails ends the client's stream. So values have their JSON types here, and columns have types that the
//! client does not parse, but for `bool` and `json`.

use std::fmt::Write as _;

use d3b::json::{write, write_string};
use d3b::{ApiError, Slot, Value};
use d3b_replica::{ShapeChange, ShapeColumn, ShapePlan, ShapeRow};
use serde_json::json;

use super::size_bound;
use crate::server::memory::Memory;

/// A JavaScript number holds integers up to this size exactly. Larger ones are sent as texts.
const SAFE_INTEGER_MAX: u64 = (1 << 53) - 1;

/// What stands around a message.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum MessageFrame {
    /// A comma after it, in a JSON array.
    Element,
    /// A server-sent event.
    Event,
}

/// Which values a message has.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(crate) enum MessageValues {
    /// The rows of a copy.
    Copy,
    /// An update has the key and what has changed, a deletion only the key.
    Changed,
    /// Updates and deletions have whole rows, and updates also the old values of what has changed.
    Whole,
}

/// Appends a message for each change. Returns for each slot where its messages begin.
///
/// # Errors
/// `overloaded` if `memory` cannot grow with `out`.
pub(crate) fn write_messages(
    out: &mut Vec<u8>,
    plan: &ShapePlan,
    changes: &[ShapeChange],
    values: MessageValues,
    frame: MessageFrame,
    memory: &mut Memory,
) -> Result<Vec<(Slot, usize)>, ApiError> {
    let (before, after) = if frame == MessageFrame::Event { ("data: ", "\n\n") } else { ("", ",") };
    let of_slot = |changes: &[ShapeChange]| {
        let start = (changes[0].slot, out.len());
        for (position, change) in changes.iter().enumerate() {
            let row_values = change.old.iter().chain(&change.new).flat_map(|row| &row.values);
            memory.grow(out.len() + row_values.map(|value| size_bound(&value.as_ref())).sum::<usize>())?;
            out.extend_from_slice(before.as_bytes());
            write_message(out, plan, change, values);
            if values != MessageValues::Copy {
                let slot = change.slot;
                let last = position + 1 == changes.len();
                let headers = format!(r#","txids":[{slot}],"lsn":"{slot}","op_position":{position},"last":{last}"#);
                out.extend_from_slice(headers.as_bytes());
            }
            out.extend_from_slice(b"}}");
            out.extend_from_slice(after.as_bytes());
        }
        memory.grow(out.len()).map(|()| start)
    };
    changes.chunk_by(|one, next| one.slot == next.slot).map(of_slot).collect()
}

/// Leaves the message and its headers open.
fn write_message(out: &mut Vec<u8>, plan: &ShapePlan, change: &ShapeChange, values: MessageValues) {
    let (operation, row) = match (&change.old, &change.new) {
        (None, Some(new)) => ("insert", new),
        (Some(_), Some(new)) => ("update", new),
        (Some(old), None) => ("delete", old),
        (None, None) => unreachable!("a change has a row"),
    };
    let differs = |at: usize| change.old.as_ref().is_none_or(|old| old.values[at] != row.values[at]);
    let is_whole = values == MessageValues::Whole;
    out.extend_from_slice(b"{\"key\":");
    write_string(out, &row.key);
    out.extend_from_slice(b",\"value\":");
    write_row(out, plan, row, |at| is_whole || differs(at) || plan.columns[at].key_index.is_some());
    if let Some(old) = change.old.as_ref().filter(|_| is_whole && change.new.is_some()) {
        out.extend_from_slice(b",\"old_value\":");
        write_row(out, plan, old, differs);
    }
    out.extend_from_slice(b",\"headers\":{\"operation\":");
    write_string(out, operation);
}

fn write_row(out: &mut Vec<u8>, plan: &ShapePlan, row: &ShapeRow, is_sent: impl Fn(usize) -> bool) {
    out.push(b'{');
    let sent = plan.columns.iter().zip(&row.values).enumerate().filter(|(at, _)| is_sent(*at));
    for (count, (_, (column, value))) in sent.enumerate() {
        out.extend_from_slice(if count > 0 { b"," } else { b"" });
        write_string(out, &column.name);
        out.push(b':');
        match (type_of(column), value) {
            (_, Value::Null) => out.extend_from_slice(b"null"),
            ("bool", Value::Integer(integer)) => write_string(out, if *integer == 0 { "false" } else { "true" }),
            ("json", Value::Text(text)) if serde_json::from_str::<serde::de::IgnoredAny>(text).is_ok() => {
                write_string(out, text);
            }
            ("json", value) => {
                let mut json = Vec::new();
                write_value(&mut json, value);
                write_string(out, &String::from_utf8_lossy(&json));
            }
            (_, value) => write_value(out, value),
        }
    }
    out.push(b'}');
}

fn write_value(out: &mut Vec<u8>, value: &Value) {
    match value {
        Value::Null => out.extend_from_slice(b"null"),
        Value::Integer(integer) if integer.unsigned_abs() <= SAFE_INTEGER_MAX => write(out, integer),
        Value::Integer(integer) => write_string(out, &integer.to_string()),
        Value::Real(real) if real.is_finite() => write(out, real),
        Value::Real(real) => write_string(out, if *real > 0.0 { "Infinity" } else { "-Infinity" }),
        Value::Text(text) => write_string(out, text),
        // As Postgres writes a bytea.
        Value::Blob(bytes) => write_string(out, &format!("\\x{}", data_encoding::HEXLOWER.encode(bytes))),
    }
}

/// The declared type without its size. The client would parse those that are renamed here.
fn type_of(column: &ShapeColumn) -> &str {
    match column.declared_type.split('(').next().unwrap_or_default().trim() {
        _ if column.is_boolean() => "bool",
        "bool" => "integer",
        declared if declared.contains("int") => "integer",
        "float4" | "float8" => "real",
        "jsonb" => "json",
        "" => "any",
        declared => declared,
    }
}

/// The header `electric-schema`. It is ASCII, because browsers read headers as Latin-1.
pub(crate) fn schema(plan: &ShapePlan) -> String {
    let describe = |column: &ShapeColumn| match column.key_index {
        Some(index) => (column.name.clone(), json!({ "type": type_of(column), "pk_index": index })),
        None => (column.name.clone(), json!({ "type": type_of(column) })),
    };
    let schema = serde_json::Value::Object(plan.columns.iter().map(describe).collect()).to_string();
    schema.encode_utf16().fold(String::new(), |mut ascii, unit| {
        match u8::try_from(unit) {
            Ok(byte @ ..0x7f) => ascii.push(byte.into()),
            _ => write!(ascii, "\\u{unit:04x}").expect("a text takes anything"),
        }
        ascii
    })
}

/// Tells a client that its copy is the table as it was after a slot.
pub(crate) fn up_to_date(slot: Slot) -> String {
    format!(r#"{{"headers":{{"control":"up-to-date","global_last_seen_lsn":"{slot}"}}}}"#)
}

/// Tells which writes rows of a slot contain, as Postgres describes a snapshot. A write's id is its slot.
pub(crate) fn snapshot(slot: Slot) -> serde_json::Value {
    let next = slot.next().to_string();
    json!({ "xmin": next, "xmax": next, "xip_list": [], "database_lsn": next })
}
