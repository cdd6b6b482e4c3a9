//! Time slices: how long an operation may run before it is preempted. The statement of a transaction has a deadline, and the engine
//! can end that of an entry.
//!
//! Preemption happens on one replica, and is never an outcome of an entry. A preempted operation is rolled back. Its error is
//! ignored, because a module of SQLite may report an interrupt as any error.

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
    /// Whether the operation was told to stop.
    preempted: AtomicBool,
}

impl Default for TimeSlice {
    fn default() -> TimeSlice {
        TimeSlice { end: AtomicU64::new(NEVER), preempted: AtomicBool::new(false) }
    }
}

impl TimeSlice {
    /// Begins a slice; `None` for an unlimited one.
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

    /// Whether an operation was told to stop since the slice began.
    pub fn has_preempted(&self) -> bool {
        self.preempted.load(Ordering::Relaxed)
    }
}

/// The priority of one thread. Only Linux has such a thing; elsewhere nothing changes.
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

    /// Lets threads with a smaller number go first on a busy machine, see `nice(1)`. The thread must still run. It keeps its new
    /// priority to its end, because only root may raise it again.
    pub fn lower(self, niceness: i32) {
        if let Some(thread) = self.0 {
            // SAFETY: the call has no memory effects.
            unsafe { libc::setpriority(libc::PRIO_PROCESS, thread, niceness) };
        }
    }
}

/// Nanoseconds since the first call.
fn now() -> u64 {
    static START: OnceLock<Instant> = OnceLock::new();
    START.get_or_init(Instant::now).elapsed().as_nanos() as u64
}
