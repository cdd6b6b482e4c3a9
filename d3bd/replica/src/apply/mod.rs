//! The applier gives chosen entries to the engine, and its jobs to a [pool] of threads. It also fetches the files that entries need,
//! makes [checkpoints], and keeps the blob store tidy.

mod checkpoints;
pub(crate) mod crash_marker;
mod gc;
pub(crate) mod missing_files;
mod pool;
mod replay;
pub(crate) mod watchdog;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::ops::RangeInclusive;
use std::path::PathBuf;
use std::sync::atomic::Ordering;
use std::sync::mpsc::{Receiver, Sender, SyncSender, TrySendError, channel};
use std::sync::{Arc, Weak};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use d3b::entry::FailedEntry;
use d3b::{BlobReference, DatabaseId, Operation, Slot};
use d3b_engine::{ApplyResult, Engine, Fatal, Fingerprint, Job};
use d3b_paxos::Storage;
use d3b_paxos::types::Record;
use tokio::sync::watch;
use tokio_util::task::AbortOnDropHandle;

use crate::error::Failure;
use crate::metrics;
use crate::storage::blobs::{BlobStore, Fetcher, Prefetcher, Sources};
use crate::storage::disk::{self, Room};
use crate::storage::entry_blobs::blobs_needed_by;
use crate::storage::log::{LogReader, Spare};
use crate::storage::snapshot::PublishedSnapshot;
use crate::storage::snapshot::exchange::{CopyPurpose, Snapshotter};
use crate::tasks::disk_monitor::Fullness;
use crate::tasks::event_loop::events::Events;
use crate::tasks::process::{Clock, Stop};
use checkpoints::Checkpoints;
use crash_marker::Marks;
use d3b_driver::entries::{Needed, chosen_entry, operation_on_files};
use d3b_driver::{ApplyReport, DriverStatus, Event, Process, Retention};
use gc::Sweeps;
use missing_files::MissingFiles;
use replay::Replays;

/// How many bytes of entries are read from the log at once.
const CHUNK_BYTES: usize = 4 << 20;
/// While jobs are left, results wait about this long for their report.
const ROUND_MAX: Duration = Duration::from_millis(8);
/// How often a waiting thread looks for work while a search for files is under way, or a database waits.
const BUSY_LOOK: Duration = Duration::from_millis(20);
/// The same at other times.
const IDLE_LOOK: Duration = Duration::from_secs(1);
/// How long a replica that stops goes on with work that was put off.
const STOP_MAX: Duration = Duration::from_secs(2);
/// How often unused databases are closed. A database is closed if nothing was applied to it since the last time.
const UNUSED_MAX: Duration = Duration::from_secs(60);
/// How long to wait before a blob that no peer could give is asked for again.
const FETCH_RETRY: Duration = Duration::from_millis(500);

/// How much of the log is kept, roughly. The log is cut when it exceeds either limit.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Retain {
    pub(crate) bytes: u64,
    pub(crate) age: Duration,
}

/// A message to the applier.
#[derive(Debug)]
pub(crate) enum Work {
    Apply(ApplyRange),
    /// A long job or a sync has ended, a read asks for entries, or a request came.
    Look,
}

/// A decision of the driver that the engine must execute. Unlike an [`ApplierRequest`], it is never refused.
#[derive(Debug)]
pub(crate) enum EngineOrder {
    StopServing { database: DatabaseId, problem: String },
    Void(FailedEntry),
}

/// A request to the applier.
#[derive(Debug)]
pub(crate) enum ApplierRequest {
    /// Make every applied entry durable in the databases. The reply is the last durable slot.
    Checkpoint(tokio::sync::oneshot::Sender<Slot>),
    /// Make a checkpoint, then cut the log at `upto` or at the highest slot below it that is safe. The reply is the new
    /// log base.
    Cut { upto: Slot, reply: tokio::sync::oneshot::Sender<Slot> },
    /// Begin a copy of all databases.
    Copy(CopyPurpose),
    /// Make the entries for a damaged database wait. The reply is the last slot that a copy of it must contain; `None` if it needs
    /// no repair, or cannot be repaired now.
    BeginRepair { database: DatabaseId, reply: tokio::sync::oneshot::Sender<Option<Slot>> },
    /// End the repair that began with `after`. See [`Engine::end_repair`].
    EndRepair {
        database: DatabaseId,
        after: Slot,
        copy: Option<PathBuf>,
        reply: tokio::sync::oneshot::Sender<Option<(Slot, Fingerprint)>>,
    },
}

