//! Diagnoses connectivity problems between this replica and its peers, and suggests fixes.
//!
//! Each replica sends only on connections that it opened itself. One direction can therefore fail while the other
//! works, for example after a replica moves to an address that its peers do not know.

use std::collections::BTreeMap;

use d3b::ReplicaId;
use d3b::api::LinkProblem;
use d3b_paxos::types::{Configuration, Ticks};

use crate::DialFailure;
use crate::peers::is_recent;

/// The links to every peer that this replica has tried to connect to.
#[derive(Debug)]
pub(crate) struct PeerLinks {
    me: ReplicaId,
    links: BTreeMap<ReplicaId, PeerLink>,
}

/// The state of both directions between this replica and one peer.
#[derive(Debug)]
struct PeerLink {
    /// The address used in the last connection attempt.
    address: String,
    /// The error from that attempt, or `None` if it succeeded.
    failure: Option<DialFailure>,
    /// Whether messages were arriving from the peer at the time of that attempt.
    was_receiving: bool,
    /// The start of the current streak of failed or successful attempts.
    since: Ticks,
    /// When the last message from the peer arrived, on any connection.
    message_at: Option<Ticks>,
    /// The most recently logged fault.
    reported: Option<LinkFault>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum LinkFault {
    /// Neither direction works.
    Down,
    /// Messages arrive from the peer, but this replica cannot connect to it.
    OutboundDown,
    /// This replica can connect to the peer, but receives no messages from it.
    InboundDown,
    /// The peer reaches another process at this replica's address.
    Duplicate,
}

impl PeerLinks {
    pub(crate) fn new(me: ReplicaId) -> PeerLinks {
        PeerLinks { me, links: BTreeMap::new() }
    }

    pub(crate) fn record_dial(&mut self, peer: ReplicaId, address: String, failure: Option<DialFailure>, now: Ticks) {
        let last = self.links.get(&peer);
        let (message_at, reported) = last.map_or((None, None), |last| (last.message_at, last.reported));
        let since = last.filter(|last| last.failure.is_some() == failure.is_some()).map_or(now, |last| last.since);
        let was_receiving = is_recent(message_at, now);
        self.links.insert(peer, PeerLink { address, failure, was_receiving, since, message_at, reported });
    }

    pub(crate) fn record_message(&mut self, from: ReplicaId, now: Ticks) {
        if let Some(link) = self.links.get_mut(&from) {
            link.message_at = Some(now);
        }
    }

    pub(crate) fn retain_members(&mut self, configuration: &Configuration) {
        self.links.retain(|id, _| configuration.members.contains_key(id));
    }

    /// Returns whether the last connection attempt to a peer failed.
    pub(crate) fn is_broken(&self, peer: ReplicaId) -> bool {
        self.links.get(&peer).is_some_and(|link| link.failure.is_some())
    }

    /// Returns whether a peer is connected to another process with this replica's ID.
    pub(crate) fn has_duplicate(&self) -> bool {
        self.links.values().any(|link| link.failure.as_ref().is_some_and(|failure| failure.is_duplicate))
    }

    /// Describes the connectivity problem with a peer, if any. Messages from members are expected only if this replica
    /// `is_active`.
    pub(crate) fn link_error(&self, peer: ReplicaId, is_active: bool, now: Ticks) -> Option<LinkProblem> {
        let me = self.me;
        let link = self.links.get(&peer)?;
        let address = &link.address;
        let cause = link.failure.as_ref().map_or("", |failure| &failure.reason);
        let moved_hint = |moved: ReplicaId, other: ReplicaId| {
            format!(
                "if replica {moved} has moved, update its address in peer.replicas on replica {other} and \
                 restart that replica"
            )
        };
        let (problem, hint) = match link.fault(is_active, now)? {
            LinkFault::Down => (
                format!("replica {me} cannot connect to replica {peer} at {address}: {cause}"),
                format!("start replica {peer} if it is down; {}", moved_hint(peer, me)),
            ),
            LinkFault::OutboundDown => (
                format!(
                    "replica {me} receives messages from replica {peer}, but cannot connect to it at {address}: \
                     {cause}"
                ),
                format!(
                    "{}; otherwise check the peer.listen setting, certificate and firewall on replica {peer}",
                    moved_hint(peer, me)
                ),
            ),
            LinkFault::Duplicate => (
                format!("this process is a copy of replica {me}: {cause}"),
                "stop it; to test a restore or to add a replica, see COPIES OF A DISK in d3b-recovery(7)".to_owned(),
            ),
            LinkFault::InboundDown => (
                format!("replica {me} can connect to replica {peer}, but receives no messages from it"),
                format!("{}; otherwise check the log on replica {peer}", moved_hint(me, peer)),
            ),
        };
        Some(LinkProblem { problem, hint })
    }

