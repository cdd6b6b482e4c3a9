//! Carries idempotency keys over to the next database with the same name, so that a retried request is not executed twice.
//!
//! A replacement copies the keys and their stored results into the new file. A drop moves the keys to the catalogue, without
//! their results, because the next database may have another owner. A rename is a drop for the old name. It also
//! keeps the keys in the file, and adds those of the new name. The key of a write to an unused name also waits in the catalogue, so that
//! a duplicate of that rejected write is rejected too.
//!
//! All this must work on a full disk. So the write budget in the entry, which is the same on every replica, limits what is carried
//! over: stored results are left out first, then the oldest keys.
//!
//! Each drop or rename has a marker row that says whether this replica has all keys, see [`INCOMPLETE`].

use std::collections::HashSet;

use d3b::command::GENERATED_KEY_PREFIX;
use d3b::{Code, DatabaseId, DatabaseName, Digest, IdempotencyKey, Slot, mutant};
use rusqlite::{Connection, Row, params};

use crate::database::fingerprint::Fingerprint;
use crate::database::keys::requests::{self, KEY_RETENTION_MS, ORIGINAL_KEY, StoredRequest, Verdict};
use crate::database::{Database, InternalSql};
use crate::entry::Entry;

/// Number of slots for which a replica-generated key stays relevant. A replica retries a write within seconds, if at
/// all.
const REPLICAS_KEY_SLOTS: u64 = 65_536;

/// Number of a dropped database's keys stored per catalogue transaction. Other databases wait for that transaction.
const BATCH_KEYS: usize = 1_000;

/// Disk space per key in addition to two copies of its text, in bytes: its row, index entries and page overhead.
pub(crate) const KEY_OVERHEAD_BYTES: u64 = 256;

/// Keys and results may always use this many bytes, taken from the space reserved for the log and the catalogue.
const INHERITED_BYTES_MIN: u64 = if cfg!(test) { 16 << 10 } else { 256 << 10 };

/// The key of a marker row. Clients cannot use it.
const MARKER: &str = "\ndrop";

const INSERT: &str = "INTO sqlite_d3b_requests(slot, key, request, time_ms, code, result, fingerprint, imported) \
                      VALUES(?, ?, ?, ?, ?, ?, ?, ?)";

/// Selects the keys that a database had at slot `?1`. During recovery, a renamed database may already have later ones.
const KEYS_AS_OF: &str = "FROM sqlite_d3b_requests WHERE slot < ?1 AND coalesce(imported, 0) < ?1";

/// Whether a key belonged to another name at slot `?1`, because its database had replaced one. Recovery may ask again later, and must
/// get the same result. So a row records only its first such period; in later ones it is carried along, as after an ordinary rename.
const IS_FOREIGN: &str = "coalesce(foreign_from < ?1 AND ?1 <= coalesce(foreign_until, ?1), 0)";

/// Gives an existing row its key back, in an upsert.
const REGAIN: &str = "key = excluded.key, \
                      foreign_until = iif(foreign_from IS NOT NULL, coalesce(foreign_until, excluded.imported))";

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

    /// The row for an entry whose outcome is unknown on this replica.
    pub fn of(entry: Entry<'_>) -> KeyRow {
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
        let (slot, key, request, time_ms, code, fingerprint) = row.try_into()?;
        Ok(KeyRow { slot, key, request, time_ms, code, fingerprint })
    }

    fn marker(status: &str, entry: Entry<'_>) -> KeyRow {
        KeyRow { key: MARKER.to_owned(), code: status.to_owned(), ..KeyRow::of(entry) }
    }

    /// Copies the row into a database at slot `imported`.
    fn insert(&self, statement: &mut rusqlite::Statement<'_>, result: &[u8], imported: Slot) -> rusqlite::Result<()> {
        let KeyRow { slot, key, request, time_ms, code, fingerprint } = self;
        statement.execute(params![slot, key, request, time_ms, code, result, fingerprint, imported.0]).map(drop)
    }
}

/// The code of a marker row once this replica has saved all keys.
const COMPLETE: &str = "complete";

/// The export has not finished, or a local failure ended it. The next database with the name must come from a peer, or this replica
/// could execute a retried request that the others recognize as a duplicate.
const INCOMPLETE: &str = "incomplete";

