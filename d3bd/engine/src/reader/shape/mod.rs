//! Reads shapes: first a copy of the rows at one slot, in parts, and then their changes.
//!
//! Nothing is kept between two reads, so any replica can give the next part. A later part reads the table as it is now, and
//! takes back what the [change feed](crate::database::changes) has since the slot of the copy.
//!
//! * `plan` checks a shape against the schema, and makes its SQL. `expression` confines what clients have written.
//! * `scratch` is an empty twin of the table. A changed row is put there, so that SQLite itself evaluates the filter.

mod expression;
mod plan;
mod scratch;

use std::collections::HashSet;

use d3b::shape::{Shape, ShapeOffset};
use d3b::{Code, DatabaseName, Rejection, Slot, Value};
use d3b_sqlite::error::OperationError;
use d3b_sqlite::guard::Mode;
use d3b_sqlite::reservation::Reservation;

use super::connection::ReadConnection;
use super::{CancelToken, Readers, changes};
use crate::planted::{self, Planted};
use plan::{SelectedRow, StoredRow, TableIdentity};
use scratch::Scratch;

pub use plan::{ShapeColumn, ShapePlan, ShapeRow};

/// A part of a copy only ends at a row whose key has at most this many bytes, because the key goes into a URL.
const CURSOR_BYTES_MAX: usize = 1 << 10;
/// The most memory for the rows of a page that cannot end earlier, in bytes. The largest entry of the change feed fits, unless
/// long column names or generated columns inflate it.
const PAGE_BYTES_MAX: usize = if cfg!(test) { 4 << 20 } else { 128 << 20 };

/// A part of a copy, or some changes.
#[derive(Debug)]
pub struct ShapePage {
    pub changes: Vec<ShapeChange>,
    /// Where the client goes on.
    pub next: ShapeOffset,
    /// The last slot that the database has applied.
    pub newest: Slot,
    /// The memory of `changes`.
    pub memory: Reservation,
}

/// A row of a copy, which has only `new`, or the change of a row. If there are `old` and `new`, they differ and have the same key.
#[derive(Debug, Clone, PartialEq)]
pub struct ShapeChange {
    pub slot: Slot,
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
    /// Checks a shape against the schema as it is now.
    ///
    /// # Errors
    /// `db-not-found`; `not-found` for the table; `bad-request`, `sql-error` or `forbidden` for columns and filters.
    pub fn plan(self, shape: &Shape) -> Result<ShapePlan, Rejection> {
        self.in_snapshot(|connection| ShapePlan::new(connection, shape, self.token.reservation()))
    }

    /// Reads what follows an offset. The caller has waited for the slot of the offset. A page ends after about `bytes_max` bytes,
    /// but never within the changes of one entry.
    ///
    /// # Errors
    /// `slot-compacted` if the client must begin anew; `precondition` if the database does not keep its changes; `sql-error` if
    /// the filter fails for a row; `overloaded` if the client's reads hold too much memory.
    pub fn read(self, plan: &ShapePlan, offset: &ShapeOffset, bytes_max: usize) -> Result<ShapePage, Rejection> {
        let ShapeReader { db, token, .. } = self;
        self.in_snapshot(|connection| {
            if TableIdentity::read(connection, &plan.table)?.as_ref() != Some(&plan.identity) {
                return Err(begin_anew("the table was changed or replaced"));
            }
            let newest = connection.state()?.0;
            let since = match offset {
                ShapeOffset::Start | ShapeOffset::Now => newest,
                ShapeOffset::Copying { slot, .. } | ShapeOffset::Following(slot) => *slot,
            };
            if since > newest {
                return Err(begin_anew("the database has not reached this offset"));
            }
            changes::check(connection, db, since.next(), newest)?;
            let mut reading = ShapeReading { connection, plan, since, newest, bytes_max, token };
            match offset {
                ShapeOffset::Start => reading.copy(&[]),
                ShapeOffset::Now => {
                    let next = ShapeOffset::Following(newest);
                    Ok(ShapePage { changes: Vec::new(), next, newest, memory: token.reservation() })
                }
                ShapeOffset::Copying { after, .. } if plan.is_cursor(after) => reading.copy(after),
                ShapeOffset::Copying { .. } => Err(begin_anew("the offset does not fit the table")),
                ShapeOffset::Following(_) => reading.follow(),
            }
        })
        .map_err(|rejection| if plan.is_restricted { redact(rejection) } else { rejection })
    }

    fn in_snapshot<T>(
        self,
        read: impl FnOnce(&mut ReadConnection) -> Result<T, OperationError>,
    ) -> Result<T, Rejection> {
        let ShapeReader { readers, db, token } = self;
        readers.on_database(readers.existing(db)?, token.deadline(), |connection| {
            connection.run_cancellable(token, |connection| connection.snapshot(read))
        })
    }
}

/// SQLite's messages can quote values, and the grant's filter and generated columns are evaluated on hidden data.
fn redact(rejection: Rejection) -> Rejection {
    if !matches!(rejection.code, Code::SqlError | Code::Constraint) {
        return rejection;
    }
    Rejection::new(rejection.code, "a filter or a generated column failed for a row")
        .with_hint("a shape token gets no details; run the filter in a query to see the error")
}

fn begin_anew(cause: &str) -> OperationError {
    Rejection::new(Code::SlotCompacted, cause).with_hint("read the shape from its beginning").into()
}

/// One read, within a snapshot of the database.
struct ShapeReading<'r> {
    connection: &'r mut ReadConnection,
    plan: &'r ShapePlan,
    /// The slot of the client's copy.
    since: Slot,
    /// The slot of the snapshot.
    newest: Slot,
    bytes_max: usize,
    token: &'r CancelToken,
}

