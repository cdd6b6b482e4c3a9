//! Incorrect behavior for the engine's [mutants](d3b::mutant). Unreachable without the `d3b/mutants` feature.

use rusqlite::Connection;

/// Returns the wall clock in milliseconds since the Unix epoch if `mutated` is set, and `value` otherwise.
#[inline]
pub(crate) fn wall_clock_if(mutated: bool, value: u64) -> u64 {
    if !mutated {
        return value;
    }
    std::time::SystemTime::UNIX_EPOCH.elapsed().map_or(0, |elapsed| elapsed.as_millis() as u64)
}

/// Moves the open transaction's idempotency keys to a temporary table.
pub(crate) fn stash_keys(connection: &Connection, committed: d3b::Slot) -> rusqlite::Result<()> {
    connection.execute_batch(&format!(
        "CREATE TEMP TABLE aside AS SELECT * FROM main.sqlite_d3b_requests WHERE slot > {committed};
         DELETE FROM main.sqlite_d3b_requests WHERE slot > {committed};"
    ))
}

/// Writes the stashed keys back after the commit.
pub(crate) fn restore_keys(connection: &Connection) -> rusqlite::Result<()> {
    let sql = "INSERT OR REPLACE INTO main.sqlite_d3b_requests SELECT * FROM temp.aside; DROP TABLE temp.aside;";
    connection.execute_batch(sql)
}
