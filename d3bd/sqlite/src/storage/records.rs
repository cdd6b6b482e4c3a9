//! Rows as they are stored, in SQLite's [record format](https://sqlite.org/fileformat2.html#record_format).
//!
//! Counting and reading records evaluates no generated column, default, collation or virtual table. The cost therefore
//! depends only on the stored bytes, whatever the schema says.
//!
//! A table's records are the same on every replica. Those of an index are only the same under one SQLite version, because each
//! rebuilds [computed indexes](crate::indexes). Those of the schema table differ, because they contain page numbers.

use std::ffi::{CString, c_char, c_int, c_void};
use std::ops::ControlFlow;

use d3b::sql::message::Finding;
use rusqlite::{Connection, ffi};

use crate::context::{self, OperationContext};
use crate::error::sqlite_failure;

/// The size of a row in addition to its record, in bytes. It stands for the rowid and the cell header.
const ROW_OVERHEAD: u64 = 8;

/// Size of a [`Chunk`], in bytes. It exceeds the longest record header that SQLite accepts.
const CHUNK_BYTES: u32 = 128 << 10;

type Visit<'a> = &'a mut dyn FnMut(Chunk<'_>) -> ControlFlow<()>;

// Defined by a patch.
unsafe extern "C" {
    fn d3b_row_bytes(db: *mut ffi::sqlite3) -> i64;
    fn d3b_take_peak_bytes(db: *mut ffi::sqlite3) -> i64;
    fn d3b_limit_row_bytes(db: *mut ffi::sqlite3, is_limited: c_int, bytes_max: i64);
    fn d3b_visit_rows(
        db: *mut ffi::sqlite3,
        table: *const c_char,
        buffer: *mut u8,
        capacity: u32,
        visit: *mut c_void,
        callback: unsafe extern "C" fn(*mut c_void, i64, u32, u32, *const u8, u32) -> c_int,
    ) -> c_int;
}

/// A running total of the size of the main database's rows, index entries and root pages, in bytes. `ROLLBACK TO` and statement
/// rollbacks restore it. Only the difference between two results within one transaction has a meaning.
///
/// It leaves out the schema table and d3b's indexes and WITHOUT ROWID tables, but not d3b's other tables.
pub fn running_total(connection: &Connection) -> i64 {
    // SAFETY: the handle belongs to an open connection that only this thread uses.
    unsafe { d3b_row_bytes(connection.handle()) }
}

/// Returns the highest [`running_total`] since the last call.
pub fn take_peak(connection: &Connection) -> i64 {
    // SAFETY: the handle belongs to an open connection that only this thread uses.
    unsafe { d3b_take_peak_bytes(connection.handle()) }
}

/// Makes an insert fail with `SQLITE_FULL` if it raises the [`running_total`] above `total_max`. `None` removes the limit.
pub fn limit_total(connection: &Connection, total_max: Option<i64>) {
    // SAFETY: the handle belongs to an open connection that only this thread uses.
    unsafe { d3b_limit_row_bytes(connection.handle(), total_max.is_some().into(), total_max.unwrap_or(0)) }
}

/// A record, or a part of a long one.
#[derive(Debug, Clone, Copy)]
pub struct Chunk<'a> {
    /// Zero in an index or a WITHOUT ROWID table.
    pub rowid: i64,
    /// The position of `bytes` in the record.
    pub offset: u32,
    pub bytes: &'a [u8],
}

impl Chunk<'_> {
    /// This chunk's share of the row's size, in bytes.
    pub fn size(&self) -> u64 {
        self.bytes.len() as u64 + if self.offset == 0 { ROW_OVERHEAD } else { 0 }
    }
}

/// Checks that each page belongs to one well-formed b-tree or is free, and that each full index has as many entries as its
/// table. Returns the first finding.
///
/// # Errors
///
/// Fails if the schema or a page cannot be read.
pub fn check_pages(connection: &Connection) -> rusqlite::Result<Option<String>> {
    let context = OperationContext { checks_only_pages: true, ..OperationContext::default() };
    let finding: String = context.run(|| connection.query_row("PRAGMA main.quick_check(1)", [], |row| row.get(0))).0?;
    Ok((!matches!(Finding::of(&finding), Finding::Ok)).then_some(finding))
}

