//! The startup task that finds a replica's place in the cluster.
//!
//! An empty disk obtains an ID, and the replica restarts in-process to use it. A member checks that it still is one, and
//! looks up peers whose DNS records are out of date.

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use d3b::{ApiError, Code, DiskId, ReplicaId, lock};
use d3b_driver::{DiskState, JoinRequest, Phase};
use tokio::sync::Semaphore;

use super::client::MembershipClient;
use super::protocol::Description;
use super::rejoin::known_seeds;
use crate::services::cluster::members::Members;
use crate::services::cluster::status::ClusterView;
use crate::services::driver::DriverClient;
use crate::settings::{Enrollment, ReplicaSettings};
use crate::storage::log::LogReader;
use crate::storage::markers;
use crate::tasks::blocking::blocking;
use crate::tasks::process::Stop;
use crate::tasks::worker::{Next, StepFailure, Worker};

/// Delay between two rounds of requests.
const RETRY_DELAY: Duration = Duration::from_millis(300);
/// How long a member keeps looking up unreachable peers. DNS caches are assumed to have expired by then.
const LOOKUP_PERIOD: Duration = Duration::from_secs(60);

/// Finds this replica's place in the cluster, and serves the membership requests of others.
pub(crate) struct Enroller {
    pub(crate) driver: Arc<DriverClient>,
    pub(crate) cluster: Arc<ClusterView>,
    pub(crate) members: Arc<Members>,
    pub(crate) stop: Arc<Stop>,
    /// This replica's peer address.
    pub(crate) address: String,
    pub(crate) settings: ReplicaSettings,
    pub(crate) disk: DiskId,
    pub(crate) log: LogReader,
    pub(crate) client: MembershipClient,
    /// Whether a seed reported a cluster in the last round. True until the first round has finished.
    pub(crate) sees_cluster: AtomicBool,
    /// Limits the membership requests in progress.
    pub(crate) requests: Semaphore,
}

/// The state of [`Enroller::confirm_membership`].
struct MembershipCheck {
    started: Instant,
    /// A replica that is removed once its membership is confirmed stays out until it is restarted.
    is_confirmed: bool,
}

impl Enroller {
    pub(super) fn disk_state(&self) -> DiskState {
        match self.settings.enrollment {
            _ if self.driver.cluster_id().is_some()
                || self.sees_cluster.load(Ordering::Acquire)
                || self.cluster.invited_by().is_some() =>
            {
                DiskState::InCluster
            }
            Enrollment::Unassigned => DiskState::Empty(self.disk),
            Enrollment::Configured | Enrollment::Founder | Enrollment::Assigned { .. } | Enrollment::Removed => {
                DiskState::Unknown
            }
        }
    }

    pub(crate) async fn run(self: Arc<Enroller>, is_empty: bool) {
        if is_empty {
            Arc::clone(&self).obtain_id().await;
        }
        if self.settings.enrollment != Enrollment::Configured && self.driver.status().members.len() > 1 {
            // If this fails, the file only lists more addresses than are needed.
            let _ = markers::SEEDS.remove(&self.settings.data_dir);
        }
        let mut check = MembershipCheck { started: Instant::now(), is_confirmed: is_empty };
        tokio::time::sleep(RETRY_DELAY).await;
        Worker::new("membership").run(async move || Ok(self.confirm_membership(&mut check).await)).await;
    }

    /// Restarts the replica after `d3bd rejoin`, and forgets the vacancies once they are filled.
    pub(crate) async fn watch_markers(self: Arc<Enroller>) {
        let poll = move || {
            if matches!(markers::REJOIN.read(&self.settings.data_dir), Ok(Some(_))) {
                self.stop.request_restart();
                return Next::Done;
            }
            self.cluster.vacancies.fill(self.driver.status().members.iter().filter(|member| member.votes).count());
            Next::After(RETRY_DELAY)
        };
        Worker::new("markers").run(async move || Ok(blocking(poll.clone()).await.map_err(ApiError::from)?)).await;
    }

    async fn obtain_id(self: Arc<Enroller>) {
        let seeds = self.seeds();
        let cluster = Arc::clone(&self.cluster);
        let worker = Worker::new("join").backoff(RETRY_DELAY, RETRY_DELAY).on_status(move |failure| {
            // After a success, the replica restarts or the cluster forms. The last reason applies until then.
            if let Some(StepFailure { detail, hint, .. }) = failure {
                *lock(&cluster.join_error) =
                    Some(ApiError { hint: hint.clone(), ..ApiError::new(Code::NotReady, detail) });
            }
        });
        let step = async move || {
            if self.driver.cluster_id().is_some() {
                return Ok(Next::Done);
            }
            let mut result = self.try_join(&seeds).await;
            // What the operator has configured comes first.
            if let Some(seed) = self.cluster.invited_by().filter(|_| !self.sees_cluster.load(Ordering::Acquire)) {
                result = self.try_join(&[seed]).await;
            }
            result?;
            Ok(Next::After(RETRY_DELAY))
        };
        worker.run(step).await;
    }

