//! Continuous backup. The leader runs the log shipper and the retention task of [`d3b_backup`], each on its own thread
//! because the store can block indefinitely. The other replicas poll the leader's progress and retain the log that a
//! new leader would need.

use std::cell::Cell;
use std::io::Read;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant, SystemTime};

use bytes::Bytes;
use d3b::api::backup::BackupStatus;
use d3b::backoff::Backoff;
use d3b::command::{Kind, Target};
use d3b::entry::RecordedState;
use d3b::sink::SinkChange;
use d3b::{ApiError, BlobReference, CatalogueOperation, Code, DatabaseId, Operation, ReplicaId, Slot, command, lock};
use d3b_backup::archive::{Header, LOG_BYTES_MAX};
use d3b_backup::repository::{BackupFile, EntryScope, LoggedEntry, Repository};
use d3b_backup::retention::{BaseSnapshot, DatabaseSource, RetentionTask, SnapshotUpload};
use d3b_backup::shipper::{LogSource, Shipper, last_unavailable};
use d3b_driver::Phase;
use d3b_driver::entries::{Needed, operation_on_files};
use d3b_engine::reader::Demand;
use d3b_paxos::types::{Ballot, Payload, Record};
use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;

use super::api::Backups;
use super::create::BackupJob;
use crate::error::{io_error, stopping};
use crate::services::cluster::backup_status::{LOG_PATH, SEGMENT_BYTES, STATUS_PATH};
use crate::settings::BackupSettings;
use crate::storage::blobs::FetchError;
use crate::storage::entry_blobs::blobs_needed_by;
use crate::storage::snapshot::{PublishedSnapshot, Reservation};
use crate::tasks::blocking::{lower_priority, wait_for_task};
use crate::tasks::process::Stop;
use crate::tasks::worker::{Next, StepFailure, Worker};

/// How often the leader uploads the log and the other replicas poll its progress.
const TICK: Duration = Duration::from_secs(1);
/// How often a waiting thread checks whether its term has ended.
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// Interval between rounds of the retention task.
const ROUND: Duration = Duration::from_secs(120);
/// Timeout for fetching a log segment from another replica.
const PEER_FETCH_TIMEOUT: Duration = Duration::from_secs(30);
/// Indexes into [`TermState::errors`].
const SHIPPER: usize = 0;
const RETENTION: usize = 1;

/// Runs on every replica. `held` prevents log compaction.
pub(crate) async fn watch(backups: Arc<Backups>, published: PublishedSnapshot, mut held: Reservation, stop: Arc<Stop>) {
    let mut led = None;
    let mut asked = Instant::now();
    let step = async move || {
        let Some(settings) = &backups.backup.settings else { return Ok(Next::Done) };
        let status = Arc::clone(&backups.driver.status.borrow());
        if asked.elapsed() >= TICK {
            asked = Instant::now();
            if let Some(leader) = status.leader.filter(|leader| *leader != backups.driver.replica)
                && let Ok(Some(reported)) = tokio::time::timeout(TICK, ask(&backups, leader)).await
            {
                backups.backup.learn(reported);
            }
            drop(std::mem::replace(&mut held, published.reserve(first_needed(&backups, settings))));
        }
        if let (Phase::Leader, Some(cluster)) = (&status.phase, status.cluster)
            && led != Some(status.ballot)
        {
            let term = Arc::new(Term {
                backups: Arc::clone(&backups),
                repository: settings.repository(cluster.to_string()),
                settings: settings.clone(),
                ballot: status.ballot,
                stop: Arc::clone(&stop),
                runtime: tokio::runtime::Handle::current(),
                state: Mutex::default(),
                found_corruption: AtomicBool::new(false),
                incidents: AtomicU64::new(0),
            });
            let thread = d3b::thread::Builder::new("d3bd-backup");
            thread.spawn(move || term.run()).map_err(|error| format!("cannot spawn a thread: {error}"))?;
            led = Some(status.ballot);
        }
        Ok(Next::After(POLL_INTERVAL))
    };
    Worker::new("backup-status").backoff(POLL_INTERVAL, TICK).run(step).await;
}

/// Fetches the leader's backup status. The inner `None` means that backups are not configured there.
async fn ask(backups: &Backups, leader: ReplicaId) -> Option<Option<BackupStatus>> {
    serde_json::from_slice(&backups.fetcher.peers.call(leader, STATUS_PATH, Bytes::new(), 64 << 10).await.ok()?).ok()
}

