//! Snapshots: page copies of all databases, for a replica that is behind the log, and for backups.
//!
//! A snapshot is fuzzy, like the files after a crash. Its slot is the durable mark at its beginning. Writes go on while
//! it is taken, so each database is copied at a slot of its own, at or above the snapshot's slot. A replica that
//! installs the snapshot applies the log from the slot after the snapshot's, and each database skips the entries that
//! it has.
//!
//! This is correct for two reasons. The catalogue is copied first, and databases that are created later or have no file
//! yet are created from the log. And while a [`SnapshotSource`] lives, the engine
//! removes no file of a dropped database, because the copied catalogue may still list it.
//!
//! A replica on which one database is damaged gets a copy of that database alone.

use std::collections::BTreeSet;
use std::fs::File;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use d3b::{DatabaseId, DatabaseName, Slot};
use d3b_sqlite::error::is_corruption;
use d3b_sqlite::guard::Mode;
use d3b_sqlite::wal_index::log_path;
use d3b_sqlite::{checksum, connection, vfs};
use rusqlite::backup::{Backup, StepResult};
use rusqlite::{Connection, OpenFlags};

use crate::catalogue;
use crate::database::complaint::{self, Cause};
use crate::database::fingerprint::Fingerprint;
use crate::database::{self, State};
use crate::error::DatabaseError;
use crate::planted::{self, Planted};
use crate::reader::{Readers, scrub};

/// How many bytes are copied between two calls of the pace. The databases of tests are small.
const STEP_BYTES: u64 = if cfg!(test) { 8 << 10 } else { 1 << 20 };

/// After how many bytes the copy is synced. One long sync at the end would delay the syncs of the log.
const SYNC_BYTES: u64 = 8 * STEP_BYTES;

const DISPUTED: &str = "its contents differ between replicas, and no majority confirms this copy";

/// Called between steps with the number of bytes that were copied since the last call. It may block, so that the copy
/// does not fill the disk's queue. An error abandons the copy.
pub type Pace<'a> = &'a mut dyn FnMut(u64) -> io::Result<()>;

/// Why a database was not copied.
#[derive(Debug, thiserror::Error)]
pub enum SnapshotError {
    /// The file of the database is damaged on this replica. The snapshot must come from another one.
    #[error("the database {name} is not whole on this replica: {problem}")]
    Corrupt { database: DatabaseId, name: DatabaseName, problem: String },
    /// SQLite failed on this replica.
    #[error("SQLite failed while database {database} was copied")]
    Sqlite {
        database: DatabaseId,
        #[source]
        source: rusqlite::Error,
    },
    #[error("the copy {} cannot be written", path.display())]
    Io {
        path: PathBuf,
        #[source]
        source: io::Error,
    },
    /// The database does not exist, or this replica has not applied enough entries to it yet.
    #[error("the database {0} cannot be copied now")]
    NotReady(DatabaseId),
    /// The pace returned an error.
    #[error("the copy was abandoned")]
    Abandoned(#[source] io::Error),
}

/// Copies the databases of one snapshot, on any thread, while the engine goes on. While it lives, the engine removes no
/// files.
#[derive(Debug)]
pub struct SnapshotSource {
    directory: PathBuf,
    slot: Slot,
    /// Encoded. They tell all repetitions after the slot.
    serials: Vec<u8>,
    readers: Readers,
    accepts_corrupt: bool,
    disputed: BTreeSet<DatabaseId>,
    computes_digests: bool,
    /// The engine counts the clones of this value.
    _pin: Arc<()>,
}

/// A database of a snapshot: one that the copied catalogue lists.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Listed {
    id: DatabaseId,
    name: DatabaseName,
}

impl Listed {
    fn corrupt(&self, problem: String) -> SnapshotError {
        SnapshotError::Corrupt { database: self.id, name: self.name.clone(), problem }
    }

