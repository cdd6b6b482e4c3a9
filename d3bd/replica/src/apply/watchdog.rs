//! A watchdog that aborts the process when an entry does not finish. The next process finds the crash marker (see
//! [`CrashMarker`]), so the cluster handles an entry that hangs the same way as one that crashes.
//!
//! Interrupting SQLite is not enough, because an interrupt only takes effect between the steps of a statement.

use std::ops::RangeInclusive;
use std::sync::Arc;

use d3b::entry::WriteLimits;
use d3b::{Slot, command};
use d3b_paxos::Storage as _;
use d3b_paxos::types::{Payload, Ticks};

use crate::apply::crash_marker::CrashMarker;
use crate::storage::log::LogReader;
use d3b_driver::entries::{Needed, blob_of};

/// Minimum assumed throughput for copying uploaded databases and running scripts, in bytes per tick. Such entries get
/// proportionally more time.
const FILE_BYTES: u64 = d3b::script::BYTES_PER_SECOND_MIN / 1_000;

pub(crate) struct Watchdog {
    marks: Arc<CrashMarker>,
    log: LogReader,
    limit: Ticks,
    /// The marker's first slot at the last check, and when it was first seen.
    seen: Option<(Slot, Ticks)>,
}

impl Watchdog {
    pub(crate) fn new(marks: Arc<CrashMarker>, log: LogReader) -> Watchdog {
        Watchdog { marks, log, limit: limit(), seen: None }
    }

    /// Aborts the process if the engine has stopped making progress.
    pub(crate) fn check(&mut self, now: Ticks) {
        let Some(mark) = self.marks.get() else {
            self.seen = None;
            return;
        };
        let (_, since) = *self.seen.insert(match self.seen {
            Some((first, since)) if first == *mark.start() => (first, since),
            Some(_) | None => (*mark.start(), now),
        });
        let took = now.0.saturating_sub(since.0);
        if took >= self.limit.0 && took >= self.limit_of(&mark) {
            tracing::error!(first = %mark.start(), last = %mark.end(), "timed out applying entries; aborting the process");
            std::process::abort();
        }
    }

    /// Returns the time limit for these entries, in ticks. It grows with their write limits and with the size of their files.
    fn limit_of(&self, mark: &RangeInclusive<Slot>) -> u64 {
        let records = self.log.read(*mark.start(), *mark.end(), usize::MAX).unwrap_or_default();
        let files = records.iter().filter_map(blob_of).filter(|(needed, _)| *needed == Needed::ToApply);
        let file_bytes = files.map(|(_, file)| file.size).fold(0, u64::saturating_add);
        let scales = records.iter().map(|record| match &record.entry.payload {
            Payload::Command(bytes) => command::limits(bytes).scale(),
            Payload::Noop | Payload::Configuration(_) => 1,
        });
        self.limit.0 * scales.max().unwrap_or(1) + file_bytes / FILE_BYTES
    }
}

/// Returns the time limit for a batch of entries with the default limits. In builds with debug assertions, tests can override it
/// (in milliseconds) with an environment variable.
fn limit() -> Ticks {
    Ticks(d3b::test_override("D3B_TEST_APPLY_MAX").unwrap_or(WriteLimits::DEFAULT.time_max().as_secs() * 1_000))
}
