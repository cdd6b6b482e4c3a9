//! Time slices: how long an operation may run before it is preempted. A statement in an interactive transaction has a
//! deadline, and the engine can end an entry's slice at any time.
//!
//! Preemption is local to one replica and never an entry's outcome. A preempted operation is rolled back and its error
//! is ignored, because a virtual table module may report an interrupt as any error.
//!
//! A slice also tells slow work from work that will not end. Progress shows as [heartbeats](TimeSlice::beats), and a
//! statement that escapes the step limit runs out of [CPU time](TimeSlice::limit_cpu).

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Mutex, OnceLock};
use std::time::{Duration, Instant};

use d3b::{Slot, lock};

use crate::context;

/// Number of heartbeats between checks of the CPU time, which take a system call.
const BEATS_PER_CHECK: u64 = 64;

/// The end of an unlimited slice.
const NEVER: u64 = u64::MAX;

/// How often a job checks whether the entry that it is about to finish is still held.
const HOLD_POLL_INTERVAL: Duration = Duration::from_millis(5);

/// How far a job has come, and which entries it must not finish.
#[derive(Debug, Default)]
struct Entries {
    /// The log entry that is being executed, if it can still be rolled back.
    running: Option<Slot>,
    /// The last one that was allowed to finish.
    finished: Slot,
    held: Vec<Slot>,
    /// The held entries that were voided after the job had started.
    voided: Vec<Slot>,
}

/// The time slice of the current operation on a connection. Any thread may end it.
#[derive(Debug)]
pub struct TimeSlice {
    /// In nanoseconds of [`now`].
    end: AtomicU64,
    /// Whether the operation was asked to stop.
    preempted: AtomicBool,
    overrun: AtomicBool,
    is_hung: AtomicBool,
    entries: Mutex<Entries>,
    /// Only the operation's thread writes this and the following fields.
    beats: AtomicU64,
    /// The CPU time that the operation may use, in nanoseconds.
    cpu_max: AtomicU64,
    /// The thread's CPU time at the operation's first check, in nanoseconds.
    cpu_start: AtomicU64,
}

impl Default for TimeSlice {
    fn default() -> TimeSlice {
        TimeSlice {
            end: AtomicU64::new(NEVER),
            preempted: AtomicBool::new(false),
            beats: AtomicU64::new(0),
            cpu_max: AtomicU64::new(NEVER),
            cpu_start: AtomicU64::new(NEVER),
            overrun: AtomicBool::new(false),
            is_hung: AtomicBool::new(false),
            entries: Mutex::default(),
        }
    }
}

impl TimeSlice {
    /// Starts a slice of the given length, or an unlimited one for `None`.
    pub fn begin(&self, length: Option<Duration>) {
        let end = length.map_or(NEVER, |length| now() + length.as_nanos() as u64);
        self.preempted.store(false, Ordering::Relaxed);
        self.overrun.store(false, Ordering::Relaxed);
        self.is_hung.store(false, Ordering::Relaxed);
        self.end.store(end, Ordering::Relaxed);
    }

    /// Ends the slice once this thread has used about `limit` more CPU time. `None` removes the limit.
    pub fn limit_cpu(&self, limit: Option<Duration>) {
        self.cpu_max.store(limit.and_then(|it| it.as_nanos().try_into().ok()).unwrap_or(NEVER), Ordering::Relaxed);
        self.cpu_start.store(NEVER, Ordering::Relaxed);
    }

    /// Whether the slice has ended because of its CPU time, or by [`overrun`].
    pub fn has_overrun(&self) -> bool {
        self.overrun.load(Ordering::Relaxed)
    }

    /// Reports that the operation has sent no heartbeat for too long.
    pub fn set_hung(&self) {
        self.is_hung.store(true, Ordering::Relaxed);
    }

    /// Whether [`TimeSlice::set_hung`] was called since the last call.
    pub fn take_hung(&self) -> bool {
        self.is_hung.swap(false, Ordering::Relaxed)
    }

    /// Prepares for a job that applies log entries, and must not finish those in `held`.
    pub fn begin_job(&self, held: &[Slot]) {
        *lock(&self.entries) = Entries { held: held.to_vec(), ..Entries::default() };
        self.begin(None);
    }

    /// Sets the log entry that is being executed. Before committing it, call [`TimeSlice::finish_entry`] and check
    /// [`TimeSlice::has_overrun`].
    pub fn set_entry(&self, slot: Option<Slot>) {
        self.update_entries(|entries| entries.running = slot);
    }

    /// The log entry that the job is working on.
    pub fn entry(&self) -> Slot {
        let entries = lock(&self.entries);
        entries.running.unwrap_or(entries.finished)
    }

    /// Waits while the entry that is being executed is held. Returns false if the slice has ended first, in which case the entry must be
    /// rolled back.
    #[must_use]
    pub fn finish_entry(&self) -> bool {
        loop {
            let mut entries = lock(&self.entries);
            let Some(slot) = entries.running else { return true };
            if !entries.held.contains(&slot) && !entries.voided.contains(&slot) {
                entries.running = None;
                entries.finished = entries.finished.max(slot);
                return true;
            }
            drop(entries);
            if self.is_over() {
                return false;
            }
            std::thread::sleep(HOLD_POLL_INTERVAL);
        }
    }

    /// Replaces the entries that the job must not finish. It is preempted when it runs one of `voided`.
    pub fn hold(&self, held: &[Slot], voided: &[Slot]) {
        self.update_entries(|entries| {
            held.clone_into(&mut entries.held);
            entries.voided.extend(voided);
        });
    }

