//! Automatic replica identity.
//!
//! A replica with an empty disk has no ID. It sends a [`JoinRequest`] until the leader has assigned the next free ID to
//! its disk and added it as a learner. A lost disk's ID is never assigned again, so its forgotten promises cannot matter.
//!
//! A peer address belongs to one member. If several share one, the member that is reachable there and has caught up
//! displaces the others, provided that they are silent. The old voter is removed *before* the learner is promoted: in
//! the opposite order, a three-replica cluster would briefly need three of four voters, and would be permanently lost if
//! the new disk failed then.
//!
//! Empty disks never form a cluster by themselves. See [`bootstrap_target`].

use d3b::{DiskId, ReplicaId, mutant};
use d3b_paxos::Storage;
use d3b_paxos::types::{Change, Configuration};
use serde::{Deserialize, Serialize};

use super::Membership;
use crate::{DurabilityProof, JoinRequest, MemberFailure};

/// The state of the replica at one address, as reported before a bootstrap.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum DiskState {
    /// The replica did not respond, so its disk may hold a cluster.
    Unknown,
    /// The disk is empty, and the replica has not seen a cluster.
    Empty(DiskId),
    /// The replica belongs to a cluster, or is joining one.
    InCluster,
}

/// Returns the disk that may form a new cluster, or `None` unless every replica has reported an empty disk. A majority
/// is not enough, because the remaining disks may hold the only copy of the data.
///
/// The result does not depend on the order of `reports`, so concurrent attempts choose the same disk.
#[must_use]
pub fn bootstrap_target(reports: &[DiskState]) -> Option<DiskId> {
    let disks = reports.iter().map(|report| match report {
        DiskState::Empty(disk) => Some(*disk),
        DiskState::Unknown | DiskState::InCluster => None,
    });
    if mutant!(BootstrapIgnoresSilence) && !reports.contains(&DiskState::InCluster)
        || mutant!(BootstrapByMajority) && 2 * disks.clone().flatten().count() > reports.len()
    {
        return disks.flatten().next();
    }
    let disks: Vec<DiskId> = disks.collect::<Option<_>>()?;
    disks.into_iter().filter(|disk| !disk.is_for_reader()).min_by_key(|disk| disk.0)
}

impl<S: Storage + Clone, D: DurabilityProof> Membership<'_, S, D> {
    /// Leader only: returns the next change toward admitting a disk, or `None` if it is already a member.
    pub(super) fn next_join_change(
        &self,
        configuration: &Configuration,
        JoinRequest { disk, peer, id }: JoinRequest,
    ) -> Result<Option<Change>, MemberFailure> {
        if configuration.members.values().any(|member| member.disk == disk) {
            return Ok(None);
        }
        let at_address = self.members_at(configuration, &peer);
        if let Some(live) = at_address.iter().find(|id| self.responds(**id) && !mutant!(JoinIgnoresLiveMember)) {
            return Err(MemberFailure::AddressInUse(*live));
        }
        if let Some(id) = id.filter(|id| configuration.members.contains_key(id) && !at_address.contains(id)) {
            return Err(MemberFailure::IdInUse(id));
        }
        // A learner that lost its disk has never voted. Removing it first keeps repeated losses from accumulating members.
        if let Some(id) = at_address.iter().find(|id| !configuration.votes(**id) && !configuration.is_reader(**id)) {
            return Ok(Some(Change::Remove { id: *id }));
        }
        let replaces = at_address.into_iter().find(|id| configuration.is_reader(*id) == disk.is_for_reader());
        let next_id = match configuration.members.keys().next_back() {
            Some(highest) if mutant!(JoinReusesId) => ReplicaId(highest.0 + 1),
            Some(_) | None => configuration.next_id,
        };
        let id = id.map_or(next_id, |id| id.max(next_id));
        Ok(Some(Change::Add { id, disk, peer, replaces }))
    }

    /// Returns the other members at the address of `id` that it displaces once it has caught up. A read replica never
    /// displaces a voter or a learner.
    pub(super) fn displaced_by(&self, configuration: &Configuration, id: ReplicaId) -> Vec<ReplicaId> {
        let mut others = self.members_at(configuration, self.address_of(configuration, id));
        others.retain(|other| *other != id && (configuration.is_reader(*other) || !configuration.is_reader(id)));
        others
    }

    /// Returns whether a member's process may be running, even if its address now leads to another replica.
    pub(super) fn responds(&self, id: ReplicaId) -> bool {
        id == self.local.me() || !self.local.peers.is_silent(id, self.local.now.ticks)
    }

    fn members_at(&self, configuration: &Configuration, address: &str) -> Vec<ReplicaId> {
        configuration.members.keys().copied().filter(|id| self.address_of(configuration, *id) == address).collect()
    }

    /// A configured address overrides the recorded one, because the member may have moved.
    fn address_of<'a>(&'a self, configuration: &'a Configuration, id: ReplicaId) -> &'a str {
        self.local.start.replicas.get(&id).unwrap_or(&configuration.members[&id].peer)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bootstrap_requires_every_disk_to_be_empty() {
        let empty = |n| DiskState::Empty(DiskId([n; 16]));
        assert_eq!(bootstrap_target(&[empty(3), empty(1), empty(2)]), Some(DiskId([1; 16])));
        assert_eq!(bootstrap_target(&[empty(1), empty(2), DiskState::Unknown]), None);
        assert_eq!(bootstrap_target(&[empty(1), empty(2), DiskState::InCluster]), None);
        assert_eq!(bootstrap_target(&[DiskState::Empty(DiskId([1; 16]).for_reader())]), None);
        assert_eq!(bootstrap_target(&[]), None);
    }
}
