//! Takes snapshots for peers on a thread of their own, and fetches snapshots from peers.

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use d3b::{BlobReference, DatabaseId, Digest, ReplicaId, Slot};
use d3b_engine::Engine;
use d3b_paxos::Storage as _;
use d3b_paxos::types::{Configuration, Payload, Record};

use crate::error::{Failure, with_causes};
use crate::storage::blobs::{BlobStore, Fetcher};
use crate::storage::copies::{self, OneAtATime};
use crate::storage::log::LogReader;
use crate::storage::snapshot::{self, Manifest, PublishedSnapshot, Reservation, Staging, TakeError};
use crate::tasks::blocking::blocking;
use crate::tasks::event_loop::events::Events;
use crate::tasks::process::Stop;
use crate::tasks::throttle::Rate;
use d3b_driver::Event;

/// A peer that was refused a snapshot because a database is damaged here, and that asks again within this time, has found no
/// better one. It gets the snapshot without that database.
const REFUSAL_VALID: Duration = Duration::from_secs(300);

/// What a copy of all databases is for.
#[derive(Debug)]
pub(crate) enum CopyPurpose {
    /// A snapshot for the peer `to`.
    Snapshot {
        to: ReplicaId,
        /// The adopted configuration at the time of the request.
        configuration: Configuration,
        /// The peer needs entries above this slot. A snapshot that does not reach further is of no use to it.
        above: Slot,
    },
    /// A backup for a client.
    Backup(tokio::sync::oneshot::Sender<BackupSource>),
}

/// A backup that has begun. The files that it copies contain every entry up to the slot of `source`. As long as this
/// value lives, the log is not cut, and no file is deleted to which the log refers.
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
    /// The newest configuration that is known to be adopted; `None` before the cluster is formed.
    pub(crate) configuration: Option<Configuration>,
    pub(crate) busy: OneAtATime,
    /// Bounds the speed of copies. All work for snapshots shares it.
    pub(crate) rate: Arc<Rate>,
    /// The peers that were last refused a snapshot because a database is damaged here, and when.
    pub(crate) refused: Arc<Mutex<BTreeMap<ReplicaId, Instant>>>,
}

impl Snapshotter {
    /// Learns the configuration of a queued entry, if the entry has one.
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

    /// Begins a copy of all databases. For a peer, the published snapshot is used if it is new enough.
    /// The engine can apply entries again when this returns; another thread makes the copy.
    ///
    /// # Errors
    /// A fatal error, after which the replica must stop.
    pub(crate) fn begin_copy(
        &mut self,
        purpose: CopyPurpose,
        engine: &Engine,
        disputed: BTreeSet<DatabaseId>,
    ) -> Result<(), Failure> {
        self.published.withdraw_if_contains(|id| disputed.contains(id));
        let mut source = engine.snapshot_at_mark();
        source.set_disputed(disputed);
        let (to, configuration, above) = match purpose {
            CopyPurpose::Snapshot { to, configuration, above } => (to, configuration, above),
            CopyPurpose::Backup(reply) => {
                // The backup also contains the log from its base on, so that it can be restored to an earlier slot.
                // This needs the files to which that part of the log refers.
                let reservation = self.published.reserve(self.log.base());
                // The client may have gone away.
                drop(reply.send(BackupSource { source, _reservation: reservation }));
                return Ok(());
            }
        };
        self.learn(&configuration);
        if !configuration.is_reader(to) {
            self.published.needed(Instant::now());
        }
        // A corrupt blob of the snapshot may have been set aside, and no peer has that one.
        let is_complete = |(reference, manifest): &(BlobReference, Arc<Manifest>)| {
            let mut files = manifest.databases.iter().map(|database| &database.file).chain([reference]);
            files.all(|file| self.blobs.contains(&file.digest))
        };
        if let Some((reference, manifest)) =
            self.published.current().filter(|(_, manifest)| manifest.slot > above).filter(is_complete)
        {
            self.answer(to, Ok((manifest.slot, reference)));
            return Ok(());
        }
        let Some(permit) = self.busy.begin() else {
            self.answer(to, Err("another snapshot is being taken".to_owned()));
            return Ok(());
        };
        if self.refused.lock().expect("no panic while held").get(&to).is_some_and(|at| at.elapsed() < REFUSAL_VALID) {
            source.accept_corrupt();
        }
        let slot = source.slot();
        let reservation = self.published.reserve(slot);
        // This configuration may be newer than the snapshot's slot. Then the peer only learns it earlier than from the
        // log.
        let configuration = self.configuration.clone();
        // A damaged record is a fatal error. A leader that went on, but could not give the others the entries that they
        // lack, would block the whole cluster.
        let records = if slot < self.log.base() { Ok(Vec::new()) } else { self.log.read(slot, slot, 0) };
        let record = records.map_err(|error| error.to_string())?.into_iter().next();
        let (Some(configuration), Some(record)) = (configuration, record) else {
            self.answer(to, Err(format!("there is nothing to take at slot {slot} yet")));
            return Ok(());
        };
        let snapshotter = self.clone();
        let readers = engine.readers();
        let work = move || {
            let began = Instant::now();
            let mut result = snapshotter.copy_and_publish(&source, record, configuration);
            if result.is_ok() && readers.corrupt_at().is_some_and(|fenced| fenced >= began) {
                snapshotter.published.withdraw_if_contains(|_| true);
                result = Err(TakeError::Fenced);
            }
            if matches!(result, Err(TakeError::Copy(d3b_engine::SnapshotError::Corrupt { .. }))) {
                snapshotter.refused.lock().expect("no panic while held").insert(to, Instant::now());
            }
            drop((source, reservation, permit));
            let result = result.map_err(|error| with_causes(&error));
            match &result {
                Ok((slot, _)) => tracing::info!(%slot, peer = %to, took = ?began.elapsed(), "took a snapshot"),
                Err(reason) => tracing::warn!(peer = %to, reason, "could not take a snapshot"),
            }
            snapshotter.answer(to, result);
        };
        if let Err(error) = std::thread::Builder::new().name("d3bd-snapshot".to_owned()).spawn(work) {
            self.answer(to, Err(format!("the system refused a thread: {error}")));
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
        let answer = (taken.manifest.slot, taken.reference);
        self.published.publish(taken, Instant::now()).map_err(TakeError::Blobs)?;
        Ok(answer)
    }

    fn answer(&self, to: ReplicaId, result: Result<(Slot, BlobReference), String>) {
        self.events.send(Event::SnapshotTaken { to, result });
    }
}

/// Fetches snapshots, one at a time.
#[derive(Clone)]
pub(crate) struct SnapshotFetcher {
    pub(crate) data_dir: PathBuf,
    pub(crate) blobs: BlobStore,
    pub(crate) fetcher: Fetcher,
    pub(crate) events: Events,
    /// The snapshot that was fetched completely and can be installed, with the digest of its manifest.
    pub(crate) staged: Arc<Mutex<Option<(Digest, Staging)>>>,
    pub(crate) busy: OneAtATime,
}

impl SnapshotFetcher {
    /// Fetches a snapshot, file by file. Does not fetch again what an earlier attempt has fetched.
    pub(crate) async fn run(self, from: ReplicaId, manifest: BlobReference) {
        let Some(permit) = self.busy.begin() else {
            return;
        };
        let result = self.fetch(from, manifest).await;
        drop(permit);
        let _ = self.events.try_send(Event::SnapshotStaged { manifest: manifest.digest, result });
    }

