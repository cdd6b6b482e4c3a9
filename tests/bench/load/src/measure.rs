//! Load measurements: latency, per-second throughput, the longest write gap, and failures.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use hdrhistogram::Histogram;
use rustix::time::{ClockId, clock_gettime};

/// Maximum recorded latency in microseconds (one hour). Longer latencies are clamped.
const LATENCY_MAX: u64 = 3_600_000_000;
/// Maximum number of sample error messages.
const EXAMPLES_MAX: usize = 5;

/// A latency histogram in microseconds, with three significant digits.
#[derive(Debug, Clone)]
pub struct Latency(Histogram<u64>);

impl Latency {
    fn with_digits(digits: u8) -> Latency {
        Latency(Histogram::new_with_bounds(1, LATENCY_MAX, digits).expect("histogram bounds are valid"))
    }

    pub fn record(&mut self, latency: Duration) {
        self.0.saturating_record(u64::try_from(latency.as_micros()).unwrap_or(LATENCY_MAX).max(1));
    }

    pub fn count(&self) -> u64 {
        self.0.len()
    }

    /// Returns the quantile `part` (0 to 1) in microseconds, or 0 if the histogram is empty.
    pub fn quantile(&self, part: f64) -> u64 {
        if self.0.is_empty() { 0 } else { self.0.value_at_quantile(part).min(self.0.max()) }
    }

    /// Returns the maximum latency in microseconds, or 0 if the histogram is empty.
    pub fn max(&self) -> u64 {
        if self.0.is_empty() { 0 } else { self.0.max() }
    }

    /// The mean latency, in microseconds.
    pub fn mean(&self) -> f64 {
        self.0.mean()
    }

    /// Returns `(microseconds, count)` pairs in ascending order.
    pub fn counts(&self) -> Vec<(u64, u64)> {
        self.0.iter_recorded().map(|value| (value.value_iterated_to(), value.count_at_value())).collect()
    }

    /// Merges another histogram into this one.
    pub fn add(&mut self, other: &Latency) {
        self.0.add(&other.0).expect("histograms have the same bounds");
    }
}

/// One second's latencies as `(microseconds, count)` pairs, which take much less memory than a histogram.
type Second = Vec<(u64, u64)>;

/// One second of the timeline. Latencies have two significant digits.
#[derive(Debug, Clone, Copy, PartialEq, Eq, serde::Serialize)]
pub struct TimelinePoint {
    /// Seconds since the start of the window.
    pub second: usize,
    /// Completed operations.
    pub completed: u64,
    pub p50_us: u64,
    pub p99_us: u64,
    pub max_us: u64,
}

/// Measurements for one kind of operation.
#[derive(Debug, Clone)]
pub struct KindOutcome {
    pub name: &'static str,
    /// The number of operations that completed within the measurement window.
    pub done: u64,
    /// The number of rows or files that these operations wrote or read.
    pub rows: u64,
    /// Latencies of operations that started, or were due, within the measurement window.
    pub latency: Latency,
}

/// The results of a run. `conflicts` covers the measurement window. `errors`, `examples`,
/// `refused`, `unknown` and `reconnects` include the warm-up.
#[derive(Debug, Default)]
pub struct LoadOutcome {
    /// The length of the measurement window.
    pub measured: Duration,
    pub kinds: Vec<KindOutcome>,
    /// One point per second. The last may cover less than a second.
    pub timeline: Vec<TimelinePoint>,
    /// The longest interval without an acknowledged write, or `None` for a read-only workload.
    pub gap: Option<Duration>,
    /// Transactions that were rolled back because of another one.
    pub conflicts: u64,
    /// Operations with an unexpected response.
    pub errors: u64,
    /// The first few error messages.
    pub examples: Vec<String>,
    /// Responses that asked the client to retry later.
    pub refused: u64,
    /// Operations with an unknown outcome.
    pub unknown: u64,
    /// The number of connections lost or refused.
    pub reconnects: u64,
    /// In an open loop, the peak number of requests waiting for an idle client.
    pub backlog_max: u64,
    /// In an open loop, the number of requests that were due but never sent. `latency` includes their age at the end.
    pub unsent: u64,
    /// The generator's CPU time within the measurement window.
    pub cpu: Duration,
    /// Whether the run was stopped early.
    pub interrupted: bool,
}

impl LoadOutcome {
    /// Records a sample error message, up to the limit.
    pub(super) fn example(&mut self, message: String) {
        if self.examples.len() < EXAMPLES_MAX && !self.examples.contains(&message) {
            self.examples.push(message);
        }
    }

    /// The number of operations that completed within the measurement window.
    pub fn done(&self) -> u64 {
        self.kinds.iter().map(|kind| kind.done).sum()
    }

