//! The snapshot that this replica offers to lagging replicas.
//!
//! There is at most one. Its databases are only [offered](Offer) while a replica keeps fetching. After that, it just
//! retains the log and its files for the replicas that have them. It is deleted once every member has caught up, after an
//! hour without fetches, or if no voter or learner needs it and it holds back too much of the log.

use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard, Weak};
use std::time::{Duration, Instant};

use d3b::fs::if_exists;
use d3b::{BlobReference, Digest, ReplicaId, Slot, SqliteVersion};
use d3b_driver::DriverStatus;
use d3b_engine::{Readers, SnapshotSource};

use super::{Manifest, Taken};
use crate::storage::blobs::{BlobPin, BlobStore};
use crate::storage::disk::{remove_file, write_atomically};

/// File in the data directory that points to the published snapshot's manifest, with its digest and size. The digests of
/// the blobs that its parked entries need follow, one per line.
const PUBLISHED: &str = "snapshot";

/// How long a snapshot is kept after the last fetch of one of its blobs.
const UNUSED_MAX: Duration = Duration::from_secs(3600);
/// How long its databases are offered after that fetch. The files of dropped databases are not deleted until then.
pub(super) const OFFERED_MAX: Duration = Duration::from_secs(20);
/// If a peer was denied a snapshot because of a corrupt database and asks again within this time, it has found no
/// better source. It then gets a snapshot without that database.
const REFUSAL_VALID: Duration = Duration::from_secs(300);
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
    /// When each peer was last denied a snapshot because of a corrupt database.
    refused: BTreeMap<ReplicaId, Instant>,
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
    /// `None` once its databases are no longer offered.
    origin: Option<Origin>,
    /// When a replica last fetched the manifest or the catalogue.
    used: Instant,
    pins: Vec<BlobPin>,
}

/// Where a snapshot's databases come from, and what was true of them when it was taken.
#[derive(Debug)]
pub struct Origin {
    pub source: Arc<SnapshotSource>,
    taken_at: Instant,
    authority: (bool, SqliteVersion),
}

impl Origin {
    #[must_use]
    pub fn new(source: SnapshotSource, status: &DriverStatus) -> Origin {
        Origin { source: Arc::new(source), taken_at: Instant::now(), authority: authority(status) }
    }

    /// A receiver trusts all databases as far as this replica vouched for them at first, and none may have diverged since.
    fn holds(&self, status: &DriverStatus, readers: &Readers) -> bool {
        self.authority == authority(status)
            && status.disputed.is_subset(&self.source.disputed)
            && readers.pool.diverged_at().is_none_or(|at| at < self.taken_at)
    }
}

fn authority(status: &DriverStatus) -> (bool, SqliteVersion) {
    (status.sqlite.is_authoritative, status.release)
}

/// A published snapshot whose databases can be sent.
#[derive(Debug)]
pub struct Offer {
    pub reference: BlobReference,
    pub manifest: Arc<Manifest>,
    pub source: Arc<SnapshotSource>,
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
        if current.is_none() {
            remove_file(&path)?;
        }
        let needed_at = current.is_some().then_some(now);
        let state = Mutex::new(PublishedState { current, needed_at, ..PublishedState::default() });
        Ok(PublishedSnapshot { path, state: Arc::new(state) })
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
    pub fn publish(&self, taken: Taken, origin: Option<Origin>, now: Instant) -> io::Result<()> {
        let Taken { manifest, reference, pins } = taken;
        let current = CurrentSnapshot { reference, manifest: Arc::new(manifest), origin, used: now, pins };
        let mut text = format!("{} {}\n", reference.digest, reference.size);
        text.extend(current.parked_files().map(|digest| format!("{digest}\n")));
        let mut state = self.lock();
        write_atomically(&self.path, "new", text.as_bytes())?;
        state.current = Some(current);
        Ok(())
    }

    /// Returns the published snapshot's manifest blob and manifest.
    #[cfg(test)]
    pub fn current(&self) -> Option<(BlobReference, Arc<Manifest>)> {
        let state = self.lock();
        state.current.as_ref().map(|current| (current.reference, Arc::clone(&current.manifest)))
    }

    /// Returns the published snapshot, if its databases can still be sent.
    #[must_use]
    pub fn offer(&self, status: &DriverStatus, readers: &Readers) -> Option<Offer> {
        let mut state = self.lock();
        let CurrentSnapshot { reference, manifest, origin, .. } = state.current.as_mut()?;
        let is_obsolete = status.voided.has_unpromised_since(&manifest.configuration.voided);
        origin.take_if(|origin| is_obsolete || !origin.holds(status, readers));
        let source = Arc::clone(&origin.as_ref()?.source);
        Some(Offer { reference: *reference, manifest: Arc::clone(manifest), source })
    }

