//! Cluster administration: membership changes, leadership transfer and voiding entries.

use std::sync::Arc;
use std::time::{Duration, Instant};

use d3b::api::{AddReplica, MembersChanged};
use d3b::backoff::Backoff;
use d3b::{ApiError, Code, DiskId, Reason, ReplicaId, Slot};
use d3b_driver::{DriverStatus, Event, JoinRequest, MemberFailure, MemberRequest, Phase, Unavailable};
use d3b_paxos::types::{Change, ChangeError};

use super::status::ClusterView;
use crate::error::io_error;
use crate::services::driver::DriverClient;
use crate::services::request::errors::unavailable;
use crate::tasks::blocking::blocking;

/// Initial backoff before retrying a request that failed for a transient reason.
const RETRY_DELAY: Duration = Duration::from_millis(50);
/// Maximum time before a leadership transfer is requested again.
const TRANSFER_RETRY_DELAY: Duration = Duration::from_secs(2);

/// Changes the membership and the leader.
pub struct Members {
    pub(crate) driver: Arc<DriverClient>,
    pub(crate) cluster: Arc<ClusterView>,
}

impl Members {
    /// Adds a replica as a learner. Unless it is a read replica, it becomes a voter once it has caught up. Idempotent.
    ///
    /// # Errors
    ///
    /// Returns `exists` if the replica ID or disk ID is already in use, or `bad-request` for invalid fields. Also fails
    /// if the cluster is unavailable.
    pub async fn add_replica(&self, request: AddReplica, deadline: Instant) -> Result<MembersChanged, ApiError> {
        let AddReplica { id, disk, peer, replaces } = request;
        let disk: DiskId =
            disk.parse().map_err(|_| ApiError::new(Code::BadRequest, format!("invalid disk ID {disk:?}")))?;
        if id == 0 || !crate::settings::is_address(&peer) {
            return Err(ApiError::new(Code::BadRequest, "id must be greater than 0 and peer must be host:port")
                .with_hint("GET /v1/cluster on the new replica returns its ID, disk ID and peer address"));
        }
        let id = ReplicaId(id);
        let change = Change::Add { id, disk, peer: peer.clone(), replaces: replaces.map(ReplicaId) };
        let done = move |status: &DriverStatus| {
            status.members.iter().any(|member| member.id == id && member.peer == peer && member.disk == Some(disk))
        };
        self.change_members(MemberRequest::Change(change), deadline, done).await
    }

    /// Adds an empty disk as a learner and returns its replica ID. Idempotent.
    pub(crate) async fn join(&self, request: JoinRequest, deadline: Instant) -> Result<ReplicaId, ApiError> {
        if !crate::settings::is_address(&request.peer) {
            return Err(ApiError::new(Code::BadRequest, format!("invalid peer address {:?}", request.peer)));
        }
        if crate::settings::is_wildcard(&request.peer) {
            return Err(ApiError::new(Code::BadRequest, "other replicas cannot connect to a wildcard address")
                .with_hint("set peer.advertise"));
        }
        let disk = request.disk;
        let find = |status: &DriverStatus| status.members.iter().find(|it| it.disk == Some(disk)).map(|it| it.id);
        self.change_members(MemberRequest::Join(request), deadline, |status| find(status).is_some()).await?;
        find(&self.driver.status()).ok_or_else(|| unavailable(Unavailable::NoQuorum))
    }

    /// Permanently removes a replica, or its vacancy. Does nothing if it is not a member.
    ///
    /// # Errors
    ///
    /// Returns `precondition` if too few reachable voters would remain. Also fails if the cluster is unavailable.
    pub async fn remove_replica(&self, id: ReplicaId, deadline: Instant) -> Result<MembersChanged, ApiError> {
        let cluster = Arc::clone(&self.cluster);
        blocking(move || cluster.vacancies.remove(id.0)).await?.map_err(io_error)?;
        let done = move |status: &DriverStatus| status.members.iter().all(|member| member.id != id);
        self.change_members(MemberRequest::Change(Change::Remove { id }), deadline, done).await
    }

