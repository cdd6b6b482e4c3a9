//! Stages a snapshot's files as they are fetched.

use std::io;
use std::path::{Path, PathBuf};

use d3b::fs::sync_directory;
use d3b::{BlobReference, Digest};
use d3b_engine::checksum;

use super::{Manifest, ManifestDatabase, ManifestError};
use crate::storage::blobs::BlobStore;
use crate::storage::disk::{remove_directory, with_checksum, without_checksum, write_atomically};

/// Directory for staged snapshots.
const INCOMING: &str = "incoming";
/// Directory of the snapshot to install at the next startup.
pub(super) const INSTALL: &str = "install";
/// The manifest file in a snapshot directory.
pub(super) const MANIFEST: &str = "manifest";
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
}

/// A snapshot being staged. `DATA/incoming/DIGEST/` holds its manifest and, under `databases/`, the files fetched so
/// far. [`Staging::begin`] resumes after a crash at any point.
#[derive(Debug)]
pub struct Staging {
    data_directory: PathBuf,
    path: PathBuf,
    manifest: Manifest,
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
        let staging = Staging { data_directory: data_directory.to_owned(), path, manifest };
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
        for database in manifest.databases.iter().filter(|database| self.manifest.databases.contains(database)) {
            let from = file(other, database);
            if is_staged(&from) && !file(&self.path, database).exists() {
                checksum::rename(&from, &file(&self.path, database))?;
            }
        }
        sync_directory(&self.path.join(DATABASES))
    }

    #[must_use]
    pub fn manifest(&self) -> &Manifest {
        &self.manifest
    }

    /// Returns the files that still have to be fetched.
    #[must_use]
    pub fn missing(&self) -> Vec<BlobReference> {
        let missing = self.manifest.databases.iter().filter(|database| !file(&self.path, database).exists());
        missing.map(|database| database.file).collect()
    }

    /// Moves a fetched, verified file from the blob store into the snapshot. Does nothing if the file is not in the
    /// store or not part of the snapshot.
    ///
    /// # Errors
    ///
    /// Fails if the file has the wrong size or cannot be moved.
    pub fn stage(&self, digest: &Digest, blobs: &BlobStore) -> Result<(), StagingError> {
        for database in self.manifest.databases.iter().filter(|database| database.file.digest == *digest) {
            let to = file(&self.path, database);
            let failed = |source| StagingError::Io { path: to.clone(), source };
            let Some(from) = blobs.path(digest) else { continue };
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
            blobs.take_out(digest, &to).map_err(failed)?;
        }
        Ok(())
    }

    /// Schedules this snapshot for installation at the next startup, with a single durable rename. The replica must
    /// then restart: further writes to its log or databases may be lost.
    ///
    /// # Errors
    ///
    /// Fails if a file is missing, another snapshot is already scheduled, or on a file system error.
    pub fn schedule_install(self) -> Result<(), StagingError> {
        let missing = self.missing().len();
        if missing > 0 {
            return Err(StagingError::Incomplete(missing));
        }
        let install = self.data_directory.join(INSTALL);
        if install.exists() {
            return Err(StagingError::Scheduled);
        }
        std::fs::rename(&self.path, &install)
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
