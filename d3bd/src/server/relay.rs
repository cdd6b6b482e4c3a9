//! Transparently forwards requests to a peer when this replica cannot serve them, because their database is under
//! repair or SQLite is being upgraded.
//!
//! This replica first probes the peer, without the body, to ask whether it would serve the request. It then forwards
//! the request unchanged, with a header that identifies the client. The peer authorizes that client itself, and never
//! relays the request again.
//!
//! A handler can also [ask](Relays::ask) a particular peer on behalf of its client.

use std::io;
use std::pin::Pin;
use std::sync::{Arc, Mutex};
use std::task::{Context, Poll};
use std::time::Duration;

use d3b::{ApiError, Code, DatabaseName, ReplicaId, lock};
use d3b_replica::http_client::{PeerConnector, peer_uri};
use d3b_replica::{Permit, PermitPool, Relay};
use futures_util::StreamExt as _;
use http_body_util::{BodyExt as _, Limited};
use hyper::body::{Body, Bytes, Frame, Incoming, SizeHint};
use hyper::header::{CONNECTION, CONTENT_LENGTH, HeaderName, HeaderValue, TE, TRAILER, TRANSFER_ENCODING, UPGRADE};
use hyper::{HeaderMap, Method, Request, Response, StatusCode};
use hyper_util::client::legacy::Client;
use hyper_util::client::legacy::connect::capture_connection;
use hyper_util::rt::{TokioExecutor, TokioTimer};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use super::body::RelayedBody;
use super::error;
use super::streams;
use crate::api::message::Head;
use crate::api::parameters;
use crate::api::route::Route;
use crate::auth::access::{Caller, Permission, Sender};

/// Identifies the original client, as a JSON-encoded [`RelayedFor`]. Trusted only on peer connections.
pub(crate) static RELAYED_FOR: HeaderName = HeaderName::from_static("d3b-relayed-for");
/// Hop-by-hop headers, which must not be forwarded.
static HOP_BY_HOP_HEADERS: [HeaderName; 6] =
    [CONNECTION, HeaderName::from_static("keep-alive"), TE, TRAILER, TRANSFER_ENCODING, UPGRADE];
/// Timeout for a peer's response to a probe.
const PROBE_TIMEOUT: Duration = Duration::from_secs(1);
/// Path prefixes of the routes that write to the catalogue, and need no other database.
const CATALOGUE_PATHS: [&str; 9] = [
    "/v1/accounts",
    "/v1/tokens",
    "/v1/session",
    "/v1/restore",
    "/v1/sinks",
    "/v1/quota",
    "/v1/limits",
    "/v1/db/{db}/limits",
    "/v1/db/{db}/tokens",
];
/// Maximum size of a response to [`Relays::ask`], in bytes.
const ANSWER_BYTES_MAX: usize = 16 << 20;
/// Maximum number of idle connections per replica.
const IDLE_MAX: usize = 64;
/// Kept short so that a write is unlikely to be sent over a dead connection, which would leave its outcome unknown.
const IDLE_TIMEOUT: Duration = Duration::from_secs(2);

/// The databases that a request depends on.
pub(crate) enum RelayScope {
    Nothing,
    Database(DatabaseName),
    /// Every database, or an unknown one that is named in the body.
    All,
}

impl RelayScope {
    pub(crate) fn of(route: &Route, path: &str) -> RelayScope {
        // An invalid name is rejected locally.
        let in_path = || parameters::database(path).map_or(RelayScope::Nothing, RelayScope::Database);
        match route.permission {
            Permission::Database(_) | Permission::Shape | Permission::Owner => in_path(),
            // The response to a quota change describes the database.
            Permission::Admin if route.path == "/v1/db/{db}/quota" => in_path(),
            Permission::AccountOrTenant | Permission::Admin if matches!(route.path.as_str(), "/" | "/v1/backup") => {
                RelayScope::All
            }
            _ if route.method != "GET" && CATALOGUE_PATHS.iter().any(|prefix| route.path.starts_with(prefix)) => {
                RelayScope::Database(DatabaseName::catalogue())
            }
            Permission::Nothing | Permission::Account | Permission::AccountOrTenant | Permission::Admin => {
                RelayScope::Nothing
            }
        }
    }
}