/// The drop discards the keys on every replica.
const DISCARDED: &str = "discarded";

/// Returns the slot and code of the markers of `name` before slot `at`, oldest first, unless their keys have expired by `time_ms`.
fn markers(
    catalogue: &Connection,
    name: &DatabaseName,
    at: Slot,
    time_ms: u64,
) -> rusqlite::Result<Vec<(i64, String)>> {
    let sql = "/*d3b*/SELECT slot, code FROM sqlite_d3b_dropped_requests \
               WHERE name = ? AND slot < ? AND time_ms >= ? AND key = ? ORDER BY slot";
    catalogue
        .list(sql, params![name.as_str(), at.0, time_ms.saturating_sub(KEY_RETENTION_MS), MARKER], |row| row.try_into())
}

/// If this replica does not have keys that a database must inherit when it gets a name at slot `at`, returns the slot that released the name.
pub(crate) fn incomplete_export(
    catalogue: &Connection,
    name: &DatabaseName,
    at: Slot,
    time_ms: u64,
) -> rusqlite::Result<Option<Slot>> {
    let last = markers(catalogue, name, at, time_ms)?.pop();
    Ok(last.filter(|(_, code)| code == INCOMPLETE).map(|(slot, _)| Slot(slot.unsigned_abs())))
}

/// Looks up a key that an earlier database named `name` has executed.
pub(crate) fn find_dropped(
    catalogue: &impl InternalSql,
    name: &DatabaseName,
    key: &IdempotencyKey,
) -> rusqlite::Result<Option<StoredRequest>> {
    let sql = "/*d3b*/SELECT slot, request, time_ms FROM sqlite_d3b_dropped_requests \
               WHERE name = ? AND key = ? AND released <> slot AND code <> 'db-not-found' ORDER BY slot DESC";
    catalogue.find(sql, [name.as_str(), key.as_str()], |row| {
        let slot = requests::slot_of(row.get(0)?, Slot::ZERO);
        let outcome = Err(requests::dropped(slot));
        Ok(StoredRequest { slot, request: Digest(row.get(1)?), time_ms: row.get(2)?, subject: None, outcome })
    })
}

/// The ID of the temporary queue in which a drop exports its keys.
pub(crate) fn drop_queue(name: &DatabaseName, slot: Slot) -> DatabaseId {
    DatabaseId::derive(name, &format!("drop at {slot}"))
}

/// The space for the keys that an entry carries over, in bytes, or `None` if it has no write budget.
fn inherited_bytes_max(entry: Entry<'_>) -> Option<u64> {
    // Each page is written twice: to a WAL and to its file.
    entry.budget.map(|budget| (budget.bytes / 2).max(INHERITED_BYTES_MIN))
}

/// Slot thresholds: only rows with a higher slot fit into the entry's write budget.
struct Cutoffs {
    keys_after: i64,
    results_after: i64,
}

impl Cutoffs {
    fn find(from: &Connection, entry: Entry<'_>) -> rusqlite::Result<Cutoffs> {
        let Some(mut left) = inherited_bytes_max(entry) else {
            return Ok(Cutoffs { keys_after: i64::MIN, results_after: i64::MIN });
        };
        let mut first_excess = |size: &str| -> rusqlite::Result<i64> {
            let mut sizes = from.prepare(&format!("SELECT slot, {size} {KEYS_AS_OF} ORDER BY slot DESC"))?;
            let mut rows = sizes.query([entry.slot.0])?;
            while let Some(row) = rows.next()? {
                let Some(rest) = left.checked_sub(row.get(1)?) else { return row.get(0) };
                left = rest;
            }
            Ok(i64::MIN)
        };
        let keys_after = first_excess(&format!("{KEY_OVERHEAD_BYTES} + 2 * octet_length({ORIGINAL_KEY})"))?;
        let results_after = first_excess("length(result)")?;
        if keys_after > i64::MIN {
            let through = requests::slot_of(keys_after, Slot::ZERO);
            tracing::warn!(slot = %entry.slot, %through, "not enough free space to carry over the oldest idempotency keys");
        }
        Ok(Cutoffs { keys_after, results_after })
    }
}

