//! The snapshot that this replica offers to lagging replicas.
//!
//! There is at most one. It is deleted after an hour without fetches, or earlier if no voter or learner needs it and it
//! holds back too much of the log.

use std::collections::HashSet;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard, Weak};
use std::time::{Duration, Instant};

use d3b::fs::if_exists;
use d3b::{BlobReference, DatabaseId, Digest, Slot};

use super::{Manifest, Taken};
use crate::storage::blobs::{BlobPin, BlobStore};
use crate::storage::disk::{remove_file, write_atomically};

/// File in the data directory that points to the published snapshot's manifest, with its digest and size. The digests of
/// the blobs that its parked entries need follow, one per line.
const PUBLISHED: &str = "snapshot";

/// How long a snapshot is kept after the last fetch of one of its blobs.
const UNUSED_MAX: Duration = Duration::from_secs(3600);
/// How long a voter or learner is assumed to need a snapshot after requesting it.
const NEEDED_MAX: Duration = Duration::from_secs(24 * 3600);

/// The published snapshot, shared by clones. Its files stay pinned across restarts.
#[derive(Debug, Clone)]
pub struct PublishedSnapshot {
    /// Path of the [`PUBLISHED`] file.
    path: PathBuf,
    state: Arc<Mutex<PublishedState>>,
}

#[derive(Debug, Default)]
struct PublishedState {
    current: Option<CurrentSnapshot>,
    /// The slots of snapshots and backups in progress.
    reserved: Vec<Weak<Slot>>,
    /// When a voter or learner last requested a snapshot. `None` if only read replicas have done so since the last
    /// withdrawal.
    needed_at: Option<Instant>,
}

/// A guard that retains the log from a given slot, for a snapshot or backup in progress.
#[derive(Debug)]
pub struct Reservation {
    _slot: Arc<Slot>,
}

#[derive(Debug)]
struct CurrentSnapshot {
    reference: BlobReference,
    manifest: Arc<Manifest>,
    /// The digests of the manifest and of all files.
    digests: HashSet<Digest>,
    /// When a replica last fetched one of these blobs.
    used: Instant,
    pins: Vec<BlobPin>,
}

/// Withdraws the published snapshot when another is installed. It was made from the old databases, which may be the
/// reason for the rebuild.
pub(super) fn withdraw(data_directory: &Path) -> io::Result<()> {
    remove_file(&data_directory.join(PUBLISHED))
}

impl PublishedSnapshot {
    /// Loads the snapshot published by the previous process, if all of its files still exist.
    ///
    /// # Errors
    ///
    /// Fails if the pointer file cannot be read or removed.
    pub fn open(data_directory: &Path, blobs: &BlobStore, now: Instant) -> io::Result<PublishedSnapshot> {
        let path = data_directory.join(PUBLISHED);
        let current =
            if_exists(std::fs::read(&path))?.and_then(|text| load(str::from_utf8(&text).ok()?.trim(), blobs, now));
        let needed_at = current.is_some().then_some(now);
        let state = Mutex::new(PublishedState { current, needed_at, ..PublishedState::default() });
        let published = PublishedSnapshot { path, state: Arc::new(state) };
        if published.current().is_none() {
            published.forget()?;
        }
        Ok(published)
    }

    /// Retains the log from `slot` while a snapshot or backup is in progress.
    #[must_use]
    pub fn reserve(&self, slot: Slot) -> Reservation {
        let mut state = self.lock();
        state.reserved.retain(|earlier| earlier.strong_count() > 0);
        let slot = Arc::new(slot);
        state.reserved.push(Arc::downgrade(&slot));
        Reservation { _slot: slot }
    }

    /// Returns the lowest reserved slot. Files referenced by later entries must also be kept.
    #[must_use]
    pub fn reserved(&self) -> Option<Slot> {
        self.lock().reserved.iter().filter_map(Weak::upgrade).map(|slot| *slot).min()
    }

    /// Publishes a snapshot, replacing the previous one.
    ///
    /// # Errors
    ///
    /// Fails if the pointer file cannot be written. The previous snapshot then stays published.
    pub fn publish(&self, taken: Taken, now: Instant) -> io::Result<()> {
        let Taken { manifest, reference, pins } = taken;
        let current = CurrentSnapshot::new(manifest, reference, pins, now);
        let parked = current.pins.iter().map(BlobPin::digest).filter(|digest| !current.digests.contains(digest));
        let mut text = format!("{} {}\n", reference.digest, reference.size);
        text.extend(parked.map(|digest| format!("{digest}\n")));
        let mut state = self.lock();
        write_atomically(&self.path, "new", text.as_bytes())?;
        state.current = Some(current);
        Ok(())
    }

