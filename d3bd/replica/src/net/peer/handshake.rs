//! The peer handshake. Each side states its replica and cluster IDs, and the dialer states the connection's purpose.
//!
//! Both sides authenticate with an HMAC ([RFC 2104](https://www.rfc-editor.org/rfc/rfc2104)) keyed by the cluster key,
//! which is never sent. Each side contributes a fresh nonce to prevent replay.

use std::time::Duration;

use d3b::{ClusterId, ReplicaId};
use hmac::{Hmac, KeyInit as _, Mac as _};
use serde::{Deserialize, Serialize};
use sha2::Sha256;
use tokio::io::{AsyncRead, AsyncWrite, AsyncWriteExt as _};

use super::frame::{self, FrameError, HANDSHAKE_MAX};
use super::key::ClusterKey;

/// The accepting side's timeout for the TLS handshake, and again for this one.
pub(super) const TIMEOUT: Duration = Duration::from_secs(5);
/// The first bytes of every connection, followed by the protocol version.
const MAGIC: [u8; 3] = *b"d3b";

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum ConnectionPurpose {
    /// Messages from the dialer.
    Messages,
    /// HTTP requests from the dialer, such as blob fetches.
    Http,
    /// HTTP requests relayed for the dialer's clients.
    Relay,
    /// One membership request. The dialer need not be a replica.
    Membership,
    /// One request for a database, from a snapshot or for a repair.
    Database,
}

/// A random number that distinguishes two processes with the same replica ID, such as a copy and its original.
pub(super) type ProcessId = u64;

/// This replica's identity and cluster key.
#[derive(Debug, Clone)]
pub(super) struct LocalIdentity {
    pub(super) replica: ReplicaId,
    pub(super) process: ProcessId,
    /// The highest supported protocol version.
    pub(super) version: u8,
    pub(super) cluster: Option<ClusterId>,
    pub(super) http: String,
    pub(super) key: ClusterKey,
}

/// An authenticated peer.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct VerifiedPeer {
    pub(super) replica: ReplicaId,
    pub(super) process: ProcessId,
    pub(super) http: String,
    /// Whether the accepting side reports that the dialer was removed from the cluster.
    pub(super) dialer_removed: bool,
}

/// A handshake failure.
#[derive(Debug, thiserror::Error, strum::IntoStaticStr)]
#[strum(serialize_all = "kebab-case")]
pub enum HandshakeError {
    #[error(transparent)]
    Frame(FrameError),
    /// One side rejected the other's certificate, or does not use TLS.
    #[error("TLS: {}", d3b::tls::describe(.0))]
    Tls(rustls::Error),
    /// The connection attempt got no response, not even a refusal.
    #[error("no response from the peer's address")]
    Silent,
    #[error("handshake timed out after {0:?}")]
    TimedOut(Duration),
    #[error("the peer is not a d3b replica")]
    Magic,
    /// The dialer's protocol version is not supported by the accepting side.
    #[error("protocol version mismatch: the peer uses version {theirs}, this replica uses version {ours}")]
    Version { theirs: u8, ours: u8 },
    #[error("the peer has a different cluster key; give all replicas the same --cluster-key-file")]
    Key,
    #[error("the peer belongs to cluster {theirs}, but this replica belongs to {ours}")]
    Cluster { theirs: ClusterId, ours: ClusterId },
    /// The peer is not the replica that was dialed, or is not allowed to connect.
    #[error("unexpected peer: replica {0}")]
    Unexpected(ReplicaId),
    /// The accepting side has no ID yet.
    #[error("the replica at this address has an empty disk and is waiting to join the cluster")]
    Unassigned,
    /// The accepting side is connected to another process with the dialer's ID, at this address.
    #[error("another process responds as that replica at its address, {0}")]
    Duplicate(String),
    #[error("rejected by the peer: {0}")]
    Refused(String),
    /// The accepting side closed this handshake because too many were pending.
    #[error("too many pending handshakes; closed the oldest")]
    Evicted,
    #[error("too many open peer connections")]
    TooManyConnections,
}

