//! Forwards requests to the replica that hosts a transaction, as `POST /transactions` on a peer connection. Bodies are
//! encoded with postcard.

use std::io;
use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;

use bytes::Bytes;
use d3b::{Code, DatabaseName, Operation, Rejection, ReplicaId};
use d3b_driver::transactions::{Finished, TransactionId, not_found};
use http_body_util::{BodyExt as _, Full, Limited};
use hyper::body::Incoming;
use hyper::header::HOST;
use hyper::{Request, StatusCode};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use super::{TransactionAction, TransactionReply};
use crate::services::{Handle, Inner};
use crate::storage::blobs::{Connect, send};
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

/// The peer service's reference to the replica, which starts later and owns the service.
#[derive(Clone, Default)]
pub(crate) struct TransactionService(Arc<OnceLock<Weak<Inner>>>);

impl TransactionService {
    pub fn start(&self, handle: &Handle) {
        self.0.get_or_init(|| Arc::downgrade(&handle.inner));
    }
}

/// Handles a request from a peer.
pub(crate) async fn handle_request(
    request: Request<Incoming>,
    service: &TransactionService,
) -> Result<Bytes, StatusCode> {
    let body = Limited::new(request.into_body(), BODY_BYTES_MAX).collect().await;
    let body = body.map_err(|_| StatusCode::BAD_REQUEST)?.to_bytes();
    let RemoteCall { id, db, time_max, action } = decode(body).await.map_err(|_| StatusCode::BAD_REQUEST)?;
    let reply = match service.0.get().and_then(Weak::upgrade).map(|inner| Handle { inner }) {
        Some(handle) => {
            handle.parts().transactions.act(&handle, id, &db, time_max, std::future::pending(), action).await
        }
        None => Err(not_found()),
    };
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

/// Client for transactions hosted by other replicas.
pub(crate) struct Remote {
    connect: Connect,
}

impl Remote {
    pub fn new(connect: Connect) -> Remote {
        Remote { connect }
    }

    /// Executes an action on a remote transaction.
    ///
    /// # Errors
    ///
    /// Returns the remote replica's error, or `not-ready` if it is unreachable.
    pub(super) async fn act(
        &self,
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
        let reply = async { self.send(id.replica(), encode(call, size).await?).await };
        let reply = tokio::time::timeout(time_max + extra_time + GRACE, reply).await;
        let reply = reply.unwrap_or_else(|_| Err(io::ErrorKind::TimedOut.into()));
        reply.unwrap_or_else(|error| Err(unreachable_host(id, &error)))
    }

    async fn send(&self, to: ReplicaId, body: Bytes) -> io::Result<Result<TransactionReply, Rejection>> {
        let request = Request::post(PATH).header(HOST, "peer").body(Full::new(body));
        let response = send(&self.connect, to, request.map_err(io::Error::other)?).await.map_err(io::Error::other)?;
        if response.status() != StatusCode::OK {
            return Err(io::Error::other(format!("unexpected HTTP status {}", response.status())));
        }
        let body = Limited::new(response.into_body(), BODY_BYTES_MAX).collect().await.map_err(io::Error::other)?;
        decode(body.to_bytes()).await
    }
}
