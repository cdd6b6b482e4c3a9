//! Rowid reservations, which keep `BEGIN CONCURRENT` transactions from generating the same rowids.
//!
//! A replica reserves a range through the log, as from a sequence, and its transactions take their rowids from it. The
//! database stores only the first unreserved rowid of each table, and all other inserts start there.
//!
//! Each statement of an interactive transaction records how its rowids were chosen ([`RowidRule`]), and the replay at
//! commit follows that record. Reservations only prevent conflicts: a pinned rowid that is in use fails the commit.

use std::collections::{BTreeMap, BTreeSet, HashMap, VecDeque};
use std::ops::Range;
use std::sync::Arc;

use d3b::sql::quoted_name;
use d3b::{Code, Rejection, RowidRule, StatementResult, Value, mutant};
use d3b_sqlite::error::OperationError;
use d3b_sqlite::rowids::NewRowid;

use crate::database::rows::encode;
use crate::database::{Database, InternalSql};

/// Maximum memory size of one statement's rules, in bytes.
const RULE_BYTES_MAX: usize = 4 << 20;

/// The first unreserved rowid, by table name. Tables without reservations are omitted.
pub(crate) type Reservations = Arc<BTreeMap<String, i64>>;

/// Returns the rowid for an insert outside a concurrent transaction.
pub(crate) fn unreserved(reservations: &Reservations, new: NewRowid<'_>) -> i64 {
    reservations.get(new.table).map_or(new.next, |first| new.next.max(*first))
}

/// Reserves `count` rowids, starting `gap` after the rowid that an insert would get. The result is one row with the first of them.
///
/// # Errors
///
/// Returns `sql-error` if the table does not exist or has too few rowids left.
pub(crate) fn reserve(
    database: &mut Database,
    table: &str,
    count: u32,
    gap: u32,
) -> Result<StatementResult, OperationError> {
    let refusal = || Rejection::new(Code::SqlError, format!("cannot reserve rowids in table {table:?}"));
    // An uploaded table may depend on a function or collation that d3b does not have.
    let highest = highest_rowid(database, table).map_err(|error| database.guard.failure(error))?;
    let first = highest.ok_or_else(refusal)?.saturating_add(1);
    let unreserved = database.reservations.get(table).filter(|_| !mutant!(RowidReservedTwice));
    let first = unreserved.map_or(first, |unreserved| first.max(*unreserved)).saturating_add(gap.into());
    let end = first.checked_add(count.into()).filter(|end| *end < i64::MAX).ok_or_else(refusal)?;
    Arc::make_mut(&mut database.reservations).insert(table.to_owned(), end);
    store(database)?;
    Ok(StatementResult { rows: vec![vec![Value::Integer(first)]], ..StatementResult::default() })
}

/// Returns the highest rowid that a table has or, with AUTOINCREMENT, ever had. Returns `None` if there is no such table,
/// or if its columns hide the rowid.
fn highest_rowid(database: &Database, table: &str) -> rusqlite::Result<Option<i64>> {
    if !exists(database, table)? {
        return Ok(None);
    }
    let Some(alias) = alias(database, "main", table)? else { return Ok(None) };
    let sql = format!("SELECT coalesce(max({alias}), 0) FROM main.{} NOT INDEXED", quoted_name(table));
    let highest: i64 = database.connection.query_row(&sql, [], |row| row.get(0))?;
    if !exists(database, "sqlite_sequence")? {
        return Ok(Some(highest));
    }
    let sql = "/*d3b*/SELECT coalesce(max(CAST(seq AS INTEGER)), ?2) FROM main.sqlite_sequence WHERE name = ?1";
    let sequence: i64 = database.value(sql, rusqlite::params![table, highest])?;
    Ok(Some(highest.max(sequence)))
}

/// Returns a name for a table's rowid, unless it has none or its columns hide it.
pub(crate) fn alias(database: &impl InternalSql, schema: &str, table: &str) -> rusqlite::Result<Option<String>> {
    // `index_info` of a table has rows only if it is WITHOUT ROWID.
    let sql = "/*d3b*/SELECT column1 FROM (VALUES('rowid'), ('_rowid_'), ('oid')) \
               WHERE NOT EXISTS(SELECT 1 FROM temp.pragma_table_xinfo(?1, ?2) WHERE name = column1 COLLATE NOCASE) \
               AND NOT EXISTS(SELECT 1 FROM temp.pragma_index_info(?1, ?2))";
    database.find(sql, [table, schema], |row| row.get(0))
}

fn exists(database: &Database, table: &str) -> rusqlite::Result<bool> {
    let sql = "/*d3b*/SELECT 1 FROM main.sqlite_schema WHERE type = 'table' AND name = ? AND rootpage > 0";
    database.own(sql)?.exists([table])
}

