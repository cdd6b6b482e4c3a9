//! Collects the rows that an operation changes, for change data capture.

use d3b::Value;
use d3b_sqlite::error::OperationError;
use d3b_sqlite::reservation::Reservation;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use crate::database::rows::undecodable;

/// Maximum size of the values and names captured for one entry, in bytes. Beyond that, none of its rows are captured.
const ENTRY_BYTES_MAX: usize = if cfg!(test) { 64 << 10 } else { 16 << 20 };

/// The same limit with overhead included. It bounds the memory of the writer and of each reader.
const ENTRY_MEMORY_MAX: usize = 4 * ENTRY_BYTES_MAX;

/// Memory overhead per value or name. Not `size_of`, because all replicas must capture the same changes.
const VALUE_OVERHEAD: usize = 32;

/// Memory overhead per changed row or table.
const ROW_OVERHEAD: usize = 128;

/// Memory limit for [`Changes::incomplete`], in bytes.
const INCOMPLETE_MEMORY_MAX: usize = 256 << 10;

/// The changes that one entry made to a database.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub struct Changes {
    /// The tables whose rows changed. A table appears again if its columns changed within the entry.
    pub tables: Vec<ChangedTable>,
    /// In execution order.
    pub rows: Vec<ChangedRow>,
    /// Whether the schema changed.
    pub schema: bool,
    /// Whether the rows were omitted because they exceed the size limit.
    pub left_out: bool,
    /// The tables whose changes `rows` does not fully describe. If there are too many to list, this is empty and
    /// `left_out` is set.
    pub incomplete: Vec<String>,
    /// The result of `d3b_txid()`, if the entry called it.
    pub txid: Option<u64>,
}

#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub struct ChangedTable {
    pub name: String,
    /// Column names; `None` for a virtual generated column.
    pub columns: Vec<Option<String>>,
    /// Whether each column is declared as BOOLEAN.
    pub booleans: Vec<bool>,
}

/// A row before and after a change. An inserted row has only `new`, a deleted row only `old`.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct ChangedRow {
    /// Index into [`Changes::tables`].
    pub table: usize,
    pub old: Option<Vec<Value>>,
    pub new: Option<Vec<Value>>,
    /// The rowids of `old` and `new`.
    pub rowids: [i64; 2],
}

impl Changes {
    /// Whether a copy of `table` must be reloaded after this entry.
    #[must_use]
    pub fn invalidates(&self, table: &str) -> bool {
        self.left_out && self.incomplete.is_empty() || self.incomplete.iter().any(|it| it.eq_ignore_ascii_case(table))
    }

    /// Decodes row by row, charging `memory` incrementally: an empty value takes one byte encoded but 32 in memory.
    ///
    /// # Errors
    ///
    /// Returns `overloaded` if the memory budget is exhausted, or a failure if the bytes are corrupt.
    pub(crate) fn decode(mut bytes: &[u8], memory: &mut Reservation) -> Result<Changes, OperationError> {
        memory.grow(bytes.len())?;
        let mut changes = Changes::default();
        for _ in 0..take::<usize>(&mut bytes)? {
            let table: ChangedTable = take(&mut bytes)?;
            memory.grow(ROW_OVERHEAD + table.columns.len() * VALUE_OVERHEAD)?;
            changes.tables.push(table);
        }
        for _ in 0..take::<usize>(&mut bytes)? {
            let row: ChangedRow = take(&mut bytes)?;
            memory.grow(ROW_OVERHEAD + row.old.iter().chain(&row.new).flatten().count() * VALUE_OVERHEAD)?;
            changes.rows.push(row);
        }
        (changes.schema, changes.left_out, changes.incomplete, changes.txid) = take(&mut bytes)?;
        Ok(changes)
    }
}

/// Decodes a value from the start of `bytes`, and advances past it.
fn take<T: DeserializeOwned>(bytes: &mut &[u8]) -> rusqlite::Result<T> {
    let (value, rest) = postcard::take_from_bytes(bytes).map_err(undecodable)?;
    *bytes = rest;
    Ok(value)
}

/// Accumulates the changes of the running operation.
#[derive(Debug, Default)]
pub(crate) struct Collector {
    changes: Changes,
    /// Total size of all values and names so far, including rolled-back ones.
    bytes: usize,
    /// Overhead of those values and names, in bytes.
    overhead: usize,
    /// Index of the first table entry that reflects the current schema.
    current: usize,
    /// Memory used by the names of incomplete tables so far, in bytes.
    incomplete_bytes: usize,
}

/// The number of changed rows and incomplete tables at a savepoint.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct Extent {
    pub rows: usize,
    incomplete: usize,
}

