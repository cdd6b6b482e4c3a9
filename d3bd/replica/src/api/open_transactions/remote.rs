//! Requests for transactions that another replica holds: `POST /transactions` on a connection between replicas, with
//! bodies in postcard.

use std::io;
use std::time::Duration;

use bytes::Bytes;
use d3b::{Code, DatabaseName, Rejection, ReplicaId, Shown, Statement, StatementResult};
use d3b_engine::overlay::Answered;
use d3b_engine::reader::Inspection;
use http_body_util::{BodyExt as _, Full, Limited};
use hyper::body::Incoming;
use hyper::header::HOST;
use hyper::{Request, StatusCode};
use serde::{Deserialize, Serialize};

use super::{Finished, TransactionId, Transactions};
use crate::storage::blobs::{Connect, send};

/// The path of all requests for transactions.
pub(crate) const PATH: &str = "/transactions";
/// The longest body. The result of a statement is shorter, see `d3b_engine`.
const BODY_BYTES_MAX: usize = 128 << 20;
/// How much longer than the request allows the holder may take.
const GRACE: Duration = Duration::from_secs(5);

/// What to do with a transaction.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum TransactionAction {
    Run { statement: Statement, shown: Shown, after: Option<u64> },
    Finish,
    End,
    Inspect { sql: String },
}

#[derive(Debug, Serialize, Deserialize)]
struct RemoteCall {
    id: TransactionId,
    db: DatabaseName,
    time_max: Duration,
    action: TransactionAction,
}

/// The answer to a [`TransactionAction`].
#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum TransactionReply {
    Ran { result: Result<StatementResult, Rejection>, open: bool },
    Finished(Finished),
    Ended,
    Inspected(Option<Inspection>),
}

impl Transactions {
    /// Carries out an action on a transaction of this replica. `cancelled` ends a statement early.
    pub async fn act(
        &self,
        id: &TransactionId,
        db: &DatabaseName,
        (time_max, cancelled): (Duration, impl Future<Output = ()>),
        action: TransactionAction,
    ) -> Result<TransactionReply, Rejection> {
        Ok(match action {
            TransactionAction::Run { statement, shown, after } => {
                let Answered { result, open } =
                    self.run(id, db, (statement, shown, after), (time_max, cancelled)).await?;
                TransactionReply::Ran { result, open }
            }
            TransactionAction::Finish => TransactionReply::Finished(self.finish(id, db, time_max).await?),
            TransactionAction::Inspect { sql } => {
                TransactionReply::Inspected(self.inspect(id, db, sql, time_max).await?)
            }
            TransactionAction::End => {
                self.find(id, db)?;
                self.end(id);
                TransactionReply::Ended
            }
        })
    }
}

/// Answers a request of a peer.
pub(crate) async fn answer(request: Request<Incoming>, transactions: &Transactions) -> Result<Bytes, StatusCode> {
    let body = Limited::new(request.into_body(), BODY_BYTES_MAX).collect().await;
    let body = body.map_err(|_| StatusCode::BAD_REQUEST)?.to_bytes();
    let RemoteCall { id, db, time_max, action } = postcard::from_bytes(&body).map_err(|_| StatusCode::BAD_REQUEST)?;
    let reply = transactions.act(&id, &db, (time_max, std::future::pending()), action).await;
    postcard::to_allocvec(&reply).map(Bytes::from).map_err(|_| StatusCode::INTERNAL_SERVER_ERROR)
}

/// Sends actions to the replicas that hold transactions.
pub(crate) struct Remote {
    connect: Connect,
}

impl Remote {
    pub fn new(connect: Connect) -> Remote {
        Remote { connect }
    }

    /// Carries out an action on a transaction of another replica.
    ///
    /// # Errors
    /// What the other replica refuses; `not-ready` if it cannot be reached.
    pub async fn act(
        &self,
        id: &TransactionId,
        db: &DatabaseName,
        time_max: Duration,
        action: TransactionAction,
    ) -> Result<TransactionReply, Rejection> {
        let call = RemoteCall { id: *id, db: db.clone(), time_max, action };
        let body = postcard::to_allocvec(&call).expect("a request is made of what postcard can write");
        let reply = tokio::time::timeout(time_max + GRACE, self.send(id.replica(), body)).await;
        let reply = reply.unwrap_or_else(|_| Err(io::ErrorKind::TimedOut.into()));
        reply.unwrap_or_else(|error| {
            let detail = format!("replica {} holds this transaction and cannot be reached: {error}", id.replica());
            Err(Rejection::new(Code::NotReady, detail).with_hint("begin a new transaction"))
        })
    }

    async fn send(&self, to: ReplicaId, body: Vec<u8>) -> io::Result<Result<TransactionReply, Rejection>> {
        let request = Request::post(PATH).header(HOST, "peer").body(Full::new(Bytes::from(body)));
        let response = send(&self.connect, to, request.map_err(io::Error::other)?).await.map_err(io::Error::other)?;
        if response.status() != StatusCode::OK {
            return Err(io::Error::other(format!("it answered {}", response.status())));
        }
        let body = Limited::new(response.into_body(), BODY_BYTES_MAX).collect().await.map_err(io::Error::other)?;
        postcard::from_bytes(&body.to_bytes()).map_err(io::Error::other)
    }
}
