//! Reads shapes: first a paginated copy of the rows as of one slot, then their changes.
//!
//! Reads are stateless, so any replica can serve the next page. A later page reads the current table and undoes the
//! changes that the [change feed](changes) has recorded since the copy's slot.
//!
//! * `plan` validates a shape against the schema and generates its SQL. `expression` translates client-supplied
//!   expressions, and `term` types them. `subquery` inlines the results of subqueries over tables.
//! * `scratch` is an empty in-memory copy of the table. Changed rows are inserted there so that SQLite itself evaluates
//!   the filter.
//!
//! The tests are in `d3bd/engine/src/tests/shapes.rs`, because they need the engine's log generator and lowered limits.

mod expression;
mod plan;
mod scratch;
mod subquery;
mod term;

use std::collections::HashSet;

use d3b::shape::{Shape, ShapeOffset};
use d3b::{Code, DatabaseName, Rejection, Slot, Value, mutant};
use d3b_engine::Changes;
use d3b_engine::reader::{CancelToken, ReadConnection, Readers, changes};
use d3b_sqlite::error::OperationError;
use d3b_sqlite::guard::Mode;
use d3b_sqlite::reservation::Reservation;

use plan::{CursorRange, StoredRow, TableIdentity};
use scratch::Scratch;
use term::redact;

pub use plan::{ShapeColumn, ShapePlan, ShapeRow};

/// A page of the copy may only end at a row whose key is at most this many bytes, because the key goes into a URL.
const CURSOR_BYTES_MAX: usize = 1 << 10;
/// Memory limit for a page that cannot be split, in bytes. The largest change feed entry fits, unless long column names
/// or generated columns inflate it.
const PAGE_BYTES_MAX: usize = if cfg!(test) { 4 << 20 } else { 128 << 20 };
/// Limits the changes that are replayed after a subset, in bytes of memory.
const REPLAY_BYTES_MAX: usize = 8 << 20;

/// A page of the initial copy, or of later changes.
#[derive(Debug)]
pub struct ShapePage {
    pub changes: Vec<ShapeChange>,
    /// The offset from which the client resumes.
    pub next: ShapeOffset,
    /// The last slot in the page that changed the shape or is a milestone of the change feed, otherwise zero. Clients that
    /// resume from there instead of `next` send equal requests, however often other tables change. The milestones keep
    /// them from falling behind the retained changes.
    pub shared: Slot,
    /// The database has no unread entries up to this slot, once `next` has reached it.
    pub newest: Slot,
    /// Memory reservation for `changes`.
    pub memory: Reservation,
}

/// A row of the initial copy (only `new`), or a row change. If both `old` and `new` are set, they differ and have the
/// same key.
#[derive(Debug, Clone, PartialEq)]
pub struct ShapeChange {
    pub slot: Slot,
    /// Orders the changes of one entry across all shapes.
    pub order: usize,
    /// The result of `d3b_txid()`, if the entry called it.
    pub txid: Option<u64>,
    pub old: Option<ShapeRow>,
    pub new: Option<ShapeRow>,
}

/// Reads the shapes of one database.
#[derive(Debug, Clone, Copy)]
pub struct ShapeReader<'r> {
    pub readers: &'r Readers,
    pub db: &'r DatabaseName,
    pub token: &'r CancelToken,
}

impl ShapeReader<'_> {
    /// Validates a shape against the current schema.
    ///
    /// # Errors
    ///
    /// Returns `db-not-found`; `not-found` if the table does not exist; or `bad-request`, `sql-error` or `forbidden`
    /// for invalid columns and filters.
    pub fn plan(self, shape: &Shape) -> Result<ShapePlan, Rejection> {
        self.readers
            .queries
            .in_snapshot(self.db, self.token, |connection| ShapePlan::new(connection, shape, self.token.reservation()))
    }

    /// Reads the page after `offset`. The caller must have waited for the offset's slot. A page ends after about
    /// `bytes_max` bytes, but never splits the changes of one entry.
    ///
    /// # Errors
    ///
    /// Returns `slot-compacted` if the client must refetch the shape; `precondition` if the change feed is disabled;
    /// `sql-error` if the filter fails for a row; or `overloaded` if the client's reads hold too much memory.
    pub fn read(self, plan: &ShapePlan, offset: &ShapeOffset, bytes_max: usize) -> Result<ShapePage, Rejection> {
        let ShapeReader { readers, db, token } = self;
        let committed = readers.progress.committed(db);
        let page = readers.queries.in_snapshot(db, token, |connection| {
            if TableIdentity::read(connection, &plan.table)?.as_ref() != Some(&plan.identity) {
                return Err(must_refetch("the table was changed or replaced"));
            }
            let mut newest = connection.state()?.0;
            // A client that merges the shapes of several databases waits for the idle ones to catch up.
            if let ShapeOffset::Following(_) = offset {
                newest = newest.max(committed);
            }
            let since = offset.slot().unwrap_or(newest);
            if since > newest {
                return Err(must_refetch("the database has not reached this offset"));
            }
            changes::check(connection, db, since.next(), newest)?;
            let reading =
                ShapeReading { connection, plan, since, newest, bytes_max, token, quiet_since: newest, scratch: None };
            reading.page(offset)
        });
        page.map_err(|rejection| if plan.is_restricted { redact(rejection) } else { rejection })
    }
}

