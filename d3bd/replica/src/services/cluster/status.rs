//! Cluster status as seen by this replica, and the readiness check.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::{Duration, Instant};

use d3b::api::{ClusterInfo, LostMedia, OutOfServiceDatabase, ReplicaInfo, SnapshotProblem};
use d3b::{ApiError, Code, DatabaseId, DatabaseName, DiskId, ReplicaId, Slot, lock};
use d3b_driver::{DriverStatus, MemberStatus, Phase, Unavailable};
use d3b_engine::reader::CancelToken;
use serde::{Deserialize, Serialize};
use tokio::sync::watch;

use super::backup_status::BackupState;
use crate::net::peer::PeerNetwork;
use crate::net::tls::Certificates;
use crate::services::driver::DriverClient;
use crate::services::reads::Reads;
use crate::services::request::errors::unavailable;
use crate::storage::blobs::BlobStore;
use crate::storage::removal::Removal;
use crate::storage::vacancies::Vacancies;

/// How long a readiness check waits for a condition.
const READY_TIMEOUT: Duration = Duration::from_secs(1);
/// A newly started replica hears from every running member within this time.
const DISCOVERY_TIMEOUT: Duration = Duration::from_secs(3);

/// Invitations are repeated more often than this while an address is claimed.
const INVITATION_VALID: Duration = Duration::from_secs(3);
/// Maximum number of corrupt databases whose names are looked up.
const NAMED_MAX: usize = 100;

/// The last invitation from a cluster that this replica is not in.
pub(crate) struct Claim {
    /// The sender's peer address.
    pub(crate) seed: String,
    /// The ID of its cluster.
    pub(crate) cluster: String,
    /// Whether `d3bd recover` has made that cluster from this replica's.
    pub(crate) is_successor: bool,
    pub(crate) at: Instant,
    /// When an invitation last required this replica to stop serving.
    pub(crate) displaced_at: Option<Instant>,
}

/// The response to an invitation: what runs at the address of a missing member.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub(crate) struct Occupant {
    /// `None` if it is evicted.
    pub(crate) disk: Option<DiskId>,
    /// Whether it is a member of another cluster, which has a leader.
    pub(crate) serves_other_cluster: bool,
    /// Whether `d3bd recover` has made its cluster from the sender's.
    pub(crate) is_successor: bool,
}

/// A response to an invitation.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Observation {
    pub(crate) occupant: Occupant,
    pub(crate) received_at: Instant,
    /// The next free replica ID when the invitation was sent. If a replica has joined since, it may have taken over the address.
    pub(crate) next_id: ReplicaId,
}

/// This replica's view of the cluster, and of its own place in it.
pub struct ClusterView {
    pub(crate) driver: Arc<DriverClient>,
    pub(crate) reads: Arc<Reads>,
    pub(crate) blobs: BlobStore,
    pub(crate) backup: Arc<BackupState>,
    pub(crate) peers: Arc<PeerNetwork>,
    /// Peer addresses set by the operator. They override those in the cluster configuration.
    pub(crate) given_addresses: BTreeMap<ReplicaId, String>,
    pub(crate) certificates: Vec<Arc<Certificates>>,
    /// This replica's peer address.
    pub(crate) address: String,
    /// Whether the settings name other replicas.
    pub(crate) has_seeds: bool,
    pub(crate) removal: Arc<Removal>,
    pub(crate) vacancies: Vacancies,
    pub(crate) claim: Mutex<Option<Claim>>,
    /// The last response to an invitation from the address of each missing member.
    pub(crate) occupants: Mutex<BTreeMap<String, Observation>>,
    /// The ID of the cluster that `d3bd recover` has replaced on this replica.
    pub(crate) recovered_from: Option<String>,
    pub(crate) data_dir: String,
    pub(crate) lost_media: Mutex<Vec<LostMedia>>,
    /// Whether an empty disk joins a cluster instead of forming one.
    pub(crate) joins: bool,
    /// Why a replica without a cluster has not been able to join one.
    pub(crate) join_error: Mutex<Option<ApiError>>,
    /// Whether the databases have worked off the backlog that they had at startup.
    pub(crate) has_caught_up: watch::Sender<bool>,
}