/// Asks all peers for the records starting at `slot`, and returns the first response that extends past it.
async fn borrow(backups: Arc<Backups>, slot: u64) -> Option<Vec<Record>> {
    let backups = &backups;
    let path = &format!("{LOG_PATH}{slot}");
    let ask = |peer| async move {
        let response = backups.fetcher.peers.call(peer, path, Bytes::new(), LOG_BYTES_MAX as usize).await.ok()?;
        let records: Vec<Record> = postcard::from_bytes(&response).ok()?;
        let fits = records.iter().zip(slot.max(1)..).all(|(record, due)| record.slot.0 == due);
        (fits && records.last()?.slot.0 > slot).then_some(records)
    };
    let responses: FuturesUnordered<_> = backups.driver.other_replicas().into_iter().map(ask).collect();
    tokio::time::timeout(PEER_FETCH_TIMEOUT, responses.filter_map(std::future::ready).next()).await.ok()?
}

/// Returns the first slot whose entry and files must be retained for the backup. Client writes take priority, so
/// nothing is retained when disk space is low.
fn first_needed(backups: &Backups, settings: &BackupSettings) -> Slot {
    let Some(space) = backups.blobs.space().ok().filter(|space| space.has_surplus()) else {
        return Slot(backups.backup.status().and_then(|it| it.slot.filter(|_| !it.is_late())).unwrap_or(u64::MAX));
    };
    let bound = backups.log.cut_due(space.for_log(settings.log_bytes_max), 0).unwrap_or(Slot::ZERO);
    Slot(backups.backup.status().map_or(0, |status| status.durable_slot)).max(bound)
}

fn scope_of(record: &Record, recorded: Option<RecordedState>) -> EntryScope {
    let Payload::Command(bytes) = &record.entry.payload else { return EntryScope::Nothing };
    match command::target(bytes) {
        Some(Target { kind: Kind::Compare, .. }) => EntryScope::Nothing,
        Some(target) if target.db.is_catalogue() => EntryScope::All,
        // The catalogue stores the key of a write to a missing database.
        Some(Target { key: Some(_), db, .. }) if recorded.is_some_and(|it| it.database == DatabaseId::catalogue()) => {
            EntryScope::Name(db.to_string())
        }
        Some(target) => EntryScope::Database(target.db.to_string()),
        None => command::decode(bytes).map_or(EntryScope::Nothing, |it| catalogue_scope(&it.keyed.operation)),
    }
}

/// Every catalogue operation that a client can send stores an idempotency key, which may decide a later outcome.
fn catalogue_scope(operation: &Operation) -> EntryScope {
    let subject = operation.subject();
    match (operation, operation.new_name()) {
        (Operation::Catalogue(CatalogueOperation::Sink(SinkChange::Report(_))), _) => EntryScope::Nothing,
        (_, Some(to)) => EntryScope::Rename([subject.to_string(), to.to_string()]),
        _ if subject.is_catalogue() => EntryScope::All,
        _ => EntryScope::Name(subject.to_string()),
    }
}

/// The continuous backup for one leadership term.
struct Term {
    backups: Arc<Backups>,
    repository: Repository,
    settings: BackupSettings,
    ballot: Ballot,
    stop: Arc<Stop>,
    runtime: tokio::runtime::Handle,
    state: Mutex<TermState>,
    /// Whether the last snapshot failed on a corrupt database. The next one then copies it as is or omits it.
    found_corruption: AtomicBool,
    /// [`DriverStatus::incidents`](d3b_driver::DriverStatus::incidents) at the start of the last snapshot of this term.
    incidents: AtomicU64,
}

/// State shared by the shipper and the retention task.
#[derive(Default)]
struct TermState {
    /// [`Shipper::shipped`]; `None` until the shipper has resumed.
    shipped: Option<u64>,
    skipped: u64,
    /// The store has every entry that was chosen at this instant.
    complete: Option<Instant>,
    /// [`RetentionTask::base`]
    base: Option<BaseSnapshot>,
    settled: u64,
    /// The last error of the shipper and of the retention task.
    errors: [Option<String>; 2],
}

