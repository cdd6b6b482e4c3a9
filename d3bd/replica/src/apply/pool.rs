//! The threads that apply entries. Each asks the [`Applier`] for a job under a lock, and runs the job without the lock.
//!
//! The pool has a few seats. The thread on the first seat receives the driver's messages and mostly does all the work, so a small
//! write wakes one thread. The others are woken when many databases wait. A thread whose job takes long loses its seat to a new thread,
//! and ends with its job. So no database waits for another one, and nothing is rolled back for that.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::{Receiver, RecvTimeoutError, SyncSender, sync_channel};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::thread::{self, Scope, Thread};
use std::time::{Duration, Instant};

use d3b::DatabaseId;
use d3b_engine::{Job, ThreadPriority};

use super::{Applier, ApplierWaker, NextStep, Work};
use crate::storage::blobs::BlobStore;
use crate::tasks::process::Stop;

/// The most seats. The log, HTTP and the peers need processors too.
const SEATS_MAX: usize = 5;
/// How many waiting databases justify waking one more thread.
const JOBS_PER_SEAT: usize = 8;
/// A thread loses its seat if its job takes longer.
const SEATED_MAX: Duration = Duration::from_millis(5);
/// A job that takes longer is slow, see [`d3b_engine::Engine::set_slow`].
const QUICK_MAX: Duration = Duration::from_millis(100);
/// After this time a job gets a lower priority. On a busy machine a short job may be slow, too, and would then starve.
const USUAL_PRIORITY_MAX: Duration = Duration::from_secs(1);
/// That priority, see `nice(1)`.
const SLOW_NICENESS: i32 = 10;

struct ApplyPool {
    applier: Mutex<Applier>,
    blobs: BlobStore,
    /// The messages for each seat.
    inboxes: Vec<Mutex<Receiver<Work>>>,
    /// Wakes the first seat.
    waker: ApplierWaker,
    /// They wake the other seats.
    helpers: Vec<SyncSender<Work>>,
    /// The jobs that run with the usual priority.
    watched: Mutex<Vec<WatchedJob>>,
    /// The thread that watches them. It sleeps while there are none.
    supervisor: Thread,
    is_asleep: AtomicBool,
    is_over: AtomicBool,
    stop: Arc<Stop>,
}

struct WatchedJob {
    database: DatabaseId,
    began: Instant,
    /// `None` if its thread has lost the seat.
    seat: Option<usize>,
    priority: ThreadPriority,
    /// Whether the engine was told that it is slow.
    is_slow: bool,
}

/// Runs the pool until the applier stops. Returns the applier when all jobs have ended, unless a thread has panicked with it.
pub(super) fn run(applier: Applier, inbox: Receiver<Work>) -> Option<Applier> {
    let seats = thread::available_parallelism().map_or(1, |cores| cores.get().min(SEATS_MAX));
    let (helpers, inboxes): (Vec<_>, Vec<_>) = (1..seats).map(|_| sync_channel(1)).unzip();
    let pool = ApplyPool {
        blobs: applier.parts.blobs.clone(),
        waker: applier.waker.clone(),
        stop: Arc::clone(&applier.parts.stop),
        applier: Mutex::new(applier),
        inboxes: [inbox].into_iter().chain(inboxes).map(Mutex::new).collect(),
        helpers,
        watched: Mutex::default(),
        supervisor: thread::current(),
        is_asleep: AtomicBool::new(false),
        is_over: AtomicBool::new(false),
    };
    thread::scope(|scope| {
        let _guard = PanicGuard(&pool);
        if !(0..seats).all(|seat| pool.fill(scope, seat)) {
            pool.stop.fatal("the threads that apply entries cannot be started".to_owned());
            pool.end();
        }
        while !pool.is_over.load(Ordering::Acquire) {
            pool.supervise(scope);
        }
    });
    pool.applier.into_inner().ok()
}