/// Copies a database's keys into the replacement that `entry` creates or renames. That must have released any keys of its own.
pub(crate) fn copy_keys(from: &Connection, to: &Connection, entry: Entry<'_>) -> rusqlite::Result<()> {
    if mutant!(KeysLostOnReplace) {
        return Ok(());
    }
    let cutoffs = Cutoffs::find(from, entry)?;
    let columns = KeyRow::COLUMNS;
    // An expired row bounds the timestamps of the removed ones.
    let sql = format!(
        "SELECT {columns}, iif(slot > ?3, result) FROM sqlite_d3b_requests \
         WHERE slot > ?2 AND (NOT {IS_FOREIGN} OR time_ms < ?4) ORDER BY slot"
    );
    let mut read = from.prepare(&sql)?;
    // Both have the same row if the replacement has had this name before.
    let upsert =
        format!("ON CONFLICT(slot) DO UPDATE SET {REGAIN}, result = excluded.result WHERE time_ms = excluded.time_ms");
    let mut write = to.prepare(&format!("INSERT {INSERT} {upsert}"))?;
    let dropped = requests::dropped_result();
    let expired_before_ms = entry.time_ms.saturating_sub(KEY_RETENTION_MS);
    let mut rows = read.query((entry.slot.0, cutoffs.keys_after, cutoffs.results_after, expired_before_ms))?;
    while let Some(row) = rows.next()? {
        let mut key = KeyRow::read(row)?;
        // A restore changes a row's slot, but not the one in its released key, which the replacement may have too.
        if let Some((original, _)) = key.key.split_once("\nslot ") {
            key.key = format!("{original}\nslot {}", key.slot);
        }
        key.insert(&mut write, row.get_ref(6)?.as_blob_or_null()?.unwrap_or(&dropped), entry.slot)?;
    }
    Ok(())
}

/// Copies the keys of dropped databases named `name` into the database that `entry` gives that name. If a key was used more
/// than once, the last use wins. The database keeps its own unexpired keys. The keys of [rejected writes](store_rejected_key)
/// come last, so a retry that found no database never hides an execution.
pub(crate) fn copy_dropped_keys(
    catalogue: &Connection,
    name: &DatabaseName,
    to: &Connection,
    entry: Entry<'_>,
) -> rusqlite::Result<()> {
    // Replicas delete expired rows at different times, so those must not be visible here. Neither must later exports,
    // which the catalogue has during recovery, and which may contain older keys of another database.
    let sql = format!(
        "SELECT {} FROM sqlite_d3b_dropped_requests WHERE name = ? AND slot > ? AND released < ? AND time_ms >= ? AND key <> ? \
         AND (released = slot) = ? ORDER BY slot DESC",
        KeyRow::COLUMNS
    );
    let mut read = catalogue.prepare(&sql)?;
    // The database still has the row, with a released key, if it left this name to replace another database.
    let upsert = format!(
        "ON CONFLICT(slot) DO UPDATE SET {REGAIN} WHERE time_ms = excluded.time_ms \
         AND NOT EXISTS (SELECT 1 FROM sqlite_d3b_requests WHERE key = excluded.key)"
    );
    let mut write = to.prepare(&format!("INSERT OR IGNORE {INSERT} {upsert}"))?;
    let dropped = requests::dropped_result();
    let markers = markers(catalogue, name, entry.slot, entry.time_ms)?;
    let after = markers.iter().rfind(|(_, code)| code == DISCARDED).map_or(i64::MIN, |(slot, _)| *slot);
    let expired_before_ms = entry.time_ms.saturating_sub(KEY_RETENTION_MS);
    let arguments = |is_rejected: bool| (name.as_str(), after, entry.slot.0, expired_before_ms, MARKER, is_rejected);
    let rejected = requests::encode_result(name.clone(), &Err(requests::name_was_unused(name)));
    // An export was limited by its own budget. Its size must not affect the rejected keys, because a replica exports its
    // unapplied writes beyond that budget.
    for (is_rejected, result, bytes_max) in [(false, &dropped, None), (true, &rejected, inherited_bytes_max(entry))] {
        let mut bytes = 0;
        for row in read.query_map(arguments(is_rejected), KeyRow::read)? {
            let row = row?;
            bytes += KEY_OVERHEAD_BYTES + (2 * row.key.len() + result.len()) as u64;
            if bytes_max.is_some_and(|bytes_max| bytes > bytes_max) {
                break;
            }
            requests::release(to, &row.key, expired_before_ms)?;
            row.insert(&mut write, result, entry.slot)?;
        }
    }
    Ok(())
}