    /// Voids a poison entry, so that every replica rejects it instead of applying it. Idempotent.
    ///
    /// # Errors
    ///
    /// Returns `precondition` if no replica is stalled at the entry, or if a replica has applied it. Also fails if the
    /// cluster is unavailable.
    pub async fn void(&self, slot: Slot, deadline: Instant) -> Result<MembersChanged, ApiError> {
        let done = move |status: &DriverStatus| status.voided.contains(slot);
        self.change_members(MemberRequest::Void(slot), deadline, done).await
    }

    /// Voids chosen writes that no member has applied. There may be at most [`HELD_MAX`](d3b_paxos::types::HELD_MAX).
    ///
    /// # Errors
    ///
    /// Returns `precondition` if a member is unreachable or may have applied one of them. The others may still have been voided. Also
    /// fails if the cluster is unavailable.
    pub(crate) async fn cancel(&self, slots: &[Slot], deadline: Instant) -> Result<(), ApiError> {
        let is_held = |status: &DriverStatus| slots.iter().any(|slot| status.voided.held.contains(slot));
        let is_voided = |status: &DriverStatus| slots.iter().all(|slot| status.voided.contains(*slot));
        let has_begun = |status: &DriverStatus| is_held(status) || is_voided(status);
        self.change_members(MemberRequest::Cancel(slots.to_vec()), deadline, has_begun).await?;
        if !self.driver.wait_for(deadline, |status| !is_held(status)).await? {
            return Err(ApiError::new(Code::OutcomeUnknown, "the cluster has not decided about the cancellation yet")
                .with_hint("check with d3bctl top whether the write is still running"));
        }
        if is_voided(&self.driver.status()) { Ok(()) } else { Err(member_error(MemberFailure::TooLate)) }
    }

    /// Transfers leadership to the replica `to`, or to one chosen by the leader.
    ///
    /// # Errors
    ///
    /// Returns `precondition` if no replica takes over before the deadline. Also fails if the cluster is unavailable.
    pub async fn transfer(&self, to: Option<ReplicaId>, deadline: Instant) -> Result<MembersChanged, ApiError> {
        let before = self.driver.status().leader;
        let may_lead = |id| to.map_or(Some(id) != before, |to| id == to);
        if !self.driver.status().members.iter().any(|member| member.votes && may_lead(member.id)) {
            let why = to.map_or("there is no other voter".to_owned(), |to| format!("replica {to} is not a voter"));
            return Err(ApiError::new(Code::Precondition, why));
        }
        let done = |status: &DriverStatus| status.leader.is_some_and(may_lead);
        let mut backoff = Backoff::new(TRANSFER_RETRY_DELAY, TRANSFER_RETRY_DELAY);
        while !done(&self.driver.status()) {
            self.send_request(MemberRequest::Transfer(to), deadline).await.or_else(|failure| match failure {
                MemberFailure::NoLeader => Ok(Slot::ZERO),
                failure => Err(member_error(failure)),
            })?;
            // The leader first brings the target up to date, and may remain leader if that fails.
            let retry_at = (Instant::now() + backoff.next_delay()).min(deadline);
            if !self.driver.wait_for(retry_at, &done).await? && Instant::now() >= deadline {
                return Err(ApiError::new(Code::Precondition, "leadership transfer timed out")
                    .with_hint("check reachability and replication lag with GET /v1/cluster"));
            }
        }
        Ok(self.changed(self.driver.status().configured_at))
    }

    async fn change_members(
        &self,
        request: MemberRequest,
        deadline: Instant,
        done: impl Fn(&DriverStatus) -> bool,
    ) -> Result<MembersChanged, ApiError> {
        let mut backoff = Backoff::new(RETRY_DELAY, 2 * RETRY_DELAY);
        loop {
            if !self.driver.status().members.is_empty() && done(&self.driver.status()) {
                return Ok(self.changed(self.driver.status().configured_at));
            }
            let failure = match self.send_request(request.clone(), deadline).await {
                Ok(slot) => {
                    let adopted = |status: &DriverStatus| {
                        status.configured_at >= slot || matches!(status.phase, Phase::Evicted { .. })
                    };
                    if !self.driver.wait_for(deadline, adopted).await? {
                        let detail = "the change was proposed but has not been chosen yet";
                        return Err(ApiError::new(Code::OutcomeUnknown, detail)
                            .with_hint("check the membership with GET /v1/cluster; the request is safe to retry"));
                    }
                    if matches!(self.driver.status().phase, Phase::Evicted { .. }) {
                        return Ok(self.changed(slot));
                    }
                    // A new leader may have chosen a different entry for that slot, in which case the next iteration
                    // retries.
                    continue;
                }
                Err(failure) => failure,
            };
            let is_transient = matches!(
                failure,
                MemberFailure::NoLeader
                    | MemberFailure::TransferringLeadership
                    | MemberFailure::InProgress
                    | MemberFailure::Overloaded
                    | MemberFailure::Files(_)
            );
            let delay = backoff.next_delay();
            if !is_transient || Instant::now() + delay >= deadline {
                return Err(member_error(failure));
            }
            tokio::time::sleep(delay).await;
        }
    }

