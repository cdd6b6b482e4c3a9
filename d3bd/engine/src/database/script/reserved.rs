//! The statements with which dumps write to SQLite's own tables. A script can do with them what the upload of a file can do.
//!
//! A dump does not create a virtual table. It inserts its row into `sqlite_schema`, and creates and fills its shadow tables as
//! ordinary ones, before or after that. No SQL of a user runs while the schema is writable: d3b checks the row, and inserts it
//! when the transaction ends. From then on SQLite protects the shadow tables.

use d3b::sql::{self, TokenKind};
use d3b::{Arguments, Code, Rejection, Statement, Value};
use d3b_sqlite::error::OperationError;
use d3b_sqlite::guard::Mode;
use d3b_sqlite::prepare::prepare_single;
use d3b_sqlite::rejection::rejection;
use d3b_sqlite::text::{quoted_name, starts_with};

use crate::database::{Database, create_reserved, statement};

/// The most virtual tables that one transaction may declare.
const TABLES_MAX: usize = 1_000;
/// The longest row that declares one, in bytes.
const ROW_BYTES_MAX: u64 = 64 << 10;

/// No module has these words in its shadow tables. With them, expressions of a user would run in the statements of the module.
const NOT_IN_SHADOWS: [&str; 9] =
    ["AS", "CHECK", "COLLATE", "CONFLICT", "DEFAULT", "INDEX", "REFERENCES", "TRIGGER", "VIRTUAL"];

#[derive(Clone, Copy)]
pub(super) enum ReservedWrite {
    /// Inserts into `sqlite_schema`.
    Schema,
    /// Creates `sqlite_sequence`.
    CreateSequence,
    /// Deletes from it. A dump does that also if its last table with AUTOINCREMENT was dropped.
    ClearSequence,
    /// Changes rows of statistics.
    Statistics,
    /// Creates a table that ANALYZE creates, or writes statistics that SQLite does not read any more.
    Needless,
}

impl ReservedWrite {
    pub fn of(sql: &str) -> Option<ReservedWrite> {
        let before_name = ["INTO", "FROM", "TABLE", "IF", "NOT", "EXISTS"];
        let mut tokens = sql::tokens(sql).filter(|token| token.kind != TokenKind::Space);
        let verb = tokens.next()?;
        let table = tokens.find(|token| !before_name.iter().any(|word| token.is(word)))?.name();
        let table = table.filter(|table| starts_with(table, "sqlite_"))?.to_ascii_lowercase();
        match (verb.text.to_ascii_lowercase().as_str(), table.strip_prefix("sqlite_")?) {
            ("insert", "schema" | "master") => Some(ReservedWrite::Schema),
            ("create", "sequence") => Some(ReservedWrite::CreateSequence),
            ("delete", "sequence") => Some(ReservedWrite::ClearSequence),
            ("insert" | "delete", "stat1" | "stat4") => Some(ReservedWrite::Statistics),
            ("create", "stat1" | "stat4") | ("create" | "insert" | "delete", "stat2" | "stat3") => {
                Some(ReservedWrite::Needless)
            }
            _ => None,
        }
    }

    pub fn run(
        self,
        database: &mut Database,
        statement: &Statement,
        tables: &mut VirtualTables,
    ) -> Result<(), OperationError> {
        const SEQUENCE: &str = "CREATE TABLE IF NOT EXISTS sqlite_sequence(name,seq);";
        let run = |database: &mut Database| {
            statement::run(database, statement, Mode::Write, &mut { ROW_BYTES_MAX }).map(|_| ())
        };
        match self {
            ReservedWrite::Schema => tables.declare(database, &statement.sql),
            ReservedWrite::CreateSequence => write_schema(database, SEQUENCE),
            ReservedWrite::ClearSequence => write_schema(database, SEQUENCE).and_then(|()| run(database)),
            ReservedWrite::Statistics => {
                // After the operation, this process must plan with the statistics that a new one would read.
                database.touched_schema = true;
                database.guard.set_loads_statistics(true);
                let result = run(database);
                database.guard.set_loads_statistics(false);
                // No cached statement may keep the right.
                database.schema_changed();
                result
            }
            ReservedWrite::Needless => Ok(()),
        }
    }
}

/// The names and definitions of virtual tables that are declared, and not in the schema yet.
#[derive(Default)]
pub(super) struct VirtualTables(Vec<(String, String)>);

