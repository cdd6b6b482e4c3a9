//! The entry points for requests: assigns a request ID, runs the warp filter, formats errors, and records metrics.

use std::future::poll_fn;
use std::os::fd::RawFd;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, OnceLock};
use std::task::{Context, Poll};
use std::time::Instant;

use bytes::Bytes;
use d3b::{ApiError, Effect, Reason, Retry};
use d3b_replica::blocking_future;
use d3b_replica::client::ClientLink;
use futures_util::FutureExt as _;
use http_body_util::Empty;
use hyper::body::Incoming;
use hyper::header::{CONNECTION, HeaderName, HeaderValue, LOCATION, WWW_AUTHENTICATE};
use hyper::http::request::Parts;
use hyper::{Request, StatusCode, Version};
use tower_service::Service as _;
use warp::filters::BoxedFilter;
use warp::reply::{Reply as _, Response};

use super::body::UnreadBody;
use super::idle::Connection;
use super::inbound::{Inbound, InboundBody, Source};
use super::relay::{RELAYED_FOR, RelayedFor};
use super::{dispatch, error};
use crate::api::context::{Head, IDEMPOTENCY_KEY, Shared};
use crate::api::routes::API;
use crate::auth::access::{Sender, challenge};
use crate::hrana;

/// Maximum size of a request's headers.
pub(crate) const HEADER_BYTES_MAX: u16 = u16::MAX;

/// Per-connection state shared by its requests.
pub(crate) struct AcceptedClient {
    pub service: Arc<HttpService>,
    pub sender: Sender,
    pub socket: RawFd,
    pub connection: Arc<Connection>,
}

/// Handles requests. Shared by all connections.
pub(crate) struct HttpService {
    pub(crate) shared: Arc<Shared>,
    filter: BoxedFilter<(Response,)>,
    replica: HeaderValue,
    /// Request ID prefix, which differs between replicas and between processes.
    request_prefix: String,
    requests: AtomicU64,
}

impl HttpService {
    pub(crate) fn new(shared: Shared) -> HttpService {
        let id = shared.services.driver.replica;
        let shared = Arc::new(shared);
        let now = std::time::SystemTime::now().duration_since(std::time::UNIX_EPOCH).unwrap_or_default();
        HttpService {
            filter: dispatch::filter(Arc::clone(&shared)),
            shared,
            replica: HeaderValue::from(id.0),
            request_prefix: format!("{id}-{:08x}-", now.subsec_nanos() ^ std::process::id().rotate_left(16)),
            requests: AtomicU64::new(1),
        }
    }

    /// Handles a client's request. The caller must keep the socket open until the whole response is sent.
    pub(crate) async fn handle(&self, request: Request<Incoming>, sender: Sender, link: ClientLink) -> Response {
        static REPLICA: HeaderName = HeaderName::from_static("d3b-replica");
        static REQUEST_ID: HeaderName = HeaderName::from_static("d3b-request-id");
        let request_id = self.next_request_id();
        let started = Instant::now();
        let (Parts { method, uri, headers, version, .. }, body) = request.into_parts();
        let sender = sender.behind(&self.shared.options.proxies, version, &headers);
        let resolved = self.shared.options.addressing.resolve(&method, &uri, &headers);
        let routed = resolved.as_ref().ok().and_then(Option::as_ref).unwrap_or(&uri).clone();
        let is_electric = uri.path().ends_with(super::addressing::SHAPE_PATH);
        let is_libsql = resolved.map(|uri| uri.is_some() && !is_electric).map_err(Box::new);
        let has_hrana_errors = !is_electric && !matches!(is_libsql, Ok(false));
        let default_database = self.shared.options.addressing.default_database.clone();
        let head = Arc::new(Head { method, uri: routed, headers, request_id, default_database, json: OnceLock::new() });
        let source = Source::Client { sender, uri: uri.clone(), is_libsql };
        let (response, index) = self.route(&head, source, version, link, InboundBody::Streamed(body)).await;
        let mut response = write_out(response, &head, index, has_hrana_errors);
        self.record(&head, index, &response, started);
        let is_unauthorized = response.status() == StatusCode::UNAUTHORIZED;
        let headers = response.headers_mut();
        if is_unauthorized {
            headers.insert(WWW_AUTHENTICATE, challenge(&head.headers));
        }
        if let Some(location) = headers.get_mut(LOCATION) {
            make_relative(location, uri.path());
        }
        headers.insert(&REPLICA, self.replica.clone());
        if let Ok(request_id) = HeaderValue::from_str(&head.request_id) {
            headers.insert(&REQUEST_ID, request_id);
        }
        response
    }

    /// Handles a request built from a WebSocket message. The origin was checked during the handshake.
    pub(crate) async fn handle_websocket(&self, request: Request<Bytes>, sender: Sender, socket: RawFd) -> Response {
        let request_id = self.next_request_id();
        let started = Instant::now();
        let (Parts { method, uri, headers, .. }, body) = request.into_parts();
        let head = Arc::new(Head { method, uri, headers, request_id, default_database: None, json: OnceLock::new() });
        let source = Source::WebSocket(sender);
        let body = InboundBody::Complete(body);
        let (response, index) = self.route(&head, source, Version::HTTP_11, ClientLink::new(socket), body).await;
        let response = error::write_out(response, &head.request_id);
        self.record(&head, index, &response, started);
        response
    }

