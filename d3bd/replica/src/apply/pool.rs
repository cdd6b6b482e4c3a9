//! The thread pool that applies entries. Each thread takes a job from the [`Applier`] under a lock and runs it without
//! the lock.
//!
//! The pool has a fixed number of seats. The thread in the first seat receives the driver's messages and usually does
//! all the work, so a small write wakes only one thread. The others are woken when many databases are ready. A thread
//! with a long-running job hands its seat to a new thread and exits when the job finishes, so databases never block
//! each other and nothing has to be rolled back.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::{Receiver, RecvTimeoutError, SyncSender, sync_channel};
use std::sync::{Arc, Mutex};
use std::thread::{self, Scope, Thread};
use std::time::{Duration, Instant};

use d3b::{DatabaseId, lock};
use d3b_engine::{Job, ThreadPriority, TimeSlice};

use super::watchdog::Heartbeats;
use super::{Applier, ApplierWaker, NextStep, Work};
use crate::storage::blobs::BlobStore;
use crate::tasks::process::Stop;

/// Maximum number of seats, leaving CPUs for the log, HTTP and peer traffic.
const SEATS_MAX: usize = 5;
/// Number of ready databases per additional thread woken.
const JOBS_PER_SEAT: usize = 8;
/// A thread loses its seat if its job runs longer than this.
const SEATED_MAX: Duration = Duration::from_millis(5);
/// A job that runs longer than this is slow. See [`d3b_engine::Scheduler::set_slow`].
const QUICK_MAX: Duration = Duration::from_millis(100);
/// A job's priority is lowered after this time. Lowering it sooner could starve short jobs on a busy machine.
const USUAL_PRIORITY_MAX: Duration = Duration::from_secs(1);
/// The lowered priority. See `nice(1)`.
const SLOW_NICENESS: i32 = 10;

struct ApplyPool {
    applier: Mutex<Applier>,
    blobs: BlobStore,
    /// One inbox per seat.
    inboxes: Vec<Mutex<Receiver<Work>>>,
    /// Wakes the first seat.
    waker: ApplierWaker,
    /// Wake the other seats.
    helpers: Vec<SyncSender<Work>>,
    /// Jobs running at normal priority.
    watched: Mutex<Vec<WatchedJob>>,
    /// Has the other running jobs.
    heartbeats: Arc<Heartbeats>,
    /// The thread that monitors `watched`. It is parked while that list is empty.
    supervisor: Thread,
    is_asleep: AtomicBool,
    is_stopped: AtomicBool,
    stop: Arc<Stop>,
}

struct WatchedJob {
    database: DatabaseId,
    slice: Arc<TimeSlice>,
    started_at: Instant,
    /// `None` if its thread has lost the seat.
    seat: Option<usize>,
    priority: ThreadPriority,
    /// Whether the job has been reported to the engine as slow.
    is_slow: bool,
}

/// Runs the pool until the applier stops. Returns the applier once all jobs have finished, unless a thread panicked
/// while holding it.
pub(super) fn run(applier: Applier, inbox: Receiver<Work>) -> Option<Applier> {
    let seats = thread::available_parallelism().map_or(1, |cores| cores.get().min(SEATS_MAX));
    let (helpers, inboxes): (Vec<_>, Vec<_>) = (1..seats).map(|_| sync_channel(1)).unzip();
    let pool = ApplyPool {
        blobs: applier.parts.blobs.clone(),
        heartbeats: Arc::clone(&applier.parts.heartbeats),
        waker: applier.waker.clone(),
        stop: Arc::clone(&applier.parts.stop),
        applier: Mutex::new(applier),
        inboxes: [inbox].into_iter().chain(inboxes).map(Mutex::new).collect(),
        helpers,
        watched: Mutex::default(),
        supervisor: thread::current(),
        is_asleep: AtomicBool::new(false),
        is_stopped: AtomicBool::new(false),
    };
    thread::scope(|scope| {
        let _guard = PanicGuard(&pool);
        if !(0..seats).all(|seat| pool.fill(scope, seat)) {
            pool.stop.fatal("failed to spawn the apply threads".to_owned());
            pool.end();
        }
        while !pool.is_stopped.load(Ordering::Acquire) {
            pool.supervise(scope);
        }
    });
    pool.applier.into_inner().ok()
}

