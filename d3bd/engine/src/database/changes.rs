//! The changes of rows that a database keeps, for programs that follow them.
//!
//! A database keeps them when a client has asked for that. They commit together with the effects of their entry, so every
//! replica has the same ones. The oldest are removed when all together take more than [`KEPT_BYTES_MAX`].
//!
//! The row with the lowest slot in `sqlite_d3b_changes` only says that all later changes are there. The first such row is written
//! when the database begins to keep its changes. Without a row, it keeps none.

use d3b::{Code, DatabaseId, Rejection, Slot};
use d3b_sqlite::error::OperationError;
use d3b_sqlite::limits::Limited;
use rusqlite::{Connection, params};

use crate::database::Database;
use crate::database::changed_rows::Changes;
use crate::entry::Entry;

/// How many bytes of changes a database keeps.
const KEPT_BYTES_MAX: u64 = if cfg!(test) { 128 << 10 } else { 64 << 20 };

/// What an entry costs beside its changes, in bytes.
const ENTRY_OVERHEAD: u64 = 64;

/// The suffixes of the tables in which virtual tables keep their data.
const SHADOWS: [&str; 11] =
    ["data", "idx", "content", "docsize", "config", "segments", "segdir", "stat", "node", "parent", "rowid"];

/// Adds the row that only says from where on all changes are there.
const ADD_FIRST: &str =
    "/*d3b*/INSERT INTO sqlite_d3b_changes(slot, time_ms, account, total, changes) VALUES(?, 0, NULL, 0, x'')";

/// Begins to keep the changes of a database after this slot, or drops them and keeps none any more.
pub(crate) fn set_kept(database: &mut Database, slot: Slot, keep: bool) -> Result<(), OperationError> {
    if database.id == DatabaseId::catalogue() {
        return Err(Rejection::new(Code::StatementDenied, "the catalogue does not keep its changes")
            .with_hint("d3bctl log shows which databases were created and dropped")
            .into());
    }
    if keep == database.keeps_changes {
        return Ok(());
    }
    // These changes are d3b's own, and not a part of the fingerprint.
    database.recorder.discard();
    if keep {
        database.own(ADD_FIRST)?.execute([slot.0])?;
    } else {
        database.run_own("/*d3b*/DELETE FROM sqlite_d3b_changes")?;
    }
    Ok(())
}

/// Notes the columns of the tables whose rows the last statement has changed. The next one may change the columns.
pub(crate) fn note_columns(database: &mut Database) -> rusqlite::Result<()> {
    let tables = database.recorder.changes().as_ref().map_or_else(Vec::new, |changes| changes.tables_without_columns());
    for table in tables {
        let is_shadow = table
            .rsplit_once('_')
            .is_some_and(|(owner, suffix)| SHADOWS.contains(&suffix) && database.guard.is_virtual(owner));
        // ANALYZE writes to tables of SQLite.
        if is_shadow || table.starts_with("sqlite_") {
            continue;
        }
        if !database.changed_columns.contains_key(&table) {
            // Another replica may have the answer in memory, so this work must not count for the operation.
            let _limited = Limited::apart();
            let sql = "/*d3b*/SELECT iif(hidden = 2, NULL, name) FROM temp.pragma_table_xinfo(?, 'main') ORDER BY cid";
            let columns = database.own(sql)?.query_map([&table], |row| row.get(0))?.collect::<rusqlite::Result<_>>()?;
            database.changed_columns.insert(table.clone(), columns);
        }
        if let Some(changes) = &mut *database.recorder.changes() {
            changes.set_columns(&table, &database.changed_columns[&table]);
        }
    }
    Ok(())
}

/// Stores the changes of an entry, and removes the oldest ones if there are too many.
pub(crate) fn store(database: &Database, entry: Entry<'_>, changes: &Changes) -> rusqlite::Result<()> {
    let (bytes, counted) = changes.encode();
    let sql = "/*d3b*/SELECT total FROM sqlite_d3b_changes ORDER BY slot DESC LIMIT 1";
    let before: u64 = database.own(sql)?.query_row([], |row| row.get(0))?;
    let total = before + ENTRY_OVERHEAD + counted as u64;
    let account = entry.author.and_then(|author| author.identity.name());
    database
        .own("/*d3b*/INSERT INTO sqlite_d3b_changes(slot, time_ms, account, total, changes) VALUES(?, ?, ?, ?, ?)")?
        .execute(params![entry.slot.0, entry.time_ms, account, total, bytes])?;
    let sql = "/*d3b*/DELETE FROM sqlite_d3b_changes WHERE slot < \
               (SELECT slot FROM sqlite_d3b_changes WHERE total >= ? ORDER BY slot LIMIT 1)";
    database.own(sql)?.execute([total.saturating_sub(KEPT_BYTES_MAX)]).map(|_| ())
}

/// Makes a database that replaces another one keep its changes, too, if the other one did.
pub(crate) fn inherit(from: &Connection, to: &Connection, created: Slot) -> rusqlite::Result<()> {
    let keeps_changes = from.prepare("SELECT 1 FROM sqlite_d3b_changes")?.exists([])?;
    set_kept_in_new(to, keeps_changes, created)
}

/// Sets whether a database that is being created keeps its changes.
pub(crate) fn set_kept_in_new(database: &Connection, keep: bool, created: Slot) -> rusqlite::Result<()> {
    database.execute("DELETE FROM sqlite_d3b_changes", [])?;
    if keep { database.execute(ADD_FIRST, [created.0]).map(drop) } else { Ok(()) }
}

/// Drops the changes in a restored database, because their slots are those of another log. It keeps the ones that come.
pub(crate) fn restart(connection: &Connection, created: Slot) -> rusqlite::Result<()> {
    let last = "SELECT max(slot) FROM sqlite_d3b_changes";
    connection.execute(&format!("DELETE FROM sqlite_d3b_changes WHERE slot < ({last})"), [])?;
    let sql = "UPDATE sqlite_d3b_changes SET slot = ?, time_ms = 0, account = NULL, total = 0, changes = x''";
    connection.execute(sql, [created.0]).map(|_| ())
}
