//! Snapshots: page-level copies of all databases, for lagging replicas and for backups.
//!
//! A snapshot is fuzzy, like the files after a crash. Its slot is the durable mark at its start. Writes continue while
//! it is taken, so each database is copied at its own slot, at or above the snapshot's. A replica that installs the
//! snapshot applies the log from the next slot, and each database skips the entries it already has.
//!
//! Two things make this correct. The catalogue is copied first, and databases that are created later or have no file
//! yet are rebuilt from the log. And while a [`SnapshotSource`] exists, the engine does not delete the files of dropped
//! databases, which the copied catalogue may still list.
//!
//! A replica with a single corrupt database receives a copy of just that database.

use std::collections::BTreeSet;
use std::fs::File;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use d3b::{DatabaseId, DatabaseName, Slot, mutant};
use d3b_sqlite::error::is_corruption;
use d3b_sqlite::guard::Mode;
use d3b_sqlite::wal::log_path;
use d3b_sqlite::{checksum, connection, vfs};
use rusqlite::backup::{Backup, StepResult};
use rusqlite::{Connection, OpenFlags};

use crate::catalogue;
use crate::database::fingerprint::Fingerprint;
use crate::database::storage::integrity::{self, Cause};
use crate::database::{self, State};
use crate::error::DatabaseError;
use crate::reader::{Readers, scrub};

/// Bytes copied between calls to the [`Pace`] callback. Smaller in tests, whose databases are small.
const STEP_BYTES: u64 = if cfg!(test) { 8 << 10 } else { 1 << 20 };

/// Copies are synced every this many bytes. One large sync at the end would delay log syncs.
const SYNC_BYTES: u64 = 8 * STEP_BYTES;

const DISPUTED: &str = "this copy does not match a majority of replicas";

/// Rate limiter, called between steps with the number of bytes copied since the last call. It may block, to keep the
/// copy from saturating the disk. Returning an error abandons the copy.
pub type Pace<'a> = &'a mut dyn FnMut(u64) -> io::Result<()>;

/// Why a database could not be copied.
#[derive(Debug, thiserror::Error)]
pub enum SnapshotError {
    /// The database file is corrupt on this replica. The snapshot must come from another replica.
    #[error("database {name} is corrupt on this replica: {reason}")]
    Corrupt { database: DatabaseId, name: DatabaseName, reason: String },
    /// A local SQLite failure.
    #[error("SQLite failed while copying database {database}")]
    Sqlite { database: DatabaseId, source: rusqlite::Error },
    #[error("cannot write the copy {}", path.display())]
    Io { path: PathBuf, source: io::Error },
    /// The database does not exist, or this replica has not applied enough entries to it yet.
    #[error("database {0} is not available for copying")]
    NotReady(DatabaseId),
    /// The [`Pace`] callback returned an error.
    #[error("the copy was abandoned")]
    Abandoned(#[source] io::Error),
}

/// Copies the databases of one snapshot, on any thread, concurrently with the engine. The engine deletes no database
/// files while it exists.
#[derive(Debug)]
pub struct SnapshotSource {
    directory: PathBuf,
    slot: Slot,
    /// The encoded serials, which identify all duplicates after the slot.
    serials: Vec<u8>,
    readers: Readers,
    accepts_corrupt: bool,
    disputed: BTreeSet<DatabaseId>,
    computes_digests: bool,
    /// The engine checks this value's reference count.
    _pin: Arc<()>,
}

/// A database that the snapshot's catalogue lists.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Listed {
    id: DatabaseId,
    name: DatabaseName,
}

impl Listed {
    fn corrupt(&self, reason: String) -> SnapshotError {
        SnapshotError::Corrupt { database: self.id, name: self.name.clone(), reason }
    }

    fn failed(&self, error: DatabaseError) -> SnapshotError {
        match error {
            DatabaseError::Corrupt(reason) => self.corrupt(reason),
            DatabaseError::Failed(source) => SnapshotError::Sqlite { database: self.id, source },
        }
    }

    fn not_copied(&self, error: CopyError, to: &Path) -> SnapshotError {
        match error {
            CopyError::Database(error) => self.failed(error),
            CopyError::Io(source) => SnapshotError::Io { path: to.to_owned(), source },
            CopyError::Abandoned(cause) => SnapshotError::Abandoned(cause),
        }
    }

    #[must_use]
    pub fn id(&self) -> DatabaseId {
        self.id
    }

    #[must_use]
    pub fn name(&self) -> &DatabaseName {
        &self.name
    }
}