impl Term {
    fn run(self: Arc<Term>) {
        lower_priority(2);
        let term = Arc::clone(&self);
        let thread = d3b::thread::Builder::new("d3bd-retention").stack_size(d3b_engine::STACK_BYTES);
        if let Err(error) = thread.spawn(move || term.keep()) {
            self.report(RETENTION, Some(&io_error(error).into()));
        }
        let mut shipper = None;
        let step = || {
            let started_at = Instant::now();
            self.ship(&mut shipper, started_at)?;
            Ok(Next::After(TICK.saturating_sub(started_at.elapsed())))
        };
        self.worker("shipper", SHIPPER).backoff(TICK, TICK).run_blocking(step, |pause| self.wait(pause, || false));
    }

    /// Returns a worker whose failures become part of the backup status.
    fn worker(self: &Arc<Term>, name: &'static str, index: usize) -> Worker {
        let term = Arc::clone(self);
        Worker::new(name).quiet().on_status(move |failure| term.report(index, failure))
    }

    fn has_ended(&self) -> bool {
        let status = self.backups.driver.status.borrow();
        self.stop.asked() || status.ballot != self.ballot || status.phase != Phase::Leader
    }

    fn check_current(&self) -> Result<(), ApiError> {
        if self.has_ended() { Err(stopping()) } else { Ok(()) }
    }

    /// Waits for `pause`, or until `is_due`. Returns false once the term has ended.
    fn wait(&self, pause: Duration, is_due: impl Fn() -> bool) -> bool {
        let started_at = Instant::now();
        while !self.has_ended() && started_at.elapsed() < pause && !is_due() {
            self.stop.sleep(POLL_INTERVAL / 2);
        }
        !self.has_ended()
    }

    fn call<F>(&self, request: impl FnOnce(Arc<Backups>) -> F) -> Result<F::Output, ApiError>
    where
        F: Future<Output: Send> + Send + 'static,
    {
        wait_for_task(&self.runtime, request(Arc::clone(&self.backups)))
    }

    /// Uploads all entries that were chosen at `started_at`.
    fn ship(&self, shipper: &mut Option<Shipper>, started_at: Instant) -> Result<(), ApiError> {
        // This also confirms leadership, and waits until the entries are available locally.
        let chosen = self.call(|backups| async move { backups.reads.read_index(started_at + 5 * TICK).await })??;
        let shipper = match shipper {
            Some(shipper) => shipper,
            none => none.insert(Shipper::resume(&self.repository, self)?),
        };
        let upto = self.range().1;
        // A deferred entry has no fingerprint yet. A slow one is uploaded without it, and its database's next entry covers both.
        let deadline = Instant::now() + TICK;
        let _ =
            self.call(|backups| async move { backups.reads.wait(Demand::Quick(None), Slot(upto), deadline).await })?;
        while shipper.shipped < upto {
            let is_cut = shipper.shipped < last_unavailable(self);
            let borrowed = is_cut.then(|| self.call(|backups| borrow(backups, shipper.shipped))).transpose()?;
            let done = match borrowed.flatten() {
                Some(records) => shipper.ship(&self.repository, &BorrowedLog { term: self, records }, upto),
                None => shipper.ship(&self.repository, self, upto),
            };
            let mut state = lock(&self.state);
            state.shipped = Some(shipper.shipped);
            state.skipped = shipper.skipped;
            done?;
        }
        let mut state = lock(&self.state);
        state.shipped = Some(upto);
        state.complete = (chosen.0 <= upto).then_some(started_at).or(state.complete);
        Ok(())
    }

