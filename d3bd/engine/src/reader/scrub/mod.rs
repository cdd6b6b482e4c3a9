//! Scrubbing: reads a whole database to verify that the disk still returns what was written.
//!
//! SQLite detects structural corruption, but not a changed value in a row. Scrubbing therefore also computes a digest
//! of all rows, which must match on every replica at the same slot.
//!
//! SQLite also reports inconsistencies that users can cause, such as a full-text index that is out of sync with its
//! table. Those are only warnings: the digest determines whether the disk is at fault.

pub(crate) mod compare;
pub mod release;

use std::cell::Cell;
use std::sync::Arc;

use d3b::sql::quoted_name;
use d3b::{DatabaseId, Slot};
use d3b_sqlite::error::{describe, has_code, is_corruption};
use d3b_sqlite::{checksum, missing};
use rusqlite::types::ValueRef;
use rusqlite::{Connection, ErrorCode};
use xxhash_rust::xxh3::Xxh3;

use crate::database;
use crate::database::fingerprint::{Fingerprint, hash_bytes};
use crate::database::storage::integrity::{self, Cause};
use crate::database::storage::watermarks::is_regression;
use crate::error::DatabaseError;
use crate::image::check::rowid_name;
use crate::reader::{PinnedSnapshot, Readers};

/// Number of VDBE steps between calls to the [`ScrubPace`].
const STEPS_PER_CALL: i32 = 4_000;

/// Error limit for `PRAGMA quick_check`.
const FINDINGS_MAX: usize = 100;

/// Minimum number of bytes charged per row.
const ROW_BYTES_MIN: u64 = 16;

/// Rate limiter for scrubbing.
pub trait ScrubPace: Send + Sync {
    /// Called after another `bytes` have been read. May block; returning `false` cancels the scrub.
    fn read(&self, bytes: u64) -> bool;
}

/// The result of scrubbing a database.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Scrubbed {
    /// All rows are readable.
    Intact {
        /// The database's last applied slot.
        slot: Slot,
        /// The database's fingerprint after that slot.
        chain: Fingerprint,
        /// A digest of the schema and all rows. Of d3b's internal tables, only the media table is included.
        digest: [u8; 16],
    },
    /// The file structure is corrupt or a row is unreadable. SQL cannot cause that, so another replica may have an
    /// intact copy.
    Corrupt {
        /// The database's last applied slot, if readable.
        slot: Slot,
        reason: String,
    },
    /// The database was dropped or is temporarily unreadable, or the scrub was cancelled.
    Skipped(String),
}

impl Readers {
    /// Scrubs a consistent snapshot of a database. Uses a new connection, because cached pages would hide the state of
    /// the disk. SQLite cannot restart the database's WAL during the scrub.
    #[must_use]
    pub fn scrub(&self, id: DatabaseId, pace: &Arc<dyn ScrubPace>) -> Scrubbed {
        let path = database::path(self.directory(), id);
        if !path.exists() {
            return Scrubbed::Skipped("it was dropped".to_owned());
        }
        if self.fenced(id).is_some() {
            return Scrubbed::Skipped("it is out of service".to_owned());
        }
        // Replicas can only compare digests at the same slot. If the database is busy, its older state is still
        // checked.
        self.wait_committed(id, self.progress().reported());
        match PinnedSnapshot::open(&self.watermarks, id) {
            Ok(snapshot) => snapshot.scrub(self, pace),
            // The engine fences it without waiting for the driver's verdict.
            Err(DatabaseError::Corrupt(reason)) if is_regression(&reason) => Scrubbed::Skipped(reason),
            Err(DatabaseError::Corrupt(reason)) => {
                let reason = integrity::shorten(&reason);
                set_warning(self, id, Some((Cause::Structure, reason.clone())));
                Scrubbed::Corrupt { slot: Slot::ZERO, reason }
            }
            Err(DatabaseError::Failed(error)) => Scrubbed::Skipped(error.to_string()),
        }
    }
}

fn set_warning(readers: &Readers, id: DatabaseId, found: Option<(Cause, String)>) {
    // The name comes from the catalogue. If that is unreadable, the next round retries.
    let name = found.as_ref().and_then(|_| readers.name_of(id).ok().flatten());
    let warning = found.map(|(cause, reason)| integrity::describe(cause, &reason));
    readers.warnings().set(id, name.zip(warning));
}

