//! Opens the engine and recovers from a corrupt catalogue, without which a replica cannot serve anything.
//!
//! A running replica restarts when it detects a checksum mismatch in its catalogue, so this is the only recovery path.

use std::path::Path;

use d3b::Slot;
use d3b::fs::sync_directory;
use d3b_driver::UpgradeMarker;
use d3b_driver::entries::Needed;
use d3b_engine::{Engine, Options};

use crate::fatal::ReplicaError;
use crate::storage::blobs::BlobStore;
use crate::storage::disk::remove_directory;
use crate::storage::entry_blobs::blobs_of;
use crate::storage::log::OpenLog;

/// Directory of the placeholder engine that is used until a snapshot is installed.
const PLACEHOLDER: &str = "databases.empty";
/// Where a lone replica moves its old databases before replaying the log.
const REPLACED: &str = "databases.corrupt";

/// Opens the engine. If the replica must be rebuilt from a peer, also returns the reason; the engine is then empty and
/// rejects all reads.
///
/// # Errors
///
/// Fails if the engine cannot be opened, or if the catalogue is corrupt and cannot be recovered from a peer or the log.
pub(crate) fn open_engine(
    data_dir: &Path,
    options: Options,
    log: &OpenLog,
    blobs: &BlobStore,
    upgrade_marker: UpgradeMarker,
) -> Result<(Engine, Option<String>), ReplicaError> {
    let failed = |source| ReplicaError::Directory { path: data_dir.to_owned(), source };
    let databases = data_dir.join("databases");
    remove_directory(&data_dir.join(PLACEHOLDER)).map_err(failed)?;
    // Every read verifies its pages, and the scrubber begins with the catalogue, so it is only read in full after a failure.
    if !d3b_engine::is_corruption_reported(&databases)
        && let Ok(engine) = Engine::open(&databases, options)
    {
        return Ok((engine, None));
    }
    let Some(reason) = d3b_engine::find_catalogue_corruption(&databases) else {
        return Ok((Engine::open(&databases, options)?, None));
    };
    if log.meta.configuration.as_ref().is_some_and(|configuration| configuration.members.len() > 1) {
        let reason = format!("its catalogue is corrupt: {reason}");
        let engine = Engine::open(&data_dir.join(PLACEHOLDER), options)?;
        // An empty catalogue has no accounts, which would let every client in.
        engine.readers().fence(d3b::DatabaseId::catalogue(), d3b_engine::reader::Fence::Corrupt, &reason);
        return Ok((engine, Some(reason)));
    }
    // A different SQLite version could compute values other than those that clients have seen.
    let is_same_release = upgrade_marker.verified_slot == Slot::ZERO && !upgrade_marker.unverified;
    if !is_same_release || !is_replayable(log, blobs)? {
        return Err(ReplicaError::CorruptCatalogue { reason });
    }
    tracing::error!(reason, "the catalogue is corrupt; moving the databases to {REPLACED} and replaying the log");
    remove_directory(&data_dir.join(REPLACED))
        .and_then(|()| std::fs::rename(&databases, data_dir.join(REPLACED)))
        .and_then(|()| sync_directory(data_dir))
        .map_err(failed)?;
    Ok((Engine::open(&databases, options)?, None))
}

/// Returns whether every entry since slot 1 is available locally, along with the blobs it needs.
fn is_replayable(log: &OpenLog, blobs: &BlobStore) -> Result<bool, ReplicaError> {
    if log.meta.base > Slot(1) {
        return Ok(false);
    }
    for record in log.reader.scan(Slot(1), log.last) {
        let mut needed = blobs_of(&record?, blobs).into_iter();
        if needed.any(|(when, blob)| when == Needed::ToApply && blob.size > 0 && !blobs.contains(&blob.digest)) {
            return Ok(false);
        }
    }
    Ok(true)
}