/// Selects the unapplied writes whose keys `database` would have stored. The others are duplicates, or have a key that it rejects.
fn fresh_keys(unapplied: &[KeyRow], database: &Connection) -> rusqlite::Result<Vec<KeyRow>> {
    let mut seen = HashSet::new();
    let mut fresh = Vec::new();
    for row in unapplied {
        let key = row.key.parse().expect("the key comes from a decoded command");
        let found = requests::find(database, Slot::ZERO, &row.key)?;
        let verdict = requests::check_key(database, found, &key, Digest(row.request), row.time_ms)?;
        if verdict == Verdict::Fresh && seen.insert(&row.key) {
            fresh.push(row.clone());
        }
    }
    Ok(fresh)
}

/// Adds the keys of unapplied writes to the database that got its name at slot `named`. `earlier` has all earlier keys of that name.
pub(crate) fn add_unapplied(
    keys: &[KeyRow],
    earlier: &Connection,
    to: &Connection,
    named: Slot,
) -> rusqlite::Result<()> {
    let mut insert = to.prepare(&format!("INSERT OR IGNORE {INSERT}"))?;
    for row in fresh_keys(keys, earlier)? {
        requests::release(to, &row.key, row.time_ms)?;
        row.insert(&mut insert, &requests::dropped_result(), named)?;
    }
    Ok(())
}

/// Marks the keys of a released name as incomplete, in the transaction of the catalogue change. If anything keeps their
/// [`KeyExport`] from finishing, that marker remains.
pub(crate) fn begin_export(catalogue: &Database, name: &DatabaseName, entry: Entry<'_>) -> rusqlite::Result<()> {
    insert_dropped_keys(catalogue, name, entry.slot, &[KeyRow::marker(INCOMPLETE, entry)])
}

/// Reads the keys of a dropped or renamed database in batches. The last batch is the marker row.
pub(crate) struct KeyExport {
    /// `None` once all of its keys have been read.
    source: Option<Connection>,
    /// The slot of the last row that was read.
    after: i64,
    unapplied: Vec<KeyRow>,
    marker: KeyRow,
    is_finished: bool,
    /// The most recently read batch, until the engine takes it.
    pub batch: Option<Vec<KeyRow>>,
}

impl KeyExport {
    /// # Errors
    ///
    /// Fails if the keys cannot be read from the dropped database.
    pub fn new(source: Option<Connection>, unapplied: &[KeyRow], drop: Entry<'_>) -> rusqlite::Result<KeyExport> {
        let (after, unapplied) = match &source {
            Some(source) => (Cutoffs::find(source, drop)?.keys_after, fresh_keys(unapplied, source)?),
            None => (i64::MIN, unapplied.to_vec()),
        };
        let marker = KeyRow::marker(COMPLETE, drop);
        Ok(KeyExport { source, after, unapplied, marker, is_finished: false, batch: None })
    }

    /// An export that consists only of its marker row.
    pub fn discarded(drop: Entry<'_>) -> KeyExport {
        let marker = KeyRow::marker(DISCARDED, drop);
        KeyExport { source: None, after: i64::MIN, unapplied: Vec::new(), marker, is_finished: false, batch: None }
    }

    /// Whether the last batch was the marker row.
    pub fn is_finished(&self) -> bool {
        self.is_finished
    }

