//! Converts the schema of an uploaded file to UTF-8.
//!
//! SQLite does not validate text, so a program or script in a legacy encoding leaves its bytes in names, comments and
//! default values. d3b's protocols and rusqlite need valid UTF-8 there.

use std::path::Path;

use d3b_sqlite::checksum;
use d3b_sqlite::connection::{open_immutable, open_unfinished};
use d3b_sqlite::error::sqlite_failure;
use d3b_sqlite::limits::SQL_BYTES_MAX;
use rusqlite::Connection;
use rusqlite::types::ValueRef;

use crate::database::create_reserved;

/// Reads invalid bytes in the schema as Latin-1. Returns the names of the objects whose definition changed. Does not write to a
/// file whose schema is valid.
///
/// # Errors
///
/// Fails if the schema cannot be read or written.
pub(super) fn convert_schema(path: &Path) -> rusqlite::Result<Vec<String>> {
    let connection = open_immutable(path)?;
    let found = find(&connection);
    let (updates, names) = checksum::check(&connection).and(found)?;
    drop(connection);
    if !updates.is_empty() {
        let (connection, _) = open_unfinished(path)?;
        let mut statements = ["BEGIN"].into_iter().chain(updates.iter().map(String::as_str)).chain(["COMMIT"]);
        let written = statements.try_for_each(|sql| create_reserved(&connection, sql));
        checksum::check(&connection).and(written)?;
        connection.close().map_err(|(_, error)| error)?;
    }
    Ok(names)
}

/// Returns the statements that convert the schema, and the names of the affected objects.
fn find(connection: &Connection) -> rusqlite::Result<(Vec<String>, Vec<String>)> {
    let mut updates = Vec::new();
    let mut bytes_total = 0;
    let mut names = Vec::new();
    let has_sequence = connection.prepare("SELECT 1 FROM sqlite_schema WHERE name = 'sqlite_sequence'")?.exists([])?;
    let columns = [("sqlite_schema", "sql"), ("sqlite_schema", "name"), ("sqlite_schema", "tbl_name")];
    for (table, column) in columns.into_iter().chain(has_sequence.then_some(("sqlite_sequence", "name"))) {
        let mut statement = connection.prepare(&format!("SELECT rowid, name, {column} FROM {table}"))?;
        let mut rows = statement.query([])?;
        while let Some(row) = rows.next()? {
            let ValueRef::Text(bytes) = row.get_ref(2)? else { continue };
            if str::from_utf8(bytes).is_ok() {
                continue;
            }
            let text = d3b::sql::quoted_text(&decode(bytes));
            let update = format!("UPDATE {table} SET {column} = {text} WHERE rowid = {}", row.get::<_, i64>(0)?);
            bytes_total += update.len();
            updates.push(update);
            if bytes_total > SQL_BYTES_MAX.unsigned_abs() as usize {
                let message = "too much of the schema is not valid UTF-8".to_owned();
                return Err(sqlite_failure(rusqlite::ffi::SQLITE_ERROR, Some(message)));
            }
            if column == "sql" {
                names.push(decode(row.get_ref(1)?.as_bytes().unwrap_or_default()));
            }
        }
    }
    Ok((updates, names))
}

/// Like SQLite's parser, this stops at a NUL character.
fn decode(bytes: &[u8]) -> String {
    let chunks = bytes.utf8_chunks();
    let characters = chunks.flat_map(|it| it.valid().chars().chain(it.invalid().iter().copied().map(char::from)));
    characters.take_while(|character| *character != '\0').collect()
}
