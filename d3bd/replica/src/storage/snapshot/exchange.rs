//! Takes snapshots for peers on a background thread, and fetches snapshots from peers.

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use d3b::{BlobReference, DatabaseId, Digest, ReplicaId, Slot};
use d3b_engine::{Engine, Fingerprint, Readers};
use d3b_paxos::Storage as _;
use d3b_paxos::types::{Configuration, Payload, Record};
use tokio::sync::watch;

use crate::error::{Failure, with_causes};
use crate::storage::blobs::{BlobStore, Fetcher};
use crate::storage::copies::{self, OneAtATime};
use crate::storage::events::Events;
use crate::storage::log::LogReader;
use crate::storage::snapshot::{self, Manifest, PublishedSnapshot, Reservation, Staging, TakeError};
use crate::tasks::blocking::blocking;
use crate::tasks::process::Stop;
use crate::tasks::throttle::RateLimiter;
use d3b_driver::{DriverStatus, Event};

/// If a peer was denied a snapshot because of a corrupt database and asks again within this time, it has found no
/// better source. It then gets a snapshot without that database.
const REFUSAL_VALID: Duration = Duration::from_secs(300);

/// How often a fetch reports its progress, so that the driver does not time out on a large file.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(1);

/// The purpose of a copy of all databases.
#[derive(Debug)]
pub(crate) enum CopyPurpose {
    /// A snapshot for the peer `to`.
    Snapshot {
        to: ReplicaId,
        /// The adopted configuration at the time of the request.
        configuration: Configuration,
        /// The snapshot is useful to the peer only if it is past this slot.
        above: Slot,
    },
    /// A backup for a client.
    Backup(tokio::sync::oneshot::Sender<BackupSource>),
}

/// A backup in progress. Its copies contain every entry up to the slot of `source`. While it exists, the log is not
/// compacted and files referenced by the log are not deleted.
#[derive(Debug)]
pub(crate) struct BackupSource {
    pub(crate) source: d3b_engine::SnapshotSource,
    pub(crate) _reservation: Reservation,
}

/// Takes snapshots for peers, one at a time.
#[derive(Clone)]
pub(crate) struct Snapshotter {
    pub(crate) log: LogReader,
    pub(crate) blobs: BlobStore,
    pub(crate) published: PublishedSnapshot,
    pub(crate) events: Events,
    pub(crate) stop: Arc<Stop>,
    /// The latest known adopted configuration, or `None` before the cluster has formed.
    pub(crate) configuration: Option<Configuration>,
    pub(crate) busy: OneAtATime,
    /// The rate limit shared by all snapshot work.
    pub(crate) rate: Arc<RateLimiter>,
    /// When each peer was last denied a snapshot because of a corrupt database.
    pub(crate) refused: Arc<Mutex<BTreeMap<ReplicaId, Instant>>>,
}

impl Snapshotter {
    /// Records the configuration in a queued entry, if it has one.
    pub(crate) fn note_queued(&mut self, record: &Record) {
        if let Payload::Configuration(configuration) = &record.entry.payload {
            self.learn(&Configuration { slot: record.slot, ..(**configuration).clone() });
        }
    }

    fn learn(&mut self, configuration: &Configuration) {
        if self.configuration.as_ref().is_none_or(|known| known.epoch < configuration.epoch) {
            self.configuration = Some(configuration.clone());
        }
    }

