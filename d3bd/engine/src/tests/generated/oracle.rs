//! Differential test against stock SQLite. For a log without time and randomness, both must produce the same results
//! and rows. Operations that the engine rejects by its own rules are skipped, because they change nothing.

use std::collections::BTreeMap;
use std::ffi::{c_char, c_int, c_void};
use std::path::PathBuf;

use d3b::{
    Arguments, Batch, CatalogueChange, CatalogueOperation, Code, Counters, DatabaseOperation, Expectation, Operation,
    OperationResult, Rejection, Statement, StatementResult, Value,
};
use rusqlite::Connection;
use rusqlite::config::DbConfig;
use rusqlite::ffi::sqlite3;
use rusqlite::types::ValueRef;

use super::log::LogBuilder;
use super::ways::same_lines;
use crate::tests::crash::{read_rows, rows_of};
use crate::tests::*;

/// Copies of the log's databases, written by stock SQLite.
pub(crate) struct Oracle {
    directory: TempDir,
    /// The file of each database that exists.
    files: BTreeMap<DatabaseName, PathBuf>,
    file_count: usize,
    /// Number of compared operations.
    pub compared: u64,
}

/// An error from stock SQLite.
#[derive(Debug, PartialEq)]
struct PlainError {
    statement: Option<u32>,
    sqlite_code: Option<i32>,
}

impl Oracle {
    pub fn new() -> Oracle {
        Oracle { directory: directory_in_memory(), files: BTreeMap::new(), file_count: 0, compared: 0 }
    }

    /// Executes a log's operations and compares the results.
    ///
    /// # Errors
    ///
    /// Describes the first difference.
    pub fn check(&mut self, builder: &LogBuilder<'_>) -> Result<(), String> {
        for (applied, operation) in builder.applied.iter().zip(&builder.operations) {
            let (Some(operation), Some(outcome)) = (operation, &applied.outcome) else { continue };
            if applied.executed_at != applied.slot {
                continue;
            }
            let compared = match operation {
                Operation::Database(db, DatabaseOperation::Sql(_)) => match self.files.get(db) {
                    None => Ok(()),
                    Some(file) => compare(&open(file), operation, outcome),
                },
                Operation::Database(_, DatabaseOperation::KeepChanges { .. }) => Ok(()),
                Operation::Catalogue(CatalogueOperation::Databases(change)) => {
                    if outcome.is_ok() {
                        self.follow(change, &builder.lab.files);
                    }
                    Ok(())
                }
                _ => unreachable!("logs for the oracle contain no such operations"),
            };
            compared.map_err(|reason| format!("slot {}: {reason}\n{operation:#?}", applied.slot))?;
            self.compared += 1;
        }
        self.check_content(builder)
    }

    /// Creates and removes files as the catalogue does.
    fn follow(&mut self, change: &CatalogueChange, files: &Files) {
        let (name, blob) = match change {
            CatalogueChange::Upload { name, blob, .. } => (name.clone(), *blob),
            CatalogueChange::Delete { name, .. } => {
                self.files.remove(name);
                return;
            }
            CatalogueChange::RawUpload { statement, blob, .. } => {
                (name(statement.sql.split('\'').nth(1).unwrap()), Some(*blob))
            }
            CatalogueChange::RestoreDatabase { .. } | CatalogueChange::Rename { .. } => {
                unreachable!("no generated log restores a backup or renames a database")
            }
            // The deleted database is unknown, so stop comparing all of them.
            CatalogueChange::RawDelete { .. } => {
                self.files.clear();
                return;
            }
        };
        self.file_count += 1;
        let path = self.directory.path().join(format!("{}.sqlite3", self.file_count));
        match blob {
            Some(blob) => drop(fs::copy(&files.0[&blob.digest], &path).unwrap()),
            None => drop(fs::File::create(&path).unwrap()),
        }
        self.files.insert(name, path);
    }

    fn check_content(&self, builder: &LogBuilder<'_>) -> Result<(), String> {
        let catalogue = format!("{}.sqlite3", DatabaseId::catalogue());
        for (name, file) in &self.files {
            let id: String = crate::tests::open_file(builder.lab.databases().join(&catalogue))
                .query_row("SELECT id FROM tables WHERE name = ?", [name.as_str()], |row| row.get(0))
                .unwrap();
            let engines = crate::tests::open_file(builder.lab.databases().join(format!("{id}.sqlite3")));
            same_lines(&visible(&engines), &visible(&open(file)))
                .map_err(|reason| format!("database {name}: {reason}"))?;
        }
        Ok(())
    }
}

