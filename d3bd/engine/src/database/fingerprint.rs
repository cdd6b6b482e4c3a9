//! Fingerprints: a hash chain over the effects of all operations on a database, which replicas compare to detect
//! divergence.
//!
//! SQLite's [preupdate hook](https://www.sqlite.org/c3ref/preupdate_blobwrite.html) reports every row that an operation
//! changes. Each fingerprint hashes the previous one, the operation's effects, its result code and, after a schema
//! change, the new schema. Replicas that have applied the same entries must have the same fingerprint.
//!
//! A table that is emptied or dropped as a whole contributes only the size of its rows.
//!
//! The effects of a rejected operation are excluded if they were rolled back. d3b's internal tables are excluded
//! because their contents are derived from the rest.

use std::borrow::Cow;
use std::cell::{Cell, RefCell, RefMut};
use std::collections::HashMap;
use std::ffi::{CStr, c_char, c_int, c_void};
use std::sync::Arc;

use d3b::{Slot, Value, mutant};
use d3b_sqlite::limits::{self, RowChange};
use d3b_sqlite::text;
use rusqlite::hooks::TransactionOperation;
use rusqlite::types::{Assign, FromSql, FromSqlError, FromSqlResult, ToSql, ValueRef};
use rusqlite::{Connection, ffi};
use xxhash_rust::xxh3::Xxh3;

use crate::database::changes::changed_rows::{Collector, Extent};

/// The fingerprint of a database after an entry: xxh3-128, displayed as 32 hexadecimal digits.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Hash, derive_more::Display)]
#[display("{:032x}", u128::from_be_bytes(*_0))]
pub struct Fingerprint(pub [u8; 16]);

impl ToSql for Fingerprint {
    fn to_sql(&self, target: Assign<'_>) -> rusqlite::Result<()> {
        ValueRef::Blob(&self.0).to_sql(target)
    }
}

impl FromSql for Fingerprint {
    fn column_result(value: ValueRef<'_>) -> FromSqlResult<Fingerprint> {
        value.as_blob()?.try_into().map(Fingerprint).map_err(|_| FromSqlError::InvalidType)
    }
}

/// The signature of a preupdate hook: context, connection, operation, database, table, rowid before and rowid after.
type Hook = unsafe extern "C" fn(
    *mut c_void,
    *mut ffi::sqlite3,
    c_int,
    *const c_char,
    *const c_char,
    ffi::sqlite3_int64,
    ffi::sqlite3_int64,
);

// Declared here because libsqlite3-sys exposes them only with a feature that needs libclang. Linking fails unless
// SQLite is built with SQLITE_ENABLE_PREUPDATE_HOOK.
unsafe extern "C" {
    fn sqlite3_preupdate_hook(db: *mut ffi::sqlite3, hook: Option<Hook>, context: *mut c_void) -> *mut c_void;
    fn sqlite3_preupdate_count(db: *mut ffi::sqlite3) -> c_int;
    fn sqlite3_preupdate_old(db: *mut ffi::sqlite3, column: c_int, value: *mut *mut ffi::sqlite3_value) -> c_int;
    fn sqlite3_preupdate_new(db: *mut ffi::sqlite3, column: c_int, value: *mut *mut ffi::sqlite3_value) -> c_int;
    safe fn d3b_interrupt_statement();
    // libsqlite3-sys omits the UTF-16 functions.
    fn sqlite3_value_text16(value: *mut ffi::sqlite3_value) -> *const [u8; 2];
    fn sqlite3_value_bytes16(value: *mut ffi::sqlite3_value) -> c_int;
}

/// The effects of the current operation, written by the hook.
#[derive(Default)]
struct Effects {
    /// Whether an operation is running.
    active: Cell<bool>,
    /// Number of changed rows.
    rows: Cell<u64>,
    /// The hash of the changed rows.
    hasher: RefCell<Xxh3>,
    /// Whether a row was given the maximum rowid.
    greatest_rowid: Cell<bool>,
    /// Whether a value could not be read.
    failed: Cell<bool>,
    /// The changed rows, if the change feed is enabled.
    changes: RefCell<Option<Collector>>,
    /// Tracks whether changed rows are adjacent; `None` if there is no write budget.
    neighbours: RefCell<Option<Neighbours>>,
    /// The client's open savepoints, each with the extent of `changes` at its start.
    savepoints: RefCell<Vec<(String, Extent)>>,
}