    fn keep(self: Arc<Term>) {
        lower_priority(10);
        let settled = self.backups.backup.status().map_or(0, |status| status.durable_slot);
        let mut retention_task = RetentionTask::new(self.settings.keep.as_millis() as u64, settled);
        let round = ROUND.min(self.settings.keep / 4);
        let mut without_base = Backoff::new(2 * TICK, round);
        // What the last round saw: the number of skipped entries, and whether it left a usable snapshot.
        let skipped = Cell::new(0);
        let has_base = Cell::new(false);
        let step = || {
            let TermState { shipped, skipped: skipped_now, .. } = *lock(&self.state);
            let shipped = shipped.expect("the shipper has resumed");
            skipped.set(skipped_now);
            has_base.set(false);
            let done = retention_task.round(&self.repository, &*self, shipped);
            has_base.set(done.is_ok() && retention_task.base.is_some());
            let mut state = lock(&self.state);
            state.base = retention_task.base;
            state.settled = retention_task.settled;
            done?;
            let pause = if has_base.get() {
                without_base.reset();
                round
            } else {
                without_base.next_delay()
            };
            let Some(db) = retention_task.corrupt.first() else { return Ok(Next::After(pause)) };
            let detail = format!("the latest snapshot has no intact copy of corrupt database {db}");
            Err(StepFailure { retry_after: pause, ..detail.into() })
        };
        let needs_snapshot =
            || lock(&self.state).skipped > skipped.get() || (has_base.get() && self.distrusts_snapshot());
        // Rounds start once the shipper has resumed, which it may not do within this term.
        if !self.wait(Duration::MAX, || lock(&self.state).shipped.is_some()) {
            return;
        }
        let worker = self.worker("retention", RETENTION).backoff(2 * TICK, round);
        worker.run_blocking(step, |pause| self.wait(pause, needs_snapshot));
    }

    /// Publishes the backup status, including the latest result of one worker.
    fn report(&self, worker: usize, failure: Option<&StepFailure>) {
        if self.has_ended() {
            return;
        }
        let mut state = lock(&self.state);
        state.errors[worker] = failure.map(ToString::to_string);
        let is_whole =
            state.base.zip(state.shipped).is_some_and(|(base, shipped)| base.restores(shipped, state.skipped));
        let reached = state.shipped.zip(state.complete).filter(|_| is_whole);
        self.backups.backup.learn(Some(BackupStatus {
            url: self.settings.url.clone(),
            uploader: Some(self.backups.driver.replica.0),
            slot: reached.map(|(slot, _)| slot),
            age_ms: reached.map_or(0, |(_, complete)| complete.elapsed().as_millis() as u64),
            durable_slot: state.settled,
            problem: state.errors.iter().flatten().next().cloned(),
        }));
    }

    /// Ensures that a file is on the local disk. Returns `false` if no replica can provide it.
    fn fetch(&self, blob: BlobReference) -> Result<bool, ApiError> {
        if self.backups.blobs.contains(&blob.digest) {
            return Ok(true);
        }
        match self.call(|backups| async move { backups.fetcher.fetch(blob, &backups.driver.other_replicas()).await })? {
            Ok(()) => Ok(true),
            Err(error @ FetchError::Disk(_)) => Err(ApiError::new(Code::DiskFull, error.to_string())),
            // The retention task will retry. Log shipping must not wait for a replica that is down.
            Err(_) => Ok(false),
        }
    }

    fn logged(&self, record: Record) -> Result<LoggedEntry, ApiError> {
        let mut files = Vec::new();
        if let Some(operation) = operation_on_files(&record) {
            // A restore's files are listed only in its manifest.
            operation.blob().filter(|_| operation.changes_accounts()).map(|blob| self.fetch(blob)).transpose()?;
            for (needed, blob) in blobs_needed_by(&operation, &self.backups.blobs) {
                let is_media = needed == Needed::Later;
                let db = (is_media && !operation.may_concern_any()).then(|| operation.subject().to_string());
                files.push(BackupFile { blob, tag: record.slot.0, db, is_media });
            }
        }
        // Replicas may have accepted the entry at different ballots.
        let record = Record { ballot: Ballot { round: 0, replica: ReplicaId(0) }, ..record };
        let bytes = Bytes::from(postcard::to_vec(&record).expect("serialization cannot fail"));
        let recorded = self.backups.reads.readers.outcomes.recorded(record.slot);
        let scope = scope_of(&record, recorded);
        Ok(LoggedEntry { time_ms: record.entry.stamp.time_ms, bytes, files, scope, recorded })
    }
}

impl LogSource for Term {
    fn range(&self) -> (u64, u64) {
        (self.backups.log.base().0, self.backups.reads.newest_slot().0)
    }

    fn entries(&self, first: u64, last: u64) -> Result<Vec<LoggedEntry>, ApiError> {
        self.check_current()?;
        let records = self.backups.log.records(Slot(first), Slot(last), SEGMENT_BYTES);
        let records =
            records.map_err(|error| ApiError::new(Code::Internal, format!("cannot read the log: {error}")))?;
        records.into_iter().map(|record| self.logged(record)).collect()
    }