    /// Returns operations per second.
    pub fn rate(&self) -> f64 {
        self.done() as f64 / self.measured.as_secs_f64().max(f64::EPSILON)
    }

    /// Returns the combined latency of all operation kinds.
    pub fn latency(&self) -> Latency {
        let mut all = Latency::with_digits(3);
        self.kinds.iter().for_each(|kind| all.add(&kind.latency));
        all
    }

    /// Returns the generator's CPU time per operation.
    pub fn cpu_per_operation(&self) -> Duration {
        Duration::from_secs_f64(self.cpu.as_secs_f64() / self.done().max(1) as f64)
    }
}

/// The measurement window.
#[derive(Debug, Clone, Copy)]
pub(super) struct Window {
    pub(super) begin: Instant,
    pub(super) end: Instant,
}

impl Window {
    pub(super) fn contains(&self, at: Instant) -> bool {
        self.begin <= at && at < self.end
    }
}

/// Tracks the longest interval between acknowledged writes across all threads.
#[derive(Debug)]
pub(super) struct LongestGap {
    window: Window,
    /// Time of the last write, in nanoseconds since the start of the window.
    last: AtomicU64,
    /// In nanoseconds.
    longest: AtomicU64,
}

impl LongestGap {
    pub(super) fn new(window: Window) -> LongestGap {
        LongestGap { window, last: AtomicU64::new(0), longest: AtomicU64::new(0) }
    }

    /// Records the time of an acknowledged write.
    pub(super) fn record(&self, at: Instant) {
        let Some(since) = at.checked_duration_since(self.window.begin) else { return };
        let since = u64::try_from(since.as_nanos()).unwrap_or(u64::MAX);
        let last = self.last.fetch_max(since, Ordering::Relaxed);
        self.longest.fetch_max(since.saturating_sub(last), Ordering::Relaxed);
    }

    /// Returns the longest gap, including the final one up to `end`.
    pub(super) fn longest(&self, end: Instant) -> Duration {
        self.record(end);
        Duration::from_nanos(self.longest.load(Ordering::Relaxed))
    }
}

/// One thread's measurements.
#[derive(Debug)]
pub(super) struct Measure {
    window: Window,
    /// This thread's counters. [`collect`] adds the timeline.
    pub(super) outcome: LoadOutcome,
    past_seconds: Vec<Second>,
    this_second: Latency,
}

impl Measure {
    pub(super) fn new(window: Window, kinds: impl Iterator<Item = &'static str>) -> Measure {
        let kinds =
            kinds.map(|name| KindOutcome { name, done: 0, rows: 0, latency: Latency::with_digits(3) }).collect();
        let outcome = LoadOutcome { kinds, ..LoadOutcome::default() };
        Measure { window, outcome, past_seconds: Vec::new(), this_second: Latency::with_digits(2) }
    }

    fn end_second(&mut self) {
        self.past_seconds.push(self.this_second.counts());
        self.this_second.0.reset();
    }

    /// Closes the measurement window early.
    pub(super) fn end_at(&mut self, end: Instant) {
        self.window.end = self.window.end.min(end);
    }

    /// Records a completed operation that started, or was due, at `started`.
    pub(super) fn done(&mut self, kind: usize, started: Instant, now: Instant, rows: u64) {
        let latency = now.saturating_duration_since(started);
        let kind = &mut self.outcome.kinds[kind];
        if self.window.contains(started) {
            kind.latency.record(latency);
        }
        if self.window.contains(now) {
            kind.done += 1;
            kind.rows += rows;
            while (self.past_seconds.len() as u64) < (now - self.window.begin).as_secs() {
                self.end_second();
            }
            self.this_second.record(latency);
        }
    }

    pub(super) fn conflict(&mut self, now: Instant) {
        self.outcome.conflicts += u64::from(self.window.contains(now));
    }

    /// Records a request that was due but never sent. Its age is a lower bound on its latency.
    pub(super) fn unsent(&mut self, kind: usize, due: Instant, now: Instant) {
        self.outcome.unsent += 1;
        if self.window.contains(due) {
            self.outcome.kinds[kind].latency.record(now.saturating_duration_since(due));
        }
    }
}

