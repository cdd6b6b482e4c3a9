//! The applier feeds chosen entries to the engine and runs the engine's jobs on a thread [pool]. It also fetches the
//! files that entries need, schedules [checkpoints] and garbage-collects the blob store.

mod checkpoints;
pub(crate) mod crash_marker;
mod gc;
mod missing_files;
mod pool;
pub(crate) mod repair;
mod replay;
pub(crate) mod watchdog;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::path::PathBuf;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::mpsc::{Receiver, Sender, SyncSender, TrySendError, channel};
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use d3b::entry::{FailedEntry, Hold};
use d3b::thread::JoinHandle;
use d3b::{ApiError, BlobReference, Code, DatabaseId, Operation, Slot};
use d3b_driver::entries::{Needed, chosen_entry, operation_on_files};
use d3b_driver::{ApplyRange, ApplyReport, DriverStatus, Event, Process, Retention};
use d3b_engine::{ApplyResult, Corruption, Engine, Fatal, Fingerprint, Job};
use d3b_paxos::Storage;
use d3b_paxos::types::Record;
use tokio::sync::{oneshot, watch};
use tokio_util::task::AbortOnDropHandle;

use crate::error::{Failure, stopping};
use crate::metrics;
use crate::storage::blobs::{BlobStore, Fetcher, Prefetcher};
use crate::storage::disk::{self, DiskPressure, DiskSpace};
use crate::storage::entry_blobs::blobs_needed_by;
use crate::storage::events::Events;
use crate::storage::log::{LogReader, Reserve, corruption};
use crate::storage::snapshot::PublishedSnapshot;
use crate::storage::snapshot::exchange::{CopyPurpose, Snapshotter};
use crate::tasks::process::{Clock, Stop};
use crate::tasks::worker::{Next, StepFailure, Worker};
use checkpoints::Checkpoints;
use crash_marker::CrashMarker;
use gc::Sweeps;
use missing_files::MissingFiles;
use replay::Replays;

/// Number of bytes of entries to read from the log at a time.
const CHUNK_BYTES: usize = 4 << 20;
/// Approximate maximum delay before results are reported while more jobs are pending.
const ROUND_MAX: Duration = Duration::from_millis(8);
/// Poll interval while a file scan is in progress or a database is waiting.
const BUSY_POLL_INTERVAL: Duration = Duration::from_millis(20);
/// Poll interval when idle.
const IDLE_POLL_INTERVAL: Duration = Duration::from_secs(1);
/// How long to keep flushing deferred writes during shutdown.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(2);
/// How often to close idle databases, meaning those with no entries applied during the last interval.
const UNUSED_MAX: Duration = Duration::from_secs(60);
/// Minimum delay between the steps of [`Engine::audit`].
const AUDIT_INTERVAL: Duration = Duration::from_millis(100);
/// Initial and maximum backoff for a blob that no peer could provide.
const FETCH_BACKOFF_MIN: Duration = Duration::from_millis(250);
const FETCH_BACKOFF_MAX: Duration = Duration::from_secs(2);

/// Approximate log retention limits. The log is compacted when it exceeds either.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Retain {
    pub(crate) bytes: u64,
    pub(crate) age: Duration,
}

/// A message to the applier.
#[derive(Debug)]
pub(crate) enum Work {
    Apply(ApplyRange),
    /// Wakes the applier: a long job or a sync has finished, a read needs entries, or a request has arrived.
    Wake,
}

/// A command from the driver to the engine. Unlike an [`ApplierRequest`], it is never rejected.
#[derive(Debug)]
pub(crate) enum EngineOrder {
    StopServing { database: DatabaseId, reason: String },
    Void(FailedEntry),
    Hold { hold: Hold, voided: Vec<Slot> },
}

/// A request to the applier.
#[derive(Debug)]
pub(crate) enum ApplierRequest {
    /// Make every applied entry durable in the databases. The reply is the last durable slot.
    Checkpoint(oneshot::Sender<Slot>),
    /// Checkpoint, then compact the log up to `upto` or the highest safe slot below it. The reply is the new log base.
    Cut { upto: Slot, reply: oneshot::Sender<Slot> },
    /// Start copying all databases.
    Copy(CopyPurpose),
    /// Suspend the entries for a corrupt database. The reply is the last slot that a replacement copy must contain, or
    /// `None` if the database needs no repair or cannot be repaired now.
    BeginRepair { database: DatabaseId, reply: oneshot::Sender<Option<Slot>> },
    /// Finish the repair that started at `after`. See [`Engine::end_repair`].
    EndRepair {
        database: DatabaseId,
        after: Slot,
        copy: Option<PathBuf>,
        /// See [`Engine::discard_corrupt`].
        discards: bool,
        reply: oneshot::Sender<Option<(Slot, Fingerprint)>>,
    },
}