/// The original client of a relayed request.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct RelayedFor {
    pub sender: Sender,
    pub request_id: String,
    pub default_database: Option<DatabaseName>,
}

/// Forwards requests to peers.
pub(crate) struct Relays {
    permits: PermitPool,
    client: Client<PeerConnector, LentBody>,
}

impl Relays {
    pub(crate) fn new(connector: PeerConnector) -> Relays {
        let client = Client::builder(TokioExecutor::new())
            .pool_timer(TokioTimer::new())
            .pool_idle_timeout(IDLE_TIMEOUT)
            .pool_max_idle_per_host(IDLE_MAX)
            .set_host(false)
            .build(connector);
        Relays { permits: PermitPool::new("relayed requests", d3b::pools::RELAYS), client }
    }

    /// Forwards a request to the first peer that accepts it. Returns the body if none does.
    pub(crate) async fn forward(
        &self,
        relay: &Relay,
        head: &Head,
        caller: &Caller,
        body: RelayedBody,
    ) -> Result<warp::reply::Response, RelayedBody> {
        let Ok(permit) = self.permits.take(&caller.client(), 1) else { return Err(body) };
        let body = LentBody(Arc::new(Mutex::new(body)));
        for to in relay.relay_targets() {
            if !self.probe(to, head).await {
                continue;
            }
            let mut request = request(to, head, body.clone());
            *request.headers_mut() = relayed_headers(head, caller);
            let mut lost = Box::pin(relay.lost(to));
            let response = tokio::select! {
                response = self.client.request(request) => response,
                () = &mut lost => return Ok(error::response(outcome_unknown(to))),
            };
            return Ok(match response {
                Ok(response) => respond(response, lost, permit),
                // Nothing was sent or read from the body, so another replica can take the request.
                Err(error) if error.is_connect() => continue,
                Err(_) => error::response(outcome_unknown(to)),
            });
        }
        Err(std::mem::take(&mut *lock(&body.0)))
    }

    /// Sends a request to replica `to`, with another query string and no body, and parses the JSON response.
    ///
    /// # Errors
    ///
    /// Returns the peer's error, or `not-ready` if it does not respond within `timeout`.
    pub(crate) async fn ask<T: DeserializeOwned>(
        &self,
        relay: &Relay,
        to: ReplicaId,
        query: &str,
        timeout: Duration,
        head: &Head,
        caller: &Caller,
    ) -> Result<T, ApiError> {
        let _permit = self.permits.take(&caller.client(), 1)?;
        let uri = format!("{}?{query}", head.uri.path()).parse().map_err(crate::bad_request)?;
        let mut request = request(to, head, LentBody::default());
        *request.uri_mut() = peer_uri(to, &uri);
        *request.headers_mut() = relayed_headers(head, caller);
        request.headers_mut().remove(CONTENT_LENGTH);
        // The handler needs the body even for a HEAD request.
        if head.method == Method::HEAD {
            *request.method_mut() = Method::GET;
        }
        let exchange = async {
            let (parts, body) = self.client.request(request).await.ok()?.into_parts();
            let body = Limited::new(body, ANSWER_BYTES_MAX).collect().await.ok()?.to_bytes();
            if parts.status.is_success() {
                serde_json::from_slice(&body).ok().map(Ok)
            } else {
                ApiError::from_json(&body).map(Err)
            }
        };
        let answer = tokio::select! {
            answer = exchange => answer,
            () = relay.lost(to) => None,
            () = tokio::time::sleep(timeout) => None,
        };
        answer.unwrap_or_else(|| {
            Err(ApiError::new(Code::NotReady, format!("replica {to} did not respond"))
                .with_hint("check it with d3bctl status"))
        })
    }

