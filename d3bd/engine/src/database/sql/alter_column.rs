//! Replaces a table's definition: libsql's `ALTER TABLE t ALTER COLUMN c TO c DEFINITION`, which drizzle-kit emits for the
//! `turso` dialect, and `UPDATE sqlite_schema SET sql = ...` under `PRAGMA writable_schema`, which
//! [SQLite documents](https://www.sqlite.org/lang_altertable.html#otheralter).
//!
//! libsql and SQLite only edit the schema text, so existing rows may contradict it. d3b validates the definition and
//! rewrites the rows: they keep their values, are converted to the new types, and must satisfy the new constraints.

use d3b::sql::{ColumnChange, quoted_name};
use d3b::{Arguments, Code, Counters, Reason, Rejection, Statement, StatementResult, Value, sql};
use d3b_sqlite::error::OperationError;
use d3b_sqlite::guard::Mode;
use d3b_sqlite::prepare::prepare_single;
use d3b_sqlite::{connection, missing};
use rusqlite::OptionalExtension as _;
use rusqlite::config::DbConfig;

use crate::database::sql::temporary;
use crate::database::{Database, InternalSql as _, SchemaWork, with_writable_schema};

/// Executes a statement with the user's permissions and the operation's limits.
pub(crate) type AsUser<'a> = dyn FnMut(&mut Database, &Statement) -> Result<StatementResult, OperationError> + 'a;

/// Steps charged per edited definition, for the scratch databases.
const EDIT_STEPS: u64 = 100_000;

/// Selects the fields of a [`Definition`].
const DEFINITION: &str = "SELECT sql, json_array((SELECT count(*) FROM sqlite_schema), \
    (SELECT json_array(wr, strict) FROM temp.pragma_table_list(?1)), \
    (SELECT json_group_array(json_array(name, hidden, pk, iif(pk, lower(type)))) FROM temp.pragma_table_xinfo(?1)), \
    (SELECT json_group_array(json_array(l.name, x.cid, x.desc, upper(x.coll))) \
        FROM temp.pragma_index_list(?1) AS l, temp.pragma_index_xinfo(l.name) AS x WHERE x.key)), \
    (SELECT json_group_array(dflt_value) FROM temp.pragma_table_info(?1)), \
    (SELECT group_concat(format('\"%w\" = \"%w\"', name, name)) FROM temp.pragma_table_info(?1)) \
    FROM sqlite_schema WHERE type = 'table' AND name = ?1";

/// A table definition, as SQLite has parsed it.
struct Definition {
    /// The normalized CREATE TABLE statement.
    sql: String,
    /// The storage layout: columns, primary key, constraint indexes and AUTOINCREMENT.
    layout: String,
    /// The default values of all columns.
    defaults: String,
    /// A SET clause that assigns each column to itself.
    assignments: String,
}

/// A table's row in `sqlite_schema`.
struct Table {
    row: i64,
    name: String,
    sql: String,
}

impl Table {
    fn read(row: &rusqlite::Row<'_>) -> rusqlite::Result<Table> {
        Ok(Table { row: row.get("rowid")?, name: row.get("name")?, sql: row.get("sql")? })
    }
}

fn sql_error(detail: impl std::fmt::Display) -> Rejection {
    Rejection::new(Code::SqlError, detail)
}

/// Alters a column.
pub(crate) fn execute(
    database: &mut Database,
    name: &str,
    change: &ColumnChange,
    as_user: &mut AsUser<'_>,
) -> Result<(), OperationError> {
    check_no_temporary(database, "ALTER COLUMN")?;
    let sql = "/*d3b*/SELECT rowid, name, sql FROM sqlite_schema \
               WHERE type = 'table' AND rootpage AND name = ? COLLATE NOCASE";
    let table = database.find(sql, [name], Table::read)?;
    let table = table.ok_or_else(|| Rejection::about(Reason::NoSuchTable, "no such table", name))?;
    let no_column = || Rejection::about(Reason::NoSuchColumn, "no such column", &change.column);
    let new = change.apply_to(&table.sql).ok_or_else(no_column)?;
    let Some((old, new)) = parse_compatible(&table, &new)? else {
        let detail = "ALTER COLUMN cannot rename a column or change PRIMARY KEY, UNIQUE or GENERATED";
        let hint = "repeat them in the new definition, use RENAME COLUMN, or copy the rows into a new table";
        return Err(sql_error(detail).with_hint(hint).into());
    };
    let column = quoted_name(&change.column);
    let new = Definition { assignments: format!("{column} = {column}"), ..new };
    redefine(database, &table, &old, &new, as_user).map_err(undoing)
}

