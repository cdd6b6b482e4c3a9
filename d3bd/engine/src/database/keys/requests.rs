//! Idempotency keys, which make each operation execute exactly once.
//!
//! Each database stores its keys in `sqlite_d3b_requests`. Key, request digest and outcome commit together with the
//! operation's effects. Keys expire by log time, so every replica removes the same rows at the same slot.
//!
//! A [UUIDv7](https://www.rfc-editor.org/rfc/rfc9562#section-5.7) key contains a timestamp, and is rejected once its
//! row may have been removed. A key may be dated up to [`KEY_AHEAD_MAX_MS`] in the future, so rows are retained that
//! much longer than a key is valid. Rows are removed after another [`EXPIRED_KEPT_MS`], but never the newest such row: it bounds the timestamps of the removed
//! rows. So even if a wrong clock once pushed log time a year ahead, keys generated since then are still accepted.
//!
//! Keys outlive a replacement, rename or drop of their database, see [`crate::database::keys::inheritance`]. A quota
//! bounds their [space].
//!
//! A write without a client-supplied key stores nothing here. It is deduplicated by [`crate::catalogue::serials`].

use std::borrow::Cow;

use d3b::{
    AccountName, CatalogueOperation, Code, DatabaseId, DatabaseName, Digest, Effect, IdempotencyKey, Operation,
    Outcome, Rejection, Slot, mutant,
};
use rusqlite::params;
use rusqlite::types::{FromSqlError, FromSqlResult};
use serde::{Deserialize, Serialize};

use crate::database::Database;
use crate::database::fingerprint::Fingerprint;
use crate::database::keys::space::{self, KeySpace, RESULT_BYTES_MIN, SMALL_RESULT_BYTES};
use crate::database::rows::{InternalSql, copy_rows, undecodable};
use crate::entry::Entry;
use crate::mutants;

/// Maximum age of a UUIDv7 key, in milliseconds of log time.
pub(crate) const KEY_AGE_MAX_MS: u64 = 24 * 3600 * 1000;

/// How far ahead of log time a UUIDv7 key may be dated, in milliseconds.
pub(crate) const KEY_AHEAD_MAX_MS: u64 = 5 * 60 * 1000;

/// Retention period for a key and its outcome, in milliseconds of log time after execution.
pub(crate) const KEY_RETENTION_MS: u64 = KEY_AGE_MAX_MS + KEY_AHEAD_MAX_MS;

/// How long the row of an expired key is kept, in milliseconds of log time. A snapshot's copy of a database may be later than a
/// rename, whose keys the receiver must export as they were.
pub(crate) const EXPIRED_KEPT_MS: u64 = 3 * 3600 * 1000;

/// The SQL expression for the key that a row had before any [`release`].
pub(super) const ORIGINAL_KEY: &str = "substr(key, 1, instr(key || '\n', '\n') - 1)";

/// Maximum size of a stored outcome, in bytes.
const STORED_RESULT_BYTES_MAX: usize = if cfg!(test) { 64 << 10 } else { 1 << 20 };

/// Maximum number of large results removed per operation. Together they are larger than the result that it adds.
const TRIMMED_PER_OPERATION: usize = STORED_RESULT_BYTES_MAX / SMALL_RESULT_BYTES as usize;

/// Maximum number of expired keys removed per operation. Each operation adds one key.
const EXPIRED_PER_OPERATION: usize = 8;

/// Keys from a backup were executed at slots of another log. Each restore subtracts this offset from
/// `sqlite_d3b_requests.slot`, so those keys sort before all slots of this log and keep their order.
pub(crate) const EARLIER_LOG: i64 = 1 << 48;

/// The first byte of every encoded outcome.
const VERSION: u8 = 1;

/// The content of `sqlite_d3b_requests.result`, after the version byte.
#[derive(Serialize, Deserialize)]
enum StoredResult {
    /// The outcome, and the [`Operation::subject`](d3b::Operation::subject).
    Outcome(DatabaseName, Outcome),
    /// The outcome was too large to store.
    Omitted { db: DatabaseName, bytes: u64 },
    /// The database on which the request was executed was dropped or replaced.
    Dropped,
    /// The outcome was removed, by `VACUUM ERASE` or to free [space].
    Erased,
}

/// The result of looking up an entry's idempotency key.
#[derive(Debug, Clone, PartialEq)]
pub(crate) enum Verdict {
    /// The operation must be executed.
    Fresh,
    /// The operation was executed at an earlier slot.
    Repeat { slot: Slot, outcome: Outcome },
    /// The operation must not be executed. This rejection is not stored.
    Rejected(Rejection),
}