/// Merges the measurements of all threads.
pub(super) fn collect(
    mut parts: Vec<Measure>,
    measured: Duration,
    gap: Option<Duration>,
    interrupted: bool,
) -> LoadOutcome {
    parts.iter_mut().for_each(Measure::end_second);
    // Include seconds with no operations.
    let seconds = usize::try_from(measured.as_millis().div_ceil(1000)).unwrap_or(usize::MAX);
    let timeline = (0..seconds).map(|second| point(&parts, second)).collect();
    let mut parts = parts.into_iter().map(|part| part.outcome);
    let mut all = parts.next().expect("there is at least one thread");
    for part in parts {
        for (kind, other) in all.kinds.iter_mut().zip(&part.kinds) {
            kind.done += other.done;
            kind.rows += other.rows;
            kind.latency.add(&other.latency);
        }
        all.conflicts += part.conflicts;
        all.errors += part.errors;
        all.refused += part.refused;
        all.unknown += part.unknown;
        all.reconnects += part.reconnects;
        all.backlog_max += part.backlog_max;
        all.unsent += part.unsent;
        all.cpu += part.cpu;
        part.examples.into_iter().for_each(|message| all.example(message));
    }
    LoadOutcome { measured, timeline, gap, interrupted, ..all }
}

fn point(parts: &[Measure], second: usize) -> TimelinePoint {
    let mut latency = Latency::with_digits(2);
    for (value, count) in parts.iter().filter_map(|part| part.past_seconds.get(second)).flatten() {
        latency.0.saturating_record_n(*value, *count);
    }
    let p50_us = latency.quantile(0.5);
    let p99_us = latency.quantile(0.99);
    TimelinePoint { second, completed: latency.count(), p50_us, p99_us, max_us: latency.max() }
}

/// Returns the calling thread's CPU time.
pub(super) fn thread_cpu() -> Duration {
    clock_gettime(ClockId::ThreadCPUTime).try_into().expect("CPU time is not negative")
}

#[cfg(test)]
mod tests {
    use super::*;

    fn window(seconds: u64) -> Window {
        let begin = Instant::now();
        Window { begin, end: begin + Duration::from_secs(seconds) }
    }

    #[test]
    fn quantiles_are_exact_to_three_digits() {
        let mut latency = Latency::with_digits(3);
        (1..=10_000).for_each(|micros| latency.record(Duration::from_micros(micros)));
        for (part, expected) in [(0.5, 5_000), (0.9, 9_000), (0.99, 9_900), (0.999, 9_990), (1.0, 10_000)] {
            let found = latency.quantile(part);
            assert!(found.abs_diff(expected) * 500 <= expected, "{part}: {found}");
        }
        assert_eq!((latency.count(), Latency::with_digits(3).quantile(0.5)), (10_000, 0));
    }

    #[test]
    fn throughput_uses_end_time_and_latency_uses_start_time() {
        let window = window(2);
        let at = |milliseconds: i64| match u64::try_from(milliseconds) {
            Ok(after) => window.begin + Duration::from_millis(after),
            Err(_) => window.begin - Duration::from_millis(milliseconds.unsigned_abs()),
        };
        let mut measure = Measure::new(window, ["insert"].into_iter());
        measure.done(0, at(-20), at(-10), 1);
        measure.done(0, at(-5), at(5), 1);
        measure.done(0, at(10), at(20), 1);
        measure.done(0, at(1_500), at(1_990), 1);
        // Completes after the window closes, but its latency must still count.
        measure.done(0, at(1_500), at(9_000), 1);
        measure.unsent(0, at(1_000), at(2_000));
        let outcome = collect(vec![measure], Duration::from_secs(2), None, false);
        assert_eq!((outcome.done(), outcome.latency().count(), outcome.unsent), (3, 4, 1));
        assert!(outcome.latency().max() >= 7_400_000);
        let done: Vec<u64> = outcome.timeline.iter().map(|point| point.completed).collect();
        assert_eq!(done, [2, 1]);
    }

    #[test]
    fn merges_thread_timelines() {
        let window = window(3);
        let part = |at: u64, latency: u64| {
            let mut measure = Measure::new(window, ["read"].into_iter());
            let now = window.begin + Duration::from_millis(at);
            measure.done(0, now - Duration::from_millis(latency), now, 1);
            measure
        };
        let outcome = collect(vec![part(500, 10), part(2_500, 30), part(600, 20)], Duration::from_secs(3), None, false);
        let points: Vec<(u64, u64)> =
            outcome.timeline.iter().map(|point| (point.completed, point.max_us / 1000)).collect();
        assert_eq!(points, [(2, 20), (0, 0), (1, 30)]);
    }

    #[test]
    fn includes_leading_and_trailing_gaps() {
        let window = window(10);
        let at = |milliseconds: u64| window.begin + Duration::from_millis(milliseconds);
        let gap = LongestGap::new(window);
        gap.record(window.begin - Duration::from_millis(1));
        gap.record(at(300));
        gap.record(at(1_300));
        // Threads may record their writes out of order.
        gap.record(at(1_200));
        assert_eq!(gap.longest(at(1_400)), Duration::from_secs(1));
        assert_eq!(gap.longest(at(5_400)), Duration::from_secs(4));
    }
}
