//! A digest of a database's contents. Unlike a fingerprint, it is computed from the stored rows.

use std::ops::ControlFlow;

use d3b_sqlite::{records, text};
use rusqlite::Connection;
use xxhash_rust::xxh3::Xxh3;

/// Hashes the tables' definitions and [records], table by table in key order, and verifies each record's header. Of d3b's
/// tables, only the media table is hashed. `pace` receives the number of bytes read, and returns whether to continue.
///
/// The encoding must not change: backups store digests, and a copy counts as corrupt if a later snapshot has another digest at
/// the same slot.
///
/// # Errors
///
/// Same as [`records::scan`].
pub(crate) fn digest(connection: &Connection, pace: &mut dyn FnMut(u64) -> bool) -> rusqlite::Result<[u8; 16]> {
    let mut hasher = Xxh3::new();
    records::for_each_table(connection, |table, definition| {
        let is_hashed = !text::is_own_table(table) || table == b"sqlite_d3b_media";
        let mut hash = |number: i64, bytes: &[u8]| {
            if is_hashed {
                hasher.update(&number.to_le_bytes());
                hasher.update(&(bytes.len() as u64).to_le_bytes());
                hasher.update(bytes);
            }
        };
        hash(0, definition);
        records::scan(connection, table, |chunk| {
            hash(chunk.rowid, chunk.bytes);
            if pace(chunk.size()) { ControlFlow::Continue(()) } else { ControlFlow::Break(()) }
        })
    })?;
    Ok(hasher.digest128().to_be_bytes())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn encoding_is_stable() {
        let connection = Connection::open_in_memory().unwrap();
        connection.execute_batch("CREATE TABLE t(x); INSERT INTO t(rowid, x) VALUES(7, 'xy')").unwrap();
        let encoded =
            b"\0\0\0\0\0\0\0\0\x11\0\0\0\0\0\0\0CREATE TABLE t(x)\x07\0\0\0\0\0\0\0\x04\0\0\0\0\0\0\0\x02\x11xy";
        assert_eq!(digest(&connection, &mut |_| true).unwrap(), xxhash_rust::xxh3::xxh3_128(encoded).to_be_bytes());
    }
}
