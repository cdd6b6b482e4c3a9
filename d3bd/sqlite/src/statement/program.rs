//! Examines the [bytecode](https://www.sqlite.org/opcode.html) of a statement.

use rusqlite::{Connection, Row};

use crate::counters;

/// Whether `test` holds for every instruction of a statement and its triggers. It gets the opcode, and the row of `EXPLAIN`.
pub(super) fn all(
    connection: &Connection,
    sql: &str,
    mut test: impl FnMut(&str, &Row<'_>) -> rusqlite::Result<bool>,
) -> rusqlite::Result<bool> {
    let _counters = counters::preserve(connection);
    let mut explained = connection.prepare(&format!("EXPLAIN {sql}"))?;
    let mut program = explained.raw_query();
    while let Some(instruction) = program.next()? {
        if !test(instruction.get_ref("opcode")?.as_str()?, instruction)? {
            return Ok(false);
        }
    }
    Ok(true)
}

/// Looks for the [opcode](https://www.sqlite.org/opcode.html#Transaction) that takes SQLite's write lock. `sqlite3_stmt_readonly`
/// is false for conditional statements even without it.
///
/// # Errors
///
/// Fails if SQLite cannot explain the statement.
pub fn opens_write_transaction(connection: &Connection, sql: &str) -> rusqlite::Result<bool> {
    let only_reads = all(connection, sql, |opcode, row| Ok(opcode != "Transaction" || row.get::<_, i64>("p2")? == 0))?;
    Ok(!only_reads)
}
