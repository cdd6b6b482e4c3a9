//! The logical size of a database, which quotas limit. It depends only on the contents, never on pages, so it is the
//! same on every replica.
//!
//! A row counts [`ROW_BYTES`] plus its stored values: the length of a blob, the UTF-8 length of a text, and 8 bytes for
//! anything else. Indexes count only with their definitions. d3b's internal tables and temporary tables do not count.
//!
//! The size is maintained incrementally. The preupdate hook reports changed rows to a [`Meter`], and [`Resize`] measures
//! the tables that a statement changes without the hook.

use std::cell::{Cell, RefCell};
use std::collections::HashSet;
use std::path::Path;

use d3b::sql::{StatementInfo, TableChange, quoted_name};
use d3b_sqlite::connection::open_immutable;
use d3b_sqlite::error::has_code;
use d3b_sqlite::limits::{self, READ_VALUE_BYTES_MAX};
use d3b_sqlite::text;
use rusqlite::limits::Limit;
use rusqlite::types::ValueRef;
use rusqlite::{Connection, ErrorCode, OptionalExtension as _, Row, params};

use crate::database::rows::text_at;
use crate::database::sql::shadow_tables;

/// Fixed size of a row, in addition to its values.
const ROW_BYTES: i64 = 8;

/// Size of the row that describes a media file.
pub const MEDIA_ROW_BYTES: i64 = 256;

/// Bytes that deletions may always add, see [`Size::may_follow`].
const OVERDRAFT_BYTES_MIN: i64 = 64 << 10;

/// Cost of measuring one byte, in bytes of copying.
const WORK_PER_BYTE: u64 = 4;

/// A database's logical size, in bytes. It is stored in `sqlite_d3b_state`.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct Size {
    /// The rows of user tables, shadow tables and media files.
    pub rows: i64,
    /// The schema text, and the rows of SQLite's own tables. Measured again after each change.
    pub schema: i64,
    /// The contents of media files.
    pub media: i64,
    /// The total after the last operation that ended within the quota.
    pub admitted: i64,
}

impl Size {
    pub fn total(self) -> i64 {
        self.rows.saturating_add(self.schema).saturating_add(self.media)
    }

    /// Whether an operation may end at this size although it exceeds the quota. It may if it did not grow the database.
    ///
    /// A deletion can add tombstones to a full-text index, or rows to an audit table. Deletions may therefore exceed the
    /// quota. Triggers could abuse that, so they can only double the database.
    pub fn may_follow(self, before: Size, only_deletes: bool) -> bool {
        let overdraft_max = before.admitted.saturating_mul(2).saturating_add(OVERDRAFT_BYTES_MIN);
        self.total() <= before.total() || only_deletes && self.total() <= overdraft_max
    }
}

/// Accumulates how the running operation changes the size.
#[derive(Debug, Default)]
pub(crate) struct Meter {
    /// The change to [`Size::rows`].
    pub rows: Cell<i64>,
    /// The change to [`Size::media`].
    pub media: Cell<i64>,
    /// Whether a row of one of SQLite's own tables has changed.
    pub touched_reserved: Cell<bool>,
    /// Whether the operation has done anything but read and delete.
    pub may_add: Cell<bool>,
    /// The tables that a [`Resize`] is measuring. Their changed rows are ignored.
    measured: RefCell<Vec<String>>,
}

impl Meter {
    pub fn reset(&self) {
        self.rows.set(0);
        self.media.set(0);
        self.touched_reserved.set(false);
        self.may_add.set(false);
        self.measured.borrow_mut().clear();
    }

    /// Records a changed row in the main database. `rows` is 1 for an insert and -1 for a delete, and `bytes` is the change
    /// in the size of its values.
    pub fn note_row(&self, table: &[u8], rows: i64, bytes: i64) {
        if is_reserved(table) {
            self.touched_reserved.set(true);
        } else if !self.measured.borrow().iter().any(|name| name.as_bytes().eq_ignore_ascii_case(table)) {
            self.add(rows * ROW_BYTES + bytes);
        }
    }

    /// Records that a media file was added, replaced or deleted, given its size before and after.
    pub fn note_media(&self, old: Option<i64>, new: Option<i64>) {
        self.add((i64::from(new.is_some()) - i64::from(old.is_some())) * MEDIA_ROW_BYTES);
        self.media.set(new.unwrap_or(0).saturating_sub(old.unwrap_or(0)));
        self.may_add.set(self.may_add.get() || new.is_some());
    }

    fn add(&self, bytes: i64) {
        self.rows.set(self.rows.get().saturating_add(bytes));
    }
}

/// Measures a statement that adds or removes values without reporting them to the preupdate hook. The connection must be
/// in internal mode.
pub(crate) enum Resize {
    /// Rows that existed before `ADD COLUMN` read as the column's default.
    AddColumn { table: String, columns_before: usize },
    /// The statement may create, drop or rewrite the tables in [`Meter::measured`].
    Tables { bytes_before: i64 },
}

