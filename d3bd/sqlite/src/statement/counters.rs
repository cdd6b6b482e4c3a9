//! A connection's `last_insert_rowid()`, `changes()` and `total_changes()`. The engine runs all clients' operations on one
//! connection, so it sets them before each one. Also the rows that its statements read and write.

use d3b::{Counters, RowUsage};
use rusqlite::{Connection, ffi};

// Defined by patches.
unsafe extern "C" {
    fn d3b_set_changes(db: *mut ffi::sqlite3, changes: i64, total_changes: i64);
    fn d3b_row_counts(db: *mut ffi::sqlite3, read: &mut u64, written: &mut u64);
}

#[must_use]
pub fn of(connection: &Connection) -> Counters {
    Counters {
        last_insert_rowid: connection.last_insert_rowid(),
        changes: connection.changes().cast_signed(),
        total_changes: connection.total_changes().cast_signed(),
    }
}

/// Restores the current counters when the result is dropped. Even `EXPLAIN` of a write resets `changes()`.
#[must_use]
pub fn preserve(connection: &Connection) -> impl Drop {
    scopeguard::guard(of(connection), |before| set(connection, before))
}

pub fn set(connection: &Connection, counters: Counters) {
    // SAFETY: the handle belongs to an open connection that only this thread uses.
    unsafe {
        ffi::sqlite3_set_last_insert_rowid(connection.handle(), counters.last_insert_rowid);
        d3b_set_changes(connection.handle(), counters.changes, counters.total_changes);
    }
}

/// Runs `work`, and returns its result with the rows that it has read and written on `connection`.
pub fn count_rows<T>(connection: &Connection, work: impl FnOnce() -> T) -> (T, RowUsage) {
    let total = || {
        let mut total = RowUsage::default();
        // SAFETY: the handle belongs to an open connection that only this thread uses.
        unsafe { d3b_row_counts(connection.handle(), &mut total.read, &mut total.written) };
        total
    };
    let before = total();
    let value = work();
    let after = total();
    (value, RowUsage { read: after.read - before.read, written: after.written - before.written })
}