/// Rows whose rowids differ by at most this much are assumed to be in the same or the next page.
const NEIGHBOURS_MAX: u64 = 16;

/// The hook reads the table name several times for each row, and charges for that if it is longer than this.
const SHORT_NAME_BYTES: usize = 256;

/// Index count by table name. Tables without indexes are omitted.
pub(crate) type Indexes = Arc<HashMap<Vec<u8>, u64>>;

/// Estimates how many pages a changed row touches.
struct Neighbours {
    indexes: Indexes,
    /// The table and the rowid of the last changed row.
    last: (Vec<u8>, i64),
}

impl Neighbours {
    /// Whether a changed row may be in different pages than the previous one. For WITHOUT ROWID tables, SQLite always
    /// reports the same rowid.
    fn is_scattered(&mut self, table: &[u8], rowid: i64) -> bool {
        let (last_table, last_rowid) = &mut self.last;
        let is_adjacent = last_table == table && (1..=NEIGHBOURS_MAX).contains(&last_rowid.abs_diff(rowid));
        if last_table != table {
            last_table.clear();
            last_table.extend_from_slice(table);
        }
        *last_rowid = rowid;
        !is_adjacent
    }
}

/// Records the effects of the operations on one connection.
#[derive(derive_more::Debug)]
#[debug("Recorder {{ rows: {:?}, .. }}", effects.rows.get())]
pub struct Recorder {
    /// Boxed, because the hook has a pointer to it.
    effects: Box<Effects>,
}

impl Recorder {
    /// Installs the hook on a connection. The connection must run nothing after the recorder is dropped.
    #[must_use]
    pub fn attach(connection: &Connection) -> Recorder {
        let effects = Box::<Effects>::default();
        let context = std::ptr::from_ref::<Effects>(&effects).cast_mut().cast();
        // SAFETY: the context is boxed, and outlives every statement of the connection by the contract above.
        unsafe { sqlite3_preupdate_hook(connection.handle(), Some(preupdate), context) };
        Recorder { effects }
    }

    /// Starts an operation. With `keeps_changes`, the changed rows are also collected. With `indexes`, the number of
    /// touched pages is estimated.
    pub fn begin(&self, keeps_changes: bool, indexes: Option<Indexes>) {
        self.discard();
        self.effects.neighbours.replace(indexes.map(|indexes| Neighbours { indexes, last: (Vec::new(), 0) }));
        self.effects.active.set(true);
        self.effects.savepoints.borrow_mut().clear();
        self.effects.changes.replace(keeps_changes.then(Collector::default));
    }

