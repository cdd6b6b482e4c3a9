//! Runs the part of a scrub that evaluates a user's schema on a thread of its own.
//!
//! No limit can interrupt a loop inside SQLite that is not charged. Such a call then costs one thread, while the scrubs of all
//! databases and the replica's shutdown continue. A call that crashes the replica is not repeated after the restart.

use std::fs::{self, File};
use std::io;
use std::path::PathBuf;
use std::sync::mpsc::{RecvTimeoutError, channel};
use std::sync::{Arc, Mutex, OnceLock};
use std::time::Duration;

use d3b::lock;
use d3b::thread::JoinHandle;
use d3b_sqlite::context::OperationContext;
use d3b_sqlite::time_slice::TimeSlice;

use super::ScrubPace;
use crate::STACK_BYTES;

const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// How work has ended.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Ended<T> {
    InTime(T),
    /// It was interrupted at its limit on CPU time or memory.
    Late(T),
    /// It has made no progress for too long, and may still be running.
    Abandoned,
}

/// Runs such work. Callers must check [`Detached::is_available`] first, which bounds the number of abandoned threads.
pub(crate) struct Detached {
    /// A file that exists while `running` is not 0.
    marker: PathBuf,
    running: Mutex<usize>,
    /// Whether an earlier process has left the marker.
    has_crashed: OnceLock<bool>,
    abandoned: Mutex<Vec<JoinHandle<()>>>,
}

impl Detached {
    pub fn new(marker: PathBuf) -> Detached {
        Detached { marker, running: Mutex::new(0), has_crashed: OnceLock::new(), abandoned: Mutex::default() }
    }

    /// Whether new work may start.
    pub fn is_available(&self) -> bool {
        !self.has_crashed() && !self.has_abandoned_work()
    }

    /// Whether the previous process has ended during some work.
    fn has_crashed(&self) -> bool {
        *self.has_crashed.get_or_init(|| {
            let has_crashed = fs::remove_file(&self.marker).is_ok();
            if has_crashed {
                tracing::warn!(
                    "the replica crashed during a scrub, so scrubs verify only stored bytes until it restarts"
                );
            }
            has_crashed
        })
    }

    fn has_abandoned_work(&self) -> bool {
        let mut abandoned = lock(&self.abandoned);
        abandoned.extract_if(.., |thread| thread.is_finished()).for_each(|_| self.unmark());
        !abandoned.is_empty()
    }

    /// Without the marker, for example on a full disk, the work runs anyway.
    fn mark(&self) {
        let mut running = lock(&self.running);
        *running += 1;
        drop(File::create(&self.marker));
    }

    fn unmark(&self) {
        let mut running = lock(&self.running);
        *running -= 1;
        if *running == 0 {
            drop(fs::remove_file(&self.marker));
        }
    }

    /// Runs `work` for at most `time_max` of CPU time, and abandons it after `stall_max` without a [heartbeat](TimeSlice::beats).
    /// Fails with `Interrupted` if `pace` cancels the scrub.
    pub fn run<T: Send + 'static>(
        &self,
        pace: &dyn ScrubPace,
        time_max: Duration,
        stall_max: Duration,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> io::Result<Ended<T>> {
        self.mark();
        let marked = scopeguard::guard((), |()| self.unmark());
        let slice = Arc::new(TimeSlice::default());
        slice.limit_cpu(Some(time_max));
        let (sender, result) = channel();
        let own_slice = Arc::clone(&slice);
        let thread = d3b::thread::Builder::new("d3bd-check").stack_size(STACK_BYTES).spawn(move || {
            let context = OperationContext { slice: Some(&own_slice), ..OperationContext::default() };
            drop(sender.send(context.run(work).0));
        })?;
        let mut beats = 0;
        let mut stalled = Duration::ZERO;
        while stalled < stall_max && pace.read(0) {
            match result.recv_timeout(POLL_INTERVAL) {
                Ok(value) if slice.has_overrun() => return Ok(Ended::Late(value)),
                Ok(value) => return Ok(Ended::InTime(value)),
                Err(RecvTimeoutError::Disconnected) => {
                    return Err(io::Error::other("the check of its schema panicked"));
                }
                Err(RecvTimeoutError::Timeout) if slice.beats() == beats => stalled += POLL_INTERVAL,
                Err(RecvTimeoutError::Timeout) => (beats, stalled) = (slice.beats(), Duration::ZERO),
            }
        }
        slice.end();
        if stalled < stall_max {
            return Err(io::ErrorKind::Interrupted.into());
        }
        // It may still crash.
        scopeguard::ScopeGuard::into_inner(marked);
        lock(&self.abandoned).push(thread);
        Ok(Ended::Abandoned)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tests::scrub::FixedPace;

    #[test]
    fn crash_during_work_disables_it_until_the_next_start() {
        let directory = tempfile::tempdir().unwrap();
        let marker = directory.path().join("marker");
        let start = || Detached::new(marker.clone());
        let seen = marker.clone();
        let ended = start().run(&FixedPace(true), Duration::MAX, Duration::MAX, move || seen.exists());
        assert_eq!(ended.unwrap(), Ended::InTime(true));
        assert!(start().is_available());
        start().mark();
        let restarted = start();
        assert!(!restarted.is_available() && !restarted.is_available());
        assert!(start().is_available());
    }

    #[test]
    fn slow_work_runs_out_of_time() {
        let count = || {
            let sql = "WITH n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n LIMIT 100000) SELECT count(*) FROM n";
            let mut connection = rusqlite::Connection::open_in_memory().unwrap();
            d3b_sqlite::metered::run(&mut connection, || false, |it| it.query_row(sql, [], |_| Ok(()))).is_ok()
        };
        let directory = tempfile::tempdir().unwrap();
        let run = |time_max| {
            Detached::new(directory.path().join("marker")).run(&FixedPace(true), time_max, Duration::MAX, count)
        };
        assert_eq!(run(Duration::MAX).unwrap(), Ended::InTime(true));
        assert_eq!(run(Duration::ZERO).unwrap(), Ended::Late(false));
    }

    #[test]
    fn work_that_does_not_return_is_abandoned() {
        for (may_continue, stall_max, expected) in
            [(true, POLL_INTERVAL, Ok(Ended::Abandoned)), (false, Duration::MAX, Err(io::ErrorKind::Interrupted))]
        {
            let directory = tempfile::tempdir().unwrap();
            let detached = Detached::new(directory.path().join("marker"));
            assert_eq!(detached.run(&FixedPace(true), Duration::MAX, Duration::MAX, || 7).unwrap(), Ended::InTime(7));
            assert!(detached.is_available());
            let (release, released) = channel::<()>();
            let ended = detached.run(&FixedPace(may_continue), Duration::MAX, stall_max, move || released.recv());
            assert_eq!(ended.map_err(|error| error.kind()), expected);
            assert_eq!([!detached.is_available(), detached.marker.exists()], [may_continue; 2]);
            drop(release);
            assert!((0..100_000_000).any(|_| {
                std::thread::yield_now();
                detached.is_available()
            }));
        }
    }
}