    fn next_request_id(&self) -> String {
        let number = self.requests.fetch_add(1, Ordering::Relaxed);
        [&self.request_prefix[..], itoa::Buffer::new().format(number)].concat()
    }

    /// Records metrics and logs a completed request. `index` identifies the matched route.
    fn record(&self, head: &Head, index: Option<usize>, response: &Response, started: Instant) {
        let elapsed = started.elapsed();
        self.shared.requests.count(index, response.status(), elapsed);
        tracing::debug!(
            request_id = head.request_id,
            method = %head.method,
            path = head.uri.path(),
            status = response.status().as_u16(),
            microseconds = u64::try_from(elapsed.as_micros()).unwrap_or(u64::MAX),
            "request"
        );
    }

    /// Handles a peer's request: either a relayed client request or, if no client is named, a probe asking whether this
    /// replica would serve it.
    pub(crate) async fn handle_peer(&self, request: Request<Incoming>, link: ClientLink) -> Response {
        let (Parts { method, uri, mut headers, version, .. }, body) = request.into_parts();
        let client = headers.remove(&RELAYED_FOR).map(|client| serde_json::from_slice(client.as_bytes()));
        let (source, request_id, default_database) = match client {
            Some(Ok(RelayedFor { sender, request_id, default_database })) => {
                (Source::Relay(sender), request_id, default_database)
            }
            Some(Err(_)) => return StatusCode::BAD_REQUEST.into_response(),
            None => (Source::RelayProbe, String::new(), None),
        };
        let head = Arc::new(Head { method, uri, headers, request_id, default_database, json: OnceLock::new() });
        let (response, index) = self.route(&head, source, version, link, InboundBody::Streamed(body)).await;
        write_out(response, &head, index, index.is_some_and(|index| API.routes[index].is_hrana))
    }

    /// Runs the warp filter. Returns the response and the index of the matched route.
    async fn route(
        &self,
        head: &Arc<Head>,
        source: Source,
        version: Version,
        link: ClientLink,
        body: InboundBody,
    ) -> (Response, Option<usize>) {
        let payload = Mutex::new(Some((body, link)));
        let unread = UnreadBody::default();
        let inbound =
            Arc::new(Inbound { head: Arc::clone(head), source, version, payload, unread, route: OnceLock::new() });
        let mut request = Request::new(Empty::<Bytes>::new());
        *request.method_mut() = head.method.clone();
        *request.uri_mut() = head.uri.clone();
        request.extensions_mut().insert(Arc::clone(&inbound));
        let mut call = warp::service(self.filter.clone()).call(request);
        let poll_small =
            |cx: &mut Context<'_>| if head.is_large() { Poll::Ready(None) } else { call.poll_unpin(cx).map(Some) };
        let Ok(mut response) = match poll_fn(poll_small).await {
            Some(response) => response,
            // Parsing and copying a large body would delay heartbeats and other clients.
            None => Box::pin(blocking_future(call)).await.unwrap_or_else(|lost| Ok(error::response(lost.into()))),
        };
        // hyper would close the connection without notice, and lose a request that the client or its proxy sends next.
        if version != Version::HTTP_2 && !inbound.unread.discard(&head.headers).await {
            close_after(&mut response, version);
        }
        (response, inbound.route.get().copied())
    }
}

/// Makes this the last response on its HTTP/1 connection, unless it is an upgrade. `version` is the request's.
pub(super) fn close_after(response: &mut Response, version: Version) {
    response.headers_mut().entry(CONNECTION).or_insert(HeaderValue::from_static("close"));
    // hyper would otherwise add `keep-alive` for an HTTP/1.0 client that asked for it.
    *response.version_mut() = version;
}

/// Serializes the response's error, if any, in the format that the client expects. `index` identifies the matched route.
fn write_out(mut response: Response, head: &Head, index: Option<usize>, is_libsql: bool) -> Response {
    // The request may be a retry, and a replica that does not serve it cannot rule out an earlier attempt either.
    if let Some(error) = response.extensions_mut().get_mut::<ApiError>()
        && !error.settled
        && error.effect == Effect::None
    {
        let has_key = head.headers.contains_key(&IDEMPOTENCY_KEY);
        let is_commit = index.is_some_and(|index| API.routes[index].is_commit);
        if error.reason == Some(Reason::AccessLimited) && (has_key || is_commit) {
            let hint = "if this is a retry, an earlier attempt may have taken effect; repeat it once an admin has run \
                        `d3bctl limits DB --access read-write`";
            error.effect = Effect::Unknown;
            error.hint = Some(hint.to_owned());
        } else if has_key && error.code.retry() != Retry::Never {
            error.effect = Effect::Unknown;
        }
    }
    let write = if is_libsql { hrana::error::write_out } else { error::write_out };
    write(response, &head.request_id)
}

/// Makes a `Location` path relative to the request path, so that it stays correct behind a proxy's path prefix.
fn make_relative(location: &mut HeaderValue, request_path: &str) {
    let Some(path) = location.as_bytes().strip_prefix(b"/") else { return };
    let up = "../".repeat(request_path.matches('/').count().saturating_sub(1));
    *location = HeaderValue::from_bytes(&[up.as_bytes(), path].concat()).expect("both parts are valid header values");
}