    async fn send_request(&self, request: MemberRequest, deadline: Instant) -> Result<Slot, MemberFailure> {
        let event = |ticket| Event::MemberRequest { ticket, request, deadline: self.driver.clock.ticks(deadline) };
        match self.driver.ask(|replies| &replies.member_requests, event).await {
            Ok(result) => result,
            Err(error) if error.code == Code::Overloaded => Err(MemberFailure::Overloaded),
            Err(_) => Err(MemberFailure::NoLeader),
        }
    }

    fn changed(&self, slot: Slot) -> MembersChanged {
        MembersChanged { slot: slot.0, cluster: self.cluster.describe() }
    }
}

fn member_error(failure: MemberFailure) -> ApiError {
    let detail = failure.to_string();
    match failure {
        MemberFailure::NoLeader | MemberFailure::TransferringLeadership | MemberFailure::InProgress => {
            unavailable(Unavailable::NoQuorum)
        }
        MemberFailure::Overloaded => ApiError::new(Code::Overloaded, detail),
        MemberFailure::Rejected(error) => match error {
            ChangeError::IdUsed(..) | ChangeError::DiskUsed(_) => ApiError::new(Code::Exists, detail),
            ChangeError::NotMember(_) => ApiError::new(Code::NotFound, detail),
            ChangeError::Reader(_) => ApiError::new(Code::Precondition, detail).with_hint(
                "a replica becomes a read replica by passing --reader on its first start; to change a role, \
                 remove the replica and add a new one",
            ),
            ChangeError::LastVoter(_) => ApiError::new(Code::Precondition, detail).with_reason(Reason::LastVoter),
            ChangeError::Votes(_)
            | ChangeError::TooMany
            | ChangeError::Execution(_)
            | ChangeError::InProgress
            | ChangeError::IsLeader(_)
            | ChangeError::TooManyVoids
            | ChangeError::Voided(_) => ApiError::new(Code::Precondition, detail),
        },
        MemberFailure::AddressInUse(_) => ApiError::new(Code::Exists, detail)
            .with_hint("stop that replica if this one replaces it; otherwise correct peer.advertise"),
        MemberFailure::IdInUse(_) => {
            ApiError::new(Code::Exists, detail).with_hint("remove replica.id; the cluster assigns an ID")
        }
        MemberFailure::Files(_) => ApiError::new(Code::Precondition, detail).with_hint(
            "the other replicas are fetching them; to abandon files that cannot be fetched, stop that \
                 replica first",
        ),
        MemberFailure::Quorum { .. } => {
            ApiError::new(Code::Precondition, format!("the cluster would lose its quorum: {detail}"))
                .with_hint("start the replicas that are down, or remove them first")
        }
        MemberFailure::Unreachable(_) => {
            ApiError::new(Code::Precondition, detail).with_hint("start that replica, or wait until the write ends")
        }
        MemberFailure::TooLate => ApiError::new(Code::Precondition, detail)
            .with_hint("its outcome will appear in the log; see d3bctl log tail"),
        MemberFailure::TooManyVoids => ApiError::new(Code::Overloaded, detail),
        MemberFailure::Applied(..) | MemberFailure::NotStalled(_) | MemberFailure::NotReached(..) => {
            ApiError::new(Code::Precondition, detail)
                .with_hint("GET /v1/cluster shows which replicas are stalled, and at which slot")
        }
    }
}
