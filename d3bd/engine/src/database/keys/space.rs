//! Bounds the space that the idempotency keys of a database with a quota take. No key is forgotten early.
//!
//! * Large results are removed, oldest first. Their keys remain, so a retry is still not executed again.
//! * Beyond [`keys_max`], replicas refuse writes that would store a key. That happens before the log, because replicas that lag behind a
//!   replacement can inherit more keys than the others, so the count must not decide an outcome.

use std::sync::LazyLock;

use rusqlite::{Connection, params};

use crate::database::rows::InternalSql;

/// An encoded outcome of up to this many bytes is kept as long as its key. That covers a write without result rows, and most errors.
pub(super) const SMALL_RESULT_BYTES: i64 = 256;

/// Larger results may take as many bytes as the quota, or this many.
pub(super) const RESULT_BYTES_MIN: u64 = if cfg!(test) { 128 << 10 } else { 4 << 20 };

/// The typical size of a key with its row and index entry, in bytes.
const KEY_BYTES: u64 = 256;

/// A database may always have this many keys.
const KEYS_MIN: u64 = if cfg!(test) { 20 } else { 250_000 };

/// The number of keys that a database may have, given its quota in bytes.
pub(crate) fn keys_max(quota: Option<u64>) -> u64 {
    static KEYS: LazyLock<u64> = LazyLock::new(|| d3b::test_override("D3B_TEST_KEYS_MIN").unwrap_or(KEYS_MIN));
    quota.map_or(u64::MAX, |quota| (quota / KEY_BYTES).max(*KEYS))
}

/// Like [`keys_max`], with a margin for deletions and aborts.
pub(crate) fn keys_max_for_deletions(quota: Option<u64>) -> u64 {
    let keys = keys_max(quota);
    keys.saturating_add(keys / 8)
}

/// Totals for `sqlite_d3b_requests`, stored in `sqlite_d3b_state`. The catalogue does not maintain them.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct KeySpace {
    pub keys: u64,
    /// The size of the large results, in bytes.
    pub result_bytes: u64,
    /// No row up to this slot has a large result.
    pub results_after: i64,
}

impl KeySpace {
    /// Counts the rows of a database that has inherited or changed many of them.
    pub fn measure(database: &impl InternalSql) -> rusqlite::Result<KeySpace> {
        let sql = "/*d3b*/SELECT count(*), coalesce(sum(length(result)) FILTER (WHERE length(result) > ?), 0) \
                   FROM sqlite_d3b_requests";
        database.own(sql)?.query_row([SMALL_RESULT_BYTES], |row| {
            Ok(KeySpace { keys: row.get(0)?, result_bytes: row.get(1)?, results_after: i64::MIN })
        })
    }

    /// Counts a new row whose encoded outcome has `bytes`.
    pub(super) fn add(&mut self, bytes: i64) {
        self.keys += 1;
        self.result_bytes += large_bytes(bytes);
    }

    /// Reverses [`KeySpace::add`].
    pub(super) fn remove(&mut self, bytes: i64) {
        self.keys = self.keys.saturating_sub(1);
        self.result_bytes = self.result_bytes.saturating_sub(large_bytes(bytes));
    }
}

fn large_bytes(bytes: i64) -> u64 {
    if bytes > SMALL_RESULT_BYTES { bytes.unsigned_abs() } else { 0 }
}

/// [Measures](KeySpace::measure) a file that is being built, and stores the totals.
pub(crate) fn initialize(connection: &Connection) -> rusqlite::Result<()> {
    let KeySpace { keys, result_bytes, results_after } = KeySpace::measure(connection)?;
    let sql = "UPDATE sqlite_d3b_state SET keys = ?, result_bytes = ?, results_after = ?";
    connection.execute(sql, params![keys, result_bytes, results_after]).map(drop)
}
