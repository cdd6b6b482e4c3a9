//! Stages a snapshot's files as they are fetched.

use std::collections::{BTreeSet, HashMap};
use std::io;
use std::path::{Path, PathBuf};

use d3b::fs::{if_exists, sync_directory};
use d3b::{BlobReference, DatabaseId, Digest};
use d3b_engine::checksum;

use super::{Manifest, ManifestDatabase, ManifestError};
use crate::storage::blobs::BlobStore;
use crate::storage::disk::{remove_directory, with_checksum, without_checksum, write_atomically};
use crate::storage::markers;

/// Directory for staged snapshots.
const INCOMING: &str = "incoming";
/// Directory of the snapshot to install at the next startup.
pub(super) const INSTALL: &str = "install";
/// The manifest file in a snapshot directory.
pub(super) const MANIFEST: &str = "manifest";
/// The file in a snapshot directory that lists the databases whose local files take the place of the snapshot's.
const REUSED: &str = "reused";
/// The database subdirectory of a snapshot directory. File names match those in the data directory.
pub(super) const DATABASES: &str = "databases";

/// An error staging a snapshot.
#[derive(Debug, thiserror::Error)]
pub enum StagingError {
    #[error("unusable snapshot manifest")]
    Manifest(#[from] ManifestError),
    #[error("cannot write {}", path.display())]
    Io { path: PathBuf, source: io::Error },
    #[error("the file for database {} is {found} bytes, but the manifest says {}", .database.id, .database.file.size)]
    Size {
        /// The manifest's entry for the database.
        database: Box<ManifestDatabase>,
        /// The size of the fetched file, in bytes.
        found: u64,
    },
    #[error("{0} snapshot files are missing")]
    Incomplete(usize),
    #[error("another snapshot is already scheduled for installation")]
    Scheduled,
    #[error("the replica was quarantined, so it cannot reuse its own databases")]
    Quarantined,
}

/// A snapshot being staged. `DATA/incoming/DIGEST/` holds its manifest and, under `databases/`, the files fetched so
/// far. [`Staging::begin`] resumes after a crash at any point.
#[derive(Debug)]
pub struct Staging {
    data_directory: PathBuf,
    path: PathBuf,
    manifest: Manifest,
    /// Indexes into the manifest's databases.
    by_digest: HashMap<Digest, usize>,
    /// The databases that need not be fetched, because this replica has them in the snapshot's state.
    pub(super) reused: BTreeSet<DatabaseId>,
}

impl Staging {
    /// Starts or resumes staging a snapshot whose manifest is in the blob store. Reuses identical files from other
    /// staged snapshots, and deletes the rest of them.
    ///
    /// # Errors
    ///
    /// Fails if the manifest is invalid, a directory cannot be created, or another snapshot is scheduled for
    /// installation.
    pub fn begin(data_directory: &Path, reference: &BlobReference, blobs: &BlobStore) -> Result<Staging, StagingError> {
        if data_directory.join(INSTALL).exists() {
            return Err(StagingError::Scheduled);
        }
        let manifest = Manifest::load(blobs, reference)?;
        let incoming = data_directory.join(INCOMING);
        let path = incoming.join(reference.digest.to_string());
        let by_digest = manifest.databases.iter().map(|database| database.file.digest).zip(0..).collect();
        let staging =
            Staging { data_directory: data_directory.to_owned(), path, manifest, by_digest, reused: BTreeSet::new() };
        staging.make(&incoming).map_err(|source| StagingError::Io { path: staging.path.clone(), source })?;
        Ok(staging)
    }

    fn make(&self, incoming: &Path) -> io::Result<()> {
        std::fs::create_dir_all(self.path.join(DATABASES))?;
        for directory in [&self.path, incoming, &self.data_directory] {
            sync_directory(directory)?;
        }
        if read_manifest(&self.path).is_err() {
            write_atomically(&self.path.join(MANIFEST), "new", &with_checksum(self.manifest.encode()))?;
        }
        let entries = std::fs::read_dir(incoming)?.collect::<io::Result<Vec<_>>>()?;
        for other in entries.iter().map(std::fs::DirEntry::path).filter(|path| *path != self.path) {
            self.inherit(&other)?;
            remove_directory(&other)?;
        }
        Ok(())
    }

    /// Takes over the files that another staged snapshot has in common with this one.
    fn inherit(&self, other: &Path) -> io::Result<()> {
        let Ok(manifest) = read_manifest(other) else { return Ok(()) };
        for database in manifest.databases.iter().filter(|database| self.find(&database.file.digest) == Some(database))
        {
            let from = file(other, database);
            if is_staged(&from) && !file(&self.path, database).exists() {
                checksum::rename(&from, &file(&self.path, database))?;
            }
        }
        sync_directory(&self.path.join(DATABASES))
    }

