//! Passes requests on to another replica, because this one must not answer them now: their database is under repair here,
//! or SQLite is being updated. Clients notice nothing.
//!
//! This replica first asks the other one, without the body, whether it would answer. Then it sends the request as it came, and
//! says in a header who has sent it. The other replica checks the rights of that client by itself, and never passes the
//! request on again.

use std::io;
use std::pin::Pin;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use d3b::{ApiError, Code, DatabaseName, ReplicaId};
use d3b_replica::{Handle, Share, Shares};
use futures_util::StreamExt as _;
use http_body_util::{BodyExt as _, Empty};
use hyper::body::Incoming;
use hyper::client::conn::http1::{self, SendRequest};
use hyper::header::{CONNECTION, HOST, HeaderName, HeaderValue, TE, TRAILER, TRANSFER_ENCODING, UPGRADE};
use hyper::{HeaderMap, Request, Response, StatusCode};
use hyper_util::rt::TokioIo;
use serde::{Deserialize, Serialize};

use super::body::RelayedBody;
use super::error;
use super::streams;
use crate::api::context::Head;
use crate::api::parameters;
use crate::api::route::Route;
use crate::auth::access::{Caller, Permission, Sender};

/// Says who has sent a request, as the JSON of [`RelayedFor`]. Only other replicas are believed.
pub(crate) static RELAYED_FOR: HeaderName = HeaderName::from_static("d3b-relayed-for");
/// Headers that concern a single connection.
static OF_CONNECTION: [HeaderName; 6] =
    [CONNECTION, HeaderName::from_static("keep-alive"), TE, TRAILER, TRANSFER_ENCODING, UPGRADE];
/// How long another replica may take to say whether it would answer.
const PATIENCE: Duration = Duration::from_secs(1);
/// The routes that write to the catalogue, and name no database.
const OF_CATALOGUE: [&str; 5] = ["/v1/accounts", "/v1/tokens", "/v1/session", "/v1/restore", "/v1/sinks"];
/// How many connections are kept for the next requests.
const IDLE_MAX: usize = 64;

/// The databases without which a request cannot be answered.
pub(crate) enum Concern {
    Nothing,
    Database(DatabaseName),
    /// Any database, because its name is in the body, or all of them.
    All,
}

impl Concern {
    pub(crate) fn of(operation: &Route, path: &str) -> Concern {
        match operation.need {
            Permission::Database(_) | Permission::Shape | Permission::Owner => {
                let db = parameters::database(path.split('/').nth(3).unwrap_or_default());
                // The handler refuses a wrong name.
                db.map_or(Concern::Nothing, Concern::Database)
            }
            Permission::Account | Permission::Admin if matches!(operation.path, "/" | "/v1/backup") => Concern::All,
            _ if operation.method != "GET" && OF_CATALOGUE.iter().any(|first| operation.path.starts_with(first)) => {
                Concern::Database(DatabaseName::catalogue())
            }
            Permission::Nothing | Permission::Account | Permission::Admin => Concern::Nothing,
        }
    }
}

/// The client of a request that another replica has passed on.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct RelayedFor {
    pub sender: Sender,
    pub request_id: String,
    pub default_database: Option<DatabaseName>,
}

/// Has requests answered by other replicas.
pub(crate) struct Relays {
    places: Shares,
    idle: IdleRelays,
}

/// Connections for the next requests, and the replicas at their other ends.
type IdleRelays = Arc<Mutex<Vec<(ReplicaId, SendRequest<RelayedBody>)>>>;

impl Relays {
    pub(crate) fn new() -> Relays {
        Relays { places: Shares::new("places for requests that other replicas answer", 512), idle: Arc::default() }
    }

    /// Has a request answered by the first replica that would. Returns the body if there is none.
    pub(crate) async fn pass_on(
        &self,
        handle: &Handle,
        head: &Head,
        caller: &Caller,
        mut body: RelayedBody,
    ) -> Result<warp::reply::Response, RelayedBody> {
        let Ok(place) = self.places.take(&caller.client(), 1) else { return Err(body) };
        let client = RelayedFor {
            sender: caller.sender(),
            request_id: head.request_id.clone(),
            default_database: head.default_database.clone(),
        };
        let client = serde_json::to_vec(&client).expect("plain data is JSON");
        for to in handle.relay().stand_ins() {
            let Some(mut connection) = self.find(handle, to, head).await else { continue };
            let mut request = request(head, body);
            *request.headers_mut() = without_connection(head.headers.clone());
            request.headers_mut().insert(&RELAYED_FOR, HeaderValue::from_bytes(&client).expect("JSON is plain text"));
            let mut lost = Box::pin(handle.relay().lost(to));
            let answer = tokio::select! {
                answer = connection.try_send_request(request) => answer,
                () = &mut lost => return Ok(error::response(broken(to))),
            };
            match answer {
                Ok(answer) => {
                    self.keep(to, connection);
                    return Ok(respond(answer, lost, place));
                }
                Err(mut error) => match error.take_message() {
                    Some(unsent) => body = unsent.into_body(),
                    None => return Ok(error::response(broken(to))),
                },
            }
        }
        Err(body)
    }

