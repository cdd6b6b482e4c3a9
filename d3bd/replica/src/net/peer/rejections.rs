//! Logs failed peer connections.

use std::net::IpAddr;

use d3b::ReplicaId;

use super::handshake::HandshakeError;

/// The other side of a connection.
#[derive(Debug, Clone, Copy)]
pub(super) enum Subject {
    Unauthenticated(IpAddr),
    Replica(ReplicaId),
}

/// Logs a warning, unless it is a repeat.
pub(super) fn warn(subject: Subject, error: &HandshakeError) {
    let hint = hint(error);
    // The number of distinct warnings is limited per call site. One host must not use them up by varying its error.
    match subject {
        Subject::Unauthenticated(address) => {
            let recurring = format!("{address} {}", error.kind());
            tracing::warn!(%address, %error, hint, recurring, "connection from an unknown host rejected");
        }
        Subject::Replica(id) => tracing::warn!(%error, hint, recurring = true, "connection with replica {id} rejected"),
    }
}

fn hint(error: &HandshakeError) -> Option<&'static str> {
    match error {
        HandshakeError::Tls(_) => Some(
            "every replica needs an unexpired peer.tls.cert that is valid for its peer address and signed by a CA in \
             the others' peer.tls.ca",
        ),
        HandshakeError::Duplicate(_) => {
            Some("unless that replica has just restarted, this host runs a copy of its disk, which should be stopped")
        }
        HandshakeError::Cluster { .. } => {
            Some("check the peer addresses, and that replica.data_dir is the right directory")
        }
        _ => None,
    }
}
