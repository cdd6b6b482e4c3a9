//! Time slices: how long an operation may run before it is preempted. A statement in an interactive transaction has a
//! deadline, and the engine can end an entry's slice at any time.
//!
//! Preemption is local to one replica and never an entry's outcome. A preempted operation is rolled back and its error
//! is ignored, because a virtual table module may report an interrupt as any error.

use std::sync::OnceLock;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

/// The end of an unlimited slice.
const NEVER: u64 = u64::MAX;

/// The time slice of the current operation on a connection. Any thread may end it.
#[derive(Debug)]
pub struct TimeSlice {
    /// In nanoseconds of [`now`].
    end: AtomicU64,
    /// Whether the operation was asked to stop.
    preempted: AtomicBool,
}

impl Default for TimeSlice {
    fn default() -> TimeSlice {
        TimeSlice { end: AtomicU64::new(NEVER), preempted: AtomicBool::new(false) }
    }
}

impl TimeSlice {
    /// Starts a slice of the given length, or an unlimited one for `None`.
    pub fn begin(&self, length: Option<Duration>) {
        let end = length.map_or(NEVER, |length| now() + length.as_nanos() as u64);
        self.preempted.store(false, Ordering::Relaxed);
        self.end.store(end, Ordering::Relaxed);
    }

    /// Ends the slice now.
    pub fn end(&self) {
        self.end.store(0, Ordering::Relaxed);
    }

    /// Whether the slice has ended. If so, the caller must stop the operation.
    pub fn is_over(&self) -> bool {
        let end = self.end.load(Ordering::Relaxed);
        let over = end != NEVER && now() >= end;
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
    let mut time = libc::timespec { tv_sec: 0, tv_nsec: 0 };
    // SAFETY: the pointer is to a live value. If the call fails, the value stays zero.
    unsafe { libc::clock_gettime(libc::CLOCK_THREAD_CPUTIME_ID, &raw mut time) };
    Duration::new(time.tv_sec as u64, time.tv_nsec as u32)
}

/// Nanoseconds since the first call.
fn now() -> u64 {
    static START: OnceLock<Instant> = OnceLock::new();
    START.get_or_init(Instant::now).elapsed().as_nanos() as u64
}
