//! Takes snapshots for peers on a background thread, and fetches snapshots from peers.

use std::collections::BTreeSet;
use std::io::ErrorKind;
use std::path::PathBuf;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use d3b::api::SnapshotProblem;
use d3b::{BlobReference, DatabaseId, Digest, ReplicaId, Slot, lock};
use d3b_engine::{Engine, Fingerprint, Readers};
use d3b_paxos::Storage as _;
use d3b_paxos::types::{Configuration, Payload, Record};
use tokio::sync::watch;

use super::published::{OFFERED_MAX, Offer, Origin};
use super::staging::{INCOMING, Staged, StagingError};
use super::transfer::{DatabaseFetcher, TransferError, Wanted};
use crate::error::{Failure, with_causes};
use crate::storage::blobs::{BlobStore, Fetcher};
use crate::storage::copies::{self, OneAtATime};
use crate::storage::disk::remove_directory;
use crate::storage::events::Events;
use crate::storage::log::LogReader;
use crate::storage::snapshot::{self, Manifest, ManifestDatabase, PublishedSnapshot, Reservation, Staging, TakeError};
use crate::tasks::blocking::blocking;
use crate::tasks::process::Stop;
use crate::tasks::worker::{Next, Worker};
use d3b_driver::{DriverStatus, Event};

/// How often a fetch reports its progress, so that the driver does not time out on a large file.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(1);

