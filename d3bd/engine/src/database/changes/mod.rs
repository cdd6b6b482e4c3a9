//! The change feed: row changes that a database retains for change data capture.
//!
//! A client enables the feed per database. Changes commit together with their entry's effects, so every replica has the
//! same ones. The oldest are removed when the total size exceeds [`RETAINED_BYTES_MAX`].
//!
//! The row with the lowest slot in `sqlite_d3b_changes` is a sentinel: all later changes are present. The first
//! sentinel is written when the feed is enabled. An empty table means that the feed is disabled.

pub(crate) mod changed_rows;

use std::collections::BTreeMap;

use d3b::Slot;
use d3b_sqlite::limits;
use rusqlite::{Connection, params};
use xxhash_rust::xxh3::xxh3_128;

use crate::database::{Database, InternalSql as _};
use crate::entry::Entry;
use changed_rows::{ChangedTable, Changes};

/// Retention limit per database, in bytes.
const RETAINED_BYTES_MAX: u64 = if cfg!(test) { 128 << 10 } else { 64 << 20 };

/// Fixed cost per entry, in bytes.
const ENTRY_OVERHEAD: u64 = 64;

/// Inserts the sentinel row.
const ADD_FIRST: &str =
    "/*d3b*/INSERT INTO sqlite_d3b_changes(slot, time_ms, account, total, changes) VALUES(?, 0, NULL, 0, x'')";

/// Enables the change feed after `slot`, or disables it and deletes the retained changes.
pub(crate) fn set_enabled(database: &mut Database, slot: Slot, keep: bool) -> rusqlite::Result<()> {
    if keep == database.keeps_changes {
        return Ok(());
    }
    database.keeps_changes = keep;
    if keep {
        database.own(ADD_FIRST)?.execute([slot.0])?;
    } else {
        database.run_own("/*d3b*/DELETE FROM sqlite_d3b_changes")?;
    }
    Ok(())
}

/// Records the columns of the tables that the last statement changed, before the next statement can alter them.
pub(crate) fn note_columns(database: &mut Database) -> rusqlite::Result<()> {
    // The operation will be rejected, and the statements below could fail.
    if database.has_ended() {
        return Ok(());
    }
    let tables = database.recorder.changes().as_ref().map_or_else(Vec::new, |changes| changes.tables_without_columns());
    for table in tables {
        // The statement may have created a virtual table.
        database.load_schema()?;
        if !is_captured(database, &table) {
            continue;
        }
        if !database.changed_columns.contains_key(&table) {
            // Another replica may have this cached, so the lookup must not count toward the operation's limits.
            let sql = "/*d3b*/SELECT iif(hidden = 2, NULL, name), lower(type) IN ('bool', 'boolean') \
                       FROM temp.pragma_table_xinfo(?, 'main') ORDER BY cid";
            let described = limits::apart(|| database.list(sql, [&table], |row| row.try_into()))?;
            let (columns, booleans) = described.into_iter().unzip::<Option<String>, bool, _, _>();
            database.changed_columns.insert(table.clone(), ChangedTable { name: table.clone(), columns, booleans });
        }
        if let Some(changes) = &mut *database.recorder.changes() {
            changes.set_columns(&database.changed_columns[&table]);
        }
    }
    Ok(())
}

/// Whether the feed reports a table's rows. ANALYZE writes to SQLite's internal tables.
fn is_captured(database: &Database, table: &str) -> bool {
    !database.shadow_tables.contains(&table.to_ascii_lowercase()) && !table.starts_with("sqlite_")
}

/// A digest of each captured table's definition, by name. Empty if the change feed is disabled.
pub(crate) struct Definitions(BTreeMap<String, u128>);

