//! Temporary tables, views, indexes and triggers.
//!
//! They live in SQLite's temp schema, which is empty at the start of each operation and discarded after it. They are
//! therefore as deterministic as the operation, and no other client can see them. A Hrana stream keeps them for longer: it
//! [saves](save) them as SQL before each commit, and runs that SQL at the start of its next transaction.

use d3b::sql::{quoted_name, tokens};
use d3b::{Code, Rejection};
use d3b_sqlite::error::OperationError;
use d3b_sqlite::limits;
use d3b_sqlite::text::starts_with;

use crate::database::Database;
use crate::database::rows::{InternalSql as _, text_at};

/// Maximum size of the saved statements, in bytes. A stream's client sends them back with every request.
const SAVED_BYTES_MAX: usize = 256 << 10;

/// Maximum number of saved statements. Each transaction of the stream runs all of them.
const SAVED_STATEMENTS_MAX: usize = 200;

/// The cost of handling one byte of SQL, in bytes of copying.
const WORK_PER_BYTE: u64 = 16;

/// A row of `sqlite_temp_schema`.
struct Object {
    kind: String,
    name: String,
    table: String,
    sql: String,
}

fn objects(database: &Database) -> rusqlite::Result<Vec<Object>> {
    let sql = "/*d3b*/SELECT type, name, tbl_name, sql FROM sqlite_temp_schema WHERE sql NOT NULL ORDER BY rowid";
    database.list(sql, [], |row| {
        Ok(Object { kind: text_at(row, 0)?, name: text_at(row, 1)?, table: text_at(row, 2)?, sql: text_at(row, 3)? })
    })
}

/// Charges for reading the definitions. The next statement checks the limit.
fn charge(objects: &[Object]) {
    limits::spend(objects.iter().map(|object| WORK_PER_BYTE * object.sql.len() as u64).sum());
}

pub(crate) fn exists(database: &Database) -> rusqlite::Result<bool> {
    Ok(database.has_temporary && !objects(database)?.is_empty())
}

/// Rejects objects that would interfere with internal SQL. After a schema change, it must precede all such SQL.
pub(crate) fn check(database: &mut Database) -> Result<(), OperationError> {
    let objects = limits::apart(|| objects(database))?;
    if objects.is_empty() {
        return Ok(());
    }
    database.has_temporary = true;
    charge(&objects);
    database.load_schema()?;
    for Object { kind, name, table, .. } in objects {
        // Internal SQL finds table-valued functions as `temp.pragma_*`, where no user table can shadow them.
        let (detail, hint) = if matches!(kind.as_str(), "table" | "view") && starts_with(&name, "pragma_") {
            (format!("the temporary {kind} {name} would hide a PRAGMA function"), "choose another name")
        } else if kind == "trigger" && database.shadow_tables.contains(&table.to_ascii_lowercase()) {
            (format!("the shadow table {table} cannot have a temporary trigger"), "this table is managed by its module")
        } else {
            continue;
        };
        return Err(Rejection::new(Code::StatementDenied, detail).with_hint(hint).into());
    }
    Ok(())
}

/// Drops all temporary objects and deletes their file. No transaction may be open.
pub(crate) fn discard(database: &mut Database) -> rusqlite::Result<()> {
    if !std::mem::take(&mut database.has_temporary) {
        return Ok(());
    }
    database.schema_changed();
    // SQLite closes the temp database whenever this setting changes.
    database.connection().execute_batch("PRAGMA temp_store=FILE; PRAGMA temp_store=DEFAULT")
}

/// Returns statements that recreate the temporary objects, with their rows and rowids.
pub(crate) fn save(database: &Database) -> Result<Vec<String>, OperationError> {
    let mut saved = Saved::default();
    database.charge(0)?;
    let added = saved.add_objects(database);
    limits::spend(WORK_PER_BYTE * saved.bytes as u64);
    added.map_err(|error| database.guard.failure(error))?;
    if saved.bytes > SAVED_BYTES_MAX || saved.statements.len() > SAVED_STATEMENTS_MAX {
        let detail = format!(
            "temporary objects are too large to keep between transactions: the limits are {} KiB of SQL and \
             {SAVED_STATEMENTS_MAX} statements",
            SAVED_BYTES_MAX >> 10
        );
        let hint = "create, use and drop them within one transaction";
        return Err(Rejection::new(Code::TooLarge, detail).with_hint(hint).into());
    }
    Ok(saved.statements)
}

#[derive(Default)]
struct Saved {
    statements: Vec<String>,
    bytes: usize,
}

impl Saved {
    fn push(&mut self, statement: String) {
        self.bytes += statement.len();
        self.statements.push(statement);
    }

    /// A table's rows directly follow its definition, and so precede its triggers.
    fn add_objects(&mut self, database: &Database) -> rusqlite::Result<()> {
        let mut has_sequence = false;
        for Object { kind, name, sql, .. } in
            objects(database)?.into_iter().filter(|it| !starts_with(&it.name, "sqlite_"))
        {
            has_sequence |= kind == "table" && tokens(&sql).any(|token| token.is("AUTOINCREMENT"));
            // SQLite stores a definition without TEMP. An index goes to the schema of its table.
            self.push(if kind == "index" { sql } else { sql.replacen("CREATE", "CREATE TEMP", 1) });
            if kind == "table" {
                self.add_rows(database, &name)?;
            }
        }
        if has_sequence {
            self.push("DELETE FROM temp.sqlite_sequence".to_owned());
            self.add_rows(database, "sqlite_sequence")?;
        }
        Ok(())
    }

    /// Stops early if the size limit is exceeded.
    fn add_rows(&mut self, database: &Database, table: &str) -> rusqlite::Result<()> {
        let sql = "/*d3b*/SELECT name FROM temp.pragma_table_xinfo(?, 'temp') WHERE hidden = 0";
        let mut columns = database.list(sql, [table], |row| Ok(quoted_name(&text_at(row, 0)?)))?;
        columns.extend(super::rowids::alias(database, "temp", table)?.as_deref().map(quoted_name));
        // A string literal cannot hold NUL characters or invalid text.
        let literal = |column: &String| {
            format!(
                "iif(typeof({column}) = 'text', 'CAST(' || quote(CAST({column} AS BLOB)) || ' AS TEXT)', quote({column}))"
            )
        };
        let literals: Vec<String> = columns.iter().map(literal).collect();
        let table = quoted_name(table);
        let mut select =
            database.connection.prepare(&format!("SELECT {} FROM temp.{table} NOT INDEXED", literals.join(", ")))?;
        let mut rows = select.raw_query();
        let mut values = String::new();
        while self.bytes + values.len() <= SAVED_BYTES_MAX
            && let Some(row) = rows.next()?
        {
            let row = (0..columns.len()).map(|at| row.get(at)).collect::<rusqlite::Result<Vec<String>>>()?;
            values += &format!(",({})", row.join(","));
        }
        if let Some(values) = values.strip_prefix(',') {
            self.push(format!("INSERT OR ABORT INTO temp.{table}({}) VALUES{values}", columns.join(",")));
        }
        Ok(())
    }
}
