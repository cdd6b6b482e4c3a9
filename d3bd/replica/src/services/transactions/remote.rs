//! Forwards requests to the replica that hosts a transaction, as `POST /transactions` on a peer connection. Bodies are
//! encoded with postcard.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use d3b::{Code, DatabaseName, Operation, Rejection};
use d3b_driver::transactions::{Finished, TransactionId};
use http_body_util::{BodyExt as _, Limited};
use hyper::body::Incoming;
use hyper::{Request, StatusCode};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use super::executor::Executor;
use super::{TransactionAction, TransactionReply};
use crate::net::http_client::PeerConnector;
use crate::tasks::blocking::blocking_if;

/// Path of the transaction endpoint.
pub(crate) const PATH: &str = "/transactions";
/// Maximum body size in bytes. Statement results and whole transactions are limited to less than this.
const BODY_BYTES_MAX: usize = Operation::LARGE_BYTES_MAX as usize;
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
    let reply = executor.act(id, &db, time_max, std::future::pending(), action).await;
    let size = match &reply {
        Ok(TransactionReply::Finished(Finished::Writes(transaction))) => {
            transaction.steps.iter().map(|step| step.statement.memory_size()).sum()
        }
        _ => 0,
    };
    encode(reply, size).await.map_err(|_| StatusCode::INTERNAL_SERVER_ERROR)
}

/// Encodes a body of roughly `size` bytes. Large ones are encoded off the async threads.
async fn encode(value: impl Serialize + Send + 'static, size: usize) -> io::Result<Bytes> {
    let encoded = blocking_if(size > Operation::INLINE_BYTES_MAX, move || postcard::to_allocvec(&value));
    encoded.await.map_err(io::Error::other)?.map(Bytes::from).map_err(io::Error::other)
}

async fn decode<T: DeserializeOwned + Send + 'static>(body: Bytes) -> io::Result<T> {
    let decoded = blocking_if(body.len() > Operation::INLINE_BYTES_MAX / 8, move || postcard::from_bytes(&body));
    decoded.await.map_err(io::Error::other)?.map_err(io::Error::other)
}

pub(super) fn unreachable_host(id: &TransactionId, cause: &dyn std::fmt::Display) -> Rejection {
    let detail = format!("cannot reach replica {}, which hosts this transaction: {cause}", id.replica());
    Rejection::new(Code::NotReady, detail).with_hint("start a new transaction")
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
    let (extra_time, size) = if let TransactionAction::Run(request) = &action {
        // The statement may first wait for a long write, and then be one itself.
        (request.busy_timeout.unwrap_or(time_max) + 2 * request.extension, request.statement.memory_size())
    } else {
        (Duration::ZERO, 0)
    };
    let call = RemoteCall { id: *id, db: db.clone(), time_max, action };
    let reply =
        async { decode(peers.call(id.replica(), PATH, encode(call, size).await?, BODY_BYTES_MAX).await?).await };
    let reply = tokio::time::timeout(time_max + extra_time + GRACE, reply).await;
    let reply = reply.unwrap_or_else(|_| Err(io::ErrorKind::TimedOut.into()));
    reply.unwrap_or_else(|error| Err(unreachable_host(id, &error)))
}
