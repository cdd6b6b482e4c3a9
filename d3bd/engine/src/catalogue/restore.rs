//! Restores a backup into an empty cluster, in a single entry.
//!
//! As with uploads, the databases get new IDs derived from the entry's key and slot. If a file with such an ID already
//! exists, this entry created it before a crash, and it is kept. A database that was restored and dropped earlier has a
//! different ID.

use std::collections::BTreeSet;
use std::fs::File;
use std::path::{Path, PathBuf};

use d3b::entry::WriteLimits;
use d3b::fs::hash_file;
use d3b::restore::{BYTES_MAX, RestoreManifest};
use d3b::{BlobReference, Code, DatabaseId, DatabaseName, Digest, Rejection};
use d3b_sqlite::connection::open_immutable;
use d3b_sqlite::error::OperationError;

use crate::Blobs;
use crate::database::apply::atomically;
use crate::database::{self, Database};
use crate::entry::Entry;
use crate::error::{ApplyError, InstallError};
use crate::image::check::check_copy;
use crate::image::install::{self, NewDatabase};

/// Copies the backup's rows into the catalogue, and creates the files of all its databases, or of none. Nothing is fetched unless the
/// catalogue is empty.
///
/// # Errors
///
/// The inner error is for [`conclude_attempt`](crate::database::apply::conclude_attempt). Of the outer errors, only
/// [`InstallError::Rejected`] is an outcome.
pub(super) fn execute(
    catalogue: &mut Database,
    entry: Entry<'_>,
    manifest: BlobReference,
    directory: &Path,
    blobs: &dyn Blobs,
) -> Result<Result<(), OperationError>, ApplyError> {
    if let Err(error) = super::check_empty(catalogue) {
        return Ok(Err(error));
    }
    let (from, files) = locate(manifest, blobs)?;
    let from = open_immutable(&from.path)?;
    let names = files.iter().map(|file| (file.id, file.name.clone())).collect();
    // Released by the commit that follows this entry.
    catalogue.run_own("/*d3b*/SAVEPOINT d3b_change")?;
    // This only copies rows, and all tenants together decide how many there are.
    let unlimited = Entry { limits: Some(WriteLimits { steps: u64::MAX, bytes: u64::MAX }), ..entry };
    let new_ids = match atomically(catalogue, unlimited, false, |to| super::restore(to, &from, &names, entry)) {
        Ok(new_ids) => new_ids,
        Err(error) => return Ok(Err(error)),
    };
    let install = |file: &BackupFile| {
        let new = NewDatabase { directory, id: new_ids[&file.id], created: entry.slot };
        new.install_copy(file.blob, &file.path, &|_| Ok(()))
    };
    let Err(error) = files.iter().try_for_each(install) else { return Ok(Ok(())) };
    catalogue.recorder.discard();
    catalogue.keys_expire_at = None;
    catalogue.run_own("/*d3b*/ROLLBACK TO d3b_change")?;
    if let InstallError::Rejected(_) = error {
        for path in new_ids.values().map(|id| database::path(directory, *id)) {
            install::remove(&path).map_err(|error| InstallError::Io(path, error))?;
        }
    }
    Err(error.into())
}

/// A database of the backup, whose file is on this replica.
struct BackupFile {
    /// Its old ID.
    id: DatabaseId,
    name: DatabaseName,
    blob: BlobReference,
    path: PathBuf,
}

/// Reads the manifest, and checks all files before any is installed. Returns the catalogue and the other databases.
fn locate(reference: BlobReference, blobs: &dyn Blobs) -> Result<(BackupFile, Vec<BackupFile>), InstallError> {
    let find = |blob: BlobReference| blobs.path(&blob.digest).ok_or(InstallError::Missing(blob));
    let rejected = |detail: String| InstallError::Rejected(Rejection::new(Code::BadRequest, detail));
    let path = find(reference)?;
    if reference.size > BYTES_MAX {
        return Err(rejected(format!("the backup manifest is too large: {} bytes", reference.size)));
    }
    let bytes = std::fs::read(&path).map_err(|error| InstallError::Io(path, error))?;
    if Digest::of(&bytes) != reference.digest {
        return Err(InstallError::Corrupt(reference));
    }
    let manifest =
        RestoreManifest::decode(&bytes).map_err(|error| rejected(format!("invalid restore manifest: {error}")))?;
    let databases = manifest.databases.iter().map(|database| (database.id, database.name.clone()));
    let all = std::iter::once((DatabaseId::catalogue(), DatabaseName::catalogue())).chain(databases);
    let mut files = Vec::new();
    for ((id, name), blob) in all.zip(manifest.files()) {
        files.push(BackupFile { id, name, blob, path: find(blob)? });
    }
    if files.iter().map(|file| file.id).collect::<BTreeSet<_>>().len() != files.len() {
        return Err(rejected("the backup manifest lists a database twice".to_owned()));
    }
    let checked = files.iter().try_for_each(check);
    // Local corruption must not decide the outcome. If the checks pass, only the catalogue is used without a later
    // digest check.
    for BackupFile { blob, path, .. } in files.iter().take(if checked.is_ok() { 1 } else { files.len() }) {
        let hasher = File::open(path).and_then(|file| hash_file(&file, &mut |_| Ok(())));
        if hasher.map_err(|error| InstallError::Io(path.clone(), error))?.finish() != blob.digest {
            return Err(InstallError::Corrupt(*blob));
        }
    }
    checked.map(|()| (files.remove(0), files))
}

fn check(file: &BackupFile) -> Result<(), InstallError> {
    let mut checked = check_copy(&file.path, file.id).map_err(|error| InstallError::of_check(error, &file.path));
    if let Err(InstallError::Rejected(rejection)) = &mut checked {
        rejection.detail = format!("invalid backup file for database {}: {}", file.name, rejection.detail);
    }
    checked
}
