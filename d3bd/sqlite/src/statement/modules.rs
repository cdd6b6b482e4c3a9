//! Confines virtual table modules to the operation that uses them.
//!
//! A module buffers its writes, and runs SQL of its own at savepoints and at COMMIT (<https://www.sqlite.org/vtab.html#xsync>).
//! That SQL is the user's: after a rollback, a shadow table's name may belong to an ordinary table or view.
//! So it always has a user's permissions and limits, and each operation ends with [`sync`] and [`release`], which leave nothing for
//! COMMIT to run.

use std::ffi::{CStr, c_int};

use rusqlite::{Connection, ffi};

use crate::context::OperationContext;
use crate::error::sqlite_failure;

// Defined by patches.
unsafe extern "C" {
    fn d3b_sync_modules(db: *mut ffi::sqlite3) -> c_int;
    fn d3b_release_modules(db: *mut ffi::sqlite3);
    fn d3b_disconnect_modules(db: *mut ffi::sqlite3);
    fn d3b_connected_flag(db: *mut ffi::sqlite3) -> *mut c_int;
}

fn in_module<T>(work: impl FnOnce() -> T) -> T {
    OperationContext { is_in_module: true, ..OperationContext::default() }.run(work).0
}

/// Called by SQLite for a module's `xSavepoint`, `xRelease` and `xRollbackTo`.
#[unsafe(no_mangle)]
extern "C" fn d3b_call_module(
    method: extern "C" fn(*mut ffi::sqlite3_vtab, c_int) -> c_int,
    table: *mut ffi::sqlite3_vtab,
    savepoint: c_int,
) -> c_int {
    in_module(|| method(table, savepoint))
}

/// Makes the modules do the work of a COMMIT, such as merging FTS4 segments. The transaction must have started with
/// [`JOIN`](crate::commit_check::JOIN), and stays open.
///
/// # Errors
///
/// Fails like a user's statement, which may roll back the transaction.
pub fn sync(connection: &Connection) -> rusqlite::Result<()> {
    // SAFETY: the handle belongs to an open connection that only this thread uses.
    let code = in_module(|| unsafe { d3b_sync_modules(connection.handle()) });
    if code == ffi::SQLITE_OK {
        return Ok(());
    }
    // SAFETY: the message is valid until the next call on the connection.
    let message = unsafe { CStr::from_ptr(ffi::sqlite3_errmsg(connection.handle())) };
    Err(sqlite_failure(code, Some(message.to_string_lossy().into_owned())))
}

/// Removes the modules from the open transaction. They discard what they have buffered since [`sync`].
pub fn release(connection: &Connection) {
    // SAFETY: the handle belongs to an open connection that only this thread uses. Modules are reference-counted.
    unsafe { d3b_release_modules(connection.handle()) };
}

/// Whether a virtual table of the schema was connected since the last call. Compiling a statement can do that even if it fails.
pub fn take_connected(connection: &Connection) -> bool {
    // SAFETY: the flag is part of an open connection that only this thread uses.
    unsafe { d3b_connected_flag(connection.handle()).replace(0) != 0 }
}

/// Discards the state of all modules, and the cached statements that refer to them. The schema stays loaded.
pub fn disconnect(connection: &Connection) {
    debug_assert!(connection.is_autocommit(), "SQLite retains a module until the end of the transaction that used it");
    connection.flush_prepared_statement_cache();
    // SAFETY: as in `release`.
    unsafe { d3b_disconnect_modules(connection.handle()) };
}

#[cfg(test)]
mod tests {
    #[test]
    fn flush_at_an_internal_savepoint_has_the_permissions_of_a_user() {
        for may_write in [true, false] {
            let (connection, guard) = crate::connection::open_unfinished(":memory:".as_ref()).unwrap();
            let fill = "CREATE VIRTUAL TABLE f USING fts4(x); BEGIN; INSERT INTO f VALUES('word')";
            connection.execute_batch(fill).unwrap();
            guard.temporary_only.set(!may_write);
            assert_eq!(connection.execute_batch("SAVEPOINT s").is_ok(), may_write);
        }
    }
}