impl Resize {
    /// Call it before running `sql`. Returns `None` if the hook reports all of the statement's changes.
    ///
    /// # Errors
    ///
    /// Fails if a table cannot be read.
    pub fn begin(connection: &Connection, meter: &Meter, info: &StatementInfo) -> rusqlite::Result<Option<Resize>> {
        // The schema name is ignored: measuring a table that does not change is harmless.
        let (table, adds_column) = match info {
            StatementInfo::Create { is_temporary: false, filled_table: Some(table) }
            | StatementInfo::Drop { table: Some(table) } => (table.to_string(), false),
            StatementInfo::Alter(it) if it.change != TableChange::Rename => {
                (it.table.clone(), it.change == TableChange::Add)
            }
            _ => return Ok(None),
        };
        if is_reserved(table.as_bytes()) {
            return Ok(None);
        }
        without_limits(connection, || {
            if adds_column {
                let columns_before = stored_columns(connection, &table)?.len();
                return Ok(Some(Resize::AddColumn { table, columns_before }));
            }
            let tables = match definition(connection, &table)? {
                Some((create, false)) => shadow_tables::names(&table, &create).collect(),
                Some((_, true)) | None => vec![table],
            };
            Resize::tables(connection, meter, tables).map(Some)
        })
    }

    /// Call it before changing the rows of `tables`.
    ///
    /// # Errors
    ///
    /// Fails if a table cannot be read.
    pub fn tables(connection: &Connection, meter: &Meter, tables: Vec<String>) -> rusqlite::Result<Resize> {
        let bytes_before = without_limits(connection, || tables_bytes(connection, &tables))?;
        meter.measured.replace(tables);
        Ok(Resize::Tables { bytes_before })
    }

    /// Call it after the statement. `may_have_changed` is false if the statement is known to have had no effect.
    ///
    /// # Errors
    ///
    /// Fails if a table cannot be read.
    pub fn end(self, connection: &Connection, meter: &Meter, may_have_changed: bool) -> rusqlite::Result<()> {
        let tables = meter.measured.take();
        let (before, after) = without_limits(connection, || match self {
            Resize::AddColumn { .. } if !may_have_changed => Ok((0, 0)),
            Resize::AddColumn { table, columns_before } => {
                let columns = stored_columns(connection, &table)?;
                Ok((0, columns.get(columns_before).map_or(Ok(0), |added| column_bytes(connection, &table, added))?))
            }
            Resize::Tables { bytes_before } if may_have_changed => {
                Ok((bytes_before, tables_bytes(connection, &tables)?))
            }
            Resize::Tables { bytes_before } => Ok((bytes_before, bytes_before)),
        })?;
        meter.add(after - before);
        // Only later statements are interrupted, so a table of any size can be dropped.
        limits::spend((before + after).unsigned_abs().saturating_mul(WORK_PER_BYTE));
        Ok(())
    }
}

/// Whether a table belongs to SQLite or to d3b.
fn is_reserved(table: &[u8]) -> bool {
    table.get(..7).is_some_and(|start| start.eq_ignore_ascii_case(b"sqlite_"))
}

/// Runs a measurement outside the operation's limits, which the values of an uploaded file may exceed.
fn without_limits<T>(connection: &Connection, measure: impl FnOnce() -> rusqlite::Result<T>) -> rusqlite::Result<T> {
    let length_max = connection.set_limit(Limit::SQLITE_LIMIT_LENGTH, READ_VALUE_BYTES_MAX)?;
    let measured = limits::lifted(measure);
    connection.set_limit(Limit::SQLITE_LIMIT_LENGTH, length_max).and(measured)
}

/// Returns a table's SQL, and whether it stores its own rows, unlike a virtual table.
fn definition(connection: &Connection, table: &str) -> rusqlite::Result<Option<(String, bool)>> {
    let sql = "SELECT sql, rootpage IS NOT 0 FROM main.sqlite_schema WHERE type = 'table' AND name = ? COLLATE NOCASE";
    connection.query_row(sql, [table], |row| Ok((text_at(row, 0)?, row.get(1)?))).optional()
}

/// Returns the quoted names of the columns that a table stores. There are none if it is virtual or does not exist.
fn stored_columns(connection: &Connection, table: &str) -> rusqlite::Result<Vec<String>> {
    if !definition(connection, table)?.is_some_and(|(_, has_rows)| has_rows) {
        return Ok(Vec::new());
    }
    let sql = "SELECT name FROM temp.pragma_table_xinfo(?, 'main') WHERE hidden <> 2 ORDER BY cid";
    connection.prepare(sql)?.query_map([table], |row| Ok(quoted_name(&text_at(row, 0)?)))?.collect()
}

pub(super) fn value_bytes(value: ValueRef<'_>) -> i64 {
    match value {
        ValueRef::Text(bytes) | ValueRef::Blob(bytes) => bytes.len() as i64,
        ValueRef::Null | ValueRef::Integer(_) | ValueRef::Real(_) => 8,
    }
}

