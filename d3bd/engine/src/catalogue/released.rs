//! Records when a drop or a rename released a database name, so that a tenant token cannot reach a later database with
//! that name. An admin revokes the tokens for a database in the same way. The time of the last release is the name's
//! [token generation](d3b::access::TokenOrigin::is_revoked).
//!
//! A token is never older than its signing key, so a release matters only while an older key exists. Rows are deleted only
//! by account changes, which also store the verdicts for all earlier entries, see [`super::revoked`].

use d3b::{Code, DatabaseName, Rejection, Slot};
use d3b_sqlite::error::OperationError;
use rusqlite::{Connection, params};

use crate::database::Database;
use crate::database::rows::{InternalSql, parse};
use crate::entry::Entry;

/// Returns the token generation of a name before `slot`.
pub(crate) fn generation(catalogue: &impl InternalSql, name: &str, slot: Slot) -> rusqlite::Result<u64> {
    let sql = "/*d3b*/SELECT time_ms FROM sqlite_d3b_released WHERE name = ? AND slot < ? ORDER BY slot DESC LIMIT 1";
    Ok(catalogue.find(sql, params![name, slot.0], |row| row.get(0))?.unwrap_or_default())
}

pub(super) fn record(catalogue: &Database, entry: Entry<'_>, db: &DatabaseName) -> rusqlite::Result<()> {
    if oldest_key_ms(catalogue)?.is_none() {
        return Ok(());
    }
    // Log time can stand still, but a generation must never repeat.
    insert(catalogue, db, entry.slot, entry.time_ms.max(generation(catalogue, db.as_str(), entry.slot)? + 1))
}

/// Deletes releases that precede every signing key. All databases wait, so only the oldest are deleted. The rest are harmless.
pub(super) fn prune(catalogue: &Database) -> rusqlite::Result<()> {
    let oldest_ms = oldest_key_ms(catalogue)?.unwrap_or(i64::MAX);
    let sql = "/*d3b*/DELETE FROM sqlite_d3b_released WHERE (name, slot) IN \
               (SELECT name, slot FROM sqlite_d3b_released WHERE time_ms < ? ORDER BY time_ms, name, slot LIMIT 10000)";
    catalogue.own(sql)?.execute([oldest_ms]).map(drop)
}

/// Copies the releases of a backup's catalogue.
pub(super) fn restore(from: &Connection, to: &Database, entry: Entry<'_>) -> Result<(), OperationError> {
    let malformed = || Rejection::new(Code::NotADatabase, "the backup's released database names are malformed");
    let mut select = from.prepare("SELECT name, max(time_ms) FROM sqlite_d3b_released GROUP BY name ORDER BY name")?;
    let mut rows = select.query([])?;
    while let Some(row) = rows.next()? {
        let (Ok(db), Ok(time_ms)) = (parse::<DatabaseName>(row, 0), row.get(1)) else { return Err(malformed().into()) };
        if generation(to, db.as_str(), entry.slot)? < time_ms {
            insert(to, &db, entry.slot, time_ms)?;
        }
    }
    Ok(())
}

fn insert(catalogue: &Database, db: &DatabaseName, slot: Slot, time_ms: u64) -> rusqlite::Result<()> {
    let sql = "/*d3b*/INSERT OR REPLACE INTO sqlite_d3b_released(name, slot, time_ms) VALUES(?, ?, ?)";
    catalogue.own(sql)?.execute(params![db.as_str(), slot.0, time_ms]).map(drop)
}

fn oldest_key_ms(catalogue: &Database) -> rusqlite::Result<Option<i64>> {
    let sql = "/*d3b*/SELECT created_ms FROM sqlite_d3b_tokens WHERE is_key = 1 ORDER BY created_ms LIMIT 1";
    catalogue.find(sql, [], |row| row.get(0))
}