/// The code of an outcome in `sqlite_d3b_requests.code` and in fingerprints.
pub(crate) fn code(outcome: &Outcome) -> &'static str {
    match outcome {
        Ok(_) => "ok",
        Err(rejection) => rejection.code.name(),
    }
}

/// Decodes `sqlite_d3b_requests.result`. An outcome that was too large to store becomes `too-large`, with the execution
/// slot. Also returns the request's database, unless it was dropped.
///
/// # Errors
///
/// Fails if the bytes are corrupt or have an unknown version.
fn decode_result(bytes: &[u8], slot: Slot) -> FromSqlResult<(Option<DatabaseName>, Outcome)> {
    let unsupported = || FromSqlError::Other(format!("a stored result does not have version {VERSION}").into());
    let body = bytes.strip_prefix(&[VERSION]).ok_or_else(unsupported)?;
    Ok(match postcard::from_bytes(body).map_err(undecodable)? {
        StoredResult::Outcome(db, outcome) => (Some(db), outcome),
        StoredResult::Omitted { db, bytes } => (Some(db), Err(omitted(bytes, slot))),
        StoredResult::Dropped => (None, Err(dropped(slot))),
        StoredResult::Erased => (None, Err(erased(slot))),
    })
}

fn omitted(bytes: u64, slot: Slot) -> Rejection {
    let detail = format!(
        "the request was executed once, at slot {slot}, but its result ({bytes} bytes) was too large to \
         store under the idempotency key"
    );
    Rejection { effect: Effect::Kept, ..Rejection::new(Code::TooLarge, detail) }
        .with_hint("do not retry; query the data that it wrote instead")
}

pub(super) fn dropped(slot: Slot) -> Rejection {
    let detail = format!(
        "the request was executed once, at slot {slot}, on an earlier database with this name that has since \
         been dropped or replaced"
    );
    Rejection { effect: Effect::Unknown, ..Rejection::new(Code::DatabaseNotFound, detail) }
        .with_hint("use a new key for a new request")
}

fn erased(slot: Slot) -> Rejection {
    let detail = format!(
        "the request was executed once, at slot {slot}, but its result was removed, by VACUUM ERASE or because later \
         results have filled the quota"
    );
    Rejection { effect: Effect::Unknown, ..Rejection::new(Code::KeyExpired, detail) }
        .with_hint("do not retry; query the database to see its effect")
}

/// Removes all stored results. The keys remain, so a retried request is still not executed twice.
pub(crate) fn erase_results(database: &Database) -> rusqlite::Result<()> {
    database.own("/*d3b*/UPDATE sqlite_d3b_requests SET result = ?")?.execute([encode(&StoredResult::Erased)])?;
    space::initialize(database.connection())
}

fn encode(stored: &StoredResult) -> Vec<u8> {
    postcard::serialize_with_flavor(stored, vec![VERSION]).expect("serializing to a Vec cannot fail")
}

/// The placeholder result for a key that was inherited without its stored result.
pub(crate) fn dropped_result() -> Vec<u8> {
    encode(&StoredResult::Dropped)
}

/// The outcome of a retry if no database had the name `db` at the first attempt.
pub(crate) fn name_was_unused(db: &DatabaseName) -> Rejection {
    let detail = format!("database {db} did not exist when this idempotency key was first used");
    Rejection::new(Code::DatabaseNotFound, detail).with_hint("retry with a new key")
}

pub(super) fn encode_result(db: DatabaseName, outcome: &Outcome) -> Vec<u8> {
    // Measured first, so that a large outcome is never copied. The version and the variant take one byte each.
    let size = postcard::serialized_size(&(&db, outcome));
    let bytes = 2 + size.expect("serializing to a Vec cannot fail");
    if bytes > STORED_RESULT_BYTES_MAX {
        return encode(&StoredResult::Omitted { db, bytes: bytes as u64 });
    }
    encode(&StoredResult::Outcome(db, outcome.clone()))
}

/// Converts `sqlite_d3b_requests.slot` to a slot of this log. A key from an earlier log, see [`EARLIER_LOG`], took effect
/// here at slot `created`, which created its database.
pub(crate) fn slot_of(stored: i64, created: Slot) -> Slot {
    u64::try_from(stored).map_or(created, Slot)
}

/// Returns `sqlite_d3b_requests.key` in database `id`. The catalogue stores the requests of all tenants, so it prefixes each key with
/// its [scope](d3b::Operation::key_scope). No name contains a slash.
pub(crate) fn scoped_key<'k>(id: DatabaseId, scope: &DatabaseName, key: &'k str) -> Cow<'k, str> {
    if id == DatabaseId::catalogue() { format!("{}/{key}", scope.as_str()).into() } else { key.into() }
}