    /// Whether the job can still be stopped before it finishes the entry in `slot`. Returns `None` if that is unknown, because it has
    /// not reached an entry yet.
    pub fn is_before(&self, slot: Slot) -> Option<bool> {
        let entries = lock(&self.entries);
        let reached = entries.running.unwrap_or(entries.finished);
        (reached > Slot::ZERO).then(|| entries.finished < slot && reached <= slot)
    }

    fn update_entries(&self, update: impl FnOnce(&mut Entries)) {
        let mut entries = lock(&self.entries);
        update(&mut entries);
        if entries.running.is_some_and(|slot| entries.voided.contains(&slot)) {
            self.end();
        }
    }

    /// Makes sure that the entry which is being executed, if any, will be rolled back. Returns its slot.
    pub fn abandon_entry(&self) -> Option<Slot> {
        let entries = lock(&self.entries);
        entries.running.inspect(|_| self.set_overrun())
    }

    fn set_overrun(&self) {
        self.overrun.store(true, Ordering::Relaxed);
        self.end();
    }

    /// A number that grows while the operation makes progress: it takes steps, allocates, or reads or writes a file. It stops at an
    /// overrun, so an operation that ignores the interrupt looks like one that hangs.
    pub fn beats(&self) -> u64 {
        self.beats.load(Ordering::Relaxed)
    }

    fn beat(&self) {
        if self.has_overrun() {
            return;
        }
        let beats = self.beats() + 1;
        self.beats.store(beats, Ordering::Relaxed);
        let cpu_max = self.cpu_max.load(Ordering::Relaxed);
        if beats.is_multiple_of(BEATS_PER_CHECK) && cpu_max != NEVER {
            let used = thread_cpu_time().as_nanos() as u64;
            if used.saturating_sub(self.cpu_start.fetch_min(used, Ordering::Relaxed)) > cpu_max {
                self.set_overrun();
            }
        }
    }

    /// Ends the slice now.
    pub fn end(&self) {
        self.end.store(0, Ordering::Relaxed);
    }

    /// Whether the slice has ended. If so, the caller must stop the operation. Each call is a heartbeat, and may
    /// [pause](throttle).
    pub fn is_over(&self) -> bool {
        self.beat();
        let over = throttle(|| {
            let end = self.end.load(Ordering::Relaxed);
            end != NEVER && now() >= end
        });
        if over {
            self.preempted.store(true, Ordering::Relaxed);
        }
        over
    }

    /// Whether the operation was asked to stop since the slice started.
    pub fn has_preempted(&self) -> bool {
        self.preempted.load(Ordering::Relaxed)
    }
}

/// Lets the context's [`Throttle`](context::Throttle) pause this thread, and then returns `must_stop()`. The caller must hold no lock
/// that other databases need.
pub fn throttle(must_stop: impl Fn() -> bool) -> bool {
    context::get(|context| context.throttle.map(|throttle| throttle(&must_stop)));
    must_stop()
}

/// Sends a heartbeat for this thread's job, if it has one. Call it for each piece of a file.
pub fn heartbeat() {
    context::get(|context| context.slice.map(TimeSlice::beat));
}

/// Sends a heartbeat, and returns whether this thread's work is within its CPU time.
pub(crate) fn has_cpu_time() -> bool {
    heartbeat();
    !context::is_set(|context| {
        context.slice.is_some_and(TimeSlice::has_overrun)
            || context.cpu_deadline.is_some_and(|deadline| thread_cpu_time() > *deadline)
    })
}

/// Reports that a limit was exceeded which another replica may not reach. If this thread is executing an entry, which is when
/// its CPU time is limited, the entry fails locally.
pub(crate) fn overrun() {
    context::get(|context| {
        let slice = context.slice.filter(|slice| slice.cpu_max.load(Ordering::Relaxed) != NEVER)?;
        slice.set_overrun();
        Some(slice.is_over())
    });
}

/// Whether this thread has a job whose slice [is over](TimeSlice::is_over).
pub(crate) fn is_over() -> bool {
    context::is_set(|context| context.slice.is_some_and(TimeSlice::is_over))
}

/// A handle to one thread's scheduling priority. Only Linux has per-thread priorities; elsewhere this does nothing.
#[derive(Debug, Clone, Copy)]
pub struct ThreadPriority(Option<libc::id_t>);

impl ThreadPriority {
    pub fn of_this_thread() -> ThreadPriority {
        #[cfg(target_os = "linux")]
        // SAFETY: the call has no memory effects.
        return ThreadPriority(Some(unsafe { libc::gettid() }.unsigned_abs()));
        #[cfg(not(target_os = "linux"))]
        ThreadPriority(None)
    }

    /// Sets the thread's niceness, see `nice(1)`. The thread must still be running. The change is permanent, because
    /// only root may raise the priority again.
    pub fn lower(self, niceness: i32) {
        if let Some(thread) = self.0 {
            // SAFETY: the call has no memory effects.
            unsafe { libc::setpriority(libc::PRIO_PROCESS, thread, niceness) };
        }
    }
}

/// The CPU time that this thread has used.
pub fn thread_cpu_time() -> Duration {
    cpu_time(libc::CLOCK_THREAD_CPUTIME_ID)
}

/// The CPU time that all threads of this process have used.
pub fn process_cpu_time() -> Duration {
    cpu_time(libc::CLOCK_PROCESS_CPUTIME_ID)
}

fn cpu_time(clock: libc::clockid_t) -> Duration {
    let mut time = libc::timespec { tv_sec: 0, tv_nsec: 0 };
    // SAFETY: the pointer is to a live value. If the call fails, the value stays zero.
    unsafe { libc::clock_gettime(clock, &raw mut time) };
    Duration::new(time.tv_sec as u64, time.tv_nsec as u32)
}

/// Nanoseconds since the first call.
fn now() -> u64 {
    static START: OnceLock<Instant> = OnceLock::new();
    START.get_or_init(Instant::now).elapsed().as_nanos() as u64
}