/// Sends requests to the applier.
#[derive(Debug, Clone)]
pub(crate) struct ApplierRequests {
    pub(crate) requests: SyncSender<ApplierRequest>,
    pub(crate) waker: ApplierWaker,
}

impl ApplierRequests {
    /// Fails if too many requests wait.
    pub(crate) fn try_send(&self, request: ApplierRequest) -> Result<(), TrySendError<ApplierRequest>> {
        self.requests.try_send(request).map(|()| self.waker.wake())
    }
}

/// The applier ends when the driver drops the sender, so this reference must not keep it.
#[derive(Debug, Clone)]
pub(crate) struct ApplierWaker(pub(crate) Weak<Sender<Work>>);

impl ApplierWaker {
    fn wake(&self) {
        // The applier may have ended.
        let _ = self.0.upgrade().map(|work| work.send(Work::Look));
    }
}

/// The parts of the replica that the applier uses.
pub(crate) struct ApplierParts {
    pub(crate) engine: Engine,
    /// False if the engine is an empty placeholder, see [`crate::storage::catalogue`].
    pub(crate) has_catalogue: bool,
    pub(crate) data_dir: PathBuf,
    pub(crate) marks: Arc<Marks>,
    pub(crate) log: LogReader,
    pub(crate) blobs: BlobStore,
    pub(crate) fetcher: Fetcher,
    pub(crate) prefetcher: Prefetcher,
    pub(crate) runtime: tokio::runtime::Handle,
    pub(crate) process: Process,
    /// The other members, with those first from which this replica hears.
    pub(crate) sources: Sources,
    /// The applier looks at them after each piece of work.
    pub(crate) requests: Receiver<ApplierRequest>,
    pub(crate) snapshotter: Snapshotter,
    /// How long the blob store keeps a file to which nothing refers.
    pub(crate) grace: Duration,
    pub(crate) published: PublishedSnapshot,
    pub(crate) retention: Retention,
    pub(crate) retain: Retain,
    pub(crate) clock: Clock,
    /// [`Engine::applied`]. Reads that wait are woken by it, also if only one database has gone on.
    pub(crate) progress: watch::Sender<Slot>,
    pub(crate) events: Events,
    pub(crate) status: watch::Receiver<Arc<DriverStatus>>,
    pub(crate) orders: Receiver<EngineOrder>,
    pub(crate) fullness: Arc<Fullness>,
    /// The room that is kept for the log.
    pub(crate) spare: Spare,
    pub(crate) stop: Arc<Stop>,
}

/// A range of entries to apply. All of them are chosen, and durable in this replica's log.
#[derive(Debug)]
pub(crate) struct ApplyRange {
    pub(crate) slots: RangeInclusive<Slot>,
    /// Those of `slots` whose entries are voided: the engine refuses them and does not execute them.
    pub(crate) voided: Vec<Slot>,
}

/// Starts the threads; they end when the sender of work is dropped.
pub(crate) fn spawn(parts: ApplierParts) -> std::io::Result<(Arc<Sender<Work>>, JoinHandle<()>)> {
    let (work, inbox) = channel();
    let work = Arc::new(work);
    let waker = ApplierWaker(Arc::downgrade(&work));
    let now = Instant::now();
    let on_asked = waker.clone();
    parts.engine.readers().progress().set_on_asked(move || on_asked.wake());
    let mut applier = Applier {
        checkpoints: Checkpoints::new(parts.engine.queued()),
        parts,
        waker,
        stage: ApplierStage::Running,
        range: None,
        unqueued: VecDeque::new(),
        with_files: BTreeMap::new(),
        round: None,
        is_idle: true,
        is_catalogue_corrupt: false,
        unmarked: None,
        fetching: None,
        told_corrupt: BTreeSet::new(),
        told_failed: Vec::new(),
        told_accounts: Slot::ZERO,
        missing_files: MissingFiles::new(),
        closed: now,
        sweeps: Sweeps::new(),
        replays: Replays::default(),
    };
    // The driver must know of durable promises before it learns that an entry was voided.
    applier.tell_corrupt();
    let run = move || pool::run(applier, inbox).into_iter().for_each(Applier::finish);
    Ok((work, std::thread::Builder::new().name("d3bd-apply-pool".to_owned()).spawn(run)?))
}

