//! A watchdog that ends the process when the engine does not finish an entry. The next process finds the mark, as after
//! a crash (see [`Marks`]). So the cluster gets past an entry that never ends in the same way as past an entry that
//! crashes the process.
//!
//! SQLite's interrupt only takes effect between the steps of a statement, and one function call may run long within a
//! step. The end of the process also ends such a call.

use std::ops::RangeInclusive;
use std::sync::Arc;

use d3b::Slot;
use d3b_paxos::Storage as _;
use d3b_paxos::types::Ticks;

use crate::apply::crash_marker::Marks;
use crate::storage::log::LogReader;
use d3b_driver::entries::{Needed, blob_of};

/// How long the engine may work on the same first entry, together with the entries that it applies at once with it. A
/// single operation reaches its own limits within seconds.
const LIMIT: Ticks = Ticks(600_000);
/// The slowest speed at which the engine copies uploaded databases and runs scripts, in bytes per tick. Such entries get
/// more time.
const FILE_BYTES: u64 = d3b::script::BYTES_PER_SECOND_MIN / 1_000;

pub(crate) struct Watchdog {
    marks: Arc<Marks>,
    log: LogReader,
    limit: Ticks,
    /// The first entry of the mark at the last check, and the time of the first check that found it there.
    seen: Option<(Slot, Ticks)>,
}

impl Watchdog {
    pub(crate) fn new(marks: Arc<Marks>, log: LogReader) -> Watchdog {
        Watchdog { marks, log, limit: limit(), seen: None }
    }

    /// Checks whether the engine makes progress. If it does not, this ends the process and does not return.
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
        if took >= self.limit.0 && took >= self.limit.0 + self.file_bytes(&mark) / FILE_BYTES {
            tracing::error!(first = %mark.start(), last = %mark.end(), "entries are not applied in time: this process ends");
            std::process::abort();
        }
    }

    /// The size of the files that the engine has to check and copy for these entries, in bytes.
    fn file_bytes(&self, mark: &RangeInclusive<Slot>) -> u64 {
        let records = self.log.read(*mark.start(), *mark.end(), usize::MAX).unwrap_or_default();
        let files = records.iter().filter_map(blob_of).filter(|(needed, _)| *needed == Needed::ToApply);
        files.map(|(_, file)| file.size).fold(0, u64::saturating_add)
    }
}

/// Returns [`LIMIT`]. In a build with debug assertions, an environment variable can set another limit in milliseconds,
/// because tests cannot wait that long.
fn limit() -> Ticks {
    let told = if cfg!(debug_assertions) { std::env::var("D3B_TEST_APPLY_MAX").ok() } else { None };
    told.and_then(|told| told.parse().ok()).map_or(LIMIT, Ticks)
}