    fn failed(&self, error: DatabaseError) -> SnapshotError {
        match error {
            DatabaseError::Corrupt(problem) => self.corrupt(problem),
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
    /// The last slot that the copy has applied.
    pub slot: Slot,
    /// The fingerprint after that slot.
    pub fingerprint: Fingerprint,
    /// Whether a copy was written; `false` if the caller already has one at this slot.
    pub written: bool,
    /// Why the copy cannot be trusted: its structure is broken, or other replicas dispute its contents.
    pub damage: Option<String>,
    /// The digest of its rows, see [`SnapshotSource::compute_digests`]; `None` if they cannot all be read.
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

    /// Copies a database as it is if the structure of its file is broken. Without this, [`SnapshotSource::copy`] fails, so that
    /// the caller can ask a replica that has it whole. It also fails if the database cannot be copied at all.
    pub fn accept_corrupt(&mut self) {
        self.accepts_corrupt = true;
    }

    /// Treats these databases as damaged: they differ from a peer's, and no majority confirms this replica's version.
    pub fn set_disputed(&mut self, databases: BTreeSet<DatabaseId>) {
        self.disputed = databases;
    }

    /// Also computes [`Copied::digest`], even if no copy is written. Slot and fingerprint only identify the history of a database,
    /// so they do not distinguish a copy from before a repair from one after it.
    pub fn compute_digests(&mut self) {
        self.computes_digests = true;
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

    /// Copies the catalogue to a new file, and returns the databases that the copy lists. In the copy the durable mark
    /// is the snapshot's slot, and no database is fenced, because the damage is on this replica only.
    ///
    /// # Errors
    /// See [`SnapshotError`]. An incomplete file stays.
    pub fn copy_catalogue(&self, to: &Path, pace: Pace<'_>) -> Result<(Copied, Vec<Listed>), SnapshotError> {
        let id = DatabaseId::catalogue();
        let mut listed: Vec<Listed> = Vec::new();
        let finish = |copy: &Connection| {
            copy.execute_batch("BEGIN; DELETE FROM sqlite_d3b_fenced; DELETE FROM sqlite_d3b_poisoned")?;
            if !planted::breaks(Planted::MarkOfSnapshotLeftAsItIs) {
                copy.execute("UPDATE sqlite_d3b_mark SET slot = ?", [self.slot.0])?;
            }
            if !planted::breaks(Planted::SerialsOfSnapshotLeftAsTheyAre) {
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
            // A damaged database is reported before the others are copied, which may take long.
            listed.iter().try_for_each(|one| self.check_served(one))?;
        }
        Ok((copied, listed))
    }

    /// Copies a database to a new file, unless `known` says that the caller already has it at its current slot.
    ///
    /// # Errors
    /// See [`SnapshotError`]. An incomplete file stays.
    pub fn copy(
        &self,
        listed: &Listed,
        to: &Path,
        known: impl FnOnce(Slot) -> bool,
        pace: Pace<'_>,
    ) -> Result<Copied, SnapshotError> {
        // The file of a database that is not served lacks the last entries.
        self.check_served(listed)?;
        let copied = self.copy_file(listed, to, pace, known, |_| Ok(()))?;
        // The engine may have found damage while the copy was made.
        self.check_served(listed)?;
        Ok(copied)
    }

    fn check_served(&self, listed: &Listed) -> Result<(), SnapshotError> {
        self.readers.fenced(listed.id).map_or(Ok(()), |problem| Err(listed.corrupt(problem)))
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
            return Err(listed.corrupt("its file is missing".to_owned()));
        }
        let (source, guard) = connection::open_reader(&from).map_err(|error| failed(error.into()))?;
        guard.set(Mode::Internal);
        // In a transaction the source does not change, so SQLite never has to restart the copy.
        source.execute_batch("BEGIN").map_err(|error| failed(error.into()))?;
        let state = self.readers.watermarks.check(id, &source).map_err(failed)?;
        let State { slot, fingerprint, .. } = state;
        let dispute = self.disputed.contains(&id).then(|| DISPUTED.to_owned());
        if dispute.is_some() && !self.accepts_corrupt {
            return Err(listed.corrupt(DISPUTED.to_owned()));
        }
        let digest = if self.computes_digests { content_digest(&source, pace)? } else { None };
        let copied = Copied { id, name: listed.name.clone(), slot, fingerprint, written: false, damage: None, digest };
        if dispute.is_none() && known(slot) {
            return Ok(copied);
        }
        let copy = FileCopy { source: &source, to, pace, accepts_corrupt: self.accepts_corrupt };
        let damage = copy.write(finish).map_err(|error| listed.not_copied(error, to))?;
        Ok(Copied { written: true, damage: damage.or(dispute), ..copied })
    }
}

impl Readers {
    /// Copies one database to a new file, for a replica on which it is damaged. The copy contains every entry up to `after`.
    ///
    /// # Errors
    /// See [`SnapshotError`]. An incomplete file stays.
    pub fn copy_database(&self, id: DatabaseId, after: Slot, to: &Path, pace: Pace<'_>) -> Result<(), SnapshotError> {
        let name = self.wait_committed(id, after).ok_or(SnapshotError::NotReady(id))?;
        let source = SnapshotSource::new(self.directory(), after, Vec::new(), self.clone(), Arc::default());
        source.copy(&Listed { id, name }, to, |_| false, pace).map(|_| ())
    }
}

/// The scrubber's digest of all rows; `None` if they cannot be read, which the copy then reports.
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

/// Copies one file.
struct FileCopy<'a> {
    /// Has an open transaction.
    source: &'a Connection,
    to: &'a Path,
    pace: Pace<'a>,
    accepts_corrupt: bool,
}

impl FileCopy<'_> {
    /// Writes the copy durably, with a header for WAL mode and no other file beside it. Returns what is wrong with the
    /// structure of the file.
    fn write(mut self, finish: impl FnOnce(&Connection) -> rusqlite::Result<()>) -> Result<Option<String>, CopyError> {
        vfs::register();
        // The file stays open to the end, because closing it would release SQLite's locks on it.
        let file = File::options().read(true).write(true).create_new(true).open(self.to)?;
        let flags = OpenFlags::SQLITE_OPEN_READ_WRITE | OpenFlags::SQLITE_OPEN_CREATE | OpenFlags::SQLITE_OPEN_NO_MUTEX;
        let mut target = Connection::open_with_flags_and_vfs(self.to, flags, vfs::VFS)?;
        // An incomplete copy is never read, so it needs no journal. This function syncs it.
        target.execute_batch("PRAGMA journal_mode=OFF; PRAGMA synchronous=OFF; PRAGMA cache_size=-2048")?;
        self.copy_pages(&mut target, &file)?;
        target.execute_batch("PRAGMA journal_mode=DELETE; PRAGMA journal_mode=MEMORY")?;
        if !planted::breaks(Planted::SchemaVersionOfCopyChanged) {
            // SQLite changes the schema version of a copy, and SQL can read it.
            let version: i64 = self.source.query_row("PRAGMA schema_version", [], |row| row.get(0))?;
            target.execute_batch(&format!("PRAGMA schema_version={version}"))?;
        }
        let damage = find_corruption(&target)?;
        checksum::check(&target)?;
        if let Some(damage) = damage.clone().filter(|_| !self.accepts_corrupt) {
            return Err(CopyError::Database(DatabaseError::Corrupt(damage)));
        }
        finish(&target)?;
        target.close().map_err(|(_, error)| error)?;
        // Otherwise its first writer would have to wait for all readers, to convert it.
        connection::set_wal_mode(self.to)?;
        file.sync_all()?;
        if log_path(self.to).exists() {
            return Err(io::Error::other("the copy has a write-ahead log beside it").into());
        }
        Ok(damage)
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

/// Checks the structure of a copy, so that damage which this replica has not noticed yet does not spread. What users can have
/// caused is ignored: it is the same on every replica.
fn find_corruption(copy: &Connection) -> Result<Option<String>, CopyError> {
    match complaint::find(copy, "PRAGMA quick_check(1)", &[]) {
        Ok(Some((Cause::Structure, problem))) => Ok(Some(problem.replace('\n', " "))),
        Ok(_) => Ok(None),
        Err(error) if is_corruption(&error) => Ok(Some(error.to_string())),
        Err(error) => Err(error.into()),
    }
}

/// Removes databases from a copy of the catalogue, as if they had never existed.
///
/// # Errors
/// The copy cannot be written.
pub fn leave_out(catalogue: &Path, databases: &[DatabaseId]) -> rusqlite::Result<()> {
    let (copy, guard) = connection::open_unfinished(catalogue)?;
    guard.set(Mode::Internal);
    copy.execute_batch("BEGIN")?;
    databases.iter().try_for_each(|id| catalogue::leave_out(&copy, *id))?;
    copy.execute_batch("COMMIT")
}