/// A copied database.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Copied {
    pub id: DatabaseId,
    pub name: DatabaseName,
    /// The copy's last applied slot.
    pub slot: Slot,
    /// The fingerprint after that slot.
    pub fingerprint: Fingerprint,
    /// Whether a copy was written; `false` if the caller already has one at this slot.
    pub written: bool,
    /// Why the copy cannot be trusted: its structure is corrupt, or other replicas dispute its contents.
    pub corruption: Option<String>,
    /// The digest of its rows, see [`SnapshotSource::compute_digests`]; `None` if some are unreadable.
    pub digest: Option<[u8; 16]>,
}

impl SnapshotSource {
    pub(crate) fn new(
        directory: &Path,
        slot: Slot,
        serials: Vec<u8>,
        readers: Readers,
        pin: Arc<()>,
    ) -> SnapshotSource {
        SnapshotSource {
            directory: directory.to_owned(),
            slot,
            serials,
            readers,
            accepts_corrupt: false,
            disputed: BTreeSet::new(),
            computes_digests: false,
            _pin: pin,
        }
    }

    /// Copies structurally corrupt databases as they are. By default [`SnapshotSource::copy`] fails for them, so that
    /// the caller can try a replica with an intact copy. It still fails if a database cannot be copied at all.
    pub fn accept_corrupt(&mut self) {
        self.accepts_corrupt = true;
    }

    /// Treats these databases as corrupt: they differ from a peer's, and no majority confirms this replica's version.
    pub fn set_disputed(&mut self, databases: BTreeSet<DatabaseId>) {
        self.disputed = databases;
    }

    /// Also computes [`Copied::digest`], even if no copy is written. Slot and fingerprint only identify a database's
    /// history, so they cannot distinguish copies from before and after a repair.
    pub fn compute_digests(&mut self) {
        self.computes_digests = true;
    }

    /// Lowers the durable mark in the copy of the catalogue, so that an engine that opens it applies the log after `slot`.
    pub(crate) fn rewind(&mut self, slot: Slot) {
        self.slot = self.slot.min(slot);
    }

    #[must_use]
    pub fn accepts_corrupt(&self) -> bool {
        self.accepts_corrupt
    }

    /// The snapshot's slot. Every copy contains everything up to it.
    #[must_use]
    pub fn slot(&self) -> Slot {
        self.slot
    }

    /// Copies the catalogue to a new file and returns the databases that it lists. In the copy, the durable mark is the
    /// snapshot's slot and no database is fenced, because fences are local to this replica.
    ///
    /// # Errors
    ///
    /// See [`SnapshotError`]. An incomplete file is left behind.
    pub fn copy_catalogue(&self, to: &Path, pace: Pace<'_>) -> Result<(Copied, Vec<Listed>), SnapshotError> {
        let id = DatabaseId::catalogue();
        let mut listed: Vec<Listed> = Vec::new();
        let finish = |copy: &Connection| {
            copy.execute_batch("BEGIN; DELETE FROM sqlite_d3b_fenced; DELETE FROM sqlite_d3b_poisoned")?;
            if !mutant!(StaleWatermarkInSnapshot) {
                copy.execute("UPDATE sqlite_d3b_mark SET slot = ?", [self.slot.0])?;
            }
            if !mutant!(StaleSerialsInSnapshot) {
                copy.execute(catalogue::SET_SERIALS, [&self.serials])?;
            }
            // A fenced database stays listed, so that the snapshot reports it.
            let has_file = |id| database::path(&self.directory, id).exists() || self.readers.fenced(id).is_some();
            let named = catalogue::in_snapshot(copy, self.slot, has_file)?;
            listed = named.into_iter().map(|(id, name)| Listed { id, name }).collect();
            copy.execute_batch("COMMIT")
        };
        let name = DatabaseName::catalogue();
        let copied = self.copy_file(&Listed { id, name }, to, pace, |_| false, finish)?;
        if !self.accepts_corrupt {
            // Report a corrupt database before the slow work of copying the others.
            listed.iter().try_for_each(|one| self.check_served(one))?;
        }
        Ok((copied, listed))
    }

    /// Copies a database to a new file, unless `known` reports that the caller already has it at its current slot.
    ///
    /// # Errors
    ///
    /// See [`SnapshotError`]. An incomplete file is left behind.
    pub fn copy(
        &self,
        listed: &Listed,
        to: &Path,
        known: impl FnOnce(Slot) -> bool,
        pace: Pace<'_>,
    ) -> Result<Copied, SnapshotError> {
        // A fenced database's file is missing the latest entries.
        self.check_served(listed)?;
        let copied = self.copy_file(listed, to, pace, known, |_| Ok(()))?;
        // The engine may have detected corruption during the copy.
        self.check_served(listed)?;
        Ok(copied)
    }