    /// Makes one attempt. Returns the reason why the replica cannot join yet.
    async fn try_join(&self, seeds: &[String]) -> Result<(), ApiError> {
        let reports = self.client.describe_all(seeds).await;
        let members = seeds.iter().zip(&reports).filter_map(|(seed, report)| Some((seed, report.as_ref().ok()?)));
        let members = members.filter(|(_, report)| report.has_cluster());
        let best = members.max_by_key(|(_, report)| (report.is_ready, report.cluster.epoch));
        self.sees_cluster.store(best.is_some(), Ordering::Release);
        let is_static = matches!(self.settings.enrollment, Enrollment::Configured | Enrollment::Founder);
        let Some((seed, report)) = best else {
            return if is_static { Ok(()) } else { Err(no_cluster(&reports)) };
        };
        reports.iter().flatten().for_each(|report| self.cluster.peers.suggest_addresses(&report.observed));
        if is_static {
            // A replica with an unused ID waits for `d3bctl cluster add`. After a crash during a join, the cluster lists
            // this disk under another ID.
            let id = self.driver.replica;
            if report.disks.get(&id) != Some(&self.disk) && id.0 < report.cluster.next_id {
                self.stop.request_enrollment(Enrollment::Unassigned);
            }
            return Ok(());
        }
        if !report.is_ready {
            let detail = format!(
                "this replica has an empty disk, and cluster {} has no quorum to admit it",
                report.cluster.cluster
            );
            return Err(ApiError::new(Code::NotReady, detail).with_hint(
                "start the replicas that still have their disks; if a majority of the disks is lost, run d3bd recover on \
                 a surviving replica, see d3b-recovery(7)",
            ));
        }
        let request = JoinRequest { disk: self.disk, peer: self.address.clone(), id: self.settings.configured_id };
        let id = self.client.join(seed, request).await.map_err(|error| ApiError {
            hint: error.hint,
            ..ApiError::new(Code::NotReady, format!("cannot join the cluster at {}: {}", self.address, error.detail))
        })?;
        if id == self.driver.replica {
            return Ok(());
        }
        let members = &report.cluster.replicas;
        let mut displaceable = members.iter().filter(|member| member.is_reader() || !self.disk.is_for_reader());
        match displaceable.find(|member| member.peer == self.address && member.id != id.0) {
            Some(old) => tracing::warn!(
                "replica {} at this address has lost its disk; joined as replica {id}, which replaces it after catching up",
                old.id
            ),
            None => tracing::info!(replica = %id, cluster = report.cluster.cluster, "joined the cluster"),
        }
        let members = members.iter().filter(|member| member.peer != self.address);
        let members = members.map(|member| (ReplicaId(member.id), member.peer.clone())).collect();
        self.stop.request_enrollment(Enrollment::Assigned { id, members });
        Ok(())
    }

    async fn confirm_membership(&self, check: &mut MembershipCheck) -> Next {
        let status = self.driver.status();
        check.is_confirmed |= status.leader.is_some() && !matches!(status.phase, Phase::Evicted { .. });
        let is_early = check.started.elapsed() < LOOKUP_PERIOD;
        let may_rejoin = self.settings.rejoin && !check.is_confirmed;
        let mut unreachable = self.cluster.describe().replicas.into_iter().filter(|member| !member.reachable);
        let needs_lookup = is_early && unreachable.any(|member| member.peer.parse::<SocketAddr>().is_err());
        if !may_rejoin && !needs_lookup {
            let is_done = (check.is_confirmed && status.leader.is_some()) || !is_early;
            return if is_done { Next::Done } else { Next::After(RETRY_DELAY) };
        }
        let own = status.cluster.map(|cluster| cluster.to_string());
        for report in self.client.describe_all(&self.seeds()).await.iter().flatten().filter(|it| it.has_cluster()) {
            if own.as_ref() == Some(&report.cluster.cluster) {
                self.cluster.peers.suggest_addresses(&report.observed);
                // A ready member proves that the cluster no longer needs this replica's vote.
                if may_rejoin && report.is_ready && !report.lists(self.disk) {
                    self.stop.request_enrollment(Enrollment::Removed);
                    return Next::Done;
                }
            } else if own.is_some() {
                tracing::error!(
                    hint = format!("correct peer.join, or run d3bd rejoin {} to join that cluster", report.peer),
                    recurring = true,
                    "the replica at {} belongs to another cluster, {}",
                    report.peer,
                    report.cluster.cluster
                );
            }
        }
        Next::After(RETRY_DELAY)
    }

    /// Returns the addresses of the other replicas that are known from the settings or the data directory.
    fn seeds(&self) -> Vec<String> {
        let members = self.cluster.describe().replicas.into_iter().filter(|member| !member.is_reader());
        let mut seeds = known_seeds(&self.settings, members.map(|member| member.peer));
        seeds.retain(|seed| *seed != self.address);
        seeds
    }
}

fn no_cluster(reports: &[Result<Description, ApiError>]) -> ApiError {
    let failure =
        reports.first().and_then(|report| report.as_ref().err()).filter(|_| reports.iter().all(Result::is_err));
    match failure {
        Some(error) => ApiError::new(Code::NotReady, format!("this replica has an empty disk, and {}", error.detail))
            .with_hint("start the other replicas, or correct peer.join"),
        None => ApiError::new(Code::NotReady, "this replica has an empty disk, and no reachable replica has a cluster")
            .with_hint("to create a new cluster, run d3bd init once; otherwise start the replicas that hold the data"),
    }
}
