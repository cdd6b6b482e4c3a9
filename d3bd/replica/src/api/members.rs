//! The operator's requests that change the cluster: members, leadership, voided entries.

use std::time::{Duration, Instant};

use d3b::api::{AddReplica, MembersChanged};
use d3b::{ApiError, Code, DiskId, ReplicaId, Slot};
use d3b_paxos::types::{Change, ChangeError};

use super::{Handle, stopping, unavailable};
use d3b_driver::{DriverStatus, Event, MemberFailure, MemberRequest, MemberStatus, Phase, Unavailable};

/// Back-off before a request is repeated that was refused for a temporary reason.
const AGAIN: Duration = Duration::from_millis(50);

/// Changes the members and the leader.
#[derive(Clone, Copy)]
pub struct MemberApi<'h> {
    pub(super) handle: &'h Handle,
}

impl MemberApi<'_> {
    /// `None` until the cluster is formed.
    #[must_use]
    pub fn cluster(self) -> Option<d3b::ClusterId> {
        self.handle.status().cluster
    }

    /// Adds a replica. It is a learner first, and votes once it has caught up, unless its disk is for a reader. To add it
    /// again changes nothing.
    ///
    /// # Errors
    /// `exists` if another replica has the id or the disk,
    /// `bad-request`, or the cluster cannot answer.
    pub async fn add_replica(self, request: AddReplica, deadline: Instant) -> Result<MembersChanged, ApiError> {
        let AddReplica { id, disk, peer, replaces } = request;
        let disk: DiskId = disk.parse().map_err(|_| ApiError::new(Code::BadRequest, "disk is not a disk id"))?;
        if id == 0 || !crate::settings::is_address(&peer) {
            let hint = "GET /v1/cluster on the new replica tells its id, its disk and its peer address";
            return Err(ApiError::new(Code::BadRequest, "id must be above 0 and peer a host:port").with_hint(hint));
        }
        let id = ReplicaId(id);
        // A new replica at the address of a reader that is gone is that reader with an empty disk.
        let status = self.handle.status();
        let me = self.handle.replica();
        let is_gone = |old: &&MemberStatus| old.is_reader && !old.reachable && old.id != id && old.id != me;
        let wiped = status.members.iter().filter(is_gone).find(|old| old.peer == peer);
        let replaces = replaces.map(ReplicaId).or(wiped.map(|old| old.id));
        let change = Change::Add { id, disk, peer: peer.clone(), replaces };
        let done = move |status: &DriverStatus| {
            status.members.iter().any(|member| member.id == id && member.peer == peer && member.disk == Some(disk))
        };
        self.change_members(change, deadline, done).await
    }

    /// Removes a replica for good. To remove a replica that is not a member changes nothing.
    ///
    /// # Errors
    /// `precondition` if too few reachable voters would be left, or the cluster cannot answer.
    pub async fn remove_replica(self, id: ReplicaId, deadline: Instant) -> Result<MembersChanged, ApiError> {
        let done = move |status: &DriverStatus| status.members.iter().all(|member| member.id != id);
        self.change_members(Change::Remove { id }, deadline, done).await
    }

    /// Voids an entry that ends the processes which apply it: every replica refuses it instead. To void it again
    /// changes nothing.
    ///
    /// # Errors
    /// `precondition` if no replica is stalled at the entry or a replica has applied it, or the cluster cannot answer.
    pub async fn void(self, slot: Slot, deadline: Instant) -> Result<MembersChanged, ApiError> {
        let done = move |status: &DriverStatus| status.voided.contains(slot);
        self.change_members(Change::Void { slot }, deadline, done).await
    }

    /// Transfers the leadership to the replica `to`, or to one that the leader chooses.
    ///
    /// # Errors
    /// `precondition` if no replica takes over before the deadline, or the cluster cannot answer.
    pub async fn transfer(self, to: Option<ReplicaId>, deadline: Instant) -> Result<MembersChanged, ApiError> {
        let before = self.handle.status().leader;
        let may_lead = |id| to.map_or(Some(id) != before, |to| id == to);
        if !self.handle.status().members.iter().any(|member| member.votes && may_lead(member.id)) {
            let why = to.map_or("no other replica votes".to_owned(), |to| format!("replica {to} is not a voter"));
            return Err(ApiError::new(Code::Precondition, why));
        }
        let done = |status: &DriverStatus| match to {
            Some(to) => status.leader == Some(to),
            None => status.leader.is_some() && status.leader != before,
        };
        while !done(&self.handle.status()) {
            self.ask_for_members(MemberRequest::Transfer(to), deadline).await.or_else(|failure| match failure {
                MemberFailure::NoLeader => Ok(Slot::ZERO),
                failure => Err(problem(failure)),
            })?;
            // The leader first brings the other replica up to date, and may keep the leadership if that fails. So ask
            // again after a second.
            let patience = (Instant::now() + Duration::from_secs(1)).min(deadline);
            if !self.wait_for(patience, &done).await? && Instant::now() >= deadline {
                return Err(ApiError::new(Code::Precondition, "the leader could not hand over in time")
                    .with_hint("see GET /v1/cluster for who is reachable and how far it is"));
            }
        }
        Ok(self.changed(self.handle.status().configured_at))
    }

    /// Checks that this replica still follows the log. Otherwise its accounts and data are frozen, and it must not serve them.
    ///
    /// # Errors
    /// `not-ready` if the replica was removed or evicted from the cluster.
    pub fn check_member(self) -> Result<(), ApiError> {
        let reason = match &self.handle.parts().status.borrow().phase {
            Phase::Evicted { reason } => reason.clone(),
            _ if self.handle.parts().removal.is_removed() => {
                format!("replica {} was removed from the cluster", self.handle.replica())
            }
            _ => return Ok(()),
        };
        Err(ApiError::new(Code::NotReady, reason).with_hint("send the request to another replica"))
    }

    async fn change_members(
        self,
        change: Change,
        deadline: Instant,
        done: impl Fn(&DriverStatus) -> bool,
    ) -> Result<MembersChanged, ApiError> {
        loop {
            if !self.handle.status().members.is_empty() && done(&self.handle.status()) {
                return Ok(self.changed(self.handle.status().configured_at));
            }
            let failure = match self.ask_for_members(MemberRequest::Change(change.clone()), deadline).await {
                Ok(slot) => {
                    let adopted = |status: &DriverStatus| {
                        status.configured_at >= slot || matches!(status.phase, Phase::Evicted { .. })
                    };
                    if !self.wait_for(deadline, adopted).await? {
                        return Err(ApiError::new(
                            Code::OutcomeUnknown,
                            "the change was proposed, and is not chosen yet",
                        )
                        .with_hint("GET /v1/cluster tells who is a member; the same request again does no harm"));
                    }
                    if matches!(self.handle.status().phase, Phase::Evicted { .. }) {
                        return Ok(self.changed(slot));
                    }
                    // Another leader may have put another entry into that slot. Then the next round asks again.
                    continue;
                }
                Err(failure) => failure,
            };
            let passing = matches!(
                failure,
                MemberFailure::NoLeader
                    | MemberFailure::HandingOver
                    | MemberFailure::UnderWay
                    | MemberFailure::Overloaded
                    | MemberFailure::Files(_)
            );
            if !passing || Instant::now() + AGAIN >= deadline {
                return Err(problem(failure));
            }
            tokio::time::sleep(AGAIN).await;
        }
    }

    async fn ask_for_members(self, request: MemberRequest, deadline: Instant) -> Result<Slot, MemberFailure> {
        let ticket = self.handle.ticket();
        let answer = self.handle.parts().replies.member_requests.expect(ticket);
        let event = Event::MemberRequest { ticket, request, deadline: self.handle.parts().ticks(deadline) };
        self.handle.parts().send(event).map_err(|_| MemberFailure::Overloaded)?;
        answer.await.unwrap_or(Err(MemberFailure::NoLeader))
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

fn problem(failure: MemberFailure) -> ApiError {
    let detail = failure.to_string();
    match failure {
        MemberFailure::NoLeader | MemberFailure::HandingOver | MemberFailure::UnderWay => {
            unavailable(Unavailable::NoQuorum)
        }
        MemberFailure::Overloaded => ApiError::new(Code::Overloaded, detail),
        MemberFailure::Refused(error) => match error {
            ChangeError::IdUsed(..) | ChangeError::DiskUsed(_) => ApiError::new(Code::Exists, detail),
            ChangeError::NotMember(_) => ApiError::new(Code::NotFound, detail),
            ChangeError::Reader(_) => ApiError::new(Code::Precondition, detail).with_hint(
                "--reader at the first start in an empty directory makes a reader; to change a role, remove the old replica \
                 and add a new one",
            ),
            ChangeError::Votes(_)
            | ChangeError::LastVoter(_)
            | ChangeError::TooMany
            | ChangeError::Execution(_)
            | ChangeError::UnderWay
            | ChangeError::Leads(_)
            | ChangeError::Voided(_) => ApiError::new(Code::Precondition, detail),
        },
        MemberFailure::Files(_) => ApiError::new(Code::Precondition, detail)
            .with_hint("the others fetch them; to give up files that cannot be fetched, stop that replica first"),
        MemberFailure::Quorum { .. } => {
            ApiError::new(Code::Precondition, format!("the cluster would lose its quorum: {detail}"))
                .with_hint("start the replicas that are down, or remove those first")
        }
        MemberFailure::Applied(..) | MemberFailure::NotStalled(_) | MemberFailure::OnItsWay(..) => {
            ApiError::new(Code::Precondition, detail)
                .with_hint("GET /v1/cluster tells which replicas are stalled, and where")
        }
    }
}
