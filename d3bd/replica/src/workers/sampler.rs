//! Fills the metrics history. At each interval, it samples this replica and fetches the other replicas' samples.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use d3b::ReplicaId;
use d3b::api::history::{ClusterHistory, ReplicaSample};
use d3b_driver::Phase;
use futures_util::future::join_all;
use tokio::time::{sleep, timeout};

use crate::metrics::{self, HistogramReading};
use crate::net::http_client::PeerConnector;
use crate::services::cluster::backup_status::BackupState;
use crate::services::cluster::history::{HISTORY_PATH, STEP_MS};
use crate::services::cluster::metrics::Monitor;
use crate::services::driver::DriverClient;
use crate::tasks::worker::{Next, Worker};

/// Delay before fetching, so that the other replicas, which sample at about the same time, have finished.
const SETTLE: Duration = Duration::from_millis(250);
/// Timeout for fetching a peer's samples.
const FETCH_TIMEOUT: Duration = Duration::from_secs(3);
/// Maximum response size. Large enough for a full ring.
const RESPONSE_BYTES_MAX: usize = 4 << 20;

/// Runs on every replica.
pub(crate) async fn run(monitor: Arc<Monitor>, backup: Arc<BackupState>, peers: PeerConnector) {
    let driver = Arc::clone(&monitor.driver);
    let mut counted = RequestCounts::now();
    let mut asked = BTreeMap::new();
    sleep(until_next_sample(&driver)).await;
    let step = async move || {
        let before = std::mem::replace(&mut counted, RequestCounts::now());
        let own = sample(&monitor, &backup, &before, &counted);
        let ring = &monitor.history;
        let time_ms = own.time_ms;
        ring.add([own], time_ms);
        sleep(SETTLE).await;
        ring.add(fetch_samples(&driver, &peers, &mut asked, time_ms).await, time_ms);
        Ok(Next::After(until_next_sample(&driver)))
    };
    Worker::new("sampler").run(step).await;
}

fn until_next_sample(driver: &DriverClient) -> Duration {
    Duration::from_millis(STEP_MS - now_ms(driver) % STEP_MS)
}

/// Returns log time, which is the same on all replicas despite clock skew. Falls back to the local clock until a leader
/// has been heard from.
fn now_ms(driver: &DriverClient) -> u64 {
    driver.log_time_ms().unwrap_or_else(|_| d3b::time::now_ms())
}

/// A snapshot of the request counters.
struct RequestCounts {
    at: Instant,
    writes: HistogramReading,
    reads: HistogramReading,
}

impl RequestCounts {
    fn now() -> RequestCounts {
        RequestCounts { at: Instant::now(), writes: metrics::PROPOSALS.read(), reads: metrics::QUERIES.read() }
    }
}

fn sample(monitor: &Monitor, backup: &BackupState, before: &RequestCounts, now: &RequestCounts) -> ReplicaSample {
    let driver = &monitor.driver;
    let status = driver.status();
    let measured = monitor.measurements();
    // A suspended process may have missed intervals.
    let elapsed_ms = u64::try_from((now.at - before.at).as_millis()).unwrap_or(u64::MAX);
    let period = Duration::from_millis(nearest_step(elapsed_ms).max(STEP_MS));
    ReplicaSample {
        time_ms: nearest_step(now_ms(driver)),
        replica: driver.replica.0,
        leader_ballot: (status.phase == Phase::Leader).then(|| status.ballot.to_string()),
        writes: now.writes.rate_since(&before.writes, period),
        reads: now.reads.rate_since(&before.reads, period),
        commit: status.commit.0,
        applied: status.applied.0,
        log_bytes: measured.log_bytes,
        disk_free_bytes: measured.disk.map(|(free, _)| free),
        backup_age_ms: backup.status().map(|backup| backup.age_ms),
    }
}

fn nearest_step(milliseconds: u64) -> u64 {
    milliseconds.saturating_add(STEP_MS / 2) / STEP_MS * STEP_MS
}

/// Fetches new samples from each reachable peer. `asked` holds the time of each peer's last successful response.
async fn fetch_samples(
    driver: &DriverClient,
    peers: &PeerConnector,
    asked: &mut BTreeMap<ReplicaId, u64>,
    now_ms: u64,
) -> Vec<ReplicaSample> {
    let status = driver.status();
    asked.retain(|id, _| status.members.iter().any(|member| member.id == *id));
    let others = status.members.iter().filter(|member| member.reachable && member.id != driver.replica);
    let requests = others.map(|member| {
        let id = member.id;
        let path = format!("{HISTORY_PATH}{}", asked.get(&member.id).unwrap_or(&0));
        async move {
            let response =
                timeout(FETCH_TIMEOUT, peers.call(id, &path, Bytes::new(), RESPONSE_BYTES_MAX)).await.ok()?.ok()?;
            Some((id, serde_json::from_slice::<ClusterHistory>(&response).ok()?))
        }
    });
    let responses = join_all(requests).await;
    let mut samples = Vec::new();
    for (id, history) in responses.into_iter().flatten() {
        asked.insert(id, now_ms);
        samples.extend(history.samples);
    }
    samples
}
