//! Snapshots, for catching up replicas that need entries the leader has already compacted.
//!
//! 1. A lagging replica asks a peer for a snapshot. The peer copies its databases into blobs and writes a manifest that
//!    lists them and the slot at which the log continues ([`make_snapshot`]).
//! 2. The peer publishes the snapshot ([`PublishedSnapshot`]). `DATA/snapshot` points to its manifest.
//! 3. The replica fetches the manifest and files like any other blobs, and stages them in `DATA/incoming/DIGEST/`
//!    ([`Staging`]). It skips the databases that it already has in the same state, unless it is being rebuilt.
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

pub use create::{TakeError, Taken, make_snapshot};
pub use install::{SnapshotInstallError, install};
pub use manifest::{Manifest, ManifestDatabase, ManifestError};
pub use published::{PublishedSnapshot, Reservation};
pub use staging::Staging;
#[cfg(test)]
pub use staging::StagingError;
