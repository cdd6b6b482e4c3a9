//! Passes requests on to another replica, because this one must not answer them now: their database is under repair here,
//! or SQLite is being updated. Clients notice nothing.
//!
//! This replica first asks the other one, without the body, whether it would answer. Then it sends the request as it came, and
//! says in a header who has sent it. The other replica checks the rights of that client by itself, and never passes the
//! request on again.

use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use d3b::{ApiError, Code, DatabaseName, ReplicaId};
use d3b_replica::http_client::{PeerConnector, peer_uri};
use d3b_replica::{Handle, Permit, PermitPool};
use futures_util::StreamExt as _;
use http_body_util::{BodyExt as _, Empty};
use hyper::body::Incoming;
use hyper::header::{CONNECTION, HeaderName, HeaderValue, TE, TRAILER, TRANSFER_ENCODING, UPGRADE};
use hyper::{HeaderMap, Request, Response, StatusCode};
use hyper_util::client::legacy::Client;
use hyper_util::client::legacy::connect::capture_connection;
use hyper_util::rt::{TokioExecutor, TokioTimer};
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
/// Maximum number of idle connections per replica.
const IDLE_MAX: usize = 64;
/// Kept short so that a write is unlikely to be sent over a dead connection, which would leave its outcome unknown.
const IDLE_TIMEOUT: Duration = Duration::from_secs(2);

/// The databases without which a request cannot be answered.
pub(crate) enum Concern {
    Nothing,
    Database(DatabaseName),
    /// Any database, because its name is in the body, or all of them.
    All,
}

impl Concern {
    pub(crate) fn of(operation: &Route, path: &str) -> Concern {
        match operation.permission {
            Permission::Database(_) | Permission::Shape | Permission::Owner => {
                let db = parameters::database(path.split('/').nth(3).unwrap_or_default());
                // The handler refuses a wrong name.
                db.map_or(Concern::Nothing, Concern::Database)
            }
            Permission::Account | Permission::Admin if matches!(operation.path.as_str(), "/" | "/v1/backup") => {
                Concern::All
            }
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
    places: PermitPool,
    client: Client<PeerConnector, RelayedBody>,
}

impl Relays {
    pub(crate) fn new(handle: Handle) -> Relays {
        let connector = PeerConnector(Arc::new(move |to| {
            let handle = handle.clone();
            Box::pin(async move { handle.relay().open_relay(to).await })
        }));
        let client = Client::builder(TokioExecutor::new())
            .pool_timer(TokioTimer::new())
            .pool_idle_timeout(IDLE_TIMEOUT)
            .pool_max_idle_per_host(IDLE_MAX)
            .set_host(false)
            .build(connector);
        Relays { places: PermitPool::new("places for requests that other replicas answer", 512), client }
    }

    /// Has a request answered by the first replica that would. Returns the body if there is none.
    pub(crate) async fn pass_on(
        &self,
        handle: &Handle,
        head: &Head,
        caller: &Caller,
        body: RelayedBody,
    ) -> Result<warp::reply::Response, RelayedBody> {
        let Ok(place) = self.places.take(&caller.client(), 1) else { return Err(body) };
        let client = RelayedFor {
            sender: caller.sender(),
            request_id: head.request_id.clone(),
            default_database: head.default_database.clone(),
        };
        let client = serde_json::to_vec(&client).expect("plain data is JSON");
        for to in handle.relay().relay_targets() {
            if !self.probe(to, head).await {
                continue;
            }
            let mut request = request(to, head, body);
            *request.headers_mut() = without_connection(head.headers.clone());
            request.headers_mut().insert(&RELAYED_FOR, HeaderValue::from_bytes(&client).expect("JSON is plain text"));
            let mut lost = Box::pin(handle.relay().lost(to));
            let response = tokio::select! {
                response = self.client.request(request) => response,
                () = &mut lost => return Ok(error::response(broken(to))),
            };
            return Ok(match response {
                Ok(response) => respond(response, lost, place),
                // The request was never sent, so it is safe to retry.
                Err(error) if error.is_connect() => {
                    let detail = format!("cannot connect to replica {to} to forward this request");
                    error::response(ApiError::new(Code::NotReady, detail))
                }
                Err(_) => error::response(broken(to)),
            });
        }
        Err(body)
    }

    /// Asks a replica whether it can serve a request.
    async fn probe(&self, to: ReplicaId, head: &Head) -> bool {
        // The peer may have just closed an idle connection, so retry once.
        for _ in 0..2 {
            let mut probe = request(to, head, Empty::new().map_err(|never| match never {}).boxed());
            let mut connection = capture_connection(&mut probe);
            // Connecting has its own timeout.
            let timeout = async {
                drop(connection.wait_for_connection_metadata().await);
                tokio::time::sleep(PATIENCE).await;
            };
            tokio::select! {
                response = self.client.request(probe) => match response {
                    Ok(response) => return response.status() == StatusCode::NO_CONTENT,
                    Err(error) if error.is_connect() => break,
                    Err(_) => {}
                },
                () = timeout => break,
            }
        }
        false
    }
}

/// Builds a request to replica `to` with the method, path and query of `head`.
fn request(to: ReplicaId, head: &Head, body: RelayedBody) -> Request<RelayedBody> {
    let mut request = Request::new(body);
    *request.method_mut() = head.method.clone();
    *request.uri_mut() = peer_uri(to, &head.uri);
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
    place: Permit,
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