impl Definitions {
    /// # Errors
    ///
    /// Fails if the schema cannot be read.
    pub fn read(database: &mut Database) -> rusqlite::Result<Definitions> {
        let mut tables = BTreeMap::new();
        if database.recorder.changes().is_none() {
            return Ok(Definitions(tables));
        }
        database.load_schema()?;
        // The statement has been charged for the schema, whether or not the feed is enabled.
        limits::apart(|| {
            let sql = "/*d3b*/SELECT name, sql FROM sqlite_schema WHERE type = 'table' AND rootpage <> 0";
            let mut statement = database.own(sql)?;
            let mut rows = statement.query([])?;
            while let Some(row) = rows.next()? {
                let name = String::from_utf8_lossy(row.get_ref(0)?.as_bytes()?);
                if is_captured(database, &name) {
                    tables.insert(name.into_owned(), xxh3_128(row.get_ref(1)?.as_bytes()?));
                }
            }
            Ok(Definitions(tables))
        })
    }

    /// Records the schema change since `self` was read. The preupdate hook reports no rows when a
    /// table is dropped, renamed, altered or created from a query (`has_query`), so those tables are invalidated.
    ///
    /// # Errors
    ///
    /// Fails if the schema cannot be read.
    pub fn note_change(self, database: &mut Database, has_query: bool) -> rusqlite::Result<()> {
        let Definitions(before) = self;
        let Definitions(after) = Definitions::read(database)?;
        let Some(changes) = &mut *database.recorder.changes() else { return Ok(()) };
        changes.schema_changed();
        let changed = before.keys().filter(|name| after.get(*name) != before.get(*name));
        // A table that appears while another one changes was renamed.
        let has_changed = changed.clone().next().is_some();
        let filled = after.keys().filter(|name| (has_query || has_changed) && !before.contains_key(*name));
        changed.chain(filled).for_each(|table| changes.invalidate(table));
        Ok(())
    }
}

/// Stores an entry's changes and removes the oldest ones beyond the retention limit.
pub(crate) fn store(database: &Database, entry: Entry<'_>, changes: &Changes) -> rusqlite::Result<()> {
    debug_assert!(database.keeps_changes, "a first row would enable the feed");
    let bytes = postcard::to_vec(changes).expect("serializing to a Vec cannot fail");
    let sql = "/*d3b*/SELECT total FROM sqlite_d3b_changes ORDER BY slot DESC LIMIT 1";
    let before: u64 = database.value(sql, [])?;
    let total = before + ENTRY_OVERHEAD + bytes.len() as u64;
    let account = entry.author.and_then(|author| author.identity.name());
    let sql = "/*d3b*/INSERT INTO sqlite_d3b_changes(slot, time_ms, account, total, changes) VALUES(?, ?, ?, ?, ?)";
    database.own(sql)?.execute(params![entry.slot.0, entry.time_ms, account, total, bytes])?;
    let sql = "/*d3b*/DELETE FROM sqlite_d3b_changes WHERE slot < \
               (SELECT slot FROM sqlite_d3b_changes WHERE total >= ? ORDER BY slot LIMIT 1)";
    database.own(sql)?.execute([total.saturating_sub(RETAINED_BYTES_MAX)]).map(|_| ())
}

/// Copies the change feed setting from a database to its replacement.
pub(crate) fn inherit(from: &Connection, to: &Connection, created: Slot) -> rusqlite::Result<()> {
    let keeps_changes = from.prepare("SELECT 1 FROM sqlite_d3b_changes")?.exists([])?;
    to.execute("DELETE FROM sqlite_d3b_changes", [])?;
    if keeps_changes { to.execute(ADD_FIRST, [created.0]).map(drop) } else { Ok(()) }
}

/// Deletes the changes in a restored database, because their slots belong to another log. The feed stays enabled if it
/// was.
pub(crate) fn restart(connection: &Connection, created: Slot) -> rusqlite::Result<()> {
    let last = "SELECT max(slot) FROM sqlite_d3b_changes";
    connection.execute(&format!("DELETE FROM sqlite_d3b_changes WHERE slot < ({last})"), [])?;
    let sql = "UPDATE sqlite_d3b_changes SET slot = ?, time_ms = 0, account = NULL, total = 0, changes = x''";
    connection.execute(sql, [created.0]).map(|_| ())
}
