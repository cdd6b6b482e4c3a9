//! Restores a backup into an empty cluster, in one entry.
//!
//! The databases get new ids that depend on the entry's key and slot, like those of uploads. So if a file with such an
//! id exists, this entry has created it before a crash, and it is kept. A database that was restored and dropped before
//! has another id.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, BufRead as _, BufReader};
use std::path::{Path, PathBuf};

use d3b::restore::{BYTES_MAX, RestoreManifest};
use d3b::{BlobReference, Code, DatabaseId, DatabaseName, Digest, Rejection, Slot};
use d3b_sqlite::connection::open_immutable;
use d3b_sqlite::error::OperationError;
use rusqlite::Connection;

use super::check::{check_catalogue, check_copy};
use super::install;
use crate::Blobs;
use crate::database::{self, Database};
use crate::error::{ApplyError, InstallError};

/// A backup whose files are all on this replica.
pub(super) struct LocalBackup {
    manifest: RestoreManifest,
    catalogue: PathBuf,
    /// By the old ids.
    databases: BTreeMap<DatabaseId, (BlobReference, PathBuf)>,
}

pub(super) enum Gathered {
    Complete(LocalBackup),
    Missing(BlobReference),
    Refused(Rejection),
}

impl LocalBackup {
    /// Finds and checks the files of a backup. If the catalogue is not empty, they are not even fetched.
    pub fn gather(catalogue: &Database, manifest: BlobReference, blobs: &dyn Blobs) -> Result<Gathered, ApplyError> {
        match super::check_empty(catalogue) {
            Ok(()) => gather(manifest, blobs),
            Err(OperationError::Rejected(rejection)) => Ok(Gathered::Refused(rejection)),
            Err(OperationError::Failed(error)) => Err(error.into()),
        }
    }

    /// Opens the catalogue of the backup. Also returns the names of its databases, by their old ids.
    pub fn open(&self) -> rusqlite::Result<(Connection, BTreeMap<DatabaseId, DatabaseName>)> {
        let names = self.manifest.databases.iter().map(|database| (database.id, database.name.clone())).collect();
        Ok((open_immutable(&self.catalogue)?, names))
    }

    /// Creates the files of all databases, or none. `made` has the new id for each old one.
    pub fn install(
        &self,
        directory: &Path,
        slot: Slot,
        made: &BTreeMap<DatabaseId, DatabaseId>,
    ) -> Result<(), ApplyError> {
        for (old, id) in made {
            let Some((blob, path)) = self.databases.get(old) else {
                return Err(ApplyError::Internal("a database of a backup has no file".to_owned()));
            };
            let Err(error) = install::install_copy(directory, *id, slot, (*blob, path)) else {
                continue;
            };
            if let InstallError::Rejected(_) = error {
                for id in made.values() {
                    let path = database::path(directory, *id);
                    install::remove(&path).map_err(|source| ApplyError::Install(InstallError::Io(path, source)))?;
                }
            }
            return Err(ApplyError::Install(error));
        }
        Ok(())
    }
}

/// Reads the manifest, and finds the files on this replica.
fn gather(reference: BlobReference, blobs: &dyn Blobs) -> Result<Gathered, ApplyError> {
    let Some(path) = blobs.path(&reference.digest) else { return Ok(Gathered::Missing(reference)) };
    let refused = |detail: String| Ok(Gathered::Refused(Rejection::new(Code::BadRequest, detail)));
    if reference.size > BYTES_MAX {
        return refused(format!("the list of a backup's files has {} bytes", reference.size));
    }
    let bytes = std::fs::read(&path).map_err(|error| ApplyError::Install(InstallError::Io(path, error)))?;
    if Digest::of(&bytes) != reference.digest {
        blobs.set_aside(&reference.digest);
        return Ok(Gathered::Missing(reference));
    }
    let manifest = match RestoreManifest::decode(&bytes) {
        Ok(manifest) => manifest,
        Err(error) => return refused(error.to_string()),
    };
    let mut paths = Vec::new();
    for file in manifest.files() {
        match blobs.path(&file.digest) {
            Some(path) => paths.push((file, path)),
            None => return Ok(Gathered::Missing(file)),
        }
    }
    let all = paths.clone();
    let mut paths = paths.into_iter();
    let (_, catalogue) = paths.next().expect("the catalogue is the first of the files");
    let databases: BTreeMap<_, _> = manifest.databases.iter().map(|database| database.id).zip(paths).collect();
    if databases.len() != manifest.databases.len() || databases.contains_key(&DatabaseId::catalogue()) {
        return refused("the list of a backup's files names a database twice".to_owned());
    }
    let backup = LocalBackup { manifest, catalogue, databases };
    let checked = check(&backup);
    // Local corruption must not decide the outcome. If all is accepted, only the catalogue is read without a later digest check.
    for (file, path) in all.iter().take(if checked.is_ok() { 1 } else { all.len() }) {
        let failed = |error| ApplyError::Install(InstallError::Io(path.clone(), error));
        if digest_of(path).map_err(failed)? != file.digest {
            blobs.set_aside(&file.digest);
            return Ok(Gathered::Missing(*file));
        }
    }
    match checked {
        Err(InstallError::Rejected(rejection)) => Ok(Gathered::Refused(rejection)),
        checked => checked.map(|()| Gathered::Complete(backup)).map_err(ApplyError::Install),
    }
}

fn digest_of(path: &Path) -> io::Result<Digest> {
    let mut file = BufReader::with_capacity(256 << 10, File::open(path)?);
    let mut hasher = d3b::Hasher::new();
    while let length @ 1.. = file.fill_buf()?.len() {
        hasher.update(file.buffer());
        file.consume(length);
    }
    Ok(hasher.finish())
}

/// Checks all files before one is installed.
fn check(backup: &LocalBackup) -> Result<(), InstallError> {
    let about = |name: &DatabaseName, error, path: &Path| match InstallError::of_check(error, path) {
        InstallError::Rejected(rejection) => InstallError::Rejected(Rejection {
            detail: format!("the backup's file of {name} cannot be used: {}", rejection.detail),
            ..rejection
        }),
        local => local,
    };
    check_catalogue(&backup.catalogue).map_err(|error| about(&DatabaseName::catalogue(), error, &backup.catalogue))?;
    for restored in &backup.manifest.databases {
        let Some((_, path)) = backup.databases.get(&restored.id) else { continue };
        check_copy(path, restored.id).map_err(|error| about(&restored.name, error, path))?;
    }
    Ok(())
}
