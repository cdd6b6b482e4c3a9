//! Application-defined functions, collations and modules that a file depends on but d3b does not provide.
//!
//! A statement that needs one fails, as in stock SQLite. But SQLite also cannot check such a file or scan such an
//! index, so connections that do not write rows get stubs.

use std::collections::BTreeSet;
use std::ffi::{CStr, CString, c_char, c_void};
use std::sync::Arc;

use d3b::Reason;
use d3b::sql::message::translate;
use d3b::sql::quoted_name;
use rusqlite::functions::FunctionFlags;
use rusqlite::types::{FromSql, Null};
use rusqlite::{Connection, ErrorCode};

use crate::context;
use crate::error::{has_code, message, sql_error, sqlite_failure};
use crate::limits::Failure;
use crate::prepare::prepare_first;

/// Maximum number of stub functions registered for one statement.
const STUBS_MAX: usize = 256;

/// Something that a statement needs and d3b does not provide.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord, derive_more::Display)]
pub enum Missing {
    #[display("collation {_0}")]
    Collation(String),
    #[display("function {_0}")]
    Function(String),
    #[display("module {_0}")]
    Module(String),
    #[display("tokenizer {_0}")]
    Tokenizer(String),
}

/// Returns what an error reports as missing.
pub fn of(error: &rusqlite::Error) -> Option<Missing> {
    match translate(message(error)?)? {
        (Reason::NoSuchCollation, Some(name)) => Some(Missing::Collation(name.to_owned())),
        (Reason::NoSuchFunction, Some(name)) => Some(Missing::Function(name.to_owned())),
        (Reason::NoSuchModule, Some(name)) => Some(Missing::Module(name.to_owned())),
        (Reason::NoSuchTokenizer, Some(name)) => Some(Missing::Tokenizer(name.to_owned())),
        _ => None,
    }
}

/// Returns one column of a PRAGMA's output. Avoids the table-valued function, which a user table could shadow.
pub(crate) fn ask<T: FromSql>(
    connection: &Connection,
    pragma: &str,
    of: &str,
    column: usize,
) -> rusqlite::Result<Vec<T>> {
    let sql = format!("PRAGMA main.{pragma}({})", quoted_name(of));
    connection.prepare(&sql)?.query_map([], |row| row.get(column))?.collect()
}

// Defined by a patch.
unsafe extern "C" {
    fn d3b_visit_unknown_collations(
        db: *mut rusqlite::ffi::sqlite3,
        index: *const c_char,
        names: *mut c_void,
        visit: unsafe extern "C" fn(*mut c_void, *const c_char),
    );
}

/// Adds the collations of an index that are not built in. The schema must be loaded. It owns the names, and indexes share them.
fn unknown_collations(
    connection: &Connection,
    index: &str,
    names: &mut BTreeSet<*const c_char>,
) -> rusqlite::Result<()> {
    unsafe extern "C" fn visit(names: *mut c_void, name: *const c_char) {
        // SAFETY: it is the pointer that is passed below.
        unsafe { &mut *names.cast::<BTreeSet<*const c_char>>() }.insert(name);
    }
    let index = CString::new(index)?;
    // SAFETY: the handle belongs to an open connection that only this thread uses.
    unsafe {
        d3b_visit_unknown_collations(connection.handle(), index.as_ptr(), std::ptr::from_mut(names).cast(), visit)
    };
    Ok(())
}

/// An index that uses a missing collation.
#[derive(Debug)]
pub struct UnorderedIndex {
    pub name: String,
    pub table: String,
    /// Whether it belongs to a primary key.
    pub is_primary_key: bool,
}