    async fn fetch(&self, from: ReplicaId, manifest: BlobReference) -> Result<Slot, String> {
        Manifest::check_size(&manifest).map_err(|error| error.to_string())?;
        let _kept = self.blobs.keep(&manifest.digest);
        self.fetcher.fetch(manifest, &[from]).await.map_err(|error| error.to_string())?;
        let data_dir = self.data_dir.clone();
        let blobs = self.blobs.clone();
        let mut staging = on_blocking_thread(move || Staging::begin(&data_dir, &manifest, &blobs)).await?;
        let of: u64 =
            staging.manifest().databases.iter().map(|database| database.file.size).fold(0, u64::saturating_add);
        let slot = staging.manifest().slot;
        // Fail now and not after the disk is nearly full.
        let wanted = staging.missing().iter().map(|file| file.size).fold(0, u64::saturating_add);
        self.blobs
            .room()
            .and_then(|room| room.for_file(wanted))
            .map_err(|error| format!("there is no room for the {wanted} missing bytes of the snapshot: {error}"))?;
        loop {
            let missing = staging.missing();
            let here = of.saturating_sub(missing.iter().map(|file| file.size).fold(0, u64::saturating_add));
            let report = |more: u64| {
                let _ =
                    self.events.try_send(Event::SnapshotProgress { manifest: manifest.digest, here: here + more, of });
            };
            report(0);
            let Some(file) = missing.first().copied() else { break };
            let _kept = self.blobs.keep(&file.digest);
            self.fetch_file(file, from, report).await?;
            let blobs = self.blobs.clone();
            staging = on_blocking_thread(move || staging.stage(&file.digest, &blobs).map(|()| staging)).await?;
        }
        *self.staged.lock().expect("no panic while held") = Some((manifest.digest, staging));
        Ok(slot)
    }

    /// Fetches one file, and reports progress about every second while the file grows. Without that, the driver would
    /// give up a large file that takes long.
    async fn fetch_file(&self, file: BlobReference, from: ReplicaId, report: impl Fn(u64)) -> Result<(), String> {
        let sources = [from];
        let fetched = self.fetcher.fetch(file, &sources);
        tokio::pin!(fetched);
        let mut look = tokio::time::interval(Duration::from_secs(1));
        let mut known = 0;
        loop {
            tokio::select! {
                result = &mut fetched => return result.map_err(|error| error.to_string()),
                _ = look.tick() => {
                    let grown = self.blobs.partial_length(&file.digest);
                    if grown > known {
                        known = grown;
                        report(grown);
                    }
                }
            }
        }
    }

    /// Decides that the next start installs the fetched snapshot.
    ///
    /// # Errors
    /// This snapshot is not here, or the decision cannot be written.
    pub(crate) fn schedule_install(&self, manifest: Digest) -> Result<(), String> {
        let staged = self.staged.lock().expect("no panic while held").take();
        match staged {
            Some((digest, staging)) if digest == manifest => {
                staging.schedule_install().map_err(|error| crate::error::with_causes(&error))
            }
            Some(_) | None => Err("it is not here".to_owned()),
        }
    }
}

async fn on_blocking_thread<T: Send + 'static, E: std::error::Error + Send + 'static>(
    work: impl FnOnce() -> Result<T, E> + Send + 'static,
) -> Result<T, String> {
    blocking(work).await?.map_err(|error| crate::error::with_causes(&error))
}
