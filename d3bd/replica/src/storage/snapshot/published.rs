//! The snapshot that this replica has published for replicas that are behind. There is at most one, and it is deleted
//! when no replica has fetched from it for an hour. One that only readers need also goes when it holds too much of the log.

use std::collections::{BTreeMap, HashSet};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::{Duration, Instant};

use d3b::{BlobReference, DatabaseId, Digest, Slot};

use super::{Manifest, Taken, write_whole};
use crate::storage::blobs::{BlobStore, Kept};
use crate::storage::disk::{if_exists, remove_file};

/// The file in the data directory that names the manifest of the published snapshot.
const PUBLISHED: &str = "snapshot";

/// How long a snapshot stays after the last fetch of one of its blobs.
const UNUSED_MAX: Duration = Duration::from_secs(3600);
/// For how long a voter or learner that has asked for a snapshot may need it.
const NEEDED_MAX: Duration = Duration::from_secs(24 * 3600);

/// The published snapshot; clones share it. Its files are protected from garbage collection, also after a restart.
#[derive(Debug, Clone)]
pub struct PublishedSnapshot {
    shared: Arc<SharedSnapshot>,
}

#[derive(Debug)]
struct SharedSnapshot {
    /// The file [`PUBLISHED`].
    path: PathBuf,
    state: Mutex<PublishedState>,
}

#[derive(Debug, Default)]
struct PublishedState {
    current: Option<CurrentSnapshot>,
    /// The slots of the snapshots and backups that are being taken, by the numbers of their reservations.
    reserved: BTreeMap<u64, Slot>,
    /// The number of the last reservation.
    next: u64,
    /// When a voter or learner last asked for a snapshot; `None` if only readers have since the last one was withdrawn.
    needed_at: Option<Instant>,
}

/// Keeps the log from a slot on, for a snapshot or backup that is being taken, until this is dropped.
#[derive(Debug)]
pub struct Reservation {
    shared: Arc<SharedSnapshot>,
    number: u64,
}

impl Drop for Reservation {
    fn drop(&mut self) {
        self.shared.lock().reserved.remove(&self.number);
    }
}

impl SharedSnapshot {
    fn lock(&self) -> MutexGuard<'_, PublishedState> {
        self.state.lock().expect("no panic while held")
    }
}

#[derive(Debug)]
struct CurrentSnapshot {
    reference: BlobReference,
    manifest: Arc<Manifest>,
    /// The digests of the manifest and of all files.
    digests: HashSet<Digest>,
    /// When a replica last fetched one of these blobs.
    used: Instant,
    _kept: Vec<Kept>,
}

/// Withdraws the published snapshot while another one is installed. It was made of the old databases, and these may be
/// the reason for which this replica is rebuilt.
pub(super) fn withdraw(data_directory: &Path) -> io::Result<()> {
    remove_file(&data_directory.join(PUBLISHED))
}

impl PublishedSnapshot {
    /// Takes over the snapshot of the process before, if all of its files are still there.
    ///
    /// # Errors
    /// The file that names the snapshot cannot be read or removed.
    pub fn open(data_directory: &Path, blobs: &BlobStore, now: Instant) -> io::Result<PublishedSnapshot> {
        let path = data_directory.join(PUBLISHED);
        let current =
            if_exists(std::fs::read(&path))?.and_then(|text| load(str::from_utf8(&text).ok()?.trim(), blobs, now));
        let needed_at = current.is_some().then_some(now);
        let state = Mutex::new(PublishedState { current, needed_at, ..PublishedState::default() });
        let published = PublishedSnapshot { shared: Arc::new(SharedSnapshot { path, state }) };
        if published.current().is_none() {
            published.forget()?;
        }
        Ok(published)
    }

    /// Keeps the log from this slot on while a snapshot or a backup is being taken.
    #[must_use]
    pub fn reserve(&self, slot: Slot) -> Reservation {
        let mut state = self.shared.lock();
        state.next += 1;
        let number = state.next;
        state.reserved.insert(number, slot);
        Reservation { shared: Arc::clone(&self.shared), number }
    }

    /// The lowest slot of the snapshots and backups that are being taken. The files to which later entries refer must
    /// stay too.
    #[must_use]
    pub fn reserved(&self) -> Option<Slot> {
        self.shared.lock().reserved.values().min().copied()
    }

    /// Publishes a new snapshot in the place of the one before.
    ///
    /// # Errors
    /// The file that names the snapshot cannot be written. Then the snapshot before stays.
    pub fn publish(&self, taken: Taken, now: Instant) -> io::Result<()> {
        let Taken { manifest, reference, kept } = taken;
        let text = format!("{} {}\n", reference.digest, reference.size);
        let mut state = self.shared.lock();
        write_whole(&self.shared.path, text.as_bytes())?;
        state.current = Some(CurrentSnapshot::new(manifest, reference, kept, now));
        Ok(())
    }