/// Sends requests to the applier.
#[derive(Debug, Clone)]
pub(crate) struct ApplierRequests {
    pub(crate) requests: SyncSender<ApplierRequest>,
    pub(crate) waker: ApplierWaker,
}

impl ApplierRequests {
    /// Fails if the request queue is full.
    pub(crate) fn try_send(&self, request: ApplierRequest) -> Result<(), TrySendError<ApplierRequest>> {
        self.requests.try_send(request).map(|()| self.waker.wake())
    }

    /// Sends the request that `request` builds, and waits for the reply.
    pub(crate) async fn ask<T>(
        &self,
        request: impl FnOnce(oneshot::Sender<T>) -> ApplierRequest,
    ) -> Result<T, ApiError> {
        let (reply, response) = oneshot::channel();
        self.try_send(request(reply))
            .map_err(|_| ApiError::new(Code::Overloaded, "too many maintenance requests are queued"))?;
        response.await.map_err(|_| stopping())
    }
}

/// Wakes the applier. The reference is weak because the applier exits when the driver drops the sender.
#[derive(Debug, Clone)]
pub(crate) struct ApplierWaker(pub(crate) Weak<Sender<Work>>);

impl ApplierWaker {
    fn wake(&self) {
        // The applier may have exited.
        let _ = self.0.upgrade().map(|work| work.send(Work::Wake));
    }
}

/// The components that the applier uses.
pub(crate) struct ApplierParts {
    pub(crate) engine: Engine,
    /// False if the engine is an empty placeholder. See [`crate::start::catalogue`].
    pub(crate) has_catalogue: bool,
    pub(crate) data_dir: PathBuf,
    pub(crate) marks: CrashMarker,
    pub(crate) heartbeats: Arc<watchdog::Heartbeats>,
    pub(crate) log: LogReader,
    pub(crate) blobs: BlobStore,
    pub(crate) fetcher: Fetcher,
    pub(crate) prefetcher: Prefetcher,
    pub(crate) runtime: tokio::runtime::Handle,
    pub(crate) process: Process,
    /// Polled after each unit of work.
    pub(crate) requests: Receiver<ApplierRequest>,
    pub(crate) snapshotter: Snapshotter,
    /// How long the blob store keeps an unreferenced file.
    pub(crate) grace: Duration,
    pub(crate) published: PublishedSnapshot,
    pub(crate) retention: Retention,
    pub(crate) retain: Retain,
    pub(crate) clock: Clock,
    /// Publishes [`Engine::applied`]. Wakes waiting reads even if only one database has advanced.
    pub(crate) progress: watch::Sender<Slot>,
    pub(crate) events: Events,
    pub(crate) status: watch::Receiver<Arc<DriverStatus>>,
    pub(crate) orders: Receiver<EngineOrder>,
    pub(crate) disk_pressure: Arc<DiskPressure>,
    /// Disk space reserved for the log.
    pub(crate) spare: Reserve,
    pub(crate) stop: Arc<Stop>,
}

/// Starts the applier threads. They exit when the returned sender is dropped.
pub(crate) fn spawn(parts: ApplierParts) -> std::io::Result<(Arc<Sender<Work>>, JoinHandle<()>)> {
    let (work, inbox) = channel();
    let work = Arc::new(work);
    let waker = ApplierWaker(Arc::downgrade(&work));
    let now = Instant::now();
    let on_asked = waker.clone();
    parts.engine.readers().progress.set_on_flush_request(move || on_asked.wake());
    let mut applier = Applier {
        checkpoints: Checkpoints::new(parts.engine.resume_after()),
        parts,
        waker,
        stage: ApplierStage::Running,
        range: None,
        unqueued: VecDeque::new(),
        with_files: BTreeMap::new(),
        round: None,
        started_at: now,
        is_idle: true,
        is_maintenance_due: false,
        unmarked: None,
        fetching: None,
        lost_file: Arc::default(),
        reported_corrupt: BTreeSet::new(),
        reported_failed: Vec::new(),
        reported_accounts: Slot::ZERO,
        missing_files: MissingFiles::new(),
        closed: now,
        next_audit: Some(now),
        sweeps: Sweeps::new(),
        replays: Replays::default(),
    };
    // Durable promises must be reported to the driver before any voided entry.
    applier.report_failures();
    let run = move || pool::run(applier, inbox).into_iter().for_each(Applier::finish);
    Ok((work, d3b::thread::Builder::new("d3bd-apply-pool").spawn(run)?))
}