    /// Returns the database whose file has this digest.
    pub(super) fn find(&self, digest: &Digest) -> Option<&ManifestDatabase> {
        self.by_digest.get(digest).map(|index| &self.manifest.databases[*index])
    }

    #[must_use]
    pub fn manifest(&self) -> &Manifest {
        &self.manifest
    }

    /// Returns the files that still have to be fetched. Checks the disk for every database.
    #[must_use]
    pub fn missing(&self) -> Vec<BlobReference> {
        let needed = self.manifest.databases.iter().filter(|database| !self.reused.contains(&database.id));
        needed.filter(|database| !file(&self.path, database).exists()).map(|database| database.file).collect()
    }

    /// Moves a fetched, verified file from the blob store into the snapshot. Does nothing if the file is not in the
    /// store or not part of the snapshot.
    ///
    /// # Errors
    ///
    /// Fails if the file has the wrong size or cannot be moved.
    pub fn stage(&self, digest: &Digest, blobs: &BlobStore) -> Result<(), StagingError> {
        let (Some(database), Some(from)) = (self.find(digest), blobs.path(digest)) else { return Ok(()) };
        let to = file(&self.path, database);
        let failed = |source| StagingError::Io { path: to.clone(), source };
        let found = std::fs::metadata(&from).map_err(failed)?.len();
        if found != database.file.size {
            return Err(StagingError::Size { database: Box::new(database.clone()), found });
        }
        // Write the checksums first, because a staged file is considered complete.
        checksum::seal(&from, &to, digest).and_then(|()| checksum::sync(&to)).map_err(|error| {
            if error.kind() == io::ErrorKind::InvalidData {
                blobs.set_aside(digest);
            }
            failed(error)
        })?;
        blobs.take_out(digest, &to).map(drop).map_err(failed)
    }

    /// Schedules this snapshot for installation at the next startup, with a single durable rename. The replica must
    /// then restart: further writes to its log or databases may be lost.
    ///
    /// # Errors
    ///
    /// Fails if a file is missing, another snapshot is already scheduled, a quarantined replica would reuse its
    /// databases, or on a file system error.
    pub fn schedule_install(self) -> Result<(), StagingError> {
        let missing = self.missing().len();
        if missing > 0 {
            return Err(StagingError::Incomplete(missing));
        }
        let install = self.data_directory.join(INSTALL);
        if install.exists() {
            return Err(StagingError::Scheduled);
        }
        // The installation lifts the quarantine.
        if !self.reused.is_empty() && !matches!(markers::QUARANTINED.read(&self.data_directory), Ok(None)) {
            return Err(StagingError::Quarantined);
        }
        let reused = postcard::to_allocvec(&self.reused).expect("serializing to a Vec cannot fail");
        write_atomically(&self.path.join(REUSED), "new", &with_checksum(reused))
            .and_then(|()| std::fs::rename(&self.path, &install))
            .and_then(|()| sync_directory(&self.data_directory))
            .and_then(|()| sync_directory(&self.data_directory.join(INCOMING)))
            .map_err(|source| StagingError::Io { path: install, source })
    }
}

fn file(staging: &Path, database: &ManifestDatabase) -> PathBuf {
    staging.join(DATABASES).join(format!("{}.sqlite3", database.id))
}

/// A crash during [`checksum::rename`] leaves a database file without its checksums.
fn is_staged(file: &Path) -> bool {
    file.exists() && checksum::path(file).exists()
}

/// Reads the manifest from a snapshot directory.
pub(super) fn read_manifest(directory: &Path) -> Result<Manifest, ManifestError> {
    let bytes = std::fs::read(directory.join(MANIFEST)).map_err(|error| ManifestError::Unread(error.to_string()))?;
    Manifest::decode(without_checksum(&bytes).ok_or(ManifestError::Corrupt)?)
}

/// Reads the reused databases from the directory of a scheduled snapshot.
pub(super) fn read_reused(directory: &Path) -> Result<Vec<DatabaseId>, ManifestError> {
    let bytes = if_exists(std::fs::read(directory.join(REUSED)));
    let bytes = bytes.map_err(|error| ManifestError::Unread(error.to_string()))?.unwrap_or_default();
    without_checksum(&bytes).and_then(|bytes| postcard::from_bytes(bytes).ok()).ok_or(ManifestError::Corrupt)
}
