//! Handles the statements with which dumps write to SQLite's internal tables. They allow a script nothing that a file
//! upload does not.
//!
//! A dump does not run CREATE VIRTUAL TABLE. It inserts the row into `sqlite_schema`, and creates and fills the shadow
//! tables as ordinary tables, before or after that. No user SQL runs while the schema is writable: d3b validates the
//! row and inserts it when the transaction ends. From then on SQLite protects the shadow tables.

use d3b::script::ReservedWrite;
use d3b::sql::{self, quoted_name};
use d3b::{Code, Rejection, Statement, Value};
use d3b_sqlite::error::OperationError;
use d3b_sqlite::guard::Mode;
use d3b_sqlite::prepare::prepare_single;

use crate::database::changes::Definitions;
use crate::database::sql::shadow_tables;
use crate::database::sql::statement;
use crate::database::{Database, SchemaWork, create_reserved};

/// Maximum number of virtual tables declared per transaction.
const TABLES_MAX: usize = 1_000;
/// Maximum size of a declaring row, in bytes.
const ROW_BYTES_MAX: u64 = 64 << 10;

/// Keywords that no module uses in its shadow tables. They would let user expressions run inside the module's
/// statements.
const NOT_IN_SHADOWS: [&str; 9] =
    ["AS", "CHECK", "COLLATE", "CONFLICT", "DEFAULT", "INDEX", "REFERENCES", "TRIGGER", "VIRTUAL"];

/// # Errors
///
/// Fails if the statement is rejected or a local failure occurs.
pub(super) fn run(
    write: ReservedWrite,
    database: &mut Database,
    statement: &Statement,
    tables: &mut VirtualTables,
) -> Result<(), OperationError> {
    const SEQUENCE: &str = "CREATE TABLE IF NOT EXISTS sqlite_sequence(name,seq);";
    let run =
        |database: &mut Database| statement::run(database, statement, Mode::Write, &mut { ROW_BYTES_MAX }).map(|_| ());
    match write {
        ReservedWrite::Schema => tables.declare(database, &statement.sql),
        ReservedWrite::CreateSequence => write_schema(database, SEQUENCE),
        ReservedWrite::ClearSequence => write_schema(database, SEQUENCE).and_then(|()| run(database)),
        ReservedWrite::CreateStatistics => query(database, "ANALYZE main.sqlite_schema".to_owned()).map(drop),
        ReservedWrite::Statistics => {
            // Force a schema reload, so this process plans queries with the same statistics as a new process.
            database.touched_schema = true;
            database.guard.loads_statistics.set(true);
            let result = run(database);
            database.guard.loads_statistics.set(false);
            result.and_then(|()| statement::publish_statistics(database))
        }
        ReservedWrite::NoOp => Ok(()),
    }
}

/// Gives each loaded AUTOINCREMENT counter the spelling of its table. Turso stores the names in lowercase, and SQLite would then
/// ignore the counter and reuse rowids.
pub(super) fn match_sequences(database: &mut Database) -> Result<(), OperationError> {
    // A rollback may have removed the table again.
    if query(database, "SELECT 1 FROM main.sqlite_schema WHERE name = 'sqlite_sequence'".to_owned())?.is_empty() {
        return Ok(());
    }
    let update = "UPDATE main.sqlite_sequence AS counter SET name = s.name FROM main.sqlite_schema AS s \
        WHERE s.type = 'table' AND s.name = counter.name COLLATE NOCASE AND s.name NOT IN (SELECT name FROM main.sqlite_sequence)";
    query(database, update.to_owned()).map(drop)
}

/// Names and definitions of virtual tables that have been declared but are not in the schema yet.
#[derive(Default)]
pub(super) struct VirtualTables(Vec<(String, String)>);

