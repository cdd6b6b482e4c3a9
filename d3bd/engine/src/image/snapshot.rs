//! Snapshots: page-level copies of all databases, for lagging replicas and for backups.
//!
//! A snapshot is fuzzy, like the files after a crash. At its start, every entry up to its slot is durable, or
//! [parked](catalogue::parked) in the catalogue. Writes continue, so each database is copied at its own slot. A replica that installs the
//! snapshot applies the log from the next slot, and each database skips the entries it already has.
//!
//! Two things make this correct. The catalogue is copied first, and databases that are created later or have no file
//! yet are rebuilt from the log. And while a [`SnapshotSource`] exists, the engine does not delete the files of dropped
//! databases, which the copied catalogue may still list.
//!
//! Only the catalogue is copied to the local disk. The other databases are [streamed](super::Contents) one at a time. A replica
//! with a single corrupt database receives just that database.

use std::collections::BTreeSet;
use std::fs::File;
use std::path::Path;
use std::sync::Arc;

use d3b::{BlobReference, DatabaseId, DatabaseName, FileId, Rejection, Slot, mutant};
use d3b_sqlite::checksum;
use rusqlite::Connection;

use super::{DatabaseImage, Export, Pace, edit_file, finish_file};
use crate::catalogue;
use crate::database::fingerprint::Fingerprint;
use crate::database::media;
use crate::error::DatabaseError;
use crate::reader::catalogue::CatalogueReader;
use crate::reader::pool::cancel_token::CancelToken;
use crate::reader::pool::{Pool, renamed, timed_out};

const DISPUTED: &str = "this copy does not match a majority of replicas";

/// Copies the databases of one snapshot, on any thread, concurrently with the engine. The engine deletes no database
/// files while it exists.
#[derive(derive_more::Debug)]
#[debug("SnapshotSource {{ slot: {slot:?}, .. }}")]
pub struct SnapshotSource {
    /// Whether structurally corrupt and disputed databases are copied as they are. By default that fails, so that the caller
    /// can try a replica with an intact copy.
    pub accepts_corrupt: bool,
    /// The databases that differ from a peer's, and for which no majority confirms this replica's version.
    pub disputed: BTreeSet<DatabaseId>,
    /// The durable mark. The entries between it and `slot` that a copy may lack are parked.
    pub(crate) durable: Slot,
    pub(crate) slot: Slot,
    /// The encoded serials, which identify all duplicates after the slot.
    serials: Vec<u8>,
    pool: Arc<Pool>,
    /// The engine checks this value's reference count.
    _pin: Arc<()>,
}

/// A database of a snapshot.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Listed {
    pub id: DatabaseId,
    pub name: DatabaseName,
}

impl Listed {
    pub(crate) fn catalogue() -> Listed {
        Listed { id: DatabaseId::catalogue(), name: DatabaseName::catalogue() }
    }

    /// Adds the name to a report of corruption.
    #[must_use]
    pub fn blame(&self, error: DatabaseError) -> DatabaseError {
        let mut error = error.blame_file("it cannot be copied");
        if let DatabaseError::Corrupt(corruption) = &mut error {
            corruption.reason = format!("database {} is corrupt on this replica: {corruption}", self.name);
        }
        error
    }
}

impl SnapshotSource {
    pub(crate) fn new(durable: Slot, slot: Slot, serials: Vec<u8>, pool: Arc<Pool>, pin: Arc<()>) -> SnapshotSource {
        SnapshotSource { accepts_corrupt: false, disputed: BTreeSet::new(), durable, slot, serials, pool, _pin: pin }
    }

    /// The snapshot's slot. Its user needs the log after it.
    #[must_use]
    pub fn slot(&self) -> Slot {
        self.slot
    }

    /// Returns the catalogue, and then each database that it lists. An image is taken when the iterator reaches it.
    ///
    /// # Errors
    ///
    /// Fails if the catalogue cannot be read. Unless corruption is accepted, also fails if a database is known to be corrupt,
    /// before the slow work of copying the others.
    pub fn images(
        &self,
    ) -> Result<impl Iterator<Item = (Listed, Result<DatabaseImage, DatabaseError>)>, DatabaseError> {
        let catalogue = self.image(&Listed::catalogue())?;
        // A fenced database stays listed, so that the snapshot reports it.
        let has_file = |id| self.pool.watermarks.path(id).exists() || self.pool.distrusted(id).is_some();
        let named = catalogue::in_snapshot(&catalogue.connection, self.durable, has_file)?;
        let listed: Vec<Listed> = named.into_iter().map(|(id, name)| Listed { id, name }).collect();
        if !self.accepts_corrupt {
            listed.iter().try_for_each(|one| self.check_trusted(one))?;
        }
        let others = listed.into_iter().map(|one| (one.clone(), self.image(&one)));
        Ok(std::iter::once((Listed::catalogue(), Ok(catalogue))).chain(others))
    }

