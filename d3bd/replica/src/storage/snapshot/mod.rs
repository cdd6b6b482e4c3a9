//! Snapshots, for catching up replicas that need entries the leader has already compacted.
//!
//! 1. A lagging replica asks a peer for a snapshot. The peer copies its databases into blobs and writes a manifest that
//!    lists them and the slot at which the log continues ([`make_snapshot`]).
//! 2. The peer publishes the snapshot ([`PublishedSnapshot`]). `DATA/snapshot` points to its manifest.
//! 3. The replica fetches the manifest and files like any other blobs, and stages them in `DATA/incoming/DIGEST/`
//!    ([`Staging`]).
//! 4. Once all files are staged, a rename to `DATA/install/` commits to the snapshot ([`Staging::schedule_install`]).
//! 5. At its next startup, the replica replaces its databases and the start of its log with the snapshot ([`install`]).

mod create;
pub(crate) mod exchange;
mod install;
mod manifest;
mod published;
mod staging;
#[cfg(test)]
mod tests;

use std::fs::File;
use std::io::{self, Write as _};
use std::path::Path;

pub use create::{TakeError, Taken, make_snapshot};
pub use install::{SnapshotInstallError, install};
pub use manifest::{Manifest, ManifestDatabase, ManifestError};
pub use published::{PublishedSnapshot, Reservation};
pub use staging::Staging;
#[cfg(test)]
pub use staging::StagingError;

use crate::storage::disk::{if_exists, sync_directory};

/// Replaces a small file atomically and durably.
fn write_atomically(path: &Path, bytes: &[u8]) -> io::Result<()> {
    let temporary = path.with_extension("new");
    let mut file = File::create(&temporary)?;
    file.write_all(bytes)?;
    file.sync_all()?;
    std::fs::rename(&temporary, path)?;
    path.parent().map_or(Ok(()), sync_directory)
}

/// Removes a directory with its contents, if it exists.
fn remove_directory(path: &Path) -> io::Result<()> {
    if_exists(std::fs::remove_dir_all(path)).map(drop)
}
