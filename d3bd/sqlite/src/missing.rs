//! Functions, collations and modules that a file has from the program that made it, and that d3b lacks.
//!
//! A statement that needs one fails, as in every SQLite. But SQLite also refuses to check the file, and to read an index from end to
//! end. So connections that write no rows get stand-ins.

use std::cell::Cell;
use std::collections::BTreeSet;
use std::sync::Arc;

use rusqlite::Connection;
use rusqlite::functions::FunctionFlags;
use rusqlite::types::{FromSql, Null};

use crate::error::{message, sql_error, sqlite_error};
use crate::text::quoted_name;

/// How many missing functions one statement may get stand-ins for.
const STAND_INS_MAX: usize = 256;

thread_local! {
    /// The missing collation whose stand-in has compared two texts.
    static COMPARED: Cell<Option<Arc<str>>> = const { Cell::new(None) };
}

/// The kind and the name of what SQLite has missed, if that is the error.
pub fn of(error: &rusqlite::Error) -> Option<(&'static str, &str)> {
    let (cause, name) = message(error)?.split_once(": ")?;
    match cause {
        "no such function" | "unknown function" => Some(("function", name.trim_end_matches("()"))),
        "no such collation sequence" => Some(("collation", name)),
        "no such module" => Some(("module", name)),
        "no such tokenizer" | "unknown tokenizer" => Some(("tokenizer", name)),
        _ => None,
    }
}

/// One column of a PRAGMA about an object. A user's table could hide the table-valued function for it.
pub(crate) fn ask<T: FromSql>(
    connection: &Connection,
    pragma: &str,
    of: &str,
    column: usize,
) -> rusqlite::Result<Vec<T>> {
    connection
        .prepare(&format!("PRAGMA {pragma}({})", quoted_name(of)))?
        .query_map([], |row| row.get(column))?
        .collect()
}

/// The indexes whose order comes from a collation that d3b lacks, with the keys of tables without rowid.
pub fn unordered_indexes(connection: &Connection) -> rusqlite::Result<Vec<String>> {
    let sql = "SELECT DISTINCT tbl_name FROM sqlite_schema WHERE rootpage AND instr(lower(sql), 'collate')";
    let tables: Vec<String> = connection.prepare(sql)?.query_map([], |row| row.get(0))?.collect::<Result<_, _>>()?;
    let mut found = Vec::new();
    for table in tables {
        for name in ask::<String>(connection, "index_list", &table, 1)? {
            if !ask::<String>(connection, "index_xinfo", &name, 4)?.iter().all(|name| is_built_in(name)) {
                found.push(name);
            }
        }
    }
    Ok(found)
}

fn is_built_in(collation: &str) -> bool {
    ["BINARY", "NOCASE", "RTRIM"].iter().any(|known| collation.eq_ignore_ascii_case(known))
}

/// Takes indexes with a missing collation out of all plans. SQLite does that when it first meets one, and remembers it until it reads
/// the schema again. So without this, whether a statement succeeds would depend on the earlier statements of a process.
pub fn deactivate(connection: &Connection, indexes: &[String]) -> rusqlite::Result<()> {
    for index in indexes {
        if let Err(error) = connection.prepare(&format!("REINDEX main.{}", quoted_name(index)))
            && sqlite_error(&error).is_none_or(|error| error.code != rusqlite::ErrorCode::Unknown)
        {
            return Err(error);
        }
    }
    Ok(())
}

/// Gives the connection a stand-in for each collation that its tables and indexes miss, and returns their names. The order of a
/// stand-in is wrong, so a read must call [`check_comparisons`].
pub fn add_collations(connection: &Connection) -> rusqlite::Result<Vec<String>> {
    let indexes = unordered_indexes(connection)?;
    // SQLite lists the collations of columns, also missing ones, but not those that only an index names.
    let mut names: Vec<String> = ask(connection, "collation_list", "", 1)?;
    for index in indexes {
        names.extend(ask(connection, "index_xinfo", &index, 4)?);
    }
    let mut seen = BTreeSet::new();
    names.retain(|name| !is_built_in(name) && seen.insert(name.to_ascii_lowercase()));
    for name in &names {
        let shared: Arc<str> = name.as_str().into();
        connection.create_collation(name.as_str(), move |one, other| {
            COMPARED.set(Some(Arc::clone(&shared)));
            one.cmp(other)
        })?;
    }
    Ok(names)
}

/// Fails if a stand-in has compared texts on this thread since the last call.
pub fn check_comparisons() -> rusqlite::Result<()> {
    COMPARED.take().map_or(Ok(()), |name| Err(sql_error(format!("no such collation sequence: {name}"))))
}

/// Gives the connection a stand-in for each function that a statement misses. They return NULL, so no user may get this
/// connection. Returns all that was missed, such as `function uuid4`.
pub fn add_functions(connection: &Connection, sql: &str) -> rusqlite::Result<Vec<String>> {
    let mut missed = Vec::new();
    while missed.len() < STAND_INS_MAX
        && let Err(error) = connection.prepare(sql)
        && let Some((kind, name)) = of(&error)
    {
        missed.push(format!("{kind} {name}"));
        // SQLite takes no longer names of functions.
        if kind != "function" || name.len() > 255 {
            break;
        }
        let flags = FunctionFlags::SQLITE_DETERMINISTIC | FunctionFlags::SQLITE_INNOCUOUS | FunctionFlags::SQLITE_UTF8;
        connection.create_scalar_function(name, -1, flags, |_| Ok(Null))?;
    }
    Ok(missed)
}

/// Runs a CREATE TABLE, with stand-ins for the functions and collations that it misses.
pub(crate) fn create_table(connection: &Connection, definition: &str) -> rusqlite::Result<()> {
    for _ in 0..STAND_INS_MAX {
        let missed = add_functions(connection, definition)?;
        let Some(collation) = missed.last().and_then(|last| last.strip_prefix("collation ")) else { break };
        connection.create_collation(collation, str::cmp)?;
    }
    connection.execute(definition, []).map(drop)
}

/// All that the tables, indexes, views and triggers of a database miss, as far as `goes_on` allows to look. The connection gets
/// stand-ins, and must not be read-only: SQLite would skip CHECK constraints. Nothing is written.
pub fn find(connection: &Connection, goes_on: impl Fn() -> bool) -> rusqlite::Result<Vec<String>> {
    let mut missed: BTreeSet<String> = add_collations(connection)?.iter().map(|it| format!("collation {it}")).collect();
    let names = |sql: &str| -> rusqlite::Result<Vec<String>> {
        connection.prepare(sql)?.query_map([], |row| Ok(quoted_name(row.get_ref("name")?.as_str()?)))?.collect()
    };
    let tables = names("SELECT name FROM sqlite_schema WHERE type IN ('table', 'view') AND name NOT GLOB 'sqlite_*'")?;
    for table in tables.iter().take_while(|_| goes_on()) {
        missed.extend(add_functions(connection, &format!("SELECT * FROM {table}"))?);
        // A view that refers to a dropped table has no columns.
        let columns = names(&format!("PRAGMA table_info({table})")).unwrap_or_default().join(", ");
        for sql in [
            format!("INSERT INTO {table} DEFAULT VALUES"),
            format!("UPDATE {table} SET ({columns}) = ({columns})"),
            format!("DELETE FROM {table}"),
        ] {
            missed.extend(add_functions(connection, &sql)?);
        }
    }
    Ok(missed.into_iter().collect())
}
