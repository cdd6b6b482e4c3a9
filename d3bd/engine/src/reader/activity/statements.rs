//! Totals for each normalized statement of each database, in bounded memory.
//!
//! A database that reaches its own limit loses its statements that have recently taken the least time. At the limit for all
//! databases, the one that holds the most memory does. So a database can only displace those that hold more than itself.

use std::collections::BTreeSet;
use std::sync::Arc;

use d3b::DatabaseId;
use d3b::api::statements::StatementTotals;
use d3b_sqlite::runs::StatementRun;
use foldhash::HashMap;

/// Memory limits, in bytes.
const DATABASE_BYTES_MAX: usize = if cfg!(test) { 16 << 10 } else { 256 << 10 };
const TOTAL_BYTES_MAX: usize = if cfg!(test) { 64 << 10 } else { 16 << 20 };

/// Memory per statement besides its text, in bytes.
const STATEMENT_OVERHEAD: usize = 256;

pub(in crate::reader) struct ListedStatement {
    pub database: DatabaseId,
    pub statement: Arc<str>,
    pub totals: StatementTotals,
}

#[derive(Default)]
pub(super) struct Statements {
    databases: HashMap<DatabaseId, Table>,
    /// Each table's [`Table::bytes`].
    by_size: BTreeSet<(usize, DatabaseId)>,
    /// Their sum.
    bytes: usize,
}

#[derive(Default)]
struct Table {
    statements: HashMap<Arc<str>, Counts>,
    bytes: usize,
}

#[derive(Default)]
struct Counts {
    calls: u64,
    time_ns: u64,
    rows: d3b::RowUsage,
    /// Like `time_ns`, but halved at each eviction in its table.
    recent_ns: u64,
}

impl Counts {
    fn add(&mut self, run: &StatementRun) {
        let time_ns = run.time.as_nanos() as u64;
        self.calls += 1;
        self.time_ns += time_ns;
        self.rows += run.rows;
        self.recent_ns += time_ns;
    }

    fn totals(&self) -> StatementTotals {
        let Counts { calls, time_ns, rows, .. } = *self;
        StatementTotals { calls, time_us: time_ns / 1_000, rows_read: rows.read, rows_written: rows.written }
    }
}

fn size(statement: &str) -> usize {
    statement.len() + STATEMENT_OVERHEAD
}

impl Table {
    /// Removes a quarter of the statements, so that sorting them is rare.
    fn evict(&mut self) {
        let mut kept: Vec<_> = std::mem::take(&mut self.statements).into_iter().collect();
        kept.sort_unstable_by_key(|(_, counts)| std::cmp::Reverse(counts.recent_ns));
        kept.truncate(kept.len() * 3 / 4);
        kept.iter_mut().for_each(|(_, counts)| counts.recent_ns /= 2);
        self.bytes = kept.iter().map(|(statement, _)| size(statement)).sum();
        self.statements = kept.into_iter().collect();
    }
}

impl Statements {
    pub fn add(&mut self, id: DatabaseId, run: &StatementRun) {
        if let Some(counts) = self.databases.get_mut(&id).and_then(|table| table.statements.get_mut(&*run.statement)) {
            return counts.add(run);
        }
        let bytes = size(&run.statement);
        self.resize(id, |table| {
            while table.bytes > 0 && table.bytes + bytes > DATABASE_BYTES_MAX {
                table.evict();
            }
            table.bytes += bytes;
            table.statements.entry(Arc::clone(&run.statement)).or_default().add(run);
        });
        while self.bytes > TOTAL_BYTES_MAX
            && let Some(&(_, largest)) = self.by_size.last()
        {
            self.resize(largest, Table::evict);
        }
    }

    pub fn forget(&mut self, id: DatabaseId) {
        self.resize(id, |table| *table = Table::default());
    }

    /// Returns the statements of some databases, or of all.
    pub fn list(&self, only: Option<&[DatabaseId]>) -> Vec<ListedStatement> {
        let tables: Vec<_> = match only {
            Some(ids) => ids.iter().filter_map(|id| self.databases.get_key_value(id)).collect(),
            None => self.databases.iter().collect(),
        };
        let statements = tables.into_iter().flat_map(|(id, table)| {
            table.statements.iter().map(|(statement, counts)| ListedStatement {
                database: *id,
                statement: Arc::clone(statement),
                totals: counts.totals(),
            })
        });
        statements.collect()
    }

    /// Makes a change to a table that may affect its size. Empty tables are not kept.
    fn resize(&mut self, id: DatabaseId, change: impl FnOnce(&mut Table)) {
        let mut table = self.databases.remove(&id).unwrap_or_default();
        self.by_size.remove(&(table.bytes, id));
        self.bytes -= table.bytes;
        change(&mut table);
        if table.bytes > 0 {
            self.bytes += table.bytes;
            self.by_size.insert((table.bytes, id));
            self.databases.insert(id, table);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    fn id(n: u64) -> DatabaseId {
        DatabaseId::derive(&d3b::DatabaseName::new("db").unwrap(), &n.to_string())
    }

    fn run(statement: &str, micros: u64) -> StatementRun {
        StatementRun {
            statement: statement.into(),
            time: Duration::from_micros(micros),
            rows: d3b::RowUsage::default(),
        }
    }

    fn held(statements: &Statements, only: Option<&[DatabaseId]>) -> usize {
        statements.list(only).iter().map(|it| size(&it.statement)).sum()
    }

    #[test]
    fn a_full_database_keeps_its_costly_statements() {
        let mut statements = Statements::default();
        for n in 0..1_000 {
            statements.add(id(0), &run("frequent", 1));
            statements.add(id(0), &run(&format!("SELECT c{n}"), 1));
            assert!(held(&statements, None) <= DATABASE_BYTES_MAX);
        }
        let listed = statements.list(None);
        let calls = |text| listed.iter().find(|it| &*it.statement == text).map(|it| it.totals.calls);
        assert_eq!(["frequent", "SELECT c0", "SELECT c999"].map(calls), [Some(1_000), None, Some(1)]);
    }

    #[test]
    fn noisy_databases_do_not_displace_a_quiet_one() {
        let mut statements = Statements::default();
        ["a", "b", "c"].iter().for_each(|text| statements.add(id(0), &run(text, 1)));
        for n in 0..2_000 {
            statements.add(id(1 + n % 20), &run(&format!("SELECT c{n}"), 1_000));
            assert!(held(&statements, None) <= TOTAL_BYTES_MAX);
        }
        assert!(held(&statements, None) > TOTAL_BYTES_MAX / 2);
        assert_eq!(statements.list(Some(&[id(0)])).len(), 3);
        (0..=20).for_each(|n| statements.forget(id(n)));
        assert_eq!((statements.bytes, statements.databases.len(), statements.by_size.len()), (0, 0, 0));
    }
}
