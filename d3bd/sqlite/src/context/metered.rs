//! Maintenance that evaluates a user's schema: index expressions, generated columns, constraints and virtual tables.
//!
//! The schema's author chooses what those cost, so such work has limits like a statement. The functions that do it take a
//! [`Metered`] connection, which only [`run`] provides. All other maintenance handles [stored bytes](crate::records).

use std::rc::Rc;

use rusqlite::{Connection, ffi};

use crate::error::{OperationError, sqlite_failure};
use crate::guard::{Guard, STEPS_PER_CALL};
use crate::limits::{self, Meter};
use crate::{checksum, time_slice};

/// A connection whose statements share one budget.
#[derive(derive_more::Deref)]
pub struct Metered<'c>(#[deref(forward)] &'c Connection);

/// The size of the main database in bytes, including the pages that are only in its WAL. Limits grow with it.
///
/// # Errors
///
/// Fails if the database cannot be read.
pub fn database_bytes(connection: &Connection) -> rusqlite::Result<u64> {
    let number = |pragma| connection.query_row(pragma, [], |row| row.get::<_, u64>(0));
    Ok(number("PRAGMA main.page_count")? * number("PRAGMA main.page_size")?)
}

/// Runs `work` under the default write limits, which grow with the size of the database. The same file therefore gets the
/// same result on every replica, unless it is at the limit of its [footprint](limits). Replaces the connection's progress handler.
///
/// # Errors
///
/// Returns a rejection for errors that follow from the database's contents, with `too-large` for a limit. SQLite may then have
/// rolled back the transaction. Fails with `SQLITE_INTERRUPT` if `is_cancelled` returns true or the job is preempted.
pub fn run<T>(
    connection: &mut Connection,
    is_cancelled: impl Fn() -> bool + 'static,
    work: impl FnOnce(&Metered<'_>) -> rusqlite::Result<T>,
) -> Result<T, OperationError> {
    let database_bytes = database_bytes(connection)?;
    let must_stop: Rc<dyn Fn() -> bool> = Rc::new(move || time_slice::is_over() || is_cancelled());
    let is_exhausted = || {
        limits::pause_in_tests();
        time_slice::is_over() || !limits::spend_steps(STEPS_PER_CALL.unsigned_abs().into())
    };
    connection.progress_handler(STEPS_PER_CALL, Some(is_exhausted))?;
    let meter = Meter::maintenance(database_bytes, Rc::clone(&must_stop));
    let (result, _) = meter.context().run(|| work(&Metered(connection)).map_err(|it| Guard::default().failure(it)));
    checksum::check(connection)?;
    // A virtual table module may report an interrupt as any error, and `work` may ignore errors.
    if must_stop() { Err(sqlite_failure(ffi::SQLITE_INTERRUPT, None).into()) } else { result }
}
