//! Members notify whatever runs at the address of a missing member that the address belongs to their cluster.
//!
//! A replica that has lost its disk, and has no `peer.join`, would otherwise form a second cluster. Like every membership
//! request, an invitation needs the cluster key or a peer certificate.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use d3b::{ApiError, Slot, lock};
use d3b_driver::{DriverStatus, Phase};
use d3b_paxos::types::Payload;
use tokio_util::task::AbortOnDropHandle;

use super::enroll::Enroller;
use super::protocol::Invitation;
use crate::error::io_error;
use crate::services::cluster::status::{Claim, Observation, Occupant};
use crate::settings::{Enrollment, is_wildcard};
use crate::storage::markers;
use crate::tasks::blocking::blocking;
use crate::tasks::worker::{Next, Worker};

/// Several invitations arrive while a new cluster of one waits before its first vote.
const INTERVAL: Duration = Duration::from_millis(200);
/// A cluster with more entries than this has served clients.
const UNUSED_SLOTS_MAX: u64 = 16;

impl Enroller {
    /// Invites the addresses of missing members. Runs until the task is cancelled.
    pub(crate) async fn invite_missing(self: Arc<Enroller>) {
        let mut sending: BTreeMap<String, AbortOnDropHandle<()>> = BTreeMap::new();
        let step = async move || {
            sending.retain(|_, task| !task.is_finished());
            for invitation in self.due_invitations() {
                let enroller = Arc::clone(&self);
                sending
                    .entry(invitation.address.clone())
                    .or_insert_with(|| AbortOnDropHandle::new(tokio::spawn(enroller.invite(invitation))));
            }
            Ok(Next::After(INTERVAL))
        };
        Worker::new("invitations").run(step).await;
    }

    /// Sends an invitation, and notes what has responded.
    async fn invite(self: Arc<Enroller>, invitation: Invitation) {
        let address = invitation.address.clone();
        let next_id = self.driver.status().next_id;
        let Ok(occupant) = self.client.invite(invitation).await else { return };
        self.cluster
            .current_occupants()
            .insert(address, Observation { occupant, received_at: Instant::now(), next_id });
    }

    fn due_invitations(&self) -> Vec<Invitation> {
        let status = self.driver.status();
        let is_member = matches!(status.phase, Phase::Follower | Phase::Candidate | Phase::Leader);
        let Some(cluster) = status.cluster.filter(|_| is_member && !self.cluster.removal.is_removed()) else {
            return Vec::new();
        };
        let given = &self.settings.given_addresses;
        let (present, missing): (Vec<_>, Vec<_>) =
            status.members.iter().partition(|member| member.reachable || member.id == self.driver.replica);
        let address = |member: &d3b_driver::MemberStatus| given.get(&member.id).unwrap_or(&member.peer).clone();
        let mut addresses: Vec<String> = missing.into_iter().map(address).collect();
        addresses.extend(self.cluster.vacancies.list().into_iter().map(|vacancy| vacancy.peer));
        addresses.retain(|missing| present.iter().all(|member| address(member) != *missing));
        let invitation = |address| Invitation {
            cluster: cluster.to_string(),
            address,
            seed: self.address.clone(),
            has_quorum: status.leader.is_some(),
            recovered_from: self.cluster.recovered_from.clone(),
        };
        addresses.into_iter().map(invitation).collect()
    }

    /// Handles an invitation, and describes this replica to its sender.
    pub(super) async fn handle_invitation(&self, invitation: Invitation) -> Result<Occupant, ApiError> {
        let status = self.driver.status();
        let is_foreign = status.cluster.is_none_or(|own| own.to_string() != invitation.cluster);
        let is_successor = is_foreign && self.cluster.recovered_from.as_ref() == Some(&invitation.cluster);
        if is_foreign && (invitation.address == self.address || is_wildcard(&self.address)) {
            self.handle_claim(invitation, &status).await?;
        }
        let disk = (!self.cluster.is_evicted()).then_some(self.disk);
        Ok(Occupant {
            disk,
            serves_other_cluster: is_foreign && disk.is_some() && status.leader.is_some(),
            is_successor,
        })
    }

    /// Handles another cluster's claim. Only a cluster of one that has never been changed gives way, because only that can have formed by
    /// mistake. It joins if it is unused. Otherwise it keeps its data, and serves nobody while a working cluster claims its address.
    async fn handle_claim(&self, invitation: Invitation, status: &DriverStatus) -> Result<(), ApiError> {
        let Invitation { cluster, seed, has_quorum, recovered_from, .. } = invitation;
        let is_successor = status.cluster.is_some_and(|own| Some(own.to_string()) == recovered_from);
        let is_lone = status.cluster.is_some() && status.epoch.0 == 0 && status.members.len() == 1;
        let now = Instant::now();
        let displaced_at = lock(&self.cluster.claim).as_ref().and_then(|claim| claim.displaced_at);
        let displaced_at = (is_lone && has_quorum).then_some(now).or(displaced_at);
        *lock(&self.cluster.claim) =
            Some(Claim { seed: seed.clone(), cluster: cluster.clone(), is_successor, at: now, displaced_at });
        if status.cluster.is_none() {
            return Ok(());
        }
        let data_dir = self.settings.data_dir.clone();
        let log = self.log.clone();
        let cause = format!("the replica at {seed} expects a member of cluster {cluster} at this address");
        let hint = format!("to join that cluster, run d3bd rejoin {seed}; see TWO CLUSTERS in d3b-recovery(7)");
        let give_way = move || {
            let is_used = |record: Result<d3b_paxos::types::Record, _>| {
                !record.is_ok_and(|record| matches!(record.entry.payload, Payload::Noop))
            };
            let is_unused = log.last().0 <= UNUSED_SLOTS_MAX && !log.scan(Slot(1), log.last()).any(is_used);
            is_unused.then(|| markers::SEEDS.write(&data_dir, &seed)).transpose()
        };
        if is_lone && blocking(give_way).await?.map_err(io_error)?.is_some() {
            tracing::warn!("{cause}; joining it instead of forming a second cluster");
            self.stop.request_enrollment(Enrollment::Removed);
        } else {
            tracing::error!(hint, recurring = true, "{cause}");
        }
        Ok(())
    }
}