    /// Takes an image of a database in its current state. Any state since the start of the snapshot will do.
    ///
    /// # Errors
    ///
    /// Fails if the database is corrupt or cannot be opened.
    pub fn image(&self, listed: &Listed) -> Result<DatabaseImage, DatabaseError> {
        self.check_trusted(listed)?;
        self.pool.streams.open(&self.pool.watermarks, listed.id).map_err(|error| listed.blame(error))
    }

    /// Returns a former and the latest name for each rename that the images taken so far may be missing.
    ///
    /// # Errors
    ///
    /// Fails if the catalogue cannot be read.
    pub fn renames(&self) -> Result<Vec<[String; 2]>, DatabaseError> {
        Ok(catalogue::renames_after(&self.image(&Listed::catalogue())?.connection, self.durable)?)
    }

    /// Whether an earlier copy at the same slot may stand in for a database. The catalogue's copy holds the snapshot's slot.
    #[must_use]
    pub fn may_reuse(&self, id: DatabaseId) -> bool {
        id != DatabaseId::catalogue() && !self.disputed.contains(&id)
    }

    /// Whether the snapshot may continue without a database that is too corrupt to copy.
    #[must_use]
    pub fn may_omit(&self, id: DatabaseId) -> bool {
        id != DatabaseId::catalogue() && self.accepts_corrupt
    }

    /// Checks the structure of one of the [images](SnapshotSource::images). Returns the reason if its bytes can be used, but
    /// not trusted. Call [`SnapshotSource::check_trusted`] once they have been read.
    ///
    /// # Errors
    ///
    /// Fails if the database cannot be read, or is corrupt and that is not accepted.
    pub fn verify(&self, listed: &Listed, image: &DatabaseImage) -> Result<Option<String>, DatabaseError> {
        match image.find_corruption().map_err(|error| listed.blame(error))? {
            Some(reason) if !self.accepts_corrupt => Err(listed.blame(DatabaseError::corrupt(reason))),
            corruption => Ok(corruption.or_else(|| self.disputed.contains(&listed.id).then(|| DISPUTED.to_owned()))),
        }
    }

    /// [Verifies](SnapshotSource::verify) an image and copies it to a new file. The catalogue can only be used this way, because
    /// its copy is changed.
    ///
    /// # Errors
    ///
    /// Same as [`DatabaseImage::copy`].
    pub fn copy(
        &self,
        listed: &Listed,
        image: DatabaseImage,
        to: &Path,
        pace: Pace<'_>,
    ) -> Result<Option<String>, DatabaseError> {
        let distrust = self.verify(listed, &image)?;
        image.copy_as_is(to, pace).map_err(|error| listed.blame(error))?;
        self.check_trusted(listed)?;
        if listed.id == DatabaseId::catalogue() {
            edit_copy(to, |copy| self.reset_local_state(copy))?;
        }
        Ok(distrust)
    }

    /// Moves the durable mark in a copy of the catalogue to the snapshot's slot, and removes this replica's fences and promises.
    fn reset_local_state(&self, copy: &Connection) -> rusqlite::Result<()> {
        if !mutant!(StaleWatermarkInSnapshot) {
            copy.execute("UPDATE sqlite_d3b_checkpoint SET slot = ?", [self.durable.0])?;
        }
        catalogue::parked::truncate(copy, self.slot)?;
        if !mutant!(StaleSerialsInSnapshot) {
            copy.execute(catalogue::SET_SERIALS, [&self.serials])?;
        }
        copy.execute_batch("DELETE FROM sqlite_d3b_fenced; DELETE FROM sqlite_d3b_poisoned")
    }

    /// Checks that no corruption has been detected in a database. It is then never copied, because its latest entries were
    /// discarded.
    ///
    /// # Errors
    ///
    /// Returns [`DatabaseError::Corrupt`].
    pub fn check_trusted(&self, listed: &Listed) -> Result<(), DatabaseError> {
        let dispute = (self.disputed.contains(&listed.id) && !self.accepts_corrupt).then(|| DISPUTED.to_owned());
        let reason = self.pool.distrusted(listed.id).or(dispute);
        reason.map_or(Ok(()), |reason| Err(listed.blame(DatabaseError::corrupt(reason))))
    }
}

/// Copies single databases.
pub struct Images {
    pub(crate) pool: Arc<Pool>,
    pub(crate) catalogue: Arc<CatalogueReader>,
}

