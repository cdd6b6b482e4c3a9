//! Per-client `changes()` and `total_changes()`.
//!
//! The engine runs all clients' operations on one connection, but each client must see only its own counts: the values
//! from before the operation, plus the operation's own changes.

use std::ffi::CStr;

use rusqlite::{Connection, ffi};

use super::FunctionCall;
use crate::error::sqlite_failure;

/// Client data key for the value of `changes()` before the operation. It applies until a statement of the operation has
/// counted its rows.
const LAST: &CStr = c"d3b changes before";

/// Client data key for the value of `total_changes()` before the operation, minus SQLite's own count at that time.
const TOTAL: &CStr = c"d3b total changes before";

/// Starts an operation with the given initial values of `changes()` and `total_changes()`. SQLite's own `changes()`
/// must be 0.
///
/// # Errors
///
/// Fails if SQLite is out of memory.
pub fn begin(connection: &Connection, last: i64, total: i64) -> rusqlite::Result<()> {
    // SAFETY: the handle belongs to an open connection.
    let counted = unsafe { ffi::sqlite3_total_changes64(connection.handle()) };
    set_client_data(connection, LAST, last)?;
    set_client_data(connection, TOTAL, total.wrapping_sub(counted))
}

/// Makes `changes()` return SQLite's own count from now on, even if that is 0.
///
/// # Errors
///
/// Fails if SQLite is out of memory.
pub fn forget_last(connection: &Connection) -> rusqlite::Result<()> {
    set_client_data(connection, LAST, 0)
}

/// Returns the current values of `changes()` and `total_changes()`.
pub fn of(connection: &Connection) -> (i64, i64) {
    // SAFETY: the handle belongs to an open connection.
    unsafe { counts(connection.handle()) }
}

fn set_client_data(connection: &Connection, name: &CStr, number: i64) -> rusqlite::Result<()> {
    let pointer = std::ptr::without_provenance_mut(number as usize);
    // SAFETY: the handle belongs to an open connection. SQLite stores the number as a pointer and never dereferences
    // it.
    let code = unsafe { ffi::sqlite3_set_clientdata(connection.handle(), name.as_ptr(), pointer, None) };
    if code == ffi::SQLITE_OK { Ok(()) } else { Err(sqlite_failure(code, None)) }
}

/// # Safety
/// The connection must be open.
unsafe fn counts(connection: *mut ffi::sqlite3) -> (i64, i64) {
    // SAFETY: guaranteed by the caller. An unset key yields a null pointer, which reads as 0.
    unsafe {
        let before = |name: &CStr| ffi::sqlite3_get_clientdata(connection, name.as_ptr()).addr() as i64;
        let last = ffi::sqlite3_changes64(connection);
        let total = ffi::sqlite3_total_changes64(connection).wrapping_add(before(TOTAL));
        (if last == 0 { before(LAST) } else { last }, total)
    }
}

export! {
    // SAFETY: the connection is open during the call.
    d3b_changes = uncharged(|call| call.set_integer(unsafe { counts(call.connection()) }.0));
    // SAFETY: as above.
    d3b_total_changes = uncharged(|call| call.set_integer(unsafe { counts(call.connection()) }.1));
}
