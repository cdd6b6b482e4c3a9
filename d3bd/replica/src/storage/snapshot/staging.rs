//! Stages a snapshot's files as they are fetched.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::{Path, PathBuf};

use d3b::api::ByteSize;
use d3b::fs::{if_exists, sync_directory};
use d3b::{BlobReference, DatabaseId, Digest, Slot};
use d3b_engine::checksum;

use super::{Manifest, ManifestDatabase, ManifestError, is_scheduled, transfer};
use crate::storage::blobs::BlobStore;
use crate::storage::disk::{DiskSpace, with_checksum, without_checksum, write_atomically};
use crate::storage::markers;

/// Directory of the snapshot that is being fetched.
pub(super) const INCOMING: &str = "incoming";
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
    #[error("the disk is too small for the snapshot: {} more must be free", ByteSize(*.0))]
    NoSpace(u64),
    #[error("{0} snapshot files are missing")]
    Incomplete(usize),
    #[error("another snapshot is already scheduled for installation")]
    Scheduled,
    #[error("the replica was quarantined, so it cannot reuse its own databases")]
    Quarantined,
}

/// What the installation does about a database.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Staged {
    /// It installs the fetched file, which has this last applied slot.
    Fetched(Slot),
    /// It keeps this replica's file, which is in the snapshot's state.
    Reused,
    /// The replica starts without a file, and repairs the database.
    Omitted,
}

/// A snapshot being staged in `DATA/incoming/`. Which of its files are complete is only known in memory. After a crash, or for
/// another snapshot, they are fetched again, which [only sends the blocks that differ](transfer).
#[derive(Debug)]
pub struct Staging {
    data_directory: PathBuf,
    path: PathBuf,
    /// The digest of the manifest.
    pub(super) digest: Digest,
    pub(super) manifest: Manifest,
    pub(super) staged: BTreeMap<DatabaseId, Staged>,
}

impl Staging {
    /// Starts staging a snapshot whose manifest is in the blob store. Deletes the leftovers that it has no use for.
    ///
    /// # Errors
    ///
    /// Fails if the manifest is invalid, a directory cannot be created, or another snapshot is scheduled for
    /// installation.
    pub fn begin(data_directory: &Path, reference: &BlobReference, blobs: &BlobStore) -> Result<Staging, StagingError> {
        if is_scheduled(data_directory) {
            return Err(StagingError::Scheduled);
        }
        let staging = Staging {
            data_directory: data_directory.to_owned(),
            path: data_directory.join(INCOMING),
            digest: reference.digest,
            manifest: Manifest::load(blobs, reference)?,
            staged: BTreeMap::new(),
        };
        std::fs::create_dir_all(staging.path.join(DATABASES)).map_err(staging.failed())?;
        staging.remove_unused_files()?;
        Ok(staging)
    }

    fn failed(&self) -> impl Fn(io::Error) -> StagingError + use<> {
        let path = self.path.clone();
        move |source| StagingError::Io { path: path.clone(), source }
    }

    fn remove_unused_files(&self) -> Result<(), StagingError> {
        let ids = self.manifest.databases.iter().map(|database| database.id).chain([DatabaseId::catalogue()]);
        let used = ids.filter(|id| !matches!(self.staged.get(id), Some(Staged::Reused | Staged::Omitted)));
        let used: BTreeSet<PathBuf> = used.flat_map(|id| [checksum::path(&self.file(id)), self.file(id)]).collect();
        let remove = || {
            let entries = std::fs::read_dir(self.path.join(DATABASES))?.collect::<io::Result<Vec<_>>>()?;
            let paths = entries.iter().map(std::fs::DirEntry::path);
            paths.filter(|path| !used.contains(path)).try_for_each(std::fs::remove_file)
        };
        remove().map_err(self.failed())
    }

    /// Returns where a database is fetched to.
    pub(super) fn file(&self, id: DatabaseId) -> PathBuf {
        database_file(&self.path, id)
    }

    /// Returns the databases that still have to be fetched, except for the catalogue.
    pub fn missing(&self) -> impl Iterator<Item = &ManifestDatabase> {
        self.manifest.databases.iter().filter(|database| !self.staged.contains_key(&database.id))
    }

