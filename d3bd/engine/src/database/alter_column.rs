//! libsql's `ALTER TABLE t ALTER COLUMN c TO c DEFINITION`, which drizzle-kit emits for the `turso` dialect.
//!
//! libsql only edits the schema text, so existing rows may contradict it. d3b also rewrites the rows: they keep their
//! values, are converted to the new type, and must satisfy the new constraints.

use d3b::{Code, Rejection};
use d3b_sqlite::connection;
use d3b_sqlite::error::OperationError;
use d3b_sqlite::guard::Mode;
use d3b_sqlite::prepare::prepare_single;
use d3b_sqlite::rejection::rejection;
use d3b_sqlite::text::{ColumnChange, quoted_name};
use rusqlite::OptionalExtension as _;
use rusqlite::config::DbConfig;

use crate::database::{Database, temporary};

/// Describes a table's storage layout: its columns, primary key, constraint indexes and AUTOINCREMENT.
const LAYOUT: &str = "SELECT json_array((SELECT count(*) FROM sqlite_schema), \
    (SELECT json_array(wr, strict) FROM temp.pragma_table_list(?1)), \
    (SELECT json_group_array(json_array(name, hidden, pk, iif(pk, lower(type)))) FROM temp.pragma_table_xinfo(?1)), \
    (SELECT json_group_array(json_array(l.name, x.cid, x.desc, upper(x.coll))) \
        FROM temp.pragma_index_list(?1) AS l, temp.pragma_index_xinfo(l.name) AS x WHERE x.key)), \
    (SELECT dflt_value FROM temp.pragma_table_xinfo(?1) WHERE name = ?2 COLLATE NOCASE)";

/// Alters a column. `run` executes a statement with the user's permissions and the operation's limits, and returns its
/// scalar result.
pub(super) fn execute(
    database: &mut Database,
    change: &ColumnChange<'_>,
    mut run: impl FnMut(&mut Database, String) -> Result<i64, OperationError>,
) -> Result<(), OperationError> {
    let sql_error = |detail: String| Rejection::new(Code::SqlError, detail);
    // They could shadow the tables below, and SQLite cannot disable temporary triggers.
    if temporary::exists(database)? {
        let rejection = Rejection::new(Code::StatementDenied, "ALTER COLUMN cannot run while temporary objects exist");
        return Err(rejection.with_hint("drop them first").into());
    }
    let sql =
        "/*d3b*/SELECT rowid, sql FROM sqlite_schema WHERE type = 'table' AND rootpage AND name = ? COLLATE NOCASE";
    let found = database.own(sql)?.query_row([&change.table], |row| <(i64, String)>::try_from(row)).optional()?;
    let (row, old) = found.ok_or_else(|| sql_error(format!("no such table: {}", change.table)))?;
    let new = change.apply_to(&old).ok_or_else(|| sql_error(format!("no such column: {}", change.column)))?;
    let (old_layout, old_default) = layout(&old, change)?;
    let (new_layout, new_default) = layout(&new, change)?;
    if old_layout != new_layout {
        let detail = "ALTER COLUMN cannot rename a column or change PRIMARY KEY, UNIQUE or GENERATED";
        let hint = "repeat them in the new definition, use RENAME COLUMN, or copy the rows into a new table";
        return Err(sql_error(detail.to_owned()).with_hint(hint).into());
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
        // drizzle-kit may have temporarily dropped a parent key's unique index. That is a foreign key mismatch, so
        // nothing can be checked.
        let orphans_before = match has_keys.then(|| run(database, orphans.clone())) {
            Some(Err(OperationError::Rejected(rejected))) if rejected.code == Code::SqlError => None,
            counted => counted.transpose()?,
        };
        // Rows that predate the column store no value and read as the default. If the default is unchanged, this only
        // checks that the user may write the column.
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
        // Clearing the SQLite code makes an interactive transaction roll back the whole statement.
        Err(OperationError::Rejected(rejected)) => {
            let hint = "existing rows must satisfy the new definition; update them first";
            let rejected = if rejected.code == Code::Constraint { rejected.with_hint(hint) } else { rejected };
            Err(Rejection { sqlite_code: None, offset: None, ..rejected }.into())
        }
        Err(failed) => Err(failed),
    }
}

/// Creates the table in a scratch database, with user permissions. Returns its [`LAYOUT`] and the column's default.
fn layout(sql: &str, change: &ColumnChange<'_>) -> Result<(String, Option<String>), OperationError> {
    let (scratch, guard) = connection::open_unfinished(":memory:".as_ref())?;
    guard.set(Mode::Write);
    let mut create =
        prepare_single(&scratch, &guard, sql)?.map_err(|rejected| Rejection { offset: None, ..rejected })?;
    let read = |_| scratch.query_row(LAYOUT, [&change.table, &change.column], |row| row.try_into());
    create.raw_execute().and_then(read).or_else(|error| Err(rejection(error, &guard)?.into()))
}

/// Replaces the SQL text of a `sqlite_schema` row.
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
