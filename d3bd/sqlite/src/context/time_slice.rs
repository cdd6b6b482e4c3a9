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

/// The time slice of the current operation on a connection. Any thread may end it.
#[derive(Debug)]
pub struct TimeSlice {
    /// In nanoseconds of [`now`].
    end: AtomicU64,
    /// Whether the operation was asked to stop.
    preempted: AtomicBool,
    overrun: AtomicBool,
    is_hung: AtomicBool,
    /// The log entry that is being executed, if it can still be rolled back.
    entry: Mutex<Option<Slot>>,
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
            entry: Mutex::new(None),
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

    /// Sets the log entry that is being executed. Before committing it, clear it and check [`TimeSlice::has_overrun`].
    pub fn set_entry(&self, slot: Option<Slot>) {
        *lock(&self.entry) = slot;
    }

    /// Makes sure that the entry which is being executed, if any, will be rolled back. Returns its slot.
    pub fn abandon_entry(&self) -> Option<Slot> {
        let entry = lock(&self.entry);
        entry.inspect(|_| self.set_overrun())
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
