//! `changes()` and `total_changes()`. The engine runs the operations of all clients on one connection, but each client finds
//! only what its own connection has changed: what it knew before the operation, and what the operation does.

use std::ffi::{CStr, c_int};

use rusqlite::{Connection, ffi};

/// Under this name a connection keeps what `changes()` returned before the operation, until a statement of the operation has
/// counted its rows.
const LAST: &CStr = c"d3b changes before";

/// Under this name it keeps what `total_changes()` returned before the operation, minus what SQLite had counted by then.
const TOTAL: &CStr = c"d3b total changes before";

/// Begins an operation, before which the two functions returned these numbers. SQLite's own count must be 0.
///
/// # Errors
/// SQLite is out of memory.
pub fn begin(connection: &Connection, last: i64, total: i64) -> rusqlite::Result<()> {
    // SAFETY: the handle is that of an open connection.
    let counted = unsafe { ffi::sqlite3_total_changes64(connection.handle()) };
    keep(connection, LAST, last)?;
    keep(connection, TOTAL, total.wrapping_sub(counted))
}

/// From now on `changes()` returns SQLite's own count, also if that is 0.
///
/// # Errors
/// SQLite is out of memory.
pub fn forget_last(connection: &Connection) -> rusqlite::Result<()> {
    keep(connection, LAST, 0)
}

/// What the two functions return.
pub fn of(connection: &Connection) -> (i64, i64) {
    // SAFETY: the handle is that of an open connection.
    unsafe { (last(connection.handle()), total(connection.handle())) }
}

fn keep(connection: &Connection, name: &CStr, number: i64) -> rusqlite::Result<()> {
    let pointer = std::ptr::without_provenance_mut(number as usize);
    // SAFETY: the handle is that of an open connection. SQLite keeps the number as a pointer, and never reads through it.
    let code = unsafe { ffi::sqlite3_set_clientdata(connection.handle(), name.as_ptr(), pointer, None) };
    if code == ffi::SQLITE_OK { Ok(()) } else { Err(rusqlite::Error::SqliteFailure(ffi::Error::new(code), None)) }
}

/// # Safety
/// The connection must be open.
unsafe fn kept(connection: *mut ffi::sqlite3, name: &CStr) -> i64 {
    // SAFETY: the caller guarantees this. Without a number there is no pointer.
    unsafe { ffi::sqlite3_get_clientdata(connection, name.as_ptr()) }.addr() as i64
}

/// # Safety
/// The connection must be open.
unsafe fn last(connection: *mut ffi::sqlite3) -> i64 {
    // SAFETY: the caller guarantees this.
    match unsafe { ffi::sqlite3_changes64(connection) } {
        0 => unsafe { kept(connection, LAST) },
        counted => counted,
    }
}

/// # Safety
/// The connection must be open.
unsafe fn total(connection: *mut ffi::sqlite3) -> i64 {
    // SAFETY: the caller guarantees this.
    unsafe { ffi::sqlite3_total_changes64(connection).wrapping_add(kept(connection, TOTAL)) }
}

/// `changes()`.
///
/// # Safety
/// SQLite calls it.
#[unsafe(no_mangle)]
unsafe extern "C" fn d3b_changes(
    context: *mut ffi::sqlite3_context,
    _count: c_int,
    _arguments: *mut *mut ffi::sqlite3_value,
) {
    // SAFETY: the context of the call, and its connection.
    unsafe { ffi::sqlite3_result_int64(context, last(ffi::sqlite3_context_db_handle(context))) }
}

/// `total_changes()`.
///
/// # Safety
/// SQLite calls it.
#[unsafe(no_mangle)]
unsafe extern "C" fn d3b_total_changes(
    context: *mut ffi::sqlite3_context,
    _count: c_int,
    _arguments: *mut *mut ffi::sqlite3_value,
) {
    // SAFETY: the context of the call, and its connection.
    unsafe { ffi::sqlite3_result_int64(context, total(ffi::sqlite3_context_db_handle(context))) }
}
