//! Runs the part of a scrub that evaluates a user's schema on a thread of its own.
//!
//! No limit can interrupt a loop inside SQLite that is not charged. Such a call then costs one thread, while the scrubs of all
//! databases and the replica's shutdown continue.

use std::io;
use std::sync::mpsc::{RecvTimeoutError, channel};
use std::sync::{Arc, Mutex};
use std::thread::{self, JoinHandle};
use std::time::Duration;

use d3b::lock;
use d3b_sqlite::context::OperationContext;
use d3b_sqlite::time_slice::TimeSlice;

use super::ScrubPace;
use crate::STACK_BYTES;

const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// The threads that were abandoned. Callers bound their number by checking [`Detached::is_stuck`].
#[derive(Default)]
pub(crate) struct Detached {
    abandoned: Mutex<Vec<JoinHandle<()>>>,
}

impl Detached {
    /// Whether abandoned work is still running.
    pub fn is_stuck(&self) -> bool {
        let mut abandoned = lock(&self.abandoned);
        abandoned.retain(|thread| !thread.is_finished());
        !abandoned.is_empty()
    }

    /// Returns the result of `work`. Interrupts and abandons it if `pace` cancels the scrub. Fails with `TimedOut` once it has used
    /// `time_max` of CPU time, or after `stall_max` without a [heartbeat](TimeSlice::beats).
    pub fn run<T: Send + 'static>(
        &self,
        pace: &dyn ScrubPace,
        time_max: Duration,
        stall_max: Duration,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> io::Result<T> {
        let slice = Arc::new(TimeSlice::default());
        slice.limit_cpu(Some(time_max));
        let (sender, result) = channel();
        let own_slice = Arc::clone(&slice);
        let thread = thread::Builder::new().name("d3bd-check".to_owned()).stack_size(STACK_BYTES).spawn(move || {
            let context = OperationContext { slice: Some(&own_slice), ..OperationContext::default() };
            drop(sender.send(context.run(work).0));
        })?;
        let mut beats = 0;
        let mut stalled = Duration::ZERO;
        while stalled < stall_max && pace.read(0) {
            match result.recv_timeout(POLL_INTERVAL) {
                Ok(_) if slice.has_overrun() => return Err(io::ErrorKind::TimedOut.into()),
                Ok(value) => return Ok(value),
                Err(RecvTimeoutError::Disconnected) => {
                    return Err(io::Error::other("the check of its schema panicked"));
                }
                Err(RecvTimeoutError::Timeout) if slice.beats() == beats => stalled += POLL_INTERVAL,
                Err(RecvTimeoutError::Timeout) => (beats, stalled) = (slice.beats(), Duration::ZERO),
            }
        }
        slice.end();
        lock(&self.abandoned).push(thread);
        Err(if stalled < stall_max { io::ErrorKind::Interrupted } else { io::ErrorKind::TimedOut }.into())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tests::scrub::FixedPace;

    #[test]
    fn slow_work_runs_out_of_time() {
        let count = || {
            let sql = "WITH n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n LIMIT 100000) SELECT count(*) FROM n";
            let mut connection = rusqlite::Connection::open_in_memory().unwrap();
            d3b_sqlite::metered::run(&mut connection, || false, |it| it.query_row(sql, [], |_| Ok(()))).is_ok()
        };
        let run = |time_max| Detached::default().run(&FixedPace(true), time_max, Duration::MAX, count);
        assert!(run(Duration::MAX).unwrap());
        assert_eq!(run(Duration::ZERO).unwrap_err().kind(), io::ErrorKind::TimedOut);
    }

    #[test]
    fn work_that_does_not_return_is_abandoned() {
        for (may_continue, stall_max, kind) in
            [(true, POLL_INTERVAL, io::ErrorKind::TimedOut), (false, Duration::MAX, io::ErrorKind::Interrupted)]
        {
            let detached = Detached::default();
            assert_eq!(detached.run(&FixedPace(true), Duration::MAX, Duration::MAX, || 7).unwrap(), 7);
            assert!(!detached.is_stuck());
            let (release, released) = channel::<()>();
            let error =
                detached.run(&FixedPace(may_continue), Duration::MAX, stall_max, move || released.recv()).unwrap_err();
            assert_eq!(error.kind(), kind);
            assert!(detached.is_stuck());
            drop(release);
            assert!((0..100_000_000).any(|_| {
                thread::yield_now();
                !detached.is_stuck()
            }));
        }
    }
}