    /// Checks that the disk can hold the missing databases once the installation has deleted this replica's old ones. Until
    /// then, some may not fit, and are [omitted](Staged::Omitted). Blocks.
    ///
    /// # Errors
    ///
    /// Fails if the disk is too small.
    pub(super) fn check_space(&self) -> Result<(), StagingError> {
        self.remove_unused_files()?;
        let size = |path: PathBuf| path.metadata().map_or(0, |file| file.len());
        let needed: u64 = self.missing().map(|it| it.size.saturating_sub(size(self.file(it.id)))).sum();
        let omitted = self.manifest.databases.iter().filter(|it| self.staged.get(&it.id) == Some(&Staged::Omitted));
        let needed = needed.saturating_add(omitted.map(|it| it.size).sum());
        let reused = self.staged.iter().filter(|(_, staged)| **staged == Staged::Reused);
        let kept: BTreeSet<PathBuf> = reused.map(|(id, _)| database_file(&self.data_directory, *id)).collect();
        let old = if_exists(std::fs::read_dir(self.data_directory.join(DATABASES))).map_err(self.failed())?;
        let old = old.into_iter().flatten().flatten().map(|entry| entry.path());
        let freed: u64 = old.filter(|path| !kept.contains(path)).map(size).sum();
        match DiskSpace::of(&self.path).map_err(self.failed())?.shortage(needed).saturating_sub(freed) {
            0 => Ok(()),
            bytes => Err(StagingError::NoSpace(bytes)),
        }
    }

    /// Moves the catalogue from the blob store into the snapshot. Blocks.
    ///
    /// # Errors
    ///
    /// Fails if it is missing or corrupt, or cannot be moved.
    pub fn stage_catalogue(&mut self, blobs: &BlobStore) -> Result<(), StagingError> {
        let id = DatabaseId::catalogue();
        let digest = self.manifest.catalogue.digest;
        blobs.take_out(&digest, &self.file(id)).map_err(self.failed())?;
        self.stage(id, &digest, self.manifest.catalogue_slot)
    }

    /// Verifies a fetched [file](Staging::file), whose last applied slot is `slot`. Blocks.
    ///
    /// # Errors
    ///
    /// Fails if it is corrupt or its checksums cannot be written.
    pub fn stage(&mut self, id: DatabaseId, digest: &Digest, slot: Slot) -> Result<(), StagingError> {
        transfer::seal(&self.file(id), digest).map_err(self.failed())?;
        self.staged.insert(id, Staged::Fetched(slot));
        Ok(())
    }

    /// Makes the snapshot's directory durable and ready to install. Blocks.
    ///
    /// # Errors
    ///
    /// Fails if a file is missing, a slot is invalid, or on a file system error.
    pub fn finish(&self) -> Result<(), StagingError> {
        let missing = self.missing().count() + usize::from(!self.staged.contains_key(&DatabaseId::catalogue()));
        if missing > 0 {
            return Err(StagingError::Incomplete(missing));
        }
        self.remove_unused_files()?;
        // A database may have applied more entries before it was sent.
        let mut manifest = self.manifest.clone();
        for database in &mut manifest.databases {
            if let Staged::Fetched(slot) = self.staged[&database.id] {
                database.slot = slot;
            }
        }
        manifest.check().map_err(ManifestError::Inconsistent)?;
        let reused: Vec<_> = self.staged.iter().filter(|(_, it)| **it == Staged::Reused).map(|(id, _)| id).collect();
        let reused = postcard::to_vec(&reused).expect("serializing to a Vec cannot fail");
        sync_directory(&self.path.join(DATABASES))
            .and_then(|()| write_atomically(&self.path.join(MANIFEST), "new", &with_checksum(manifest.encode())))
            .and_then(|()| write_atomically(&self.path.join(REUSED), "new", &with_checksum(reused)))
            .map_err(self.failed())
    }

    /// Schedules the [finished](Staging::finish) snapshot for installation at the next startup, with a single durable rename.
    /// The replica must then restart: further writes to its log or databases may be lost.
    ///
    /// # Errors
    ///
    /// Fails if another snapshot is already scheduled, a quarantined replica would reuse its databases, or on a file system
    /// error.
    pub fn schedule_install(self) -> Result<(), StagingError> {
        if is_scheduled(&self.data_directory) {
            return Err(StagingError::Scheduled);
        }
        // The installation lifts the quarantine.
        let reuses = self.staged.values().any(|staged| *staged == Staged::Reused);
        if reuses && !matches!(markers::QUARANTINED.read(&self.data_directory), Ok(None)) {
            return Err(StagingError::Quarantined);
        }
        let install = self.data_directory.join(INSTALL);
        std::fs::rename(&self.path, &install).and_then(|()| sync_directory(&self.data_directory)).map_err(self.failed())
    }
}

/// Returns the path of a database in a data directory or a snapshot directory.
pub(crate) fn database_file(directory: &Path, id: DatabaseId) -> PathBuf {
    directory.join(DATABASES).join(format!("{id}.sqlite3"))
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