/// Calls `work` with the name and the CREATE statement of each table, in name order and within one read transaction.
///
/// # Errors
///
/// Fails if the schema cannot be read, or `work` fails.
pub fn for_each_table(
    connection: &Connection,
    mut work: impl FnMut(&[u8], &[u8]) -> rusqlite::Result<()>,
) -> rusqlite::Result<()> {
    let sql = "SELECT name, sql FROM main.sqlite_schema WHERE type = 'table' AND sql NOT NULL ORDER BY name";
    let mut tables = connection.prepare(sql)?;
    let mut rows = tables.raw_query();
    while let Some(row) = rows.next()? {
        work(row.get_ref(0)?.as_bytes()?, row.get_ref(1)?.as_bytes()?)?;
    }
    Ok(())
}

/// Checks that each entry of each index is a well-formed record with the right number of fields. Comparing keys assumes that.
///
/// # Errors
///
/// Same as [`scan`]. Returns `SQLITE_INTERRUPT` once `is_cancelled` returns true.
pub fn check_indexes(connection: &Connection, is_cancelled: impl Fn() -> bool) -> rusqlite::Result<()> {
    let visit = |_: Chunk<'_>| if is_cancelled() { ControlFlow::Break(()) } else { ControlFlow::Continue(()) };
    let mut indexes = connection.prepare("SELECT name FROM main.sqlite_schema WHERE type = 'index'")?;
    let mut rows = indexes.raw_query();
    while let Some(row) = rows.next()? {
        scan(connection, row.get_ref(0)?.as_bytes()?, visit)?;
    }
    Ok(())
}

