//! Collects the files of a snapshot while they are fetched.

use std::io;
use std::path::{Path, PathBuf};

use d3b::{BlobReference, Digest};
use d3b_engine::checksum;

use super::{Manifest, ManifestDatabase, ManifestError, remove_directory, sync_directory, write_whole};
use crate::storage::blobs::BlobStore;
use crate::storage::disk::{with_checksum, without_checksum};

/// The directory in which snapshots are collected.
const INCOMING: &str = "incoming";
/// The directory of the snapshot that the next start installs.
pub(super) const INSTALL: &str = "install";
/// The manifest in the directory of a snapshot.
pub(super) const MANIFEST: &str = "manifest";
/// The databases in the directory of a snapshot. Their files have the same names as in the data directory.
pub(super) const DATABASES: &str = "databases";

/// Why a snapshot cannot be collected.
#[derive(Debug, thiserror::Error)]
pub enum StagingError {
    #[error("the snapshot's manifest cannot be used")]
    Manifest(#[from] ManifestError),
    #[error("{} cannot be written", path.display())]
    Io {
        path: PathBuf,
        #[source]
        source: io::Error,
    },
    #[error("the file of database {} has {found} bytes, and the manifest says {}", .database.id, .database.file.size)]
    Size {
        /// The database as the manifest lists it.
        database: Box<ManifestDatabase>,
        /// The size of the fetched file, in bytes.
        found: u64,
    },
    #[error("{0} files of the snapshot are missing")]
    Incomplete(usize),
    /// The next start installs another snapshot.
    #[error("another snapshot is about to be installed")]
    Scheduled,
}

/// A snapshot that is being collected. `DATA/incoming/DIGEST/` holds its manifest and, in `databases/`, the files that
/// are here. After a crash at any point, [`Staging::begin`] continues.
#[derive(Debug)]
pub struct Staging {
    data_directory: PathBuf,
    path: PathBuf,
    manifest: Manifest,
}

impl Staging {
    /// Begins or continues to collect a snapshot whose manifest is in the blob store. Takes over equal files of other
    /// snapshots that were being collected, and deletes the rest of those.
    ///
    /// # Errors
    /// The manifest is not valid, a directory cannot be created, or the next start installs another snapshot.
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
            write_whole(&self.path.join(MANIFEST), &with_checksum(self.manifest.encode()))?;
        }
        let entries = std::fs::read_dir(incoming)?.collect::<io::Result<Vec<_>>>()?;
        for other in entries.iter().map(std::fs::DirEntry::path).filter(|path| *path != self.path) {
            self.inherit(&other)?;
            remove_directory(&other)?;
        }
        Ok(())
    }

    /// Takes over the files of another snapshot that this one has too.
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

    /// The files that are still to be fetched.
    #[must_use]
    pub fn missing(&self) -> Vec<BlobReference> {
        let missing = self.manifest.databases.iter().filter(|database| !file(&self.path, database).exists());
        missing.map(|database| database.file).collect()
    }

    /// Moves a fetched file from the blob store into the snapshot. The blob store has verified its digest. Does nothing
    /// if the file is not in the blob store or does not belong to the snapshot.
    ///
    /// # Errors
    /// The file has the wrong size or cannot be moved.
    pub fn stage(&self, digest: &Digest, blobs: &BlobStore) -> Result<(), StagingError> {
        for database in self.manifest.databases.iter().filter(|database| database.file.digest == *digest) {
            let to = file(&self.path, database);
            let failed = |source| StagingError::Io { path: to.clone(), source };
            let Some(from) = blobs.path(digest) else { continue };
            let found = std::fs::metadata(&from).map_err(failed)?.len();
            if found != database.file.size {
                return Err(StagingError::Size { database: Box::new(database.clone()), found });
            }
            // The checksums come first: a staged file counts as complete.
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

    /// Decides that the next start installs this snapshot. This is one rename, which is durable when this returns. The
    /// replica must restart after that: what it still writes to its log or databases may be lost.
    ///
    /// # Errors
    /// A file is missing, the next start already installs another snapshot, or the file system failed.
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

/// Reads the manifest in the directory of a snapshot.
pub(super) fn read_manifest(directory: &Path) -> Result<Manifest, ManifestError> {
    let bytes = std::fs::read(directory.join(MANIFEST)).map_err(|error| ManifestError::Unread(error.to_string()))?;
    Manifest::decode(without_checksum(&bytes).ok_or(ManifestError::Corrupt)?)
}
