//! Snapshots, for catching up replicas that need entries the leader has already compacted.
//!
//! 1. A lagging replica asks a peer for a snapshot. The peer copies its catalogue into a blob, and writes a manifest that
//!    lists the other databases and the slot at which the log continues ([`make_snapshot`]).
//! 2. The peer publishes the snapshot ([`PublishedSnapshot`]). `DATA/snapshot` points to its manifest.
//! 3. The replica fetches those two blobs, and [streams](transfer) one database after another into `DATA/incoming/`
//!    ([`Staging`]). It skips the databases that it already has in the same state, unless it is being rebuilt. Those that do
//!    not fit next to its old ones are repaired after step 5.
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
pub(crate) mod transfer;

pub use create::{TakeError, Taken, make_snapshot};
pub use install::{SnapshotInstallError, install, is_scheduled};
pub use manifest::{Manifest, ManifestDatabase, ManifestError};
pub use published::{PublishedSnapshot, Reservation};
pub use staging::Staging;
#[cfg(test)]
pub use staging::StagingError;
pub(crate) use staging::database_file;