/// Passes the records of a table or index in the main database to `visit`, in key order. It must not panic or use the connection. A
/// virtual table has no records; its shadow tables do.
///
/// # Errors
///
/// Returns `SQLITE_INTERRUPT` if `visit` breaks, `SQLITE_CORRUPT` for a malformed record, and `SQLITE_MISUSE` unless a
/// transaction is open and the schema is loaded. Also fails if a page cannot be read.
pub fn scan(
    connection: &Connection,
    table: &[u8],
    mut visit: impl FnMut(Chunk<'_>) -> ControlFlow<()>,
) -> rusqlite::Result<()> {
    let table = CString::new(table).map_err(|_| sqlite_failure(ffi::SQLITE_CORRUPT, None))?;
    let mut visit: Visit<'_> = &mut visit;
    let mut buffer = Vec::with_capacity(CHUNK_BYTES as usize);
    // SAFETY: the handle belongs to an open connection that only this thread uses. The buffer has the given capacity, and
    // `visit` outlives the call.
    let code = unsafe {
        let visit = (&raw mut visit).cast();
        d3b_visit_rows(connection.handle(), table.as_ptr(), buffer.as_mut_ptr(), CHUNK_BYTES, visit, visit_chunk)
    };
    if code == ffi::SQLITE_OK { Ok(()) } else { Err(sqlite_failure(code, None)) }
}

/// # Safety
///
/// `visit` must point to a [`Visit`], and `start` to `length` initialized bytes.
unsafe extern "C" fn visit_chunk(
    visit: *mut c_void,
    rowid: i64,
    record_bytes: u32,
    offset: u32,
    start: *const u8,
    length: u32,
) -> c_int {
    // SAFETY: guaranteed by the caller.
    let (visit, bytes) =
        unsafe { (&mut *visit.cast::<Visit<'_>>(), std::slice::from_raw_parts(start, length as usize)) };
    if offset == 0 && declared_bytes(bytes) != Some(record_bytes.into()) {
        return ffi::SQLITE_CORRUPT;
    }
    if visit(Chunk { rowid, offset, bytes }).is_break() { ffi::SQLITE_INTERRUPT } else { ffi::SQLITE_OK }
}

/// The length of a record according to its header, or `None` if the header is malformed.
fn declared_bytes(record: &[u8]) -> Option<u64> {
    const FIXED_LENGTHS: [u64; 12] = [0, 1, 2, 3, 4, 6, 8, 8, 0, 0, 0, 0];
    let mut rest = record;
    let mut total = take_varint(&mut rest)?;
    let mut types = record.get(record.len() - rest.len()..total as usize)?;
    while !types.is_empty() {
        // Two types are reserved.
        let serial_type = take_varint(&mut types).filter(|it| !matches!(it, 10 | 11))?;
        total += FIXED_LENGTHS.get(serial_type as usize).copied().unwrap_or_else(|| (serial_type - 12) / 2);
    }
    Some(total)
}

/// Five bytes hold any number in a record header. SQLite writes the shortest form, and relies on that.
fn take_varint(bytes: &mut &[u8]) -> Option<u64> {
    if bytes.first() == Some(&0x80) {
        return None;
    }
    let mut value = 0;
    for _ in 0..5 {
        let byte = *bytes.split_off_first()?;
        value = value << 7 | u64::from(byte & 0x7f);
        if byte < 0x80 {
            return Some(value);
        }
    }
    None
}

/// Called by SQLite when it has emptied a table or an index as a whole.
#[unsafe(no_mangle)]
extern "C" fn d3b_cleared(row_bytes: u64, work: u64) {
    context::note(|report| {
        report.cleared_bytes += row_bytes;
        report.clearing_work += work;
    });
}

/// Called by SQLite before `DELETE FROM t` frees the table's pages.
#[unsafe(no_mangle)]
extern "C" fn d3b_captures_rows() -> c_int {
    context::is_set(|context| context.captures_rows).into()
}

/// Called by SQLite while it compiles an integrity check.
#[unsafe(no_mangle)]
extern "C" fn d3b_checks_only_pages() -> c_int {
    context::is_set(|context| context.checks_only_pages).into()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Sizes and digests depend on these bytes, so an SQLite version that changes them needs a new execution version.
    #[test]
    fn record_encoding_is_stable() {
        for (column, value, record) in [
            ("x", "NULL", &b"\x02\x00"[..]),
            ("x", "1", b"\x02\x09"),
            ("x", "300", b"\x02\x02\x01\x2c"),
            ("x", "2.0", b"\x02\x07\x40\0\0\0\0\0\0\0"),
            ("x REAL", "2.0", b"\x02\x01\x02"),
            ("x REAL", "1 << 50", b"\x02\x07\x43\x10\0\0\0\0\0\0"),
            ("x", "'xy'", b"\x02\x11xy"),
            ("x", "zeroblob(1)", b"\x02\x0e\0"),
            ("x INTEGER PRIMARY KEY, y, z AS (5)", "300", b"\x03\0\0"),
        ] {
            let connection = Connection::open_in_memory().unwrap();
            connection.execute_batch(&format!("CREATE TABLE t({column})")).unwrap();
            let empty = running_total(&connection);
            connection.execute_batch(&format!("INSERT INTO t(x) VALUES({value})")).unwrap();
            let mut stored = Vec::new();
            let mut append = |chunk: Chunk<'_>| {
                stored.extend_from_slice(chunk.bytes);
                ControlFlow::Continue(())
            };
            for_each_table(&connection, |table, _| scan(&connection, table, &mut append)).unwrap();
            assert_eq!(stored, record, "{column} = {value}");
            assert_eq!(running_total(&connection).abs_diff(empty), ROW_OVERHEAD + record.len() as u64);
        }
    }

    #[test]
    fn malformed_header_has_no_length() {
        for record in [&b""[..], b"\x00", b"\x03\x01", b"\x02\x81\x01", &[0xff; 9]] {
            assert_eq!(declared_bytes(record), None, "{record:?}");
        }
    }
}
