//! Forwards requests to the replica that hosts a transaction, as `POST /transactions` on a peer connection. Bodies are
//! encoded with postcard.

use std::io;
use std::time::Duration;

use bytes::Bytes;
use d3b::sql::Sql;
use d3b::{Code, DatabaseName, Operation, Rejection, ReplicaId, StatementResult};
use d3b_engine::overlay::StepResult;
use d3b_engine::reader::Inspection;
use http_body_util::{BodyExt as _, Full, Limited};
use hyper::body::Incoming;
use hyper::header::HOST;
use hyper::{Request, StatusCode};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use super::{Finished, StatementRequest, TransactionId, Transactions};
use crate::storage::blobs::{Connect, send};
use crate::tasks::blocking::blocking_if;

/// Path of the transaction endpoint.
pub(crate) const PATH: &str = "/transactions";
/// Maximum body size in bytes. Statement results and whole transactions are limited to less than this.
const BODY_BYTES_MAX: usize = Operation::LARGE_BYTES_MAX as usize;
/// Extra time allowed to the hosting replica beyond the request's timeout.
const GRACE: Duration = Duration::from_secs(5);

/// An operation on an open transaction.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum TransactionAction {
    Run(StatementRequest),
    Finish,
    /// Its commit was never proposed.
    Reopen,
    Committed,
    /// Its commit was rejected.
    Fail(Rejection),
    RollBack,
    Inspect {
        sql: Sql,
    },
}

#[derive(Debug, Serialize, Deserialize)]
struct RemoteCall {
    id: TransactionId,
    db: DatabaseName,
    time_max: Duration,
    action: TransactionAction,
}

/// The response to a [`TransactionAction`].
#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum TransactionReply {
    Ran { result: Result<StatementResult, Rejection>, open: bool },
    Incomplete(d3b::functions::MissingResults),
    Finished(Finished),
    RolledBack { may_commit: bool },
    Done,
    Inspected(Option<Inspection>),
}

impl Transactions {
    /// Executes an action on a local transaction. `cancelled` interrupts a running statement.
    ///
    /// # Errors
    ///
    /// Fails if the transaction is not open on this replica or the action is rejected.
    pub async fn act(
        &self,
        id: &TransactionId,
        db: &DatabaseName,
        time_max: Duration,
        cancelled: impl Future<Output = ()>,
        action: TransactionAction,
    ) -> Result<TransactionReply, Rejection> {
        Ok(match action {
            TransactionAction::Run(request) => match self.run(id, db, request, time_max, cancelled).await? {
                Ok(StepResult { result, open }) => TransactionReply::Ran { result, open },
                Err(missing) => TransactionReply::Incomplete(missing),
            },
            TransactionAction::Finish => TransactionReply::Finished(self.finish(id, db, time_max).await?),
            TransactionAction::Inspect { sql } => {
                TransactionReply::Inspected(self.inspect(id, db, sql, time_max).await?)
            }
            TransactionAction::Reopen => self.reopen(id, db).map(|()| TransactionReply::Done)?,
            TransactionAction::RollBack => TransactionReply::RolledBack { may_commit: self.roll_back(id, db)? },
            TransactionAction::Committed => {
                self.committed(id);
                TransactionReply::Done
            }
            TransactionAction::Fail(rejection) => {
                self.fail(id, rejection);
                TransactionReply::Done
            }
        })
    }
}

/// Handles a request from a peer.
pub(crate) async fn handle_request(
    request: Request<Incoming>,
    transactions: &Transactions,
) -> Result<Bytes, StatusCode> {
    let body = Limited::new(request.into_body(), BODY_BYTES_MAX).collect().await;
    let body = body.map_err(|_| StatusCode::BAD_REQUEST)?.to_bytes();
    let RemoteCall { id, db, time_max, action } = decode(body).await.map_err(|_| StatusCode::BAD_REQUEST)?;
    let reply = transactions.act(&id, &db, time_max, std::future::pending(), action).await;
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

pub(crate) fn unreachable_host(id: &TransactionId, cause: &dyn std::fmt::Display) -> Rejection {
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
    pub async fn act(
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
