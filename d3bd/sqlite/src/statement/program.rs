//! Examines the [bytecode](https://www.sqlite.org/opcode.html) of a statement.

use d3b::sql::Sql;
use d3b::sql::pragma::Pragma;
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

/// Whether a [conditional](Sql::is_conditional) statement has nothing to do. `PRAGMA optimize` can list its work. Any other is then missing
/// the [opcode](https://www.sqlite.org/opcode.html#Transaction) that takes SQLite's write lock, although `sqlite3_stmt_readonly` is
/// false.
///
/// # Errors
///
/// Fails if SQLite cannot explain the statement.
pub fn is_no_op(connection: &Connection, sql: &Sql) -> rusqlite::Result<bool> {
    if let Some(mask) = sql.info().pragma().and_then(Pragma::optimize_mask) {
        return Ok(!connection.prepare(&mask.debug().to_string())?.exists([])?);
    }
    all(connection, sql, |opcode, row| Ok(opcode != "Transaction" || row.get::<_, i64>("p2")? == 0))
}