/// Dumps all tables except d3b's internal tables and shadow tables. A full-text index's segment layout depends on when
/// it was flushed, but its query results do not.
fn visible(connection: &Connection) -> Vec<String> {
    let sql = "SELECT name FROM pragma_table_list WHERE schema = 'main' AND type IN ('table', 'virtual') ORDER BY name";
    let tables: Vec<String> =
        connection.prepare(sql).unwrap().query_map([], |row| row.get(0)).unwrap().map(Result::unwrap).collect();
    let mut lines = Vec::new();
    for table in tables.iter().filter(|name| !name.contains("d3b_") && *name != "sqlite_schema") {
        let rows = if table.starts_with("sqlite_stat") {
            // The rowids that ANALYZE assigns depend on d3b's internal tables.
            let shadows = "SELECT name FROM pragma_table_list WHERE type = 'shadow'";
            read_rows(connection, &format!("SELECT * FROM {table} WHERE tbl NOT IN ({shadows})")).unwrap()
        } else {
            rows_of(connection, table)
        };
        lines.extend(rows.into_iter().map(|row| format!("{table} {row}")));
    }
    lines
}

/// Opens a new connection for each operation, so that no state carries over.
fn open(path: &std::path::Path) -> Connection {
    let connection = Connection::open(path).unwrap();
    for (setting, value) in [
        (DbConfig::SQLITE_DBCONFIG_DEFENSIVE, true),
        (DbConfig::SQLITE_DBCONFIG_TRUSTED_SCHEMA, false),
        (DbConfig::SQLITE_DBCONFIG_ENABLE_FKEY, true),
    ] {
        connection.set_db_config(setting, value).unwrap();
    }
    // d3b allows full-text functions in views and triggers.
    d3b_sqlite::functions::register(&connection).unwrap();
    connection.execute_batch("PRAGMA synchronous = OFF").unwrap();
    install_empty_preupdate_hook(&connection);
    connection
}

/// With a preupdate hook, which the engine always has, SQLite's ANALYZE makes full-text tables flush their buffers.
/// `total_changes()` counts the flushed rows.
fn install_empty_preupdate_hook(connection: &Connection) {
    type Hook = unsafe extern "C" fn(*mut c_void, *mut sqlite3, c_int, *const c_char, *const c_char, i64, i64);
    unsafe extern "C" {
        fn sqlite3_preupdate_hook(db: *mut sqlite3, hook: Option<Hook>, context: *mut c_void) -> *mut c_void;
    }
    extern "C" fn hook(_: *mut c_void, _: *mut sqlite3, _: c_int, _: *const c_char, _: *const c_char, _: i64, _: i64) {}
    // SAFETY: the connection is open, and the hook uses none of its arguments.
    unsafe { sqlite3_preupdate_hook(connection.handle(), Some(hook), std::ptr::null_mut()) };
}

/// Whether a rejection comes from one of the engine's own rules.
fn is_rule(rejection: &Rejection) -> bool {
    matches!(
        rejection.code,
        Code::StatementDenied
            | Code::BadRequest
            | Code::TooLarge
            | Code::MediaNotFound
            | Code::KeyReused
            | Code::KeyExpired
    ) || rejection.detail.contains("would choose the next rowid at random")
        || rejection.detail.contains("has exhausted its AUTOINCREMENT")
}

/// Executes an operation and compares the outcome.
fn compare(connection: &Connection, operation: &Operation, outcome: &d3b::Outcome) -> Result<(), String> {
    let Operation::Database(_, DatabaseOperation::Sql(Batch { statements, deferred_foreign_keys, .. })) = operation
    else {
        return Ok(());
    };
    if outcome.as_ref().is_err_and(is_rule) {
        return Ok(());
    }
    let found = execute(connection, statements, *deferred_foreign_keys);
    match (outcome, found) {
        (Ok(OperationResult::Results(results)), Ok(found)) if equal(results, &found) => Ok(()),
        (Err(rejection), Err(failure)) => {
            let engines = PlainError { statement: rejection.statement, sqlite_code: rejection.sqlite_code };
            if engines == failure {
                Ok(())
            } else {
                Err(format!("{rejection:?}, but stock SQLite returned {failure:?}"))
            }
        }
        (_, found) => Err(format!("{outcome:?}\nbut stock SQLite returned\n{found:?}")),
    }
}