impl HandshakeError {
    /// Identifies the kind of failure, without anything that the peer has chosen.
    pub(super) fn kind(&self) -> &'static str {
        match self {
            HandshakeError::Frame(error) => error.into(),
            HandshakeError::Tls(rustls::Error::InvalidCertificate(_)) => "certificate",
            error => error.into(),
        }
    }

    /// Returns whether the peer sent nothing at all, as in a network partition. This does not imply that its process is
    /// down.
    pub(super) fn is_silence(&self) -> bool {
        use std::io::ErrorKind::{HostUnreachable, NetworkUnreachable, TimedOut};
        match self {
            HandshakeError::Silent | HandshakeError::TimedOut(_) => true,
            HandshakeError::Frame(FrameError::Io(error)) => {
                matches!(error.kind(), HostUnreachable | NetworkUnreachable | TimedOut)
            }
            _ => false,
        }
    }
}

impl From<std::io::Error> for HandshakeError {
    fn from(error: std::io::Error) -> HandshakeError {
        match d3b::tls::error_in(&error) {
            Some(error) => HandshakeError::Tls(error.clone()),
            None => HandshakeError::Frame(error.into()),
        }
    }
}

impl From<FrameError> for HandshakeError {
    fn from(error: FrameError) -> HandshakeError {
        match error {
            // In TLS 1.3, the peer's rejection arrives while this side is already reading the first frame.
            FrameError::Io(error) => error.into(),
            error => HandshakeError::Frame(error),
        }
    }
}

/// What each side states about itself.
#[derive(Debug, Serialize, Deserialize)]
struct Introduction {
    replica: ReplicaId,
    process: ProcessId,
    cluster: Option<ClusterId>,
    http: String,
    nonce: [u8; 32],
}

impl Introduction {
    fn of(myself: &LocalIdentity) -> Introduction {
        let LocalIdentity { replica, process, cluster, .. } = *myself;
        Introduction { replica, process, cluster, http: myself.http.clone(), nonce: d3b::random_bytes() }
    }

    fn verified(self, dialer_removed: bool) -> VerifiedPeer {
        VerifiedPeer { replica: self.replica, process: self.process, http: self.http, dialer_removed }
    }
}

#[derive(Debug, Serialize, Deserialize)]
struct HandshakeHello {
    magic: [u8; 3],
    version: u8,
    purpose: ConnectionPurpose,
    dialer: Introduction,
}

#[derive(Debug, Serialize, Deserialize)]
enum HandshakeResponse {
    Hello {
        listener: Introduction,
        proof: [u8; 32],
    },
    Refused {
        reason: String,
    },
    /// The requested version is unsupported. Carries the highest supported version.
    Newest(u8),
    /// The accepting side has no ID yet.
    Unassigned,
}

#[derive(Debug, Serialize, Deserialize)]
enum HandshakeVerdict {
    Welcome,
    Refused {
        reason: String,
    },
    /// The connection is accepted, but the connecting replica is no longer a member.
    WelcomeRemoved,
    /// See [`HandshakeError::Duplicate`].
    Duplicate(String),
}

/// The encoded handshake data that both proofs cover.
struct Transcript(Vec<u8>);

impl Transcript {
    fn new(hello: &HandshakeHello, listener: &Introduction) -> Transcript {
        let fields = (hello, listener.replica, listener.process, listener.cluster, listener.nonce);
        Transcript(postcard::to_vec(&fields).expect("serialization cannot fail"))
    }

    fn mac(&self, key: &ClusterKey, side: &[u8]) -> Hmac<Sha256> {
        let mac = Hmac::<Sha256>::new_from_slice(key.as_bytes()).expect("HMAC accepts keys of any length");
        mac.chain_update(b"d3b peer handshake v1\0").chain_update(side).chain_update(&self.0)
    }

    fn proof(&self, key: &ClusterKey, side: &[u8]) -> [u8; 32] {
        self.mac(key, side).finalize().into_bytes().into()
    }

    fn check(&self, key: &ClusterKey, side: &[u8], proof: &[u8; 32]) -> Result<(), HandshakeError> {
        self.mac(key, side).verify_slice(proof).map_err(|_| HandshakeError::Key)
    }
}

pub(super) async fn within<T>(
    limit: Duration,
    work: impl Future<Output = Result<T, HandshakeError>>,
) -> Result<T, HandshakeError> {
    tokio::time::timeout(limit, work).await.unwrap_or(Err(HandshakeError::TimedOut(limit)))
}

fn same_cluster(ours: Option<ClusterId>, theirs: Option<ClusterId>) -> Result<(), HandshakeError> {
    match (ours, theirs) {
        (Some(ours), Some(theirs)) if ours != theirs => Err(HandshakeError::Cluster { theirs, ours }),
        // A replica without a cluster may connect to any replica in its list.
        _ => Ok(()),
    }
}