/// State shared by the threads of the [pool].
struct Applier {
    parts: ApplierParts,
    waker: ApplierWaker,
    stage: ApplierStage,
    /// The range requested by the driver, until it has been reported as fully submitted.
    range: Option<ApplyRange>,
    /// Entries of that range that have been read from the log but not yet submitted.
    unqueued: VecDeque<Record>,
    /// Operations that involve files and have no result yet.
    with_files: BTreeMap<Slot, Operation>,
    /// When the current, not yet reported round started.
    round: Option<Instant>,
    /// Whether a catalogue job has ended since the last maintenance. Much of that can only be done between two of them.
    is_maintenance_due: bool,
    started_at: Instant,
    /// Whether no job is running or ready that a suspect entry must wait for.
    is_idle: bool,
    /// A suspect entry that an earlier process has already applied. It is not marked again.
    unmarked: Option<Slot>,
    /// The entry that is waiting for a file, that file, and the task that fetches it.
    fetching: Option<((Slot, BlobReference), AbortOnDropHandle<()>)>,
    /// The slot of the last entry whose file the cluster turned out not to have, or zero.
    lost_file: Arc<AtomicU64>,
    /// The out-of-service databases last reported to the driver.
    reported_corrupt: BTreeSet<DatabaseId>,
    /// The last reported values of [`d3b_engine::Failures::entries`] and [`Engine::accounts_changed`].
    reported_failed: Vec<FailedEntry>,
    reported_accounts: Slot,
    missing_files: MissingFiles,
    checkpoints: Checkpoints,
    /// When unused databases were last closed.
    closed: Instant,
    /// When the next step of [`Engine::audit`] is due, if any are left.
    next_audit: Option<Instant>,
    sweeps: Sweeps,
    replays: Replays,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum ApplierStage {
    Running,
    /// The engine is committing pending work, so that nothing has to be reapplied on restart.
    Stopping {
        deadline: Instant,
    },
    Failed,
}

/// The next action for a pool thread.
#[expect(clippy::large_enum_variant, reason = "only used as a return value")]
enum NextStep {
    Run(Job),
    /// Wait for a message, with this timeout.
    Wait(Duration),
    Stop,
}

impl Applier {
    fn next_step(&mut self, message: Option<Work>) -> NextStep {
        if let Some(Work::Apply(range)) = message {
            self.range = Some(range);
        }
        let engine = &mut self.parts.engine;
        let step = match self.stage {
            ApplierStage::Running => self.advance(),
            ApplierStage::Stopping { deadline }
                if Instant::now() < deadline && !engine.scheduler.request_flush_all(engine.queued()) =>
            {
                self.report();
                self.next_job().map(|job| job.map_or(NextStep::Wait(BUSY_POLL_INTERVAL), NextStep::Run))
            }
            ApplierStage::Stopping { .. } | ApplierStage::Failed => {
                // Prevent other threads from starting new jobs.
                if let ApplierStage::Stopping { deadline } = &mut self.stage {
                    *deadline = Instant::now();
                }
                engine.scheduler.interrupt();
                Ok(NextStep::Stop)
            }
        };
        step.unwrap_or_else(|failure| {
            self.fail(failure);
            NextStep::Stop
        })
    }