/// Removes the reservations of tables that no longer exist.
pub(crate) fn prune(database: &mut Database) -> rusqlite::Result<()> {
    let before = database.reservations.len();
    if before == 0 {
        return Ok(());
    }
    let sql = "/*d3b*/SELECT name FROM main.sqlite_schema WHERE type = 'table' AND rootpage > 0";
    let tables = BTreeSet::from_iter(database.list(sql, [], |row| Ok(row.get_ref(0)?.as_bytes()?.to_vec()))?);
    Arc::make_mut(&mut database.reservations).retain(|table, _| tables.contains(table.as_bytes()));
    if before == database.reservations.len() { Ok(()) } else { store(database) }
}

fn store(database: &Database) -> rusqlite::Result<()> {
    let bytes = encode(&*database.reservations);
    database.own("/*d3b*/REPLACE INTO sqlite_d3b_reservations VALUES(1, ?)")?.execute([bytes]).map(drop)
}

/// Chooses the rowids of a new statement, and records the choices.
pub(crate) struct RowidRecorder<'a> {
    reservations: &'a Reservations,
    rules: Vec<RowidRule>,
    /// The index of each table's last rule.
    last: HashMap<String, usize>,
    /// The memory size of the rules, including those that were omitted because of [`RULE_BYTES_MAX`].
    bytes: usize,
}

impl<'a> RowidRecorder<'a> {
    pub fn new(reservations: &'a Reservations) -> RowidRecorder<'a> {
        RowidRecorder { reservations, rules: Vec::new(), last: HashMap::new(), bytes: 0 }
    }

    /// Returns the recorded choices.
    ///
    /// # Errors
    ///
    /// Returns `too-large` if they were too many to record. The transaction cannot be replayed, and must end.
    pub fn finish(self) -> Result<Vec<RowidRule>, Rejection> {
        if self.bytes <= RULE_BYTES_MAX {
            return Ok(self.rules);
        }
        let detail = "the transaction was rolled back: a statement generated too many separate ranges of rowids";
        Err(Rejection::new(Code::TooLarge, detail).with_hint("split the statement, or use BEGIN IMMEDIATE"))
    }

    /// Chooses SQLite's rowid, skipping reserved ones.
    pub fn next(&mut self, new: NewRowid<'_>) -> i64 {
        if let Some(first) = self.reservations.get(new.table).filter(|_| !self.last.contains_key(new.table)) {
            self.push(RowidRule::AtLeast { table: new.table.to_owned(), first: *first }, new.table);
        }
        unreserved(self.reservations, new)
    }

    /// Chooses `reserved`, or an unreserved rowid if that is `None`, and pins it.
    pub fn pin(&mut self, new: NewRowid<'_>, reserved: Option<i64>) -> i64 {
        let rowid = reserved.unwrap_or_else(|| unreserved(self.reservations, new));
        if let Some(RowidRule::Pinned { rowids, .. }) = self.last.get(new.table).map(|at| &mut self.rules[*at]) {
            // The previous choice was in use, so the replay must skip it.
            rowids.end -= i64::from(new.is_retry);
            if rowids.end == rowid {
                rowids.end = rowid.saturating_add(1);
                return rowid;
            }
        }
        self.push(RowidRule::Pinned { table: new.table.to_owned(), rowids: rowid..rowid.saturating_add(1) }, new.table);
        rowid
    }

    fn push(&mut self, rule: RowidRule, table: &str) {
        self.bytes = self.bytes.saturating_add(rule.memory_size());
        if self.bytes <= RULE_BYTES_MAX {
            self.last.insert(table.to_owned(), self.rules.len());
            self.rules.push(rule);
        }
    }
}

/// Repeats the choices of a [`RowidRecorder`].
#[derive(Default)]
pub(crate) struct RowidReplay<'a> {
    lowest: BTreeMap<&'a str, i64>,
    pinned: BTreeMap<&'a str, VecDeque<Range<i64>>>,
    /// Whether a pinned rowid was already in use.
    pub has_collided: bool,
}

impl<'a> RowidReplay<'a> {
    pub fn new(rules: &'a [RowidRule]) -> RowidReplay<'a> {
        let mut replay = RowidReplay::default();
        for rule in rules {
            match rule {
                RowidRule::AtLeast { table, first } => _ = replay.lowest.insert(table, *first),
                RowidRule::Pinned { rowids, .. } if rowids.is_empty() => {}
                RowidRule::Pinned { table, rowids } => {
                    replay.pinned.entry(table).or_default().push_back(rowids.clone())
                }
            }
        }
        replay
    }

    pub fn next(&mut self, new: NewRowid<'_>) -> i64 {
        self.has_collided |= new.is_retry;
        let pinned = self.pinned.get_mut(new.table).filter(|_| !self.has_collided).and_then(|ranges| {
            let rowid = ranges.front_mut()?.next();
            ranges.pop_front_if(|range| range.is_empty());
            rowid
        });
        pinned.unwrap_or_else(|| self.lowest.get(new.table).map_or(new.next, |first| new.next.max(*first)))
    }
}
