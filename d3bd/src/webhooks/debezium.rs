//! Encodes changes as Debezium events, in schemaless JSON.

use d3b::json::{Integers, NonJsonValues, Style};
use d3b::{DatabaseName, Value};
use d3b_replica::ChangedTable;
use data_encoding::BASE64;
use serde_json::json;

use crate::api::database::changes::{EntryEncoder, FeedItem};

/// Debezium encodes BLOBs as base64 strings.
pub(super) const STYLE: Style = Style { integers: Integers::Numbers, non_json: NonJsonValues::Legacy };

/// Whether an item produces an event. Debezium keeps schema changes out of row streams, and consumers reject them
/// there.
pub(super) fn has_event(item: FeedItem) -> bool {
    item != FeedItem::Notice("schema")
}

/// Writes the event for `item`, which is at `index` within its entry.
pub(super) fn write(out: &mut Vec<u8>, db: &DatabaseName, encoder: &EntryEncoder<'_>, index: usize, item: FeedItem) {
    let entry = encoder.entry;
    let source = |table: Option<&str>| {
        json!({
            "version": env!("CARGO_PKG_VERSION"), "connector": "d3b", "name": db, "ts_ms": entry.time_ms, "snapshot": "false",
            "db": db, "schema": "main", "table": table, "slot": entry.position.0, "index": index, "account": entry.account,
        })
    };
    let message = |op: &str, table: Option<&str>| {
        let mut line = Vec::new();
        encoder.write(&mut line, item);
        let message = json!({ "prefix": format!("d3b.{op}"), "content": BASE64.encode(&line) });
        json!({ "op": "m", "ts_ms": entry.time_ms, "source": source(table), "message": message })
    };
    let row = match item {
        FeedItem::Row(at) => &entry.changes.rows[at],
        FeedItem::Notice(op) => return d3b::json::write(out, &message(op, None)),
        FeedItem::Incomplete(at) => {
            return d3b::json::write(out, &message("resync", Some(&entry.changes.incomplete[at])));
        }
    };
    let op = match (&row.old, &row.new) {
        (None, _) => "c",
        (Some(_), None) => "d",
        (Some(_), Some(_)) => "u",
    };
    for (member, values) in [("{\"before\":", &row.old), (",\"after\":", &row.new)] {
        out.extend_from_slice(member.as_bytes());
        match values {
            Some(values) => write_row(out, &entry.changes.tables[row.table], values),
            None => out.extend_from_slice(b"null"),
        }
    }
    let source = source(Some(&entry.changes.tables[row.table].name));
    let time_ms = entry.time_ms;
    let rest = format!(",\"source\":{source},\"op\":\"{op}\",\"ts_ms\":{time_ms},\"transaction\":null}}");
    out.extend_from_slice(rest.as_bytes());
}

/// Writes a row as a JSON object. Flink reads a number in a BOOLEAN field as false, so those become `true` or `false`.
fn write_row(out: &mut Vec<u8>, table: &ChangedTable, values: &[Value]) {
    out.push(b'{');
    let stored = table.columns.iter().zip(values).enumerate();
    let stored = stored.filter_map(|(at, (name, value))| Some((name.as_ref()?, value, table.booleans.get(at))));
    for (count, (name, value, is_boolean)) in stored.enumerate() {
        if count > 0 {
            out.push(b',');
        }
        d3b::json::write_string(out, name);
        out.push(b':');
        match (value, is_boolean) {
            (Value::Integer(integer), Some(true)) => d3b::json::write(out, &(*integer != 0)),
            _ => d3b::json::write_value(out, &value.as_ref(), STYLE),
        }
    }
    out.push(b'}');
}
