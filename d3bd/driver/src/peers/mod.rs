//! Liveness and last reported state of the other replicas.

pub(crate) mod connectivity;
pub(crate) mod leadership;

use std::collections::BTreeMap;

use d3b::entry::{FailedEntry, HoldReport};
use d3b::{ReplicaId, Slot, mutant};
use d3b_paxos::types::{Configuration, Ticks};

use crate::message::About;
use crate::{GOSSIP_INTERVAL, Stall};

/// Three gossip rounds. Followers exchange little else.
const SILENCE_MAX: Ticks = Ticks(3 * GOSSIP_INTERVAL.0);

/// The last known state of a peer.
#[derive(Debug, Default)]
pub(crate) struct Peer {
    /// When its last message arrived, or `None` if the connection has closed since.
    heard_at: Option<Ticks>,
    /// When its last message arrived on any connection, or else when this process learned that it is a member.
    silent_since: Option<Ticks>,
    /// The last slot that it has applied or deferred, according to its latest gossip.
    pub(crate) applied: Option<Slot>,
    /// The highest applied slot that it has ever reported. Its log once reached this slot.
    held: Option<Slot>,
    /// When its last gossip arrived.
    gossiped_at: Option<Ticks>,
    about: Option<About>,
    /// When `about` arrived, or `None` if the connection has closed since.
    about_at: Option<Ticks>,
    /// The entries that it last reported as failed, and when.
    pub(crate) failed: Option<(Vec<FailedEntry>, Ticks)>,
    /// Its last report about a hold. The promises outlast its process and its connection.
    pub(crate) hold_report: HoldReport,
    /// The last account or token change that it has reported as applied.
    pub(crate) accounts_changed: Slot,
}

/// All replicas that have sent a message to this one.
#[derive(Debug, Default)]
pub(crate) struct Peers {
    peers: BTreeMap<ReplicaId, Peer>,
}

impl Peers {
    pub(crate) fn get(&self, id: ReplicaId) -> Option<&Peer> {
        self.peers.get(&id)
    }

    pub(crate) fn entry(&mut self, id: ReplicaId) -> &mut Peer {
        self.peers.entry(id).or_default()
    }

    /// Records a received message. Returns true if it is the first on a new connection.
    pub(crate) fn observe(&mut self, from: ReplicaId, now: Ticks) -> bool {
        let peer = self.entry(from);
        peer.silent_since = Some(now);
        peer.heard_at.replace(now).is_none()
    }

    /// Handles a closed connection. Clears the peer's stall, because it may restart and retry the entry.
    pub(crate) fn lose(&mut self, id: ReplicaId) {
        let peer = self.entry(id);
        peer.heard_at = None;
        peer.about_at = None;
        peer.failed = None;
    }

    /// Forgets removed members, and gives new ones time to send their first message.
    pub(crate) fn set_members(&mut self, configuration: &Configuration, now: Ticks) {
        self.peers.retain(|id, _| configuration.members.contains_key(id));
        if mutant!(SilentFromStart) {
            return;
        }
        for id in configuration.members.keys() {
            self.entry(*id).silent_since.get_or_insert(now);
        }
    }

    /// Returns whether a member has sent nothing for several gossip rounds. A failed connection is no evidence: a
    /// running member can still send while its address leads to another replica.
    pub(crate) fn is_silent(&self, id: ReplicaId, now: Ticks) -> bool {
        if mutant!(ResetCountsAsSilence) && self.get(id).is_some_and(|peer| peer.heard_at.is_none()) {
            return true;
        }
        !is_recent(self.get(id).and_then(|peer| peer.silent_since), now)
    }

    /// Returns whether a message from the replica arrived recently.
    pub(crate) fn is_reachable(&self, id: ReplicaId, now: Ticks) -> bool {
        is_recent(self.get(id).and_then(|peer| peer.heard_at), now)
    }

    /// Records a replica's gossiped applied slot.
    pub(crate) fn gossip(&mut self, from: ReplicaId, applied: Slot, now: Ticks) {
        let peer = self.entry(from);
        peer.applied = Some(applied);
        peer.gossiped_at = Some(now);
        self.record_held(from, applied);
    }

    /// Records that a replica's log has reached `upto`.
    pub(crate) fn record_held(&mut self, id: ReplicaId, upto: Slot) {
        let peer = self.entry(id);
        peer.held = peer.held.max(Some(upto));
    }

    /// Returns the highest slot that a replica's log is known to have reached.
    pub(crate) fn held(&self, id: ReplicaId) -> Option<Slot> {
        self.get(id)?.held
    }

    /// Returns whether the replica gossiped recently, which only active members do.
    pub(crate) fn is_active(&self, id: ReplicaId, now: Ticks) -> bool {
        is_recent(self.get(id).and_then(|peer| peer.gossiped_at), now)
    }

    pub(crate) fn applied(&self, id: ReplicaId) -> Option<Slot> {
        self.get(id)?.applied
    }

    /// The entries that a replica has recently reported as failed.
    pub(crate) fn failed(&self, id: ReplicaId, now: Ticks) -> &[FailedEntry] {
        match self.get(id).and_then(|peer| peer.failed.as_ref()) {
            Some((entries, at)) if is_recent(Some(*at), now) => entries,
            Some(_) | None => &[],
        }
    }

    /// The stall that a replica has recently reported.
    pub(crate) fn stall(&self, id: ReplicaId, now: Ticks) -> Option<Stall> {
        self.get(id).filter(|peer| is_recent(peer.about_at, now))?.about?.stall
    }

    /// Records a member's description of itself.
    pub(crate) fn record_about(&mut self, from: ReplicaId, about: About, now: Ticks) {
        let known = self.stall(from, now).map(|stall| stall.slot);
        if let Some(Stall { slot, .. }) = about.stall.filter(|stall| known != Some(stall.slot)) {
            tracing::warn!(peer = %from, %slot, "a peer is stalled: the entry in this slot repeatedly crashed it");
        }
        let peer = self.entry(from);
        peer.about = Some(about);
        peer.about_at = Some(now);
    }

    pub(crate) fn about(&self, id: ReplicaId) -> Option<About> {
        self.get(id)?.about
    }

    /// Returns the replicas that have gossiped, which only active members do.
    pub(crate) fn gossiping(&self) -> impl Iterator<Item = ReplicaId> {
        self.peers.iter().filter(|(_, peer)| peer.applied.is_some()).map(|(id, _)| *id)
    }
}

/// Returns whether `at` is within [`SILENCE_MAX`].
pub(crate) fn is_recent(at: Option<Ticks>, now: Ticks) -> bool {
    at.is_some_and(|at| at.0 >= now.0.saturating_sub(SILENCE_MAX.0))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A replica on a rolled-back disk reports a lower slot than before, but its high-water mark is retained.
    #[test]
    fn retains_highest_reported_slot() {
        let mut peers = Peers::default();
        [3, 9, 4].into_iter().for_each(|slot| peers.gossip(ReplicaId(2), Slot(slot), Ticks(1)));
        assert_eq!((peers.applied(ReplicaId(2)), peers.held(ReplicaId(2))), (Some(Slot(4)), Some(Slot(9))));
    }
}
