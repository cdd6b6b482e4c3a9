//! The logical size of a database, which quotas limit. It depends only on the contents, never on the page layout, so it is
//! the same on every replica.
//!
//! A row or an index entry counts with its [stored record](records), and a table or an index with its root page. d3b's internal
//! tables and temporary tables do not count.
//!
//! SQLite keeps a running total as it inserts and deletes records, so no statement reads a table for its size. A file is
//! only measured when it is copied anyway: at an upload, and after VACUUM.
//!
//! The stored size always equals the measured one. The entries of a computed index can depend on the SQLite version, so
//! [`rebuild_indexes`] adjusts it. After an upgrade, replicas can still disagree if an index could not be rebuilt. They can also
//! disagree on [`Size::admitted`] if the database exceeded its quota in the meantime, until an operation ends within the quota.

use std::cell::Cell;
use std::ops::ControlFlow;
use std::path::Path;

use d3b::{Code, Rejection};
use d3b_sqlite::connection::open_immutable;
use d3b_sqlite::error::sqlite_failure;
use d3b_sqlite::indexes::{self, IndexDefinition};
use d3b_sqlite::limits::{READ_VALUE_BYTES_MAX, schema_bytes_max};
use d3b_sqlite::metered::Metered;
use d3b_sqlite::{records, text};
use rusqlite::{Connection, ffi, params};

use crate::database::InternalSql as _;

/// Size of the row that describes a media file.
pub const MEDIA_ROW_BYTES: i64 = 256;

/// Bytes that an overdraft may always add, see [`Size::may_follow`].
const OVERDRAFT_BYTES_MIN: i64 = 64 << 10;

/// A database's logical size, in bytes. It is stored in `sqlite_d3b_state`.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct Size {
    /// User tables, shadow tables and SQLite's own tables with their indexes, and the rows of media files.
    pub rows: i64,
    /// The schema text.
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
    /// quota, and so may an admin's migration. The tenant's triggers could abuse that, so they can only double the database.
    pub fn may_follow(self, before: Size, may_overdraw: bool) -> bool {
        let overdraft_max = before.admitted.saturating_mul(2).saturating_add(OVERDRAFT_BYTES_MIN);
        self.total() <= before.total() || may_overdraw && self.total() <= overdraft_max
    }

    /// The largest total that an operation which starts at this size may reach before it ends. That suffices to copy every table, but
    /// no more, because the file keeps the pages that the operation frees again.
    pub fn peak_max(self, quota: i64) -> i64 {
        self.total().max(quota).saturating_add(self.admitted.max(quota)).saturating_add(OVERDRAFT_BYTES_MIN)
    }
}

/// What the running operation has done to the size, apart from the rows that SQLite counts.
#[derive(Debug, Default)]
pub(crate) struct Growth {
    /// The change to [`Size::rows`] by the row of a media file.
    pub media_rows: Cell<i64>,
    /// The change to [`Size::media`].
    pub media: Cell<i64>,
    /// The highest [`Size::schema`] after any statement that changed it.
    pub schema_peak: Cell<i64>,
    /// Whether the operation has done anything but read and delete.
    pub may_add: Cell<bool>,
}

impl Growth {
    /// Records that a media file was added, replaced or deleted, given its size before and after.
    pub fn note_media(&self, old: Option<i64>, new: Option<i64>) {
        self.media_rows.set((i64::from(new.is_some()) - i64::from(old.is_some())) * MEDIA_ROW_BYTES);
        self.media.set(new.unwrap_or(0).saturating_sub(old.unwrap_or(0)));
        self.may_add.set(self.may_add.get() || new.is_some());
    }
}

/// Measures [`Size::schema`].
pub(crate) fn measure_schema(connection: &Connection) -> rusqlite::Result<i64> {
    let sql = "/*d3b*/SELECT coalesce(sum(octet_length(sql)), 0) FROM main.sqlite_schema \
               WHERE tbl_name NOT BETWEEN 'sqlite_d3b_' AND 'sqlite_d3b`'";
    connection.value(sql, [])
}