    /// Runs one step of a round: submits entries, hands out their jobs, and reports once no jobs remain or the round
    /// has timed out.
    fn advance(&mut self) -> Result<NextStep, Failure> {
        // A hold must be in force before its entries are queued.
        self.follow_orders()?;
        // Before the check for free space, because it may free some.
        if self.next_audit.is_some_and(|due| due <= Instant::now()) {
            self.next_audit = self.parts.engine.audit()?.then(|| Instant::now() + AUDIT_INTERVAL);
        }
        if self.round.is_none() && !self.has_space() {
            self.report();
            return Ok(NextStep::Wait(BUSY_POLL_INTERVAL));
        }
        let started_at = *self.round.get_or_insert_with(Instant::now);
        self.queue()?;
        if !std::mem::take(&mut self.is_maintenance_due)
            && started_at.elapsed() < ROUND_MAX
            && let Some(job) = self.next_job()?
        {
            return Ok(NextStep::Run(job));
        }
        self.round = None;
        if self.parts.engine.scheduler.load().results > 0 {
            metrics::APPLIES.add_since(started_at);
        }
        self.report();
        self.maintain()?;
        if let Some(job) = self.next_job()? {
            return Ok(NextStep::Run(job));
        }
        let load = self.parts.engine.scheduler.load();
        let is_busy = self.sweeps.sweep.is_some() || self.missing_files.is_scanning() || self.fetching.is_some();
        Ok(NextStep::Wait(if self.queue()? || load.results > 0 {
            Duration::ZERO
        } else if is_busy || self.next_audit.is_some() || load.running + load.suspended > 0 {
            BUSY_POLL_INTERVAL
        } else {
            IDLE_POLL_INTERVAL
        }))
    }

    fn follow_orders(&mut self) -> Result<(), Failure> {
        let ApplierParts { engine, orders, .. } = &mut self.parts;
        while let Ok(order) = orders.try_recv() {
            match order {
                EngineOrder::StopServing { database, reason } => {
                    engine.set_corrupt(database, Corruption::divergence(reason))?
                }
                EngineOrder::Void(entry) => engine.void(entry)?,
                EngineOrder::Hold { hold, voided } => engine.scheduler.set_hold(hold, &voided),
            }
        }
        Ok(())
    }

    /// Submits the next entries of the range to the engine. Returns whether it accepted any.
    ///
    /// An entry suspected of crashing an earlier process is applied in isolation: after all earlier work and before the
    /// next entry. A slow one would stop all databases, so the wait for it is limited.
    fn queue(&mut self) -> Result<bool, Failure> {
        let ApplierParts { engine, marks, log, snapshotter, .. } = &mut self.parts;
        let last = engine.queued();
        let next = engine.next_slot();
        let crash_history = marks.crash_history();
        let Some(range) = self.range.as_ref().filter(|range| next <= *range.slots.end()) else { return Ok(false) };
        let is_alone = crash_history.suspects(last) || crash_history.suspects(next);
        if is_alone && !(engine.scheduler.request_flush_all(last) && self.is_idle)
            || self.checkpoints.is_overdue(engine)
        {
            return Ok(false);
        }
        let is_parked = next < *range.slots.start();
        if self.unqueued.is_empty() && is_parked {
            self.unqueued.push_back(engine.parked_record(next)?);
        } else if self.unqueued.is_empty() {
            let together = crash_history.together(next, *range.slots.end());
            self.unqueued = log.read(next, together, CHUNK_BYTES).map_err(|error| error.to_string())?.into();
        }
        debug_assert!(self.unqueued.front().is_none_or(|first| first.slot == next), "entries are applied without gaps");
        let end = self.unqueued.back().ok_or_else(|| format!("chosen slot {next} is missing from the log"))?;
        let entry = |record| chosen_entry(record, range.voided.contains(&record.slot));
        if crash_history.suspects(next) {
            self.unmarked = engine.has_applied(&entry(end))?.then_some(next);
            engine.scheduler.request_flush_all(next);
        }
        if self.unmarked != Some(next) {
            marks.set(&(engine.scheduler.load().first_running.unwrap_or(next)..=end.slot));
        }
        // An unknown execution version is not a crash: a newer build can apply the entry.
        let count = engine.queue(self.unqueued.iter().map(entry)).inspect_err(|fatal| {
            if let Fatal::Execution { .. } = fatal {
                marks.clear(last);
            }
        })?;
        for record in self.unqueued.drain(..count) {
            snapshotter.note_queued(&record);
            self.with_files.extend(operation_on_files(&record).map(|operation| (record.slot, operation)));
            self.is_idle = false;
        }
        self.mark();
        Ok(count > 0)
    }

    fn next_job(&mut self) -> Result<Option<Job>, Failure> {
        let job = self.parts.engine.next_job()?;
        let scheduler = &self.parts.engine.scheduler;
        self.is_idle = scheduler.load().running == 0
            || job.is_none()
                && scheduler.has_only_slow_jobs()
                && self.started_at.elapsed() >= self.parts.marks.crash_history().isolation_time();
        self.mark();
        Ok(job)
    }

