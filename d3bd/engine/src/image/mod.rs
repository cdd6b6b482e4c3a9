//! Whole database files. Snapshots, repairs, backups, downloads, branches and rollbacks all start from a [`DatabaseImage`].
//!
//! * [`Contents`] streams an image's bytes, to a peer, a backup or a local file. `streams` bounds the WAL in the meantime.
//! * [`snapshot`] takes images of all databases, and `export` turns one into a plain SQLite file.
//! * `digest` and `check` verify contents, and files that come from outside the cluster.
//! * [`Replay`](crate::Replay) advances copies along a log.
//! * `install` creates and replaces the files that the engine serves.

pub(crate) mod check;
mod contents;
pub(crate) mod digest;
mod export;
pub(crate) mod install;
pub mod snapshot;
pub(crate) mod streams;

use std::collections::BTreeMap;
use std::io::{self, Read as _};
use std::path::Path;
use std::sync::Arc;

use d3b::{BlobReference, DatabaseId, Slot};
use d3b_sqlite::checksum::VerifiedFile;
use d3b_sqlite::connection::WAL_MARKS;
use d3b_sqlite::wal::log_path;
use d3b_sqlite::{checksum, connection, metered};
use rusqlite::Connection;

use crate::catalogue::parked;
use crate::database::fingerprint::Fingerprint;
use crate::database::storage::integrity::find_corruption;
use crate::database::storage::watermarks::Watermarks;
use crate::database::{self, State, media};
use crate::error::DatabaseError;
pub use contents::Contents;
pub use export::Export;
use streams::Stream;

/// Bytes copied between calls to the [`Pace`] callback. Smaller in tests, whose databases are small.
const STEP_BYTES: u64 = if cfg!(test) { 8 << 10 } else { 1 << 20 };

/// Copies are synced every this many bytes. One large sync at the end would delay log syncs.
const SYNC_BYTES: u64 = 8 * STEP_BYTES;

/// Rate limiter, called between steps with the number of bytes copied since the last call. It may block, to keep the
/// copy from saturating the disk. Returning an error abandons the copy.
pub type Pace<'a> = &'a mut dyn FnMut(u64) -> io::Result<()>;

/// One committed state of a database, held by a read transaction while writes continue. It has a connection of its own, so no
/// cached page hides the state of the disk. SQLite cannot restart the WAL until it is dropped.
#[derive(Debug)]
pub struct DatabaseImage {
    id: DatabaseId,
    pub(crate) state: State,
    pub(crate) connection: Connection,
    stream: Option<Arc<Stream>>,
}

impl DatabaseImage {
    /// Takes the current state of a database, and checks that it has lost no commits.
    pub(crate) fn open(watermarks: &Watermarks, id: DatabaseId) -> Result<DatabaseImage, DatabaseError> {
        let path = watermarks.path(id);
        if !path.try_exists()? {
            return Err(DatabaseError::corrupt(database::FILE_MISSING));
        }
        let (connection, _) = connection::open_reader(&path)?;
        connection.execute_batch("BEGIN")?;
        DatabaseImage::new(id, watermarks.check(id, &connection)?, connection)
    }

    /// Takes the state that a new connection to any file of database `id` sees.
    pub(crate) fn of(connection: Connection, id: DatabaseId) -> Result<DatabaseImage, DatabaseError> {
        connection.execute_batch("BEGIN")?;
        DatabaseImage::new(id, database::read_state(&connection, id)?, connection)
    }

    fn new(id: DatabaseId, state: State, connection: Connection) -> Result<DatabaseImage, DatabaseError> {
        check_held(&connection).map(|()| DatabaseImage { id, state, connection, stream: None })
    }

    /// Ends the read transaction, for a caller that reads only now and then.
    pub(crate) fn into_connection(self) -> rusqlite::Result<Connection> {
        self.connection.execute_batch("COMMIT").map(|()| self.connection)
    }

    /// The last applied slot.
    #[must_use]
    pub fn slot(&self) -> Slot {
        self.state.slot
    }

    /// The fingerprint after that slot.
    #[must_use]
    pub fn fingerprint(&self) -> Fingerprint {
        self.state.fingerprint
    }

    /// Returns the blobs of its media files, without duplicates. The catalogue has those of its parked entries.
    ///
    /// # Errors
    ///
    /// Fails if they cannot be read.
    pub fn media(&self) -> Result<Vec<BlobReference>, DatabaseError> {
        let mut blobs = BTreeMap::new();
        if self.id == DatabaseId::catalogue() {
            blobs.extend(parked::blobs(&self.connection)?.into_iter().map(|blob| (blob.digest, blob)));
        }
        media::visit(&self.connection, &mut |blob| _ = blobs.insert(blob.digest, blob))
            .map_err(|error| DatabaseError::from(error).blame_file("its media files cannot be listed"))?;
        Ok(blobs.into_values().collect())
    }