/// Performs the dialer's side of the handshake, with an overall timeout of `limit`.
pub(super) async fn connect(
    stream: &mut (impl AsyncRead + AsyncWrite + Unpin),
    myself: &LocalIdentity,
    version: u8,
    purpose: ConnectionPurpose,
    expected: Option<ReplicaId>,
    limit: Duration,
) -> Result<VerifiedPeer, HandshakeError> {
    debug_assert!(version <= myself.version, "negotiation never raises the version");
    within(limit, async {
        let hello = HandshakeHello { magic: MAGIC, version, purpose, dialer: Introduction::of(myself) };
        stream.write_all(&frame::encode(&hello)).await?;
        let mut body = Vec::new();
        let (listener, proof) = match frame::read(stream, HANDSHAKE_MAX, &mut body).await? {
            HandshakeResponse::Hello { listener, proof } => (listener, proof),
            HandshakeResponse::Refused { reason } => return Err(HandshakeError::Refused(reason)),
            HandshakeResponse::Unassigned => return Err(HandshakeError::Unassigned),
            HandshakeResponse::Newest(theirs) => return Err(HandshakeError::Version { theirs, ours: version }),
        };
        let transcript = Transcript::new(&hello, &listener);
        transcript.check(&myself.key, b"accepts", &proof)?;
        if expected.is_some_and(|expected| listener.replica != expected) {
            return Err(HandshakeError::Unexpected(listener.replica));
        }
        same_cluster(myself.cluster, listener.cluster)?;
        let proof = transcript.proof(&myself.key, b"connects");
        stream.write_all(&frame::encode(&proof)).await?;
        match frame::read(stream, HANDSHAKE_MAX, &mut body).await? {
            HandshakeVerdict::Welcome => Ok(listener.verified(false)),
            HandshakeVerdict::WelcomeRemoved => Ok(listener.verified(true)),
            HandshakeVerdict::Refused { reason } => Err(HandshakeError::Refused(reason)),
            HandshakeVerdict::Duplicate(address) => Err(HandshakeError::Duplicate(address)),
        }
    })
    .await
}

/// Performs the accepting side of the handshake. On rejection, the reason is sent to the dialer. `original` returns the
/// address at which another process has the dialer's ID.
pub(super) async fn accept(
    stream: &mut (impl AsyncRead + AsyncWrite + Unpin),
    myself: &LocalIdentity,
    expected: impl Fn(ReplicaId, Option<ClusterId>) -> bool,
    is_removed: impl Fn(ReplicaId) -> bool,
    original: impl Fn(ReplicaId, ProcessId) -> Option<String>,
) -> Result<(VerifiedPeer, ConnectionPurpose), HandshakeError> {
    within(TIMEOUT, async {
        let mut body = Vec::new();
        let hello: HandshakeHello = frame::read(stream, HANDSHAKE_MAX, &mut body).await?;
        let validation = if hello.magic != MAGIC {
            Err(HandshakeError::Magic)
        } else if hello.version > myself.version {
            Err(HandshakeError::Version { theirs: hello.version, ours: myself.version })
        } else if hello.purpose == ConnectionPurpose::Membership {
            Ok(())
        } else if myself.replica == ReplicaId::UNASSIGNED {
            Err(HandshakeError::Unassigned)
        } else if !expected(hello.dialer.replica, hello.dialer.cluster) {
            Err(HandshakeError::Unexpected(hello.dialer.replica))
        } else {
            same_cluster(myself.cluster, hello.dialer.cluster)
        };
        if let Err(error) = validation {
            let response = match error {
                HandshakeError::Version { ours, .. } => HandshakeResponse::Newest(ours),
                HandshakeError::Unassigned => HandshakeResponse::Unassigned,
                _ => HandshakeResponse::Refused { reason: error.to_string() },
            };
            stream.write_all(&frame::encode(&response)).await?;
            return Err(error);
        }
        let listener = Introduction::of(myself);
        let transcript = Transcript::new(&hello, &listener);
        let proof = transcript.proof(&myself.key, b"accepts");
        stream.write_all(&frame::encode(&HandshakeResponse::Hello { listener, proof })).await?;
        let proof = frame::read(stream, HANDSHAKE_MAX, &mut body).await?;
        if let Err(error) = transcript.check(&myself.key, b"connects", &proof) {
            stream.write_all(&frame::encode(&HandshakeVerdict::Refused { reason: error.to_string() })).await?;
            return Err(error);
        }
        if let Some(address) = original(hello.dialer.replica, hello.dialer.process) {
            stream.write_all(&frame::encode(&HandshakeVerdict::Duplicate(address.clone()))).await?;
            return Err(HandshakeError::Duplicate(address));
        }
        let dialer_removed = is_removed(hello.dialer.replica);
        let verdict = if dialer_removed { HandshakeVerdict::WelcomeRemoved } else { HandshakeVerdict::Welcome };
        stream.write_all(&frame::encode(&verdict)).await?;
        Ok((hello.dialer.verified(dialer_removed), hello.purpose))
    })
    .await
}