/// Like [`scoped_key`], for an access change that names no database. Every account may send those, so each has its own keys.
pub(crate) fn account_key(account: &AccountName, key: &str) -> String {
    format!("/{}/{key}", account.as_str())
}

pub(super) fn scoped_key_of<'e>(database: &Database, entry: Entry<'e>) -> Cow<'e, str> {
    let scope = entry.keyed.operation.key_scope();
    let key = entry.keyed.key.as_str();
    match (&entry.keyed.operation, entry.author.and_then(|author| author.identity.account())) {
        (Operation::Catalogue(CatalogueOperation::Access(_)), Some(account)) if scope.is_catalogue() => {
            account_key(account, key).into()
        }
        _ => scoped_key(database.id, &scope, key),
    }
}

pub(crate) fn look_up(database: &Database, entry: Entry<'_>) -> rusqlite::Result<Verdict> {
    if entry.has_serial {
        return Ok(Verdict::Fresh);
    }
    let time_ms = mutants::wall_clock_if(mutant!(KeysExpireByWallClock), entry.time_ms);
    let found = find(database, database.state.created, &scoped_key_of(database, entry))?;
    check_key(database, found, &entry.keyed.key, entry.keyed.request, time_ms)
}

/// Decides on a request at log time `time_ms`. `found` is what the database has stored under its key.
pub(super) fn check_key(
    database: &impl InternalSql,
    found: Option<StoredRequest>,
    key: &IdempotencyKey,
    request: Digest,
    time_ms: u64,
) -> rusqlite::Result<Verdict> {
    let has_expired = found.as_ref().is_some_and(|found| is_expired(found.time_ms, time_ms));
    if let Some(found) = found.filter(|_| !has_expired) {
        if found.request != request {
            let detail = format!("the idempotency key was already used at slot {} for a different request", found.slot);
            let reused = Rejection::new(Code::KeyReused, detail);
            return Ok(Verdict::Rejected(reused.with_hint("use a new key for a new request")));
        }
        return Ok(Verdict::Repeat { slot: found.slot, outcome: found.outcome });
    }
    Ok(match key.uuid_v7_time_ms() {
        Some(key_ms)
            if key_ms.saturating_add(KEY_AGE_MAX_MS) < time_ms
                && (has_expired || may_have_expired(database, key_ms, time_ms)?) =>
        {
            let detail = "the idempotency key is older than 24 hours, so it can no longer be checked for duplicates";
            let expired = Rejection { effect: Effect::Unknown, ..Rejection::new(Code::KeyExpired, detail) };
            Verdict::Rejected(expired.with_hint("check whether the request took effect, then use a new key"))
        }
        Some(key_ms) if key_ms > time_ms.saturating_add(KEY_AHEAD_MAX_MS) => Verdict::Rejected(
            Rejection::new(Code::KeyExpired, "the idempotency key's timestamp is more than 5 minutes in the future")
                .with_hint("check the client's clock"),
        ),
        Some(_) | None => Verdict::Fresh,
    })
}

/// Returns the execution slot and outcome of an entry that an earlier process applied, or `None` if they are no longer
/// stored.
pub(crate) fn recall(database: &Database, entry: Entry<'_>) -> rusqlite::Result<Option<(Slot, Outcome)>> {
    Ok(match look_up(database, entry)? {
        // A row with a later slot comes from another use of the key.
        Verdict::Repeat { slot, outcome } if slot <= entry.slot => Some((slot, outcome)),
        // A later entry may have removed the row.
        Verdict::Repeat { .. } | Verdict::Rejected(_) | Verdict::Fresh => None,
    })
}

/// Whether a key used at log time `used_ms` has expired by `time_ms`.
fn is_expired(used_ms: u64, time_ms: u64) -> bool {
    used_ms.saturating_add(KEY_RETENTION_MS) < time_ms
}

/// Whether a key's row may have been removed by expiry. `key_ms` is the key's embedded timestamp.
fn may_have_expired(database: &impl InternalSql, key_ms: u64, time_ms: u64) -> rusqlite::Result<bool> {
    // The newest expired row is never removed, so all removed rows are older than the first remaining one.
    let oldest = oldest(database, 1)?.first().map(|row| row.used_ms);
    Ok(oldest.is_some_and(|used_ms| is_expired(used_ms, time_ms) && key_ms <= used_ms.saturating_add(KEY_AHEAD_MAX_MS)))
}

struct OldRow {
    slot: i64,
    /// Log time, in milliseconds since the Unix epoch.
    used_ms: u64,
    result_bytes: i64,
}

