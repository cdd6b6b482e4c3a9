//! A dry run of COMMIT, which reports whether the open transaction could commit and leaves it open.
//!
//! No API reports this. COMMIT fails unless SQLite's two deferred foreign key counters add up to zero, but
//! `SQLITE_DBSTATUS_DEFERRED_FKS` only reports whether one of them is positive. A counter goes negative when a new parent row
//! also resolves an older orphan.
//!
//! So the dry run is a real COMMIT. After its checks, and before it writes anything, SQLite calls `xSync` on the virtual
//! tables of the transaction, in the order in which they joined it. The first one is `BRAKE`, which returns `SQLITE_BUSY`
//! during a dry run. A busy COMMIT leaves the transaction and its savepoints as they were
//! (<https://sqlite.org/lang_transaction.html>).

use rusqlite::types::ValueRef;
use rusqlite::vtab::{CreateVTab, Inserts, Module, TransactionVTab, UpdateVTab, Updates, VTabKind};
use rusqlite::{Connection, ffi};

use crate::context::{self, OperationContext};
use crate::error::{sql_error, sqlite_error, sqlite_failure};
use crate::functions::tables::{FunctionTable, OUTER_LOOP, TableFunction, TableRows};

/// Makes `BRAKE` join the open transaction. It must be the first statement of every transaction that is checked.
pub const JOIN: &str = "/*d3b*/DELETE FROM sqlite_d3b_commit_check WHERE 0";

/// Enables dry runs on a connection.
///
/// # Errors
///
/// Fails if SQLite is out of memory.
pub fn register(connection: &Connection) -> rusqlite::Result<()> {
    const MODULE: Module<FunctionTable> = Module::update_module_with_tx();
    connection.create_module("sqlite_d3b_commit_check", &MODULE, Some(BRAKE))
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
const BRAKE: TableFunction = TableFunction {
    columns: c"CREATE TABLE x(unused)",
    key_column: 0,
    arguments: 0..0,
    plan: |_| Ok(OUTER_LOOP),
    rows: |_, _, _| Ok(TableRows::empty()),
};

// Only a writable table joins a transaction. No other table function is registered with these methods.
impl CreateVTab for FunctionTable {
    const KIND: VTabKind = VTabKind::EponymousOnly;
}

impl UpdateVTab for FunctionTable {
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

impl TransactionVTab for FunctionTable {
    fn sync(&mut self) -> rusqlite::Result<()> {
        if context::is_set(|context| context.is_dry_run) {
            context::note(|report| report.has_passed_dry_run = true);
            return Err(sqlite_failure(ffi::SQLITE_BUSY, None));
        }
        Ok(())
    }
}
