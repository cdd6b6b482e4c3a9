//! libsql's `ALTER TABLE t ALTER COLUMN c TO c DEFINITION`, which drizzle-kit sends for the dialect `turso`.
//!
//! libsql only changes the text of the schema, so old rows may contradict it. d3b also writes the rows again: they keep their
//! values, get the new type, and must satisfy the new constraints.

use d3b::{Code, Rejection};
use d3b_sqlite::connection;
use d3b_sqlite::error::OperationError;
use d3b_sqlite::guard::Mode;
use d3b_sqlite::prepare::prepare_single;
use d3b_sqlite::rejection::rejection;
use d3b_sqlite::text::{ColumnChange, quoted_name};
use rusqlite::OptionalExtension as _;
use rusqlite::config::DbConfig;

use crate::database::Database;

/// Describes what decides how a table is stored: its columns, its key, the indexes of its constraints, and AUTOINCREMENT.
const LAYOUT: &str = "SELECT json_array((SELECT count(*) FROM sqlite_schema), \
    (SELECT json_array(wr, strict) FROM temp.pragma_table_list(?1)), \
    (SELECT json_group_array(json_array(name, hidden, pk, iif(pk, lower(type)))) FROM temp.pragma_table_xinfo(?1)), \
    (SELECT json_group_array(json_array(l.name, x.cid, x.desc, upper(x.coll))) \
        FROM temp.pragma_index_list(?1) AS l, temp.pragma_index_xinfo(l.name) AS x WHERE x.key)), \
    (SELECT dflt_value FROM temp.pragma_table_xinfo(?1) WHERE name = ?2 COLLATE NOCASE)";

/// Changes a column. `run` runs a statement as one of the user's, within the limits of the operation, and returns its one number.
pub(super) fn execute(
    database: &mut Database,
    change: &ColumnChange<'_>,
    mut run: impl FnMut(&mut Database, String) -> Result<i64, OperationError>,
) -> Result<(), OperationError> {
    let refuse = |detail: String| Rejection::new(Code::SqlError, detail);
    let sql =
        "/*d3b*/SELECT rowid, sql FROM sqlite_schema WHERE type = 'table' AND rootpage AND name = ? COLLATE NOCASE";
    let found = database.own(sql)?.query_row([&change.table], |row| <(i64, String)>::try_from(row)).optional()?;
    let (row, old) = found.ok_or_else(|| refuse(format!("no such table: {}", change.table)))?;
    let new = change.apply_to(&old).ok_or_else(|| refuse(format!("no such column: {}", change.column)))?;
    let ((old_layout, old_default), (new_layout, new_default)) = (layout(&old, change)?, layout(&new, change)?);
    if old_layout != new_layout {
        let detail = "ALTER COLUMN cannot change the name of a column, PRIMARY KEY, UNIQUE or GENERATED";
        let hint = "repeat them in the new definition, use RENAME COLUMN, or copy the rows into a new table";
        return Err(refuse(detail.to_owned()).with_hint(hint).into());
    }
    let table = quoted_name(&change.table);
    let column = quoted_name(&change.column);
    let rewrite = format!("UPDATE OR ABORT {table} SET {column} = {column}");
    let counters = database.counters();
    let has_keys = database.connection.db_config(DbConfig::SQLITE_DBCONFIG_ENABLE_FKEY)?;
    database.set_foreign_keys(false)?;
    database.connection.set_db_config(DbConfig::SQLITE_DBCONFIG_ENABLE_TRIGGER, false)?;
    let orphans = format!(
        "SELECT sum((SELECT count(*) FROM temp.pragma_foreign_key_check(s.name))) FROM sqlite_schema AS s \
         WHERE type = 'table' AND EXISTS (SELECT 1 FROM temp.pragma_foreign_key_list(s.name) \
         WHERE '{}' COLLATE NOCASE IN (s.name, \"table\"))",
        change.table.replace('\'', "''")
    );
    let mut alter = || -> Result<(), OperationError> {
        // A key is mismatched while drizzle-kit has dropped its unique index. Then no key can be checked.
        let orphans_before = match has_keys.then(|| run(database, orphans.clone())) {
            Some(Err(OperationError::Rejected(refusal))) if refusal.code == Code::SqlError => None,
            counted => counted.transpose()?,
        };
        // Rows that are older than their column store no value, and show the default. Without a new default, this only asks
        // whether the user may write the column.
        run(database, format!("{rewrite} WHERE {}", u8::from(old_default != new_default)))?;
        define(database, row, &new)?;
        run(database, format!("REINDEX main.{table}"))?;
        run(database, rewrite.clone())?;
        if orphans_before.is_some() && Some(run(database, orphans.clone())?) > orphans_before {
            return Err(Rejection::new(Code::Constraint, "FOREIGN KEY constraint failed").into());
        }
        Ok(())
    };
    let altered = alter();
    database.connection.set_db_config(DbConfig::SQLITE_DBCONFIG_ENABLE_TRIGGER, true)?;
    database.set_foreign_keys(has_keys)?;
    match altered {
        Ok(()) => Ok(database.set_counters(counters)?),
        // Without a code of SQLite, a transaction takes back the whole statement.
        Err(OperationError::Rejected(refusal)) => {
            let hint = "the rows that are there must satisfy the new definition; update them first";
            let refusal = if refusal.code == Code::Constraint { refusal.with_hint(hint) } else { refusal };
            Err(Rejection { sqlite_code: None, offset: None, ..refusal }.into())
        }
        Err(failed) => Err(failed),
    }
}

/// Creates a table in an empty database, with a user's rights. Returns its [`LAYOUT`], and the default of the column.
fn layout(sql: &str, change: &ColumnChange<'_>) -> Result<(String, Option<String>), OperationError> {
    let (scratch, guard) = connection::open_unfinished(":memory:".as_ref())?;
    guard.set(Mode::Write);
    let mut create = prepare_single(&scratch, &guard, sql)?.map_err(|refusal| Rejection { offset: None, ..refusal })?;
    let read = |_| scratch.query_row(LAYOUT, [&change.table, &change.column], |row| row.try_into());
    create.raw_execute().and_then(read).or_else(|error| Err(rejection(error, &guard)?.into()))
}

/// Replaces the text in a row of the schema.
fn define(database: &mut Database, row: i64, sql: &str) -> Result<(), OperationError> {
    let mut write = || {
        database.flush_virtual_tables()?;
        let version = (database.schema_version()? as i32).wrapping_add(1);
        let connection = &database.connection;
        connection.set_db_config(DbConfig::SQLITE_DBCONFIG_DEFENSIVE, false)?;
        connection.set_db_config(DbConfig::SQLITE_DBCONFIG_WRITABLE_SCHEMA, true)?;
        connection.execute("UPDATE sqlite_schema SET sql = ? WHERE rowid = ?", (sql, row))?;
        connection.execute_batch(&format!("PRAGMA schema_version={version}"))
    };
    let written = write();
    database.connection.set_db_config(DbConfig::SQLITE_DBCONFIG_WRITABLE_SCHEMA, false)?;
    database.connection.set_db_config(DbConfig::SQLITE_DBCONFIG_DEFENSIVE, true)?;
    written.and_then(|()| database.reload_schema()).or_else(|error| Err(rejection(error, &database.guard)?.into()))
}