    /// The rows that the operation has changed; `None` if they are not being collected.
    pub fn changes(&self) -> RefMut<'_, Option<Collector>> {
        self.effects.changes.borrow_mut()
    }

    /// Follows a savepoint statement that has succeeded.
    pub(crate) fn note_savepoint(&self, operation: TransactionOperation, name: &str) {
        let mut savepoints = self.effects.savepoints.borrow_mut();
        if operation == TransactionOperation::Begin {
            let extent = self.changes().as_ref().map(Collector::extent).unwrap_or_default();
            return savepoints.push((name.to_owned(), extent));
        }
        let Some(at) = savepoints.iter().rposition(|(known, ..)| known.eq_ignore_ascii_case(name)) else { return };
        if operation != TransactionOperation::Rollback {
            return savepoints.truncate(at);
        }
        savepoints.truncate(at + 1);
        let (_, extent) = savepoints[at];
        self.changes().iter_mut().for_each(|changes| changes.roll_back_to(extent));
    }

    /// The number of open savepoints that a client has set.
    pub(crate) fn savepoint_count(&self) -> usize {
        self.effects.savepoints.borrow().len()
    }

    /// Discards the effects of an operation that was rolled back.
    pub fn discard(&self) {
        self.effects.active.set(false);
        self.effects.greatest_rowid.set(false);
        self.effects.failed.set(false);
        self.effects.changes.replace(None);
        if self.effects.rows.replace(0) > 0 {
            self.effects.hasher.borrow_mut().reset();
        }
    }

    /// Clears the maximum-rowid flag after the statement that set it was rolled back individually.
    pub fn forget_greatest_rowid(&self) {
        self.effects.greatest_rowid.set(false);
    }

    /// Adds an effect that the hook does not report.
    pub fn record(&self, kind: &str, bytes: &[u8]) {
        self.effects.rows.set(self.effects.rows.get() + 1);
        let mut hasher = self.effects.hasher.borrow_mut();
        for part in [kind.as_bytes(), bytes] {
            hasher.update(&(part.len() as u64).to_le_bytes());
            hasher.update(part);
        }
    }

    /// Whether the operation gave a row the maximum rowid, after which SQLite chooses rowids at random.
    #[must_use]
    pub fn saw_greatest_rowid(&self) -> bool {
        self.effects.greatest_rowid.get() && !mutant!(MaxRowidAllowed)
    }

    /// Whether a value could not be read because memory ran out, which would make the fingerprint wrong.
    #[must_use]
    pub fn has_failed(&self) -> bool {
        self.effects.failed.get()
    }

    /// Ends an operation and returns the next fingerprint. `code` is the operation's result code, `change` describes
    /// any effects other than SQL row changes, and `schema` is the new schema if it may have changed.
    #[must_use]
    pub fn finish(
        &self,
        previous: Fingerprint,
        slot: Slot,
        code: &str,
        change: &str,
        schema: Option<&str>,
    ) -> Fingerprint {
        let mut chain = Xxh3::new();
        chain.update(&previous.0);
        chain.update(&slot.0.to_le_bytes());
        chain.update(&self.effects.rows.get().to_le_bytes());
        if self.effects.rows.get() > 0 {
            chain.update(&self.effects.hasher.borrow().digest128().to_le_bytes());
        }
        for text in [Some(code), Some(change), schema] {
            let length = text.map_or(u64::MAX, |text| text.len() as u64);
            chain.update(&length.to_le_bytes());
            chain.update(text.unwrap_or_default().as_bytes());
        }
        self.discard();
        Fingerprint(chain.digest128().to_le_bytes())
    }
}

unsafe extern "C" fn preupdate(
    context: *mut c_void,
    db: *mut ffi::sqlite3,
    operation: c_int,
    database: *const c_char,
    table: *const c_char,
    old_rowid: ffi::sqlite3_int64,
    new_rowid: ffi::sqlite3_int64,
) {
    // SAFETY: the context was registered by `attach`, and the names are valid C strings during the call.
    let (effects, database, table) =
        unsafe { (&*context.cast::<Effects>(), CStr::from_ptr(database), CStr::from_ptr(table)) };
    // Schema rows contain page numbers, so only the schema text is hashed.
    if !effects.active.get()
        || text::is_own_table(table.to_bytes())
        || [c"sqlite_master", c"sqlite_temp_master"].contains(&table)
    {
        return;
    }
    // An uploaded row may already have the maximum rowid.
    if new_rowid == i64::MAX && (operation == ffi::SQLITE_INSERT || old_rowid != new_rowid) {
        effects.greatest_rowid.set(true);
    }
    if table.count_bytes() > SHORT_NAME_BYTES {
        limits::spend(8 * table.count_bytes() as u64);
    }
    effects.rows.set(effects.rows.get() + 1);
    let mut hasher = effects.hasher.borrow_mut();
    hasher.update(&operation.to_le_bytes());
    hasher.update(table.to_bytes_with_nul());
    hasher.update(&old_rowid.to_le_bytes());
    hasher.update(&new_rowid.to_le_bytes());
    // SAFETY: these functions may be called within the hook, with columns below the count. Updates and deletions have
    // old values, updates and insertions have new ones.
    unsafe {
        let count = sqlite3_preupdate_count(db);
        hasher.update(&count.to_le_bytes());
        let rows = [(ffi::SQLITE_INSERT, sqlite3_preupdate_old as Get), (ffi::SQLITE_DELETE, sqlite3_preupdate_new)];
        let mut is_lossy = false;
        let [old, new] = rows.map(|(absent, get)| {
            let bytes =
                if operation == absent { Some(0) } else { hash_row(&mut hasher, db, count, get, &mut is_lossy) };
            bytes.unwrap_or_else(|| {
                effects.failed.set(true);
                0
            })
        });
        let rowid = if operation == ffi::SQLITE_INSERT { new_rowid } else { old_rowid };
        let mut neighbours = effects.neighbours.borrow_mut();
        let is_scattered = neighbours.as_mut().is_some_and(|it| it.is_scattered(table.to_bytes(), rowid));
        let indexes = neighbours.as_ref().and_then(|it| it.indexes.get(table.to_bytes())).copied().unwrap_or(0);
        if !limits::write(RowChange { old, new, indexes, is_scattered }) {
            d3b_interrupt_statement();
        }
        if let Some(changes) = effects.changes.borrow_mut().as_mut().filter(|_| database != c"temp") {
            let copy =
                || rows.map(|(absent, get)| (operation != absent).then(|| values(db, count, get, &mut is_lossy)));
            let value_count = count as usize * if operation == ffi::SQLITE_UPDATE { 2 } else { 1 };
            let table = table.to_string_lossy();
            changes.add(&table, [old_rowid, new_rowid], value_count, (old + new) as usize, copy);
            // Different keys may have become equal, and a filter may give another result for the copy.
            if is_lossy {
                changes.invalidate(&table);
            }
        }
    }
}