impl ApplyPool {
    /// Spawns a thread for a seat. Returns `false` on failure.
    fn fill<'s>(&'s self, scope: &'s Scope<'s, '_>, seat: usize) -> bool {
        let thread = d3b::thread::Builder::new("d3bd-apply").stack_size(d3b_engine::STACK_BYTES);
        thread.spawn_scoped(scope, move || self.work(seat)).is_ok()
    }

    fn work(&self, seat: usize) {
        let _guard = PanicGuard(self);
        let priority = ThreadPriority::of_this_thread();
        let mut done = None;
        let mut timeout = Duration::ZERO;
        loop {
            let received = lock(&self.inboxes[seat]).recv_timeout(timeout);
            let Ok(mut applier) = self.applier.lock() else { return };
            done.take().into_iter().for_each(|job| self.heartbeats.applier_step(|| applier.end_job(job)));
            let is_closed = matches!(received, Err(RecvTimeoutError::Disconnected));
            if is_closed || self.is_stopped.load(Ordering::Acquire) {
                applier.start_shutdown();
            }
            let next = self.heartbeats.applier_step(|| applier.next_step(received.ok()));
            let ready = applier.parts.engine.scheduler.load().ready;
            drop(applier);
            timeout = match next {
                NextStep::Stop => return self.end(),
                NextStep::Wait(_) if is_closed => {
                    thread::sleep(SEATED_MAX);
                    Duration::ZERO
                }
                NextStep::Wait(timeout) => timeout,
                NextStep::Run(mut job) => {
                    self.wake_helpers(if seat == 0 { ready / JOBS_PER_SEAT } else { 0 });
                    if !self.run_watched(&mut job, seat, priority) {
                        if let Ok(mut applier) = self.applier.lock() {
                            self.heartbeats.applier_step(|| applier.end_job(job));
                        }
                        return self.waker.wake();
                    }
                    done = Some(job);
                    Duration::ZERO
                }
            };
        }
    }

    /// Runs a job. Returns whether this thread still has its seat.
    fn run_watched(&self, job: &mut Job, seat: usize, priority: ThreadPriority) -> bool {
        let database = job.database();
        lock(&self.watched).push(WatchedJob {
            database,
            slice: job.slice(),
            started_at: Instant::now(),
            seat: Some(seat),
            priority,
            is_slow: false,
        });
        if self.is_asleep.swap(false, Ordering::AcqRel) {
            self.supervisor.unpark();
        }
        job.run(&self.blobs);
        let watched = lock(&self.watched).extract_if(.., |job| job.database == database).next();
        if watched.is_none() {
            lock(&self.heartbeats.long_jobs).remove(&database);
        }
        watched.is_some_and(|job| job.seat.is_some())
    }

    /// Checks the running jobs once.
    fn supervise<'s>(&'s self, scope: &'s Scope<'s, '_>) {
        thread::sleep(SEATED_MAX);
        let mut watched = lock(&self.watched);
        for job in watched.iter_mut().filter(|job| job.started_at.elapsed() >= SEATED_MAX) {
            job.seat.take_if(|seat| self.fill(scope, *seat));
        }
        let is_long = |job: &mut WatchedJob| job.is_slow && job.started_at.elapsed() >= USUAL_PRIORITY_MAX;
        for job in watched.extract_if(.., is_long) {
            job.priority.lower(SLOW_NICENESS);
            lock(&self.heartbeats.long_jobs).insert(job.database, job.slice);
        }
        let became_slow =
            |job: &WatchedJob| !job.is_slow && job.seat.is_none() && job.started_at.elapsed() >= QUICK_MAX;
        let is_idle = watched.is_empty();
        let has_slow = watched.iter().any(became_slow);
        self.is_asleep.store(is_idle, Ordering::Release);
        drop(watched);
        if is_idle {
            thread::park();
        } else if has_slow && let Ok(mut applier) = self.applier.lock() {
            for job in lock(&self.watched).iter_mut().filter(|job| became_slow(job)) {
                job.is_slow = true;
                applier.parts.engine.scheduler.set_slow(job.database);
            }
            self.waker.wake();
        }
    }

    fn wake_helpers(&self, count: usize) {
        // A thread with a full inbox will wake up anyway.
        self.helpers.iter().take(count).for_each(|helper| _ = helper.try_send(Work::Wake));
    }

    fn end(&self) {
        self.is_stopped.store(true, Ordering::Release);
        self.supervisor.unpark();
        self.waker.wake();
        self.wake_helpers(usize::MAX);
    }
}

/// Stops the replica if a thread panics. Otherwise the affected database would hang forever.
struct PanicGuard<'p>(&'p ApplyPool);

impl Drop for PanicGuard<'_> {
    fn drop(&mut self) {
        if thread::panicking() {
            self.0.stop.fatal("an apply thread panicked".to_owned());
            self.0.end();
        }
    }
}
