//! Logs refused connections, at a bounded rate.

use std::collections::BTreeMap;
use std::fmt;
use std::net::{IpAddr, SocketAddr};
use std::time::{Duration, Instant};

use d3b::ReplicaId;

use super::handshake::HandshakeError;

/// The same complaint is logged once in this time.
const INTERVAL: Duration = Duration::from_secs(10);
/// How many complaints about hosts that are not known to be replicas are logged within [`INTERVAL`]. Such hosts can
/// have any address. They must not fill the log, and complaints about replicas must still be logged.
const STRANGERS_MAX: usize = 32;

/// Subject of a complaint.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Who {
    /// A host that has not proved to be a replica.
    Stranger(IpAddr),
    /// The error concerns no particular peer.
    Anybody,
    Replica(ReplicaId),
}

impl fmt::Display for Who {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Who::Stranger(address) => write!(f, "unknown host {address}"),
            Who::Anybody => write!(f, "unknown"),
            Who::Replica(id) => write!(f, "replica {id}"),
        }
    }
}

/// The complaints that were logged within the last [`INTERVAL`].
#[derive(Debug, Default)]
pub(super) struct RecentWarnings {
    recent: BTreeMap<(Who, &'static str), Instant>,
}

impl RecentWarnings {
    /// Logs a complaint, unless the same one was logged within the last [`INTERVAL`].
    pub(super) fn complain(&mut self, who: Who, address: Option<SocketAddr>, error: &HandshakeError) {
        if !self.is_due(who, error.kind(), Instant::now()) {
            return;
        }
        match address {
            Some(address) => tracing::warn!(peer = %who, %address, %error, "a connection between replicas was refused"),
            None => tracing::warn!(peer = %who, %error, "a connection between replicas was refused"),
        }
    }

    fn is_due(&mut self, who: Who, kind: &'static str, now: Instant) -> bool {
        self.recent.retain(|_, at| now.duration_since(*at) < INTERVAL);
        let is_stranger = |who: &Who| matches!(who, Who::Stranger(_));
        let strangers = self.recent.keys().filter(|(who, _)| is_stranger(who)).count();
        if is_stranger(&who) && strangers >= STRANGERS_MAX {
            return false;
        }
        // This map stays small: there are few replicas, few kinds of errors, and a bound for all other hosts.
        match self.recent.entry((who, kind)) {
            std::collections::btree_map::Entry::Occupied(_) => false,
            std::collections::btree_map::Entry::Vacant(place) => {
                place.insert(now);
                true
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn complaints_about_unknown_hosts_are_bounded() {
        let mut complaints = RecentWarnings::default();
        let now = Instant::now();
        let logged = |n: u8| complaints.is_due(Who::Stranger(IpAddr::from([10, 0, 0, n])), "key", now);
        assert_eq!((0..=255).map(logged).filter(|due| *due).count(), STRANGERS_MAX);
        let replica = Who::Replica(ReplicaId(2));
        assert!(complaints.is_due(replica, "key", now));
        assert!(!complaints.is_due(replica, "key", now + INTERVAL / 2));
        assert!(complaints.is_due(replica, "length", now));
        assert!(complaints.is_due(replica, "key", now + INTERVAL));
    }
}
