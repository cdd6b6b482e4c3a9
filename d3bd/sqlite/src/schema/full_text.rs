//! Protects the shadow tables that hold full-text indexes.
//!
//! These tables belong to their module (<https://www.sqlite.org/vtab.html#xshadowname>). d3b requires them to be exactly as the
//! module creates them, and allows nothing else in the schema to depend on them.

use std::collections::HashMap;

use d3b::sql::significant_tokens;
use rusqlite::Connection;

use crate::text::virtual_table_module;

/// The name suffix of each table, and its definition as the module writes it.
const FTS5: &[(&str, &str)] = &[
    ("data", "(id INTEGER PRIMARY KEY, block BLOB)"),
    ("idx", "(segid, term, pgno, PRIMARY KEY(segid, term)) WITHOUT ROWID"),
];
const FTS3: &[(&str, &str)] = &[
    ("segments", "(blockid INTEGER PRIMARY KEY, block BLOB)"),
    (
        "segdir",
        "(level INTEGER, idx INTEGER, start_block INTEGER, leaves_end_block INTEGER, end_block INTEGER, root BLOB, \
         PRIMARY KEY(level, idx))",
    ),
    ("stat", "(id INTEGER PRIMARY KEY, value BLOB)"),
];

/// They keep their quotes: a quoted keyword is a part of the column's type.
fn words(sql: &str) -> impl Iterator<Item = String> {
    significant_tokens(sql).map(|token| token.text.to_ascii_lowercase())
}

/// Describes the first schema object that changes or depends on a full-text index table, if there is one.
///
/// # Errors
///
/// Fails if the schema cannot be read.
pub fn find_tampering(connection: &Connection) -> rusqlite::Result<Option<String>> {
    let text = |row: &rusqlite::Row<'_>, at| -> rusqlite::Result<String> {
        Ok(String::from_utf8_lossy(row.get_ref(at)?.as_bytes()?).into_owned())
    };
    let pairs = |sql: &str| -> rusqlite::Result<Vec<(String, String)>> {
        connection.prepare(sql)?.query_map([], |row| Ok((text(row, 0)?, text(row, 1)?)))?.collect()
    };
    let mut definitions = HashMap::new();
    for (name, sql) in pairs("SELECT name, sql FROM sqlite_schema WHERE type = 'table' AND NOT coalesce(rootpage, 0)")?
    {
        let tables = match virtual_table_module(&sql).as_deref() {
            Some("fts5") => FTS5,
            Some("fts3" | "fts4") => FTS3,
            _ => &[],
        };
        let name = name.to_ascii_lowercase();
        definitions.extend(tables.iter().map(|(suffix, definition)| (format!("{name}_{suffix}"), *definition)));
    }
    if definitions.is_empty() {
        return Ok(None);
    }
    for (table, sql) in pairs("SELECT tbl_name, sql FROM sqlite_schema WHERE sql IS NOT NULL")? {
        let Some(definition) = definitions.get(&table.to_ascii_lowercase()) else { continue };
        if !words(&sql).take(2).eq(["create", "table"]) || !words(&sql).skip(3).eq(words(definition)) {
            return Ok(Some(format!(
                "the full-text index table {table} cannot have an index, trigger or custom definition"
            )));
        }
    }
    let keys = "SELECT s.name, k.\"table\" FROM sqlite_schema AS s, temp.pragma_foreign_key_list(s.name, 'main') AS k \
                WHERE s.rootpage";
    // Not collected: each column of each key repeats both names.
    let mut keys = connection.prepare(keys)?;
    let mut rows = keys.query([])?;
    while let Some(row) = rows.next()? {
        let parent = text(row, 1)?;
        if definitions.contains_key(&parent.to_ascii_lowercase()) {
            let child = text(row, 0)?;
            return Ok(Some(format!("a foreign key of {child} cannot reference the full-text index table {parent}")));
        }
    }
    Ok(None)
}