impl ClusterView {
    /// Describes the cluster as this replica sees it.
    #[must_use]
    pub fn describe(&self) -> ClusterInfo {
        let status = self.driver.status();
        let is_member = |id: &ReplicaId| status.members.iter().any(|member| member.id == *id);
        let occupants = self.current_occupants().clone();
        let replicas = status.members.iter().map(|member| {
            let me = member.id == self.driver.replica;
            let applied = if me { Some(status.applied) } else { member.applied };
            let peer = self.given_addresses.get(&member.id).unwrap_or(&member.peer).clone();
            let observation = occupants.get(&peer).filter(|it| !member.reachable && it.next_id == status.next_id);
            ReplicaInfo {
                disk_lost: observation.is_some_and(|it| it.occupant.disk != member.disk),
                evicted: observation.is_some_and(|it| it.occupant.disk.is_none()),
                replaces: member.replaces.filter(is_member).map(|id| id.0),
                replaced: member.replaces.filter(|id| !is_member(id)).map(|id| id.0),
                files_missing: member.missing_files,
                id: member.id.0,
                http: self.peers.http_of(member.id),
                peer,
                role: member.role().to_owned(),
                applied: applied.map(|slot| slot.0),
                lag: applied.map(|slot| status.commit.0.saturating_sub(slot.0)),
                reachable: me || member.reachable,
                link: member.link.clone(),
                stalled: member.stalled.map(|slot| slot.0),
                failed: member.failed.iter().map(|slot| slot.0).collect(),
                out_of_service: member.has_unserved,
                disk_full: member.is_disk_full,
                sqlite: member.sqlite.map(|standing| standing.release.to_string()),
                relays: member.sqlite.is_some_and(|standing| !standing.is_authoritative),
            }
        });
        let pool = &self.reads.readers.pool;
        let corrupt = pool.corrupt().into_iter().map(|(id, problem)| OutOfServiceDatabase {
            id: id.to_string(),
            name: None,
            needs_copy: pool.needs_copy(id),
            local_fault: pool.has_local_fault(id),
            insufficient_space: status.repairs_lacking_space.contains(&id),
            problem,
        });
        let in_other_cluster = occupants.iter().filter(|(_, it)| it.occupant.serves_other_cluster);
        ClusterInfo {
            cluster: status.cluster.map(|cluster| cluster.to_string()).unwrap_or_default(),
            replica: self.driver.replica.0,
            peer: self.address.clone(),
            snapshot_problem: snapshot_problem(&status).cloned(),
            last: status.last.0,
            backup_problem: None,
            lost_media: lock(&self.lost_media).iter().cloned().map(Some).collect(),
            vacancies: self.vacancies.list(),
            recovered_from: self.recovered_from.clone(),
            replaced_by: self.replaced_by(),
            data_dir: None,
            claimed_by: self.invited_by(),
            other_cluster_at: in_other_cluster.map(|(peer, _)| peer.clone()).collect(),
            missing_seeds: !self.has_seeds && status.members.len() > 1,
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
            state: if self.is_evicted() { "evicted" } else { status.phase.name() }.to_owned(),
            replicas: replicas.collect(),
            out_of_service: corrupt.collect(),
            backup: self.backup.status(),
            sinks: None,
            has_media_bucket: self.blobs.bucket().is_some(),
            media_problem: self.blobs.bucket().and_then(|bucket| lock(&bucket.last_error).clone()),
            integrity_warnings: self.reads.readers.warnings.by_name(),
            divergent: status.divergences.clone(),
            certificates: self.certificates.iter().map(|certificates| certificates.to_api()).collect(),
        }
    }

    /// Completes a description with what only clients need.
    pub async fn add_details(&self, cluster: &mut ClusterInfo) {
        cluster.data_dir = Some(self.data_dir.clone());
        let ids: Vec<Option<DatabaseId>> =
            cluster.out_of_service.iter().take(NAMED_MAX).map(|it| it.id.parse().ok()).collect();
        let read = self.reads.look_up(move |readers| {
            let names: Vec<_> = ids.into_iter().map(|id| readers.catalogue.name_of(id?)).collect();
            let catalogue = readers.metadata.database(&DatabaseName::catalogue(), &CancelToken::detached());
            Ok((names, catalogue.map_or(0, |info| info.size)))
        });
        let Ok((names, catalogue_bytes)) = read.await else { return };
        for (database, name) in cluster.out_of_service.iter_mut().zip(names) {
            database.name = name.map(|name| name.to_string());
        }
        let has_space = self.blobs.space().and_then(|space| space.for_catalogue(catalogue_bytes)).is_ok();
        cluster.backup_problem = (!has_space).then(|| "its disk has no space for a copy of the catalogue".to_owned());
    }

