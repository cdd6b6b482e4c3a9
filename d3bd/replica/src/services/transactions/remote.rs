//! Forwards requests to the replica that hosts a transaction, as `POST /transactions` on a peer connection. Bodies are
//! encoded with postcard.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use d3b::{Code, DatabaseName, Effect, Operation, Rejection};
use d3b_driver::transactions::TransactionId;
use http_body_util::{BodyExt as _, Limited};
use hyper::body::Incoming;
use hyper::{Request, StatusCode};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use super::executor::{Executor, Thread};
use super::{TransactionAction, TransactionReply, encode_within};
use crate::net::http_client::PeerConnector;
use crate::tasks::blocking::{blocking, blocking_if};

/// Path of the transaction endpoint.
pub(crate) const PATH: &str = "/transactions";
/// Maximum body size in bytes. Statement results and whole transactions are limited to less than this.
const BODY_BYTES_MAX: usize = Operation::LARGE_BYTES_MAX as usize;
/// Larger bodies are encoded and decoded off the async threads, which also carry consensus messages.
const INLINE_BYTES_MAX: usize = 16 << 10;
/// Extra time allowed to the hosting replica beyond the request's timeout.
const GRACE: Duration = Duration::from_secs(5);

#[derive(Debug, Serialize, Deserialize)]
struct RemoteCall {
    id: TransactionId,
    db: DatabaseName,
    time_max: Duration,
    action: TransactionAction,
}

/// Handles a request from a peer.
pub(crate) async fn handle_request(request: Request<Incoming>, executor: &Arc<Executor>) -> Result<Bytes, StatusCode> {
    let body = Limited::new(request.into_body(), BODY_BYTES_MAX).collect().await;
    let body = body.map_err(|_| StatusCode::BAD_REQUEST)?.to_bytes();
    let RemoteCall { id, db, time_max, action } = decode(body).await.map_err(|_| StatusCode::BAD_REQUEST)?;
    let reply = executor.act(id, &db, time_max, std::future::pending(), Thread::Peer, action).await;
    encode(reply).await.map_err(|_| StatusCode::INTERNAL_SERVER_ERROR)
}

async fn encode(value: impl Serialize + Send + 'static) -> io::Result<Bytes> {
    if let Some(encoded) = encode_within(&value, INLINE_BYTES_MAX) {
        return Ok(encoded.into());
    }
    blocking(move || postcard::to_vec(&value)).await?.map(Bytes::from).map_err(io::Error::other)
}

async fn decode<T: DeserializeOwned + Send + 'static>(body: Bytes) -> io::Result<T> {
    let decoded = blocking_if(body.len() > INLINE_BYTES_MAX, move || postcard::from_bytes(&body));
    decoded.await.map_err(io::Error::other)?.map_err(|error| io::Error::other(d3b::EncodingError::from(error)))
}

pub(super) fn unreachable_host(id: &TransactionId, cause: &dyn std::fmt::Display) -> Rejection {
    let detail = format!("cannot reach replica {}, which hosts this transaction: {cause}", id.replica());
    // The request may have arrived.
    Rejection { effect: Effect::Unknown, ..Rejection::new(Code::NotReady, detail) }
        .with_hint("roll back, and start a new transaction")
}

/// Executes an action on a remote transaction.
///
/// # Errors
///
/// Returns the remote replica's error, or `not-ready` if it is unreachable.
pub(super) async fn act(
    peers: &PeerConnector,
    id: &TransactionId,
    db: &DatabaseName,
    time_max: Duration,
    action: TransactionAction,
) -> Result<TransactionReply, Rejection> {
    let extra_time = if let TransactionAction::Run(request) = &action {
        // The statement may first wait for a long write, and then be one itself.
        request.busy_timeout.unwrap_or_default().max(time_max) + 2 * request.extension
    } else {
        Duration::ZERO
    };
    let call = RemoteCall { id: *id, db: db.clone(), time_max, action };
    let reply = async { decode(peers.call(id.replica(), PATH, encode(call).await?, BODY_BYTES_MAX).await?).await };
    let reply = tokio::time::timeout(time_max + extra_time + GRACE, reply).await;
    let reply = reply.unwrap_or_else(|_| Err(io::ErrorKind::TimedOut.into()));
    reply.unwrap_or_else(|error| Err(unreachable_host(id, &error)))
}