impl VirtualTables {
    fn declare(&mut self, database: &mut Database, insert: &str) -> Result<(), OperationError> {
        let denied = || {
            let detail = format!(
                "only virtual table definitions from a dump can be inserted into sqlite_schema (at most \
                 {TABLES_MAX})"
            );
            OperationError::from(Rejection::new(Code::StatementDenied, detail).with_hint("use CREATE"))
        };
        let at = sql::tokens(insert).take_while(|token| !token.is("VALUES")).map(|token| token.text.len()).sum();
        let (head, values) = insert.split_at(at);
        let columns: String = sql::plain_words(head).skip(3).collect();
        if !matches!(columns.as_str(), "" | "(type,name,tbl_name,rootpage,sql)") || self.0.len() >= TABLES_MAX {
            return Err(denied());
        }
        for row in query(database, values.to_owned())? {
            let [Value::Text(kind), Value::Text(name), Value::Text(table), Value::Integer(0), Value::Text(create)] =
                &row[..]
            else {
                return Err(denied());
            };
            // The name in the definition must match the row, or the schema would be malformed.
            let rest = create.strip_prefix("CREATE VIRTUAL TABLE ").ok_or_else(denied)?;
            let mut words = sql::significant_tokens(rest);
            let is_named = words.next().and_then(|word| word.name()).as_ref() == Some(name)
                && words.next().is_some_and(|word| word.is("USING"));
            if kind != "table" || name != table || !is_named {
                return Err(denied());
            }
            self.0.push((name.clone(), create.clone()));
        }
        Ok(())
    }

    /// Adds the declared tables to the schema.
    ///
    /// # Errors
    ///
    /// Fails if a table cannot be added to the schema or opened.
    pub fn create(&mut self, database: &mut Database) -> Result<(), OperationError> {
        let for_table = |name: &str, error: OperationError| {
            let explain =
                |it: Rejection| Rejection { detail: format!("cannot load virtual table {name}: {}", it.detail), ..it };
            error.map_rejection(explain).without_offset()
        };
        for (name, create) in &self.0 {
            insert(database, name, create).map_err(|error| for_table(name, error))?;
        }
        // A table that cannot be opened means that the dump is incomplete.
        for (name, _) in self.0.drain(..) {
            query(database, format!("SELECT 1 FROM main.{} LIMIT 0", quoted_name(&name)))
                .map_err(|error| for_table(&name, error))?;
        }
        Ok(())
    }
}

fn insert(database: &mut Database, name: &str, create: &str) -> Result<(), OperationError> {
    database.charge_schema(SchemaWork::Parse)?;
    // Validates the syntax, name and module, with user permissions.
    let (connection, guard, _) = database.parts();
    guard.set(Mode::Write);
    let checked = prepare_single(connection, guard, &create.into()).map(drop);
    guard.set(Mode::Internal);
    checked?;
    database.flush_virtual_tables().map_err(|error| database.guard.failure(error))?;
    let definitions = Definitions::read(database)?;
    let shadows: Vec<String> = shadow_tables::names(name, create).map(|name| sql::quoted_text(&name)).collect();
    let quoted = sql::quoted_text(name);
    let create = sql::quoted_text(create);
    let version = database.schema_version()?.wrapping_add(1);
    let row = format!("'table', {quoted}, {quoted}, 0, {create}");
    write_schema(database, &format!("INSERT INTO sqlite_schema VALUES({row}); PRAGMA schema_version={version};"))?;
    database.reload_schema()?;
    definitions.note_change(database, false)?;
    let objects =
        format!("SELECT name, sql FROM sqlite_schema WHERE tbl_name COLLATE NOCASE IN ({})", shadows.join(", "));
    for row in query(database, objects)? {
        if let [Value::Text(object), Value::Text(definition)] = &row[..]
            && sql::tokens(definition).any(|token| token.is_any(&NOT_IN_SHADOWS))
        {
            let detail = format!("shadow table object {object} does not match the definition that its module creates");
            return Err(Rejection::new(Code::StatementDenied, detail).into());
        }
    }
    statement::check_definitions(database)
}

/// Runs internal statements with a writable schema.
fn write_schema(database: &mut Database, statements: &str) -> Result<(), OperationError> {
    database.touched_schema = true;
    database.schema_changed();
    create_reserved(database.connection(), statements).map_err(|error| database.guard.failure(error))
}

/// Runs a query with user permissions.
pub(super) fn query(database: &mut Database, sql: String) -> Result<Vec<Vec<Value>>, OperationError> {
    let run = || statement::run(database, &Statement::new(sql), Mode::Write, &mut { ROW_BYTES_MAX });
    Ok(d3b_sqlite::runs::uncounted(run)?.rows)
}
