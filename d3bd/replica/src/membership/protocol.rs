//! Membership requests. A connection carries one request and its response, both as JSON.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::time::Duration;

use d3b::api::ClusterInfo;
use d3b::{DiskId, ReplicaId};
use d3b_driver::{DiskState, JoinRequest};
use serde::{Deserialize, Serialize};

/// How long a replica works on a membership change before it responds with an error.
pub(super) const CHANGE_TIMEOUT: Duration = Duration::from_secs(10);

#[derive(Debug, Serialize, Deserialize)]
pub(super) enum MembershipRequest {
    /// Returns a [`Description`].
    Describe,
    /// Permits the replica to form a new cluster if it runs on this disk and the disk is still empty. Returns `()`.
    Bootstrap(DiskId),
    /// Adds a disk to the cluster. Returns its [`ReplicaId`].
    Join(JoinRequest),
    /// Removes the members at a peer address. Returns their IDs.
    Leave(String),
    /// Tells the replica that its address belongs to a cluster. Returns an [`Occupant`](crate::services::cluster::status::Occupant).
    Invite(Invitation),
}

/// See [`super::invitations`].
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct Invitation {
    /// The cluster ID.
    pub cluster: String,
    /// The peer address of the missing member.
    pub address: String,
    /// The sender's peer address.
    pub seed: String,
    /// Whether the sender knows a leader.
    pub has_quorum: bool,
    /// The ID of the cluster that `d3bd recover` has replaced on the sender.
    pub recovered_from: Option<String>,
}

/// A replica's report on itself and its cluster.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Description {
    pub cluster: ClusterInfo,
    /// Whether the replica has just confirmed a linearizable read. If so, the cluster has a quorum and the member list is
    /// current.
    pub is_ready: bool,
    /// The replica's own peer address.
    pub peer: String,
    pub(super) disk: DiskState,
    /// Each member's disk ID.
    pub(super) disks: BTreeMap<ReplicaId, DiskId>,
    /// The IP address from which each member last connected, and the one at which this replica was reached.
    pub(super) observed: BTreeMap<ReplicaId, IpAddr>,
}

impl Description {
    pub(super) fn has_cluster(&self) -> bool {
        !self.cluster.cluster.is_empty()
    }

    pub(super) fn lists(&self, disk: DiskId) -> bool {
        self.disks.values().any(|member| *member == disk)
    }
}