/// Executes `UPDATE sqlite_schema SET sql = ...`. `query` selects the rowid and the new text of each matching row.
pub(crate) fn edit_schema(
    database: &mut Database,
    query: String,
    arguments: &Arguments,
    as_user: &mut AsUser<'_>,
) -> Result<StatementResult, OperationError> {
    check_no_temporary(database, "UPDATE sqlite_schema")?;
    let query = Statement { arguments: arguments.clone(), ..Statement::new(query) };
    let rows = as_user(database, &query).map_err(undoing)?.rows;
    for row in &rows {
        edit_row(database, row, as_user).map_err(undoing)?;
    }
    let changes = rows.len() as i64;
    let counters = database.counters();
    let total_changes = counters.total_changes.wrapping_add(changes);
    database.set_counters(Counters { changes, total_changes, ..counters });
    Ok(StatementResult { rows_affected: rows.len() as u64, ..StatementResult::default() })
}

fn edit_row(database: &mut Database, row: &[Value], as_user: &mut AsUser<'_>) -> Result<(), OperationError> {
    let denied = || {
        Rejection::new(Code::StatementDenied, "only the definitions of ordinary tables can be edited in sqlite_schema")
            .with_hint("drop other objects and create them again")
    };
    let (row, new) = match row {
        [Value::Integer(row), Value::Text(new)] => (row, Some(new)),
        [Value::Integer(row), Value::Null] => (row, None),
        _ => return Err(denied().into()),
    };
    let sql = "/*d3b*/SELECT 1 FROM sqlite_schema WHERE rowid = ? AND sql IS ?";
    if database.own(sql)?.exists((row, new))? {
        return Ok(());
    }
    database.charge(EDIT_STEPS)?;
    database.charge_schema(SchemaWork::Parse)?;
    let sql = "/*d3b*/SELECT rowid, name, sql FROM sqlite_schema WHERE type = 'table' AND rootpage AND rowid = ?";
    let table = database.find(sql, [row], Table::read)?.ok_or_else(denied)?;
    let Some((old, new)) = parse_compatible(&table, new.map_or("", String::as_str))? else {
        let detail = format!(
            "the new definition of {} must be a CREATE TABLE statement with the same name, columns, PRIMARY KEY and \
             UNIQUE constraints",
            table.name
        );
        return Err(sql_error(detail).with_hint("use ALTER TABLE, or copy the rows into a new table").into());
    };
    redefine(database, &table, &old, &new, as_user)
}

/// Temporary objects could shadow the tables that are used here, and SQLite cannot disable temporary triggers.
fn check_no_temporary(database: &Database, statement: &str) -> Result<(), OperationError> {
    if !temporary::exists(database)? {
        return Ok(());
    }
    let detail = format!("{statement} cannot run while temporary objects exist");
    Err(Rejection::new(Code::StatementDenied, detail).with_hint("drop them first").into())
}

/// Clears a rejection's SQLite code, which makes an interactive transaction roll back the whole statement.
pub(crate) fn undoing(error: OperationError) -> OperationError {
    error.map_rejection(|rejected| Rejection { sqlite_code: None, offset: None, ..rejected })
}

