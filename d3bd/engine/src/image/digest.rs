//! A digest of a database's contents. Unlike a fingerprint, it is computed from the stored rows.

use d3b::sql::quoted_name;
use d3b_sqlite::missing;
use rusqlite::Connection;
use xxhash_rust::xxh3::Xxh3;

use crate::database::InternalSql as _;
use crate::database::fingerprint::hash_value;
use crate::database::sql::rowids;

/// Minimum number of bytes charged per row.
const ROW_BYTES_MIN: u64 = 16;

/// Hashes the schema and all rows, table by table in key order. Returns `None` if `pace` cancels it. Excludes the
/// idempotency keys and the catalogue's replica-local tables.
pub(crate) fn digest(connection: &Connection, pace: &mut dyn FnMut(u64) -> bool) -> rusqlite::Result<Option<[u8; 16]>> {
    let mut hasher = Xxh3::new();
    // A virtual table's rows are covered through its shadow tables.
    let sql = "/*d3b*/SELECT name, coalesce(sql, '') FROM sqlite_schema WHERE type = 'table' AND rootpage > 0 \
               AND (substr(name, 1, 11) <> 'sqlite_d3b_' OR name = 'sqlite_d3b_media') ORDER BY name";
    for (name, definition) in connection.list(sql, [], |row| <(String, String)>::try_from(row))? {
        hash_value(&mut hasher, name.as_str().into());
        hash_value(&mut hasher, definition.as_str().into());
        let rowid = rowids::alias(connection, "main", &name)?.map_or_else(String::new, |rowid| format!("{rowid}, "));
        let select = format!("SELECT {rowid}* FROM main.{} NOT INDEXED", quoted_name(&name));
        missing::add_functions(connection, &select)?;
        let mut select = connection.prepare(&select)?;
        let width = select.column_count();
        let mut rows = select.raw_query();
        while let Some(row) = rows.next()? {
            let mut bytes = ROW_BYTES_MIN;
            for column in 0..width {
                bytes += hash_value(&mut hasher, row.get_ref(column)?);
            }
            if !pace(bytes) {
                return Ok(None);
            }
        }
    }
    Ok(Some(hasher.digest128().to_be_bytes()))
}
