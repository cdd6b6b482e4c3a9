//! The handshake on a connection between replicas: each side says which replica it is and of which cluster, and the
//! connecting side says what the connection is for.
//!
//! Each side proves that it knows the cluster's key before the other side believes it. The key itself is never sent.
//! Both sides choose a fresh nonce, so that a recorded handshake cannot be used again.

use std::time::Duration;

use d3b::{ClusterId, ReplicaId};
use hmac::{Hmac, KeyInit as _, Mac as _};
use serde::{Deserialize, Serialize};
use sha2::Sha256;
use tokio::io::{AsyncRead, AsyncWrite, AsyncWriteExt as _};

use super::frame::{self, FrameError, HANDSHAKE_MAX};
use super::key::ClusterKey;

/// How long the accepting side waits for the whole handshake, and before it for that of TLS.
pub(super) const TIMEOUT: Duration = Duration::from_secs(5);
/// The first bytes of every connection. The version of the protocol follows.
const MAGIC: [u8; 3] = *b"d3b";

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum ConnectionPurpose {
    /// Messages from the connecting side.
    Messages,
    /// HTTP requests for blobs from the connecting side.
    Http,
    /// HTTP requests of the connecting side's clients.
    Relay,
}

/// What this replica says about itself, and the key that it proves to know.
#[derive(Debug, Clone)]
pub(super) struct Myself {
    pub(super) replica: ReplicaId,
    /// The newest version of the protocol that it speaks.
    pub(super) version: u8,
    pub(super) cluster: Option<ClusterId>,
    pub(super) http: String,
    pub(super) key: ClusterKey,
}

/// A peer that has proved to know the key.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct VerifiedPeer {
    pub(super) replica: ReplicaId,
    pub(super) http: String,
    /// Whether the accepting side knows that the connecting side was removed from the cluster.
    pub(super) dialer_removed: bool,
}

/// Why a handshake failed.
#[derive(Debug, thiserror::Error)]
pub enum HandshakeError {
    #[error(transparent)]
    Frame(FrameError),
    /// One side has refused the other's certificate, or does not speak TLS.
    #[error("TLS: {}", d3b::tls::describe(.0))]
    Tls(rustls::Error),
    /// Nothing at the peer's address answers, not even by refusing the connection.
    #[error("nothing answers at its address")]
    Silent,
    #[error("the handshake took longer than {0:?}")]
    TimedOut(Duration),
    #[error("the other side is no replica of d3b")]
    Magic,
    /// The side that connects speaks a version that the other side does not know.
    #[error("the other side speaks version {theirs} of the protocol between replicas, and this one version {ours}")]
    Version { theirs: u8, ours: u8 },
    #[error("the other side does not know this cluster's key; give all replicas the same --cluster-key-file")]
    Key,
    #[error("the other side belongs to cluster {theirs}, and this replica to {ours}")]
    Cluster { theirs: ClusterId, ours: ClusterId },
    /// The peer is not the replica that was dialled, or not one that may connect here.
    #[error("the other side is replica {0}, which is not expected here")]
    Unexpected(ReplicaId),
    #[error("the other side refused: {0}")]
    Refused(String),
    /// The accepting side closed the oldest unfinished handshake, because too many were open.
    #[error("too many connections have not finished the handshake, so the oldest one was closed")]
    GaveWay,
    /// Too many connections from replicas are open.
    #[error("too many connections between replicas are open")]
    Crowded,
}

impl HandshakeError {
    /// Whether the peer has sent nothing at all, as when the network is cut. That says nothing about the peer's
    /// process.
    pub(super) fn is_silence(&self) -> bool {
        use std::io::ErrorKind::{HostUnreachable, NetworkUnreachable, TimedOut};
        match self {
            HandshakeError::Silent | HandshakeError::TimedOut(_) => true,
            HandshakeError::Frame(FrameError::Io(error)) => {
                matches!(error.kind(), HostUnreachable | NetworkUnreachable | TimedOut)
            }
            HandshakeError::Frame(_)
            | HandshakeError::Tls(_)
            | HandshakeError::Magic
            | HandshakeError::Version { .. }
            | HandshakeError::Key
            | HandshakeError::Cluster { .. }
            | HandshakeError::Unexpected(_)
            | HandshakeError::Refused(_)
            | HandshakeError::GaveWay
            | HandshakeError::Crowded => false,
        }
    }

