//! Checks that the rows of an uploaded `sqlite_schema` are as SQLite writes them.
//!
//! SQLite loads a schema from the SQL text alone and tolerates much in the other columns, on which d3b's own queries rely.

use std::collections::HashSet;

use d3b::sql::{plain_words, significant_tokens, tokens};
use d3b_sqlite::text::{is_hidden, starts_with};
use rusqlite::Connection;
use rusqlite::types::ValueRef;

/// After the greatest possible rowid, SQLite would store new objects out of order.
const ROWID_MAX: i64 = 1 << 48;

/// Describes the first irregular row, if there is one. Text need not be valid UTF-8.
pub(super) fn find_irregular(connection: &Connection) -> rusqlite::Result<Option<String>> {
    let sql = "SELECT type, name, tbl_name, coalesce(sql, ''), rootpage, rowid, \
               type <> 'index' OR EXISTS (SELECT 1 FROM temp.pragma_index_list(tbl_name, 'main') AS i WHERE i.name = s.name) \
               FROM sqlite_schema AS s ORDER BY rowid";
    let mut statement = connection.prepare(sql)?;
    let mut rows = statement.raw_query();
    // SQLite converts names to UTF-8 and back to find their rows.
    let mut find =
        connection.prepare("SELECT 1 FROM sqlite_schema WHERE type = ? AND name = ? AND tbl_name = ? AND rowid = ?")?;
    let mut seen = HashSet::new();
    let mut tables = HashSet::new();
    while let Some(row) = rows.next()? {
        let [ValueRef::Text(kind), ValueRef::Text(name), ValueRef::Text(table), ValueRef::Text(sql)] =
            [row.get_ref(0)?, row.get_ref(1)?, row.get_ref(2)?, row.get_ref(3)?]
        else {
            return Ok(Some("the type, name or definition of a schema object is not text".to_owned()));
        };
        let key = [row.get_ref(0)?, row.get_ref(1)?, row.get_ref(2)?, row.get_ref(5)?];
        let is_found = find.exists(key)?;
        let is_new = seen.insert((kind == b"trigger", name.to_ascii_lowercase()));
        let [kind, name, table, sql] = [kind, name, table, sql].map(String::from_utf8_lossy);
        let has_pages = kind == "index" || kind == "table" && !creates(&sql, &["VIRTUAL"]);
        // SQLite loads names in any case, but DROP and ALTER only find the rows with the exact spelling.
        let names_its_table = match &*kind {
            "table" | "view" => tables.insert(row.get_ref(1)?.as_bytes()?.to_vec()) && table == name,
            "index" => tables.contains(row.get_ref(2)?.as_bytes()?) && row.get(6)?,
            _ => true,
        };
        let defined = defined_name(&sql);
        let problem = if !["table", "index", "view", "trigger"].contains(&&*kind) {
            "has an unknown type"
        } else if name.contains('\0') || table.contains('\0') {
            "has a NUL character in its name"
        } else if kind == "index" && !sql.is_empty() && starts_with(&name, "sqlite_") && !is_hidden(&name) {
            "has a name that is reserved for SQLite"
        } else if !is_found {
            "has a name that is not valid UTF-16"
        } else if sql.contains('\0') {
            "has a NUL character in its definition"
        } else if ["sqlite_d3b", "sqlite_stat_d3b"].iter().any(|it| starts_with(&table, it)) && !is_hidden(&table) {
            "has a name that is reserved for d3b"
        } else if !is_new {
            "is defined twice"
        } else if !matches!(row.get_ref(4)?, ValueRef::Integer(root) if (root != 0) == has_pages) {
            "has an invalid root page"
        } else if defined.as_ref().is_some_and(|defined| *defined != name && defined.eq_ignore_ascii_case(&name)) {
            "has its name in another case than in its definition, as Turso stores it"
        } else if !names_its_table || kind != "index" && defined.as_deref() != Some(&name) {
            "has another name or table than its definition"
        } else if !sql.is_empty() && !survives_vacuum(&sql) {
            "is temporary, or does not start with CREATE in upper case"
        } else if row.get::<_, i64>(5)? > ROWID_MAX {
            "has too large a rowid"
        } else if starts_with(&table, "sqlite_") && !is_hidden(&table) && !is_plain(&table, &sql) {
            "changes a table that belongs to SQLite"
        } else if starts_with(&table, "sqlite_stat") && !connection.column_exists(Some("main"), &*table, "tbl")? {
            "has no column \"tbl\", so no table could be dropped"
        } else {
            continue;
        };
        return Ok(Some(format!("schema object {name:?} {problem}")));
    }
    Ok(None)
}

/// The name in a CREATE statement.
fn defined_name(sql: &str) -> Option<String> {
    let after_type =
        significant_tokens(sql).skip_while(|token| !token.is_any(&["TABLE", "INDEX", "VIEW", "TRIGGER"])).skip(1);
    let defined = after_type.take(4).find(|token| !token.is_any(&["IF", "NOT", "EXISTS"]));
    defined.and_then(|token| token.name())
}

/// Whether VACUUM, which executes the definitions of tables and indexes, would create the object in its copy.
fn survives_vacuum(sql: &str) -> bool {
    creates(sql, &["VIEW", "TRIGGER", "VIRTUAL"])
        || sql.starts_with("CREATE") && creates(sql, &["TABLE", "INDEX", "UNIQUE"])
}

/// Whether one of `words` follows the CREATE of a definition.
fn creates(sql: &str, words: &[&str]) -> bool {
    significant_tokens(sql).nth(1).is_some_and(|token| token.is_any(words))
}

/// Whether a reserved table only stores values. d3b uses these tables outside of any limits, and relies on the names of
/// the built-in ones.
fn is_plain(table: &str, sql: &str) -> bool {
    let features = ["AS", "CHECK", "DEFAULT", "INDEX", "PRIMARY", "REFERENCES", "TRIGGER", "UNIQUE", "VIRTUAL"];
    let built_in = ["sqlite_dbpage", "sqlite_master", "sqlite_schema", "sqlite_temp_master", "sqlite_temp_schema"];
    let hides_rowid = plain_words(sql).any(|word| word == "rowid");
    !hides_rowid
        && !tokens(sql).any(|token| token.is_any(&features))
        && !built_in.iter().any(|name| table.eq_ignore_ascii_case(name))
}