/// Limits the growth of [`Size::schema`]. Comments cost SQLite almost nothing to load, but d3b copies and hashes whole schemas.
pub(crate) fn check_schema(before: i64, after: i64) -> Result<(), Rejection> {
    if after <= schema_bytes_max().max(before) {
        return Ok(());
    }
    let detail = format!("the definitions of a schema may have at most {} MiB in total", schema_bytes_max() >> 20);
    Err(Rejection::new(Code::TooLarge, detail).with_hint("drop or shorten some of them"))
}

/// Measures a whole database, which must have d3b's tables.
///
/// # Errors
///
/// Fails if a record is malformed, or too long for a query to read.
pub(crate) fn measure(connection: &Connection) -> rusqlite::Result<Size> {
    let mut size = Size { schema: measure_schema(connection)?, ..Size::default() };
    let page_bytes: i64 = connection.value("/*d3b*/PRAGMA main.page_size", [])?;
    let mut longest = 0;
    let mut trees =
        connection.prepare("SELECT name, tbl_name, type = 'table' FROM main.sqlite_schema WHERE rootpage > 0")?;
    let mut rows = trees.raw_query();
    while let Some(tree) = rows.next()? {
        if text::is_own_table(tree.get_ref(1)?.as_bytes()?) {
            continue;
        }
        let is_table: bool = tree.get(2)?;
        size.rows += page_bytes;
        records::scan(connection, tree.get_ref(0)?.as_bytes()?, |chunk| {
            size.rows += chunk.size().cast_signed();
            if is_table {
                longest = longest.max(chunk.offset as usize + chunk.bytes.len());
            }
            ControlFlow::Continue(())
        })?;
    }
    if longest > READ_VALUE_BYTES_MAX as usize {
        return Err(sqlite_failure(ffi::SQLITE_TOOBIG, None));
    }
    for file in connection.prepare("SELECT size FROM sqlite_d3b_media")?.query_map([], |row| row.get(0))? {
        size.rows += MEDIA_ROW_BYTES;
        size.media = size.media.saturating_add(file?);
    }
    Ok(Size { admitted: size.total(), ..size })
}

/// Measures a new database and stores its size.
pub(crate) fn initialize(connection: &Connection) -> rusqlite::Result<()> {
    let Size { rows, schema, media, admitted } = measure(connection)?;
    let sql = "UPDATE sqlite_d3b_state SET row_bytes = ?, schema_bytes = ?, media_bytes = ?, admitted_bytes = ?";
    connection.execute(sql, params![rows, schema, media, admitted]).map(drop)
}

/// Rebuilds the computed indexes of a database that has d3b's tables, and adjusts its stored size. A transaction must be open.
pub(crate) fn rebuild_indexes(connection: &Metered<'_>) -> rusqlite::Result<()> {
    count_rebuild(connection, &indexes::computed(connection)?)
}

/// Like [`rebuild_indexes`], for all indexes.
pub(crate) fn rebuild_all_indexes(connection: &Metered<'_>) -> rusqlite::Result<()> {
    count_rebuild(connection, &IndexDefinition::all(connection, "1")?)
}

/// Like [`rebuild_indexes`], with one transaction per index, so that a limit does not undo the earlier ones. No transaction may be
/// open. An error can leave one open.
pub(crate) fn rebuild_indexes_separately(connection: &Metered<'_>) -> rusqlite::Result<()> {
    for index in indexes::computed(connection)? {
        connection.execute_batch("BEGIN IMMEDIATE")?;
        count_rebuild(connection, &[index])?;
        connection.execute_batch("COMMIT")?;
    }
    Ok(())
}

fn count_rebuild(connection: &Metered<'_>, definitions: &[IndexDefinition]) -> rusqlite::Result<()> {
    debug_assert!(!connection.is_autocommit(), "the indexes and their size must commit together");
    let before = records::running_total(connection);
    indexes::rebuild(connection, definitions)?;
    // If `admitted` is the current total, a replica that was upgraded earlier has stored the new total. Otherwise it describes
    // older rows, and the difference would depend on the slot of the upgrade.
    let sql = "UPDATE sqlite_d3b_state SET row_bytes = row_bytes + ?1, \
               admitted_bytes = admitted_bytes + ?1 * (admitted_bytes = row_bytes + schema_bytes + media_bytes) \
               WHERE ?1 <> 0";
    connection.execute(sql, [records::running_total(connection) - before]).map(drop)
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
