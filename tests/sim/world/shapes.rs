//! A shape subscriber that maintains a local copy of some rows, polling whichever replica just served a stale read.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use d3b::shape::{Shape, ShapeFilter, ShapeOffset};
use d3b::{Code, Value};
use d3b_engine::Readers;
use d3b_engine::reader::CancelToken;
use d3b_shapes::ShapeReader;

use super::workload::{self, DATABASE};

/// The query that the copy must match.
pub const LIVE_ROWS: &str = "SELECT k, v FROM kv WHERE v % 3";
/// The subscriber resyncs after this many comparisons, so that the initial sync is also exercised under faults.
const COMPARISONS_MAX: u32 = 8;

#[derive(Debug, Default)]
pub struct SimCopy {
    /// `None` until the first page has been read.
    offset: Option<ShapeOffset>,
    /// Rows by key, formatted like the results of [`LIVE_ROWS`].
    rows: BTreeMap<String, String>,
    /// Number of successful comparisons of a non-empty copy with the table.
    pub compared: u32,
}

impl SimCopy {
    /// Reads one row of the initial sync, or all pending changes. `table` holds the rows on the same replica.
    ///
    /// # Errors
    ///
    /// Fails if a change is inconsistent with the copy, or if the copy differs from the table at the same slot.
    pub fn step(&mut self, readers: &Readers, mut table: Vec<String>) -> Result<(), String> {
        let db = workload::name(DATABASE);
        let token = CancelToken::until(Instant::now() + Duration::from_secs(60));
        let offset = self.offset.clone().unwrap_or(ShapeOffset::Start);
        if let ShapeOffset::Copying { slot, .. } | ShapeOffset::Following(slot) = offset
            && readers.progress.committed(&db) < slot
        {
            return Ok(());
        }
        let filter = ShapeFilter { sql: "v % 3".to_owned(), ..ShapeFilter::default() };
        let shape = Shape { table: "kv".to_owned(), columns: vec!["v".to_owned()], filter, ..Shape::default() };
        let bytes_max = if matches!(offset, ShapeOffset::Following(_)) { usize::MAX } else { 1 };
        let reader = ShapeReader { readers, db: &db, token: &token };
        let plan = reader.plan(&shape).map_err(|rejection| rejection.detail)?;
        let page = match reader.read(&plan, &offset, bytes_max) {
            Err(rejection) if rejection.code == Code::Precondition && self.offset.is_none() => return Ok(()),
            page => page.map_err(|rejection| rejection.detail)?,
        };
        let line = |values: &[Value]| match values {
            [Value::Integer(key), Value::Integer(value)] => format!("{key} | {value}"),
            other => format!("{other:?}"),
        };
        for change in page.changes {
            let fits = change.old.iter().all(|old| self.rows.remove(&old.key) == Some(line(&old.values)))
                && change.new.iter().all(|new| self.rows.insert(new.key.clone(), line(&new.values)).is_none());
            if !fits {
                return Err(format!("{change:?} is inconsistent with the subscriber's copy"));
            }
        }
        if *self.offset.insert(page.next) != ShapeOffset::Following(page.newest) {
            return Ok(());
        }
        let mut rows: Vec<String> = self.rows.values().cloned().collect();
        rows.sort();
        table.sort();
        if rows != table {
            return Err(format!("at slot {}, the subscriber has {rows:?} but the table has {table:?}", page.newest));
        }
        self.compared += u32::from(!rows.is_empty());
        if self.compared.is_multiple_of(COMPARISONS_MAX) {
            self.offset = None;
            self.rows.clear();
        }
        Ok(())
    }
}