/// Compares results as text. SQLite never returns NaN, so this is exact.
fn equal(some: &[StatementResult], others: &[StatementResult]) -> bool {
    // Stock SQLite does not count rows.
    let text =
        |result: &StatementResult| format!("{:?}", StatementResult { usage: Default::default(), ..result.clone() });
    some.iter().map(text).eq(others.iter().map(text))
}

/// Runs statements in one transaction.
fn execute(
    connection: &Connection,
    statements: &[Statement],
    deferred_foreign_keys: bool,
) -> Result<Vec<StatementResult>, PlainError> {
    connection.execute_batch("BEGIN IMMEDIATE").unwrap();
    if deferred_foreign_keys {
        connection.execute_batch("PRAGMA defer_foreign_keys = ON").unwrap();
    }
    let mut results = Vec::new();
    for (index, statement) in statements.iter().enumerate() {
        match run(connection, statement) {
            Ok(result) => results.push(result),
            Err(sqlite_code) => {
                if !connection.is_autocommit() {
                    connection.execute_batch("ROLLBACK").unwrap();
                }
                return Err(PlainError { statement: Some(index as u32), sqlite_code });
            }
        }
    }
    connection.execute_batch("COMMIT").map(|()| results).map_err(|error| {
        connection.execute_batch("ROLLBACK").unwrap();
        PlainError { statement: None, sqlite_code: code(&error) }
    })
}

fn code(error: &rusqlite::Error) -> Option<i32> {
    d3b_sqlite::error::sqlite_error(error).map(|error| error.extended_code.get())
}

fn run(connection: &Connection, statement: &Statement) -> Result<StatementResult, Option<i32>> {
    let failed = |error: rusqlite::Error| code(&error);
    let mut prepared = connection.prepare(&statement.sql).map_err(failed)?;
    bind(&mut prepared, &statement.arguments);
    let writes = statement.sql.info().is_data() && !prepared.readonly();
    let mut result = StatementResult::default();
    for column in prepared.columns() {
        result.columns.push(column.name().to_owned());
        result.types.push(column.decl_type().unwrap_or_default().to_owned());
    }
    let width = result.columns.len();
    let mut rows = prepared.raw_query();
    while let Some(row) = rows.next().map_err(failed)? {
        result.rows.push((0..width).map(|column| owned(row.get_ref(column).unwrap())).collect());
    }
    drop(rows);
    drop(prepared);
    result.rows_affected = if writes { connection.changes() } else { 0 };
    result.counters = Counters {
        last_insert_rowid: connection.last_insert_rowid(),
        changes: connection.changes() as i64,
        total_changes: connection.total_changes() as i64,
    };
    let (expected, found) = match statement.expect {
        None => return Ok(result),
        Some(Expectation::RowsAffected(expected)) => (expected, result.rows_affected),
        Some(Expectation::RowsReturned(expected)) => (expected, result.rows.len() as u64),
    };
    if expected == found { Ok(result) } else { Err(None) }
}

fn bind(prepared: &mut rusqlite::Statement<'_>, arguments: &Arguments) {
    match arguments {
        Arguments::Positional(values) => {
            values.iter().enumerate().for_each(|(index, value)| bind_one(prepared, index + 1, value));
        }
        Arguments::Named(values) => {
            for (name, value) in values {
                let index = prepared.parameter_index(name).unwrap().unwrap();
                bind_one(prepared, index, value);
            }
        }
    }
}

fn bind_one(prepared: &mut rusqlite::Statement<'_>, index: usize, value: &Value) {
    let value = match value {
        Value::Null => ValueRef::Null,
        Value::Integer(integer) => ValueRef::Integer(*integer),
        Value::Real(real) => ValueRef::Real(*real),
        Value::Text(text) => ValueRef::Text(text.as_bytes()),
        Value::RawText(bytes) => ValueRef::Text(bytes),
        Value::Blob(bytes) => ValueRef::Blob(bytes),
    };
    prepared.raw_bind_parameter(index, value).unwrap();
}

fn owned(value: ValueRef<'_>) -> Value {
    match value {
        ValueRef::Null => Value::Null,
        ValueRef::Integer(integer) => Value::Integer(integer),
        ValueRef::Real(real) => Value::Real(real),
        ValueRef::Text(bytes) => Value::text(bytes.to_vec()),
        ValueRef::Blob(bytes) => Value::Blob(bytes.to_vec()),
    }
}
