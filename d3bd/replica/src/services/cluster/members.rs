//! Cluster administration: membership changes, leadership transfer and voiding entries.

use std::time::{Duration, Instant};

use d3b::api::{AddReplica, MembersChanged};
use d3b::{ApiError, Code, DiskId, ReplicaId, Slot};
use d3b_paxos::types::{Change, ChangeError};

use crate::services::{Handle, stopping, unavailable};
use d3b_driver::{DriverStatus, Event, JoinRequest, MemberFailure, MemberRequest, Phase, Unavailable};

/// Delay before retrying a request that failed for a transient reason.
const RETRY_DELAY: Duration = Duration::from_millis(50);
/// How long a request to a joining replica waits for it to catch up.
const ACCOUNTS_TIMEOUT: Duration = Duration::from_secs(5);

/// Changes the membership and the leader.
#[derive(Clone, Copy)]
pub struct MemberApi<'h> {
    pub(crate) handle: &'h Handle,
}

impl MemberApi<'_> {
    /// Returns the cluster ID, or `None` until the cluster has formed.
    #[must_use]
    pub fn cluster(self) -> Option<d3b::ClusterId> {
        self.handle.status().cluster
    }

    /// Adds a replica as a learner. Unless it is a read replica, it becomes a voter once it has caught up. Idempotent.
    ///
    /// # Errors
    ///
    /// Returns `exists` if the replica ID or disk ID is already in use, or `bad-request` for invalid fields. Also fails
    /// if the cluster is unavailable.
    pub async fn add_replica(self, request: AddReplica, deadline: Instant) -> Result<MembersChanged, ApiError> {
        let AddReplica { id, disk, peer, replaces } = request;
        let disk: DiskId = disk.parse().map_err(|_| ApiError::new(Code::BadRequest, "invalid disk ID {disk:?}"))?;
        if id == 0 || !crate::settings::is_address(&peer) {
            let hint = "GET /v1/cluster on the new replica returns its ID, disk ID and peer address";
            return Err(
                ApiError::new(Code::BadRequest, "id must be greater than 0 and peer must be host:port").with_hint(hint)
            );
        }
        let id = ReplicaId(id);
        let change = Change::Add { id, disk, peer: peer.clone(), replaces: replaces.map(ReplicaId) };
        let done = move |status: &DriverStatus| {
            status.members.iter().any(|member| member.id == id && member.peer == peer && member.disk == Some(disk))
        };
        self.change_members(MemberRequest::Change(change), deadline, done).await
    }

    /// Adds an empty disk as a learner and returns its replica ID. Idempotent.
    pub(crate) async fn join(self, request: JoinRequest, deadline: Instant) -> Result<ReplicaId, ApiError> {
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
        find(&self.handle.status()).ok_or_else(|| unavailable(Unavailable::NoQuorum))
    }

    pub(crate) fn set_join_error(self, error: ApiError) {
        *self.handle.parts().join_error.lock().expect("mutex poisoned") = Some(error);
    }

    /// Returns why this replica has not been able to join a cluster, or `None` once it has one.
    pub(crate) fn join_error(self) -> Option<ApiError> {
        let is_forming = matches!(self.handle.parts().status.borrow().phase, Phase::Forming { .. });
        is_forming.then(|| self.handle.parts().join_error.lock().expect("mutex poisoned").clone()).flatten()
    }

    /// Permanently removes a replica. Does nothing if it is not a member.
    ///
    /// # Errors
    ///
    /// Returns `precondition` if too few reachable voters would remain. Also fails if the cluster is unavailable.
    pub async fn remove_replica(self, id: ReplicaId, deadline: Instant) -> Result<MembersChanged, ApiError> {
        let done = move |status: &DriverStatus| status.members.iter().all(|member| member.id != id);
        self.change_members(MemberRequest::Change(Change::Remove { id }), deadline, done).await
    }

    /// Voids a poison entry, so that every replica rejects it instead of applying it. Idempotent.
    ///
    /// # Errors
    ///
    /// Returns `precondition` if no replica is stalled at the entry, or if a replica has applied it. Also fails if the
    /// cluster is unavailable.
    pub async fn void(self, slot: Slot, deadline: Instant) -> Result<MembersChanged, ApiError> {
        let done = move |status: &DriverStatus| status.voided.contains(slot);
        self.change_members(MemberRequest::Change(Change::Void { slot }), deadline, done).await
    }

    /// Transfers leadership to the replica `to`, or to one chosen by the leader.
    ///
    /// # Errors
    ///
    /// Returns `precondition` if no replica takes over before the deadline. Also fails if the cluster is unavailable.
    pub async fn transfer(self, to: Option<ReplicaId>, deadline: Instant) -> Result<MembersChanged, ApiError> {
        let before = self.handle.status().leader;
        let may_lead = |id| to.map_or(Some(id) != before, |to| id == to);
        if !self.handle.status().members.iter().any(|member| member.votes && may_lead(member.id)) {
            let why = to.map_or("there is no other voter".to_owned(), |to| format!("replica {to} is not a voter"));
            return Err(ApiError::new(Code::Precondition, why));
        }
        let done = |status: &DriverStatus| match to {
            Some(to) => status.leader == Some(to),
            None => status.leader.is_some() && status.leader != before,
        };
        while !done(&self.handle.status()) {
            self.send_request(MemberRequest::Transfer(to), deadline).await.or_else(|failure| match failure {
                MemberFailure::NoLeader => Ok(Slot::ZERO),
                failure => Err(member_error(failure)),
            })?;
            // The leader first brings the target up to date, and may remain leader if that fails. Retry after one
            // second.
            let retry_at = (Instant::now() + Duration::from_secs(1)).min(deadline);
            if !self.wait_for(retry_at, &done).await? && Instant::now() >= deadline {
                return Err(ApiError::new(Code::Precondition, "leadership transfer timed out")
                    .with_hint("check reachability and replication lag with GET /v1/cluster"));
            }
        }
        Ok(self.changed(self.handle.status().configured_at))
    }

    /// Checks that this replica is still a member. Otherwise its accounts and data no longer receive updates and must
    /// not be served.
    ///
    /// # Errors
    ///
    /// Returns `not-ready` if the replica was removed or evicted from the cluster, or has failed to join it.
    pub fn check_member(self) -> Result<(), ApiError> {
        self.join_error().map_or(Ok(()), Err)?;
        let reason = match &self.handle.parts().status.borrow().phase {
            Phase::Evicted { reason } => reason.clone(),
            _ if self.handle.parts().removal.is_removed() => {
                format!("replica {} was removed from the cluster", self.handle.replica())
            }
            _ => return Ok(()),
        };
        Err(ApiError::new(Code::NotReady, reason).with_hint("send the request to another replica"))
    }

    /// Waits until a joining replica has the cluster's accounts. Until then it has none, and would admit clients as if the
    /// cluster had none.
    ///
    /// # Errors
    ///
    /// Fails if the replica has not joined yet, or does not catch up in time.
    pub async fn wait_for_accounts(self) -> Result<(), ApiError> {
        let me = self.handle.replica();
        let is_behind = {
            let status = self.handle.parts().status.borrow();
            let votes = status.members.iter().any(|member| member.id == me && member.votes);
            if status.cluster.is_some() {
                !votes && status.applied < status.configured_at
            } else {
                self.handle.parts().joins
            }
        };
        if is_behind {
            self.handle.read_index(Instant::now() + ACCOUNTS_TIMEOUT).await?;
        }
        Ok(())
    }

    async fn change_members(
        self,
        request: MemberRequest,
        deadline: Instant,
        done: impl Fn(&DriverStatus) -> bool,
    ) -> Result<MembersChanged, ApiError> {
        loop {
            if !self.handle.status().members.is_empty() && done(&self.handle.status()) {
                return Ok(self.changed(self.handle.status().configured_at));
            }
            let failure = match self.send_request(request.clone(), deadline).await {
                Ok(slot) => {
                    let adopted = |status: &DriverStatus| {
                        status.configured_at >= slot || matches!(status.phase, Phase::Evicted { .. })
                    };
                    if !self.wait_for(deadline, adopted).await? {
                        return Err(ApiError::new(
                            Code::OutcomeUnknown,
                            "the change was proposed but has not been chosen yet",
                        )
                        .with_hint("check the membership with GET /v1/cluster; the request is safe to retry"));
                    }
                    if matches!(self.handle.status().phase, Phase::Evicted { .. }) {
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
            if !is_transient || Instant::now() + RETRY_DELAY >= deadline {
                return Err(member_error(failure));
            }
            tokio::time::sleep(RETRY_DELAY).await;
        }
    }

    async fn send_request(self, request: MemberRequest, deadline: Instant) -> Result<Slot, MemberFailure> {
        let ticket = self.handle.ticket();
        let reply = self.handle.parts().replies.member_requests.expect(ticket);
        let event = Event::MemberRequest { ticket, request, deadline: self.handle.parts().ticks(deadline) };
        self.handle.parts().send(event).map_err(|_| MemberFailure::Overloaded)?;
        reply.await.unwrap_or(Err(MemberFailure::NoLeader))
    }

    async fn wait_for(self, deadline: Instant, reached: impl Fn(&DriverStatus) -> bool) -> Result<bool, ApiError> {
        let mut status = self.handle.parts().status.clone();
        let waited = status.wait_for(|status| reached(status));
        match tokio::time::timeout_at(tokio::time::Instant::from_std(deadline), waited).await {
            Ok(Ok(_)) => Ok(true),
            Ok(Err(_)) => Err(stopping()),
            Err(_) => Ok(false),
        }
    }

    fn changed(self, slot: Slot) -> MembersChanged {
        MembersChanged { slot: slot.0, cluster: self.handle.cluster() }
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
            ChangeError::Votes(_)
            | ChangeError::LastVoter(_)
            | ChangeError::TooMany
            | ChangeError::Execution(_)
            | ChangeError::InProgress
            | ChangeError::IsLeader(_)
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
        MemberFailure::Applied(..) | MemberFailure::NotStalled(_) | MemberFailure::NotReached(..) => {
            ApiError::new(Code::Precondition, detail)
                .with_hint("GET /v1/cluster shows which replicas are stalled, and at which slot")
        }
    }
}
