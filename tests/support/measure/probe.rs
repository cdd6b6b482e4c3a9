//! Baseline disk sync latency.

use std::io::Write as _;
use std::time::{Duration, Instant};

/// Writes per measurement.
const WRITES: usize = 200;
/// Size of each write, in bytes.
const BYTES: usize = 4 << 10;

/// Latencies of small writes, each followed by an fdatasync, on an otherwise idle disk.
#[derive(Debug, Default)]
pub struct Probe {
    times: Vec<Duration>,
}

impl Probe {
    /// Adds one round of samples.
    pub fn take(&mut self) {
        let mut file = tempfile::tempfile().expect("failed to create temp file");
        let bytes = vec![7; BYTES];
        for _ in 0..WRITES {
            let started = Instant::now();
            file.write_all(&bytes).and_then(|()| file.sync_data()).expect("failed to write temp file");
            self.times.push(started.elapsed());
        }
        self.times.sort();
    }

    /// Returns a latency quantile, in microseconds.
    pub fn quantile(&self, part: f64) -> u128 {
        let at = ((self.times.len() as f64 * part) as usize).min(self.times.len().saturating_sub(1));
        self.times.get(at).map_or(0, Duration::as_micros)
    }
}