#[cfg(test)]
mod tests {
    use tokio::net::TcpStream;

    use super::*;

    fn myself(replica: u32, cluster: u8, key: &[u8]) -> LocalIdentity {
        LocalIdentity {
            process: 1,
            replica: ReplicaId(replica),
            version: 1,
            cluster: (cluster > 0).then_some(ClusterId([cluster; 16])),
            http: format!("http://replica-{replica}"),
            key: ClusterKey::parse(&key.repeat(8)).unwrap(),
        }
    }

    async fn handshake(
        one: LocalIdentity,
        other: LocalIdentity,
        expected: u32,
    ) -> (Result<VerifiedPeer, HandshakeError>, Result<(VerifiedPeer, ConnectionPurpose), HandshakeError>) {
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let accepting = async {
            let (mut stream, _) = listener.accept().await.unwrap();
            accept(&mut stream, &other, |id, _| id.0 < 4, |_| false, |_, _| None).await
        };
        let connecting = async {
            let mut stream = TcpStream::connect(address).await.unwrap();
            connect(&mut stream, &one, 1, ConnectionPurpose::Messages, Some(ReplicaId(expected)), TIMEOUT).await
        };
        tokio::join!(connecting, accepting)
    }

    #[tokio::test]
    async fn accepts_peer_in_same_cluster() {
        let (connected, accepted) = handshake(myself(1, 7, b"key"), myself(2, 7, b"key"), 2).await;
        assert_eq!(connected.unwrap().http, "http://replica-2");
        assert_eq!(accepted.unwrap().0.replica, ReplicaId(1));
    }

    #[tokio::test]
    async fn accepts_peer_without_cluster() {
        let (connected, accepted) = handshake(myself(1, 0, b"key"), myself(2, 7, b"key"), 2).await;
        assert!(connected.is_ok() && accepted.is_ok());
    }

    #[tokio::test]
    async fn rejects_wrong_key_wrong_cluster_and_unknown_replica() {
        let (connected, accepted) = handshake(myself(1, 7, b"key"), myself(2, 7, b"other"), 2).await;
        assert!(matches!(connected, Err(HandshakeError::Key)) && accepted.is_err());
        let (connected, accepted) = handshake(myself(1, 7, b"key"), myself(2, 8, b"key"), 2).await;
        assert!(matches!(connected, Err(HandshakeError::Refused(_))));
        assert!(matches!(accepted, Err(HandshakeError::Cluster { .. })));
        let (_, accepted) = handshake(myself(9, 7, b"key"), myself(2, 7, b"key"), 2).await;
        assert!(matches!(accepted, Err(HandshakeError::Unexpected(ReplicaId(9)))));
        let (connected, _) = handshake(myself(1, 7, b"key"), myself(2, 7, b"key"), 3).await;
        assert!(matches!(connected, Err(HandshakeError::Unexpected(ReplicaId(2)))));
    }

    #[tokio::test]
    async fn rejects_http_client() {
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let accepting = async {
            let (mut stream, _) = listener.accept().await.unwrap();
            accept(&mut stream, &myself(2, 7, b"key"), |_, _| true, |_| false, |_, _| None).await
        };
        let connecting = async {
            let mut stream = TcpStream::connect(address).await.unwrap();
            stream.write_all(b"GET / HTTP/1.1\r\nHost: x\r\n\r\n").await.unwrap();
        };
        let ((), accepted) = tokio::join!(connecting, accepting);
        assert!(matches!(accepted, Err(HandshakeError::Frame(FrameError::TooLong { .. }))));
    }
}
