//! Snapshot creation: the engine copies its databases, and the copies are stored as blobs.

use std::collections::HashMap;
use std::io;

use d3b::{BlobReference, DatabaseId, Slot};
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
    /// The database may have been copied before that was detected.
    #[error("a database was found to have diverged while the snapshot was being taken")]
    Diverged,
    #[error(transparent)]
    Copy(#[from] DatabaseError),
    #[error("cannot write the manifest to the blob store")]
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
    for (listed, image) in source.images()? {
        let id = listed.id;
        let copied = image.and_then(|image| {
            if id == DatabaseId::catalogue() {
                // The receiver needs the files of the parked entries, even if every member has applied them by then.
                pins.extend(image.media()?.iter().map(|file| blobs.pin(&file.digest)));
            }
            let slot = image.slot();
            let fingerprint = image.fingerprint().0;
            let earlier = known.get(&(id, slot)).map(|file| (*file, blobs.pin(&file.digest)));
            let (file, pin) = match earlier.filter(|(file, _)| source.may_reuse(id) && blobs.contains(&file.digest)) {
                Some(earlier) => earlier,
                None => {
                    let to = TempFile::new(blobs);
                    source.copy(&listed, image, &to.0, pace)?;
                    blobs.import_database(&to.0, pace)?
                }
            };
            pins.push(pin);
            Ok(ManifestDatabase { id, name: listed.name, slot, fingerprint, file })
        });
        match copied {
            Err(DatabaseError::Corrupt(reason)) if source.may_omit(id) => {
                tracing::warn!(%reason, "database omitted from the snapshot");
            }
            copied => databases.push(copied?),
        }
    }
    let manifest = Manifest { slot, record, configuration, databases };
    let (reference, pin) = blobs.put(&manifest.encode()).map_err(TakeError::Blobs)?;
    pins.push(pin);
    Ok(Taken { manifest, reference, pins })
}
