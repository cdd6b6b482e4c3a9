//! The stop signal and clocks shared by all of a replica's threads.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Condvar, Mutex, OnceLock};
use std::time::{Duration, Instant};

use d3b::lock;
use d3b_paxos::types::{Now, Ticks};
use tokio_util::sync::CancellationToken;

use crate::settings::Enrollment;

/// Signals all of the replica's threads to stop, and records why.
#[derive(Debug, Default)]
pub(crate) struct Stop {
    asked: AtomicBool,
    /// Wake sleeping threads and async tasks when `asked` is set.
    sleepers: (Mutex<()>, Condvar),
    token: CancellationToken,
    /// Whether the replica should restart in the same process.
    restart: AtomicBool,
    /// The identity to restart with, if it changes.
    enrollment: OnceLock<Enrollment>,
    /// The first fatal error.
    fatal: OnceLock<String>,
}

impl Stop {
    /// Whether the replica should stop.
    pub(crate) fn asked(&self) -> bool {
        self.asked.load(Ordering::Acquire)
    }

    pub(crate) fn ask(&self) {
        self.asked.store(true, Ordering::Release);
        self.token.cancel();
        let (mutex, woken) = &self.sleepers;
        // A thread that has not seen the flag holds the mutex until it is waiting.
        drop(lock(mutex));
        woken.notify_all();
    }

    /// Blocks for `duration`. Returns false as soon as the replica should stop.
    pub(crate) fn sleep(&self, duration: Duration) -> bool {
        let (mutex, woken) = &self.sleepers;
        drop(woken.wait_timeout_while(lock(mutex), duration, |()| !self.asked()));
        !self.asked()
    }

    /// Wraps a future so that it is dropped, and yields `None`, when the replica should stop.
    pub(crate) fn cancels<F: Future>(&self, future: F) -> impl Future<Output = Option<F::Output>> + use<F> {
        self.token.clone().run_until_cancelled_owned(future)
    }

    /// Requests an in-process restart.
    pub(crate) fn request_restart(&self) {
        self.restart.store(true, Ordering::Release);
        self.ask();
    }

    /// Requests an in-process restart with a new identity. Only the first request counts.
    pub(crate) fn request_enrollment(&self, enrollment: Enrollment) {
        self.enrollment.get_or_init(|| enrollment);
        self.request_restart();
    }

    pub(crate) fn restart_requested(&self) -> bool {
        self.restart.load(Ordering::Acquire)
    }

    /// Stops the replica because of a fatal error. Only the first cause is kept.
    pub(crate) fn fatal(&self, cause: String) {
        tracing::error!(cause, "this replica must stop");
        self.fatal.get_or_init(|| cause);
        self.ask();
    }

    pub(crate) fn enrollment(&self) -> Option<Enrollment> {
        self.enrollment.get().cloned()
    }

    pub(crate) fn cause(&self) -> Option<String> {
        self.fatal.get().cloned()
    }
}

/// The clocks of this process.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Clock {
    pub(crate) started: Instant,
}

impl Clock {
    /// Converts an instant to driver ticks (milliseconds since the replica started).
    pub(crate) fn ticks(&self, moment: Instant) -> Ticks {
        Ticks(u64::try_from(moment.saturating_duration_since(self.started).as_millis()).unwrap_or(u64::MAX))
    }

    pub(crate) fn now(&self) -> Now {
        Now { ticks: self.ticks(Instant::now()), clock_ms: d3b::time::now_ms() }
    }
}