    /// Reads the next batch, skipping expired and obsolete keys.
    ///
    /// # Errors
    ///
    /// Fails if the keys cannot be read from the dropped database.
    pub fn read_batch(&mut self) -> rusqlite::Result<()> {
        debug_assert!(!self.is_finished, "the marker row is the last batch");
        let mut keys = Vec::new();
        if let Some(source) = &self.source {
            // A key that was released before the marker's slot had expired by then, or has a later use.
            let sql = format!(
                "/*d3b*/SELECT slot, {ORIGINAL_KEY}, request, time_ms, code, fingerprint {KEYS_AS_OF} AND slot > ?2 \
                 AND NOT {IS_FOREIGN} ORDER BY slot LIMIT ?3"
            );
            keys = source.list(&sql, params![self.marker.slot, self.after, BATCH_KEYS], KeyRow::read)?;
        }
        if let Some(last) = keys.last() {
            self.after = last.slot;
        } else {
            self.source = None;
            keys = self.unapplied.split_off(self.unapplied.len().saturating_sub(BATCH_KEYS));
        }
        if keys.is_empty() {
            keys.push(self.marker.clone());
            self.is_finished = true;
        }
        let recent = self.marker.slot.saturating_sub_unsigned(REPLICAS_KEY_SLOTS).max(0);
        let expired_before_ms = self.marker.time_ms.saturating_sub(KEY_RETENTION_MS);
        keys.retain(|row| {
            row.time_ms >= expired_before_ms && (row.slot > recent || !row.key.starts_with(GENERATED_KEY_PREFIX))
        });
        self.batch = Some(keys);
        Ok(())
    }
}

/// Stores the key of a write that was rejected while no database had its name. Markers aside, only such a row is
/// released in its own slot.
pub(crate) fn store_rejected_key(
    catalogue: &Database,
    name: &DatabaseName,
    entry: Entry<'_>,
    code: Code,
) -> rusqlite::Result<()> {
    // The key belongs to the first write that used it for this name.
    let sql = "/*d3b*/SELECT 1 FROM sqlite_d3b_dropped_requests \
               WHERE name = ?1 AND key = ?2 AND released = slot \
               AND slot = (SELECT slot FROM sqlite_d3b_requests WHERE key = ?3)";
    let scoped_key = requests::scoped_key_of(catalogue, entry);
    if entry.has_serial || catalogue.own(sql)?.exists([name.as_str(), entry.keyed.key.as_str(), &scoped_key])? {
        return Ok(());
    }
    let row = KeyRow { code: code.name().to_owned(), fingerprint: catalogue.state.fingerprint, ..KeyRow::of(entry) };
    store_dropped_keys(catalogue, name, entry.slot, &[row])
}

/// Stores keys of a dropped database in the catalogue's open transaction, and deletes some expired keys. It deletes more than it adds,
/// so expired keys do not accumulate.
pub(crate) fn store_dropped_keys(
    catalogue: &Database,
    name: &DatabaseName,
    released: Slot,
    keys: &[KeyRow],
) -> rusqlite::Result<()> {
    // An entry after the durable mark may still inherit keys, also during recovery. Log time never decreases, so none of them needs a key
    // that had expired at the last catalogue request before the mark.
    let sql = "/*d3b*/DELETE FROM sqlite_d3b_dropped_requests WHERE (name, slot) IN \
               (SELECT name, slot FROM sqlite_d3b_dropped_requests WHERE time_ms < \
                 (SELECT time_ms - ? FROM sqlite_d3b_requests \
                  WHERE slot BETWEEN 1 AND (SELECT slot FROM sqlite_d3b_checkpoint) ORDER BY slot DESC LIMIT 1) \
                LIMIT ?)";
    catalogue.own(sql)?.execute(params![KEY_RETENTION_MS, 2 * BATCH_KEYS])?;
    insert_dropped_keys(catalogue, name, released, keys)
}

/// `released` is the slot of the drop, rename or rejected write. Existing rows win, except for the marker of an incomplete export.
fn insert_dropped_keys(
    catalogue: &Database,
    name: &DatabaseName,
    released: Slot,
    keys: &[KeyRow],
) -> rusqlite::Result<()> {
    let sql = "/*d3b*/INSERT INTO \
               sqlite_d3b_dropped_requests(name, released, slot, key, request, time_ms, code, fingerprint) \
               VALUES(?, ?, ?, ?, ?, ?, ?, ?) \
               ON CONFLICT DO UPDATE SET code = excluded.code WHERE code = ?";
    let mut insert = catalogue.own(sql)?;
    for KeyRow { slot, key, request, time_ms, code, fingerprint } in keys {
        insert.execute((name.as_str(), released.0, slot, key, request, time_ms, code, fingerprint, INCOMPLETE))?;
    }
    Ok(())
}