    /// A name for the kind of error, without any text that the other side chose. Complaints are counted by it, and the
    /// other side could make up any number of texts.
    pub(super) fn kind(&self) -> &'static str {
        match self {
            HandshakeError::Frame(FrameError::Io(_)) => "io",
            HandshakeError::Frame(FrameError::TooLong { .. }) => "length",
            HandshakeError::Frame(FrameError::Version(_)) => "version",
            HandshakeError::Frame(FrameError::Checksum) => "checksum",
            HandshakeError::Frame(FrameError::Malformed(_)) => "malformed",
            HandshakeError::Frame(FrameError::Trailing(_)) => "trailing",
            HandshakeError::Tls(rustls::Error::InvalidCertificate(_)) => "certificate",
            HandshakeError::Tls(_) => "tls",
            HandshakeError::Silent => "silent",
            HandshakeError::TimedOut(_) => "time",
            HandshakeError::Magic => "magic",
            HandshakeError::Version { .. } => "protocol",
            HandshakeError::Key => "key",
            HandshakeError::Cluster { .. } => "cluster",
            HandshakeError::Unexpected(_) => "unexpected",
            HandshakeError::Refused(_) => "refused",
            HandshakeError::GaveWay => "gave way",
            HandshakeError::Crowded => "crowded",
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
            // With TLS 1.3, the other side's refusal arrives when this side already reads the first frame.
            FrameError::Io(error) => error.into(),
            error => HandshakeError::Frame(error),
        }
    }
}

#[derive(Debug, Serialize, Deserialize)]
struct HandshakeHello {
    magic: [u8; 3],
    version: u8,
    purpose: ConnectionPurpose,
    replica: ReplicaId,
    cluster: Option<ClusterId>,
    http: String,
    nonce: [u8; 32],
}

#[derive(Debug, Serialize, Deserialize)]
enum HandshakeAnswer {
    Hello {
        replica: ReplicaId,
        cluster: Option<ClusterId>,
        http: String,
        nonce: [u8; 32],
        proof: [u8; 32],
    },
    Refused {
        reason: String,
    },
    /// The version in the hello is not known. This is the newest one that is.
    Newest(u8),
}

#[derive(Debug, Serialize, Deserialize)]
struct KeyProof {
    proof: [u8; 32],
}

#[derive(Debug, Serialize, Deserialize)]
enum HandshakeVerdict {
    Welcome,
    Refused {
        reason: String,
    },
    /// The connection is accepted, but the connecting replica is no longer a member.
    WelcomeRemoved,
}

/// What both sides have said. The proofs are made over it.
struct Transcript<'a> {
    hello: &'a HandshakeHello,
    replica: ReplicaId,
    cluster: Option<ClusterId>,
    nonce: &'a [u8; 32],
}

impl Transcript<'_> {
    fn mac(&self, key: &ClusterKey, side: &[u8]) -> Hmac<Sha256> {
        let mut mac = Hmac::<Sha256>::new_from_slice(key.as_bytes()).expect("a key of any length will do");
        mac.update(b"d3b peer handshake v1\0");
        mac.update(side);
        let said = (self.hello, self.replica, self.cluster, self.nonce);
        mac.update(&postcard::to_allocvec(&said).expect("plain data can be written"));
        mac
    }

    fn proof(&self, key: &ClusterKey, side: &[u8]) -> [u8; 32] {
        self.mac(key, side).finalize().into_bytes().into()
    }

    fn check(&self, key: &ClusterKey, side: &[u8], proof: &[u8; 32]) -> Result<(), HandshakeError> {
        self.mac(key, side).verify_slice(proof).map_err(|_| HandshakeError::Key)
    }
}