    /// Records that a peer is denied a snapshot because of a corrupt database, and stops offering the one with this manifest.
    pub fn refuse(&self, peer: ReplicaId, manifest: Option<&Digest>) {
        let mut state = self.lock();
        state.refused.retain(|_, at| at.elapsed() < REFUSAL_VALID);
        state.refused.insert(peer, Instant::now());
        let is_strict =
            |it: &&mut CurrentSnapshot| Some(&it.reference.digest) == manifest && !it.manifest.accepts_corrupt;
        state.current.as_mut().filter(is_strict).into_iter().for_each(|current| current.origin = None);
    }

    /// Returns whether a peer was [refused](PublishedSnapshot::refuse) recently.
    #[must_use]
    pub fn has_refused(&self, peer: ReplicaId) -> bool {
        self.lock().refused.get(&peer).is_some_and(|at| at.elapsed() < REFUSAL_VALID)
    }

    /// Returns the lowest slot of the published snapshot and any in progress. The log must not be compacted past it,
    /// because a replica that installs the snapshot needs the entries that follow, and their files.
    #[must_use]
    pub fn slot(&self) -> Option<Slot> {
        // In this order, because a snapshot is published before its reservation ends.
        self.reserved().into_iter().chain(self.lock().current.as_ref().map(|it| it.manifest.slot)).min()
    }

    /// Records a blob fetch.
    pub fn fetched(&self, digest: &Digest, now: Instant) {
        self.lock().current.as_mut().filter(|it| it.has(digest)).into_iter().for_each(|current| current.used = now);
    }

    /// Withdraws the snapshot's databases if it has not been fetched from for [`OFFERED_MAX`]. Withdraws the rest after
    /// [`UNUSED_MAX`], or when the members have [caught up](d3b_driver::Retention::caught_up) to a later slot.
    ///
    /// # Errors
    ///
    /// Fails if the pointer file cannot be removed.
    pub fn expire(&self, now: Instant, caught_up: Option<Slot>) -> io::Result<()> {
        let mut state = self.lock();
        let Some(current) = &mut state.current else { return Ok(()) };
        let unused = now.saturating_duration_since(current.used);
        current.origin.take_if(|_| unused >= OFFERED_MAX);
        let is_passed = caught_up.is_some_and(|slot| current.is_obsolete_at(slot));
        if unused >= if is_passed { OFFERED_MAX } else { UNUSED_MAX } {
            // Remove the pointer first: the files must exist as long as it does.
            remove_file(&self.path)?;
            state.current = None;
            state.needed_at = None;
        }
        Ok(())
    }

    /// Withdraws the snapshot, which may contain data that must be erased.
    pub fn withdraw(&self) {
        let mut state = self.lock();
        if state.current.take().is_some()
            && let Err(error) = remove_file(&self.path)
        {
            tracing::error!(%error, "cannot delete the published snapshot");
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
        let Some(current) = &state.current else { return Ok(()) };
        let is_passed = |base| base <= applied && current.is_obsolete_at(base);
        let is_costly = |base| if is_needed { is_passed(base) } else { current.manifest.slot < base };
        if cut_due(current.manifest.bytes()).is_some_and(is_costly) {
            remove_file(&self.path)?;
            state.current = None;
        }
        Ok(())
    }

    fn lock(&self) -> MutexGuard<'_, PublishedState> {
        self.state.lock().expect("mutex poisoned")
    }
}

impl CurrentSnapshot {
    /// Whether a receiver that reports `applied` is done with it. A receiver reports a parked entry as applied, perhaps before
    /// it has fetched the entry's file.
    fn is_obsolete_at(&self, applied: Slot) -> bool {
        self.manifest.slot < applied && self.parked_files().next().is_none()
    }

    fn has(&self, digest: &Digest) -> bool {
        [self.reference.digest, self.manifest.catalogue.digest].contains(digest)
    }

    /// The files that its parked entries need.
    fn parked_files(&self) -> impl Iterator<Item = Digest> {
        self.pins.iter().map(BlobPin::digest).filter(|digest| !self.has(digest))
    }
}

/// Loads the snapshot that the [`PUBLISHED`] file points to. Returns `None` if any of its blobs is missing.
fn load(text: &str, blobs: &BlobStore, now: Instant) -> Option<CurrentSnapshot> {
    let mut lines = text.lines();
    let (digest, size) = lines.next()?.split_once(' ')?;
    let reference = BlobReference { digest: digest.parse().ok()?, size: size.parse().ok()? };
    let manifest = Manifest::load(blobs, &reference).ok()?;
    let listed = [manifest.catalogue, reference].into_iter().map(|file| blobs.pin_uploaded(&file).ok());
    let parked = lines.map(|line| Some(blobs.pin(&line.parse().ok()?)));
    let pins = listed.chain(parked).collect::<Option<_>>()?;
    Some(CurrentSnapshot { reference, manifest: Arc::new(manifest), origin: None, used: now, pins })
}
