//! Scrubbing: reads a database from end to end, to find out whether the disk still returns what was written.
//!
//! SQLite detects a broken structure of the file, but not a changed value in a row. So scrubbing also computes a digest
//! of all rows. After the same slot it is the same on every replica.
//!
//! SQLite also complains about contents that users have caused, such as a full-text index that lags behind its table. Such
//! a complaint is only reported: the digest tells whether the disk is to blame.

use std::cell::Cell;
use std::sync::Arc;

use d3b::{DatabaseId, Slot};
use d3b_sqlite::error::{describe, is_corruption, sqlite_error};
use d3b_sqlite::text::quoted_name;
use d3b_sqlite::{checksum, missing};
use rusqlite::types::ValueRef;
use rusqlite::{Connection, ErrorCode};
use xxhash_rust::xxh3::Xxh3;

use crate::catalogue::check::rowid_name;
use crate::database;
use crate::database::complaint::{self, Cause};
use crate::database::fingerprint::{Fingerprint, fold_bytes};
use crate::database::watermarks::is_regression;
use crate::error::DatabaseError;
use crate::reader::{PinnedSnapshot, Readers};

/// After how many steps of SQLite's virtual machine the scrubber asks its [`ScrubPace`] whether to go on.
const STEPS_PER_CALL: i32 = 4_000;

/// How many problems SQLite may report.
const PROBLEMS_MAX: usize = 100;

/// How many bytes a row counts at least.
const ROW_BYTES_MIN: u64 = 16;

/// Controls how fast a database is read.
pub trait ScrubPace: Send + Sync {
    /// Called after `bytes` more were read. May block; `false` ends the scrubbing.
    fn read(&self, bytes: u64) -> bool;
}

/// The result of scrubbing a database.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Scrubbed {
    /// All rows can be read.
    Sound {
        /// The last slot that the database has applied.
        slot: Slot,
        /// The database's fingerprint after that slot.
        chain: Fingerprint,
        /// A digest of the schema and all rows, without d3b's own tables except for the media.
        digest: [u8; 16],
    },
    /// The structure of the file is broken, or a row cannot be read. SQL cannot do that, so another replica may have the
    /// database whole.
    Broken {
        /// The last slot that the database has applied, if that can be read.
        slot: Slot,
        problem: String,
    },
    /// The database was dropped or cannot be read now, or the pace has ended the scrubbing.
    Unread(String),
}

impl Readers {
    /// Scrubs a database, as of one moment. Uses a new connection, because the caches of others say nothing about the
    /// disk. SQLite cannot restart the database's write-ahead log meanwhile.
    #[must_use]
    pub fn scrub(&self, id: DatabaseId, pace: &Arc<dyn ScrubPace>) -> Scrubbed {
        let path = database::path(self.directory(), id);
        if !path.exists() {
            return Scrubbed::Unread("it was dropped".to_owned());
        }
        if self.fenced(id).is_some() {
            return Scrubbed::Unread("it is not served".to_owned());
        }
        // Replicas can only compare the same slot. If the database is busy, its older state is still checked.
        self.wait_committed(id, self.progress().reported());
        match PinnedSnapshot::open(&self.watermarks, id) {
            Ok(snapshot) => snapshot.scrub(self, pace),
            // The engine fences it without a verdict of the driver.
            Err(DatabaseError::Corrupt(problem)) if is_regression(&problem) => Scrubbed::Unread(problem),
            Err(DatabaseError::Corrupt(problem)) => {
                let problem = complaint::shorten(&problem);
                set_complaint(self, id, Some((Cause::Structure, problem.clone())));
                Scrubbed::Broken { slot: Slot::ZERO, problem }
            }
            Err(DatabaseError::Failed(error)) => Scrubbed::Unread(error.to_string()),
        }
    }
}

fn set_complaint(readers: &Readers, id: DatabaseId, found: Option<(Cause, String)>) {
    // The catalogue names the database. If it cannot be read, the next round tries again.
    let name = found.as_ref().and_then(|_| readers.name_of(id).ok().flatten());
    let complaint = found.map(|(cause, problem)| complaint::describe((cause, &problem)));
    readers.complaints().set(id, name.zip(complaint));
}