fn nonce() -> Result<[u8; 32], HandshakeError> {
    let mut nonce = [0; 32];
    getrandom::fill(&mut nonce).map_err(|error| std::io::Error::other(error.to_string()))?;
    Ok(nonce)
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
        // A replica that has no cluster yet may connect to every replica in its list.
        _ => Ok(()),
    }
}

/// The connecting side's part of the handshake; `limit` bounds the whole of it.
pub(super) async fn connect(
    stream: &mut (impl AsyncRead + AsyncWrite + Unpin),
    myself: &Myself,
    version: u8,
    purpose: ConnectionPurpose,
    expected: ReplicaId,
    limit: Duration,
) -> Result<VerifiedPeer, HandshakeError> {
    within(limit, async {
        let Myself { replica, cluster, http, key, .. } = myself.clone();
        let hello = HandshakeHello { magic: MAGIC, version, purpose, replica, cluster, http, nonce: nonce()? };
        stream.write_all(&frame::encode(&hello)).await?;
        let mut body = Vec::new();
        let (replica, cluster, http, nonce, proof) = match frame::read(stream, HANDSHAKE_MAX, &mut body).await? {
            HandshakeAnswer::Hello { replica, cluster, http, nonce, proof } => (replica, cluster, http, nonce, proof),
            HandshakeAnswer::Refused { reason } => return Err(HandshakeError::Refused(reason)),
            HandshakeAnswer::Newest(theirs) => return Err(HandshakeError::Version { theirs, ours: version }),
        };
        let transcript = Transcript { hello: &hello, replica, cluster, nonce: &nonce };
        transcript.check(&key, b"accepts", &proof)?;
        if replica != expected {
            return Err(HandshakeError::Unexpected(replica));
        }
        same_cluster(myself.cluster, cluster)?;
        let proof = KeyProof { proof: transcript.proof(&key, b"connects") };
        stream.write_all(&frame::encode(&proof)).await?;
        match frame::read(stream, HANDSHAKE_MAX, &mut body).await? {
            HandshakeVerdict::Welcome => Ok(VerifiedPeer { replica, http, dialer_removed: false }),
            HandshakeVerdict::WelcomeRemoved => Ok(VerifiedPeer { replica, http, dialer_removed: true }),
            HandshakeVerdict::Refused { reason } => Err(HandshakeError::Refused(reason)),
        }
    })
    .await
}

/// The accepting side's part of the handshake. The other side is told the reason of a refusal.
pub(super) async fn accept(
    stream: &mut (impl AsyncRead + AsyncWrite + Unpin),
    myself: &Myself,
    expected: impl Fn(ReplicaId, Option<ClusterId>) -> bool,
    is_removed: impl Fn(ReplicaId) -> bool,
) -> Result<(VerifiedPeer, ConnectionPurpose), HandshakeError> {
    within(TIMEOUT, async {
        let mut body = Vec::new();
        let hello: HandshakeHello = frame::read(stream, HANDSHAKE_MAX, &mut body).await?;
        let objection = if hello.magic != MAGIC {
            Err(HandshakeError::Magic)
        } else if hello.version > myself.version {
            Err(HandshakeError::Version { theirs: hello.version, ours: myself.version })
        } else if !expected(hello.replica, hello.cluster) {
            Err(HandshakeError::Unexpected(hello.replica))
        } else {
            same_cluster(myself.cluster, hello.cluster)
        };
        if let Err(error) = objection {
            let answer = match error {
                HandshakeError::Version { ours, .. } => HandshakeAnswer::Newest(ours),
                _ => HandshakeAnswer::Refused { reason: error.to_string() },
            };
            stream.write_all(&frame::encode(&answer)).await?;
            return Err(error);
        }
        let nonce = nonce()?;
        let Myself { replica, cluster, http, key, .. } = myself.clone();
        let transcript = Transcript { hello: &hello, replica, cluster, nonce: &nonce };
        let proof = transcript.proof(&key, b"accepts");
        stream.write_all(&frame::encode(&HandshakeAnswer::Hello { replica, cluster, http, nonce, proof })).await?;
        let KeyProof { proof } = frame::read(stream, HANDSHAKE_MAX, &mut body).await?;
        if let Err(error) = transcript.check(&key, b"connects", &proof) {
            stream.write_all(&frame::encode(&HandshakeVerdict::Refused { reason: error.to_string() })).await?;
            return Err(error);
        }
        let dialer_removed = is_removed(hello.replica);
        let verdict = if dialer_removed { HandshakeVerdict::WelcomeRemoved } else { HandshakeVerdict::Welcome };
        stream.write_all(&frame::encode(&verdict)).await?;
        Ok((VerifiedPeer { replica: hello.replica, http: hello.http, dialer_removed }, hello.purpose))
    })
    .await
}

