//! Rate-limited logging of failed peer connections.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::time::{Duration, Instant};

use d3b::ReplicaId;

use super::handshake::HandshakeError;

/// A warning is logged again only after it has been absent for this long.
const INTERVAL: Duration = Duration::from_secs(60);
/// Maximum number of recent warnings about unauthenticated hosts. They can use any number of addresses, and
/// must neither flood the log nor crowd out warnings about replicas.
const UNAUTHENTICATED_MAX: usize = 32;

/// The subject of a warning.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, derive_more::Display)]
pub(super) enum Subject {
    /// An unauthenticated host.
    #[display("unknown host {_0}")]
    Unauthenticated(IpAddr),
    /// No particular peer.
    #[display("unknown")]
    Unknown,
    #[display("replica {_0}")]
    Replica(ReplicaId),
}

/// The failures that occurred within the last [`INTERVAL`].
#[derive(Debug, Default)]
pub(super) struct RecentWarnings {
    recent: BTreeMap<(Subject, &'static str), Instant>,
}

impl RecentWarnings {
    /// Logs a warning unless the same failure occurred within the last [`INTERVAL`].
    pub(super) fn warn(&mut self, subject: Subject, address: Option<SocketAddr>, error: &HandshakeError) {
        if !self.is_due(subject, error.kind(), Instant::now()) {
            return;
        }
        let hint = hint(error);
        match address {
            Some(address) => tracing::warn!(peer = %subject, %address, %error, hint, "peer connection rejected"),
            None => tracing::warn!(peer = %subject, %error, hint, "peer connection rejected"),
        }
    }

    fn is_due(&mut self, subject: Subject, kind: &'static str, now: Instant) -> bool {
        self.recent.retain(|_, at| now.duration_since(*at) < INTERVAL);
        if let Some(at) = self.recent.get_mut(&(subject, kind)) {
            *at = now;
            return false;
        }
        let is_unauthenticated = |subject: &Subject| matches!(subject, Subject::Unauthenticated(_));
        let unauthenticated = self.recent.keys().filter(|(subject, _)| is_unauthenticated(subject)).count();
        if is_unauthenticated(&subject) && unauthenticated >= UNAUTHENTICATED_MAX {
            return false;
        }
        // The map stays small: there are few replicas and error kinds, and unauthenticated hosts are capped.
        self.recent.insert((subject, kind), now);
        true
    }
}

fn hint(error: &HandshakeError) -> Option<&'static str> {
    match error {
        HandshakeError::Tls(_) => Some(
            "every replica needs an unexpired peer.tls.cert that is valid for its peer address and signed by a CA in \
             the others' peer.tls.ca",
        ),
        HandshakeError::Cluster { .. } => {
            Some("check the peer addresses, and that replica.data_dir is the right directory")
        }
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn limits_warnings_about_unauthenticated_hosts() {
        let mut warnings = RecentWarnings::default();
        let now = Instant::now();
        let logged = |n: u8| warnings.is_due(Subject::Unauthenticated(IpAddr::from([10, 0, 0, n])), "key", now);
        assert_eq!((0..=255).map(logged).filter(|due| *due).count(), UNAUTHENTICATED_MAX);
        let replica = Subject::Replica(ReplicaId(2));
        assert!(warnings.is_due(replica, "key", now));
        assert!(!warnings.is_due(replica, "key", now + INTERVAL / 2));
        assert!(warnings.is_due(replica, "length", now));
        assert!(!warnings.is_due(replica, "key", now + INTERVAL));
        assert!(warnings.is_due(replica, "key", now + INTERVAL * 2));
    }
}