fn oldest(database: &impl InternalSql, count: usize) -> rusqlite::Result<Vec<OldRow>> {
    let sql = "/*d3b*/SELECT slot, time_ms, length(result) FROM sqlite_d3b_requests ORDER BY slot LIMIT ?";
    database.list(sql, [count], |row| Ok(OldRow { slot: row.get(0)?, used_ms: row.get(1)?, result_bytes: row.get(2)? }))
}

/// Whether a database has `keys_max` keys, and a write at log time `time_ms` would [remove](expire) none of them.
pub(crate) fn is_full(database: &impl InternalSql, keys_max: u64, time_ms: u64) -> rusqlite::Result<bool> {
    let keys: u64 = database.value("/*d3b*/SELECT keys FROM sqlite_d3b_state", [])?;
    let is_removable = |row: &OldRow| is_expired(row.used_ms, time_ms.saturating_sub(EXPIRED_KEPT_MS));
    Ok(keys >= keys_max && !oldest(database, 2)?.get(1).is_some_and(is_removable))
}

/// The stored outcome of a request.
#[derive(Debug, Clone, PartialEq)]
pub struct StoredRequest {
    /// The slot at which it was executed.
    pub slot: Slot,
    /// Log time of its execution, in milliseconds since the Unix epoch.
    pub time_ms: u64,
    /// The digest of the request.
    pub request: Digest,
    /// The database that it was about, unless that was dropped.
    pub subject: Option<DatabaseName>,
    pub outcome: Outcome,
}

impl StoredRequest {
    /// Whether a request with this key would be executed again at log time `time_ms`.
    #[must_use]
    pub fn has_expired(&self, time_ms: u64) -> bool {
        is_expired(self.time_ms, time_ms)
    }
}

/// Looks up a [`scoped_key`] in the database that was created at slot `created`.
pub(crate) fn find(database: &impl InternalSql, created: Slot, key: &str) -> rusqlite::Result<Option<StoredRequest>> {
    let sql = "/*d3b*/SELECT slot, request, time_ms, result FROM sqlite_d3b_requests WHERE key = ?";
    database.find(sql, [key], |row| {
        let slot = slot_of(row.get(0)?, created);
        let (subject, outcome) = decode_result(row.get_ref(3)?.as_blob()?, slot)?;
        Ok(StoredRequest { slot, subject, request: Digest(row.get(1)?), time_ms: row.get(2)?, outcome })
    })
}

/// Stores an outcome under its key, unless its write has a serial. Removes a few expired keys.
pub(crate) fn store(
    database: &mut Database,
    entry: Entry<'_>,
    outcome: &Outcome,
    fingerprint: Fingerprint,
) -> rusqlite::Result<()> {
    debug_assert_eq!(
        (database.state.slot, database.state.fingerprint),
        (entry.slot, fingerprint),
        "an outcome is stored with the state that it produced"
    );
    let Entry { slot, time_ms, keyed, .. } = entry;
    expire(database, mutants::wall_clock_if(mutant!(KeysExpireByWallClock), time_ms))?;
    if entry.has_serial || outcome.is_err() && mutant!(RejectionsNotStored) {
        return Ok(());
    }
    let sql = "/*d3b*/INSERT OR IGNORE INTO sqlite_d3b_requests(slot, key, request, time_ms, code, result, fingerprint) \
               VALUES(?, ?, ?, ?, ?, ?, ?)";
    let result = encode_result(keyed.operation.subject(), outcome);
    let key = scoped_key_of(database, entry);
    let row = params![slot.0, key, keyed.request.0, time_ms, code(outcome), result, fingerprint];
    if database.own(sql)?.execute(row)? == 0 {
        release(database, &key, i64::MAX.unsigned_abs())?;
        database.own(sql)?.execute(row)?;
    }
    if database.id == DatabaseId::catalogue() {
        return Ok(());
    }
    database.key_space.add(result.len() as i64);
    entry.quota.map_or(Ok(()), |quota| trim_results(database, quota))
}

/// Removes the oldest large results while they take more [space] than a quota allows.
fn trim_results(database: &mut Database, quota: u64) -> rusqlite::Result<()> {
    for _ in 0..TRIMMED_PER_OPERATION {
        let space = database.key_space;
        if space.result_bytes <= quota.max(RESULT_BYTES_MIN) {
            break;
        }
        let sql = "/*d3b*/SELECT slot, length(result) FROM sqlite_d3b_requests \
                   WHERE slot > ? AND length(result) > ? ORDER BY slot LIMIT 1";
        let oldest = database.find(sql, [space.results_after, SMALL_RESULT_BYTES], |row| row.try_into())?;
        let Some((slot, bytes)): Option<(i64, u64)> = oldest else { break };
        let sql = "/*d3b*/UPDATE sqlite_d3b_requests SET result = ? WHERE slot = ?";
        database.own(sql)?.execute(params![encode(&StoredResult::Erased), slot])?;
        database.key_space =
            KeySpace { result_bytes: space.result_bytes.saturating_sub(bytes), results_after: slot, ..space };
    }
    Ok(())
}

