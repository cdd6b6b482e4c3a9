//! Fills the ring of measurements. At each step it takes a sample of this replica, and asks the other replicas for theirs.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use d3b::ReplicaId;
use d3b::api::history::{ClusterHistory, ReplicaSample};
use d3b_driver::Phase;
use futures_util::future::join_all;
use tokio::time::{sleep, timeout};

use crate::api::{AdminApi, Handle};
use crate::metrics::{self, HistogramReading};
use crate::tasks::history::{HISTORY_PATH, STEP_MS};
use crate::tasks::process::Stop;

/// All replicas take their samples at about the same time. After this pause they have them.
const SETTLE: Duration = Duration::from_millis(250);
/// How long another replica may take to send its samples.
const PATIENCE: Duration = Duration::from_secs(3);
/// The largest answer of another replica. A full ring fits.
const ANSWER_BYTES_MAX: usize = 4 << 20;

impl AdminApi<'_> {
    /// What the replicas have measured from a time on, as far as this one knows it.
    #[must_use]
    pub fn history(self, since_ms: u64) -> ClusterHistory {
        self.handle.parts().history.since(since_ms)
    }
}

/// Runs on every replica until it stops.
pub(crate) async fn run(handle: Handle, stop: Arc<Stop>) {
    let mut counted = CountedSoFar::now();
    let mut asked = BTreeMap::new();
    loop {
        sleep(Duration::from_millis(STEP_MS - now_ms(&handle) % STEP_MS)).await;
        if stop.asked() {
            return;
        }
        let before = std::mem::replace(&mut counted, CountedSoFar::now());
        let own = sample(&handle, &before, &counted);
        let ring = &handle.parts().history;
        let time_ms = own.time_ms;
        ring.add([own], time_ms);
        sleep(SETTLE).await;
        ring.add(ask_others(&handle, &mut asked, time_ms).await, time_ms);
    }
}

/// Log time is the same on all replicas, also if their clocks differ. Until a leader is heard, the own clock must do.
fn now_ms(handle: &Handle) -> u64 {
    handle.transactions().log_time_ms().unwrap_or_else(|_| d3b::time::now_ms())
}

/// The requests that this process has answered until a moment.
struct CountedSoFar {
    at: Instant,
    writes: HistogramReading,
    reads: HistogramReading,
}

impl CountedSoFar {
    fn now() -> CountedSoFar {
        CountedSoFar { at: Instant::now(), writes: metrics::PROPOSALS.read(), reads: metrics::QUERIES.read() }
    }
}

fn sample(handle: &Handle, before: &CountedSoFar, now: &CountedSoFar) -> ReplicaSample {
    let status = handle.status();
    let measured = handle.admin().measurements();
    // A process that was paused has missed steps.
    let elapsed_ms = u64::try_from((now.at - before.at).as_millis()).unwrap_or(u64::MAX);
    let period = Duration::from_millis(nearest_step(elapsed_ms).max(STEP_MS));
    ReplicaSample {
        time_ms: nearest_step(now_ms(handle)),
        replica: handle.replica().0,
        leads: (status.phase == Phase::Leader).then(|| status.ballot.to_string()),
        writes: now.writes.rate_since(&before.writes, period),
        reads: now.reads.rate_since(&before.reads, period),
        commit: status.commit.0,
        applied: status.applied.0,
        log_bytes: measured.log_bytes,
        disk_free_bytes: measured.disk.map(|(free, _)| free),
        backup_age_ms: handle.parts().backup.status().map(|backup| backup.age_ms),
    }
}

fn nearest_step(milliseconds: u64) -> u64 {
    milliseconds.saturating_add(STEP_MS / 2) / STEP_MS * STEP_MS
}

/// Asks each replica that can be reached for the samples that it has got since it last answered. `asked` has those times.
async fn ask_others(handle: &Handle, asked: &mut BTreeMap<ReplicaId, u64>, now_ms: u64) -> Vec<ReplicaSample> {
    let status = handle.status();
    asked.retain(|id, _| status.members.iter().any(|member| member.id == *id));
    let others = status.members.iter().filter(|member| member.reachable && member.id != handle.replica());
    let questions = others.map(|member| {
        let id = member.id;
        let path = format!("{HISTORY_PATH}{}", asked.get(&member.id).unwrap_or(&0));
        async move {
            let answer = timeout(PATIENCE, handle.parts().fetcher.get(id, &path, ANSWER_BYTES_MAX)).await.ok()??;
            Some((id, serde_json::from_slice::<ClusterHistory>(&answer).ok()?))
        }
    });
    let answers = join_all(questions).await;
    let mut samples = Vec::new();
    for (id, history) in answers.into_iter().flatten() {
        asked.insert(id, now_ms);
        samples.extend(history.samples);
    }
    samples
}
