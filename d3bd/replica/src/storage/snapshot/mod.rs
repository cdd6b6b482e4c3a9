//! Snapshots, for replicas that need entries that the leader's log no longer holds.
//!
//! 1. A replica that is behind asks a peer. The peer takes a snapshot ([`make_snapshot`]): its engine copies the
//!    databases, the copies become blobs, and a manifest lists them and the slot at which the log continues.
//! 2. The peer publishes the snapshot ([`PublishedSnapshot`]). `DATA/snapshot` names its manifest.
//! 3. The replica fetches manifest and files like any other blob, and collects them in `DATA/incoming/DIGEST/`
//!    ([`Staging`]).
//! 4. When all files are there, one rename to `DATA/install/` decides that the snapshot is used
//!    ([`Staging::schedule_install`]).
//! 5. The next start of the replica puts the snapshot in the place of its databases and of the beginning of its log
//!    ([`install`]).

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
fn write_whole(path: &Path, bytes: &[u8]) -> io::Result<()> {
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