    fn end_job(&mut self, job: Job) {
        self.is_maintenance_due |= job.database() == DatabaseId::catalogue();
        if self.stage != ApplierStage::Failed {
            self.parts.engine.end_job(job).map(|()| self.mark()).unwrap_or_else(|fatal| self.fail(fatal.into()));
        }
    }

    /// Records which entries may be executing. They become the suspects after a crash.
    fn mark(&self) {
        let ApplierParts { engine, marks, .. } = &self.parts;
        match engine.scheduler.load().first_running.filter(|first| Some(*first) != self.unmarked) {
            Some(first) => marks.set(&(first..=engine.queued())),
            None => marks.clear(engine.queued()),
        }
    }

    /// Publishes the engine's progress to readers and the driver.
    fn report(&mut self) {
        let load = self.parts.engine.scheduler.load();
        let ApplyResult { applied: results, needs_blob } = self.parts.engine.publish();
        for result in &results {
            self.parts.marks.set_acknowledged(result.slot);
            if let Some(operation) = self.with_files.remove(&result.slot) {
                self.note_files(result.slot, &operation);
            }
        }
        let fetching = self.fetching.take().filter(|(needed, task)| Some(*needed) == needs_blob && !task.is_finished());
        self.fetching =
            needs_blob.map(|(slot, file)| fetching.unwrap_or_else(|| ((slot, file), self.fetch(slot, file))));
        let ApplierParts { engine, disk_pressure, progress, events, process, .. } = &self.parts;
        let applied = engine.applied();
        if self.reported_accounts < engine.accounts_changed() {
            self.reported_accounts = engine.accounts_changed();
            events.send(Event::AccountsChanged(self.reported_accounts));
        }
        metrics::DATABASES_OPEN.store(load.open as u64, Ordering::Relaxed);
        disk_pressure.database_waits.store(load.waiting_for_space > 0, Ordering::Relaxed);
        let finished = self.range.take_if(|range| *range.slots.end() <= engine.queued()).is_some();
        let has_progress = load.has_changes || load.results > 0 || *progress.borrow() < applied;
        if has_progress {
            progress.send_replace(applied);
        }
        if has_progress || finished {
            let report = ApplyReport::new(*process, applied, engine.committed(), results, finished);
            events.send(Event::Applied(report));
        }
    }

    /// Returns whether there is enough free space to apply entries. If not, applying pauses and the driver is notified.
    fn has_space(&self) -> bool {
        let ApplierParts { blobs, spare, disk_pressure, .. } = &self.parts;
        let space =
            blobs.space().inspect(|space| d3b_engine::set_disk_reserve(space.database_reserve() + spare.released()));
        let has_space = space.is_ok_and(DiskSpace::suffices_for_entries) && !disk::is_pausing();
        disk_pressure.applies_nothing.store(!has_space, Ordering::Relaxed);
        has_space
    }

    fn start_shutdown(&mut self) {
        if self.stage == ApplierStage::Running {
            self.stage = ApplierStage::Stopping { deadline: Instant::now() + SHUTDOWN_TIMEOUT };
        }
    }

    /// Stops applying after a failure. The crash marker stays set, so that the failure counts as a crash on those
    /// entries. If the disk was merely full, the replica restarts and waits for free space.
    fn fail(&mut self, failure: Failure) {
        let ApplierParts { engine, marks, stop, .. } = &self.parts;
        self.stage = ApplierStage::Failed;
        engine.scheduler.interrupt();
        let Failure { cause, is_full } = failure;
        if engine.scheduler.take_corrupt().iter().any(|(id, _)| *id == DatabaseId::catalogue()) {
            tracing::error!(cause, "the catalogue is corrupt; restarting to recover it");
        } else if is_full {
            tracing::error!(cause, "the disk is full; restarting to wait for free space and reapply entries");
            disk::pause_after_full();
        } else {
            return stop.fatal(cause);
        }
        marks.clear(engine.queued());
        if !stop.asked() {
            stop.request_restart();
        }
    }

    /// Runs the final checkpoint after all jobs have finished.
    fn finish(mut self) {
        if self.stage != ApplierStage::Failed {
            self.checkpoints.finish(&mut self.parts.engine).unwrap_or_else(|fatal| self.fail(fatal.into()));
        }
    }

