//! Connections that carry one request and one response. Both are JSON, so that builds of different versions understand
//! each other.

use std::time::Duration;

use d3b::ReplicaId;
use serde::Serialize;
use serde::de::DeserializeOwned;
use tokio::io::{AsyncRead, AsyncWrite, AsyncWriteExt as _};
use tokio::net::TcpStream;

use super::frame;
use super::handshake::{self, ConnectionPurpose, HandshakeError, LocalIdentity};
use super::key::ClusterKey;
use crate::net::tls::Certificates;

/// Every build supports this protocol version.
const VERSION: u8 = 1;
const BODY_MAX: usize = 16 << 20;
/// Includes the DNS lookup.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);

/// Sends a membership request to whichever replica listens at `address`. The caller must set an overall timeout.
pub(crate) async fn call<Q: Serialize, R: DeserializeOwned>(
    address: &str,
    key: &ClusterKey,
    tls: Option<&Certificates>,
    request: &Q,
) -> Result<R, HandshakeError> {
    let stream = tokio::time::timeout(CONNECT_TIMEOUT, TcpStream::connect(address)).await;
    let stream = stream.map_err(|_| HandshakeError::Silent)??;
    stream.set_nodelay(true)?;
    let mut stream = match tls {
        None => tokio_util::either::Either::Left(stream),
        Some(tls) => tokio_util::either::Either::Right(Box::new(tls.connect_peer(stream, address).await?)),
    };
    let myself = LocalIdentity {
        replica: ReplicaId::UNASSIGNED,
        process: 0,
        version: VERSION,
        cluster: None,
        http: String::new(),
        key: key.clone(),
    };
    let purpose = ConnectionPurpose::Membership;
    match handshake::connect(&mut stream, &myself, VERSION, purpose, None, handshake::TIMEOUT).await {
        // An HTTP response or a TLS alert, read as a frame length.
        Err(HandshakeError::Frame(frame::FrameError::TooLong { .. })) => {
            let reason = "this is not a replica's peer port, or it requires peer.tls";
            return Err(std::io::Error::other(reason).into());
        }
        result => result?,
    };
    write(&mut stream, request).await?;
    read(&mut stream).await
}

/// Reads a request from an accepted stream and writes the handler's response. The caller must set a timeout.
pub(crate) async fn respond<Q: DeserializeOwned, R: Serialize, F: Future<Output = R>>(
    mut stream: impl AsyncRead + AsyncWrite + Unpin,
    handler: impl FnOnce(Q) -> F,
) -> Result<(), HandshakeError> {
    let request = read(&mut stream).await?;
    let response = handler(request).await;
    write(&mut stream, &response).await
}

async fn write(stream: &mut (impl AsyncWrite + Unpin), value: &impl Serialize) -> Result<(), HandshakeError> {
    let json = serde_json::to_string(value).map_err(std::io::Error::other)?;
    stream.write_all(&frame::encode(&json)).await?;
    Ok(stream.flush().await?)
}

async fn read<T: DeserializeOwned>(stream: &mut (impl AsyncRead + Unpin)) -> Result<T, HandshakeError> {
    let json: String = frame::read(stream, BODY_MAX, &mut Vec::new()).await?;
    Ok(serde_json::from_str(&json).map_err(std::io::Error::other)?)
}