impl VirtualTables {
    fn declare(&mut self, database: &mut Database, insert: &str) -> Result<(), OperationError> {
        let denied = || {
            let detail = format!(
                "only virtual tables can be inserted into sqlite_schema, up to {TABLES_MAX}, as a dump does it"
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
            // SQLite calls the whole schema damaged if a definition has another name than its row.
            let rest = create.strip_prefix("CREATE VIRTUAL TABLE ").ok_or_else(denied)?;
            let is_named = sql::plain_words(rest).take(2).eq([name.to_ascii_lowercase(), "using".to_owned()]);
            if kind != "table" || name != table || !is_named {
                return Err(denied());
            }
            self.0.push((name.clone(), create.clone()));
        }
        Ok(())
    }

    /// Puts the declared tables into the schema.
    pub fn create(&mut self, database: &mut Database) -> Result<(), OperationError> {
        let about = |name: &str, mut error| {
            if let OperationError::Rejected(rejection) = &mut error {
                rejection.detail = format!("the virtual table {name} cannot be loaded: {}", rejection.detail);
                rejection.offset = None;
            }
            error
        };
        for (name, create) in &self.0 {
            insert(database, name, create).map_err(|error| about(name, error))?;
        }
        // A table that cannot be opened could not be dropped either.
        for (name, _) in self.0.drain(..) {
            query(database, format!("SELECT 1 FROM main.{} LIMIT 0", quoted_name(&name)))
                .map_err(|error| about(&name, error))?;
        }
        Ok(())
    }
}

fn insert(database: &mut Database, name: &str, create: &str) -> Result<(), OperationError> {
    // This checks the syntax, the name and the module, with the rights of the user.
    let (connection, guard, _) = database.parts();
    guard.set(Mode::Write);
    let checked = prepare_single(connection, guard, create).map(|prepared| prepared.map(|_| ()));
    guard.set(Mode::Internal);
    checked??;
    if let Err(error) = database.flush_virtual_tables() {
        return Err(rejection(error, &database.guard)?.into());
    }
    let suffixes: &[&str] = match sql::plain_words(create).nth(5).as_deref() {
        Some("fts5") => &["data", "idx", "content", "docsize", "config"],
        Some("fts3" | "fts4") => &["content", "docsize", "segments", "segdir", "stat"],
        Some("rtree" | "rtree_i32") => &["node", "parent", "rowid"],
        _ => &[],
    };
    let quoted = sql::quoted_text(name);
    let create = sql::quoted_text(create);
    let version = database.schema_version()? + 1;
    let row = format!("'table', {quoted}, {quoted}, 0, {create}");
    write_schema(database, &format!("INSERT INTO sqlite_schema VALUES({row}); PRAGMA schema_version={version};"))?;
    database.reload_schema()?;
    if let Some(changes) = &mut *database.recorder.changes() {
        changes.schema_changed();
    }
    let shadows =
        suffixes.iter().map(|suffix| sql::quoted_text(&format!("{name}_{suffix}"))).collect::<Vec<_>>().join(", ");
    let objects = format!("SELECT name, sql FROM sqlite_schema WHERE tbl_name COLLATE NOCASE IN ({shadows})");
    for row in query(database, objects)? {
        if let [Value::Text(object), Value::Text(definition)] = &row[..]
            && sql::tokens(definition).any(|token| NOT_IN_SHADOWS.iter().any(|word| token.is(word)))
        {
            return Err(Rejection::new(
                Code::StatementDenied,
                format!("its module would not create {object} like this"),
            )
            .into());
        }
    }
    statement::check_full_text(database)
}

/// Runs statements of d3b while the schema is writable.
fn write_schema(database: &mut Database, statements: &str) -> Result<(), OperationError> {
    database.touched_schema = true;
    database.schema_changed();
    database.guard.set(Mode::Internal);
    match create_reserved(database.parts().0, statements) {
        Ok(()) => Ok(()),
        Err(error) => Err(rejection(error, &database.guard)?.into()),
    }
}

/// Runs a query with the rights of the user.
fn query(database: &mut Database, sql: String) -> Result<Vec<Vec<Value>>, OperationError> {
    let statement = Statement { sql, arguments: Arguments::default(), expect: None };
    Ok(statement::run(database, &statement, Mode::Write, &mut { ROW_BYTES_MAX })?.rows)
}
