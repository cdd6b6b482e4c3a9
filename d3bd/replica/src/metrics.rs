//! Lock-free, allocation-free metrics.

use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::{Duration, Instant};

use d3b::api::history::RequestRate;

/// Bucket upper bounds in microseconds. There is one additional overflow bucket.
const BOUNDS: [u64; 15] = [
    100, 250, 500, 1_000, 2_500, 5_000, 10_000, 25_000, 50_000, 100_000, 250_000, 500_000, 1_000_000, 2_500_000,
    10_000_000,
];

/// A latency histogram.
#[derive(Debug, Default)]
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

    pub fn add_since(&self, started_at: Instant) {
        self.add(started_at.elapsed());
    }

    pub(crate) fn read(&self) -> HistogramReading {
        let buckets = self.buckets.each_ref().map(|bucket| bucket.load(Relaxed));
        HistogramReading { buckets, nanoseconds: self.nanoseconds.load(Relaxed) }
    }

    /// Returns each bucket's upper bound in seconds and its cumulative count. The last bound is infinite.
    pub fn cumulative_counts(&self) -> impl Iterator<Item = (f64, u64)> {
        let bounds = BOUNDS.iter().map(|bound| *bound as f64 / 1e6).chain([f64::INFINITY]);
        let counts = self.buckets.iter().scan(0, |sum, bucket| {
            *sum += bucket.load(Relaxed);
            Some(*sum)
        });
        bounds.zip(counts)
    }

    /// Returns the sum of all observations in seconds.
    pub fn seconds(&self) -> f64 {
        self.nanoseconds.load(Relaxed) as f64 / 1e9
    }
}

/// A snapshot of a histogram.
pub(crate) struct HistogramReading {
    buckets: [u64; BOUNDS.len() + 1],
    nanoseconds: u64,
}

impl HistogramReading {
    /// Returns the rate and latency since an earlier snapshot, or `None` if nothing was observed.
    pub(crate) fn rate_since(&self, earlier: &HistogramReading, period: Duration) -> Option<RequestRate> {
        let added: Vec<u64> = self.buckets.iter().zip(earlier.buckets).map(|(now, then)| now - then).collect();
        let count: u64 = added.iter().sum();
        let sum_us = self.nanoseconds.wrapping_sub(earlier.nanoseconds) / 1_000;
        let mean_us = sum_us.checked_div(count)?;
        // No observation can exceed the sum, which tightens the estimate when there are few.
        let p99_us = percentile_99(&added).min(sum_us);
        Some(RequestRate { per_second: count as f64 / period.as_secs_f64(), mean_us, p99_us })
    }
}

/// Estimates the 99th percentile in microseconds. Like Prometheus, interpolates linearly within a bucket.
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

/// Latency of queries outside transactions, including the wait for the consistency level.
pub(crate) static QUERIES: Histogram = Histogram::new();
/// Latency from proposing a write to its outcome.
pub static PROPOSALS: Histogram = Histogram::new();
/// Number of proposed writes that did not receive an outcome.
pub static PROPOSALS_FAILED: AtomicU64 = AtomicU64::new(0);
/// Latency of writing a batch to the log, including fsync.
pub static LOG_WRITES: Histogram = Histogram::new();
/// Latency of applying a batch of entries.
pub static APPLIES: Histogram = Histogram::new();
/// Number of commits rejected because a concurrent write changed data that the transaction had read.
pub static CONFLICTS: AtomicU64 = AtomicU64::new(0);
/// Number of requests refused because of a fair-share limit, or a database's limit on concurrency or rate.
pub static THROTTLED: AtomicU64 = AtomicU64::new(0);
/// Number of writes and uploads rejected because of a storage quota.
pub static OVER_QUOTA: AtomicU64 = AtomicU64::new(0);
/// Number of requests whose busy timeout expired.
pub static LOCK_TIMEOUTS: AtomicU64 = AtomicU64::new(0);
/// Number of databases open for writing.
pub static DATABASES_OPEN: AtomicU64 = AtomicU64::new(0);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn buckets_are_cumulative() {
        let histogram = Histogram::new();
        for microseconds in [1, 100, 101, 20_000_000] {
            histogram.add(Duration::from_micros(microseconds));
        }
        let counts: Vec<(f64, u64)> = histogram.cumulative_counts().collect();
        assert_eq!(counts[..2], [(0.0001, 2), (0.00025, 3)]);
        assert_eq!(counts[14..], [(10.0, 3), (f64::INFINITY, 4)]);
        assert!((histogram.seconds() - 20.000202).abs() < 1e-9);
    }

    #[test]
    fn rate_covers_only_the_interval_between_readings() {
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