    /// Logs each fault once when it starts, and again when both directions have recovered.
    pub(crate) fn report(&mut self, is_active: bool, now: Ticks) {
        let mut changed = Vec::new();
        for (peer, link) in &mut self.links {
            let fault = link.fault(is_active, now);
            let works = link.failure.is_none() && is_recent(link.message_at, now);
            if fault != link.reported && (fault.is_some() || works) {
                link.reported = fault;
                changed.push(*peer);
            }
        }
        for peer in changed {
            match self.link_error(peer, is_active, now) {
                Some(LinkProblem { problem, hint }) => tracing::warn!(hint, "{problem}"),
                None => tracing::info!("connectivity between replica {} and replica {peer} is restored", self.me),
            }
        }
    }
}

impl PeerLink {
    /// Returns the current fault, ignoring any that is shorter than a restart.
    fn fault(&self, is_active: bool, now: Ticks) -> Option<LinkFault> {
        match self.failure {
            _ if is_recent(Some(self.since), now) => None,
            Some(DialFailure { is_duplicate: true, .. }) => Some(LinkFault::Duplicate),
            Some(_) if self.was_receiving => Some(LinkFault::OutboundDown),
            Some(_) => Some(LinkFault::Down),
            None => (is_active && !is_recent(self.message_at, now)).then_some(LinkFault::InboundDown),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const PEER: ReplicaId = ReplicaId(3);

    fn dial(links: &mut PeerLinks, failure: Option<&str>, at: u64) {
        let failure = failure.map(|reason| DialFailure { reason: reason.to_owned(), is_duplicate: false });
        links.record_dial(PEER, "db3:8124".to_owned(), failure, Ticks(at));
    }

    fn fault(links: &PeerLinks, at: u64) -> Option<LinkFault> {
        links.links[&PEER].fault(true, Ticks(at))
    }

    #[test]
    fn restart_is_not_reported_as_fault_or_move() {
        let mut links = PeerLinks::new(ReplicaId(1));
        dial(&mut links, None, 0);
        links.record_message(PEER, Ticks(10_000));
        dial(&mut links, Some("refused"), 10_001);
        assert_eq!((links.is_broken(PEER), fault(&links, 12_000)), (true, None));
        dial(&mut links, Some("refused"), 14_000);
        // The restarted peer's first message arrives before this replica has reconnected to it.
        links.record_message(PEER, Ticks(14_100));
        assert_eq!(fault(&links, 14_100), Some(LinkFault::Down));
        dial(&mut links, None, 14_101);
        assert_eq!((links.is_broken(PEER), fault(&links, 14_101)), (false, None));
    }

    #[test]
    fn detects_one_way_failures() {
        let mut links = PeerLinks::new(ReplicaId(1));
        dial(&mut links, Some("refused"), 10_000);
        links.record_message(PEER, Ticks(13_500));
        dial(&mut links, Some("no route"), 14_000);
        assert_eq!(fault(&links, 14_000), Some(LinkFault::OutboundDown));
        dial(&mut links, None, 15_000);
        assert_eq!(fault(&links, 19_000), Some(LinkFault::InboundDown));
        assert_eq!(links.link_error(PEER, false, Ticks(19_000)), None);
    }
}