fn must_refetch(cause: &str) -> OperationError {
    Rejection::new(Code::SlotCompacted, cause).with_hint("refetch the shape from the start").into()
}

/// A change to a row of the table, before it is filtered and projected.
struct ChangedRow<'r> {
    slot: Slot,
    /// The row's index among the entry's changes.
    index: usize,
    txid: Option<u64>,
    old: Option<StoredRow<'r>>,
    new: Option<StoredRow<'r>>,
}

/// A single read within a database snapshot.
struct ShapeReading<'r> {
    connection: &'r mut ReadConnection,
    plan: &'r ShapePlan,
    /// The slot of the client's copy.
    since: Slot,
    /// The slot of the snapshot.
    newest: Slot,
    bytes_max: usize,
    token: &'r CancelToken,
    /// No entry after this slot can have changed a subquery's result. Starts at the slot of the snapshot.
    quiet_since: Slot,
    /// Taken when the first changed row is found.
    scratch: Option<Scratch<'r>>,
}

impl ShapeReading<'_> {
    fn page(mut self, offset: &ShapeOffset) -> Result<ShapePage, OperationError> {
        let ShapeReading { plan, newest, token, .. } = self;
        let next = ShapeOffset::Following(newest);
        let mut page = ShapePage { changes: Vec::new(), next, shared: Slot::ZERO, newest, memory: token.reservation() };
        match offset {
            ShapeOffset::Start => self.copy(&[], &mut page)?,
            ShapeOffset::Now => {}
            ShapeOffset::Copying { after, .. } if plan.is_cursor(after) => self.copy(after, &mut page)?,
            ShapeOffset::Copying { .. } => return Err(must_refetch("the offset is not valid for this table")),
            ShapeOffset::Following(_) => self.follow(&mut page)?,
        }
        self.scratch.take().map_or(Ok(()), |scratch| scratch.release(self.connection))?;
        if let (ShapeOffset::Start, Some(from_ms)) = (offset, plan.replay_from_ms) {
            let memory = token.reservation();
            let slot = changes::rewind(self.connection, newest, from_ms, REPLAY_BYTES_MAX, memory, &[&plan.table])?;
            page.next = ShapeOffset::Following(slot);
        }
        self.check_subqueries().map(|()| page)
    }

    fn check_subqueries(&self) -> Result<(), OperationError> {
        let subqueries = &self.plan.subqueries;
        if !subqueries.is_verified(self.quiet_since, self.newest) && self.plan.has_stale_subquery(self.connection)? {
            return Err(must_refetch("the result of a subquery has changed"));
        }
        subqueries.set_verified(self.newest);
        Ok(())
    }

    /// Reads the page of the copy that starts after the cursor `after`, or at the first row if it is empty.
    fn copy(&mut self, after: &[Value], page: &mut ShapePage) -> Result<(), OperationError> {
        let plan = self.plan;
        // Rows that changed after the copy's slot are restored to their old versions in the scratch table. Their
        // current versions are skipped.
        let mut changed = HashSet::new();
        let mut changed_memory = self.token.reservation();
        let mut slot = if mutant!(ShapePartsReadAtLatest) { self.newest } else { self.since };
        while slot < self.newest {
            slot = self.changed_rows(slot, |scratch, ChangedRow { old, new, .. }| {
                for (row, is_old) in [(old, true), (new, false)] {
                    let Some(row) = row else { continue };
                    let cursor = plan.cursor_text(&row);
                    if changed.contains(&cursor) {
                        continue;
                    }
                    changed_memory
                        .grow(size_of::<String>() + cursor.len() + if is_old { size(row.values) } else { 0 })?;
                    if changed_memory.bytes() > PAGE_BYTES_MAX {
                        return Err(must_refetch("too many rows have changed since the copy started"));
                    }
                    changed.insert(cursor);
                    if is_old {
                        scratch.insert(row)?;
                    }
                }
                Ok(())
            })?;
        }

        let mut rows = Vec::new();
        let mut last = None;
        let connection = self.connection.connection();
        let guard = self.connection.guard();
        guard.set(Mode::Read);
        plan.select(connection, guard, CursorRange { after, last: &[] }, &mut page.memory, |cursor, row, bytes| {
            if changed.is_empty() || !changed.contains(&plan::literals(&cursor)) {
                rows.push(row);
            }
            if bytes > PAGE_BYTES_MAX {
                let detail = format!("the rows need more than {} MiB of memory", PAGE_BYTES_MAX >> 20);
                return Err(Rejection::new(Code::TooLarge, detail).with_hint("select fewer rows or columns").into());
            }
            let may_end = bytes >= self.bytes_max && !plan.is_subset() && size(&cursor) <= CURSOR_BYTES_MAX;
            last = may_end.then_some(cursor);
            Ok(!may_end)
        })?;
        if let Some(scratch) = &self.scratch {
            let range = CursorRange { after, last: last.as_deref().unwrap_or_default() };
            rows.extend(scratch.select(range, &mut page.memory)?);
        }

        let slot = self.since;
        page.changes =
            rows.into_iter().map(|row| ShapeChange { slot, order: 0, txid: None, old: None, new: Some(row) }).collect();
        page.next = last.map_or(ShapeOffset::Following(slot), |after| ShapeOffset::Copying { slot, after });
        Ok(())
    }

    /// Reads the next changes. A row that enters or leaves the filter, or whose key changes, appears as an insert or
    /// a delete.
    fn follow(&mut self, page: &mut ShapePage) -> Result<(), OperationError> {
        let ShapePage { changes, memory, .. } = page;
        let last = self.changed_rows(self.since, |scratch, ChangedRow { slot, index, txid, old, new }| {
            // A key change takes two places.
            let order = 2 * index;
            let [old, new] = [old, new].map(|row| row.map_or(Ok(None), |row| scratch.evaluate(row, memory)));
            if memory.bytes() > PAGE_BYTES_MAX {
                return Err(must_refetch("the changed rows are too large for one response"));
            }
            match (old?, new?) {
                (old, new) if old == new => {}
                (Some(old), Some(new)) if old.key != new.key => {
                    changes.push(ShapeChange { slot, order, txid, old: Some(old), new: None });
                    changes.push(ShapeChange { slot, order: order + 1, txid, old: None, new: Some(new) });
                }
                (old, new) => changes.push(ShapeChange { slot, order, txid, old, new }),
            }
            Ok(())
        })?;
        let milestone = changes::milestone(self.connection, self.since, last)?;
        page.shared = milestone.max(changes.last().map(|change| change.slot)).unwrap_or_default();
        page.next = ShapeOffset::Following(last);
        Ok(())
    }

    /// Reads one page of the change feed after slot `after`, and calls `take` for each changed row of the table.
    /// Returns the page's last slot.
    fn changed_rows(
        &mut self,
        after: Slot,
        mut take: impl FnMut(&Scratch<'_>, ChangedRow<'_>) -> Result<(), OperationError>,
    ) -> Result<Slot, OperationError> {
        let page = changes::read(self.connection, after.next(), self.newest, self.bytes_max, self.token.reservation())?;
        if page.next > self.newest {
            let last = page.entries.iter().rfind(|entry| self.plan.subqueries.may_change(&entry.changes));
            self.quiet_since = last.map_or(after, |entry| entry.slot);
        }
        if let Some(entry) = page.entries.iter().find(|entry| entry.changes.invalidates(&self.plan.table)) {
            return Err(must_refetch(match entry.changes {
                Changes { left_out: true, .. } => "a single write changed more rows than the change feed can capture",
                Changes { schema: true, .. } => "the table was changed or replaced",
                _ => "a changed row contains text that is not valid Unicode",
            }));
        }
        for changes::ChangedEntry { slot, changes, .. } in &page.entries {
            for (index, row) in
                changes.rows.iter().enumerate().filter(|(_, row)| changes.tables[row.table].name == self.plan.table)
            {
                let [old, new] = row.rowids;
                let scratch = match &mut self.scratch {
                    Some(scratch) => scratch,
                    None => self.scratch.insert(Scratch::take(self.connection, self.plan, self.token)?),
                };
                let old = row.old.as_deref().map(|values| StoredRow { rowid: old, values });
                let new = row.new.as_deref().map(|values| StoredRow { rowid: new, values });
                take(scratch, ChangedRow { slot: *slot, index, txid: changes.txid, old, new })?;
            }
        }
        Ok(page.next.previous())
    }
}

/// In bytes.
fn size(values: &[Value]) -> usize {
    values.iter().map(|value| value.as_ref().size() + size_of::<Value>()).sum()
}