/// Reads one old or new column value.
type Get = unsafe extern "C" fn(*mut ffi::sqlite3, c_int, *mut *mut ffi::sqlite3_value) -> c_int;

/// Hashes the old or new version of a row. Returns the total size of its values, or `None` if memory ran out.
/// Sets `is_lossy` if it converts invalid UTF-16.
///
/// # Safety
///
/// Must be called from the hook, for an operation that has the values which `get` reads.
unsafe fn hash_row(
    hasher: &mut Xxh3,
    db: *mut ffi::sqlite3,
    count: c_int,
    get: Get,
    is_lossy: &mut bool,
) -> Option<u64> {
    let mut bytes = 0;
    for column in 0..count {
        let mut value = std::ptr::null_mut();
        // SAFETY: guaranteed by the caller. A value is valid until the hook returns.
        unsafe {
            match get(db, column, &mut value) {
                ffi::SQLITE_OK if !value.is_null() => bytes += hash_value(hasher, read_value(value, is_lossy)?),
                ffi::SQLITE_OK | ffi::SQLITE_NOMEM => return None,
                // SQLite stores no value for a virtual column (SQLITE_RANGE). Any other code is the same on every
                // replica, or a read error that fails the entry.
                code => hasher.update(&[u8::MAX, code.to_le_bytes()[0]]),
            }
        }
    }
    Some(bytes)
}

/// Copies the old or new version of a row. [`hash_row`] has already read it, so this cannot run out of memory.
/// Sets `is_lossy` if invalid UTF-8 was replaced.
///
/// # Safety
///
/// Must be called from the hook, for an operation that has the values which `get` reads.
unsafe fn values(db: *mut ffi::sqlite3, count: c_int, get: Get, is_lossy: &mut bool) -> Vec<Value> {
    let value = |column| {
        let mut value = std::ptr::null_mut();
        // SAFETY: guaranteed by the caller. A value is valid until the hook returns.
        unsafe {
            if get(db, column, &mut value) != ffi::SQLITE_OK || value.is_null() {
                return Value::Null;
            }
            match ffi::sqlite3_value_type(value) {
                ffi::SQLITE_INTEGER => Value::Integer(ffi::sqlite3_value_int64(value)),
                ffi::SQLITE_FLOAT => Value::Real(ffi::sqlite3_value_double(value)),
                ffi::SQLITE_TEXT => {
                    let text = String::from_utf8_lossy(bytes(ffi::sqlite3_value_text(value), value));
                    *is_lossy |= matches!(text, Cow::Owned(_));
                    Value::Text(text.into_owned())
                }
                ffi::SQLITE_BLOB => Value::Blob(bytes(ffi::sqlite3_value_blob(value).cast(), value).to_vec()),
                _ => Value::Null,
            }
        }
    };
    (0..count).map(value).collect()
}