impl ShapeReading<'_> {
    /// The part of the copy that begins after a cursor, or at the first row if that is empty.
    fn copy(&mut self, after: &[Value]) -> Result<ShapePage, OperationError> {
        let plan = self.plan;
        // The twin gets the rows that were changed since, as they were before. Their present forms are left out.
        let mut changed = HashSet::new();
        let mut scratch = None;
        let mut changed_memory = self.token.reservation();
        let mut slot = if planted::breaks(Planted::PartsOfCopyAsOfNow) { self.newest } else { self.since };
        while slot < self.newest {
            slot = self.changed_rows(slot, &mut scratch, |scratch, _, old, new| {
                for (row, is_old) in [(old, true), (new, false)] {
                    let Some(row) = row else { continue };
                    let cursor = plan.cursor_text(&row);
                    if changed.contains(&cursor) {
                        continue;
                    }
                    changed_memory
                        .grow(size_of::<String>() + cursor.len() + if is_old { size(row.values) } else { 0 })?;
                    if changed_memory.bytes() > PAGE_BYTES_MAX {
                        return Err(begin_anew("too many rows have changed since the copy started"));
                    }
                    changed.insert(cursor);
                    if is_old {
                        scratch.insert(plan, row)?;
                    }
                }
                Ok(())
            })?;
        }

        let mut rows = Vec::new();
        let mut memory = self.token.reservation();
        let mut last = None;
        let (connection, guard, ..) = self.connection.parts();
        guard.set(Mode::Read);
        plan.select(connection, guard, (after, &[]), &mut memory, |SelectedRow { cursor, row }, bytes| {
            if changed.is_empty() || !changed.contains(&plan::literals(&cursor)) {
                rows.push(row);
            }
            if bytes > PAGE_BYTES_MAX {
                let detail = format!("the rows need more than {} MiB of memory", PAGE_BYTES_MAX >> 20);
                return Err(Rejection::new(Code::TooLarge, detail).with_hint("ask for fewer rows or columns").into());
            }
            let may_end = bytes >= self.bytes_max && !plan.is_subset() && size(&cursor) <= CURSOR_BYTES_MAX;
            last = may_end.then_some(cursor);
            Ok(!may_end)
        })?;
        if let Some(scratch) = scratch {
            rows.extend(scratch.select(plan, (after, last.as_deref().unwrap_or_default()), &mut memory)?);
            scratch.give_back(self.connection)?;
        }

        let slot = self.since;
        let changes = rows.into_iter().map(|row| ShapeChange { slot, old: None, new: Some(row) }).collect();
        let next = last.map_or(ShapeOffset::Following(slot), |after| ShapeOffset::Copying { slot, after });
        Ok(ShapePage { changes, next, newest: self.newest, memory })
    }

    /// The next changes. A row that enters or leaves the filter, or gets another key, is inserted or deleted.
    fn follow(&mut self) -> Result<ShapePage, OperationError> {
        let plan = self.plan;
        let mut changes = Vec::new();
        let mut scratch = None;
        let mut memory = self.token.reservation();
        let last = self.changed_rows(self.since, &mut scratch, |scratch, slot, old, new| {
            let [old, new] = [old, new].map(|row| row.map_or(Ok(None), |row| scratch.evaluate(plan, row, &mut memory)));
            if memory.bytes() > PAGE_BYTES_MAX {
                return Err(begin_anew("the changed rows are too large for one response"));
            }
            match (old?, new?) {
                (old, new) if old == new => {}
                (Some(old), Some(new)) if old.key != new.key => {
                    changes.push(ShapeChange { slot, old: Some(old), new: None });
                    changes.push(ShapeChange { slot, old: None, new: Some(new) });
                }
                (old, new) => changes.push(ShapeChange { slot, old, new }),
            }
            Ok(())
        })?;
        scratch.map_or(Ok(()), |scratch| scratch.give_back(self.connection))?;
        Ok(ShapePage { changes, next: ShapeOffset::Following(last), newest: self.newest, memory })
    }

    /// Passes on the table's rows in a page of the change feed that begins after a slot. Returns the last slot of the page.
    fn changed_rows(
        &mut self,
        after: Slot,
        scratch: &mut Option<Scratch>,
        mut take: impl FnMut(&Scratch, Slot, Option<StoredRow<'_>>, Option<StoredRow<'_>>) -> Result<(), OperationError>,
    ) -> Result<Slot, OperationError> {
        let page = changes::read(self.connection, after.next(), self.newest, self.bytes_max, self.token.reservation())?;
        if page.entries.iter().any(|entry| entry.changes.schema) {
            return Err(begin_anew("the schema has changed"));
        }
        for changes::ChangedEntry { slot, changes, .. } in &page.entries {
            if changes.left_out {
                return Err(begin_anew("one write has changed more rows than the change feed keeps"));
            }
            for row in changes.rows.iter().filter(|row| changes.tables[row.table].name == self.plan.table) {
                let [old, new] = row.rowids.ok_or_else(|| begin_anew("an older release has kept these changes"))?;
                let scratch = match scratch {
                    Some(scratch) => scratch,
                    None => scratch.insert(Scratch::take(self.connection, self.plan, self.token)?),
                };
                let old = row.old.as_deref().map(|values| StoredRow { rowid: old, values });
                take(scratch, *slot, old, row.new.as_deref().map(|values| StoredRow { rowid: new, values }))?;
            }
        }
        Ok(page.next.previous())
    }
}

/// In bytes.
fn size(values: &[Value]) -> usize {
    values.iter().map(|value| value.as_ref().size() + size_of::<Value>()).sum()
}