    /// Returns the published snapshot's manifest blob and manifest.
    #[must_use]
    pub fn current(&self) -> Option<(BlobReference, Arc<Manifest>)> {
        let state = self.lock();
        state.current.as_ref().map(|current| (current.reference, Arc::clone(&current.manifest)))
    }

    /// Returns the lowest slot of the published snapshot and any in progress. The log must not be compacted past it,
    /// because a replica that installs the snapshot needs the entries that follow, and their files.
    #[must_use]
    pub fn slot(&self) -> Option<Slot> {
        // In this order, because a snapshot is published before its reservation ends.
        self.reserved().into_iter().chain(self.current().map(|(_, manifest)| manifest.slot)).min()
    }

    /// Records a blob fetch. Returns whether the blob belongs to the published snapshot.
    pub fn fetched(&self, digest: &Digest, now: Instant) -> bool {
        let mut state = self.lock();
        let current = state.current.as_mut().filter(|current| current.digests.contains(digest));
        current.map(|current| current.used = now).is_some()
    }

    /// Withdraws the snapshot if it has not been fetched from for [`UNUSED_MAX`].
    ///
    /// # Errors
    ///
    /// Fails if the pointer file cannot be removed.
    pub fn expire(&self, now: Instant) -> io::Result<()> {
        let mut state = self.lock();
        let unused = |current: &CurrentSnapshot| now.saturating_duration_since(current.used) >= UNUSED_MAX;
        if state.current.as_ref().is_some_and(unused) {
            // Remove the pointer first: the files must exist as long as it does.
            self.forget()?;
            state.current = None;
            state.needed_at = None;
        }
        Ok(())
    }

    /// Withdraws the snapshot if it has a copy of a suspect database, so that neither a peer nor the next snapshot uses that copy.
    pub fn withdraw_if_contains(&self, is_suspect: impl Fn(&DatabaseId) -> bool) {
        let mut state = self.lock();
        let withdrawn = state.current.take_if(|current| current.manifest.databases.iter().any(|it| is_suspect(&it.id)));
        if withdrawn.is_some()
            && let Err(error) = self.forget()
        {
            tracing::error!(%error, "cannot delete a snapshot that may contain a corrupt database");
        }
    }

    /// Records that a voter or learner has requested a snapshot.
    pub fn needed(&self, now: Instant) {
        self.lock().needed_at = Some(now);
    }

    /// Withdraws a snapshot that no voter or learner needs, once the log exceeds its limit by the snapshot's size and a
    /// new snapshot would be cheaper. `cut_due` returns the log base for a limit raised by the given number of bytes. All other
    /// members have applied the slots up to `applied`.
    ///
    /// # Errors
    ///
    /// Fails if the pointer file cannot be removed.
    pub fn withdraw_if_costly(
        &self,
        now: Instant,
        applied: Slot,
        cut_due: impl FnOnce(u64) -> Option<Slot>,
    ) -> io::Result<()> {
        let mut state = self.lock();
        let is_needed = state.needed_at.is_some_and(|at| now.saturating_duration_since(at) < NEEDED_MAX);
        let Some(CurrentSnapshot { manifest, .. }) = &state.current else { return Ok(()) };
        let is_costly = |base| manifest.slot < base && (!is_needed || base <= applied);
        if cut_due(manifest.files().map(|file| file.size).sum()).is_some_and(is_costly) {
            self.forget()?;
            state.current = None;
        }
        Ok(())
    }

    fn lock(&self) -> MutexGuard<'_, PublishedState> {
        self.state.lock().expect("mutex poisoned")
    }

    fn forget(&self) -> io::Result<()> {
        remove_file(&self.path)
    }
}

impl CurrentSnapshot {
    fn new(manifest: Manifest, reference: BlobReference, pins: Vec<BlobPin>, now: Instant) -> CurrentSnapshot {
        let digests = manifest.files().chain([&reference]).map(|file| file.digest).collect();
        CurrentSnapshot { reference, manifest: Arc::new(manifest), digests, used: now, pins }
    }
}

/// Loads the snapshot that the [`PUBLISHED`] file points to. Returns `None` if any of its blobs is missing.
fn load(text: &str, blobs: &BlobStore, now: Instant) -> Option<CurrentSnapshot> {
    let mut lines = text.lines();
    let (digest, size) = lines.next()?.split_once(' ')?;
    let reference = BlobReference { digest: digest.parse().ok()?, size: size.parse().ok()? };
    let manifest = Manifest::load(blobs, &reference).ok()?;
    let listed = manifest.files().chain([&reference]).map(|file| blobs.pin_uploaded(file).ok());
    let parked = lines.map(|line| Some(blobs.pin(&line.parse().ok()?)));
    let pins = listed.chain(parked).collect::<Option<_>>()?;
    Some(CurrentSnapshot::new(manifest, reference, pins, now))
}
