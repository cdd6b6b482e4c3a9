//! Clients that keep copies of the relational tables, from the change feed and from a shape.

use std::collections::BTreeMap;

use d3b_tests::TestResponse;
use serde_json::{Value, json};

use super::Run;
use crate::failure::{Checked, Oracle, body, code, elements, successful};
use crate::generate::relational::TABLES;
use crate::model::Rows;

/// A shape must be up to date after this many responses.
const RESPONSES_MAX: usize = 1_000;

const FROM_START: &str = "offset=-1";

type Tables = BTreeMap<&'static str, Rows>;

pub struct Subscriber {
    feed: Option<FeedCopy>,
    shape: ShapeCopy,
}

struct FeedCopy {
    history: String,
    /// The last slot that `tables` includes.
    slot: u64,
    tables: Tables,
}

struct ShapeCopy {
    table: String,
    below: u64,
    /// The `offset` and `handle` parameters.
    position: String,
    rows: BTreeMap<String, Value>,
}

impl Run<'_> {
    pub(super) fn subscribe(&mut self, db: &str, table: &str, below: u64) -> Checked {
        let shape =
            ShapeCopy { table: table.to_owned(), below, position: FROM_START.to_owned(), rows: BTreeMap::new() };
        self.subscribers.insert(db.to_owned(), Subscriber { feed: None, shape });
        self.check_subscriber(db)
    }

    /// A database that replaces another keeps its history ID, but not its change feed.
    pub(super) fn end_feeds(&mut self, history: &str) {
        for subscriber in self.subscribers.values_mut() {
            subscriber.feed.take_if(|feed| feed.history == history);
        }
    }

    pub(super) fn check_subscriber(&mut self, db: &str) -> Checked {
        let Some(database) = self.model.get(db).filter(|database| database.is_exact) else { return Ok(()) };
        let session = database.connect();
        let select = |from: &str| session.run(&format!("SELECT * FROM {from}")).ok().map(sorted);
        let tables: Option<Tables> = TABLES.iter().map(|table| Some((*table, select(table)?))).collect();
        let Some(tables) = tables else { return Ok(()) };
        let Some(Subscriber { feed, mut shape }) = self.subscribers.remove(db) else { return Ok(()) };
        let url = self.system.any_url(&format!("/v1/db/{db}"));

        let now = self.query(&url, "SELECT 1")?;
        if let Some(feed) = feed {
            self.check_feed(&url, feed, &now, &tables)?;
        }
        // This also enables the change feed.
        let expected = select(&format!("{} WHERE v < {}", shape.table, shape.below)).unwrap_or_default();
        self.check_shape(&url, &mut shape, &expected)?;

        let now = self.query(&url, "SELECT 1")?;
        let history = now.header("d3b-history").expect("missing history ID").to_owned();
        let feed = Some(FeedCopy { history, slot: now.slot(), tables });
        self.subscribers.insert(db.to_owned(), Subscriber { feed, shape });
        Ok(())
    }

    fn check_feed(&mut self, url: &str, mut feed: FeedCopy, now: &TestResponse, expected: &Tables) -> Checked {
        let slot = now.slot();
        if feed.slot >= slot {
            return Ok(());
        }
        let url = format!("{url}/changes?from={}&to={slot}&history={}", feed.slot + 1, feed.history);
        let response = self.system.get(&url)?;
        // The database that now has the name has another history, or no feed.
        let is_replaced = now.header("d3b-history") != Some(&feed.history);
        let must_resync = match &*code(&response) {
            "slot-compacted" => is_replaced || self.may_trim_feeds,
            "precondition" => is_replaced,
            _ => false,
        };
        if must_resync {
            self.count("resyncs: change feed");
            return Ok(());
        }
        let mut last = Value::Null;
        for line in String::from_utf8_lossy(&successful(response)?.body).lines() {
            let line: Value = serde_json::from_str(line).unwrap_or_default();
            last.clone_from(&line);
            if line["op"] == "resync" {
                feed.tables.retain(|table, _| line["table"].as_str().is_some_and(|it| it != *table));
            }
            let Some(rows) = line["table"].as_str().and_then(|table| feed.tables.get_mut(table)) else { continue };
            if !line["old"].is_null() {
                let Some(at) = rows.iter().position(|row| *row == as_array(&line["old"])) else {
                    return Oracle::Subscriber.fail("the change feed removes a missing row", line);
                };
                rows.remove(at);
            }
            rows.extend(line.get("new").map(as_array));
        }
        if last["end"] != true {
            return Oracle::Subscriber.fail("the change feed ends early", last);
        }
        for (table, rows) in feed.tables {
            Oracle::Subscriber.compare("the change feed differs", table, &sorted(rows), &expected[table])?;
        }
        self.count("checks: change feed");
        Ok(())
    }

    /// Catches up with the shape, and reads the same rows as a subset.
    fn check_shape(&mut self, url: &str, shape: &mut ShapeCopy, expected: &[Value]) -> Checked {
        let url = format!("{url}/shape?table={}", shape.table);
        let filter = format!("where=v%3C{}", shape.below);
        for _ in 0..RESPONSES_MAX {
            let response = self.system.get(&format!("{url}&{filter}&{}", shape.position))?;
            if response.status == 409 && response.text().contains("must-refetch") {
                self.count("resyncs: shape");
                shape.position = FROM_START.to_owned();
                shape.rows.clear();
                continue;
            }
            let response = successful(response)?;
            elements(&body(&response)).iter().try_for_each(|message| shape.apply(message))?;
            let [offset, handle] =
                ["electric-offset", "electric-handle"].map(|name| response.header(name).expect(name));
            shape.position = format!("offset={offset}&handle={handle}");
            if response.header("electric-up-to-date").is_none() {
                continue;
            }
            let rows = sorted(shape.rows.values().map(as_array).collect());
            Oracle::Subscriber.compare("a shape differs", &url, &rows, expected)?;
            let subset = body(&successful(self.system.get(&format!("{url}&{FROM_START}&subset__{filter}"))?)?);
            let rows = sorted(elements(&subset["data"]).iter().map(|message| as_array(&message["value"])).collect());
            self.count("checks: shape and subset");
            return Oracle::Subscriber.compare("a subset differs", &url, &rows, expected);
        }
        Oracle::Subscriber.fail("a shape never became up to date", url)
    }
}

impl ShapeCopy {
    fn apply(&mut self, message: &Value) -> Checked {
        let Some(key) = message["key"].as_str() else { return Ok(()) };
        let operation = &message["headers"]["operation"];
        if self.rows.contains_key(key) == (operation == "insert") {
            return Oracle::Subscriber.fail("a shape message contradicts the client's copy", message);
        }
        let row = self.rows.entry(key.to_owned()).or_default();
        message["value"].as_object().into_iter().flatten().for_each(|(name, value)| row[name] = value.clone());
        if operation == "delete" {
            self.rows.remove(key);
        }
        Ok(())
    }
}

fn as_array(row: &Value) -> Value {
    json!([row["id"], row["r"], row["v"]])
}

fn sorted(mut rows: Rows) -> Rows {
    rows.sort_by_cached_key(Value::to_string);
    rows
}
