//! Collects the rows that an operation changes, for programs that follow the changes of a database.

use d3b::Value;
use serde::{Deserialize, Serialize};

/// The most bytes of changed rows that are kept for one entry. If it has changed more, none of them is kept.
const ENTRY_BYTES_MAX: u64 = if cfg!(test) { 64 << 10 } else { 16 << 20 };

/// What an entry has changed in a database.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub struct Changes {
    /// The tables whose rows were changed. A table is here twice if its columns changed in between.
    pub tables: Vec<ChangedTable>,
    /// In the order of the changes.
    pub rows: Vec<ChangedRow>,
    /// Whether the schema has changed.
    pub schema: bool,
    /// Whether the rows are left out, because there are too many.
    pub left_out: bool,
}

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct ChangedTable {
    pub name: String,
    /// `None` for a column whose values SQLite computes when it reads them.
    pub columns: Vec<Option<String>>,
}

/// A row before and after a change. An inserted row has only `new`, a deleted one only `old`.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct ChangedRow {
    /// The place of its table in [`Changes::tables`].
    pub table: usize,
    pub old: Option<Vec<Value>>,
    pub new: Option<Vec<Value>>,
    /// The rowids of `old` and `new`; `None` if an older release has kept the row.
    #[serde(skip)]
    pub rowids: Option<[i64; 2]>,
}

impl Changes {
    /// Returns the bytes that are stored, and how many of them count. The rowids come last and do not count, so older releases
    /// read the bytes and keep as many changes.
    pub(crate) fn encode(&self) -> (Vec<u8>, usize) {
        let bytes = postcard::to_allocvec(self).expect("changes are made of what postcard can write");
        let (counted, rowids): (_, Vec<_>) = (bytes.len(), self.rows.iter().filter_map(|row| row.rowids).collect());
        (postcard::to_extend(&rowids, bytes).expect("postcard can write integers"), counted)
    }

    pub(crate) fn decode(bytes: &[u8]) -> postcard::Result<Changes> {
        let (mut changes, rest) = postcard::take_from_bytes::<Changes>(bytes)?;
        let rowids: Vec<[i64; 2]> = if rest.is_empty() { Vec::new() } else { postcard::from_bytes(rest)? };
        changes.rows.iter_mut().zip(rowids).for_each(|(row, rowids)| row.rowids = Some(rowids));
        Ok(changes)
    }
}

/// The changes of an operation that is under way.
#[derive(Debug, Default)]
pub(crate) struct Collector {
    changes: Changes,
    bytes: u64,
    /// The tables from here on have the columns of the current schema.
    current: usize,
    /// The savepoints of an interactive transaction, each with the number of changes before it.
    savepoints: Vec<(String, usize)>,
}

impl Collector {
    /// Whether further rows need not be added.
    pub fn is_full(&self) -> bool {
        self.changes.left_out
    }

    /// Adds a changed row, whose values take `bytes`.
    pub fn add(&mut self, table: &str, old: Option<Vec<Value>>, new: Option<Vec<Value>>, rowids: [i64; 2], bytes: u64) {
        self.bytes += bytes;
        if self.bytes > ENTRY_BYTES_MAX {
            self.changes.left_out = true;
            self.changes.rows = Vec::new();
        }
        if self.is_full() {
            return;
        }
        let tables = &mut self.changes.tables;
        let known = tables[self.current..].iter().position(|known| known.name == table);
        let table = match known {
            Some(at) => self.current + at,
            None => {
                tables.push(ChangedTable { name: table.to_owned(), columns: Vec::new() });
                tables.len() - 1
            }
        };
        self.changes.rows.push(ChangedRow { table, old, new, rowids: Some(rowids) });
    }

    /// The tables whose columns are not known yet.
    pub fn tables_without_columns(&self) -> Vec<String> {
        let tables = self.changes.tables[self.current..].iter().filter(|table| table.columns.is_empty());
        tables.map(|table| table.name.clone()).collect()
    }

    pub fn set_columns(&mut self, table: &str, columns: Vec<Option<String>>) {
        let tables = &mut self.changes.tables[self.current..];
        if let Some(table) = tables.iter_mut().find(|known| known.name == table) {
            table.columns = columns;
        }
    }

    /// The schema has changed, so the same tables may have other columns from now on.
    pub fn schema_changed(&mut self) {
        self.changes.schema = true;
        self.current = self.changes.tables.len();
    }

    /// How many changes there are. [`Collector::return_to`] takes it.
    pub fn count(&self) -> usize {
        self.changes.rows.len()
    }

    /// Drops the changes after the first `count`, because they were rolled back.
    pub fn return_to(&mut self, count: usize) {
        self.changes.rows.truncate(count);
    }

    pub fn set_savepoint(&mut self, name: &str) {
        self.savepoints.push((name.to_owned(), self.count()));
    }

    pub fn release_savepoint(&mut self, name: &str) {
        if let Some(at) = self.find_savepoint(name) {
            self.savepoints.truncate(at);
        }
    }

    pub fn roll_back_to_savepoint(&mut self, name: &str) {
        if let Some(at) = self.find_savepoint(name) {
            self.return_to(self.savepoints[at].1);
            self.savepoints.truncate(at + 1);
            // This may have brought back older columns.
            self.current = self.changes.tables.len();
        }
    }

    fn find_savepoint(&self, name: &str) -> Option<usize> {
        self.savepoints.iter().rposition(|(known, _)| known.eq_ignore_ascii_case(name))
    }

    /// The changes, if there are any. Those of tables that have no columns are left out: a table that was dropped, or one
    /// in which a virtual table keeps its data.
    pub fn finish(self) -> Option<Changes> {
        let mut changes = self.changes;
        let tables = &changes.tables;
        changes.rows.retain(|row| !tables[row.table].columns.is_empty());
        let has_any = !changes.rows.is_empty() || changes.schema || changes.left_out;
        has_any.then_some(changes)
    }
}