impl Images {
    /// Returns the source for a peer's repair, with every entry up to `after`. Returns `None` if the database does not exist, has not
    /// applied enough entries yet, or is intact but being repaired here too.
    ///
    /// A repair may delete the old file and then fail. If replicas could repair from each other at the same time, they could all
    /// lose their files. This way, the source of the last such repair keeps its own.
    #[must_use]
    pub fn repair_source(&self, id: DatabaseId, after: Slot) -> Option<(SnapshotSource, Listed)> {
        self.source(id, after).filter(|_| !self.pool.is_repairing(id))
    }

    fn source(&self, id: DatabaseId, after: Slot) -> Option<(SnapshotSource, Listed)> {
        let name = self.catalogue.wait_committed(id, after)?;
        let source = SnapshotSource::new(after, after, Vec::new(), Arc::clone(&self.pool), Arc::default());
        Some((source, Listed { id, name }))
    }

    /// Copies a database to a new file, and returns its media files. Returns `None` if it does not exist, or has not applied every
    /// entry up to `after` yet.
    ///
    /// # Errors
    ///
    /// Same as [`DatabaseImage::copy`].
    pub fn copy_database(
        &self,
        id: DatabaseId,
        after: Slot,
        to: &Path,
        pace: Pace<'_>,
    ) -> Result<Option<Vec<BlobReference>>, DatabaseError> {
        let Some((source, listed)) = self.source(id, after) else { return Ok(None) };
        let image = source.image(&listed)?;
        let media = image.media()?;
        image.copy(to, pace).map_err(|error| listed.blame(error))?;
        source.check_trusted(&listed).map(|()| Some(media))
    }

    /// Lists the media files of a database.
    ///
    /// # Errors
    ///
    /// Fails if the database is corrupt or cannot be read.
    pub fn media_files(&self, id: DatabaseId) -> Result<Vec<(FileId, BlobReference)>, DatabaseError> {
        self.pool.distrusted(id).map_or(Ok(()), |reason| Err(DatabaseError::corrupt(reason)))?;
        Ok(media::list(&DatabaseImage::open(&self.pool.watermarks, id)?.connection)?)
    }

    /// Exports a consistent snapshot of a database. Rowids are preserved.
    ///
    /// # Errors
    ///
    /// Fails with `db-not-found`, `request-timeout` if cancelled, or if the database cannot be read.
    pub fn export(&self, db: &DatabaseName, token: &CancelToken) -> Result<Export, Rejection> {
        let (id, named) = self.catalogue.existing_origin(db)?;
        // The pool decides whether the database is in service.
        self.pool.read(id, token, |_| Ok(()))?;
        let failure = |error| if token.is_cancelled() { timed_out() } else { Rejection::from(error) };
        let image = self.pool.streams.open(&self.pool.watermarks, id).map_err(failure)?;
        if image.state.named > named {
            return Err(renamed());
        }
        image.export(token.clone()).map_err(failure)
    }

    /// Whether this replica's file of a database is durably in the given state, so that it can take the place of a
    /// snapshot's copy. If the state matches, also verifies every page. Never true for the catalogue, which holds the
    /// snapshot's slot.
    #[must_use]
    pub fn has_durable_copy(&self, id: DatabaseId, slot: Slot, fingerprint: Fingerprint) -> bool {
        let check = || -> Result<bool, DatabaseError> {
            let (connection, state) = self.pool.watermarks.open_reader(id)?;
            let durable = self.pool.watermarks.load(id)?.map_or(state.created, |watermark| watermark.slot);
            if (state.slot, state.fingerprint, durable) != (slot, fingerprint, slot) {
                return Ok(false);
            }
            checksum::read_all_pages(&connection)?;
            Ok(true)
        };
        id != DatabaseId::catalogue() && self.pool.watermarks.path(id).exists() && check().unwrap_or(false)
    }
}

/// Removes databases from a copy of the catalogue, as if they had never existed.
///
/// # Errors
///
/// Fails if the copy cannot be written.
pub fn leave_out(catalogue: &Path, databases: &[DatabaseId]) -> Result<(), DatabaseError> {
    edit_copy(catalogue, |copy| databases.iter().try_for_each(|id| catalogue::leave_out(copy, *id)))
}

/// Durably changes a finished copy.
fn edit_copy(path: &Path, edit: impl FnOnce(&Connection) -> rusqlite::Result<()>) -> Result<(), DatabaseError> {
    edit_file(path, edit)?;
    finish_file(path)?;
    Ok(File::open(path)?.sync_all()?)
}