#[cfg(test)]
mod tests {
    use tokio::net::TcpStream;

    use super::*;

    fn myself(replica: u32, cluster: u8, key: &[u8]) -> Myself {
        Myself {
            replica: ReplicaId(replica),
            version: 1,
            cluster: (cluster > 0).then_some(ClusterId([cluster; 16])),
            http: format!("http://replica-{replica}"),
            key: ClusterKey::parse(&key.repeat(8)).unwrap(),
        }
    }

    async fn meet(
        one: Myself,
        other: Myself,
        expected: u32,
    ) -> (Result<VerifiedPeer, HandshakeError>, Result<(VerifiedPeer, ConnectionPurpose), HandshakeError>) {
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let accepting = async {
            let (mut stream, _) = listener.accept().await.unwrap();
            accept(&mut stream, &other, |id, _| id.0 < 4, |_| false).await
        };
        let connecting = async {
            let mut stream = TcpStream::connect(address).await.unwrap();
            connect(&mut stream, &one, 1, ConnectionPurpose::Messages, ReplicaId(expected), TIMEOUT).await
        };
        tokio::join!(connecting, accepting)
    }

    #[tokio::test]
    async fn two_of_one_cluster_meet() {
        let (connected, accepted) = meet(myself(1, 7, b"key"), myself(2, 7, b"key"), 2).await;
        assert_eq!(connected.unwrap().http, "http://replica-2");
        assert_eq!(accepted.unwrap().0.replica, ReplicaId(1));
    }

    #[tokio::test]
    async fn a_replica_without_a_cluster_meets_one_that_has_it() {
        let (connected, accepted) = meet(myself(1, 0, b"key"), myself(2, 7, b"key"), 2).await;
        assert!(connected.is_ok() && accepted.is_ok());
    }

    #[tokio::test]
    async fn another_key_another_cluster_and_unknown_replicas_are_refused() {
        let (connected, accepted) = meet(myself(1, 7, b"key"), myself(2, 7, b"other"), 2).await;
        assert!(matches!(connected, Err(HandshakeError::Key)) && accepted.is_err());
        let (connected, accepted) = meet(myself(1, 7, b"key"), myself(2, 8, b"key"), 2).await;
        assert!(matches!(connected, Err(HandshakeError::Refused(_))));
        assert!(matches!(accepted, Err(HandshakeError::Cluster { .. })));
        let (_, accepted) = meet(myself(9, 7, b"key"), myself(2, 7, b"key"), 2).await;
        assert!(matches!(accepted, Err(HandshakeError::Unexpected(ReplicaId(9)))));
        let (connected, _) = meet(myself(1, 7, b"key"), myself(2, 7, b"key"), 3).await;
        assert!(matches!(connected, Err(HandshakeError::Unexpected(ReplicaId(2)))));
    }

    #[tokio::test]
    async fn an_http_client_is_refused() {
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let accepting = async {
            let (mut stream, _) = listener.accept().await.unwrap();
            accept(&mut stream, &myself(2, 7, b"key"), |_, _| true, |_| false).await
        };
        let connecting = async {
            let mut stream = TcpStream::connect(address).await.unwrap();
            stream.write_all(b"GET / HTTP/1.1\r\nHost: x\r\n\r\n").await.unwrap();
        };
        let ((), accepted) = tokio::join!(connecting, accepting);
        assert!(matches!(accepted, Err(HandshakeError::Frame(FrameError::TooLong { .. }))));
    }
}
