//! Snapshot creation: the catalogue is copied into a blob, and the other databases are listed.

use std::io;

use d3b::{BlobReference, Slot};
use d3b_engine::snapshot::Listed;
use d3b_engine::{DatabaseError, Pace, SnapshotSource};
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
    #[error(transparent)]
    Copy(#[from] DatabaseError),
    #[error("cannot write to the blob store")]
    Blobs(#[source] io::Error),
}

/// A finished snapshot. Its files are pinned until this is dropped.
#[derive(Debug)]
pub struct Taken {
    pub manifest: Manifest,
    /// The blob that holds the manifest.
    pub reference: BlobReference,
    /// Pins the manifest, the catalogue, and the files of its parked entries.
    pub(super) pins: Vec<BlobPin>,
}

/// Takes a snapshot. Its databases can be sent for as long as `source` exists. Blocks. `pace` is called after each chunk of
/// the catalogue.
///
/// # Errors
///
/// See [`TakeError`].
pub fn make_snapshot(
    source: &SnapshotSource,
    record: Record,
    configuration: Configuration,
    blobs: &BlobStore,
    pace: Pace<'_>,
) -> Result<Taken, TakeError> {
    let slot = source.slot();
    if slot == Slot::ZERO {
        return Err(TakeError::Empty);
    }
    if record.slot != slot {
        return Err(TakeError::WrongRecord(slot));
    }
    let mut images = source.images()?;
    let (listed, image) = images.next().expect("the catalogue comes first");
    let image = image?;
    let catalogue_slot = image.slot();
    // The receiver needs the files of the parked entries, even if every member has applied them by then.
    let mut pins: Vec<BlobPin> = image.media()?.iter().map(|file| blobs.pin(&file.digest)).collect();
    let to = TempFile::new(blobs);
    source.copy(&listed, image, &to.0, pace)?;
    let (catalogue, pin) = blobs.import_database(&to.0, pace).map_err(TakeError::Blobs)?;
    pins.push(pin);
    let mut databases = Vec::new();
    for (Listed { id, name }, image) in images {
        pace(0).map_err(DatabaseError::Io)?;
        let described = image.and_then(|image| {
            let size = image.size()?;
            Ok(ManifestDatabase { id, name, slot: image.slot(), fingerprint: image.fingerprint().0, size })
        });
        match described {
            Err(DatabaseError::Corrupt(reason)) if source.may_omit(id) => {
                tracing::warn!(%reason, "database omitted from the snapshot");
            }
            described => databases.push(described?),
        }
    }
    databases.sort_by_key(|database| database.id);
    let manifest = Manifest {
        nonce: d3b::random_bytes(),
        slot,
        record,
        configuration,
        catalogue,
        catalogue_slot,
        databases,
        accepts_corrupt: source.accepts_corrupt,
    };
    let (reference, pin) = blobs.for_snapshot().put(&manifest.encode()).map_err(TakeError::Blobs)?;
    pins.push(pin);
    Ok(Taken { manifest, reference, pins })
}
