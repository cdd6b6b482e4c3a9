//! What this replica knows of each other replica.

pub(crate) mod connectivity;
pub(crate) mod leadership;

use std::collections::BTreeMap;

use d3b::entry::FailedEntry;
use d3b::{ReplicaId, Slot};
use d3b_paxos::types::{Configuration, Ticks};

use crate::message::About;
use crate::{GOSSIP_INTERVAL, Stall};

/// How often the log reports invalid messages of one peer.
const COMPLAINT_INTERVAL: Ticks = Ticks(10_000);

/// What is known of one other replica.
#[derive(Debug, Default)]
pub(crate) struct Peer {
    /// When its last message came; `None` after its connection ended.
    heard_at: Option<Ticks>,
    /// The last slot that it has applied or deferred, by its last gossip.
    pub(crate) applied: Option<Slot>,
    /// The highest slot that it has ever said to have applied. Its disk had the log up to there.
    held: Option<Slot>,
    /// When its last gossip came.
    gossiped_at: Option<Ticks>,
    pub(crate) about: Option<About>,
    /// Where it is stalled, by its own word. That stays true as long as its process lives.
    pub(crate) stall: Option<Stall>,
    /// The entries that it last reported as failed, and when.
    pub(crate) failed: Option<(Vec<FailedEntry>, Ticks)>,
    /// The last change of accounts or tokens that it has reported as applied.
    pub(crate) accounts_changed: Slot,
    /// When the log last reported its invalid messages.
    complained_at: Option<Ticks>,
}

/// All other replicas of which a message has come.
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

    /// Notes that a message has come. Returns true if it is the first one on a new connection.
    pub(crate) fn hear(&mut self, from: ReplicaId, now: Ticks) -> bool {
        self.entry(from).heard_at.replace(now).is_none()
    }

    /// Notes that a connection has ended. The peer may restart, and then try once more to apply the entry at which it
    /// was stalled.
    pub(crate) fn lose(&mut self, id: ReplicaId) {
        let peer = self.entry(id);
        peer.heard_at = None;
        peer.stall = None;
        peer.failed = None;
    }

    pub(crate) fn retain_members(&mut self, configuration: &Configuration) {
        self.peers.retain(|id, _| configuration.members.contains_key(id));
    }

    /// Whether a message of the replica has come lately.
    pub(crate) fn is_reachable(&self, id: ReplicaId, now: Ticks) -> bool {
        is_recent(self.get(id).and_then(|peer| peer.heard_at), now)
    }

    /// Notes the last slot that a replica has applied.
    pub(crate) fn gossip(&mut self, from: ReplicaId, applied: Slot, now: Ticks) {
        let peer = self.entry(from);
        peer.applied = Some(applied);
        peer.gossiped_at = Some(now);
        self.note_held(from, applied);
    }

    /// Notes that the disk of a replica has held the log up to a slot.
    pub(crate) fn note_held(&mut self, id: ReplicaId, upto: Slot) {
        let peer = self.entry(id);
        peer.held = peer.held.max(Some(upto));
    }

    /// The last slot up to which the disk of a replica is known to have held the log.
    pub(crate) fn held(&self, id: ReplicaId) -> Option<Slot> {
        self.get(id)?.held
    }

    /// Whether the replica took part lately. Only replicas that take part send gossip.
    pub(crate) fn takes_part(&self, id: ReplicaId, now: Ticks) -> bool {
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

    pub(crate) fn about(&self, id: ReplicaId) -> Option<About> {
        self.get(id)?.about
    }

    /// The replicas that have sent gossip, which only replicas do that take part.
    pub(crate) fn gossiping(&self) -> impl Iterator<Item = ReplicaId> {
        self.peers.iter().filter(|(_, peer)| peer.applied.is_some()).map(|(id, _)| *id)
    }

    /// Whether the log is to report an invalid message of a peer now. The interval keeps one peer from filling the log.
    pub(crate) fn may_complain(&mut self, of: ReplicaId, now: Ticks) -> bool {
        let peer = self.entry(of);
        let due = peer.complained_at.is_none_or(|at| now.0 >= at.0 + COMPLAINT_INTERVAL.0);
        if due {
            peer.complained_at = Some(now);
        }
        due
    }
}

/// Whether a message came lately. Followers send each other little but gossip, so this allows for three rounds of it.
pub(crate) fn is_recent(at: Option<Ticks>, now: Ticks) -> bool {
    at.is_some_and(|at| at.0 >= now.0.saturating_sub(3 * GOSSIP_INTERVAL.0))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn complaints_about_one_peer_are_rare_and_hide_no_other_peer() {
        let mut peers = Peers::default();
        assert!(peers.may_complain(ReplicaId(2), Ticks(5)));
        assert!(!peers.may_complain(ReplicaId(2), Ticks(10_004)));
        assert!(peers.may_complain(ReplicaId(3), Ticks(10_004)));
        assert!(peers.may_complain(ReplicaId(2), Ticks(10_005)));
    }

    /// A replica on an old copy of its disk says less than before. What it held is known all the same.
    #[test]
    fn what_a_disk_held_is_not_forgotten() {
        let mut peers = Peers::default();
        [3, 9, 4].into_iter().for_each(|slot| peers.gossip(ReplicaId(2), Slot(slot), Ticks(1)));
        assert_eq!((peers.applied(ReplicaId(2)), peers.held(ReplicaId(2))), (Some(Slot(4)), Some(Slot(9))));
    }
}