impl PinnedSnapshot {
    /// Scrubs the pinned state.
    #[must_use]
    pub fn scrub(mut self, readers: &Readers, pace: &Arc<dyn ScrubPace>) -> Scrubbed {
        let id = self.database;
        let slot = self.slot;
        let finding = Cell::new(None);
        let mut read = || -> rusqlite::Result<Scrubbed> {
            let connection = &mut self.connection;
            let handler_pace = Arc::clone(pace);
            connection.progress_handler(STEPS_PER_CALL, Some(move || !handler_pace.read(0)))?;
            let chain = connection.query_row("SELECT fingerprint FROM sqlite_d3b_state", [], |row| row.get(0))?;
            match integrity::find(connection, &format!("PRAGMA quick_check({FINDINGS_MAX})"), &[])? {
                Some((cause @ (Cause::Index | Cause::Structure), reason)) => {
                    finding.set(Some((cause, reason.clone())));
                    return Ok(Scrubbed::Corrupt { slot, reason });
                }
                found => finding.set(found),
            }
            // `quick_check` does not read free pages, but a backup does.
            if connection.query_row("PRAGMA freelist_count", [], |row| row.get::<_, u32>(0))? > 0 {
                checksum::read_all_pages(connection)?;
            }
            Ok(match digest(connection, &mut |bytes| pace.read(bytes))? {
                Some(digest) => Scrubbed::Intact { slot, chain, digest },
                None => Scrubbed::Skipped("the scrub was cancelled".to_owned()),
            })
        };
        let scrubbed = read().unwrap_or_else(|error| {
            let interrupted = has_code(&error, ErrorCode::OperationInterrupted);
            if is_corruption(&error) && !interrupted {
                Scrubbed::Corrupt { slot, reason: describe(&error) }
            } else {
                Scrubbed::Skipped(error.to_string())
            }
        });
        let scrubbed = match scrubbed {
            Scrubbed::Corrupt { slot, reason } => Scrubbed::Corrupt { slot, reason: integrity::shorten(&reason) },
            other => other,
        };
        if readers.corrupt_at().is_some_and(|fenced| fenced >= self.pinned_at) {
            // The result may describe a file that a repair has replaced since.
            return Scrubbed::Skipped("a database was fenced during the scrub".to_owned());
        }
        match &scrubbed {
            Scrubbed::Intact { .. } => set_warning(readers, id, finding.take()),
            Scrubbed::Corrupt { reason, .. } => {
                let known = finding.take().filter(|(cause, _)| *cause >= Cause::Index);
                let found = known.unwrap_or_else(|| (Cause::Structure, reason.clone()));
                set_warning(readers, id, Some(found));
            }
            Scrubbed::Skipped(_) => {}
        }
        scrubbed
    }
}

/// Hashes the schema and all rows, table by table in key order. Returns `None` if `pace` cancels it. Excludes the
/// idempotency keys and the catalogue's replica-local tables.
pub(crate) fn digest(connection: &Connection, pace: &mut dyn FnMut(u64) -> bool) -> rusqlite::Result<Option<[u8; 16]>> {
    let mut hasher = Xxh3::new();
    // A virtual table's rows are covered through its shadow tables.
    let sql = "SELECT s.name, coalesce(s.sql, ''), t.wr FROM sqlite_schema AS s \
               JOIN temp.pragma_table_list AS t ON t.schema = 'main' AND t.name = s.name \
               WHERE s.type = 'table' AND s.rootpage > 0 \
                   AND (substr(s.name, 1, 11) <> 'sqlite_d3b_' OR s.name = 'sqlite_d3b_media') ORDER BY s.name";
    let table = |row: &rusqlite::Row<'_>| Ok((row.get(0)?, row.get(1)?, row.get(2)?));
    let tables: Vec<(String, String, bool)> =
        connection.prepare(sql)?.query_map([], table)?.collect::<rusqlite::Result<_>>()?;
    for (name, definition, without_rowid) in tables {
        hash_typed(&mut hasher, b't', name.as_bytes());
        hash_typed(&mut hasher, b'd', definition.as_bytes());
        let rowid = if without_rowid { None } else { rowid_name(connection, &name)? };
        let rowid = rowid.map_or_else(String::new, |rowid| format!("{rowid}, "));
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

/// Hashes a value with its type, and returns its size in bytes.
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
    hash_bytes(hasher, bytes)
}
