//! Finds what is wrong with the connections between this replica and the others, and says what helps.
//!
//! Each replica sends on a connection that it has opened itself. So one direction can work while the other does not, as
//! after a move to an address that the others do not know.

use std::collections::BTreeMap;

use d3b::ReplicaId;
use d3b::api::LinkProblem;
use d3b_paxos::types::{Configuration, Ticks};

use crate::peers::is_recent;

/// The links to all replicas to which this one has tried to connect.
#[derive(Debug)]
pub(crate) struct PeerLinks {
    me: ReplicaId,
    links: BTreeMap<ReplicaId, PeerLink>,
}

/// Both directions between this replica and one peer.
#[derive(Debug)]
struct PeerLink {
    /// The address of the last attempt to connect.
    address: String,
    /// Why that attempt failed; `None` if it succeeded.
    failure: Option<String>,
    /// Whether messages of the peer were coming at the time of that attempt.
    was_heard: bool,
    /// Since when attempts have failed without a break, or succeeded.
    since: Ticks,
    /// When the last message of the peer came, on any connection.
    message_at: Option<Ticks>,
    /// The fault that the log has reported last.
    reported: Option<LinkFault>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum LinkFault {
    /// Neither direction works.
    Down,
    /// Messages of the peer come, but this replica cannot connect to it.
    CannotAnswer,
    /// This replica is connected to the peer, but no message of the peer comes.
    GetsNoAnswer,
}

impl PeerLinks {
    pub(crate) fn new(me: ReplicaId) -> PeerLinks {
        PeerLinks { me, links: BTreeMap::new() }
    }

    pub(crate) fn note_dial(&mut self, peer: ReplicaId, address: String, failure: Option<String>, now: Ticks) {
        let last = self.links.get(&peer);
        let (message_at, reported) = last.map_or((None, None), |last| (last.message_at, last.reported));
        let since = last.filter(|last| last.failure.is_some() == failure.is_some()).map_or(now, |last| last.since);
        let was_heard = is_recent(message_at, now);
        self.links.insert(peer, PeerLink { address, failure, was_heard, since, message_at, reported });
    }

    pub(crate) fn note_message(&mut self, from: ReplicaId, now: Ticks) {
        if let Some(link) = self.links.get_mut(&from) {
            link.message_at = Some(now);
        }
    }

    pub(crate) fn retain_members(&mut self, configuration: &Configuration) {
        self.links.retain(|id, _| configuration.members.contains_key(id));
    }

    /// Whether messages to a peer are known to get lost.
    pub(crate) fn is_broken(&self, peer: ReplicaId) -> bool {
        self.links.get(&peer).is_some_and(|link| link.failure.is_some())
    }

    /// What is wrong between this replica and a peer. Members owe messages only to a replica that `takes_part`.
    pub(crate) fn problem(&self, peer: ReplicaId, takes_part: bool, now: Ticks) -> Option<LinkProblem> {
        let me = self.me;
        let link = self.links.get(&peer)?;
        let address = &link.address;
        let cause = link.failure.as_deref().unwrap_or_default();
        let tell = |moved: ReplicaId, other: ReplicaId| {
            format!(
                "if replica {moved} has moved, put its address into peer.replicas on replica {other} and restart that"
            )
        };
        let (problem, hint) = match link.fault(takes_part, now)? {
            LinkFault::Down => (
                format!("replica {me} cannot connect to replica {peer} at {address}: {cause}"),
                format!("start replica {peer} if it is down; {}", tell(peer, me)),
            ),
            LinkFault::CannotAnswer => (
                format!("replica {me} hears replica {peer}, but cannot connect to it at {address}: {cause}"),
                format!("{}; else check peer.listen, certificate and firewall of replica {peer}", tell(peer, me)),
            ),
            LinkFault::GetsNoAnswer => (
                format!("replica {me} connects to replica {peer}, but gets no message from it"),
                format!("{}; else read the log of replica {peer}", tell(me, peer)),
            ),
        };
        Some(LinkProblem { problem, hint })
    }

    /// Logs each fault when it begins, and when both directions work again.
    pub(crate) fn report(&mut self, takes_part: bool, now: Ticks) {
        let mut changed = Vec::new();
        for (peer, link) in &mut self.links {
            let fault = link.fault(takes_part, now);
            let works = link.failure.is_none() && is_recent(link.message_at, now);
            if fault != link.reported && (fault.is_some() || works) {
                link.reported = fault;
                changed.push(*peer);
            }
        }
        for peer in changed {
            match self.problem(peer, takes_part, now) {
                Some(LinkProblem { problem, hint }) => tracing::warn!(hint, "{problem}"),
                None => tracing::info!("replica {} and replica {peer} reach each other", self.me),
            }
        }
    }
}

impl PeerLink {
    /// A fault counts when it has lasted for longer than a restart takes.
    fn fault(&self, takes_part: bool, now: Ticks) -> Option<LinkFault> {
        match self.failure {
            _ if is_recent(Some(self.since), now) => None,
            Some(_) if self.was_heard => Some(LinkFault::CannotAnswer),
            Some(_) => Some(LinkFault::Down),
            None => (takes_part && !is_recent(self.message_at, now)).then_some(LinkFault::GetsNoAnswer),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const PEER: ReplicaId = ReplicaId(3);

    fn dial(links: &mut PeerLinks, failure: Option<&str>, at: u64) {
        links.note_dial(PEER, "db3:8124".to_owned(), failure.map(str::to_owned), Ticks(at));
    }

    fn fault(links: &PeerLinks, at: u64) -> Option<LinkFault> {
        links.links[&PEER].fault(true, Ticks(at))
    }

    #[test]
    fn a_restart_is_no_fault_and_a_return_is_not_taken_for_a_move() {
        let mut links = PeerLinks::new(ReplicaId(1));
        dial(&mut links, None, 0);
        links.note_message(PEER, Ticks(10_000));
        dial(&mut links, Some("refused"), 10_001);
        assert_eq!((links.is_broken(PEER), fault(&links, 12_000)), (true, None));
        dial(&mut links, Some("refused"), 14_000);
        // The first message of the new process comes before this replica has connected to it.
        links.note_message(PEER, Ticks(14_100));
        assert_eq!(fault(&links, 14_100), Some(LinkFault::Down));
        dial(&mut links, None, 14_101);
        assert_eq!((links.is_broken(PEER), fault(&links, 14_101)), (false, None));
    }

    #[test]
    fn each_direction_can_fail_alone() {
        let mut links = PeerLinks::new(ReplicaId(1));
        dial(&mut links, Some("refused"), 10_000);
        links.note_message(PEER, Ticks(13_500));
        dial(&mut links, Some("no route"), 14_000);
        assert_eq!(fault(&links, 14_000), Some(LinkFault::CannotAnswer));
        dial(&mut links, None, 15_000);
        assert_eq!(fault(&links, 19_000), Some(LinkFault::GetsNoAnswer));
        assert_eq!(links.problem(PEER, false, Ticks(19_000)), None);
    }
}
