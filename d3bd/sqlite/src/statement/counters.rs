//! A connection's `last_insert_rowid()`, `changes()` and `total_changes()`. The engine runs all clients' operations on one
//! connection, so it sets them before each one.

use d3b::Counters;
use rusqlite::{Connection, ffi};

// Defined by a patch.
unsafe extern "C" {
    fn d3b_set_changes(db: *mut ffi::sqlite3, changes: i64, total_changes: i64);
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