/// Returns `None` if memory ran out. Sets `is_lossy` if it converts invalid UTF-16.
///
/// # Safety
///
/// The value must be valid and protected, and outlive the result.
#[inline]
unsafe fn read_value<'v>(value: *mut ffi::sqlite3_value, is_lossy: &mut bool) -> Option<ValueRef<'v>> {
    // SAFETY: guaranteed by the caller. Text and blob pointers are fetched before their lengths, as SQLite requires.
    unsafe {
        match ffi::sqlite3_value_type(value) {
            ffi::SQLITE_INTEGER => Some(ValueRef::Integer(ffi::sqlite3_value_int64(value))),
            ffi::SQLITE_FLOAT => Some(ValueRef::Real(ffi::sqlite3_value_double(value))),
            ffi::SQLITE_TEXT => {
                *is_lossy |= ffi::sqlite3_value_encoding(value) != ffi::SQLITE_UTF8 && has_lone_surrogate(value)?;
                // A text pointer is null only if the conversion ran out of memory.
                let start = ffi::sqlite3_value_text(value);
                (!start.is_null()).then(|| ValueRef::Text(bytes(start, value)))
            }
            ffi::SQLITE_BLOB => Some(ValueRef::Blob(bytes(ffi::sqlite3_value_blob(value).cast(), value))),
            _ => Some(ValueRef::Null),
        }
    }
}

/// Hashes a value with SQLite's code for its type, and returns its size in bytes.
#[inline]
fn hash_value(hasher: &mut Xxh3, value: ValueRef<'_>) -> u64 {
    let mut hash = |kind: c_int, parts: &[&[u8]]| {
        hasher.update(&[kind as u8]);
        parts.iter().for_each(|part| hasher.update(part));
    };
    let size = match value {
        ValueRef::Text(bytes) | ValueRef::Blob(bytes) => bytes.len() as u64,
        ValueRef::Null | ValueRef::Integer(_) | ValueRef::Real(_) => 8,
    };
    match value {
        ValueRef::Null => hash(ffi::SQLITE_NULL, &[]),
        ValueRef::Integer(integer) => hash(ffi::SQLITE_INTEGER, &[&integer.to_le_bytes()]),
        ValueRef::Real(real) => hash(ffi::SQLITE_FLOAT, &[&real.to_le_bytes()]),
        ValueRef::Text(text) => hash(ffi::SQLITE_TEXT, &[&size.to_le_bytes(), text]),
        ValueRef::Blob(blob) => hash(ffi::SQLITE_BLOB, &[&size.to_le_bytes(), blob]),
    }
    size
}

/// SQLite converts a lone surrogate and the next code unit to an unrelated character. Returns `None` if memory ran out.
///
/// # Safety
///
/// The value must be valid and protected UTF-16 text.
unsafe fn has_lone_surrogate(value: *mut ffi::sqlite3_value) -> Option<bool> {
    // SAFETY: guaranteed by the caller. The length is the one that SQLite returns for `start`.
    let units = unsafe {
        let start = sqlite3_value_text16(value);
        if start.is_null() {
            return None;
        }
        std::slice::from_raw_parts(start, usize::try_from(sqlite3_value_bytes16(value)).unwrap_or(0) / 2)
    };
    Some(char::decode_utf16(units.iter().copied().map(u16::from_ne_bytes)).any(|char| char.is_err()))
}

