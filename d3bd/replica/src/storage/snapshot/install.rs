//! Installs a fetched snapshot at startup:
//!
//! 1. Move the log base to the snapshot's slot, in one transaction.
//! 2. Move the files of reused databases into the snapshot.
//! 3. Swap in the snapshot's databases by renaming directories.
//! 4. Delete the old databases and the rest of the snapshot's directory.
//!
//! Every step is idempotent, so the next startup resumes after a crash.

use std::io;
use std::path::{Path, PathBuf};

use d3b::fs::{if_exists, sync_directory};
use d3b::{DatabaseId, Slot};

use super::ManifestError;
use super::staging::{DATABASES, INSTALL, MANIFEST, read_manifest, read_reused};
use crate::storage::disk::remove_directory;
use crate::storage::log::{Locked, LogError};

/// Directory that holds the replaced databases until they are deleted.
const OLD: &str = "databases.old";

/// An error installing a snapshot.
#[derive(Debug, thiserror::Error)]
pub enum SnapshotInstallError {
    #[error("unusable manifest in {}", path.display())]
    Manifest { path: PathBuf, source: ManifestError },
    #[error("cannot move the log base to the snapshot")]
    Log(#[from] LogError),
    #[error("cannot install the snapshot in {}", path.display())]
    Io { path: PathBuf, source: io::Error },
}

/// Returns whether a snapshot waits to be installed.
#[must_use]
pub fn is_scheduled(data_directory: &Path) -> bool {
    data_directory.join(INSTALL).exists()
}

/// Installs the snapshot in `DATA/install/`, if any, and returns its slot. Must be called before the log is started or
/// the databases are opened.
///
/// # Errors
///
/// See [`SnapshotInstallError`]. The next startup retries.
pub fn install(log: &mut Locked) -> Result<Option<Slot>, SnapshotInstallError> {
    install_by_steps(log, &mut || Ok(()))
}

/// Like [`install`], but calls `step` before each step. Tests return an error from it to simulate a crash.
pub(super) fn install_by_steps(
    log: &mut Locked,
    step: &mut dyn FnMut() -> io::Result<()>,
) -> Result<Option<Slot>, SnapshotInstallError> {
    let data = log.directory().to_owned();
    let path = data.join(INSTALL);
    if !path.exists() {
        return Ok(None);
    }
    let failed = |source| SnapshotInstallError::Io { path: path.clone(), source };
    let mut installed = None;
    // The databases are moved last, so all steps are repeated as long as they are still here.
    if path.join(DATABASES).exists() {
        let (manifest, reused) = match read_manifest(&path).and_then(|manifest| Ok((manifest, read_reused(&path)?))) {
            Err(ManifestError::Corrupt) => {
                tracing::error!("the manifest of a fetched snapshot is corrupt; deleting the snapshot");
                return clean(&data, &path, step).map(|()| None).map_err(failed);
            }
            read => read.map_err(|source| SnapshotInstallError::Manifest { path: path.clone(), source })?,
        };
        step().map_err(failed)?;
        if log.begin_at(&manifest.beginning())? {
            // The old databases are about to be replaced, so lift any quarantine they caused and withdraw the snapshot
            // made from them. After a crash here, the next process repeats this.
            super::published::withdraw(&data).map_err(failed)?;
            crate::storage::markers::QUARANTINED.remove(&data).map_err(failed)?;
            move_databases(&data, &path, &reused, step).map_err(failed)?;
            installed = Some(manifest.slot);
            let databases = manifest.databases.len() + 1;
            tracing::info!(slot = %manifest.slot, databases, reused = reused.len(), "installed a snapshot");
        } else {
            tracing::warn!(slot = %manifest.slot, "deleting a fetched snapshot that is older than the log base");
        }
    }
    clean(&data, &path, step).map_err(failed)?;
    Ok(installed)
}

fn move_databases(
    data: &Path,
    install: &Path,
    reused: &[DatabaseId],
    step: &mut dyn FnMut() -> io::Result<()>,
) -> io::Result<()> {
    let databases = data.join(DATABASES);
    let old = data.join(OLD);
    if databases.exists() {
        let staged = install.join(DATABASES);
        for id in reused {
            for name in ["sqlite3", "sqlite3-sums", "sqlite3-wal"].map(|extension| format!("{id}.{extension}")) {
                step()?;
                // An earlier attempt may have moved it, and the WAL is optional.
                if_exists(std::fs::rename(databases.join(&name), staged.join(&name)))?;
            }
        }
        sync_directory(&staged)?;
        sync_directory(&databases)?;
        // An earlier installation may have left its replaced databases behind.
        step()?;
        remove_directory(&old)?;
        step()?;
        std::fs::rename(&databases, &old)?;
    }
    // The first rename must be durable before the second one reuses the name.
    sync_directory(data)?;
    step()?;
    std::fs::rename(install.join(DATABASES), &databases)?;
    sync_directory(data)?;
    sync_directory(install)
}

fn clean(data: &Path, install: &Path, step: &mut dyn FnMut() -> io::Result<()>) -> io::Result<()> {
    step()?;
    remove_directory(&data.join(OLD))?;
    step()?;
    // If the snapshot was not installed, its databases are still here. Delete them before the manifest, because the
    // next startup would treat databases without a manifest as corruption.
    remove_directory(&install.join(DATABASES))?;
    step()?;
    if_exists(std::fs::remove_file(install.join(MANIFEST)))?;
    step()?;
    remove_directory(install)?;
    sync_directory(data)
}