/// Returns the size of a column's values. A new column is not always the default: the records of an uploaded file may have
/// surplus fields.
fn column_bytes(connection: &Connection, table: &str, column: &str) -> rusqlite::Result<i64> {
    let sql = format!("SELECT {column} FROM main.{} NOT INDEXED", quoted_name(table));
    let Some(mut select) = prepare_if_readable(connection, &sql)? else { return Ok(0) };
    select.query_map([], |row| row.get_ref(0).map(value_bytes))?.sum()
}

/// Returns `None` if the table needs a collation that d3b does not have.
fn prepare_if_readable<'c>(connection: &'c Connection, sql: &str) -> rusqlite::Result<Option<rusqlite::Statement<'c>>> {
    match connection.prepare(sql) {
        Err(error) if has_code(&error, ErrorCode::Unknown) => Ok(None),
        prepared => prepared.map(Some),
    }
}

fn tables_bytes(connection: &Connection, tables: &[String]) -> rusqlite::Result<i64> {
    tables.iter().map(|table| table_bytes(connection, table, |_| true)).sum()
}

/// Returns the size of the rows for which `counts` returns true.
fn table_bytes(
    connection: &Connection,
    table: &str,
    mut counts: impl FnMut(&Row<'_>) -> bool,
) -> rusqlite::Result<i64> {
    let columns = stored_columns(connection, table)?;
    if columns.is_empty() {
        return Ok(0);
    }
    let sql = format!("SELECT {} FROM main.{} NOT INDEXED", columns.join(", "), quoted_name(table));
    let Some(mut select) = prepare_if_readable(connection, &sql)? else {
        // No statement can change the records of such a table, so their size is the same on every replica.
        let sql = "SELECT payload FROM temp.dbstat('main', 1) WHERE name = \
                   (SELECT name FROM main.sqlite_schema WHERE type = 'table' AND name = ? COLLATE NOCASE)";
        return Ok(connection.query_row(sql, [table], |row| row.get(0)).optional()?.unwrap_or(0));
    };
    let mut rows = select.raw_query();
    let mut bytes = 0;
    while let Some(row) = rows.next()? {
        if counts(row) {
            bytes += ROW_BYTES;
            for column in 0..columns.len() {
                bytes += value_bytes(row.get_ref(column)?);
            }
        }
    }
    Ok(bytes)
}

/// Measures [`Size::schema`]. Also returns the names of the tables that count toward [`Size::rows`].
pub(crate) fn measure_schema(connection: &Connection) -> rusqlite::Result<(i64, Vec<String>)> {
    without_limits(connection, || {
        let mut bytes = 0;
        let mut tables = Vec::new();
        let mut select = connection.prepare("SELECT type = 'table', tbl_name, sql FROM main.sqlite_schema")?;
        let mut rows = select.raw_query();
        while let Some(row) = rows.next()? {
            let table = text_at(row, 1)?;
            if !text::is_own_table(table.as_bytes()) {
                bytes += value_bytes(row.get_ref(2)?);
                tables.extend((row.get::<_, Option<bool>>(0)? == Some(true)).then_some(table));
            }
        }
        let (reserved, tables): (Vec<_>, Vec<_>) = tables.into_iter().partition(|name| is_reserved(name.as_bytes()));
        // SQLite adds a table's AUTOINCREMENT counter without calling the hook, so one counter per table is free.
        let mut free: HashSet<&[u8]> = tables.iter().map(String::as_bytes).collect();
        let mut counts = |row: &Row<'_>| match (row.get_ref(0), row.get_ref(1), row.as_ref().column_count()) {
            (Ok(ValueRef::Text(name)), Ok(ValueRef::Integer(_)), 2) => !free.remove(name),
            _ => true,
        };
        for table in &reserved {
            bytes += table_bytes(connection, table, &mut counts)?;
        }
        Ok((bytes, tables))
    })
}

/// Measures a whole database.
pub(crate) fn measure(connection: &Connection) -> rusqlite::Result<Size> {
    let (schema, tables) = measure_schema(connection)?;
    let rows = without_limits(connection, || tables_bytes(connection, &tables))?;
    let mut size = Size { rows, schema, ..Size::default() };
    if definition(connection, "sqlite_d3b_media")?.is_some() {
        for file in connection.prepare("SELECT size FROM sqlite_d3b_media")?.query_map([], |row| row.get(0))? {
            size.rows += MEDIA_ROW_BYTES;
            size.media = size.media.saturating_add(file?);
        }
    }
    Ok(Size { admitted: size.total(), ..size })
}

/// Measures a new database and stores its size.
pub(crate) fn initialize(connection: &Connection) -> rusqlite::Result<()> {
    let Size { rows, schema, media, admitted } = measure(connection)?;
    let sql = "UPDATE sqlite_d3b_state SET row_bytes = ?, schema_bytes = ?, media_bytes = ?, admitted_bytes = ?";
    connection.execute(sql, params![rows, schema, media, admitted]).map(drop)
}

/// Returns the logical size of a backup file in bytes, including the media that it lists. The file must not be
/// written concurrently.
///
/// # Errors
///
/// Fails if the file cannot be read.
pub fn size_of_file(path: &Path) -> rusqlite::Result<u64> {
    Ok(measure(&open_immutable(path)?)?.total().unsigned_abs())
}
