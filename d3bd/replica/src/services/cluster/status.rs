//! Cluster status as seen by this replica, and the readiness check.

use std::sync::Arc;
use std::time::{Duration, Instant};

use d3b::api::{ClusterInfo, OutOfServiceDatabase, ReplicaInfo};
use d3b::{ApiError, Code, ReplicaId, Slot};

use crate::services::{Handle, unavailable};
use d3b_driver::{CatchUp, DriverStatus, MemberStatus, Phase, Unavailable};

/// A newly started replica hears from every running member within this time.
const DISCOVERY_TIMEOUT: Duration = Duration::from_secs(3);

impl Handle {
    /// Returns the driver's current status. Forces a publish, because the published status can be a few milliseconds
    /// old.
    pub(crate) fn status(&self) -> Arc<DriverStatus> {
        self.parts().events.publish();
        Arc::clone(&self.parts().status.borrow())
    }

    /// Describes the cluster as this replica sees it.
    #[must_use]
    pub fn cluster(&self) -> ClusterInfo {
        let parts = self.parts();
        let status = self.status();
        let is_member = |id: &ReplicaId| status.members.iter().any(|member| member.id == *id);
        let replicas = status.members.iter().map(|member| {
            let me = member.id == parts.replica;
            let applied = if me { Some(status.applied) } else { member.applied };
            ReplicaInfo {
                replaces: member.replaces.filter(is_member).map(|id| id.0),
                replaced: member.replaces.filter(|id| !is_member(id)).map(|id| id.0),
                files_missing: member.missing_files,
                id: member.id.0,
                http: if me { Some(parts.http_address.clone()) } else { parts.peers.http_of(member.id) },
                peer: parts.given_addresses.get(&member.id).unwrap_or(&member.peer).clone(),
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
        let corrupt = parts.readers.corrupt();
        ClusterInfo {
            cluster: status.cluster.map(|cluster| cluster.to_string()).unwrap_or_default(),
            replica: parts.replica.0,
            leader: status.leader.map(|leader| leader.0),
            ballot: status.ballot.to_string(),
            epoch: status.epoch.0,
            next_id: status.next_id.0,
            disk: status.disk.to_string(),
            execution: status.execution,
            sqlite: status.release.to_string(),
            catching_up: status.catch_up.as_ref().map(CatchUp::to_api),
            commit: status.commit.0,
            applied: status.applied.0,
            state: if parts.removal.is_removed() { "evicted" } else { status.phase.name() }.to_owned(),
            replicas: replicas.collect(),
            corrupt: corrupt
                .into_iter()
                .map(|(id, problem)| OutOfServiceDatabase { id: id.to_string(), problem })
                .collect(),
            backup: parts.backup.status(),
            sinks: None,
            media_problem: parts.blobs.bucket().and_then(|bucket| bucket.last_error().clone()),
            complaints: parts.readers.integrity_warnings(),
            divergent: status.divergences.iter().map(crate::services::log::describe::divergence).collect(),
            certificates: parts.certificates.iter().map(|certificates| certificates.to_api()).collect(),
        }
    }

    /// Checks that this replica can serve a linearizable read and can vote. Returns the read index.
    ///
    /// # Errors
    ///
    /// Fails if the replica is not ready.
    pub async fn ready(&self) -> Result<Slot, ApiError> {
        self.members().check_member()?;
        self.check_quarantine()?;
        let deadline = Instant::now() + Duration::from_secs(1);
        let slot = self.read_index(deadline).await?;
        let mut status = self.parts().status.clone();
        let has_role = |now: &DriverStatus| now.has_final_role(self.replica());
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
            |member: &MemberStatus| member.sqlite.is_some() || self.parts().started.elapsed() > DISCOVERY_TIMEOUT;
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

    /// Fails while this replica is quarantined. Its data has diverged from the majority, so not even a stale read may
    /// return it.
    pub(crate) fn check_quarantine(&self) -> Result<(), ApiError> {
        match &self.parts().status.borrow().phase {
            Phase::Quarantined { reason } => Err(unavailable(Unavailable::Quarantined { reason: reason.clone() })),
            Phase::Forming { .. } | Phase::Follower | Phase::Candidate | Phase::Leader | Phase::Evicted { .. } => {
                Ok(())
            }
        }
    }
}
