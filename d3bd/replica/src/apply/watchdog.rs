//! A watchdog for entries that stop making progress.
//!
//! It is the last resort, for code that cannot be interrupted. A job that sends heartbeats may take any time. One that hangs
//! is reported to the engine, which takes its database out of service. If the catalogue or the applier itself hangs, no database
//! can advance, so the watchdog aborts the process. The next one finds the [`CrashMarker`], as after any crash.

use std::collections::HashMap;
use std::sync::{Arc, Mutex};
use std::thread::JoinHandle;
use std::time::Duration;

use d3b::entry::WriteLimits;
use d3b::{DatabaseId, lock};
use d3b_engine::TimeSlice;
use d3b_paxos::types::Ticks;

use crate::apply::crash_marker::CrashMarker;

/// The time between checks. A longer gap counts as this much, because the whole process may have been suspended.
const INTERVAL: Ticks = Ticks(500);

/// The jobs that have been running for a while.
pub(crate) type LongJobs = Arc<Mutex<HashMap<DatabaseId, Arc<TimeSlice>>>>;

pub(crate) struct Watchdog {
    marks: Arc<CrashMarker>,
    jobs: LongJobs,
    checks_max: u64,
    checked_at: Ticks,
    /// For each sign of progress at the last check, the number of checks that have seen it.
    seen: HashMap<Progress, u64>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
enum Progress {
    Job {
        database: DatabaseId,
        beats: u64,
    },
    /// The first slot that is being applied, unless a long job explains why it stays the same.
    Applier {
        slot: u64,
    },
}

impl Watchdog {
    /// In builds with debug assertions, tests can override the time limit (in milliseconds) with an environment variable.
    pub(crate) fn new(marks: Arc<CrashMarker>, jobs: LongJobs) -> Watchdog {
        let limit =
            d3b::test_override("D3B_TEST_APPLY_MAX").unwrap_or(WriteLimits::DEFAULT.time_max().as_secs() * 1_000);
        Watchdog { marks, jobs, checks_max: limit / INTERVAL.0, checked_at: Ticks(0), seen: HashMap::new() }
    }

    /// Whether the last check found a job that hangs.
    fn has_hung_job(&self) -> bool {
        self.seen.values().any(|checks| *checks > self.checks_max)
    }

    /// Checks whether a job or the applier has stopped making progress.
    pub(crate) fn check(&mut self, now: Ticks) {
        if now.0 < self.checked_at.0 + INTERVAL.0 {
            return;
        }
        self.checked_at = now;
        let jobs = lock(&self.jobs);
        let mut current: Vec<_> =
            jobs.iter().map(|(id, slice)| Progress::Job { database: *id, beats: slice.beats() }).collect();
        if current.is_empty() {
            current.extend(self.marks.get().map(|mark| Progress::Applier { slot: mark.start().0 }));
        }
        self.seen = current.into_iter().map(|it| (it, self.seen.get(&it).map_or(1, |checks| checks + 1))).collect();
        for (stuck, _) in self.seen.iter().filter(|(_, checks)| **checks == self.checks_max + 1) {
            match stuck {
                Progress::Job { database, .. } if *database != DatabaseId::catalogue() => jobs[database].set_hung(),
                Progress::Job { .. } | Progress::Applier { .. } => {
                    tracing::error!(?stuck, slots = ?self.marks.get(), "applying entries makes no progress; aborting the process");
                    std::process::abort();
                }
            }
        }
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
