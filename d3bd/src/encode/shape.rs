//! Encodes shape rows as messages of the [Electric HTTP API](https://electric-sql.com/docs/api/http).
//!
//! With Postgres, every value is sent as a string and the client parses it according to the column type. A SQLite
//! column can hold a value of any type, and a parse failure would terminate the client's stream. Values are therefore
//! sent as native JSON types, and columns are given type names that the client does not parse, except for `bool`,
//! `json` and `bytea`. All values of those are converted to that type.

use std::fmt::Write as _;

use d3b::json::{write, write_string};
use d3b::position::Position;
use d3b::{Slot, Value};
use d3b_replica::{ShapeChange, ShapeColumn, ShapePlan, ShapeRow};
use serde_json::json;

use super::size_bound;
use crate::Result;
use crate::server::memory::Memory;

/// The largest integer that JavaScript represents exactly. Larger ones are sent as strings.
const SAFE_INTEGER_MAX: u64 = (1 << 53) - 1;

/// How messages are framed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum MessageFrame {
    /// A JSON array element, followed by a comma.
    Element,
    /// A server-sent event.
    Event,
}

/// Which column values a message includes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(crate) enum MessageValues {
    /// Rows of the initial snapshot.
    Copy,
    /// Updates include the key and the changed columns; deletes include only the key.
    Changed,
    /// Updates and deletes include the full row; updates also include the old values of changed columns.
    Whole,
}

/// Appends one message per change, and returns the offset in `out` at which each slot's messages start.
///
/// # Errors
///
/// Returns `overloaded` if the memory reservation cannot grow to cover `out`.
pub(crate) fn write_messages(
    out: &mut Vec<u8>,
    plan: &ShapePlan,
    changes: &[ShapeChange],
    values: MessageValues,
    frame: MessageFrame,
    memory: &mut Memory,
) -> Result<Vec<(Slot, usize)>> {
    let (before, after) = if frame == MessageFrame::Event { ("data: ", "\n\n") } else { ("", ",") };
    let of_slot = |changes: &[ShapeChange]| {
        let start = (changes[0].slot, out.len());
        for (count, change) in changes.iter().enumerate() {
            let row_values = change.old.iter().chain(&change.new).flat_map(|row| &row.values);
            memory.grow(out.len() + row_values.map(|value| size_bound(&value.as_ref())).sum::<usize>())?;
            out.extend_from_slice(before.as_bytes());
            write_message(out, plan, change, values);
            if values != MessageValues::Copy {
                let lsn = plan.offset().position(change.slot);
                let txid = change.txid.map(|txid| format!(",{txid}")).unwrap_or_default();
                let order = change.order;
                let last = count + 1 == changes.len();
                let headers = format!(r#","txids":[{lsn}{txid}],"lsn":"{lsn}","op_position":{order},"last":{last}"#);
                out.extend_from_slice(headers.as_bytes());
            }
            out.extend_from_slice(b"}}");
            out.extend_from_slice(after.as_bytes());
        }
        memory.grow(out.len()).map(|()| start)
    };
    changes.chunk_by(|one, next| one.slot == next.slot).map(of_slot).collect()
}

/// Leaves the message object and its `headers` object unclosed.
fn write_message(out: &mut Vec<u8>, plan: &ShapePlan, change: &ShapeChange, values: MessageValues) {
    let (operation, row) = match (&change.old, &change.new) {
        (None, Some(new)) => ("insert", new),
        (Some(_), Some(new)) => ("update", new),
        (Some(old), None) => ("delete", old),
        (None, None) => unreachable!("a change has an old or a new row"),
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
            ("bool", Value::Real(real)) => write_string(out, if *real == 0.0 { "false" } else { "true" }),
            // The client would read Postgres's other spellings of true as false.
            ("bool", Value::Text(text))
                if ["true", "t", "yes", "y", "on"].iter().any(|it| text.eq_ignore_ascii_case(it)) =>
            {
                write_string(out, "true");
            }
            ("json", Value::Text(text)) if serde_json::from_str::<serde::de::IgnoredAny>(text).is_ok() => {
                write_string(out, text);
            }
            ("bytea", Value::Text(text)) => write_bytea(out, text.as_bytes()),
            ("bytea", Value::RawText(bytes)) => write_bytea(out, bytes),
            ("bytea", Value::Integer(integer)) => write_bytea(out, integer.to_string().as_bytes()),
            ("bytea", Value::Real(real)) => write_bytea(out, format!("{real:?}").as_bytes()),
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
        Value::RawText(bytes) => write_string(out, &String::from_utf8_lossy(bytes)),
        Value::Blob(bytes) => write_bytea(out, bytes),
    }
}

/// Uses Postgres's [hex format](https://www.postgresql.org/docs/current/datatype-binary.html).
fn write_bytea(out: &mut Vec<u8>, bytes: &[u8]) {
    write_string(out, &format!("\\x{}", data_encoding::HEXLOWER.encode(bytes)));
}

/// Returns the declared type without its size. Types whose parser could fail, or has another name, are renamed.
fn type_of(column: &ShapeColumn) -> &str {
    let is_text = |declared: &str| ["char", "clob", "text"].iter().any(|word| declared.contains(word));
    match column.declared_type.split('(').next().unwrap_or_default().trim() {
        _ if column.is_boolean() => "bool",
        _ if column.is_json() => "json",
        declared if (declared.contains("blob") || declared.ends_with("binary")) && !is_text(declared) => "bytea",
        "bool" => "integer",
        declared @ ("interval" | "point") => declared,
        declared if declared.contains("int") => "integer",
        "float4" | "float8" => "real",
        // The client looks up parsers in a JavaScript object, which inherits these names.
        "" | "constructor" => "any",
        declared if declared.starts_with("__") => "any",
        declared => declared,
    }
}

/// Builds the `electric-schema` header. Non-ASCII characters are escaped because browsers decode headers as Latin-1.
pub(crate) fn schema(plan: &ShapePlan) -> String {
    let describe = |column: &ShapeColumn| match column.key_index {
        Some(index) => (column.name.clone(), json!({ "type": type_of(column), "pk_index": index })),
        None => (column.name.clone(), json!({ "type": type_of(column) })),
    };
    let schema = serde_json::Value::Object(plan.columns.iter().map(describe).collect()).to_string();
    schema.encode_utf16().fold(String::new(), |mut ascii, unit| {
        match u8::try_from(unit) {
            Ok(byte @ ..0x7f) => ascii.push(byte.into()),
            _ => write!(ascii, "\\u{unit:04x}").expect("writing to a String cannot fail"),
        }
        ascii
    })
}

/// The control message that reports that a client is up to date as of `position`.
pub(crate) fn up_to_date(position: Position) -> String {
    format!(r#"{{"headers":{{"control":"up-to-date","global_last_seen_lsn":"{position}"}}}}"#)
}

/// Describes the state at `position` as a Postgres snapshot, using positions as transaction IDs.
pub(crate) fn snapshot(position: Position) -> serde_json::Value {
    let next = (position.0 + 1).to_string();
    json!({ "xmin": next, "xmax": next, "xip_list": [], "database_lsn": next })
}