/// A partly fetched snapshot is deleted once the replica has had a leader, and no use for it, for this long.
const UNNEEDED_MAX: Duration = Duration::from_secs(30);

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

    /// Starts a snapshot or a backup on another thread, so the engine can resume as soon as this returns. For a peer,
    /// reuses the published snapshot if it is recent enough.
    ///
    /// # Errors
    ///
    /// Any error is fatal to the replica.
    pub(crate) fn begin_copy(
        &mut self,
        purpose: CopyPurpose,
        engine: &Engine,
        status: &DriverStatus,
    ) -> Result<(), Failure> {
        let mut source = engine.snapshot_at_mark();
        source.disputed = status.disputed.clone();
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
        let is_complete =
            |it: &Offer| [it.reference, it.manifest.catalogue].iter().all(|file| self.blobs.contains(&file.digest));
        let offer = self.published.offer(status, &engine.readers()).filter(|offer| offer.manifest.slot > above);
        if let Some(Offer { reference, manifest, .. }) = offer.filter(is_complete) {
            // This does not renew the offer, or a peer that cannot use it would keep it forever.
            self.respond(to, Ok((manifest.slot, reference)));
            return Ok(());
        }
        let Some(permit) = self.busy.begin() else {
            self.respond(to, Err("another snapshot is in progress".to_owned()));
            return Ok(());
        };
        source.accepts_corrupt = self.published.has_refused(to);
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
        let origin = Origin::new(source, status);
        let work = move || {
            let started_at = Instant::now();
            let result = snapshotter.take_and_publish(origin, record, configuration);
            if matches!(result, Err(TakeError::Copy(d3b_engine::DatabaseError::Corrupt(_)))) {
                snapshotter.published.refuse(to, None);
            }
            drop((reservation, permit));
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

    fn take_and_publish(
        &self,
        origin: Origin,
        record: Record,
        configuration: Configuration,
    ) -> Result<(Slot, BlobReference), TakeError> {
        let mut pace = copies::pace_catalogue(&self.blobs, || self.stop.asked());
        let taken = snapshot::make_snapshot(&origin.source, record, configuration, &self.blobs, &mut pace)?;
        let published = (taken.manifest.slot, taken.reference);
        self.published.publish(taken, Some(origin), Instant::now()).map_err(TakeError::Blobs)?;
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
    fn reuse_unchanged(&self, staging: &mut Staging) {
        let unchanged = staging.missing().filter(|database| {
            !self.stop.asked()
                && self.is_trusted(database.id)
                && self.readers.images.has_durable_copy(database.id, database.slot, Fingerprint(database.fingerprint))
        });
        let unchanged: BTreeSet<DatabaseId> = unchanged.map(|database| database.id).collect();
        staging.staged.extend(unchanged.into_iter().map(|id| (id, Staged::Reused)));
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
    pub(crate) databases: DatabaseFetcher,
    pub(crate) events: Events,
    /// `None` to fetch every database.
    pub(crate) local: Option<LocalDatabases>,
    /// What the last fetch has staged, and whether it is ready to install.
    pub(crate) staged: Arc<Mutex<Option<(Staging, bool)>>>,
    pub(crate) busy: OneAtATime,
}

impl SnapshotFetcher {
    /// Fetches a snapshot database by database, skipping those that are unchanged or were fetched by an earlier attempt.
    pub(crate) async fn run(self, from: ReplicaId, manifest: BlobReference) {
        let Some(permit) = self.busy.begin() else { return };
        let progress = Progress::default();
        let report = async {
            loop {
                let [here, of] = [&progress.here, &progress.of].map(|bytes| bytes.load(Ordering::Relaxed));
                let _ = self.events.try_send(Event::SnapshotProgress { manifest: manifest.digest, here, of });
                tokio::time::sleep(PROGRESS_INTERVAL).await;
            }
        };
        // The peer must keep offering the databases while this replica verifies a large one.
        let renew = async {
            loop {
                tokio::time::sleep(OFFERED_MAX / 10).await;
                let _ = self.fetcher.length(manifest.digest, &[from]).await;
            }
        };
        let result = tokio::select! {
            result = self.fetch(from, manifest, &progress) => result,
            never = report => never,
            never = renew => never,
        };
        drop(permit);
        self.events.send(Event::SnapshotStaged { manifest: manifest.digest, result });
    }

    async fn fetch(
        &self,
        from: ReplicaId,
        manifest: BlobReference,
        progress: &Progress,
    ) -> Result<Slot, SnapshotProblem> {
        let earlier = lock(&self.staged).take().filter(|(staging, _)| staging.digest == manifest.digest);
        let staging = match earlier {
            Some((staging, _)) => staging,
            None => self.begin(from, manifest).await?,
        };
        let slot = staging.manifest.slot;
        let staging = Arc::new(Mutex::new(staging));
        let result = self.fetch_databases(from, &staging, progress).await;
        let staging = Arc::into_inner(staging).and_then(|staging| staging.into_inner().ok());
        *lock(&self.staged) = staging.map(|staging| (staging, result.is_ok()));
        result.map(|()| slot)
    }

    /// Fetches the manifest and the catalogue.
    async fn begin(&self, from: ReplicaId, manifest: BlobReference) -> Result<Staging, SnapshotProblem> {
        Manifest::check_size(manifest.size).map_err(|error| error.to_string())?;
        let _pin = self.blobs.pin(&manifest.digest);
        self.fetch_blob(from, manifest, "manifest").await?;
        let data_dir = self.data_dir.clone();
        let blobs = self.blobs.clone();
        // If the snapshot cannot fit, nothing may renew the offer. The peer would keep the files of dropped databases for it.
        let begin = move || Staging::begin(&data_dir, &manifest, &blobs).and_then(|it| it.check_space().map(|()| it));
        let mut staging = on_blocking_thread(begin).await?;
        let catalogue = staging.manifest.catalogue;
        let _pin = self.blobs.pin(&catalogue.digest);
        self.fetch_blob(from, catalogue, "catalogue").await?;
        let blobs = self.blobs.clone();
        let local = self.local.clone();
        on_blocking_thread(move || {
            local.iter().for_each(|local| local.reuse_unchanged(&mut staging));
            staging.stage_catalogue(&blobs).map(|()| staging)
        })
        .await
    }

    async fn fetch_blob(&self, from: ReplicaId, blob: BlobReference, what: &str) -> Result<(), SnapshotProblem> {
        self.blobs.space().and_then(|space| space.for_catalogue(blob.size)).map_err(|error| SnapshotProblem {
            cause: format!("not enough disk space for the {what} of the snapshot: {error}"),
            insufficient_space: error.kind() == ErrorKind::StorageFull,
        })?;
        self.fetcher.fetch(blob, &[from]).await.map_err(|error| error.to_string())?;
        Ok(())
    }

    async fn fetch_databases(
        &self,
        from: ReplicaId,
        staging: &Arc<Mutex<Staging>>,
        progress: &Progress,
    ) -> Result<(), SnapshotProblem> {
        loop {
            let local = self.local.clone();
            let (missing, of) = with_staging(staging, move |staging| {
                // A database may have turned out to be corrupt while the others were fetched.
                let is_trusted = |id| local.as_ref().is_some_and(|local| local.is_trusted(id));
                staging.staged.retain(|id, staged| *staged != Staged::Reused || is_trusted(*id));
                let missing: Vec<ManifestDatabase> = staging.missing().cloned().collect();
                if missing.is_empty() { staging.finish() } else { staging.check_space() }?;
                Ok((missing, staging.manifest.bytes()))
            })
            .await?;
            let mut here = of - missing.iter().map(|database| database.size).sum::<u64>();
            progress.of.store(of, Ordering::Relaxed);
            progress.here.store(here, Ordering::Relaxed);
            if missing.is_empty() {
                return Ok(());
            }
            for database in missing {
                let report = |bytes: u64| progress.here.store(here + bytes.min(database.size), Ordering::Relaxed);
                self.fetch_database(from, &database, staging, report).await?;
                here += database.size;
            }
        }
    }

    async fn fetch_database(
        &self,
        from: ReplicaId,
        ManifestDatabase { id, name, .. }: &ManifestDatabase,
        staging: &Arc<Mutex<Staging>>,
        progress: impl Fn(u64),
    ) -> Result<(), SnapshotProblem> {
        let id = *id;
        let (wanted, file, accepts_corrupt) = {
            let staging = lock(staging);
            (Wanted::InSnapshot(staging.digest), staging.file(id), staging.manifest.accepts_corrupt)
        };
        match self.databases.fetch(from, id, wanted, file, progress).await {
            Ok(file) => return with_staging(staging, move |staging| staging.stage(id, &file.digest, file.slot)).await,
            Err(TransferError::Corrupt(reason)) if accepts_corrupt => {
                tracing::warn!(reason, "database omitted from the snapshot");
            }
            Err(TransferError::NoSpace { .. }) => tracing::warn!(
                recurring = true,
                db = %name,
                database = %id,
                "a database does not fit next to its old copy; it will be reported as missing, and fetched once that is deleted"
            ),
            Err(error) => return Err(format!("cannot fetch database {name}: {error}").into()),
        }
        lock(staging).staged.insert(id, Staged::Omitted);
        Ok(())
    }

    /// Deletes what is left of fetches that turned out to be unnecessary. Runs until the task is cancelled.
    pub(crate) async fn clean_up(self, status: watch::Receiver<Arc<DriverStatus>>) {
        let mut needed_at = Instant::now();
        let step = async move || {
            let path = self.data_dir.join(INCOMING);
            let may_need = |status: &DriverStatus| status.catch_up.is_some() || status.leader.is_none();
            if may_need(&status.borrow()) || !path.exists() {
                needed_at = Instant::now();
            } else if needed_at.elapsed() >= UNNEEDED_MAX
                && let Some(_permit) = self.busy.begin()
            {
                *lock(&self.staged) = None;
                let removed = blocking(move || remove_directory(&path)).await.map_err(String::from)?;
                removed.map_err(|error| with_causes(&error))?;
            }
            Ok(Next::After(PROGRESS_INTERVAL))
        };
        Worker::new("snapshot-cleanup").run(step).await;
    }

    /// Schedules the fetched snapshot for installation at the next startup.
    ///
    /// # Errors
    ///
    /// Fails if this snapshot is not staged, or on a file system error.
    pub(crate) fn schedule_install(&self, manifest: Digest) -> Result<(), String> {
        let staged = lock(&self.staged).take();
        let staged = staged.filter(|(staging, is_finished)| staging.digest == manifest && *is_finished);
        let (staging, _) = staged.ok_or("the snapshot is not staged")?;
        staging.schedule_install().map_err(|error| with_causes(&error))
    }
}

/// The bytes of a snapshot that are staged, and the total.
#[derive(Default)]
struct Progress {
    here: AtomicU64,
    of: AtomicU64,
}

async fn with_staging<T: Send + 'static>(
    staging: &Arc<Mutex<Staging>>,
    work: impl FnOnce(&mut Staging) -> Result<T, StagingError> + Send + 'static,
) -> Result<T, SnapshotProblem> {
    let staging = Arc::clone(staging);
    on_blocking_thread(move || work(&mut lock(&staging))).await
}

async fn on_blocking_thread<T: Send + 'static>(
    work: impl FnOnce() -> Result<T, StagingError> + Send + 'static,
) -> Result<T, SnapshotProblem> {
    let result = blocking(work).await.map_err(String::from)?;
    result.map_err(|error| SnapshotProblem {
        cause: with_causes(&error),
        insufficient_space: matches!(error, StagingError::NoSpace(_)),
    })
}
