//! `watch`: shows the rows that writes change in a database.

use d3b::api::SlotAnswer;
use d3b::client::{Method, Request};
use d3b::json::ObjectMembers;
use serde::Deserialize;

use super::follow::{self, LineFollower};
use crate::cli::{Format, Watch};
use crate::error::CliError;
use crate::output::{Output, cell, text};
use crate::session::Session;

/// A changed row, or another change of the database.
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
    /// The change in a few words: `id=7 name="Ann" -> "Anna"`.
    pub fn words(&self) -> String {
        let (old, new) = match (&self.old, &self.new) {
            (Some(old), Some(new)) => (old, new),
            (Some(row), None) | (None, Some(row)) => (row, row),
            (None, None) if self.op == "schema" => return "the schema has changed".to_owned(),
            (None, None) => return "too many rows for their changes to be kept".to_owned(),
        };
        // The first column shows which row it is.
        let is_shown = |index| index == 0 || self.old.is_none() || self.new.is_none();
        let mut words = Vec::new();
        for (index, ((name, before), (_, after))) in old.0.iter().zip(&new.0).enumerate() {
            if before.get() != after.get() {
                words.push(format!("{name}={before} -> {after}"));
            } else if is_shown(index) {
                words.push(format!("{name}={before}"));
            }
        }
        words.join(" ")
    }

    /// The same, with the table and what happened to the row.
    pub fn sentence(&self) -> String {
        if self.table.is_empty() { self.words() } else { format!("{} {} {}", self.op, self.table, self.words()) }
    }
}

pub(super) fn run(arguments: &Watch, session: &Session, output: &mut Output) -> Result<(), CliError> {
    let Watch { db, table, from, to, keep, drop } = arguments;
    let mut from = *from;
    if *keep || *drop {
        let method = if *keep { Method::PUT } else { Method::DELETE };
        let request = session.change(Request::new(method, &["v1", "db", db, "changes"]), db);
        let Some(response) = session.write(&request)? else { return Ok(()) };
        let slot = response.json::<SlotAnswer>()?.slot;
        if *drop {
            session.note(&format!("the database {db} keeps no changes any more"));
            return Ok(());
        }
        session.note(&format!("the database {db} keeps its changes from slot {} on", slot + 1));
        from = from.or(Some(slot + 1));
    }
    let next = match from {
        Some(from) => from,
        None => session.cluster()?.commit + 1,
    };
    let columns = ["slot", "time", "account", "table", "op", "row"].map(str::to_owned);
    let mut sheet = output.sheet(columns.into()).blank();
    let request = session.local(&["v1", "db", db, "changes"]).optional("table", table.as_ref());
    let mut follower = LineFollower::new(session, request, next, *to);
    while let Some(line) = follower.next(|| output.flush_sheet(&mut sheet))? {
        let change: WatchedChange<'_> = follow::parse(&line)?;
        if matches!(output.format(), Format::Json | Format::Ndjson) {
            output.line(line.as_bytes())?;
        } else {
            let (words, WatchedChange { slot, time, account, table, op, .. }) = (change.words(), change);
            output.row(&mut sheet, vec![cell(slot), text(time), cell(account), text(table), text(op), text(words)])?;
        }
    }
    output.end(&mut sheet)
}

/// The changes that a database made at one slot, as sentences.
pub(super) fn at_slot(db: &str, slot: u64, session: &Session) -> Result<Vec<String>, CliError> {
    let request = session.local(&["v1", "db", db, "changes"]).parameter("from", slot).parameter("to", slot);
    let lines = session.send(&request)?.read_all()?;
    let changes = lines.split(|byte| *byte == b'\n').filter_map(|line| serde_json::from_slice(line).ok());
    Ok(changes.map(|change: WatchedChange<'_>| change.sentence()).collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[track_caller]
    fn check(line: &str, expected: &str) {
        let change: WatchedChange<'_> = serde_json::from_str(line).unwrap();
        assert_eq!(change.sentence(), expected);
    }

    #[test]
    fn a_change_is_shown_in_a_few_words() {
        check(
            r#"{"slot":9,"time":"","account":"ann","table":"users","op":"update",
                "old":{"id":7,"name":"Ann","age":3},"new":{"id":7,"name":"Anna","age":3}}"#,
            r#"update users id=7 name="Ann" -> "Anna""#,
        );
        check(r#"{"slot":9,"table":"t","op":"insert","new":{"b":null,"a":1.5}}"#, "insert t b=null a=1.5");
        check(r#"{"slot":9,"op":"schema"}"#, "the schema has changed");
    }
}
