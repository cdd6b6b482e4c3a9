//! Installs a fetched snapshot at the start of the process:
//!
//! 1. The log begins anew at the snapshot's slot, in one transaction.
//! 2. Renames put the snapshot's databases in the place of the old ones.
//! 3. What is left of the old databases and of the snapshot's directory is deleted.
//!
//! Every step is idempotent. After a crash between two steps, the next start continues.

use std::io;
use std::path::{Path, PathBuf};

use d3b::Slot;

use super::staging::{DATABASES, INSTALL, MANIFEST, read_manifest};
use super::{ManifestError, remove_directory, sync_directory};
use crate::storage::disk::if_exists;
use crate::storage::log::{Locked, LogError};

/// The name of the directory with the replaced databases until it is deleted.
const OLD: &str = "databases.old";

/// Why the snapshot cannot be installed.
#[derive(Debug, thiserror::Error)]
pub enum SnapshotInstallError {
    #[error("the manifest in {} cannot be used", path.display())]
    Manifest {
        path: PathBuf,
        #[source]
        source: ManifestError,
    },
    #[error("the log cannot begin anew at a snapshot")]
    Log(#[from] LogError),
    #[error("the snapshot in {} cannot be put in place", path.display())]
    Io {
        path: PathBuf,
        #[source]
        source: io::Error,
    },
}

/// Installs the snapshot in `DATA/install/`, if there is one, and returns its slot. The caller must not have opened the
/// log or the databases yet.
///
/// # Errors
/// See [`SnapshotInstallError`]. The next start tries again.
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
    // The snapshot's databases are moved last. As long as they are here, all steps are repeated.
    if path.join(DATABASES).exists() {
        let manifest = match read_manifest(&path) {
            Err(ManifestError::Corrupt) => {
                tracing::error!("the manifest of a fetched snapshot is corrupt; deleting the snapshot");
                return clean(&data, &path, step).map(|()| None).map_err(failed);
            }
            read => read.map_err(|source| SnapshotInstallError::Manifest { path: path.clone(), source })?,
        };
        step().map_err(failed)?;
        if log.begin_at(&manifest.beginning())? {
            // The old databases may be the reason of a quarantine. They are about to be replaced, so the quarantine
            // ends, and the snapshot that was made of them is withdrawn. If this process ends here, the next one repeats
            // this.
            super::published::withdraw(&data).map_err(failed)?;
            crate::storage::quarantine::remove(&data).map_err(failed)?;
            move_databases(&data, &path, step).map_err(failed)?;
            installed = Some(manifest.slot);
            tracing::info!(slot = %manifest.slot, databases = manifest.databases.len(), "installed a snapshot");
        } else {
            tracing::warn!(slot = %manifest.slot, "a fetched snapshot is older than the log base, and is deleted");
        }
    }
    clean(&data, &path, step).map_err(failed)?;
    Ok(installed)
}

fn move_databases(data: &Path, install: &Path, step: &mut dyn FnMut() -> io::Result<()>) -> io::Result<()> {
    let databases = data.join(DATABASES);
    let old = data.join(OLD);
    if databases.exists() {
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
    // If the snapshot was not installed, its databases are still here. They go before the manifest: the next start
    // would take databases without a manifest for damage.
    remove_directory(&install.join(DATABASES))?;
    step()?;
    if_exists(std::fs::remove_file(install.join(MANIFEST)))?;
    step()?;
    remove_directory(install)?;
    sync_directory(data)
}