    /// Locks the responses to invitations, and drops those that have expired.
    pub(crate) fn current_occupants(&self) -> MutexGuard<'_, BTreeMap<String, Observation>> {
        let mut occupants = lock(&self.occupants);
        occupants.retain(|_, it| it.received_at.elapsed() < INVITATION_VALID);
        occupants
    }

    /// Returns the peer address of a replica on which `d3bd recover` has replaced this cluster. Either may have invited the other.
    fn replaced_by(&self) -> Option<String> {
        let invitee =
            self.current_occupants().iter().find(|(_, it)| it.occupant.is_successor).map(|(peer, _)| peer.clone());
        let is_current = |claim: &&Claim| claim.is_successor && claim.at.elapsed() < INVITATION_VALID;
        invitee.or_else(|| lock(&self.claim).as_ref().filter(is_current).map(|claim| claim.seed.clone()))
    }

    /// Returns the peer address of a replica that is claiming this one's address for a cluster that it is not in.
    pub(crate) fn invited_by(&self) -> Option<String> {
        let own = self.driver.cluster_id().map(|own| own.to_string());
        let is_open = |claim: &&Claim| claim.at.elapsed() < INVITATION_VALID && own.as_ref() != Some(&claim.cluster);
        lock(&self.claim).as_ref().filter(is_open).map(|claim| claim.seed.clone())
    }

    /// Whether this replica takes no part in the cluster that its address belongs to, until `d3bd rejoin`.
    pub(crate) fn is_evicted(&self) -> bool {
        self.exclusion().is_some() || matches!(self.driver.status.borrow().phase, Phase::Evicted { .. })
    }

    /// Returns why this replica serves nobody, although its own log has it as a member.
    fn exclusion(&self) -> Option<String> {
        if self.removal.is_removed() {
            return Some("this replica was removed from the cluster".to_owned());
        }
        let claim = lock(&self.claim);
        let Claim { seed, .. } =
            claim.as_ref().filter(|it| it.displaced_at.is_some_and(|at| at.elapsed() < INVITATION_VALID))?;
        Some(format!("this replica has formed a cluster of its own, but its address belongs to the cluster at {seed}"))
    }

    /// Describes this replica's state in one sentence.
    #[must_use]
    pub fn summary(&self) -> String {
        self.join_error().map_or_else(|| self.driver.status().summary(), |error| error.detail)
    }

    /// Returns why this replica has not been able to join a cluster, or `None` once it has one.
    pub(crate) fn join_error(&self) -> Option<ApiError> {
        let is_forming = matches!(self.driver.status.borrow().phase, Phase::Forming { .. });
        is_forming.then(|| lock(&self.join_error).clone()).flatten()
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
            _ if let Some(reason) = self.exclusion() => reason,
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
        let deadline = Instant::now() + READY_TIMEOUT;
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

    /// Like [`ClusterView::ready`], for those who decide where clients are sent.
    ///
    /// # Errors
    ///
    /// Also returns `not-ready` while the databases work off the backlog that they had at startup.
    pub async fn ready_for_clients(&self) -> Result<Slot, ApiError> {
        // Until it has a snapshot, a new replica has no accounts, so it reports nothing else to remote clients.
        let explain = |error: ApiError| match snapshot_problem(&self.driver.status()) {
            Some(_) => {
                error.with_hint("it cannot fetch a snapshot; its log has the cause, such as a disk that is too small")
            }
            None => error,
        };
        let slot = self.ready().await.map_err(explain)?;
        let mut has_caught_up = self.has_caught_up.subscribe();
        if tokio::time::timeout(READY_TIMEOUT, has_caught_up.wait_for(|it| *it)).await.is_err() {
            return Err(ApiError::new(Code::NotReady, "this replica is still applying the writes that it has missed")
                .with_hint("retry, or use another replica"));
        }
        Ok(slot)
    }
}

/// Returns why the last snapshot transfer failed, if the replica still needs one.
fn snapshot_problem(status: &DriverStatus) -> Option<&SnapshotProblem> {
    status.snapshot_failure.as_ref().filter(|_| status.catch_up.is_some())
}