    /// Starts copying all databases on another thread, so the engine can resume as soon as this returns. For a peer,
    /// reuses the published snapshot if it is recent enough.
    ///
    /// # Errors
    ///
    /// Any error is fatal to the replica.
    pub(crate) fn begin_copy(
        &mut self,
        purpose: CopyPurpose,
        engine: &Engine,
        disputed: BTreeSet<DatabaseId>,
    ) -> Result<(), Failure> {
        self.published.withdraw_if_contains(|id| disputed.contains(id));
        let mut source = engine.snapshot_at_mark();
        source.disputed = disputed;
        let (to, configuration, above) = match purpose {
            CopyPurpose::Snapshot { to, configuration, above } => (to, configuration, above),
            CopyPurpose::Backup(reply) => {
                // A backup includes the log from its base, so that it can be restored to an earlier slot. That requires
                // the files referenced by those entries.
                let reservation = self.published.reserve(self.log.base());
                // The client may have disconnected.
                drop(reply.send(BackupSource { source, _reservation: reservation }));
                return Ok(());
            }
        };
        self.learn(&configuration);
        if !configuration.is_reader(to) {
            self.published.needed(Instant::now());
        }
        // One of the snapshot's blobs may have been set aside as corrupt, and no peer has a copy.
        let is_complete = |(reference, manifest): &(BlobReference, Arc<Manifest>)| {
            manifest.files().chain([reference]).all(|file| self.blobs.contains(&file.digest))
        };
        if let Some((reference, manifest)) =
            self.published.current().filter(|(_, manifest)| manifest.slot > above).filter(is_complete)
        {
            self.respond(to, Ok((manifest.slot, reference)));
            return Ok(());
        }
        let Some(permit) = self.busy.begin() else {
            self.respond(to, Err("another snapshot is in progress".to_owned()));
            return Ok(());
        };
        if self.refused.lock().expect("mutex poisoned").get(&to).is_some_and(|at| at.elapsed() < REFUSAL_VALID) {
            source.accepts_corrupt = true;
        }
        let slot = source.slot();
        let reservation = self.published.reserve(slot);
        // The configuration may be newer than the snapshot's slot. The peer then merely learns it earlier than it would
        // from the log.
        let configuration = self.configuration.clone();
        // A corrupt record is fatal. A leader that kept running without being able to catch up its followers would
        // block the whole cluster.
        let records = if slot < self.log.base() { Ok(Vec::new()) } else { self.log.read(slot, slot, 0) };
        let record = records.map_err(|error| error.to_string())?.into_iter().next();
        let (Some(configuration), Some(record)) = (configuration, record) else {
            self.respond(to, Err(format!("no snapshot is possible at slot {slot} yet")));
            return Ok(());
        };
        let snapshotter = self.clone();
        let readers = engine.readers();
        let work = move || {
            let started_at = Instant::now();
            let mut result = snapshotter.copy_and_publish(&source, record, configuration);
            if result.is_ok() && readers.pool.diverged_at().is_some_and(|at| at >= started_at) {
                snapshotter.published.withdraw_if_contains(|_| true);
                result = Err(TakeError::Diverged);
            }
            if matches!(result, Err(TakeError::Copy(d3b_engine::DatabaseError::Corrupt(_)))) {
                snapshotter.refused.lock().expect("mutex poisoned").insert(to, Instant::now());
            }
            drop((source, reservation, permit));
            let result = result.map_err(|error| with_causes(&error));
            match &result {
                Ok((slot, _)) => tracing::info!(%slot, peer = %to, took = ?started_at.elapsed(), "took a snapshot"),
                Err(reason) => tracing::warn!(peer = %to, reason, recurring = true, "failed to take a snapshot"),
            }
            snapshotter.respond(to, result);
        };
        if let Err(error) = d3b::thread::Builder::new("d3bd-snapshot").spawn(work) {
            self.respond(to, Err(format!("cannot spawn a thread: {error}")));
        }
        Ok(())
    }

    fn copy_and_publish(
        &self,
        source: &d3b_engine::SnapshotSource,
        record: Record,
        configuration: Configuration,
    ) -> Result<(Slot, BlobReference), TakeError> {
        let earlier = self.published.current().map(|(_, manifest)| manifest);
        let mut pace = copies::pace(&self.blobs, &self.rate, || self.stop.asked());
        let taken = snapshot::make_snapshot(source, record, configuration, &self.blobs, earlier.as_deref(), &mut pace)?;
        let published = (taken.manifest.slot, taken.reference);
        self.published.publish(taken, Instant::now()).map_err(TakeError::Blobs)?;
        Ok(published)
    }

    fn respond(&self, to: ReplicaId, result: Result<(Slot, BlobReference), String>) {
        self.events.send(Event::SnapshotTaken { to, result });
    }
}

/// This replica's own databases, which a snapshot need not replace if they are unchanged.
#[derive(Clone)]
pub(crate) struct LocalDatabases {
    pub(crate) readers: Readers,
    pub(crate) status: watch::Receiver<Arc<DriverStatus>>,
    pub(crate) stop: Arc<Stop>,
}

impl LocalDatabases {
    /// Marks the missing databases that this replica already has as reused. Reads every local file whose state matches.
    fn reuse_unchanged(&self, mut staging: Staging) -> Staging {
        let missing = staging.missing();
        let unchanged = missing.iter().filter_map(|file| staging.find(&file.digest)).filter(|database| {
            !self.stop.asked()
                && self.is_trusted(database.id)
                && self.readers.images.has_durable_copy(database.id, database.slot, Fingerprint(database.fingerprint))
        });
        staging.reused = unchanged.map(|database| database.id).collect();
        staging
    }

    fn is_trusted(&self, id: DatabaseId) -> bool {
        self.readers.pool.fenced(id).is_none() && !self.status.borrow().disputed.contains(&id)
    }
}