    /// Asks a replica whether it can serve a request.
    async fn probe(&self, to: ReplicaId, head: &Head) -> bool {
        // The peer may have just closed an idle connection, so retry once.
        for _ in 0..2 {
            let mut probe = request(to, head, LentBody::default());
            let mut connection = capture_connection(&mut probe);
            // Connecting has its own timeout.
            let timeout = async {
                drop(connection.wait_for_connection_metadata().await);
                tokio::time::sleep(PROBE_TIMEOUT).await;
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

/// A body that outlives a failed attempt to connect, after which the HTTP client drops the request.
#[derive(Clone, Default)]
struct LentBody(Arc<Mutex<RelayedBody>>);

impl Body for LentBody {
    type Data = Bytes;
    type Error = ApiError;

    fn poll_frame(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, ApiError>>> {
        Pin::new(&mut *lock(&self.0)).poll_frame(cx)
    }

    fn is_end_stream(&self) -> bool {
        lock(&self.0).is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        lock(&self.0).size_hint()
    }
}

/// Builds a request to replica `to` with the method, path and query of `head`.
fn request(to: ReplicaId, head: &Head, body: LentBody) -> Request<LentBody> {
    let mut request = Request::new(body);
    *request.method_mut() = head.method.clone();
    *request.uri_mut() = peer_uri(to, &head.uri);
    request
}

/// The request's headers, and one that identifies its client.
fn relayed_headers(head: &Head, caller: &Caller) -> HeaderMap {
    let client = RelayedFor {
        sender: caller.sender(),
        request_id: head.request_id.clone(),
        default_database: head.default_database.clone(),
    };
    let client = serde_json::to_vec(&client).expect("RelayedFor serializes to JSON");
    let mut headers = without_hop_by_hop(head.headers.clone());
    headers.insert(&RELAYED_FOR, HeaderValue::from_bytes(&client).expect("the JSON is a valid header value"));
    headers
}

fn without_hop_by_hop(mut headers: HeaderMap) -> HeaderMap {
    HOP_BY_HOP_HEADERS.iter().for_each(|name| drop(headers.remove(name)));
    headers
}

/// Streams a peer's response to the client. If the peer is lost mid-body, the client's connection is aborted.
fn respond(
    peer_response: Response<Incoming>,
    lost: Pin<Box<dyn Future<Output = ()> + Send>>,
    permit: Permit,
) -> warp::reply::Response {
    let (parts, body) = peer_response.into_parts();
    let chunks =
        futures_util::stream::unfold((body.into_data_stream(), lost, permit), |(mut body, mut lost, permit)| async {
            let chunk = tokio::select! {
                chunk = body.next() => chunk?.map_err(io::Error::other),
                () = &mut lost => Err(io::ErrorKind::ConnectionAborted.into()),
            };
            Some((chunk, (body, lost, permit)))
        });
    let mut response = streams::response(chunks);
    *response.status_mut() = parts.status;
    *response.headers_mut() = without_hop_by_hop(parts.headers);
    response
}

/// Returns the error for a request that was sent to a peer but received no response.
fn outcome_unknown(to: ReplicaId) -> ApiError {
    let detail = format!("lost the connection to replica {to} after forwarding this request to it");
    ApiError::new(Code::OutcomeUnknown, detail)
        .with_hint("check whether the write took effect; a request with an Idempotency-Key is safe to retry")
}

#[cfg(test)]
mod tests {
    use http_body_util::Full;

    use super::*;

    #[tokio::test]
    async fn body_is_intact_after_failure_to_connect() {
        let connect = |_| {
            let refused =
                async { tokio::net::TcpStream::connect("127.0.0.1:1").await.map(d3b_replica::PeerStream::Left) };
            futures_util::FutureExt::boxed(refused)
        };
        let relays = Relays::new(PeerConnector(Arc::new(connect)));
        let body = Full::new(Bytes::from_static(b"INSERT")).map_err(|never| match never {}).boxed();
        let body = LentBody(Arc::new(Mutex::new(body)));
        let request = Request::post("http://2/").body(body.clone()).unwrap();
        assert!(relays.client.request(request).await.unwrap_err().is_connect());
        assert_eq!(body.size_hint().exact(), Some(6));
        assert_eq!(body.collect().await.unwrap().to_bytes(), "INSERT");
    }
}