impl PinnedSnapshot {
    /// Scrubs the pinned state.
    #[must_use]
    pub fn scrub(mut self, readers: &Readers, pace: &Arc<dyn ScrubPace>) -> Scrubbed {
        let id = self.database;
        let slot = self.slot;
        let complained = Cell::new(None);
        let mut read = || -> rusqlite::Result<Scrubbed> {
            let connection = &mut self.connection;
            let goes_on = Arc::clone(pace);
            connection.progress_handler(STEPS_PER_CALL, Some(move || !goes_on.read(0)))?;
            let chain = connection.query_row("SELECT fingerprint FROM sqlite_d3b_state", [], |row| row.get(0))?;
            match complaint::find(connection, &format!("PRAGMA quick_check({PROBLEMS_MAX})"), &[])? {
                Some((cause @ (Cause::Index | Cause::Structure), problem)) => {
                    complained.set(Some((cause, problem.clone())));
                    return Ok(Scrubbed::Broken { slot, problem });
                }
                found => complained.set(found),
            }
            // The check does not read free pages, but a backup does.
            if connection.query_row("PRAGMA freelist_count", [], |row| row.get::<_, u32>(0))? > 0 {
                checksum::read_all_pages(connection)?;
            }
            Ok(match digest(connection, &mut |bytes| pace.read(bytes))? {
                Some(digest) => Scrubbed::Sound { slot, chain, digest },
                None => Scrubbed::Unread("reading was ended".to_owned()),
            })
        };
        let scrubbed = read().unwrap_or_else(|error| {
            let interrupted = sqlite_error(&error).is_some_and(|error| error.code == ErrorCode::OperationInterrupted);
            if is_corruption(&error) && !interrupted {
                Scrubbed::Broken { slot, problem: describe(&error) }
            } else {
                Scrubbed::Unread(error.to_string())
            }
        });
        let scrubbed = match scrubbed {
            Scrubbed::Broken { slot, problem } => Scrubbed::Broken { slot, problem: complaint::shorten(&problem) },
            other => other,
        };
        if readers.corrupt_at().is_some_and(|fenced| fenced >= self.pinned_at) {
            // The result may describe a file that a repair has replaced since.
            return Scrubbed::Unread("a database was fenced meanwhile".to_owned());
        }
        match &scrubbed {
            Scrubbed::Sound { .. } => set_complaint(readers, id, complained.take()),
            Scrubbed::Broken { problem, .. } => {
                let known = complained.take().filter(|(cause, _)| *cause >= Cause::Index);
                let found = known.unwrap_or_else(|| (Cause::Structure, problem.clone()));
                set_complaint(readers, id, Some(found));
            }
            Scrubbed::Unread(_) => {}
        }
        scrubbed
    }
}

/// The digest of the schema and all rows, table by table, each in the order of its keys; `None` if the pace has ended
/// it. Leaves out the idempotency keys, and the tables of the catalogue that describe this replica alone.
pub(super) fn digest(connection: &Connection, pace: &mut dyn FnMut(u64) -> bool) -> rusqlite::Result<Option<[u8; 16]>> {
    let mut hasher = Xxh3::new();
    // The rows of a virtual table are in ordinary tables beside it.
    let sql = "SELECT s.name, coalesce(s.sql, ''), t.wr FROM sqlite_schema AS s \
               JOIN temp.pragma_table_list AS t ON t.schema = 'main' AND t.name = s.name \
               WHERE s.type = 'table' AND s.rootpage > 0 \
                   AND (substr(s.name, 1, 11) <> 'sqlite_d3b_' OR s.name = 'sqlite_d3b_media') ORDER BY s.name";
    let table = |row: &rusqlite::Row<'_>| Ok((row.get(0)?, row.get(1)?, row.get(2)?));
    let tables: Vec<(String, String, bool)> =
        connection.prepare(sql)?.query_map([], table)?.collect::<rusqlite::Result<_>>()?;
    for (name, definition, without_rowid) in tables {
        fold_typed(&mut hasher, b't', name.as_bytes());
        fold_typed(&mut hasher, b'd', definition.as_bytes());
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
                bytes += fold(&mut hasher, row.get_ref(column)?);
            }
            if !pace(bytes) {
                return Ok(None);
            }
        }
    }
    Ok(Some(hasher.digest128().to_be_bytes()))
}

/// Adds a value to the digest, with its type. Returns its length in bytes.
fn fold(hasher: &mut Xxh3, value: ValueRef<'_>) -> u64 {
    match value {
        ValueRef::Null => fold_typed(hasher, b'n', &[]),
        ValueRef::Integer(integer) => fold_typed(hasher, b'i', &integer.to_le_bytes()),
        ValueRef::Real(real) => fold_typed(hasher, b'r', &real.to_bits().to_le_bytes()),
        ValueRef::Text(text) => fold_typed(hasher, b's', text),
        ValueRef::Blob(blob) => fold_typed(hasher, b'b', blob),
    }
}

fn fold_typed(hasher: &mut Xxh3, kind: u8, bytes: &[u8]) -> u64 {
    hasher.update(&[kind]);
    fold_bytes(hasher, bytes)
}