/// Fetches snapshots, one at a time.
#[derive(Clone)]
pub(crate) struct SnapshotFetcher {
    pub(crate) data_dir: PathBuf,
    pub(crate) blobs: BlobStore,
    pub(crate) fetcher: Fetcher,
    pub(crate) events: Events,
    /// `None` to fetch every database.
    pub(crate) local: Option<LocalDatabases>,
    /// The fully fetched snapshot that is ready to install, with its manifest digest.
    pub(crate) staged: Arc<Mutex<Option<(Digest, Staging)>>>,
    pub(crate) busy: OneAtATime,
}

impl SnapshotFetcher {
    /// Fetches a snapshot file by file, skipping unchanged databases and files fetched by earlier attempts.
    pub(crate) async fn run(self, from: ReplicaId, manifest: BlobReference) {
        let Some(permit) = self.busy.begin() else { return };
        let result = self.fetch(from, manifest).await;
        drop(permit);
        let _ = self.events.try_send(Event::SnapshotStaged { manifest: manifest.digest, result });
    }

    async fn fetch(&self, from: ReplicaId, manifest: BlobReference) -> Result<Slot, String> {
        Manifest::check_size(&manifest).map_err(|error| error.to_string())?;
        let _pin = self.blobs.pin(&manifest.digest);
        self.fetcher.fetch(manifest, &[from]).await.map_err(|error| error.to_string())?;
        let data_dir = self.data_dir.clone();
        let blobs = self.blobs.clone();
        let mut staging = on_blocking_thread(move || Staging::begin(&data_dir, &manifest, &blobs)).await?;
        let of = total_size(staging.manifest().files());
        let slot = staging.manifest().slot;
        let report = |here| _ = self.events.try_send(Event::SnapshotProgress { manifest: manifest.digest, here, of });
        if let Some(local) = self.local.clone() {
            staging = with_progress(blocking(move || local.reuse_unchanged(staging)), || report(0)).await?;
        }
        loop {
            // A database may have turned out to be corrupt while the others were fetched.
            staging.reused.retain(|id| self.local.as_ref().is_some_and(|local| local.is_trusted(*id)));
            let missing;
            (missing, staging) = blocking(move || (staging.missing(), staging)).await?;
            let wanted = total_size(&missing);
            let mut here = of.saturating_sub(wanted);
            report(here);
            if missing.is_empty() {
                break;
            }
            // Fail early rather than after nearly filling the disk.
            self.blobs.space().and_then(|space| space.for_file(wanted)).map_err(|error| {
                format!("not enough disk space for the remaining {wanted} bytes of the snapshot: {error}")
            })?;
            for file in missing {
                let _pin = self.blobs.pin(&file.digest);
                self.fetch_file(file, from, |more| report(here + more)).await?;
                let blobs = self.blobs.clone();
                staging = on_blocking_thread(move || staging.stage(&file.digest, &blobs).map(|()| staging)).await?;
                here += file.size;
                report(here);
            }
        }
        *self.staged.lock().expect("mutex poisoned") = Some((manifest.digest, staging));
        Ok(slot)
    }

    /// Fetches one file, reporting the number of bytes received so far.
    async fn fetch_file(&self, file: BlobReference, from: ReplicaId, report: impl Fn(u64)) -> Result<(), String> {
        let mut known = 0;
        let report_growth = || {
            let grown = self.blobs.partial_length(&file.digest);
            if grown > known {
                known = grown;
                report(grown);
            }
        };
        with_progress(self.fetcher.fetch(file, &[from]), report_growth).await.map_err(|error| error.to_string())
    }

    /// Schedules the fetched snapshot for installation at the next startup.
    ///
    /// # Errors
    ///
    /// Fails if this snapshot is not staged, or on a file system error.
    pub(crate) fn schedule_install(&self, manifest: Digest) -> Result<(), String> {
        let staged = self.staged.lock().expect("mutex poisoned").take();
        let (_, staging) = staged.filter(|(digest, _)| *digest == manifest).ok_or("the snapshot is not staged")?;
        staging.schedule_install().map_err(|error| with_causes(&error))
    }
}

/// Awaits `work`, calling `report` periodically.
async fn with_progress<T>(work: impl Future<Output = T>, mut report: impl FnMut()) -> T {
    let mut work = std::pin::pin!(work);
    loop {
        report();
        if let Ok(output) = tokio::time::timeout(PROGRESS_INTERVAL, &mut work).await {
            return output;
        }
    }
}

fn total_size<'a>(files: impl IntoIterator<Item = &'a BlobReference>) -> u64 {
    files.into_iter().map(|file| file.size).fold(0, u64::saturating_add)
}

async fn on_blocking_thread<T: Send + 'static, E: std::error::Error + Send + 'static>(
    work: impl FnOnce() -> Result<T, E> + Send + 'static,
) -> Result<T, String> {
    blocking(work).await?.map_err(|error| crate::error::with_causes(&error))
}
