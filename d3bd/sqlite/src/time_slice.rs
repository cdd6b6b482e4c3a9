//! Time slices: how long an operation may use a thread before it is preempted.
//!
//! Preemption happens on one replica, and is never an outcome of an entry. A preempted operation is rolled back and
//! executed again on another thread, as after a crash. Its error is ignored, because a module of SQLite may report an
//! interrupt as any error.

use std::sync::OnceLock;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

/// The end of an unlimited slice.
const NEVER: u64 = u64::MAX;

/// After so long, an operation in the background lets those go first that take less.
const LONG: Duration = Duration::from_secs(1);

/// The priority of such an operation, see `nice(1)`.
const LONG_NICENESS: i32 = 10;

/// The time slice of the current operation on a connection. Any thread may end it.
#[derive(Debug)]
pub struct TimeSlice {
    /// In nanoseconds of [`now`].
    end: AtomicU64,
    /// Whether its end only lowers the priority of its thread.
    only_lowers: AtomicBool,
    /// Whether the operation was told to stop.
    preempted: AtomicBool,
}

impl Default for TimeSlice {
    fn default() -> TimeSlice {
        TimeSlice { end: AtomicU64::new(NEVER), only_lowers: AtomicBool::new(false), preempted: AtomicBool::new(false) }
    }
}

impl TimeSlice {
    /// Begins a slice; `None` for an unlimited one.
    pub fn begin(&self, length: Option<Duration>) {
        let end = length.map_or(NEVER, |length| now() + length.as_nanos() as u64);
        self.only_lowers.store(false, Ordering::Relaxed);
        self.preempted.store(false, Ordering::Relaxed);
        self.end.store(end, Ordering::Relaxed);
    }

    /// Begins an unlimited slice of a thread that ends with its work. After [`LONG`], the thread gets a lower priority.
    pub fn begin_in_background(&self) {
        self.begin(Some(LONG));
        self.only_lowers.store(true, Ordering::Relaxed);
    }

    /// Ends the slice now.
    pub fn end(&self) {
        self.only_lowers.store(false, Ordering::Relaxed);
        self.end.store(0, Ordering::Relaxed);
    }

    /// Whether the slice has ended. If so, the caller must stop the operation.
    pub fn is_over(&self) -> bool {
        let end = self.end.load(Ordering::Relaxed);
        let over = end != NEVER && now() >= end;
        if over && self.only_lowers.swap(false, Ordering::Relaxed) {
            lower_priority(LONG_NICENESS);
            // This fails if the slice was ended meanwhile, which the next call finds.
            let _ = self.end.compare_exchange(end, NEVER, Ordering::Relaxed, Ordering::Relaxed);
            return false;
        }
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

/// Lets threads with a smaller number go first on a busy machine. The calling thread keeps its new priority to its end, because
/// only root may raise it again.
pub fn lower_priority(niceness: i32) {
    #[cfg(target_os = "linux")]
    // SAFETY: the call has no memory effects. On Linux it concerns the calling thread alone.
    unsafe {
        libc::setpriority(libc::PRIO_PROCESS, 0, niceness);
    }
    #[cfg(not(target_os = "linux"))]
    let _ = niceness;
}

/// Nanoseconds since the first call.
fn now() -> u64 {
    static START: OnceLock<Instant> = OnceLock::new();
    START.get_or_init(Instant::now).elapsed().as_nanos() as u64
}