    fn file(&self, blob: &BlobReference) -> Result<Option<Box<dyn Read + Send>>, ApiError> {
        self.check_current()?;
        let blobs = &self.backups.blobs;
        let _pin = blobs.pin(&blob.digest);
        // A locally corrupt file would block log shipping forever.
        if let Ok((_, false)) = blobs.check(&blob.digest, &mut |_| Ok(())) {
            blobs.set_aside(&blob.digest);
        }
        // Stream from the bucket, because the media files may not all fit on this disk.
        let bucket = blobs.bucket().filter(|bucket| bucket.takes(blob) && !blobs.contains(&blob.digest));
        match bucket.map_or(Ok(None), |bucket| bucket.open(*blob, 0..blob.size)) {
            Ok(Some(reader)) => return Ok(Some(Box::new(reader))),
            // An unreachable bucket does not mean that the file is lost.
            Err(error) if error.code == Code::NotReady && !self.fetch(*blob)? => return Err(error),
            Ok(None) | Err(_) => {}
        }
        let file = self.fetch(*blob)?.then(|| blobs.open_file(&blob.digest)).transpose().map_err(io_error)?;
        Ok(file.map(|file| Box::new(file) as _))
    }

    fn voided(&self) -> Vec<u64> {
        self.backups.driver.status.borrow().voided.slots().map(|slot| slot.0).collect()
    }
}

/// Records fetched from another replica. A leader that installed a snapshot has no log before it, and the store may be
/// missing those entries too.
struct BorrowedLog<'t> {
    term: &'t Term,
    /// Consecutive and non-empty.
    records: Vec<Record>,
}

impl LogSource for BorrowedLog<'_> {
    fn range(&self) -> (u64, u64) {
        (self.records[0].slot.0, self.records[self.records.len() - 1].slot.0)
    }

    fn entries(&self, first: u64, last: u64) -> Result<Vec<LoggedEntry>, ApiError> {
        self.term.check_current()?;
        let wanted = self.records.iter().filter(|record| (first..=last).contains(&record.slot.0));
        wanted.map(|record| self.term.logged(record.clone())).collect()
    }

    fn file(&self, blob: &BlobReference) -> Result<Option<Box<dyn Read + Send>>, ApiError> {
        self.term.file(blob)
    }

    fn voided(&self) -> Vec<u64> {
        self.term.voided()
    }
}

impl DatabaseSource for Term {
    fn now_ms(&self) -> u64 {
        self.backups.driver.log_time_ms().unwrap_or(0)
    }

    fn distrusts_snapshot(&self) -> bool {
        self.backups.driver.status.borrow().incidents > self.incidents.load(Ordering::Relaxed)
    }

    fn snapshot(&self, upload: &mut SnapshotUpload<'_>) -> Result<Header, ApiError> {
        let incidents = self.backups.driver.status.borrow().incidents;
        let whole = !self.found_corruption.load(Ordering::Relaxed);
        let job = self.call(|backups| BackupJob::begin(backups, whole, SystemTime::now()))??;
        let previous = upload.previous.into_iter().flat_map(|list| &list.header.databases);
        let intact = previous.filter(|it| it.corruption.is_none() && upload.find(it.file.into()).is_some());
        let earlier = intact.map(|it| (it.id.as_str(), it)).collect();
        let header = job.copy_all(&|| self.has_ended(), Some(&earlier), &mut |mut copy| {
            let content = &mut *copy.contents.open().map_err(io_error)?;
            let db = Some(&*copy.database.name).filter(|name| *name != d3b::DatabaseName::CATALOGUE);
            upload.add(db, copy.database.file.into(), content, &copy.media)
        });
        let is_corrupt = header.as_ref().is_err_and(|error| error.code == Code::DatabaseFenced);
        self.found_corruption.store(is_corrupt, Ordering::Relaxed);
        let header = header?;
        // A restore takes a snapshot that starts after the stored log for evidence of lost segments. If the shipper
        // is failing, the snapshot is still better than none.
        let is_shipped = || lock(&self.state).shipped >= Some(header.from);
        if !self.wait(ROUND, || is_shipped() || lock(&self.state).errors[SHIPPER].is_some()) {
            return Err(stopping());
        }
        self.incidents.store(incidents, Ordering::Relaxed);
        Ok(header)
    }
}