/// # Safety
///
/// `start` must point to the value's text or blob, and the value must outlive the result.
unsafe fn bytes<'v>(start: *const u8, value: *mut ffi::sqlite3_value) -> &'v [u8] {
    // SAFETY: guaranteed by the caller.
    let length = usize::try_from(unsafe { ffi::sqlite3_value_bytes(value) }).unwrap_or(0);
    // An empty blob has a null pointer.
    if start.is_null() || length == 0 {
        return &[];
    }
    // SAFETY: the length is the one that SQLite returned for `start`.
    unsafe { std::slice::from_raw_parts(start, length) }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The fingerprint of `sql` on a database that was created by `schema`.
    fn fingerprint(schema: &str, sql: &str) -> Fingerprint {
        let connection = Connection::open_in_memory().unwrap();
        let recorder = Recorder::attach(&connection);
        connection.execute_batch(schema).unwrap();
        recorder.begin(false, None);
        connection.execute_batch(sql).unwrap();
        assert!(!recorder.has_failed());
        recorder.finish(Fingerprint::default(), Slot(1), "ok", "", None)
    }

    const SCHEMA: &str = "CREATE TABLE t(id INTEGER PRIMARY KEY, x); INSERT INTO t VALUES(1, 'a'), (2, 'b');";

    #[track_caller]
    fn check_differ(schema: &str, texts: &[&str]) {
        let mut seen = Vec::new();
        for text in texts {
            let found = fingerprint(schema, text);
            assert_eq!(found, fingerprint(schema, text), "{text}");
            assert!(!seen.contains(&found), "{text}");
            seen.push(found);
        }
    }

    #[test]
    fn every_effect_changes_the_fingerprint() {
        check_differ(
            SCHEMA,
            &[
                "",
                "INSERT INTO t VALUES(3, 'a')",
                "INSERT INTO t VALUES(3, x'61')",
                "INSERT INTO t VALUES(3, 1)",
                "INSERT INTO t VALUES(3, 1.0)",
                "INSERT INTO t VALUES(3, NULL)",
                "INSERT INTO t VALUES(4, 'a')",
                "UPDATE t SET x = 'c' WHERE id = 1",
                "UPDATE t SET id = 7 WHERE id = 1",
                "DELETE FROM t WHERE id = 1",
                "DELETE FROM t WHERE id = 2",
                "DELETE FROM t WHERE true",
                "REPLACE INTO t VALUES(1, 'c')",
                "INSERT INTO t VALUES(3, ''), (4, 'a')",
                "INSERT INTO t VALUES(3, 'a'), (4, '')",
            ],
        );
    }

    #[test]
    fn covers_without_rowid_tables() {
        check_differ(
            "CREATE TABLE w(a, b, c, PRIMARY KEY(b, a)) WITHOUT ROWID; INSERT INTO w VALUES(1, 2, 3), (4, 5, 6);",
            &[
                "",
                "INSERT INTO w VALUES(7, 8, 9)",
                "UPDATE w SET c = 4 WHERE a = 1",
                "UPDATE w SET c = 4 WHERE a = 4",
                "DELETE FROM w WHERE a = 1",
                "DELETE FROM w WHERE true",
            ],
        );
    }

    #[test]
    fn covers_generated_columns() {
        check_differ(
            "CREATE TABLE g(a INTEGER PRIMARY KEY, v AS (a + 1), b, s AS (b || a) STORED); INSERT INTO g(b) VALUES(1), (2);
             ALTER TABLE g ADD COLUMN late DEFAULT 5;",
            &["", "INSERT INTO g(b) VALUES(3)", "UPDATE g SET b = 9 WHERE a = 1", "UPDATE g SET late = 6", "DELETE FROM g WHERE true"],
        );
    }

    #[test]
    fn covers_virtual_tables_through_shadow_tables() {
        check_differ(
            "CREATE VIRTUAL TABLE f USING fts5(x); INSERT INTO f VALUES('one');",
            &["", "INSERT INTO f VALUES('two')", "INSERT INTO f VALUES('three')", "DELETE FROM f"],
        );
    }

    #[test]
    fn discarded_effects_leave_no_trace() {
        let connection = Connection::open_in_memory().unwrap();
        let recorder = Recorder::attach(&connection);
        connection.execute_batch(SCHEMA).unwrap();
        recorder.begin(false, None);
        connection.execute_batch("INSERT INTO t VALUES(9223372036854775807, 'x')").unwrap();
        assert!(recorder.saw_greatest_rowid());
        recorder.discard();
        assert!(!recorder.saw_greatest_rowid());
        let empty = Recorder::attach(&Connection::open_in_memory().unwrap());
        let finish = |recorder: &Recorder, code| recorder.finish(Fingerprint::default(), Slot(1), code, "", None);
        assert_eq!(finish(&recorder, "constraint"), finish(&empty, "constraint"));
        assert_ne!(finish(&recorder, "constraint"), finish(&empty, "sql-error"));
    }

    #[test]
    fn the_fingerprint_depends_on_every_input() {
        let recorder = Recorder::attach(&Connection::open_in_memory().unwrap());
        let start = Fingerprint::default();
        let fingerprints = [
            recorder.finish(start, Slot(1), "ok", "", None),
            recorder.finish(start, Slot(2), "ok", "", None),
            recorder.finish(Fingerprint([1; 16]), Slot(1), "ok", "", None),
            recorder.finish(start, Slot(1), "ok", "upload", None),
            recorder.finish(start, Slot(1), "ok", "", Some("")),
            recorder.finish(start, Slot(1), "ok", "", Some("CREATE TABLE t(x)")),
            recorder.finish(start, Slot(1), "o", "k", None),
        ];
        for (index, fingerprint) in fingerprints.iter().enumerate() {
            assert!(!fingerprints[..index].contains(fingerprint), "{index}");
        }
        assert_eq!(Fingerprint([0xab; 16]).to_string(), "ab".repeat(16));
    }
}
