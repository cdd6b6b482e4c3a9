//! Snapshot creation: the engine copies its databases, and the copies are stored as blobs.

use std::collections::HashMap;
use std::io;

use d3b::{BlobReference, DatabaseId, Slot};
use d3b_engine::snapshot::{Copied, Pace};
use d3b_engine::{SnapshotError, SnapshotSource};
use d3b_paxos::types::{Configuration, Record};

use super::{Manifest, ManifestDatabase};
use crate::storage::blobs::{BlobPin, BlobStore};
use crate::storage::copies::TempFile;

/// An error creating a snapshot. Another replica may still succeed.
#[derive(Debug, thiserror::Error)]
pub enum TakeError {
    #[error("no entry has been applied yet")]
    Empty,
    /// The caller passed the record for a different slot.
    #[error("the log record does not belong to slot {0}")]
    WrongRecord(Slot),
    /// The database may have been copied before its corruption was detected.
    #[error("a database was fenced while the snapshot was being taken")]
    Fenced,
    #[error(transparent)]
    Copy(#[from] SnapshotError),
    #[error("cannot write a database copy to the blob store")]
    Blobs(#[source] io::Error),
}

/// A finished snapshot. Its files are pinned until this is dropped.
#[derive(Debug)]
pub struct Taken {
    pub manifest: Manifest,
    /// The blob that holds the manifest.
    pub reference: BlobReference,
    /// Pins the manifest and every file.
    pub(super) pins: Vec<BlobPin>,
}

/// Takes a snapshot, reusing the copies in `earlier` for unchanged databases. Blocks until done. `pace` is called after
/// each chunk and may sleep.
///
/// # Errors
///
/// See [`TakeError`]. Copies already made are left to garbage collection.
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
    let mut pins = Vec::new();
    let mut databases = Vec::new();
    let mut add = |copied: Copied, to: TempFile, pace: Pace<'_>| -> Result<(), TakeError> {
        let Copied { id, name, slot, fingerprint, written, .. } = copied;
        let (file, pin) = if written {
            blobs.import_database(&to.0, pace).map_err(TakeError::Blobs)?
        } else {
            let file = known[&(id, slot)];
            (file, blobs.pin(&file.digest))
        };
        pins.push(pin);
        databases.push(ManifestDatabase { id, name, slot, fingerprint: fingerprint.0, file });
        Ok(())
    };
    let to = TempFile::new(blobs);
    let (catalogue, listed) = source.copy_catalogue(&to.0, pace)?;
    add(catalogue, to, pace)?;
    for one in listed {
        let to = TempFile::new(blobs);
        // This relies on garbage collection not deleting the file between this check and `pin` above.
        let is_known = |slot| known.get(&(one.id(), slot)).is_some_and(|file| blobs.contains(&file.digest));
        match source.copy(&one, &to.0, is_known, pace) {
            Err(corrupt @ SnapshotError::Corrupt { .. }) if source.accepts_corrupt() => {
                tracing::warn!(reason = %corrupt, "database omitted from the snapshot");
            }
            copied => add(copied?, to, pace)?,
        }
    }
    let manifest = Manifest { slot, record, configuration, databases };
    let (reference, pin) = blobs.put(&manifest.encode()).map_err(TakeError::Blobs)?;
    pins.push(pin);
    Ok(Taken { manifest, reference, pins })
}