/// Returns the indexes that use a missing collation, including the primary keys of WITHOUT ROWID tables.
///
/// # Errors
///
/// Fails if the schema cannot be read.
pub fn unordered_indexes(connection: &Connection) -> rusqlite::Result<Vec<UnorderedIndex>> {
    let sql = "SELECT tbl_name FROM sqlite_schema WHERE rootpage AND instr(lower(sql), 'collate')";
    let tables: BTreeSet<String> =
        connection.prepare(sql)?.query_map([], |row| row.get(0))?.collect::<Result<_, _>>()?;
    let mut found = Vec::new();
    for table in tables {
        let mut list = connection.prepare(&format!("PRAGMA main.index_list({})", quoted_name(&table)))?;
        let indexes = list.query_map([], |row| Ok((row.get("name")?, row.get("origin")?)))?;
        for (name, origin) in indexes.collect::<Result<Vec<(String, String)>, _>>()? {
            let mut unknown = BTreeSet::new();
            unknown_collations(connection, &name, &mut unknown)?;
            if !unknown.is_empty() {
                found.push(UnorderedIndex { name, table: table.clone(), is_primary_key: origin == "pk" });
            }
        }
    }
    Ok(found)
}

fn is_built_in(collation: &str) -> bool {
    ["BINARY", "NOCASE", "RTRIM"].iter().any(|known| collation.eq_ignore_ascii_case(known))
}

/// Excludes indexes with a missing collation from all query plans. SQLite does this lazily, on first use, and remembers
/// it until the schema is reloaded, so a statement's success would otherwise depend on the process's earlier
/// statements.
///
/// # Errors
///
/// Fails on any error other than an SQL error.
pub fn deactivate(connection: &Connection, indexes: &[UnorderedIndex]) -> rusqlite::Result<()> {
    for index in indexes {
        if let Err(error) = connection.prepare(&format!("REINDEX main.{}", quoted_name(&index.name)))
            && !has_code(&error, ErrorCode::Unknown)
        {
            return Err(error);
        }
    }
    Ok(())
}

/// Registers a stub for each missing collation that the tables and indexes use, and returns their names. A stub's sort
/// order is wrong, so reads must call [`check_comparisons`].
///
/// # Errors
///
/// Fails if the schema cannot be read or a stub cannot be registered.
pub fn add_collations(connection: &Connection) -> rusqlite::Result<Vec<String>> {
    add_stub_collations(connection, &unordered_indexes(connection)?)
}

/// Like [`add_collations`], for a caller that already has the [`unordered_indexes`].
///
/// # Errors
///
/// Same as [`add_collations`].
pub fn add_stub_collations(connection: &Connection, indexes: &[UnorderedIndex]) -> rusqlite::Result<Vec<String>> {
    let mut seen = BTreeSet::new();
    let mut is_new = |name: &String| !is_built_in(name) && seen.insert(name.to_ascii_lowercase());
    // SQLite lists column collations, including missing ones, but not those named only by an index.
    let mut names = Vec::from_iter(ask(connection, "collation_list", "", 1)?.into_iter().filter(&mut is_new));
    let mut unknown = BTreeSet::new();
    indexes.iter().try_for_each(|index| unknown_collations(connection, &index.name, &mut unknown))?;
    // SAFETY: no statement has run since, so the schema still holds these strings.
    let unknown = unknown.into_iter().map(|name| unsafe { CStr::from_ptr(name) }.to_string_lossy().into_owned());
    names.extend(BTreeSet::from_iter(unknown).into_iter().filter(&mut is_new));
    for name in &names {
        let shared: Arc<str> = name.as_str().into();
        connection.create_collation(name.as_str(), move |one, other| {
            context::note(|report| report.missing_collation = Some(Arc::clone(&shared)));
            one.cmp(other)
        })?;
    }
    Ok(names)
}

/// Checks that no stub collation has been used in the current [context].
///
/// # Errors
///
/// Returns SQLite's "no such collation sequence" error otherwise.
pub fn check_comparisons() -> rusqlite::Result<()> {
    let missing = context::with_report(|report| report.missing_collation.clone()).flatten();
    missing.map_or(Ok(()), |name| Err(sql_error(format!("no such collation sequence: {name}"))))
}

