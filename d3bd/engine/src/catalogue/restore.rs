//! Restores a backup into an empty cluster, in a single entry.
//!
//! As with uploads, the databases get new IDs derived from the entry's key and slot. If a file with such an ID already
//! exists, this entry created it before a crash, and it is kept. A database that was restored and dropped earlier has a
//! different ID.

use std::collections::BTreeMap;
use std::fs::File;
use std::path::{Path, PathBuf};

use d3b::fs::hash_file;
use d3b::restore::{BYTES_MAX, RestoreManifest};
use d3b::{BlobReference, Code, DatabaseId, DatabaseName, Digest, Rejection, Slot};
use d3b_sqlite::connection::open_immutable;
use d3b_sqlite::error::OperationError;
use rusqlite::Connection;

use crate::Blobs;
use crate::database::{self, Database};
use crate::error::{ApplyError, InstallError};
use crate::image::check::{check_catalogue, check_copy};
use crate::image::install;

/// A backup whose files are all on this replica.
pub(super) struct LocalBackup {
    manifest: RestoreManifest,
    catalogue: PathBuf,
    /// Keyed by the old IDs.
    databases: BTreeMap<DatabaseId, (BlobReference, PathBuf)>,
}

pub(super) enum BackupLookup {
    Complete(LocalBackup),
    Missing(BlobReference),
    Rejected(Rejection),
}

impl LocalBackup {
    /// Locates and checks the backup's files. Nothing is fetched unless the catalogue is empty.
    ///
    /// # Errors
    ///
    /// Fails if the catalogue or the backup's files cannot be read on this replica.
    pub fn locate(
        catalogue: &Database,
        manifest: BlobReference,
        blobs: &dyn Blobs,
    ) -> Result<BackupLookup, ApplyError> {
        match super::check_empty(catalogue) {
            Ok(()) => locate(manifest, blobs),
            Err(OperationError::Rejected(rejection)) => Ok(BackupLookup::Rejected(rejection)),
            Err(OperationError::Failed(error)) => Err(error.into()),
        }
    }

    /// Opens the backup's catalogue. Also returns the database names, keyed by their old IDs.
    ///
    /// # Errors
    ///
    /// Fails if SQLite cannot open the file.
    pub fn open(&self) -> rusqlite::Result<(Connection, BTreeMap<DatabaseId, DatabaseName>)> {
        let names = self.manifest.databases.iter().map(|database| (database.id, database.name.clone())).collect();
        Ok((open_immutable(&self.catalogue)?, names))
    }

    /// Creates the files of all databases, or of none. `new_ids` maps old IDs to new IDs.
    ///
    /// # Errors
    ///
    /// Fails if a database in the backup has no file, or if its file cannot be installed.
    pub fn install(
        &self,
        directory: &Path,
        slot: Slot,
        new_ids: &BTreeMap<DatabaseId, DatabaseId>,
    ) -> Result<(), ApplyError> {
        for (old, id) in new_ids {
            let Some((blob, path)) = self.databases.get(old) else {
                return Err(ApplyError::Internal("a database in the backup has no file".to_owned()));
            };
            let Err(error) = install::install_copy(directory, *id, slot, *blob, path, &|_| Ok(())) else {
                continue;
            };
            if let InstallError::Rejected(_) = error {
                for id in new_ids.values() {
                    let path = database::path(directory, *id);
                    install::remove(&path).map_err(|source| ApplyError::Install(InstallError::Io(path, source)))?;
                }
            }
            return Err(ApplyError::Install(error));
        }
        Ok(())
    }
}

/// Reads the manifest and locates its files on this replica.
fn locate(reference: BlobReference, blobs: &dyn Blobs) -> Result<BackupLookup, ApplyError> {
    let Some(path) = blobs.path(&reference.digest) else { return Ok(BackupLookup::Missing(reference)) };
    let rejected = |detail: String| Ok(BackupLookup::Rejected(Rejection::new(Code::BadRequest, detail)));
    if reference.size > BYTES_MAX {
        return rejected(format!("the backup manifest is too large: {} bytes", reference.size));
    }
    let bytes = std::fs::read(&path).map_err(|error| ApplyError::Install(InstallError::Io(path, error)))?;
    if Digest::of(&bytes) != reference.digest {
        blobs.set_aside(&reference.digest);
        return Ok(BackupLookup::Missing(reference));
    }
    let manifest = match RestoreManifest::decode(&bytes) {
        Ok(manifest) => manifest,
        Err(error) => return rejected(format!("invalid restore manifest: {error}")),
    };
    let mut paths = Vec::new();
    for file in manifest.files() {
        match blobs.path(&file.digest) {
            Some(path) => paths.push((file, path)),
            None => return Ok(BackupLookup::Missing(file)),
        }
    }
    let all = paths.clone();
    let mut paths = paths.into_iter();
    let (_, catalogue) = paths.next().expect("the catalogue is the first file in the manifest");
    let databases: BTreeMap<_, _> = manifest.databases.iter().map(|database| database.id).zip(paths).collect();
    if databases.len() != manifest.databases.len() || databases.contains_key(&DatabaseId::catalogue()) {
        return rejected("the backup manifest lists a database twice".to_owned());
    }
    let backup = LocalBackup { manifest, catalogue, databases };
    let checked = check(&backup);
    // Local corruption must not decide the outcome. If the checks pass, only the catalogue is used without a later
    // digest check.
    for (file, path) in all.iter().take(if checked.is_ok() { 1 } else { all.len() }) {
        let failed = |error| ApplyError::Install(InstallError::Io(path.clone(), error));
        let hasher = File::open(path).and_then(|file| hash_file(&file, &mut |_| Ok(()))).map_err(failed)?;
        if hasher.finish() != file.digest {
            blobs.set_aside(&file.digest);
            return Ok(BackupLookup::Missing(*file));
        }
    }
    match checked {
        Err(InstallError::Rejected(rejection)) => Ok(BackupLookup::Rejected(rejection)),
        checked => checked.map(|()| BackupLookup::Complete(backup)).map_err(ApplyError::Install),
    }
}

/// Checks all files before any is installed.
fn check(backup: &LocalBackup) -> Result<(), InstallError> {
    let for_database = |name: &DatabaseName, error, path: &Path| match InstallError::of_check(error, path) {
        InstallError::Rejected(rejection) => InstallError::Rejected(Rejection {
            detail: format!("invalid backup file for database {name}: {}", rejection.detail),
            ..rejection
        }),
        local => local,
    };
    check_catalogue(&backup.catalogue)
        .map_err(|error| for_database(&DatabaseName::catalogue(), error, &backup.catalogue))?;
    for restored in &backup.manifest.databases {
        let Some((_, path)) = backup.databases.get(&restored.id) else { continue };
        check_copy(path, restored.id).map_err(|error| for_database(&restored.name, error, path))?;
    }
    Ok(())
}
