//! Takes a snapshot: the engine copies its databases, and the copies become blobs.

use std::collections::HashMap;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};

use d3b::{BlobReference, DatabaseId, Slot};
use d3b_engine::snapshot::{Copied, Pace};
use d3b_engine::{SnapshotError, SnapshotSource};
use d3b_paxos::types::{Configuration, Record};

use super::{Manifest, ManifestDatabase};
use crate::blobs::{BlobStore, Kept};

/// Why this replica cannot take a snapshot. Another replica may be able to.
#[derive(Debug, thiserror::Error)]
pub enum TakeError {
    #[error("no entry is applied yet")]
    Empty,
    /// The caller gave the record of another slot.
    #[error("the given log record is not that of slot {0}")]
    WrongRecord(Slot),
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
    let known = known.map(|database| ((database.id, database.slot), database.file)).collect();
    let mut taking = SnapshotDraft { blobs, known, pace, kept: Vec::new(), databases: Vec::new() };
    let listed = taking.add(|to, _, pace| source.copy_catalogue(to, pace))?;
    for one in listed {
        let added = taking.add(|to, known, pace| {
            let copied = source.copy(&one, to, |slot| known(one.id(), slot), pace)?;
            Ok((copied, ()))
        });
        match added {
            Err(TakeError::Copy(damaged @ SnapshotError::Damaged { .. })) if source.accepts_damaged() => {
                tracing::warn!(problem = %damaged, "a database is left out of a snapshot");
            }
            added => added?,
        }
    }
    let SnapshotDraft { mut kept, databases, .. } = taking;
    let manifest = Manifest { slot, record, configuration, databases };
    let (reference, keep) = write(blobs, &manifest.encode()).map_err(TakeError::Blobs)?;
    kept.push(keep);
    Ok(Taken { manifest, reference, kept })
}

fn write(blobs: &BlobStore, bytes: &[u8]) -> io::Result<(BlobReference, Kept)> {
    let keep = blobs.keep(&d3b::Digest::of(bytes));
    let mut writer = blobs.writer(bytes.len() as u64)?;
    writer.write(bytes)?;
    Ok((writer.finish()?, keep))
}

/// The state of a snapshot while it is taken.
struct SnapshotDraft<'a> {
    blobs: &'a BlobStore,
    known: HashMap<(DatabaseId, Slot), BlobReference>,
    pace: Pace<'a>,
    kept: Vec<Kept>,
    databases: Vec<ManifestDatabase>,
}

impl SnapshotDraft<'_> {
    fn add<T>(
        &mut self,
        copy: impl FnOnce(&Path, &dyn Fn(DatabaseId, Slot) -> bool, Pace<'_>) -> Result<(Copied, T), SnapshotError>,
    ) -> Result<T, TakeError> {
        let to = Temporary::new(self.blobs);
        let (blobs, pace) = (self.blobs, &mut self.pace);
        let mut paced = |bytes| {
            blobs.room()?.for_file(bytes)?;
            pace(bytes)
        };
        // This relies on garbage collection not deleting the file between this check and `keep` below.
        let known = |id, slot| self.known.get(&(id, slot)).is_some_and(|file| blobs.contains(&file.digest));
        let (copied, rest) = copy(&to.0, &known, &mut paced)?;
        let Copied { id, name, slot, fingerprint, written, damage: _ } = copied;
        let (file, kept) = if written {
            blobs.import(&to.0, &mut paced).map_err(TakeError::Blobs)?
        } else {
            let file = self.known[&(id, slot)];
            (file, blobs.keep(&file.digest))
        };
        self.kept.push(kept);
        self.databases.push(ManifestDatabase { id, name, slot, fingerprint: fingerprint.0, file });
        Ok(rest)
    }
}

/// The path of a temporary file, which is removed when this is dropped.
#[derive(Debug)]
pub(crate) struct Temporary(pub(crate) PathBuf);

impl Temporary {
    pub(crate) fn new(blobs: &BlobStore) -> Temporary {
        static NEXT: AtomicU64 = AtomicU64::new(0);
        let number = NEXT.fetch_add(1, Ordering::Relaxed);
        Temporary(blobs.temporary_directory().join(format!("snapshot-{}-{number}", std::process::id())))
    }
}

impl Drop for Temporary {
    fn drop(&mut self) {
        // A file that cannot be removed now is removed at the next start.
        for suffix in ["", "-journal", "-wal", "-shm"] {
            let mut path = self.0.clone().into_os_string();
            path.push(suffix);
            let _ = std::fs::remove_file(path);
        }
    }
}
