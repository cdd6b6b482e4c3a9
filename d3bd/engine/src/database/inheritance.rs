//! Carries idempotency keys over to the next database with the same name, so that a retried request is not executed twice.
//!
//! A replacement copies the keys and their stored results into the new file. A drop moves the keys to the catalogue, without
//! their results, because the next database may have another owner.
//!
//! Both must work on a full disk. So the write budget in the entry, which is the same on every replica, limits what is carried
//! over: stored results are left out first, then the oldest keys.

use d3b::command::REPLICAS_KEY;
use d3b::{Code, DatabaseName, Slot};
use rusqlite::{Connection, Row, params};

use crate::database::Database;
use crate::database::fingerprint::Fingerprint;
use crate::database::requests::{self, KEPT_MS};
use crate::entry::Entry;
use crate::planted::{self, Planted};

/// How many slots a replica-generated key stays relevant for. A replica retries a write within seconds, if at all.
const REPLICAS_KEY_SLOTS: u64 = 65_536;

/// How many keys of a dropped database one catalogue transaction stores. Other databases wait for that transaction.
const BATCH_KEYS: usize = 1_000;

/// The disk space that a key takes in addition to two copies of its text, in bytes: its row, index entries and page overhead.
const KEY_OVERHEAD_BYTES: u64 = 256;

/// Keys and results may always take this many bytes. They come from the space reserved for the log and the catalogue.
const INHERITED_BYTES_MIN: u64 = if cfg!(test) { 16 << 10 } else { 256 << 10 };

const INSERT: &str = "INTO sqlite_d3b_requests(slot, key, request, time_ms, code, answer, fingerprint) \
                      VALUES(?, ?, ?, ?, ?, ?, ?)";

/// A row of `sqlite_d3b_requests` without its stored result.
#[derive(Debug, Clone)]
pub(crate) struct KeyRow {
    /// Negative for keys from a backup, see [`requests::EARLIER_LOG`].
    slot: i64,
    key: String,
    request: [u8; 32],
    time_ms: u64,
    code: String,
    fingerprint: Fingerprint,
}

impl KeyRow {
    const COLUMNS: &str = "slot, key, request, time_ms, code, fingerprint";

    /// The key of an entry whose outcome this replica does not know.
    pub fn unapplied(entry: Entry<'_>) -> KeyRow {
        KeyRow {
            slot: entry.slot.0.cast_signed(),
            key: entry.keyed.key.as_str().to_owned(),
            request: entry.keyed.request.0,
            time_ms: entry.time_ms,
            code: Code::OutcomeUnknown.name().to_owned(),
            fingerprint: Fingerprint::default(),
        }
    }

    fn read(row: &Row<'_>) -> rusqlite::Result<KeyRow> {
        Ok(KeyRow {
            slot: row.get(0)?,
            key: row.get(1)?,
            request: row.get(2)?,
            time_ms: row.get(3)?,
            code: row.get(4)?,
            fingerprint: row.get(5)?,
        })
    }

    fn insert(&self, statement: &mut rusqlite::Statement<'_>, answer: &[u8]) -> rusqlite::Result<()> {
        let KeyRow { slot, key, request, time_ms, code, fingerprint } = self;
        statement.execute(params![slot, key, request, time_ms, code, answer, fingerprint]).map(drop)
    }
}

/// Which rows fit into an entry's write budget: those with a greater slot.
struct Cutoffs {
    keys_after: i64,
    results_after: i64,
}

impl Cutoffs {
    fn find(from: &Connection, entry: Entry<'_>) -> rusqlite::Result<Cutoffs> {
        let Some(budget) = entry.budget else { return Ok(Cutoffs { keys_after: i64::MIN, results_after: i64::MIN }) };
        // The catalogue writes each page twice: to its WAL and to its file.
        let mut left = (budget.bytes / 2).max(INHERITED_BYTES_MIN);
        let mut first_excess = |size: &str| -> rusqlite::Result<i64> {
            let mut sizes =
                from.prepare(&format!("SELECT slot, {size} FROM sqlite_d3b_requests ORDER BY slot DESC"))?;
            let mut rows = sizes.query([])?;
            while let Some(row) = rows.next()? {
                let Some(rest) = left.checked_sub(row.get(1)?) else { return row.get(0) };
                left = rest;
            }
            Ok(i64::MIN)
        };
        let keys_after = first_excess(&format!("{KEY_OVERHEAD_BYTES} + 2 * octet_length(key)"))?;
        let results_after = first_excess("length(answer)")?;
        if keys_after > i64::MIN {
            let through = requests::slot_of(keys_after);
            tracing::warn!(slot = %entry.slot, %through, "not enough free space to carry over the oldest idempotency keys");
        }
        Ok(Cutoffs { keys_after, results_after })
    }
}

/// Copies the keys of a database into the one that `entry` replaces it with.
pub(crate) fn copy_keys(from: &Connection, to: &Connection, entry: Entry<'_>) -> rusqlite::Result<()> {
    if planted::breaks(Planted::KeysLostOnReplace) {
        return Ok(());
    }
    let cutoffs = Cutoffs::find(from, entry)?;
    let columns = KeyRow::COLUMNS;
    let sql =
        format!("SELECT {columns}, iif(slot > ?2, answer) FROM sqlite_d3b_requests WHERE slot > ?1 ORDER BY slot");
    let mut read = from.prepare(&sql)?;
    let mut write = to.prepare(&format!("INSERT {INSERT}"))?;
    let dropped = requests::dropped_answer();
    let mut rows = read.query([cutoffs.keys_after, cutoffs.results_after])?;
    while let Some(row) = rows.next()? {
        KeyRow::read(row)?.insert(&mut write, row.get_ref(6)?.as_blob_or_null()?.unwrap_or(&dropped))?;
    }
    Ok(())
}