/// Frees a key for another use, if it was used before log time `before_ms`. Its row stays, under a key that no client can
/// send, because it may have to be exported, or bound the timestamps of removed rows.
pub(super) fn release(database: &impl InternalSql, key: &str, before_ms: u64) -> rusqlite::Result<()> {
    let sql =
        "/*d3b*/UPDATE OR REPLACE sqlite_d3b_requests SET key = key || '\n' || time_ms WHERE key = ? AND time_ms < ?";
    database.own(sql)?.execute((key, before_ms)).map(drop)
}

/// [Releases](release) all keys of a database that replaces another in `entry`, removes their results, and marks them as foreign to
/// its new name. Its removable rows must go, because the first row has to bound the keys that the other database has removed.
pub(crate) fn release_all(database: &Database, entry: Entry<'_>) -> rusqlite::Result<()> {
    let removable_before_ms = entry.time_ms.saturating_sub(KEY_RETENTION_MS + EXPIRED_KEPT_MS);
    database.own("/*d3b*/DELETE FROM sqlite_d3b_requests WHERE time_ms < ?")?.execute([removable_before_ms])?;
    let sql = format!(
        "/*d3b*/UPDATE sqlite_d3b_requests SET key = {ORIGINAL_KEY} || '\nslot ' || slot, result = ?, \
         foreign_from = coalesce(foreign_from, ?)"
    );
    database.own(&sql)?.execute((dropped_result(), entry.slot.0)).map(drop)
}

/// Replaces the stored outcome of an entry, in the open transaction.
pub(crate) fn overwrite(database: &Database, entry: Entry<'_>, outcome: &Outcome) -> rusqlite::Result<()> {
    let sql = "/*d3b*/UPDATE sqlite_d3b_requests SET code = ?, result = ? WHERE slot = ?";
    let result = encode_result(entry.keyed.operation.subject(), outcome);
    database.own(sql)?.execute(params![code(outcome), result, entry.slot.0]).map(drop)
}

/// Removes a few of the oldest keys that expired more than [`EXPIRED_KEPT_MS`] ago, but never the newest of them. Log time is
/// monotonic, so the oldest keys have the lowest slots.
fn expire(database: &mut Database, time_ms: u64) -> rusqlite::Result<()> {
    let time_ms = time_ms.saturating_sub(EXPIRED_KEPT_MS);
    if database.keys_expire_at.is_some_and(|expire_at| time_ms <= expire_at) {
        return Ok(());
    }
    let oldest = oldest(database, EXPIRED_PER_OPERATION + 1)?;
    let expired = oldest.iter().take_while(|row| is_expired(row.used_ms, time_ms)).count();
    if expired > 1 {
        database.own("/*d3b*/DELETE FROM sqlite_d3b_requests WHERE slot < ?")?.execute([oldest[expired - 1].slot])?;
        oldest[..expired - 1].iter().for_each(|row| database.key_space.remove(row.result_bytes));
    }
    // The next removal is due when the second remaining row expires. If there is none yet, `store` is about to add it.
    database.keys_expire_at = match oldest.get(expired.max(1)) {
        Some(row) => Some(row.used_ms.saturating_add(KEY_RETENTION_MS)),
        None if expired > EXPIRED_PER_OPERATION => None,
        None => Some(time_ms.saturating_add(KEY_RETENTION_MS)),
    };
    Ok(())
}

/// Copies the keys of a backup's catalogue into this catalogue. Existing keys take precedence.
pub(crate) fn restore(from: &rusqlite::Connection, to: &mut Database) -> rusqlite::Result<()> {
    to.keys_expire_at = None;
    let sql = "SELECT CAST(slot - ? AS INTEGER), key, request, time_ms, code, result, fingerprint FROM sqlite_d3b_requests ORDER BY slot";
    let mut select = from.prepare(sql)?;
    select.raw_bind_parameter(1, EARLIER_LOG)?;
    let sql = "/*d3b*/INSERT OR IGNORE INTO \
               sqlite_d3b_requests(slot, key, request, time_ms, code, result, fingerprint) VALUES(?, ?, ?, ?, ?, ?, ?)";
    copy_rows(select, &mut *to.own(sql)?)
}