impl Collector {
    /// Charges for one row or table with `count` values or names totalling `bytes`. Returns whether it may be captured.
    /// Once a limit is exceeded, discards everything.
    fn charge(&mut self, count: usize, bytes: usize) -> bool {
        self.bytes += bytes;
        self.overhead += ROW_OVERHEAD + count * VALUE_OVERHEAD;
        if self.bytes > ENTRY_BYTES_MAX || self.bytes + self.overhead > ENTRY_MEMORY_MAX {
            self.leave_out();
        }
        !self.changes.left_out
    }

    fn leave_out(&mut self) {
        self.changes.left_out = true;
        self.changes.rows = Vec::new();
        self.current = 0;
        for table in std::mem::take(&mut self.changes.tables) {
            self.invalidate(&table.name);
        }
    }

    /// Records that the captured rows are not enough to keep a copy of `table` correct.
    pub fn invalidate(&mut self, table: &str) {
        if self.incomplete_bytes > INCOMPLETE_MEMORY_MAX || self.changes.incomplete.iter().any(|known| known == table) {
            return;
        }
        self.incomplete_bytes += VALUE_OVERHEAD + table.len();
        self.changes.incomplete.push(table.to_owned());
        if self.incomplete_bytes > INCOMPLETE_MEMORY_MAX {
            self.changes.incomplete.clear();
            self.leave_out();
        }
    }

    /// Adds a changed row with `count` values totalling `bytes`. `copy` returns the old and new values, and is called
    /// only after the charge succeeds.
    pub fn add(
        &mut self,
        table: &str,
        rowids: [i64; 2],
        count: usize,
        bytes: usize,
        copy: impl FnOnce() -> [Option<Vec<Value>>; 2],
    ) {
        if !self.charge(count, bytes) {
            return self.invalidate(table);
        }
        let known = self.changes.tables[self.current..].iter().position(|known| known.name == table);
        let table = match known {
            Some(at) => self.current + at,
            None if !self.charge(0, table.len()) => return self.invalidate(table),
            None => {
                self.changes.tables.push(ChangedTable { name: table.to_owned(), ..ChangedTable::default() });
                self.changes.tables.len() - 1
            }
        };
        let [old, new] = copy();
        // Invalid UTF-8 grows when it is converted. The next charge checks the excess.
        let copied: usize = old.iter().chain(&new).flatten().map(|value| value.as_ref().size()).sum();
        self.bytes += copied.saturating_sub(bytes);
        self.changes.rows.push(ChangedRow { table, old, new, rowids });
    }

    /// The tables whose columns are not known yet.
    pub fn tables_without_columns(&self) -> Vec<String> {
        let tables = self.changes.tables[self.current..].iter().filter(|table| table.columns.is_empty());
        tables.map(|table| table.name.clone()).collect()
    }

    pub fn set_columns(&mut self, described: &ChangedTable) {
        let ChangedTable { name, columns, .. } = described;
        if !self.charge(columns.len(), columns.iter().flatten().map(String::len).sum()) {
            return;
        }
        let tables = &mut self.changes.tables[self.current..];
        if let Some(table) = tables.iter_mut().find(|known| known.name == *name) {
            table.clone_from(described);
        }
    }

    /// Records a schema change, after which the same tables may have different columns.
    pub fn schema_changed(&mut self) {
        self.changes.schema = true;
        self.current = self.changes.tables.len();
    }

    pub fn set_txid(&mut self, txid: u64) {
        self.changes.txid = Some(txid);
    }

    /// Discards the changes after the first `count`, because they were rolled back.
    pub fn return_to(&mut self, count: usize) {
        self.changes.rows.truncate(count);
    }

    pub fn extent(&self) -> Extent {
        Extent { rows: self.changes.rows.len(), incomplete: self.changes.incomplete.len() }
    }

    pub fn roll_back_to(&mut self, savepoint: Extent) {
        self.return_to(savepoint.rows);
        // Leaving rows out also invalidates the tables that changed before the savepoint.
        if !self.changes.left_out {
            self.changes.incomplete.truncate(savepoint.incomplete);
        }
        // The rollback may have restored an older schema.
        self.current = self.changes.tables.len();
    }

    /// Returns the changes, if any. Omits tables without known columns: dropped tables and shadow tables.
    pub fn finish(self) -> Option<Changes> {
        let mut changes = self.changes;
        debug_assert!(!changes.left_out || changes.rows.is_empty(), "rows are left out entirely or not at all");
        let tables = &changes.tables;
        changes.rows.retain(|row| !tables[row.table].columns.is_empty());
        let has_any = !changes.rows.is_empty() || changes.schema || changes.left_out || !changes.incomplete.is_empty();
        has_any.then_some(changes)
    }
}
