//! Cluster status as seen by this replica, and the readiness check.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use d3b::api::{ClusterInfo, OutOfServiceDatabase, ReplicaInfo};
use d3b::{ApiError, Code, ReplicaId, Slot};
use d3b_driver::{DriverStatus, MemberStatus, Phase, Unavailable};

use super::backup_status::BackupState;
use crate::net::peer::PeerNetwork;
use crate::net::tls::Certificates;
use crate::services::driver::DriverClient;
use crate::services::reads::Reads;
use crate::services::request::errors::unavailable;
use crate::storage::blobs::BlobStore;
use crate::storage::removal::Removal;

/// A newly started replica hears from every running member within this time.
const DISCOVERY_TIMEOUT: Duration = Duration::from_secs(3);

/// This replica's view of the cluster, and of its own place in it.
pub struct ClusterView {
    pub(crate) driver: Arc<DriverClient>,
    pub(crate) reads: Arc<Reads>,
    pub(crate) blobs: BlobStore,
    pub(crate) backup: Arc<BackupState>,
    pub(crate) peers: PeerNetwork,
    /// Peer addresses set by the operator. They override those in the cluster configuration.
    pub(crate) given_addresses: BTreeMap<ReplicaId, String>,
    pub(crate) certificates: Vec<Arc<Certificates>>,
    pub(crate) removal: Arc<Removal>,
    /// Whether an empty disk joins a cluster instead of forming one.
    pub(crate) joins: bool,
    /// Why a replica without a cluster has not been able to join one.
    pub(crate) join_error: Mutex<Option<ApiError>>,
}

impl ClusterView {
    /// Describes the cluster as this replica sees it.
    #[must_use]
    pub fn describe(&self) -> ClusterInfo {
        let status = self.driver.status();
        let is_member = |id: &ReplicaId| status.members.iter().any(|member| member.id == *id);
        let replicas = status.members.iter().map(|member| {
            let me = member.id == self.driver.replica;
            let applied = if me { Some(status.applied) } else { member.applied };
            ReplicaInfo {
                replaces: member.replaces.filter(is_member).map(|id| id.0),
                replaced: member.replaces.filter(|id| !is_member(id)).map(|id| id.0),
                files_missing: member.missing_files,
                id: member.id.0,
                http: self.peers.http_of(member.id),
                peer: self.given_addresses.get(&member.id).unwrap_or(&member.peer).clone(),
                role: member.role().to_owned(),
                applied: applied.map(|slot| slot.0),
                lag: applied.map(|slot| status.commit.0.saturating_sub(slot.0)),
                reachable: me || member.reachable,
                link: member.link.clone(),
                stalled: member.stalled.map(|slot| slot.0),
                failed: member.failed.iter().map(|slot| slot.0).collect(),
                disk_full: member.is_disk_full,
                sqlite: member.sqlite.map(|standing| standing.release.to_string()),
                relays: member.sqlite.is_some_and(|standing| !standing.is_authoritative),
            }
        });
        let corrupt = self.reads.readers.pool.corrupt();
        ClusterInfo {
            cluster: status.cluster.map(|cluster| cluster.to_string()).unwrap_or_default(),
            replica: self.driver.replica.0,
            leader: status.leader.map(|leader| leader.0),
            ballot: status.ballot.to_string(),
            epoch: status.epoch.0,
            next_id: status.next_id.0,
            disk: status.disk.to_string(),
            execution: status.execution,
            sqlite: status.release.to_string(),
            catching_up: status.catch_up,
            commit: status.commit.0,
            applied: status.applied.0,
            state: if self.removal.is_removed() { "evicted" } else { status.phase.name() }.to_owned(),
            replicas: replicas.collect(),
            corrupt: corrupt
                .into_iter()
                .map(|(id, problem)| OutOfServiceDatabase { id: id.to_string(), problem })
                .collect(),
            backup: self.backup.status(),
            sinks: None,
            media_problem: self.blobs.bucket().and_then(|bucket| bucket.last_error().clone()),
            complaints: self.reads.readers.warnings.by_name(),
            divergent: status.divergences.clone(),
            certificates: self.certificates.iter().map(|certificates| certificates.to_api()).collect(),
        }
    }