/// Replaces a table's definition with one that has the same layout, and rewrites its rows.
fn redefine(
    database: &mut Database,
    Table { row, name, .. }: &Table,
    old: &Definition,
    new: &Definition,
    as_user: &mut AsUser<'_>,
) -> Result<(), OperationError> {
    let mut run = |database: &mut Database, sql| -> Result<i64, OperationError> {
        let result = as_user(database, &Statement::new(sql))?;
        Ok(if let [Value::Integer(count)] = result.rows.concat()[..] { count } else { 0 })
    };
    let table = quoted_name(name);
    let rewrite = format!("UPDATE OR ABORT {table} SET {}", new.assignments);
    let counters = database.counters();
    let has_keys = database.connection.db_config(DbConfig::SQLITE_DBCONFIG_ENABLE_FKEY)?;
    database.set_foreign_keys(false)?;
    database.connection.set_db_config(DbConfig::SQLITE_DBCONFIG_ENABLE_TRIGGER, false)?;
    let orphans = format!(
        "SELECT sum((SELECT count(*) FROM temp.pragma_foreign_key_check(s.name))) FROM sqlite_schema AS s \
         WHERE type = 'table' AND EXISTS (SELECT 1 FROM temp.pragma_foreign_key_list(s.name) \
         WHERE '{}' COLLATE NOCASE IN (s.name, \"table\"))",
        name.replace('\'', "''")
    );
    let mut alter = || -> Result<(), OperationError> {
        // drizzle-kit may have temporarily dropped a parent key's unique index. That is a foreign key mismatch, so
        // nothing can be checked.
        let orphans_before = match has_keys.then(|| run(database, orphans.clone())) {
            Some(Err(OperationError::Rejected(rejected))) if rejected.code == Code::SqlError => None,
            counted => counted.transpose()?,
        };
        // Rows that predate a column store no value and read as the default. If the defaults are unchanged, this only
        // checks that the user may write the table.
        let has_same_defaults = old.defaults == new.defaults;
        run(database, if has_same_defaults { format!("DELETE FROM {table} WHERE 0") } else { rewrite.clone() })?;
        define(database, *row, &new.sql)?;
        run(database, format!("REINDEX main.{table}"))?;
        run(database, rewrite.clone())?;
        // SQLite recomputes every generated column, but updates its indexes only if it depends on an assigned column.
        if sql::tokens(&new.sql).any(|token| token.is("AS")) {
            run(database, format!("REINDEX main.{table}"))?;
        }
        if orphans_before.is_some() && Some(run(database, orphans.clone())?) > orphans_before {
            return Err(Rejection::new(Code::Constraint, "FOREIGN KEY constraint failed").into());
        }
        Ok(())
    };
    let altered = alter();
    database.connection.set_db_config(DbConfig::SQLITE_DBCONFIG_ENABLE_TRIGGER, true)?;
    database.set_foreign_keys(has_keys)?;
    database.set_counters(counters);
    let hint = "existing rows must satisfy the new definition; update them first";
    let explain = |it: Rejection| if it.code == Code::Constraint { it.with_hint(hint) } else { it };
    altered.map_err(|error| error.map_rejection(explain))
}

/// Creates the old and the new definition of a table in scratch databases, the new one with user permissions. Returns `None`
/// unless they store rows in the same way.
fn parse_compatible(table: &Table, new: &str) -> Result<Option<(Definition, Definition)>, OperationError> {
    let is_query = sql::tokens(new).any(|token| token.is("SELECT") || token.is("VALUES"));
    if is_query || !sql::plain_words(new).take(2).eq(["create", "table"]) {
        return Ok(None);
    }
    let read = |scratch: &rusqlite::Connection| {
        let definition = |row: &rusqlite::Row<'_>| {
            Ok(Definition { sql: row.get(0)?, layout: row.get(1)?, defaults: row.get(2)?, assignments: row.get(3)? })
        };
        scratch.query_row(DEFINITION, [&table.name], definition).optional()
    };
    let (scratch, guard) = connection::open_unfinished(":memory:".as_ref())?;
    guard.set(Mode::Write);
    let mut create = prepare_single(&scratch, &guard, &new.into()).map_err(OperationError::without_offset)?;
    let parsed = create.raw_execute().and_then(|_| read(&scratch)).and_then(|new| {
        // The old definition may need a function that only the file's application has.
        let (scratch, _) = connection::open_unfinished(":memory:".as_ref())?;
        missing::create_table(&scratch, &table.sql)?;
        Ok(read(&scratch)?.zip(new))
    });
    Ok(parsed.map_err(|error| guard.failure(error))?.filter(|(old, new)| old.layout == new.layout))
}

/// Replaces the SQL text of a `sqlite_schema` row.
fn define(database: &mut Database, row: i64, sql: &str) -> Result<(), OperationError> {
    let mut write = || {
        database.flush_virtual_tables()?;
        let version = database.schema_version()?.wrapping_add(1);
        with_writable_schema(&database.connection, || {
            database.connection.execute("UPDATE sqlite_schema SET sql = ? WHERE rowid = ?", (sql, row))?;
            database.connection.execute_batch(&format!("PRAGMA schema_version={version}"))
        })?;
        database.reload_schema()
    };
    write().map_err(|error| database.guard.failure(error))
}