    /// Fetches a database file that an entry needs before it can be applied. Retries until the handle is dropped.
    fn fetch(&self, slot: Slot, reference: BlobReference) -> AbortOnDropHandle<()> {
        let ApplierParts { fetcher, events, runtime, status, process, .. } = &self.parts;
        let status = status.clone();
        let me = process.replica;
        let lost_file = Arc::clone(&self.lost_file);
        let fetcher = fetcher.clone();
        let events = events.clone();
        let waker = self.waker.clone();
        let step = async move || {
            let sources = status.borrow().others(me);
            if let Err(error) = fetcher.fetch(reference, &sources).await {
                events.send(Event::FileUnavailable(slot));
                let voters = status.borrow().other_voters(me);
                let is_lost = error.may_be_lost() && fetcher.is_missing_on_majority(reference.digest, &voters).await;
                lost_file.store(if is_lost { slot.0 } else { 0 }, Ordering::Relaxed);
                let detail = format!("failed to fetch file {}, which slot {slot} requires: {error}", reference.digest);
                let hint = "start a replica that has the file, and check the free disk space; d3bctl status shows if it is lost";
                return Err(StepFailure { hint: Some(hint.to_owned()), ..detail.into() });
            }
            waker.wake();
            Ok(Next::Done)
        };
        let worker = Worker::new("fetch").backoff(FETCH_BACKOFF_MIN, FETCH_BACKOFF_MAX).log_after(Duration::ZERO);
        AbortOnDropHandle::new(runtime.spawn(worker.run(step)))
    }

    /// Tracks the files that an applied entry references or releases, and prefetches its media files. Unlike database
    /// files, media files are not needed to apply the entry.
    fn note_files(&mut self, slot: Slot, operation: &Operation) {
        if operation.may_release_blobs() {
            self.sweeps.deleted_at = self.sweeps.deleted_at.max(Some(slot));
        }
        for (needed, reference) in blobs_needed_by(operation, &self.parts.blobs) {
            if let Some(sweep) = &mut self.sweeps.sweep {
                sweep.pin(reference.digest);
            }
            self.parts.prefetcher.forget_failures(&reference.digest);
            if needed == Needed::Later && !self.parts.blobs.contains(&reference.digest) {
                self.parts.prefetcher.want(reference);
            }
        }
    }

    fn maintain(&mut self) -> Result<(), Failure> {
        self.parts.engine.scheduler.retry(&self.parts.blobs);
        self.parts.engine.abandon_hung_jobs()?;
        corruption::check_reports(&self.parts.data_dir)
            .and_then(|()| corruption::check_truncation(&self.parts.data_dir, self.parts.engine.beyond_log()))
            .map_err(|error| error.to_string())?;
        for (database, reason) in self.parts.engine.scheduler.take_corrupt() {
            self.parts.engine.set_corrupt(database, reason)?;
        }
        // A lone replica cannot repair from a peer, so let stale reads use the pages that are still intact.
        let ApplierParts { engine, status, .. } = &self.parts;
        if !engine.scheduler.corrupt().is_empty() && status.borrow().members.len() == 1 {
            engine.scheduler.corrupt().keys().for_each(|id| engine.readers().pool.allow_degraded_reads(*id));
        }
        if self.replays.poll(&mut self.parts, &self.waker)? {
            self.rescan_media();
        }
        while self.checkpoints.takes_requests()
            && let Ok(request) = self.parts.requests.try_recv()
        {
            match request {
                ApplierRequest::BeginRepair { .. } | ApplierRequest::EndRepair { .. } => self.execute(request)?,
                ApplierRequest::Checkpoint(_) | ApplierRequest::Cut { .. } | ApplierRequest::Copy(_) => {
                    self.checkpoints.asked.push(request);
                }
            }
        }
        self.report_failures();
        if let Some(report) = self.parts.engine.scheduler.review_hold() {
            self.parts.events.send(Event::HoldReport(report));
        }
        if let Some(requests) = self.checkpoints.advance(&mut self.parts, &self.waker)? {
            self.parts.retention.synced(self.parts.engine.resume_after());
            let deleted = self.parts.engine.take_deleted();
            self.parts.events.send(Event::Checkpointed { durable: self.parts.engine.durable(), deleted });
            requests.into_iter().try_for_each(|request| self.execute(request))?;
            // More requests may be waiting for the next checkpoint.
            self.waker.wake();
        }
        let parts = &mut self.parts;
        if self.closed.elapsed() >= UNUSED_MAX {
            self.closed = Instant::now();
            parts.engine.scheduler.close_unused();
        }
        let cut_due = |extra: u64| parts.log.cut_due(parts.retain.bytes.saturating_add(extra), 0);
        let now = Instant::now();
        let applied = parts.retention.applied_by_others(&parts.status.borrow());
        let caught_up = parts.retention.caught_up(&parts.status.borrow());
        if let Err(error) = parts
            .published
            .expire(now, caught_up)
            .and_then(|()| parts.published.withdraw_if_costly(now, applied, cut_due))
        {
            tracing::warn!(%error, "failed to delete an unused snapshot");
        }
        let age_ms = u64::try_from(parts.retain.age.as_millis()).unwrap_or(u64::MAX);
        let by_retention = parts.log.cut_due(parts.retain.bytes, parts.clock.now().clock_ms.saturating_sub(age_ms));
        let by_voids = parts.status.borrow().voided.wanted_log_base();
        if let Some(due) = by_retention.max(by_voids) {
            parts.cut_at(due);
        }
        // Without the catalogue, every blob would look unused.
        if parts.engine.scheduler.load().is_changing_catalogue || !parts.has_catalogue {
            return Ok(());
        }
        self.missing_files.poll(parts, self.next_audit.is_none());
        // A sweep must see every unreadable database, because this replica may have the only copy of its blobs.
        if self.next_audit.is_some() { Ok(()) } else { parts.sweep(&mut self.sweeps) }
    }

