//! Forwards requests to the replica that hosts a transaction, as `POST /transactions` on a peer connection. Bodies are
//! encoded with postcard.

use std::io;
use std::time::Duration;

use bytes::Bytes;
use d3b::{Code, DatabaseName, Rejection, ReplicaId, StatementResult};
use d3b_engine::overlay::StepResult;
use d3b_engine::reader::Inspection;
use http_body_util::{BodyExt as _, Full, Limited};
use hyper::body::Incoming;
use hyper::header::HOST;
use hyper::{Request, StatusCode};
use serde::{Deserialize, Serialize};

use super::{Finished, StatementRequest, TransactionId, Transactions};
use crate::storage::blobs::{Connect, send};

/// Path of the transaction endpoint.
pub(crate) const PATH: &str = "/transactions";
/// Maximum body size in bytes. `d3b_engine` limits statement results to less than this.
const BODY_BYTES_MAX: usize = 128 << 20;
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
        sql: String,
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
    Finished(Finished),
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
            TransactionAction::Run(request) => {
                let StepResult { result, open } = self.run(id, db, request, time_max, cancelled).await?;
                TransactionReply::Ran { result, open }
            }
            TransactionAction::Finish => TransactionReply::Finished(self.finish(id, db, time_max).await?),
            TransactionAction::Inspect { sql } => {
                TransactionReply::Inspected(self.inspect(id, db, sql, time_max).await?)
            }
            TransactionAction::Reopen => self.reopen(id, db, time_max).await.map(|()| TransactionReply::Done)?,
            TransactionAction::RollBack => self.roll_back(id, db).map(|()| TransactionReply::Done)?,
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
    let RemoteCall { id, db, time_max, action } = postcard::from_bytes(&body).map_err(|_| StatusCode::BAD_REQUEST)?;
    let reply = transactions.act(&id, &db, time_max, std::future::pending(), action).await;
    postcard::to_allocvec(&reply).map(Bytes::from).map_err(|_| StatusCode::INTERNAL_SERVER_ERROR)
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
        let busy_timeout = if let TransactionAction::Run(request) = &action {
            request.busy_timeout.unwrap_or(time_max)
        } else {
            Duration::ZERO
        };
        let call = RemoteCall { id: *id, db: db.clone(), time_max, action };
        let body = postcard::to_allocvec(&call).expect("postcard can serialize every request");
        let reply = tokio::time::timeout(time_max + busy_timeout + GRACE, self.send(id.replica(), body)).await;
        let reply = reply.unwrap_or_else(|_| Err(io::ErrorKind::TimedOut.into()));
        reply.unwrap_or_else(|error| {
            let detail = format!("cannot reach replica {}, which hosts this transaction: {error}", id.replica());
            Err(Rejection::new(Code::NotReady, detail).with_hint("start a new transaction"))
        })
    }

    async fn send(&self, to: ReplicaId, body: Vec<u8>) -> io::Result<Result<TransactionReply, Rejection>> {
        let request = Request::post(PATH).header(HOST, "peer").body(Full::new(Bytes::from(body)));
        let response = send(&self.connect, to, request.map_err(io::Error::other)?).await.map_err(io::Error::other)?;
        if response.status() != StatusCode::OK {
            return Err(io::Error::other(format!("unexpected HTTP status {}", response.status())));
        }
        let body = Limited::new(response.into_body(), BODY_BYTES_MAX).collect().await.map_err(io::Error::other)?;
        postcard::from_bytes(&body.to_bytes()).map_err(io::Error::other)
    }
}
