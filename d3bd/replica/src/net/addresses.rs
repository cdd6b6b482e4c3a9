//! Selects the peers that a replica connects to.

use std::collections::BTreeMap;

use d3b::ReplicaId;
use d3b_paxos::types::Configuration;

/// Returns the addresses of the members that replica `me` connects to, which excludes a member that it replaces.
/// Addresses set by the operator take precedence, because a replica may have moved.
pub(crate) fn addresses(
    configuration: &Configuration,
    given: &BTreeMap<ReplicaId, String>,
    me: ReplicaId,
) -> BTreeMap<ReplicaId, String> {
    let members = configuration.members.iter();
    let mut all: BTreeMap<_, _> =
        members.map(|(id, member)| (*id, given.get(id).unwrap_or(&member.peer).clone())).collect();
    let own = all.remove(&me);
    all.retain(|_, address| own.as_ref() != Some(address));
    all
}