    /// Executes a request. The sender may no longer be waiting for the reply.
    fn execute(&mut self, request: ApplierRequest) -> Result<(), Failure> {
        let parts = &mut self.parts;
        match request {
            ApplierRequest::Copy(purpose) => {
                let status = Arc::clone(&parts.status.borrow());
                parts.snapshotter.begin_copy(purpose, &parts.engine, &status)?;
            }
            ApplierRequest::Checkpoint(reply) => _ = reply.send(parts.retention.durable()),
            ApplierRequest::Cut { upto, reply } => {
                parts.cut_at(upto);
                let _ = reply.send(parts.retention.base());
            }
            ApplierRequest::BeginRepair { database, reply } => _ = reply.send(parts.engine.begin_repair(database)?),
            ApplierRequest::EndRepair { database, after, copy, discards, reply } => {
                if discards {
                    parts.engine.discard_corrupt(database, after)?;
                }
                let repaired = parts.engine.end_repair(database, after, copy.as_deref())?;
                if repaired.is_some() {
                    self.rescan_media();
                }
                self.report_failures();
                let _ = reply.send(repaired);
            }
        }
        Ok(())
    }

    /// Starts both scans again after a repair, because the new copy may list media files that they have not seen.
    fn rescan_media(&mut self) {
        if self.sweeps.sweep.take().is_some() {
            self.sweeps.deleted_at.get_or_insert(self.parts.engine.durable());
        }
        self.missing_files.invalidate();
    }

    /// Returns the entry whose file is lost, which an operator can then void. If a member has applied it, its snapshot helps instead.
    fn entry_without_file(&self) -> Option<FailedEntry> {
        let entry = self.parts.engine.scheduler.without_file(Slot(self.lost_file.load(Ordering::Relaxed)))?;
        let status = self.parts.status.borrow();
        let has_applied = |it: &d3b_driver::MemberStatus| it.reachable && it.applied >= Some(entry.slot);
        (!status.members.iter().any(has_applied)).then_some(entry)
    }

    /// Reports changes in out-of-service databases and failed entries to the driver.
    fn report_failures(&mut self) {
        let corrupt = self.parts.engine.in_need_of_repair();
        if corrupt != self.reported_corrupt {
            self.reported_corrupt = corrupt.clone();
            self.parts.events.send(Event::Corrupt(corrupt));
        }
        let mut failed = self.parts.engine.scheduler.failures.entries();
        if let Some(entry) = self.entry_without_file()
            && let Err(at) = failed.binary_search_by_key(&entry.slot, |other| other.slot)
        {
            failed.insert(at, entry);
        }
        if failed != self.reported_failed {
            self.reported_failed = failed.clone();
            self.parts.events.send(Event::FailedEntries(failed));
        }
    }
}

impl ApplierParts {
    /// Asks the driver to compact the log up to `upto`, or up to the highest slot below it that [`Retention`] allows.
    fn cut_at(&mut self, upto: Slot) {
        if let Some(base) = self.retention.cut(upto, self.published.slot()) {
            self.events.send(Event::CompactionDue(base));
        }
    }
}
