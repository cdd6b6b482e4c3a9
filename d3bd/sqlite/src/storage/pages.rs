//! Reads the pages of a snapshot, from the database file or its WAL. The VFS verifies each one.

use std::ffi::{c_int, c_void};

use rusqlite::{Connection, ffi};

use crate::error::sqlite_failure;

// Defined by a patch.
unsafe extern "C" {
    fn d3b_page_count(db: *mut ffi::sqlite3) -> u32;
    fn d3b_read_page(db: *mut ffi::sqlite3, number: u32, out: *mut c_void, bytes: u64) -> c_int;
}

/// Returns the number of pages in the connection's transaction, or 0 if it has none.
#[must_use]
pub fn count(connection: &Connection) -> u32 {
    // SAFETY: the handle belongs to an open connection that only this thread uses.
    unsafe { d3b_page_count(connection.handle()) }
}

/// Fills `page` with the page that has this number, counted from 1.
///
/// # Errors
///
/// Fails if the page is unreadable or corrupt. Returns `SQLITE_MISUSE` outside a read transaction, if the number exceeds
/// [`count`], or if `page` does not have the page size.
pub fn read(connection: &Connection, number: u32, page: &mut [u8]) -> rusqlite::Result<()> {
    // SAFETY: as above. The function writes nothing beyond the given length.
    let code = unsafe { d3b_read_page(connection.handle(), number, page.as_mut_ptr().cast(), page.len() as u64) };
    if code == ffi::SQLITE_OK { Ok(()) } else { Err(sqlite_failure(code, None)) }
}