impl ApplyPool {
    /// Starts a thread for a seat. Returns false if the system has none.
    fn fill<'s>(&'s self, scope: &'s Scope<'s, '_>, seat: usize) -> bool {
        let thread = thread::Builder::new().name("d3bd-apply".to_owned()).stack_size(d3b_engine::STACK_BYTES);
        thread.spawn_scoped(scope, move || self.work(seat)).is_ok()
    }

    fn work(&self, seat: usize) {
        let _guard = PanicGuard(self);
        let priority = ThreadPriority::of_this_thread();
        let mut done = None;
        let mut patience = Duration::ZERO;
        loop {
            let received = lock(&self.inboxes[seat]).recv_timeout(patience);
            let Ok(mut applier) = self.applier.lock() else { return };
            done.take().into_iter().for_each(|job| applier.end_job(job));
            let is_closed = matches!(received, Err(RecvTimeoutError::Disconnected));
            if is_closed || self.is_over.load(Ordering::Acquire) {
                applier.begin_to_stop();
            }
            let next = applier.next_step(received.ok());
            let ready = applier.parts.engine.load().ready;
            drop(applier);
            patience = match next {
                NextStep::Stop => return self.end(),
                NextStep::Wait(_) if is_closed => {
                    thread::sleep(SEATED_MAX);
                    Duration::ZERO
                }
                NextStep::Wait(patience) => patience,
                NextStep::Run(mut job) => {
                    self.wake_helpers(if seat == 0 { ready / JOBS_PER_SEAT } else { 0 });
                    if !self.run_watched(&mut job, seat, priority) {
                        let _ = self.applier.lock().map(|mut applier| applier.end_job(job));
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
            began: Instant::now(),
            seat: Some(seat),
            priority,
            is_slow: false,
        });
        if self.is_asleep.swap(false, Ordering::AcqRel) {
            self.supervisor.unpark();
        }
        job.run(&self.blobs);
        lock(&self.watched).extract_if(.., |job| job.database == database).any(|job| job.seat.is_some())
    }

    /// Looks at the running jobs once.
    fn supervise<'s>(&'s self, scope: &'s Scope<'s, '_>) {
        thread::sleep(SEATED_MAX);
        let mut watched = lock(&self.watched);
        for job in watched.iter_mut().filter(|job| job.began.elapsed() >= SEATED_MAX) {
            job.seat.take_if(|seat| self.fill(scope, *seat));
        }
        let is_long = |job: &mut WatchedJob| job.is_slow && job.began.elapsed() >= USUAL_PRIORITY_MAX;
        watched.extract_if(.., is_long).for_each(|job| job.priority.lower(SLOW_NICENESS));
        let turns_slow = |job: &WatchedJob| !job.is_slow && job.seat.is_none() && job.began.elapsed() >= QUICK_MAX;
        let is_idle = watched.is_empty();
        let has_slow = watched.iter().any(turns_slow);
        self.is_asleep.store(is_idle, Ordering::Release);
        drop(watched);
        if is_idle {
            thread::park();
        } else if has_slow && let Ok(mut applier) = self.applier.lock() {
            for job in lock(&self.watched).iter_mut().filter(|job| turns_slow(job)) {
                job.is_slow = true;
                applier.parts.engine.set_slow(job.database);
            }
            self.waker.wake();
        }
    }

    fn wake_helpers(&self, count: usize) {
        // A thread whose inbox is full wakes anyway.
        self.helpers.iter().take(count).for_each(|helper| _ = helper.try_send(Work::Look));
    }

    fn end(&self) {
        self.is_over.store(true, Ordering::Release);
        self.supervisor.unpark();
        self.waker.wake();
        self.wake_helpers(usize::MAX);
    }
}

/// Stops the replica if a thread panics. Otherwise the replica would go on, and a database would never answer again.
struct PanicGuard<'p>(&'p ApplyPool);

impl Drop for PanicGuard<'_> {
    fn drop(&mut self) {
        if thread::panicking() {
            self.0.stop.fatal("a thread that applies entries panicked".to_owned());
            self.0.end();
        }
    }
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