    fn check_served(&self, listed: &Listed) -> Result<(), SnapshotError> {
        self.readers.fenced(listed.id).map_or(Ok(()), |reason| Err(listed.corrupt(reason)))
    }

    fn copy_file(
        &self,
        listed: &Listed,
        to: &Path,
        pace: Pace<'_>,
        known: impl FnOnce(Slot) -> bool,
        finish: impl FnOnce(&Connection) -> rusqlite::Result<()>,
    ) -> Result<Copied, SnapshotError> {
        let id = listed.id;
        let failed = |error| listed.failed(error);
        let from = database::path(&self.directory, id);
        if !from.exists() {
            return Err(listed.corrupt(database::FILE_MISSING.to_owned()));
        }
        let (source, guard) = connection::open_reader(&from).map_err(|error| failed(error.into()))?;
        guard.set(Mode::Internal);
        // Inside a transaction the source cannot change, so SQLite never restarts the backup.
        source.execute_batch("BEGIN").map_err(|error| failed(error.into()))?;
        let state = self.readers.watermarks.check(id, &source).map_err(failed)?;
        let State { slot, fingerprint, .. } = state;
        let dispute = self.disputed.contains(&id).then(|| DISPUTED.to_owned());
        if dispute.is_some() && !self.accepts_corrupt {
            return Err(listed.corrupt(DISPUTED.to_owned()));
        }
        let digest = if self.computes_digests { content_digest(&source, pace)? } else { None };
        let copied =
            Copied { id, name: listed.name.clone(), slot, fingerprint, written: false, corruption: None, digest };
        if dispute.is_none() && known(slot) {
            return Ok(copied);
        }
        let copy = FileCopy { source: &source, to, pace, accepts_corrupt: self.accepts_corrupt };
        let corruption = copy.write(finish).map_err(|error| listed.not_copied(error, to))?;
        Ok(Copied { written: true, corruption: corruption.or(dispute), ..copied })
    }
}

impl Readers {
    /// Copies one database to a new file, to repair another replica. The copy contains every entry up to `after`.
    ///
    /// # Errors
    ///
    /// See [`SnapshotError`]. An incomplete file is left behind.
    pub fn copy_database(&self, id: DatabaseId, after: Slot, to: &Path, pace: Pace<'_>) -> Result<(), SnapshotError> {
        let name = self.wait_committed(id, after).ok_or(SnapshotError::NotReady(id))?;
        let source = SnapshotSource::new(self.directory(), after, Vec::new(), self.clone(), Arc::default());
        source.copy(&Listed { id, name }, to, |_| false, pace).map(|_| ())
    }
}

/// Whether a database is in service on this replica.
#[must_use]
pub fn is_served(readers: &Readers, id: DatabaseId) -> bool {
    readers.fenced(id).is_none()
}

/// Whether this replica's file of a database is durably in the given state, so that it can take the place of a
/// snapshot's copy. If the state matches, also verifies every page. Never true for the catalogue, which holds the
/// snapshot's slot.
#[must_use]
pub fn has_durable_copy(readers: &Readers, id: DatabaseId, slot: Slot, fingerprint: Fingerprint) -> bool {
    let check = || -> Result<bool, DatabaseError> {
        let (connection, _guard, state) = readers.watermarks.open_reader(id)?;
        let durable = readers.watermarks.load(id)?.map_or(state.created, |watermark| watermark.slot);
        if (state.slot, state.fingerprint, durable) != (slot, fingerprint, slot) {
            return Ok(false);
        }
        checksum::read_all_pages(&connection)?;
        Ok(true)
    };
    id != DatabaseId::catalogue() && readers.watermarks.path(id).exists() && check().unwrap_or(false)
}

/// Computes the scrubber's digest of all rows. Returns `None` if they are unreadable, which the copy then reports.
fn content_digest(source: &Connection, pace: Pace<'_>) -> Result<Option<[u8; 16]>, SnapshotError> {
    let mut unpaced = 0;
    let mut paced = Ok(());
    let digest = scrub::digest(source, &mut |bytes| {
        unpaced += bytes;
        if unpaced >= STEP_BYTES {
            unpaced = 0;
            // Nothing is written.
            paced = pace(0);
        }
        paced.is_ok()
    });
    paced.map_err(SnapshotError::Abandoned)?;
    Ok(digest.ok().flatten())
}

/// Copies the database that `source` sees in its open transaction to a new file, and checks the structure of the copy.
pub(crate) fn copy_connection(
    source: &Connection,
    id: DatabaseId,
    name: &DatabaseName,
    to: &Path,
    pace: Pace<'_>,
) -> Result<(), SnapshotError> {
    let written = FileCopy { source, to, pace, accepts_corrupt: false }.write(|_| Ok(()));
    written.map(|_| ()).map_err(|error| Listed { id, name: name.clone() }.not_copied(error, to))
}

