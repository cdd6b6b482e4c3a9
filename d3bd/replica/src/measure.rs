//! What this process measures about itself. To count is to add to atomics, without locks and memory.

use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::{Duration, Instant};

/// The upper bounds of the buckets, in microseconds. One more bucket has what is longer.
const BOUNDS: [u64; 15] = [
    100, 250, 500, 1_000, 2_500, 5_000, 10_000, 25_000, 50_000, 100_000, 250_000, 500_000, 1_000_000, 2_500_000,
    10_000_000,
];

/// How often something took how long.
#[derive(Debug)]
pub struct Histogram {
    buckets: [AtomicU64; BOUNDS.len() + 1],
    nanoseconds: AtomicU64,
}

impl Histogram {
    #[must_use]
    pub const fn new() -> Histogram {
        Histogram { buckets: [const { AtomicU64::new(0) }; BOUNDS.len() + 1], nanoseconds: AtomicU64::new(0) }
    }

    pub fn add(&self, duration: Duration) {
        let microseconds = u64::try_from(duration.as_micros()).unwrap_or(u64::MAX);
        self.buckets[BOUNDS.partition_point(|bound| *bound < microseconds)].fetch_add(1, Relaxed);
        self.nanoseconds.fetch_add(u64::try_from(duration.as_nanos()).unwrap_or(u64::MAX), Relaxed);
    }

    pub fn add_since(&self, began: Instant) {
        self.add(began.elapsed());
    }

    /// For each bound in seconds, how many durations were at most this long. The last bound is infinite.
    pub fn cumulated(&self) -> impl Iterator<Item = (f64, u64)> {
        let bounds = BOUNDS.iter().map(|bound| *bound as f64 / 1e6).chain([f64::INFINITY]);
        let counts = self.buckets.iter().scan(0, |sum, bucket| {
            *sum += bucket.load(Relaxed);
            Some(*sum)
        });
        bounds.zip(counts)
    }

    /// The sum of all durations, in seconds.
    pub fn seconds(&self) -> f64 {
        self.nanoseconds.load(Relaxed) as f64 / 1e9
    }
}

impl Default for Histogram {
    fn default() -> Histogram {
        Histogram::new()
    }
}

/// The time from the proposal of a write to its outcome.
pub(crate) static PROPOSALS: Histogram = Histogram::new();
/// Writes that were proposed and got no outcome.
pub(crate) static PROPOSALS_FAILED: AtomicU64 = AtomicU64::new(0);
/// The time to write a batch to the log, with its fsync.
pub(crate) static LOG_WRITES: Histogram = Histogram::new();
/// The time to apply a batch of entries.
pub(crate) static APPLIES: Histogram = Histogram::new();
/// Transactions whose commit was refused because something that they had read was changed.
pub(crate) static CONFLICTS: AtomicU64 = AtomicU64::new(0);
/// Databases that are open for writing.
pub(crate) static DATABASES_OPEN: AtomicU64 = AtomicU64::new(0);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_duration_counts_in_its_bucket_and_in_all_longer_ones() {
        let histogram = Histogram::new();
        for microseconds in [1, 100, 101, 20_000_000] {
            histogram.add(Duration::from_micros(microseconds));
        }
        let counts: Vec<(f64, u64)> = histogram.cumulated().collect();
        assert_eq!(counts[..2], [(0.0001, 2), (0.00025, 3)]);
        assert_eq!(counts[14..], [(10.0, 3), (f64::INFINITY, 4)]);
        assert!((histogram.seconds() - 20.000202).abs() < 1e-9);
    }
}
