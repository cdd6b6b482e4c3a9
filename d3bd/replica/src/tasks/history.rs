//! A ring of measurements: the samples of all replicas from the last hour, in memory.
//!
//! Each replica also keeps the samples of the others. So any replica can show the past of one that is dead, and one that has
//! restarted gets its past back.

use std::collections::BTreeMap;
use std::sync::{Mutex, MutexGuard};

use d3b::api::history::{ClusterHistory, ReplicaSample};

/// With a time in milliseconds after it, the path at which other replicas get [`SampleRing::since`] as JSON.
pub(crate) const HISTORY_PATH: &str = "/history/";
/// The time between two samples of a replica.
pub(crate) const STEP_MS: u64 = 5_000;
/// How long a sample is kept.
const KEPT_MS: u64 = 3_600_000;
/// An hour of 16 replicas, which is about 2 MiB.
const SAMPLES_MAX: usize = 16 * (KEPT_MS / STEP_MS) as usize;

/// The samples by their time and their replica.
#[derive(Default)]
pub(crate) struct SampleRing(Mutex<BTreeMap<(u64, u32), ReplicaSample>>);

impl SampleRing {
    /// Adds samples. Then it drops those that are too old, and those after `now_ms`: a clock was wrong.
    pub fn add(&self, added: impl IntoIterator<Item = ReplicaSample>, now_ms: u64) {
        let mut samples = self.lock();
        samples.extend(added.into_iter().map(|sample| ((sample.time_ms, sample.replica), sample)));
        samples.retain(|(time_ms, _), _| now_ms.checked_sub(*time_ms).is_some_and(|age| age < KEPT_MS));
        while samples.len() > SAMPLES_MAX {
            samples.pop_first();
        }
    }

    /// The samples from a time on.
    pub fn since(&self, time_ms: u64) -> ClusterHistory {
        let samples = self.lock().range((time_ms, 0)..).map(|(_, sample)| sample.clone()).collect();
        ClusterHistory { step_ms: STEP_MS, samples }
    }

    fn lock(&self) -> MutexGuard<'_, BTreeMap<(u64, u32), ReplicaSample>> {
        self.0.lock().expect("no panic while held")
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
    fn the_ring_has_each_sample_of_the_last_hour_once() {
        let ring = SampleRing::default();
        ring.add([sample(10_000, 2), sample(5_000, 1), sample(10_000, 1)], 10_000);
        ring.add([sample(10_000, 2), sample(15_000, 2), sample(u64::MAX, 3)], 10_000);
        assert_eq!(keys(&ring, 0), [(5_000, 1), (10_000, 1), (10_000, 2)]);
        assert_eq!(keys(&ring, 10_000), [(10_000, 1), (10_000, 2)]);
        ring.add([], KEPT_MS + 5_000);
        assert_eq!(keys(&ring, 0), [(10_000, 1), (10_000, 2)]);
    }

    #[test]
    fn a_full_ring_drops_its_oldest_samples() {
        let ring = SampleRing::default();
        ring.add([sample(5_000, 1)], 5_000);
        ring.add((0..).take(SAMPLES_MAX).map(|replica| sample(10_000, replica)), 10_000);
        let kept = keys(&ring, 0);
        assert_eq!((kept.len(), kept[0]), (SAMPLES_MAX, (10_000, 0)));
    }
}