    /// The manifest of the published snapshot, and its blob.
    #[must_use]
    pub fn current(&self) -> Option<(BlobReference, Arc<Manifest>)> {
        let state = self.shared.lock();
        state.current.as_ref().map(|current| (current.reference, Arc::clone(&current.manifest)))
    }

    /// The lowest slot of the published snapshot and of those that are being taken. A replica that installs one of them
    /// needs the log after its slot, so the log must not be cut above this slot.
    #[must_use]
    pub fn slot(&self) -> Option<Slot> {
        let state = self.shared.lock();
        state
            .current
            .as_ref()
            .map(|current| current.manifest.slot)
            .into_iter()
            .chain(state.reserved.values().copied())
            .min()
    }

    /// Notes that a replica fetches a blob. Returns whether the blob belongs to the published snapshot.
    pub fn fetched(&self, digest: &Digest, now: Instant) -> bool {
        let mut state = self.shared.lock();
        let current = state.current.as_mut().filter(|current| current.digests.contains(digest));
        current.map(|current| current.used = now).is_some()
    }

    /// Withdraws the snapshot if no replica has fetched from it for [`UNUSED_MAX`].
    ///
    /// # Errors
    /// The file that names the snapshot cannot be removed.
    pub fn expire(&self, now: Instant) -> io::Result<()> {
        let mut state = self.shared.lock();
        let unused = |current: &CurrentSnapshot| now.saturating_duration_since(current.used) >= UNUSED_MAX;
        if state.current.as_ref().is_some_and(unused) {
            // The name goes first: as long as it is there, the files must be.
            self.forget()?;
            state.current = None;
            state.needed_at = None;
        }
        Ok(())
    }

    /// Withdraws the snapshot if it has a copy of a suspect database, so that neither a peer nor the next snapshot uses that copy.
    pub fn withdraw_if_contains(&self, is_suspect: impl Fn(&DatabaseId) -> bool) {
        let mut state = self.shared.lock();
        let withdrawn = state.current.take_if(|current| current.manifest.databases.iter().any(|it| is_suspect(&it.id)));
        if withdrawn.is_some()
            && let Err(error) = self.forget()
        {
            tracing::error!(%error, "cannot delete a snapshot that may contain a corrupt database");
        }
    }

    /// Notes that a voter or learner has asked for a snapshot.
    pub fn needed(&self, now: Instant) {
        self.shared.lock().needed_at = Some(now);
    }

    /// Withdraws a snapshot that only readers need when the log after it exceeds its limit by the size of the snapshot. A
    /// new one costs less then. `cut_due` tells where the log would begin if it could be longer by some bytes.
    ///
    /// # Errors
    /// The file that names the snapshot cannot be removed.
    pub fn give_way(&self, now: Instant, cut_due: impl FnOnce(u64) -> Option<Slot>) -> io::Result<()> {
        let mut state = self.shared.lock();
        let is_needed = state.needed_at.is_some_and(|at| now.saturating_duration_since(at) < NEEDED_MAX);
        let Some(CurrentSnapshot { manifest, .. }) = state.current.as_ref().filter(|_| !is_needed) else {
            return Ok(());
        };
        if cut_due(manifest.databases.iter().map(|database| database.file.size).sum()) > Some(manifest.slot) {
            self.forget()?;
            state.current = None;
        }
        Ok(())
    }

    fn forget(&self) -> io::Result<()> {
        remove_file(&self.shared.path)
    }
}

impl CurrentSnapshot {
    fn new(manifest: Manifest, reference: BlobReference, kept: Vec<Kept>, now: Instant) -> CurrentSnapshot {
        let files = manifest.databases.iter().map(|database| database.file.digest);
        let digests = files.chain([reference.digest]).collect();
        CurrentSnapshot { reference, manifest: Arc::new(manifest), digests, used: now, _kept: kept }
    }
}

/// Reads the file [`PUBLISHED`]; `None` if one of its blobs is missing.
fn load(text: &str, blobs: &BlobStore, now: Instant) -> Option<CurrentSnapshot> {
    let (digest, size) = text.split_once(' ')?;
    let reference = BlobReference { digest: digest.parse().ok()?, size: size.parse().ok()? };
    let manifest = Manifest::load(blobs, &reference).ok()?;
    let digests = manifest.databases.iter().map(|database| database.file.digest).chain([reference.digest]);
    let kept = digests.map(|digest| {
        let keep = blobs.keep(&digest);
        blobs.contains(&digest).then_some(keep)
    });
    let kept = kept.collect::<Option<Vec<Kept>>>()?;
    Some(CurrentSnapshot::new(manifest, reference, kept, now))
}