enum CopyError {
    Database(DatabaseError),
    Io(io::Error),
    Abandoned(io::Error),
}

impl From<rusqlite::Error> for CopyError {
    fn from(error: rusqlite::Error) -> CopyError {
        CopyError::Database(error.into())
    }
}

impl From<io::Error> for CopyError {
    fn from(error: io::Error) -> CopyError {
        CopyError::Io(error)
    }
}

struct FileCopy<'a> {
    /// Must have an open transaction.
    source: &'a Connection,
    to: &'a Path,
    pace: Pace<'a>,
    accepts_corrupt: bool,
}

impl FileCopy<'_> {
    /// Durably writes the copy as a standalone file in WAL mode. Returns a description of any structural corruption.
    fn write(mut self, finish: impl FnOnce(&Connection) -> rusqlite::Result<()>) -> Result<Option<String>, CopyError> {
        vfs::register();
        // Keep the file open until the end: closing it would release SQLite's POSIX locks on it.
        let file = File::options().read(true).write(true).create_new(true).open(self.to)?;
        let flags = OpenFlags::SQLITE_OPEN_READ_WRITE | OpenFlags::SQLITE_OPEN_CREATE | OpenFlags::SQLITE_OPEN_NO_MUTEX;
        let mut target = Connection::open_with_flags_and_vfs(self.to, flags, vfs::VFS)?;
        // An incomplete copy is never read, so it needs no journal. This function syncs it.
        target.execute_batch("PRAGMA journal_mode=OFF; PRAGMA synchronous=OFF; PRAGMA cache_size=-2048")?;
        self.copy_pages(&mut target, &file)?;
        target.execute_batch("PRAGMA journal_mode=DELETE; PRAGMA journal_mode=MEMORY")?;
        if !mutant!(CopyChangesSchemaVersion) {
            // The backup API changes the schema version, which is visible to SQL.
            let version: i64 = self.source.query_row("PRAGMA schema_version", [], |row| row.get(0))?;
            target.execute_batch(&format!("PRAGMA schema_version={version}"))?;
        }
        let corruption = find_corruption(&target)?;
        checksum::check(&target)?;
        if let Some(corruption) = corruption.clone().filter(|_| !self.accepts_corrupt) {
            return Err(CopyError::Database(DatabaseError::Corrupt(corruption)));
        }
        finish(&target)?;
        target.close().map_err(|(_, error)| error)?;
        // Otherwise the first writer would have to wait for all readers in order to convert it.
        connection::set_wal_mode(self.to)?;
        file.sync_all()?;
        if log_path(self.to).exists() {
            return Err(io::Error::other("the copy has a leftover WAL file").into());
        }
        Ok(corruption)
    }

    fn copy_pages(&mut self, target: &mut Connection, file: &File) -> Result<(), CopyError> {
        let page_size: u64 = self.source.query_row("PRAGMA page_size", [], |row| row.get(0))?;
        let pages = i32::try_from((STEP_BYTES / page_size.max(1)).max(1)).unwrap_or(1);
        let backup = Backup::new(self.source, target)?;
        let mut unsynced = 0;
        while !matches!(backup.step(pages)?, StepResult::Done) {
            let bytes = u64::try_from(pages).unwrap_or(1) * page_size;
            unsynced += bytes;
            if unsynced >= SYNC_BYTES {
                file.sync_data()?;
                unsynced = 0;
            }
            (self.pace)(bytes).map_err(CopyError::Abandoned)?;
        }
        Ok(())
    }
}

/// Checks a copy's structure, so that undetected corruption does not spread. Inconsistencies that users can cause are
/// ignored, because they are the same on every replica.
fn find_corruption(copy: &Connection) -> Result<Option<String>, CopyError> {
    match integrity::find(copy, "PRAGMA quick_check(1)", &[]) {
        Ok(Some((Cause::Structure, reason))) => Ok(Some(reason.replace('\n', " "))),
        Ok(_) => Ok(None),
        Err(error) if is_corruption(&error) => Ok(Some(error.to_string())),
        Err(error) => Err(error.into()),
    }
}

/// Removes databases from a copy of the catalogue, as if they had never existed.
///
/// # Errors
///
/// Fails if the copy cannot be written.
pub fn leave_out(catalogue: &Path, databases: &[DatabaseId]) -> rusqlite::Result<()> {
    let (copy, guard) = connection::open_unfinished(catalogue)?;
    guard.set(Mode::Internal);
    copy.execute_batch("BEGIN")?;
    databases.iter().try_for_each(|id| catalogue::leave_out(&copy, *id))?;
    copy.execute_batch("COMMIT")
}
