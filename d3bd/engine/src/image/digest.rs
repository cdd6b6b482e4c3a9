//! A digest of a database's contents. Unlike a fingerprint, it is computed from the stored rows.

use d3b::sql::quoted_name;
use d3b_sqlite::missing;
use rusqlite::Connection;
use rusqlite::types::ValueRef;
use xxhash_rust::xxh3::Xxh3;

use crate::database::InternalSql as _;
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
        hash_typed(&mut hasher, b't', name.as_bytes());
        hash_typed(&mut hasher, b'd', definition.as_bytes());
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

/// Hashes a value with its type, and returns its size in bytes. The encoding must not change: backups store digests, and a copy
/// counts as corrupt if a later snapshot has another digest at the same slot.
fn hash_value(hasher: &mut Xxh3, value: ValueRef<'_>) -> u64 {
    match value {
        ValueRef::Null => hash_typed(hasher, b'n', &[]),
        ValueRef::Integer(integer) => hash_typed(hasher, b'i', &integer.to_le_bytes()),
        ValueRef::Real(real) => hash_typed(hasher, b'r', &real.to_bits().to_le_bytes()),
        ValueRef::Text(text) => hash_typed(hasher, b's', text),
        ValueRef::Blob(blob) => hash_typed(hasher, b'b', blob),
    }
}

fn hash_typed(hasher: &mut Xxh3, kind: u8, bytes: &[u8]) -> u64 {
    hasher.update(&[kind]);
    hasher.update(&(bytes.len() as u64).to_le_bytes());
    hasher.update(bytes);
    bytes.len() as u64
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn encoding_of_values_is_stable() {
        for (value, encoded) in [
            (ValueRef::Null, &b"n\0\0\0\0\0\0\0\0"[..]),
            (ValueRef::Integer(1), b"i\x08\0\0\0\0\0\0\0\x01\0\0\0\0\0\0\0"),
            (ValueRef::Real(2.0), b"r\x08\0\0\0\0\0\0\0\0\0\0\0\0\0\0\x40"),
            (ValueRef::Text(b"xy"), b"s\x02\0\0\0\0\0\0\0xy"),
            (ValueRef::Blob(b"x"), b"b\x01\0\0\0\0\0\0\0x"),
        ] {
            let mut hasher = Xxh3::new();
            hash_value(&mut hasher, value);
            assert_eq!(hasher.digest128(), xxhash_rust::xxh3::xxh3_128(encoded), "{value:?}");
        }
    }
}
