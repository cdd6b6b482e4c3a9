//! The `watch` command: streams a database's row changes.

use d3b::api::{DatabaseInfo, SlotResponse};
use d3b::client::{Method, Request};
use d3b::json::ObjectMembers;
use serde::Deserialize;

use super::follow::{self, LineFollower};
use crate::cli::{Format, Watch};
use crate::error::Result;
use crate::output::{Output, cell, text};
use crate::session::Session;

/// A row change, or another change to the database.
#[derive(Debug, Deserialize)]
pub(super) struct WatchedChange<'a> {
    slot: u64,
    #[serde(default)]
    time: String,
    account: Option<String>,
    #[serde(default)]
    table: String,
    op: String,
    #[serde(borrow)]
    old: Option<ObjectMembers<'a>>,
    #[serde(borrow)]
    new: Option<ObjectMembers<'a>>,
}

impl WatchedChange<'_> {
    /// Summarizes the change, such as `id=7 name="Ann" -> "Anna"`.
    pub fn summary(&self) -> String {
        let (old, new) = match (&self.old, &self.new) {
            (Some(old), Some(new)) => (old, new),
            (Some(row), None) | (None, Some(row)) => (row, row),
            (None, None) if self.op == "schema" => return "the schema has changed".to_owned(),
            (None, None) if !self.table.is_empty() => return "must be reloaded".to_owned(),
            (None, None) => return "too many rows changed to record them".to_owned(),
        };
        // Always show the first column, to identify the row.
        let is_shown = |index| index == 0 || self.old.is_none() || self.new.is_none();
        let mut summary = Vec::new();
        for (index, ((name, before), (_, after))) in old.0.iter().zip(&new.0).enumerate() {
            if before.get() != after.get() {
                summary.push(format!("{name}={before} -> {after}"));
            } else if is_shown(index) {
                summary.push(format!("{name}={before}"));
            }
        }
        summary.join(" ")
    }

    /// Like [`WatchedChange::summary`], prefixed with the operation and table.
    pub fn describe(&self) -> String {
        if self.table.is_empty() { self.summary() } else { format!("{} {} {}", self.op, self.table, self.summary()) }
    }
}

pub(super) fn run(arguments: &Watch, session: &Session, output: &mut Output) -> Result<()> {
    let Watch { db, table, from, to, keep, drop } = arguments;
    let mut from = *from;
    if *keep || *drop {
        let method = if *keep { Method::PUT } else { Method::DELETE };
        let request = session.change(Request::new(method, &["v1", "db", db, "changes"]), db);
        let Some(response) = session.write(&request)? else { return Ok(()) };
        let slot = response.json::<SlotResponse>()?.slot;
        if *drop {
            session.note(&format!("disabled change data capture for database {db}"));
            return Ok(());
        }
        session.note(&format!("enabled change data capture for database {db}, starting at slot {}", slot + 1));
        from = from.or(Some(slot + 1));
    }
    let next = from.map_or_else(|| next_position(db, session), Ok)?;
    let columns = ["slot", "time", "account", "table", "op", "row"].map(str::to_owned);
    let mut sheet = output.sheet(columns.into()).blank();
    let request = session.local(&["v1", "db", db, "changes"]).optional("table", table.as_ref());
    let mut follower = LineFollower::new(session, request, next, *to);
    while let Some(line) = follower.next(|| output.flush_sheet(&mut sheet))? {
        let change: WatchedChange<'_> = follow::parse(&line)?;
        if matches!(output.format(), Format::Json | Format::Ndjson) {
            output.line(line.as_bytes())?;
        } else {
            let summary = change.summary();
            let WatchedChange { slot, time, account, table, op, .. } = change;
            output
                .row(&mut sheet, vec![cell(slot), text(time), cell(account), text(table), text(op), text(summary)])?;
        }
    }
    output.end(&mut sheet)
}

/// Returns the position of a database's next change.
fn next_position(db: &str, session: &Session) -> Result<u64> {
    let response = session.send(&session.read(&["v1", "db", db]))?;
    Ok(response.number("d3b-slot").ok_or_else(|| response.malformed("the D3b-Slot header is missing"))? + 1)
}

/// Returns the difference between a database's positions and the log's slots.
fn position_offset(db: &str, session: &Session) -> Result<u64> {
    let info: DatabaseInfo = session.fetch(&session.local(&["v1", "db", db]).parameter("level", "stale"))?;
    Ok(info.position.saturating_sub(info.slot))
}

/// Returns descriptions of a database's changes at one slot.
pub(super) fn at_slot(db: &str, slot: u64, session: &Session) -> Result<Vec<String>> {
    let at = slot + position_offset(db, session)?;
    let request = session.local(&["v1", "db", db, "changes"]).parameter("from", at).parameter("to", at);
    let lines = session.send(&request)?.read_all()?;
    let changes = lines.split(|byte| *byte == b'\n').filter_map(|line| serde_json::from_slice(line).ok());
    Ok(changes.map(|change: WatchedChange<'_>| change.describe()).collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[track_caller]
    fn check(line: &str, expected: &str) {
        let change: WatchedChange<'_> = serde_json::from_str(line).unwrap();
        assert_eq!(change.describe(), expected);
    }

    #[test]
    fn describes_changes() {
        check(
            r#"{"slot":9,"time":"","account":"ann","table":"users","op":"update",
                "old":{"id":7,"name":"Ann","age":3},"new":{"id":7,"name":"Anna","age":3}}"#,
            r#"update users id=7 name="Ann" -> "Anna""#,
        );
        check(r#"{"slot":9,"table":"t","op":"insert","new":{"b":null,"a":1.5}}"#, "insert t b=null a=1.5");
        check(r#"{"slot":9,"op":"schema"}"#, "the schema has changed");
    }
}