    /// Finds a connection to another replica that would answer a request. `None` if it would not.
    async fn find(&self, handle: &Handle, to: ReplicaId, head: &Head) -> Option<SendRequest<RelayedBody>> {
        loop {
            let known = {
                let mut idle = lock(&self.idle);
                let at = idle.iter().rposition(|(other, _)| *other == to);
                at.map(|at| idle.swap_remove(at).1)
            };
            let is_new = known.is_none();
            let mut connection = match known {
                Some(connection) => connection,
                None => {
                    let stream = handle.relay().open_relay(to).await.ok()?;
                    let (connection, driven) = http1::handshake(TokioIo::new(stream)).await.ok()?;
                    tokio::spawn(driven);
                    connection
                }
            };
            let question = request(head, Empty::new().map_err(|never| match never {}).boxed());
            let asked = async {
                let would = connection.send_request(question).await?.status() == StatusCode::NO_CONTENT;
                connection.ready().await.map(|()| would)
            };
            match tokio::time::timeout(PATIENCE, asked).await {
                Ok(Ok(true)) => return Some(connection),
                Ok(Ok(false)) => {
                    self.keep(to, connection);
                    return None;
                }
                // The other replica has closed the connection, because it was idle.
                Ok(Err(_)) if !is_new => {}
                Ok(Err(_)) | Err(_) => return None,
            }
        }
    }

    /// Keeps a connection for the next request, as soon as the answer to this one has ended.
    fn keep(&self, to: ReplicaId, mut connection: SendRequest<RelayedBody>) {
        let idle = Arc::clone(&self.idle);
        tokio::spawn(async move {
            if connection.ready().await.is_ok() {
                let mut idle = lock(&idle);
                idle.retain(|(_, connection)| !connection.is_closed());
                if idle.len() < IDLE_MAX {
                    idle.push((to, connection));
                }
            }
        });
    }
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    // Each change is a single call, so a panic leaves nothing half done.
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

/// A request with the method and the path of another one.
fn request(head: &Head, body: RelayedBody) -> Request<RelayedBody> {
    let mut request = Request::new(body);
    (*request.method_mut(), *request.uri_mut()) = (head.method.clone(), head.uri.clone());
    request.headers_mut().insert(HOST, HeaderValue::from_static("peer"));
    request
}

fn without_connection(mut headers: HeaderMap) -> HeaderMap {
    OF_CONNECTION.iter().for_each(|name| drop(headers.remove(name)));
    headers
}

/// The answer of another replica. If that is lost while it sends the body, the client's connection is cut.
fn respond(
    answer: Response<Incoming>,
    lost: Pin<Box<dyn Future<Output = ()> + Send>>,
    place: Share,
) -> warp::reply::Response {
    let (parts, body) = answer.into_parts();
    let pieces =
        futures_util::stream::unfold((body.into_data_stream(), lost, place), |(mut body, mut lost, place)| async {
            let piece = tokio::select! {
                piece = body.next() => piece?.map_err(io::Error::other),
                () = &mut lost => Err(io::ErrorKind::ConnectionAborted.into()),
            };
            Some((piece, (body, lost, place)))
        });
    let mut response = streams::response(pieces);
    (*response.status_mut(), *response.headers_mut()) = (parts.status, without_connection(parts.headers));
    response
}

/// The problem of a request that another replica has got, and to which there is no answer.
fn broken(to: ReplicaId) -> ApiError {
    let detail = format!(
        "replica {to} was to answer this request, because it serves the database, and cannot be reached any more"
    );
    ApiError::new(Code::OutcomeUnknown, detail)
        .with_hint("read what a write would have changed; one with an Idempotency-Key can simply be sent again")
}
