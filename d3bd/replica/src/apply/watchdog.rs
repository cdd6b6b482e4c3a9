//! A watchdog for entries that stop making progress.
//!
//! It is the last resort, for code that cannot be interrupted. A job that sends heartbeats may take any time. One that hangs
//! is reported to the engine, which takes its database out of service. If the catalogue or the applier itself hangs, no database
//! can advance, so the watchdog aborts the process. The next one finds the [crash marker](super::crash_marker), as after any crash.

use std::collections::HashMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use d3b::entry::WriteLimits;
use d3b::thread::JoinHandle;
use d3b::{DatabaseId, lock};
use d3b_engine::TimeSlice;
use d3b_paxos::types::Ticks;

/// The time between checks. A longer gap counts as this much, because the whole process may have been suspended.
const INTERVAL: Ticks = Ticks(500);

/// The signs of progress of the apply threads.
#[derive(Default)]
pub(crate) struct Heartbeats {
    /// The jobs that have been running for a while.
    pub(super) long_jobs: Mutex<HashMap<DatabaseId, Arc<TimeSlice>>>,
    /// Incremented before and after each step of the applier, so it is odd during one.
    applier: AtomicU64,
}

impl Heartbeats {
    /// Runs a step of the applier. The caller must hold the applier's lock.
    pub(super) fn applier_step<T>(&self, step: impl FnOnce() -> T) -> T {
        self.applier.fetch_add(1, Ordering::Relaxed);
        let result = step();
        self.applier.fetch_add(1, Ordering::Relaxed);
        result
    }
}

pub(crate) struct Watchdog {
    heartbeats: Arc<Heartbeats>,
    checks_max: u64,
    checked_at: Ticks,
    /// For each sign of progress at the last check, the number of checks that have seen it.
    seen: HashMap<Progress, u64>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
enum Progress {
    Job { database: DatabaseId, beats: u64 },
    Applier { beats: u64 },
}

impl Watchdog {
    /// In builds with debug assertions, tests can override the time limit (in milliseconds) with an environment variable.
    pub(crate) fn new(heartbeats: Arc<Heartbeats>) -> Watchdog {
        let limit =
            d3b::test_override("D3B_TEST_APPLY_MAX").unwrap_or(WriteLimits::DEFAULT.time_max().as_secs() * 1_000);
        Watchdog { heartbeats, checks_max: limit / INTERVAL.0, checked_at: Ticks(0), seen: HashMap::new() }
    }

    /// Whether the last check found a job that hangs.
    fn has_hung_job(&self) -> bool {
        self.seen.values().any(|checks| *checks > self.checks_max)
    }

    /// Checks whether a job or the applier has stopped making progress.
    pub(crate) fn check(&mut self, now: Ticks) {
        if let Err(stuck) = self.isolate_hangs(now) {
            tracing::error!(?stuck, "applying entries makes no progress; aborting the process");
            std::process::abort();
        }
    }

    /// Reports the jobs that hang to the engine. Fails if a hang stops all databases.
    fn isolate_hangs(&mut self, now: Ticks) -> Result<(), Progress> {
        if now.0 < self.checked_at.0 + INTERVAL.0 {
            return Ok(());
        }
        self.checked_at = now;
        let jobs = lock(&self.heartbeats.long_jobs);
        let beats = self.heartbeats.applier.load(Ordering::Relaxed);
        let applier = (beats % 2 == 1).then_some(Progress::Applier { beats });
        let current =
            jobs.iter().map(|(id, slice)| Progress::Job { database: *id, beats: slice.beats() }).chain(applier);
        self.seen = current.map(|it| (it, self.seen.get(&it).map_or(1, |checks| checks + 1))).collect();
        for (stuck, _) in self.seen.iter().filter(|(_, checks)| **checks == self.checks_max + 1) {
            match stuck {
                Progress::Job { database, .. } if *database != DatabaseId::catalogue() => jobs[database].set_hung(),
                Progress::Job { .. } | Progress::Applier { .. } => return Err(*stuck),
            }
        }
        Ok(())
    }

    /// Waits for the applier to stop, once the driver no longer calls [`Watchdog::check`]. Returns false if a job hangs.
    pub(crate) fn wait_for(mut self, applier: &JoinHandle<()>) -> bool {
        let mut now = self.checked_at;
        while !applier.is_finished() && !self.has_hung_job() {
            std::thread::sleep(Duration::from_millis(1));
            now.0 += 1;
            self.check(now);
        }
        applier.is_finished()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn with_job(database: DatabaseId) -> (Watchdog, Arc<TimeSlice>) {
        let watchdog = Watchdog::new(Arc::default());
        let slice = Arc::<TimeSlice>::default();
        lock(&watchdog.heartbeats.long_jobs).insert(database, Arc::clone(&slice));
        (watchdog, slice)
    }

    /// Runs the checks of a little more than the time limit, and `work` before each.
    fn observe(watchdog: &mut Watchdog, work: impl Fn()) -> Result<(), Progress> {
        (0..=watchdog.checks_max).try_for_each(|_| {
            work();
            watchdog.isolate_hangs(Ticks(watchdog.checked_at.0 + INTERVAL.0))
        })
    }

    #[test]
    fn only_the_catalogue_and_the_applier_abort_the_process() {
        let (mut watchdog, job) = with_job(DatabaseId(d3b::Digest::of(b"tenant")));
        let beat = || assert!(!job.is_over());
        assert_eq!((observe(&mut watchdog, beat), job.take_hung()), (Ok(()), false));
        assert_eq!((observe(&mut watchdog, || ()), job.take_hung()), (Ok(()), true));
        let stuck = Arc::clone(&watchdog.heartbeats).applier_step(|| observe(&mut watchdog, beat));
        assert!(matches!(stuck, Err(Progress::Applier { .. })), "a running job must not hide the applier");

        let (mut watchdog, _) = with_job(DatabaseId::catalogue());
        assert!(matches!(observe(&mut watchdog, || ()), Err(Progress::Job { .. })));
    }
}
