//! A dry run of COMMIT, which reports whether the open transaction could commit and leaves it open.
//!
//! No API reports this. COMMIT fails unless SQLite's two deferred foreign key counters add up to zero, but
//! `SQLITE_DBSTATUS_DEFERRED_FKS` only reports whether one of them is positive. A counter goes negative when a new parent row
//! also resolves an older orphan.
//!
//! So the dry run is a real COMMIT. After its checks, and before it writes anything, SQLite calls `xSync` on the virtual
//! tables of the transaction, in the order in which they joined it. The first one is [`Brake`], which returns `SQLITE_BUSY`
//! during a dry run. A busy COMMIT leaves the transaction and its savepoints as they were
//! (<https://sqlite.org/lang_transaction.html>).

use std::borrow::Cow;
use std::ffi::{CStr, c_int};

use rusqlite::types::ValueRef;
use rusqlite::vtab::{
    Context, CreateVTab, Filters, IndexInfo, Inserts, Module, TransactionVTab, UpdateVTab, Updates, VTab,
    VTabConnection, VTabCursor, VTabKind,
};
use rusqlite::{Connection, ffi};

use crate::context::{self, OperationContext};
use crate::error::{sql_error, sqlite_error, sqlite_failure};

/// Makes [`Brake`] join the open transaction. It must be the first statement of every transaction that is checked.
pub const JOIN: &str = "/*d3b*/DELETE FROM sqlite_d3b_commit_check WHERE 0";

/// Enables dry runs on a connection.
///
/// # Errors
///
/// Fails if SQLite is out of memory.
pub fn register(connection: &Connection) -> rusqlite::Result<()> {
    const MODULE: Module<Brake> = Module::update_module_with_tx();
    connection.create_module("sqlite_d3b_commit_check", &MODULE, None)
}

/// Runs `commit`, which executes COMMIT, as a dry run. Returns whether a deferred foreign key would make it fail.
///
/// # Errors
///
/// Fails if COMMIT would fail for another reason, such as an unfinished statement, or if the transaction did not run
/// [`JOIN`].
pub fn violates_foreign_keys(commit: impl FnOnce() -> rusqlite::Result<()>) -> rusqlite::Result<bool> {
    let (result, report) = OperationContext { is_dry_run: true, ..OperationContext::default() }.run(commit);
    let Err(error) = result else { return Err(sql_error("a COMMIT dry run unexpectedly committed the transaction")) };
    match sqlite_error(&error).map(|error| error.extended_code.get()) {
        Some(ffi::SQLITE_BUSY) if report.has_passed_dry_run => Ok(false),
        Some(ffi::SQLITE_CONSTRAINT_FOREIGNKEY) => Ok(true),
        _ => Err(error),
    }
}

/// An always empty virtual table that stops a dry run.
#[repr(C)]
struct Brake(ffi::sqlite3_vtab);

// SAFETY: the pointers belong to the connection, which only one thread uses at a time.
unsafe impl Send for Brake {}

// SAFETY: the struct is `repr(C)` and its first field is SQLite's base struct.
unsafe impl VTab for Brake {
    type Aux = ();
    type Cursor<'t> = NoRows;

    fn connect(
        _connection: &mut VTabConnection,
        _aux: Option<&()>,
        _module: &str,
        _database: &str,
        _table: &str,
        _arguments: &[&str],
    ) -> rusqlite::Result<(Cow<'static, CStr>, Brake)> {
        Ok((c"CREATE TABLE x(unused)".into(), Brake(ffi::sqlite3_vtab::default())))
    }

    fn best_index(&self, _plan: &mut IndexInfo) -> rusqlite::Result<bool> {
        Ok(true)
    }

    fn open(&self) -> rusqlite::Result<NoRows> {
        Ok(NoRows(ffi::sqlite3_vtab_cursor::default()))
    }
}

impl CreateVTab for Brake {
    const KIND: VTabKind = VTabKind::EponymousOnly;
}

impl UpdateVTab for Brake {
    fn delete(&mut self, _rowid: ValueRef<'_>) -> rusqlite::Result<()> {
        Ok(())
    }

    fn insert(&mut self, _row: &Inserts<'_>) -> rusqlite::Result<i64> {
        Ok(0)
    }

    fn update(&mut self, _row: &Updates<'_>) -> rusqlite::Result<()> {
        Ok(())
    }
}

impl TransactionVTab for Brake {
    fn sync(&mut self) -> rusqlite::Result<()> {
        if context::is_set(|context| context.is_dry_run) {
            context::note(|report| report.has_passed_dry_run = true);
            return Err(sqlite_failure(ffi::SQLITE_BUSY, None));
        }
        Ok(())
    }
}

#[repr(C)]
struct NoRows(ffi::sqlite3_vtab_cursor);

// SAFETY: the struct is `repr(C)` and its first field is SQLite's base struct.
unsafe impl VTabCursor for NoRows {
    fn filter(&mut self, _plan: c_int, _text: Option<&CStr>, _values: &Filters<'_>) -> rusqlite::Result<()> {
        Ok(())
    }

    fn next(&mut self) -> rusqlite::Result<()> {
        Ok(())
    }

    fn eof(&self) -> bool {
        true
    }

    fn column(&self, _context: &mut Context, _column: c_int) -> rusqlite::Result<()> {
        Ok(())
    }

    fn rowid(&self) -> rusqlite::Result<i64> {
        Ok(0)
    }
}