    /// Describes this replica's state in one sentence.
    #[must_use]
    pub fn summary(&self) -> String {
        self.join_error().map_or_else(|| self.driver.status().summary(), |error| error.detail)
    }

    /// Returns why this replica has not been able to join a cluster, or `None` once it has one.
    pub(crate) fn join_error(&self) -> Option<ApiError> {
        let is_forming = matches!(self.driver.status.borrow().phase, Phase::Forming { .. });
        is_forming.then(|| self.join_error.lock().expect("mutex poisoned").clone()).flatten()
    }

    /// Checks that this replica is still a member. Otherwise its accounts and data no longer receive updates and must
    /// not be served.
    ///
    /// # Errors
    ///
    /// Returns `not-ready` if the replica was removed or evicted from the cluster, or has failed to join it.
    pub fn check_member(&self) -> Result<(), ApiError> {
        self.join_error().map_or(Ok(()), Err)?;
        let reason = match &self.driver.status.borrow().phase {
            Phase::Evicted { reason } => reason.clone(),
            _ if self.removal.is_removed() => {
                format!("replica {} was removed from the cluster", self.driver.replica)
            }
            _ => return Ok(()),
        };
        Err(ApiError::new(Code::NotReady, reason).with_hint("send the request to another replica"))
    }

    /// Whether this replica is joining a cluster, and has not applied the log up to its admission yet.
    pub fn is_joining(&self) -> bool {
        let status = self.driver.status.borrow();
        let votes = status.members.iter().any(|member| member.id == self.driver.replica && member.votes);
        if status.cluster.is_some() { !votes && status.applied < status.configured_at } else { self.joins }
    }

    /// Checks that this replica can serve a linearizable read and can vote. Returns the read index.
    ///
    /// # Errors
    ///
    /// Fails if the replica is not ready.
    pub async fn ready(&self) -> Result<Slot, ApiError> {
        self.check_member()?;
        self.driver.check_quarantine()?;
        let deadline = Instant::now() + Duration::from_secs(1);
        let slot = self.reads.read_index(deadline).await?;
        let mut status = self.driver.status.clone();
        let has_role = |now: &DriverStatus| now.has_final_role(self.driver.replica);
        // The published status can be a few milliseconds older than the read index.
        let current = status.wait_for(|now| has_role(now) || now.commit >= slot);
        if !tokio::time::timeout_at(deadline.into(), current).await.is_ok_and(|now| now.is_ok_and(|now| has_role(&now)))
        {
            return Err(ApiError::new(Code::NotReady, "this replica is a learner and is still catching up")
                .with_hint("d3bctl cluster status shows its progress"));
        }
        // In a rolling restart, the operator stops the next replica as soon as this one is ready, so this one must be
        // voting by then.
        let serves_reads = |member: &MemberStatus| member.sqlite.is_some_and(|standing| standing.is_authoritative);
        let is_known =
            |member: &MemberStatus| member.sqlite.is_some() || self.driver.clock.started.elapsed() > DISCOVERY_TIMEOUT;
        let relays_for_long = |now: &DriverStatus| {
            !now.is_comparing && now.members.iter().any(serves_reads) && now.members.iter().all(is_known)
        };
        match tokio::time::timeout_at(deadline.into(), status.wait_for(|status| status.start_known)).await {
            // The next replica may be the last one running the old SQLite version, which is needed until the new
            // version is active.
            Ok(Ok(now)) if !now.sqlite.is_authoritative && !relays_for_long(&now) => {
                Err(unavailable(Unavailable::SqliteUpgrade))
            }
            Ok(_) => Ok(slot),
            Err(_) => Err(ApiError::new(
                Code::NotReady,
                "this replica's restart has not been acknowledged by enough replicas yet",
            )),
        }
    }
}
