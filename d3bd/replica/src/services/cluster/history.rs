//! An in-memory ring buffer of the last hour of metrics samples from all replicas.
//!
//! Every replica keeps the others' samples too, so it can show the history of a replica that is down, and a restarted
//! replica recovers its own.

use std::collections::BTreeMap;
use std::sync::Mutex;

use d3b::api::history::{ClusterHistory, ReplicaSample};
use d3b::lock;

/// Peer endpoint that serves [`SampleRing::since`] as JSON. A time in milliseconds is appended to the path.
pub(crate) const HISTORY_PATH: &str = "/history/";
/// The sampling interval.
pub(crate) const STEP_MS: u64 = 5_000;
/// How long a sample is kept.
const RETENTION_MS: u64 = 3_600_000;
/// One hour for 16 replicas, or about 2 MiB.
const SAMPLES_MAX: usize = 16 * (RETENTION_MS / STEP_MS) as usize;

/// Samples keyed by time and replica.
#[derive(Default)]
pub struct SampleRing(Mutex<BTreeMap<(u64, u32), ReplicaSample>>);

impl SampleRing {
    /// Adds samples, then drops those that are too old or, because of clock skew, later than `now_ms`.
    pub(crate) fn add(&self, added: impl IntoIterator<Item = ReplicaSample>, now_ms: u64) {
        let mut samples = lock(&self.0);
        samples.extend(added.into_iter().map(|sample| ((sample.time_ms, sample.replica), sample)));
        samples.retain(|(time_ms, _), _| now_ms.checked_sub(*time_ms).is_some_and(|age| age < RETENTION_MS));
        while samples.len() > SAMPLES_MAX {
            samples.pop_first();
        }
    }

    /// Returns the samples taken at or after `time_ms`.
    pub fn since(&self, time_ms: u64) -> ClusterHistory {
        let samples = lock(&self.0).range((time_ms, 0)..).map(|(_, sample)| sample.clone()).collect();
        ClusterHistory { step_ms: STEP_MS, samples }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn sample(time_ms: u64, replica: u32) -> ReplicaSample {
        let json =
            serde_json::json!({"time_ms": time_ms, "replica": replica, "commit": 0, "applied": 0, "log_bytes": 0});
        serde_json::from_value(json).unwrap()
    }

    fn keys(ring: &SampleRing, since_ms: u64) -> Vec<(u64, u32)> {
        ring.since(since_ms).samples.iter().map(|sample| (sample.time_ms, sample.replica)).collect()
    }

    #[test]
    fn keeps_each_sample_of_last_hour_once() {
        let ring = SampleRing::default();
        ring.add([sample(10_000, 2), sample(5_000, 1), sample(10_000, 1)], 10_000);
        ring.add([sample(10_000, 2), sample(15_000, 2), sample(u64::MAX, 3)], 10_000);
        assert_eq!(keys(&ring, 0), [(5_000, 1), (10_000, 1), (10_000, 2)]);
        assert_eq!(keys(&ring, 10_000), [(10_000, 1), (10_000, 2)]);
        ring.add([], RETENTION_MS + 5_000);
        assert_eq!(keys(&ring, 0), [(10_000, 1), (10_000, 2)]);
    }

    #[test]
    fn drops_oldest_samples_when_full() {
        let ring = SampleRing::default();
        ring.add([sample(5_000, 1)], 5_000);
        ring.add((0..).take(SAMPLES_MAX).map(|replica| sample(10_000, replica)), 10_000);
        let remaining = keys(&ring, 0);
        assert_eq!((remaining.len(), remaining[0]), (SAMPLES_MAX, (10_000, 0)));
    }
}