/// What the threads of the [pool] share.
struct Applier {
    parts: ApplierParts,
    waker: ApplierWaker,
    stage: ApplierStage,
    /// What the driver has asked for, until it is told that the engine has all of it.
    range: Option<ApplyRange>,
    /// The next entries of that range, which were read from the log.
    unqueued: VecDeque<Record>,
    /// The operations that concern files and have no result yet.
    with_files: BTreeMap<Slot, Operation>,
    /// When the work began that is not reported yet.
    round: Option<Instant>,
    /// Whether no job is out, and the engine has none to give.
    is_idle: bool,
    is_catalogue_corrupt: bool,
    /// A suspect that an earlier process has applied. It is not marked again.
    unmarked: Option<Slot>,
    /// Fetches the file for which the catalogue waits.
    fetching: Option<AbortOnDropHandle<()>>,
    /// The databases that are not served, as the driver was told last.
    told_corrupt: BTreeSet<DatabaseId>,
    /// The same for [`Engine::failed_entries`] and [`Engine::accounts_changed`].
    told_failed: Vec<FailedEntry>,
    told_accounts: Slot,
    missing_files: MissingFiles,
    checkpoints: Checkpoints,
    /// When unused databases were last closed.
    closed: Instant,
    sweeps: Sweeps,
    replays: Replays,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum ApplierStage {
    Running,
    /// The engine commits what it has, so that the next start has nothing to apply again.
    Stopping {
        deadline: Instant,
    },
    Failed,
}

/// What a thread of the pool does next.
#[expect(clippy::large_enum_variant, reason = "it is only returned")]
enum NextStep {
    Run(Job),
    /// It waits for a message, at most this long.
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
            ApplierStage::Running => self.go_on(),
            ApplierStage::Stopping { deadline }
                if Instant::now() < deadline && !engine.ask_for_all(engine.queued()) =>
            {
                self.report();
                self.next_job().map(|job| job.map_or(NextStep::Wait(BUSY_LOOK), NextStep::Run))
            }
            ApplierStage::Stopping { .. } | ApplierStage::Failed => {
                // No thread begins another job.
                if let ApplierStage::Stopping { deadline } = &mut self.stage {
                    *deadline = Instant::now();
                }
                engine.interrupt();
                Ok(NextStep::Stop)
            }
        };
        step.unwrap_or_else(|failure| {
            self.fail(failure);
            NextStep::Stop
        })
    }

    /// Works in rounds: queues entries, gives out their jobs, and reports when none is left or the time of the round is over.
    fn go_on(&mut self) -> Result<NextStep, Failure> {
        if self.round.is_none() && !self.has_room() {
            self.report();
            return Ok(NextStep::Wait(BUSY_LOOK));
        }
        let began = *self.round.get_or_insert_with(Instant::now);
        self.queue()?;
        if began.elapsed() < ROUND_MAX
            && let Some(job) = self.next_job()?
        {
            return Ok(NextStep::Run(job));
        }
        self.round = None;
        if self.parts.engine.load().results > 0 {
            metrics::APPLIES.add_since(began);
        }
        self.report();
        self.upkeep()?;
        if let Some(job) = self.next_job()? {
            return Ok(NextStep::Run(job));
        }
        let load = self.parts.engine.load();
        let is_busy = self.sweeps.sweep.is_some() || self.missing_files.looks() || self.fetching.is_some();
        Ok(NextStep::Wait(if self.queue()? || load.results > 0 {
            Duration::ZERO
        } else if is_busy || load.running + load.suspended > 0 {
            BUSY_LOOK
        } else {
            IDLE_LOOK
        }))
    }

    /// Gives the next entries of the range to the engine. Returns whether it has taken any.
    ///
    /// An entry that is suspected to have ended an earlier process is applied alone: after all other work, and before the next entry.
    fn queue(&mut self) -> Result<bool, Failure> {
        let ApplierParts { engine, marks, log, snapshotter, .. } = &mut self.parts;
        let last = engine.queued();
        let next = engine.queued().next();
        let deaths = marks.deaths();
        let Some(range) = self.range.as_ref().filter(|range| next <= *range.slots.end()) else { return Ok(false) };
        let is_alone = deaths.suspects(last) || deaths.suspects(next);
        if is_alone && !(engine.ask_for_all(last) && self.is_idle) || self.checkpoints.is_overdue(engine) {
            return Ok(false);
        }
        if self.unqueued.is_empty() {
            let together = deaths.together(next, *range.slots.end());
            self.unqueued = log.read(next, together, CHUNK_BYTES).map_err(|error| error.to_string())?.into();
        }
        let end = self.unqueued.back().ok_or_else(|| format!("slot {next} is chosen, and the log does not have it"))?;
        let entry = |record| chosen_entry(record, range.voided.contains(&record.slot));
        if deaths.suspects(next) {
            self.unmarked = engine.has_applied(&entry(end))?.then_some(next);
            engine.ask_for_all(next);
        }
        if self.unmarked != Some(next) {
            marks.set(&(engine.load().first_running.unwrap_or(next)..=end.slot));
        }
        // An unknown execution version is no crash: a newer build can apply the entry.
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
        self.is_idle = self.parts.engine.load().running == 0;
        self.mark();
        Ok(job)
    }

    fn end_job(&mut self, job: Job) {
        if self.stage != ApplierStage::Failed {
            self.parts.engine.end_job(job).map(|()| self.mark()).unwrap_or_else(|fatal| self.fail(fatal.into()));
        }
    }

    /// Marks on disk which entries the jobs may be executing. After a crash they are the suspects.
    fn mark(&self) {
        let ApplierParts { engine, marks, .. } = &self.parts;
        match engine.load().first_running.filter(|first| Some(*first) != self.unmarked) {
            Some(first) => marks.set(&(first..=engine.queued())),
            None => marks.clear(engine.queued()),
        }
    }

    /// Tells readers and the driver what the engine has done.
    fn report(&mut self) {
        let load = self.parts.engine.load();
        let ApplyResult { applied: results, needs_blob } = self.parts.engine.publish();
        for result in &results {
            self.parts.marks.set_answered(result.slot);
            if let Some(operation) = self.with_files.remove(&result.slot) {
                self.note_files(result.slot, &operation);
            }
        }
        let fetching = self.fetching.take().filter(|task| !task.is_finished());
        self.fetching = needs_blob.map(|(slot, file)| fetching.unwrap_or_else(|| self.fetch(slot, file)));
        let ApplierParts { engine, fullness, progress, events, process, .. } = &self.parts;
        let applied = engine.applied();
        if self.told_accounts < engine.accounts_changed() {
            self.told_accounts = engine.accounts_changed();
            events.send(Event::AccountsChanged(self.told_accounts));
        }
        metrics::DATABASES_OPEN.store(load.open as u64, Ordering::Relaxed);
        fullness.database_waits.store(load.without_room > 0, Ordering::Relaxed);
        let finished = self.range.take_if(|range| *range.slots.end() <= engine.queued()).is_some();
        let has_news = load.has_changes || load.results > 0;
        if has_news {
            progress.send_replace(applied);
        }
        if has_news || finished {
            let report = ApplyReport::new(*process, applied, results, finished);
            events.send(Event::Applied(ApplyReport { executed: engine.committed(), ..report }));
        }
    }

    /// Whether the disk has room for applying entries. If not, this replica applies nothing, and the driver is told.
    fn has_room(&self) -> bool {
        let ApplierParts { blobs, spare, fullness, .. } = &self.parts;
        let room = blobs.room().inspect(|room| d3b_engine::keep_free(room.kept_free() + spare.released()));
        let has_room = room.is_ok_and(Room::suffices_for_entries) && !disk::is_pausing();
        fullness.applies_nothing.store(!has_room, Ordering::Relaxed);
        has_room
    }

    fn begin_to_stop(&mut self) {
        if self.stage == ApplierStage::Running {
            self.stage = ApplierStage::Stopping { deadline: Instant::now() + STOP_MAX };
        }
    }

    /// Ends the work. The mark stays, so that the failure counts as a crash over its entries. If the disk was only full, the replica
    /// starts again, and waits for room.
    fn fail(&mut self, failure: Failure) {
        let ApplierParts { engine, marks, stop, .. } = &self.parts;
        self.stage = ApplierStage::Failed;
        engine.interrupt();
        if self.is_catalogue_corrupt || engine.take_corrupt().iter().any(|(id, _)| *id == DatabaseId::catalogue()) {
            marks.clear(engine.queued());
            tracing::error!(cause = failure.cause, "the catalogue is corrupt; restarting to recover it");
            if !stop.asked() {
                stop.request_restart();
            }
            return;
        }
        if !failure.is_full {
            return stop.fatal(failure.cause);
        }
        marks.clear(engine.queued());
        tracing::error!(
            cause = failure.cause,
            "the disk is full: the next start waits for room, and applies entries again"
        );
        if !stop.asked() {
            disk::pause_after_full();
            stop.request_restart();
        }
    }

    /// Makes the last checkpoint, after all jobs have ended.
    fn finish(mut self) {
        if self.stage != ApplierStage::Failed {
            self.checkpoints.finish(&mut self.parts.engine).unwrap_or_else(|fatal| self.fail(fatal.into()));
        }
    }

    /// Fetches a database file without which an entry cannot be applied.
    fn fetch(&self, slot: Slot, reference: BlobReference) -> AbortOnDropHandle<()> {
        let ApplierParts { fetcher, sources, events, runtime, .. } = &self.parts;
        let fetcher = fetcher.clone();
        let sources = sources();
        let events = events.clone();
        let waker = self.waker.clone();
        AbortOnDropHandle::new(runtime.spawn(async move {
            let Err(error) = fetcher.fetch(reference, &sources).await else { return waker.wake() };
            tracing::warn!(%slot, digest = %reference.digest, %error, "a file that is needed cannot be fetched yet");
            events.send(Event::FileUnavailable(slot));
            tokio::time::sleep(FETCH_RETRY).await;
        }))
    }

    /// Notes which files an applied entry needs, and whether it may have left files without a reference. Asks the prefetcher for its
    /// media files. An entry can be applied without those, but not without a database file.
    fn note_files(&mut self, slot: Slot, operation: &Operation) {
        if operation.may_release_blobs() {
            self.sweeps.deleted_at = self.sweeps.deleted_at.max(Some(slot));
        }
        for (needed, reference) in blobs_needed_by(operation, &self.parts.blobs) {
            if let Some(sweep) = &mut self.sweeps.sweep {
                sweep.keep(reference.digest);
            }
            if needed == Needed::Later && !self.parts.blobs.contains(&reference.digest) {
                self.parts.prefetcher.want(reference);
            }
        }
    }

    fn upkeep(&mut self) -> Result<(), Failure> {
        self.parts.engine.retry(&self.parts.blobs);
        crate::storage::log::corruption::check_reports(&self.parts.data_dir).map_err(|error| error.to_string())?;
        for (database, problem) in self.parts.engine.take_corrupt() {
            self.is_catalogue_corrupt |= database == DatabaseId::catalogue();
            self.parts.engine.set_corrupt(database, problem)?;
        }
        // A single replica has no peer to ask, so stale reads get the pages that are still intact.
        let ApplierParts { engine, status, .. } = &self.parts;
        if !engine.corrupt().is_empty() && status.borrow().members.len() == 1 {
            engine.corrupt().keys().for_each(|id| engine.readers().serve_remains(*id));
        }
        while let Ok(order) = self.parts.orders.try_recv() {
            match order {
                EngineOrder::StopServing { database, problem } => self.parts.engine.set_corrupt(database, problem)?,
                EngineOrder::Void(entry) => self.parts.engine.void(entry)?,
            }
        }
        self.replays.poll(&mut self.parts, &self.waker)?;
        while self.checkpoints.takes_requests()
            && let Ok(request) = self.parts.requests.try_recv()
        {
            match request {
                ApplierRequest::BeginRepair { .. } | ApplierRequest::EndRepair { .. } => self.carry_out(request)?,
                ApplierRequest::Checkpoint(_) | ApplierRequest::Cut { .. } | ApplierRequest::Copy(_) => {
                    self.checkpoints.asked.push(request);
                }
            }
        }
        self.tell_corrupt();
        if let Some(requests) = self.checkpoints.go_on(&mut self.parts, &self.waker)? {
            self.parts.retention.synced(self.parts.engine.resume_after());
            requests.into_iter().try_for_each(|request| self.carry_out(request))?;
            // More requests may wait for the next one.
            self.waker.wake();
        }
        let parts = &mut self.parts;
        if self.closed.elapsed() >= UNUSED_MAX {
            self.closed = Instant::now();
            parts.engine.close_unused();
        }
        let cut_due = |extra: u64| parts.log.cut_due(parts.retain.bytes.saturating_add(extra), 0);
        let now = Instant::now();
        if let Err(error) = parts.published.expire(now).and_then(|()| parts.published.give_way(now, cut_due)) {
            tracing::warn!(%error, "an unused snapshot cannot be deleted");
        }
        let age_ms = u64::try_from(parts.retain.age.as_millis()).unwrap_or(u64::MAX);
        if let Some(due) = parts.log.cut_due(parts.retain.bytes, parts.clock.now().clock_ms.saturating_sub(age_ms)) {
            parts.cut_at(due);
        }
        // Without the catalogue, every blob would look unused.
        if parts.engine.load().is_changing_catalogue || !parts.has_catalogue {
            return Ok(());
        }
        let has_role = parts.status.borrow().has_its_role(parts.process.replica);
        if let Some(files) = self.missing_files.look((&parts.engine, &parts.blobs, &parts.prefetcher), has_role) {
            parts.events.send(Event::MissingFiles(files));
        }
        parts.sweep(&mut self.sweeps)
    }

    /// Carries out a request. Its sender may have stopped waiting for the answer.
    fn carry_out(&mut self, request: ApplierRequest) -> Result<(), Failure> {
        let parts = &mut self.parts;
        match request {
            ApplierRequest::Copy(purpose) => {
                let disputed = parts.status.borrow().disputed.clone();
                parts.snapshotter.begin_copy(purpose, &parts.engine, disputed)?;
            }
            ApplierRequest::Checkpoint(reply) => _ = reply.send(parts.retention.durable()),
            ApplierRequest::Cut { upto, reply } => {
                parts.cut_at(upto);
                let _ = reply.send(parts.retention.base());
            }
            ApplierRequest::BeginRepair { database, reply } => _ = reply.send(parts.engine.begin_repair(database)?),
            ApplierRequest::EndRepair { database, after, copy, reply } => {
                let repaired = parts.engine.end_repair(database, after, copy.as_deref())?;
                self.tell_corrupt();
                let _ = reply.send(repaired);
            }
        }
        Ok(())
    }

    /// Tells the driver which databases are not served and which entries fail, if that has changed.
    fn tell_corrupt(&mut self) {
        let corrupt = self.parts.engine.out_of_service();
        if corrupt != self.told_corrupt {
            self.parts.published.withdraw_if_contains(|id| self.parts.engine.corrupt().contains_key(id));
            self.told_corrupt = corrupt.clone();
            self.parts.events.send(Event::Corrupt(corrupt));
        }
        let failed = self.parts.engine.failed_entries();
        if failed != self.told_failed {
            self.told_failed = failed.clone();
            self.parts.events.send(Event::FailedEntries(failed));
        }
    }
}

impl ApplierParts {
    /// Asks the driver to cut the log at a slot, or at the highest slot below it that [`Retention`] allows.
    fn cut_at(&mut self, upto: Slot) {
        if let Some(base) = self.retention.cut(upto, self.published.slot()) {
            self.events.send(Event::CutDue(base));
        }
    }
}
