//! Restores a backup into an empty cluster, in one entry.
//!
//! The databases get new ids that depend on the entry's key and slot, like those of uploads. So if a file with such an
//! id exists, this entry has created it before a crash, and it is kept. A database that was restored and dropped before
//! has another id.

use std::collections::BTreeMap;
use std::ops::ControlFlow;
use std::path::{Path, PathBuf};

use d3b::restore::{BYTES_MAX, RestoreManifest};
use d3b::{Answer, BlobReference, Code, DatabaseId, DatabaseName, Rejection};
use d3b_sqlite::connection::open_immutable;
use d3b_sqlite::error::OperationError;

use super::Engine;
use super::error::ApplyError;
use crate::catalogue::check::{check_catalogue, check_copy};
use crate::catalogue::install::{self, InstallError};
use crate::database::apply::{self, Execution, Wait};
use crate::database::{self, Database};
use crate::entry::Entry;
use crate::{Blobs, catalogue};

/// A backup whose files are all on this replica.
struct LocalBackup {
    manifest: RestoreManifest,
    catalogue: PathBuf,
    /// By the old ids.
    databases: BTreeMap<DatabaseId, (BlobReference, PathBuf)>,
}

enum Gathered {
    Complete(LocalBackup),
    Missing(BlobReference),
    Refused(Rejection),
}

impl Engine {
    /// Restores a backup, if the catalogue is empty.
    pub(super) fn restore(
        &mut self,
        entry: Entry<'_>,
        manifest: BlobReference,
        blobs: &dyn Blobs,
    ) -> Result<Execution, ApplyError> {
        if let Some(conclusion) = apply::conclude_by_key(&mut self.catalogue, entry)? {
            return Ok(Execution::Done(conclusion));
        }
        // If the catalogue is not empty, the files are not even fetched.
        let gathered = match catalogue::check_empty(&self.catalogue) {
            Ok(()) => gather(manifest, blobs)?,
            Err(OperationError::Rejected(rejection)) => Gathered::Refused(rejection),
            Err(OperationError::Failed(error)) => return Err(error.into()),
        };
        let backup = match gathered {
            Gathered::Complete(backup) => backup,
            Gathered::Missing(blob) => return Ok(Execution::Waits(Wait::Blob(blob))),
            Gathered::Refused(rejection) => return self.conclude_restore(entry, Err(rejection), manifest),
        };
        match check(&backup) {
            Err(InstallError::Rejected(rejection)) => return self.conclude_restore(entry, Err(rejection), manifest),
            checked => checked.map_err(ApplyError::Install)?,
        }
        let from = open_immutable(&backup.catalogue)?;
        let names: BTreeMap<DatabaseId, DatabaseName> =
            backup.manifest.databases.iter().map(|database| (database.id, database.name.clone())).collect();
        let unique = entry.keyed.key.as_str();
        let rows = |catalogue: &mut Database| catalogue::restore(catalogue, &from, &names, unique, entry.slot);
        let files =
            |engine: &mut Engine, made: &Vec<_>| engine.install_files(entry, &backup, made).map(ControlFlow::Continue);
        match self.change_rows_and_files(entry, blobs, rows, files)? {
            ControlFlow::Continue(restored) => self.conclude_restore(entry, restored.map(|_| ()), manifest),
            ControlFlow::Break(execution) => Ok(execution),
        }
    }

    fn conclude_restore(
        &mut self,
        entry: Entry<'_>,
        restored: Result<(), Rejection>,
        manifest: BlobReference,
    ) -> Result<Execution, ApplyError> {
        let (id, name) = (DatabaseId::catalogue(), DatabaseName::catalogue());
        let outcome = restored.map(|()| Answer::Catalogue { id, name, replaced: false });
        let change = format!("restore {}", manifest.digest);
        Ok(Execution::Done(apply::conclude(&mut self.catalogue, entry, outcome, &change)?))
    }

    /// Creates the files of all databases, or none.
    fn install_files(
        &mut self,
        entry: Entry<'_>,
        backup: &LocalBackup,
        made: &[(DatabaseId, DatabaseId)],
    ) -> Result<(), ApplyError> {
        let directory = self.databases.directory().to_owned();
        for (old, id) in made {
            let Some((blob, path)) = backup.databases.get(old) else {
                return Err(ApplyError::Contradiction("a database of a backup has no file"));
            };
            let Err(error) = install::install_copy(&directory, *id, entry.slot, (*blob, path)) else {
                continue;
            };
            if let InstallError::Rejected(_) = error {
                for (_, id) in made {
                    let path = database::path(&directory, *id);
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
    let mut paths = paths.into_iter();
    let (_, catalogue) = paths.next().expect("the catalogue is the first of the files");
    let databases: BTreeMap<_, _> = manifest.databases.iter().map(|database| database.id).zip(paths).collect();
    if databases.len() != manifest.databases.len() || databases.contains_key(&DatabaseId::catalogue()) {
        return refused("the list of a backup's files names a database twice".to_owned());
    }
    Ok(Gathered::Complete(LocalBackup { manifest, catalogue, databases }))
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