/// Separates this replica's failures, in the outer result, from errors that follow from the schema.
fn unless_local<T>(result: rusqlite::Result<T>) -> rusqlite::Result<rusqlite::Result<T>> {
    // A module's constructor may report a failed allocation as any error.
    let allocation_failure = context::with_report(|report| report.allocation_failure).flatten();
    match (result, allocation_failure) {
        (Err(_), Some(Failure::System | Failure::Pool)) => Err(sqlite_failure(rusqlite::ffi::SQLITE_NOMEM, None)),
        (Err(error), _) if has_code(&error, ErrorCode::SystemIoFailure) => Err(error),
        (result, _) => Ok(result),
    }
}

/// Registers a stub for each missing function that a statement uses. Stubs return NULL, so the connection must not
/// serve user queries. Returns everything found missing.
///
/// # Errors
///
/// Fails if a stub cannot be registered, on an I/O error, or if the replica is out of memory.
pub fn add_functions(connection: &Connection, sql: &str) -> rusqlite::Result<Vec<Missing>> {
    let mut missing = Vec::new();
    while missing.len() < STUBS_MAX
        && let Err(error) = unless_local(prepare_first(connection, sql))?
        && let Some(found) = of(&error)
    {
        let Missing::Function(name) = missing.push_mut(found) else { break };
        // SQLite limits function names to 255 bytes.
        if name.len() > 255 {
            break;
        }
        let flags = FunctionFlags::SQLITE_DETERMINISTIC | FunctionFlags::SQLITE_INNOCUOUS | FunctionFlags::SQLITE_UTF8;
        connection.create_scalar_function(name.as_str(), -1, flags, |_| Ok(Null))?;
    }
    Ok(missing)
}

/// Runs a CREATE TABLE, with stubs for its missing functions and collations.
///
/// # Errors
///
/// Fails if the definition is invalid.
pub fn create_table(connection: &Connection, definition: &str) -> rusqlite::Result<()> {
    for _ in 0..STUBS_MAX {
        let Some(Missing::Collation(name)) = add_functions(connection, definition)?.pop() else { break };
        connection.create_collation(name.as_str(), str::cmp)?;
    }
    prepare_first(connection, definition)?.raw_execute().map(drop)
}

/// Lists everything missing that a database's tables, indexes, views and triggers use. Stops early when
/// `should_continue` returns false. Registers stubs on the connection, which must not be read-only or SQLite would skip
/// CHECK constraints. Nothing is written.
///
/// # Errors
///
/// Fails if the schema cannot be read.
pub fn find(connection: &Connection, should_continue: impl Fn() -> bool) -> rusqlite::Result<Vec<String>> {
    let mut missing: BTreeSet<_> = add_collations(connection)?.into_iter().map(Missing::Collation).collect();
    let names = |sql: &str| -> rusqlite::Result<Vec<String>> {
        connection.prepare(sql)?.query_map([], |row| Ok(quoted_name(row.get_ref("name")?.as_str()?)))?.collect()
    };
    let tables = names("SELECT name FROM sqlite_schema WHERE type IN ('table', 'view') AND name NOT GLOB 'sqlite_*'")?;
    for table in tables.iter().take_while(|_| should_continue()) {
        missing.extend(add_functions(connection, &format!("SELECT * FROM {table}"))?);
        // A view that refers to a dropped table has no columns.
        let columns = unless_local(names(&format!("PRAGMA table_info({table})")))?.unwrap_or_default().join(", ");
        for sql in [
            format!("INSERT INTO {table} DEFAULT VALUES"),
            format!("UPDATE {table} SET ({columns}) = ({columns})"),
            format!("DELETE FROM {table}"),
        ] {
            missing.extend(add_functions(connection, &sql)?);
        }
    }
    Ok(missing.iter().map(Missing::to_string).collect())
}
