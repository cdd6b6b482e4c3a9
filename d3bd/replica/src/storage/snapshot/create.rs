//! Takes a snapshot: the engine copies its databases, and the copies become blobs.

use std::collections::HashMap;
use std::io;

use d3b::{BlobReference, DatabaseId, Slot};
use d3b_engine::snapshot::{Copied, Pace};
use d3b_engine::{SnapshotError, SnapshotSource};
use d3b_paxos::types::{Configuration, Record};

use super::{Manifest, ManifestDatabase};
use crate::storage::blobs::{BlobStore, Kept};
use crate::storage::copies::Temporary;

/// Why this replica cannot take a snapshot. Another replica may be able to.
#[derive(Debug, thiserror::Error)]
pub enum TakeError {
    #[error("no entry is applied yet")]
    Empty,
    /// The caller gave the record of another slot.
    #[error("the given log record is not that of slot {0}")]
    WrongRecord(Slot),
    /// The database may have been copied before its corruption was found.
    #[error("a database was fenced while the snapshot was taken")]
    Fenced,
    #[error(transparent)]
    Copy(#[from] SnapshotError),
    #[error("a copy cannot be written to the blob store")]
    Blobs(#[source] io::Error),
}

/// A snapshot that was taken. Its files are protected from garbage collection until this is dropped.
#[derive(Debug)]
pub struct Taken {
    pub manifest: Manifest,
    /// The blob that holds the manifest.
    pub reference: BlobReference,
    /// Protects the manifest and every file.
    pub(super) kept: Vec<Kept>,
}

/// Takes a snapshot. Databases that have not changed since the snapshot `earlier` are not copied again. Blocks until
/// the copies are made; `pace` is called after each piece and may sleep.
///
/// # Errors
/// See [`TakeError`]. Garbage collection deletes the copies that were made by then.
pub fn make_snapshot(
    source: &SnapshotSource,
    record: Record,
    configuration: Configuration,
    blobs: &BlobStore,
    earlier: Option<&Manifest>,
    pace: Pace<'_>,
) -> Result<Taken, TakeError> {
    let slot = source.slot();
    if slot == Slot::ZERO {
        return Err(TakeError::Empty);
    }
    if record.slot != slot {
        return Err(TakeError::WrongRecord(slot));
    }
    let known = earlier.into_iter().flat_map(|manifest| &manifest.databases);
    let known: HashMap<(DatabaseId, Slot), BlobReference> =
        known.map(|database| ((database.id, database.slot), database.file)).collect();
    let mut kept = Vec::new();
    let mut databases = Vec::new();
    let mut add = |copied: Copied, to: Temporary, pace: Pace<'_>| -> Result<(), TakeError> {
        let Copied { id, name, slot, fingerprint, written, .. } = copied;
        let (file, keep) = if written {
            blobs.import_database(&to.0, pace).map_err(TakeError::Blobs)?
        } else {
            let file = known[&(id, slot)];
            (file, blobs.keep(&file.digest))
        };
        kept.push(keep);
        databases.push(ManifestDatabase { id, name, slot, fingerprint: fingerprint.0, file });
        Ok(())
    };
    let to = Temporary::new(blobs);
    let (catalogue, listed) = source.copy_catalogue(&to.0, pace)?;
    add(catalogue, to, pace)?;
    for one in listed {
        let to = Temporary::new(blobs);
        // This relies on garbage collection not deleting the file between this check and `keep` above.
        let is_known = |slot| known.get(&(one.id(), slot)).is_some_and(|file| blobs.contains(&file.digest));
        match source.copy(&one, &to.0, is_known, pace) {
            Err(corrupt @ SnapshotError::Corrupt { .. }) if source.accepts_corrupt() => {
                tracing::warn!(problem = %corrupt, "a database is left out of a snapshot");
            }
            copied => add(copied?, to, pace)?,
        }
    }
    let manifest = Manifest { slot, record, configuration, databases };
    let (reference, keep) = blobs.put(&manifest.encode()).map_err(TakeError::Blobs)?;
    kept.push(keep);
    Ok(Taken { manifest, reference, kept })
}