    /// Hashes all rows. Slot and fingerprint only identify a history, so they cannot distinguish the states before and after a
    /// repair. Returns `None` if a row is unreadable or `pace` fails, which a copy then reports.
    pub fn digest(&self, pace: Pace<'_>) -> Option<[u8; 16]> {
        let mut unpaced = 0;
        let mut should_continue = |bytes| {
            unpaced = unpaced % STEP_BYTES + bytes;
            // Nothing is written.
            unpaced < STEP_BYTES || pace(0).is_ok()
        };
        digest::digest(&self.connection, &mut should_continue).ok()
    }

    /// The size of its file, in bytes.
    ///
    /// # Errors
    ///
    /// Fails if the header cannot be read.
    pub fn size(&self) -> Result<u64, DatabaseError> {
        Ok(metered::database_bytes(&self.connection)?)
    }

    /// Checks the structure of all pages and records, so that undetected corruption does not spread. Returns the finding.
    fn find_corruption(&self) -> Result<Option<String>, DatabaseError> {
        let corruption = find_corruption(&self.connection);
        checksum::check(&self.connection)?;
        Ok(corruption?)
    }

    /// Returns its bytes, as a standalone file in WAL mode. Only their checksums are verified. The receiver may be slow; see
    /// [`Streams`](crate::Streams).
    ///
    /// # Errors
    ///
    /// Fails if the header cannot be read.
    pub fn into_contents(self) -> Result<Contents, DatabaseError> {
        // Otherwise the first writer would have to wait for all readers to convert the file.
        let set_wal_mode = |number, page: &mut [u8]| {
            if number == 1 {
                page[WAL_MARKS].fill(2);
            }
        };
        Contents::new(self.connection, self.stream, Box::new(set_wal_mode))
    }

    /// Durably writes a verified copy to a new, standalone file in WAL mode.
    ///
    /// # Errors
    ///
    /// Fails if the database is corrupt or the copy cannot be written. An incomplete file is left behind.
    pub fn copy(self, to: &Path, pace: Pace<'_>) -> Result<(), DatabaseError> {
        self.find_corruption()?.map_or(Ok(()), |reason| Err(DatabaseError::corrupt(reason)))?;
        self.copy_as_is(to, pace)
    }

    /// Like [`DatabaseImage::copy`], without checking the structure.
    fn copy_as_is(self, to: &Path, pace: Pace<'_>) -> Result<(), DatabaseError> {
        let mut contents = self.into_contents()?;
        let file = VerifiedFile::create(to)?;
        let mut page = vec![0; contents.page_bytes()];
        let step = STEP_BYTES.max(page.len() as u64);
        for offset in (0..contents.size()).step_by(page.len()) {
            if offset > 0 && offset.is_multiple_of(step) {
                if offset.is_multiple_of(SYNC_BYTES) {
                    file.sync()?;
                }
                pace(step)?;
            }
            contents.read_exact(&mut page)?;
            file.write_page(&page, offset)?;
        }
        Ok(file.flush().and_then(|()| file.sync())?)
    }
}

/// A read error ends the transaction even if it is ignored, as SQLite does while it loads statistics. Later reads could then
/// see another state.
fn check_held(connection: &Connection) -> Result<(), DatabaseError> {
    checksum::check(connection)?;
    if connection.is_autocommit() {
        return Err(io::Error::other("a read error has ended the database's snapshot").into());
    }
    Ok(())
}

/// Marks a new, closed file as WAL mode. Otherwise its first writer would have to wait for all readers to convert it.
fn finish_file(path: &Path) -> io::Result<()> {
    if log_path(path).exists() {
        return Err(io::Error::other("the new database file has a leftover WAL"));
    }
    connection::set_wal_mode(path)
}

/// Changes or creates a file that is not in use yet, in one transaction. Does not sync it.
fn edit_file(path: &Path, edit: impl FnOnce(&Connection) -> rusqlite::Result<()>) -> rusqlite::Result<()> {
    let (connection, _) = connection::open_unfinished(path)?;
    connection.execute_batch("BEGIN IMMEDIATE")?;
    let edited = edit(&connection);
    checksum::check(&connection).and(edited)?;
    connection.execute_batch("COMMIT")?;
    connection.close().map_err(|(_, error)| error)
}