/// Copies the keys of dropped databases with a name into the database that `entry` creates. If a key was used more than once, the
/// last use wins.
pub(crate) fn copy_dropped_keys(
    catalogue: &Connection,
    name: &DatabaseName,
    to: &Connection,
    entry: Entry<'_>,
) -> rusqlite::Result<()> {
    // Replicas delete expired rows at different times, so those must not be visible here.
    let sql = format!(
        "SELECT {} FROM sqlite_d3b_dropped_requests WHERE name = ? AND slot < ? AND time_ms >= ? ORDER BY slot",
        KeyRow::COLUMNS
    );
    let mut read = catalogue.prepare(&sql)?;
    let mut write = to.prepare(&format!("INSERT OR REPLACE {INSERT}"))?;
    let dropped = requests::dropped_answer();
    let arguments = params![name.as_str(), entry.slot.0, entry.time_ms.saturating_sub(KEPT_MS)];
    read.query_map(arguments, KeyRow::read)?.try_for_each(|key| key?.insert(&mut write, &dropped))
}

/// Adds keys to a new database, unless it has them.
pub(crate) fn add_keys(keys: &[KeyRow], to: &Connection) -> rusqlite::Result<()> {
    let mut write = to.prepare(&format!("INSERT OR IGNORE {INSERT}"))?;
    keys.iter().try_for_each(|key| key.insert(&mut write, &requests::dropped_answer()))
}

/// Reads the keys of a dropped database in batches.
pub(crate) struct KeyExport {
    /// `None` once all of its keys have been read.
    source: Option<Connection>,
    /// The slot of the last row that was read.
    after: i64,
    unapplied: Vec<KeyRow>,
    drop_slot: Slot,
    drop_time_ms: u64,
    /// The keys that were read last, until the engine takes them.
    pub batch: Option<Vec<KeyRow>>,
}

impl KeyExport {
    pub fn new(source: Option<Connection>, unapplied: Vec<KeyRow>, drop: Entry<'_>) -> rusqlite::Result<KeyExport> {
        let after = match &source {
            Some(source) => Cutoffs::find(source, drop)?.keys_after,
            None => i64::MIN,
        };
        Ok(KeyExport { source, after, unapplied, drop_slot: drop.slot, drop_time_ms: drop.time_ms, batch: None })
    }

    /// Reads the next batch, without expired and obsolete keys. Returns false if there are no more keys.
    pub fn read_batch(&mut self) -> rusqlite::Result<bool> {
        let mut keys = Vec::new();
        if let Some(source) = &self.source {
            let sql =
                format!("SELECT {} FROM sqlite_d3b_requests WHERE slot > ? ORDER BY slot LIMIT ?", KeyRow::COLUMNS);
            let mut read = source.prepare(&sql)?;
            keys = read.query_map(params![self.after, BATCH_KEYS], KeyRow::read)?.collect::<rusqlite::Result<_>>()?;
        }
        match keys.last() {
            Some(last) => self.after = last.slot,
            None if self.unapplied.is_empty() => return Ok(false),
            None => {
                self.source = None;
                keys = self.unapplied.split_off(self.unapplied.len().saturating_sub(BATCH_KEYS));
            }
        }
        let recent = self.drop_slot.0.saturating_sub(REPLICAS_KEY_SLOTS).cast_signed();
        let expired_before_ms = self.drop_time_ms.saturating_sub(KEPT_MS);
        keys.retain(|row| {
            row.time_ms >= expired_before_ms && (row.slot > recent || !row.key.starts_with(REPLICAS_KEY))
        });
        self.batch = Some(keys);
        Ok(true)
    }
}

/// Stores keys of a dropped database in the catalogue's open transaction, and deletes some keys that had expired by the log time
/// `time_ms`. It deletes more than it adds, so expired keys do not accumulate.
pub(crate) fn store_dropped_keys(
    catalogue: &Database,
    name: &DatabaseName,
    keys: &[KeyRow],
    time_ms: u64,
) -> rusqlite::Result<()> {
    let sql = "/*d3b*/DELETE FROM sqlite_d3b_dropped_requests WHERE (name, slot) IN \
               (SELECT name, slot FROM sqlite_d3b_dropped_requests WHERE time_ms < ? LIMIT ?)";
    catalogue.own(sql)?.execute(params![time_ms.saturating_sub(KEPT_MS), 2 * BATCH_KEYS])?;
    let sql = "/*d3b*/INSERT OR IGNORE INTO \
               sqlite_d3b_dropped_requests(name, slot, key, request, time_ms, code, fingerprint) VALUES(?, ?, ?, ?, ?, ?, ?)";
    let mut insert = catalogue.own(sql)?;
    for KeyRow { slot, key, request, time_ms, code, fingerprint } in keys {
        insert.execute(params![name.as_str(), slot, key, request, time_ms, code, fingerprint])?;
    }
    Ok(())
}
