//! Keeps a replica that has just started or joined from being ready while its databases work off a backlog.
//!
//! The engine queues entries much faster than a database applies them, so a replica can vote long before it responds promptly.
//! This works like the catch-up rounds in section 4.2.1 of <https://github.com/ongardie/dissertation>.

use std::sync::Arc;
use std::time::{Duration, Instant};

use d3b_engine::reader::Demand;

use crate::services::cluster::status::ClusterView;
use crate::tasks::worker::{Next, Worker};

/// The backlog is gone once a round takes less than this. If a round makes no progress, a database is stuck instead.
const ROUND: Duration = Duration::from_secs(2);
/// A database that is always overloaded must not keep the others from being served.
const WAIT_MAX: Duration = Duration::from_secs(30);
const RETRY_INTERVAL: Duration = Duration::from_millis(100);

/// Ends when the replica has no backlog, or should not wait for it any longer.
pub(crate) async fn run(cluster: Arc<ClusterView>) {
    let mut status = cluster.driver.status.clone();
    let mut first_round = None;
    let step = async move || {
        let _ = status.wait_for(|now| now.leader.is_some() && now.has_final_role(cluster.driver.replica)).await;
        let slot = cluster.reads.read_index(Instant::now() + ROUND).await?;
        let progress = &cluster.reads.readers.progress;
        let before = progress.committed_everywhere();
        let is_late = first_round.get_or_insert_with(Instant::now).elapsed() >= WAIT_MAX;
        let round = cluster.reads.wait_for_engine(Instant::now() + ROUND, || progress.ask(Demand::All(None), slot));
        if !is_late && round.await.is_err() && progress.committed_everywhere() > before {
            return Ok(Next::After(Duration::ZERO));
        }
        cluster.has_caught_up.send_replace(true);
        Ok(Next::Done)
    };
    Worker::new("backlog").backoff(RETRY_INTERVAL, RETRY_INTERVAL).quiet().run(step).await;
}
