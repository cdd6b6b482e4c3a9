//! What this process measures about itself. To count is to add to atomics, without locks and memory.

use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::{Duration, Instant};

use d3b::api::history::RequestRate;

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

    /// Adds the time until the stopwatch is dropped.
    pub(crate) fn stopwatch(&self) -> Stopwatch<'_> {
        Stopwatch { histogram: self, began: Instant::now() }
    }

    pub(crate) fn read(&self) -> HistogramReading {
        let buckets = self.buckets.each_ref().map(|bucket| bucket.load(Relaxed));
        HistogramReading { buckets, nanoseconds: self.nanoseconds.load(Relaxed) }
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

pub(crate) struct Stopwatch<'h> {
    histogram: &'h Histogram,
    began: Instant,
}

impl Drop for Stopwatch<'_> {
    fn drop(&mut self) {
        self.histogram.add_since(self.began);
    }
}

/// The counts of a histogram at one moment.
pub(crate) struct HistogramReading {
    buckets: [u64; BOUNDS.len() + 1],
    nanoseconds: u64,
}

impl HistogramReading {
    /// What was added in the period since an earlier reading; `None` if nothing was.
    pub(crate) fn rate_since(&self, earlier: &HistogramReading, period: Duration) -> Option<RequestRate> {
        let added: Vec<u64> = self.buckets.iter().zip(earlier.buckets).map(|(now, then)| now - then).collect();
        let count: u64 = added.iter().sum();
        let sum_us = self.nanoseconds.wrapping_sub(earlier.nanoseconds) / 1_000;
        let mean_us = sum_us.checked_div(count)?;
        // No duration is longer than the sum of all. That makes the estimate better if there are few.
        let p99_us = percentile_99(&added).min(sum_us);
        Some(RequestRate { per_second: count as f64 / period.as_secs_f64(), mean_us, p99_us })
    }
}

/// In microseconds. As Prometheus does, it assumes that the durations of a bucket are spread evenly.
fn percentile_99(buckets: &[u64]) -> u64 {
    let mut rank = (buckets.iter().sum::<u64>() * 99).div_ceil(100);
    let mut lower = 0;
    for (count, upper) in buckets.iter().zip(BOUNDS) {
        if (1..=*count).contains(&rank) {
            return lower + (upper - lower) * rank / count;
        }
        rank = rank.saturating_sub(*count);
        lower = upper;
    }
    lower
}

/// The time of a query outside of a transaction, with its wait for fresh data.
pub(crate) static QUERIES: Histogram = Histogram::new();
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

    #[test]
    fn a_rate_tells_only_of_what_was_added_between_two_readings() {
        let histogram = Histogram::new();
        let rate_of = |durations: &[(u64, u64)]| {
            let before = histogram.read();
            for (times, microseconds) in durations {
                (0..*times).for_each(|_| histogram.add(Duration::from_micros(*microseconds)));
            }
            let rate = histogram.read().rate_since(&before, Duration::from_secs(5));
            rate.map(|RequestRate { per_second, mean_us, p99_us }| (per_second, mean_us, p99_us))
        };
        assert_eq!(rate_of(&[(1, 60_000_000)]), Some((0.2, 60_000_000, 10_000_000)));
        assert_eq!(rate_of(&[(98, 50), (2, 70_050)]), Some((20.0, 1_450, 75_000)));
        assert_eq!(rate_of(&[(1, 1_200)]), Some((0.2, 1_200, 1_200)));
        assert_eq!(rate_of(&[]), None);
    }
}
