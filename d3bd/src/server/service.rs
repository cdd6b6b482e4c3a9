//! The layer around all routes: checks which page sends a request, assigns a request id, logs the request, and writes out
//! problems.

use std::os::fd::RawFd;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use bytes::Bytes;
use d3b::{ApiError, Code};
use http_body_util::{BodyExt as _, Full};
use hyper::body::{Body as _, Incoming};
use hyper::header::{
    ACCESS_CONTROL_ALLOW_ORIGIN, ACCESS_CONTROL_EXPOSE_HEADERS, HeaderName, HeaderValue, LOCATION, VARY,
    WWW_AUTHENTICATE,
};
use hyper::http::request::Parts;
use hyper::{Method, Request, StatusCode, Uri, Version};
use warp::reply::{Reply as _, Response};

use super::addressing::{Addressing, wants_websocket};
use super::body::{Patient, RelayedBody};
use super::cors::AllowedPages;
use super::error;
use super::idle::Connection;
use super::memory::SMALL;
use super::proxies::Proxies;
use super::relay::{Concern, RELAYED_FOR, RelayedFor, Relays};
use super::streams;
use super::upgrade;
use crate::api::context::{Call, Head, Shared};
use crate::api::route::Route;
use crate::api::routes::{self, ROUTES};
use crate::auth::access::{Caller, Permission, Sender, challenge};
use crate::hrana;
use d3b_replica::client::{self, ClientLink, ClientRequest};

/// How long a request waits for a replica whose release of SQLite counts, and how often it looks for one.
const RELEASE_TIMEOUT: Duration = Duration::from_secs(10);
const RELEASE_LOOK: Duration = Duration::from_millis(25);

/// The largest head of a request.
pub(crate) const HEADER_BYTES_MAX: u16 = u16::MAX;

/// A connection, as its requests see it.
pub(crate) struct AcceptedClient {
    pub layer: Arc<Layer>,
    pub sender: Sender,
    pub socket: RawFd,
    pub connection: Arc<Connection>,
    /// How long the connection may be idle.
    pub keep_alive: Duration,
}

/// Answers requests; shared by all connections.
pub(crate) struct Layer {
    pub(crate) shared: Arc<Shared>,
    relays: Relays,
    pages: AllowedPages,
    proxies: Proxies,
    addressing: Addressing,
    replica: HeaderValue,
    /// The beginning of each request id. It differs between replicas, and between processes.
    request_prefix: String,
    requests: AtomicU64,
}

impl Layer {
    pub(crate) fn new(shared: Shared, pages: AllowedPages, proxies: Proxies, addressing: Addressing) -> Layer {
        let id = shared.handle.replica();
        let shared = Arc::new(shared);
        let now = std::time::SystemTime::now().duration_since(std::time::UNIX_EPOCH).unwrap_or_default();
        Layer {
            relays: Relays::new(shared.handle.clone()),
            shared,
            pages,
            proxies,
            addressing,
            replica: HeaderValue::from(id.0),
            request_prefix: format!("{id}-{:08x}-", now.subsec_nanos() ^ std::process::id().rotate_left(16)),
            requests: AtomicU64::new(1),
        }
    }

    /// Answers one request, which came from a socket. The caller keeps the socket open until the whole answer is sent.
    pub(crate) async fn answer(&self, request: Request<Incoming>, sender: Sender, link: ClientLink) -> Response {
        static REPLICA: HeaderName = HeaderName::from_static("d3b-replica");
        static REQUEST_ID: HeaderName = HeaderName::from_static("d3b-request-id");
        let request_id = self.next_request_id();
        let started = Instant::now();
        let (Parts { method, uri, headers, version, .. }, body) = request.into_parts();
        let sender = sender.behind(&self.proxies, version, &headers);
        let resolved = self.addressing.resolve(&method, &uri, &headers);
        let is_libsql = !matches!(resolved, Ok(None));
        let routed = resolved.as_ref().ok().and_then(Option::as_ref).unwrap_or(&uri).clone();
        let default_database = self.addressing.default_database.clone();
        let head = Arc::new(Head { method, uri: routed, headers, request_id, default_database, json: OnceLock::new() });
        let found = match resolved {
            Ok(_) => routes::find(&head.method, head.uri.path()),
            Err(problem) => Err(Box::new(error::response(problem))),
        };
        let index = found.as_ref().ok().copied();
        let response = match self.check_page(&head, &uri, sender) {
            Ok(()) if is_libsql && index.is_some() && wants_websocket(&head.method, &head.headers) => {
                upgrade::accept(&head, version, sender).unwrap_or_else(error::response)
            }
            Ok(()) => self.carry_out(&head, (sender, true), found, (patient(body, version, index), link)).await,
            Err(refusal) => *refusal,
        };
        let mut response = write_out(response, &head, is_libsql);
        self.note(&head, index, &response, started);
        let is_unauthorized = response.status() == StatusCode::UNAUTHORIZED;
        let headers = response.headers_mut();
        if is_unauthorized {
            headers.insert(WWW_AUTHENTICATE, challenge(&head.headers));
        }
        if let Some(origin) = self.pages.foreign_origin(&head.headers) {
            headers.insert(ACCESS_CONTROL_ALLOW_ORIGIN, origin.clone());
            headers.insert(ACCESS_CONTROL_EXPOSE_HEADERS, HeaderValue::from_static("*"));
            headers.append(VARY, HeaderValue::from_static("origin"));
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

    /// Answers a request that a WebSocket has made of a message. The page was checked at its handshake.
    pub(crate) async fn answer_socket(&self, request: Request<Bytes>, sender: Sender, socket: RawFd) -> Response {
        let request_id = self.next_request_id();
        let started = Instant::now();
        let (Parts { method, uri, headers, .. }, body) = request.into_parts();
        let found = routes::find(&method, uri.path());
        let index = found.as_ref().ok().copied();
        let head = Arc::new(Head { method, uri, headers, request_id, default_database: None, json: OnceLock::new() });
        let response = self.carry_out(&head, (sender, true), found, (complete(body), ClientLink::new(socket))).await;
        let response = error::write_out(response, &head.request_id);
        self.note(&head, index, &response, started);
        response
    }

    fn next_request_id(&self) -> String {
        let number = self.requests.fetch_add(1, Ordering::Relaxed);
        [&self.request_prefix[..], itoa::Buffer::new().format(number)].concat()
    }

    /// Counts and logs a request for the operation at a place of [`ROUTES`].
    fn note(&self, head: &Head, index: Option<usize>, response: &Response, started: Instant) {
        let took = started.elapsed();
        self.shared.requests.count(index, response.status(), took);
        tracing::debug!(
            request_id = head.request_id,
            method = %head.method,
            path = head.uri.path(),
            status = response.status().as_u16(),
            microseconds = u64::try_from(took.as_micros()).unwrap_or(u64::MAX),
            "request"
        );
    }

    /// Answers another replica: the request of a client that it passes on, or, if it names no client, whether this replica would
    /// answer such a request.
    pub(crate) async fn answer_replica(&self, request: Request<Incoming>, link: ClientLink) -> Response {
        let (Parts { method, uri, mut headers, version, .. }, body) = request.into_parts();
        let found = routes::find(&method, uri.path());
        let Some(client) = headers.remove(&RELAYED_FOR) else {
            let is_stopping = *self.shared.drain.borrow();
            let would = match found.map(|index| Concern::of(&ROUTES[index], uri.path())) {
                Ok(Concern::Database(db)) => self.shared.handle.relay().can_serve_relayed(Some(&db)).await,
                Ok(Concern::All) => self.shared.handle.relay().can_serve_relayed(None).await,
                Ok(Concern::Nothing) | Err(_) => false,
            };
            let status = if would && !is_stopping { StatusCode::NO_CONTENT } else { StatusCode::SERVICE_UNAVAILABLE };
            return status.into_response();
        };
        let Ok(RelayedFor { sender, request_id, default_database }) = serde_json::from_slice(client.as_bytes()) else {
            return StatusCode::BAD_REQUEST.into_response();
        };
        let head = Arc::new(Head { method, uri, headers, request_id, default_database, json: OnceLock::new() });
        let index = found.as_ref().ok().copied();
        let is_libsql = index.is_some_and(|index| ROUTES[index].is_hrana());
        let body = patient(body, version, index);
        let response = self.carry_out(&head, (sender, false), found, (body, link)).await;
        write_out(response, &head, is_libsql)
    }

    /// Refuses requests of foreign web pages. Returns the answer if there is nothing more to do.
    fn check_page(&self, head: &Head, uri: &Uri, sender: Sender) -> Result<(), Box<Response>> {
        // No web page can use the Unix socket, except through a proxy.
        if !sender.is_on_socket() {
            let checked = self.pages.check(uri, &head.headers, sender.is_encrypted);
            checked.map_err(|problem| Box::new(error::response(problem)))?;
            if let Some(answer) = self.pages.preflight(&head.method, &head.headers) {
                return Err(Box::new(answer));
            }
        }
        Ok(())
    }

    /// Carries a request out if its sender may do that. `found` is the result of [`routes::find`]. With `may_relay`, another
    /// replica answers if this one does not serve the database.
    async fn carry_out(
        &self,
        head: &Arc<Head>,
        (sender, may_relay): (Sender, bool),
        found: Result<usize, Box<Response>>,
        (body, link): (RelayedBody, ClientLink),
    ) -> Response {
        let operation = match found {
            Ok(index) => &ROUTES[index],
            Err(answer) => return *answer,
        };
        let caller = match self.shared.gate.admit(sender, operation.need, &head.uri, &head.headers).await {
            Ok(caller) => caller,
            Err(problem) => return error::response(problem),
        };
        let rights = (operation.need != Permission::Nothing).then(|| caller.rights().clone());
        let known = ClientRequest::new(head.request_id.clone(), caller.author(), caller.client(), rights, link);
        let mut call = Call::new(Arc::clone(&self.shared), Arc::clone(head), (caller, operation.need), body);
        client::serve(known, async {
            let handle = &self.shared.handle;
            // The rare paths are boxed, so that they do not make the future of every request large.
            if may_relay
                && !(handle.takes_requests() && handle.relay().serves_all())
                && let Some(response) = Box::pin(self.relay_first(operation, &mut call)).await
            {
                return response;
            }
            let response = operation.run(&mut call).await;
            if may_relay && error::code(&response) == Some(Code::DatabaseFenced) {
                return Box::pin(self.relay_again(operation, &call)).await.unwrap_or(response);
            }
            match response.body().size_hint().exact() {
                Some(bytes) if bytes > SMALL as u64 => self.count(response, bytes, &call.caller),
                Some(_) | None => response,
            }
        })
        .await
    }

    /// Has another replica answer if this one does not serve the database. `None` if this one shall try.
    async fn relay_first(&self, operation: &Route, call: &mut Call) -> Option<Response> {
        let handle = &self.shared.handle;
        let is_served = match Concern::of(operation, call.uri.path()) {
            Concern::Nothing => return None,
            Concern::Database(db) => handle.relay().serves(Some(&db)).await,
            Concern::All => handle.relay().serves(None).await,
        };
        let deadline = Instant::now() + RELEASE_TIMEOUT;
        while !handle.takes_requests() {
            if let Some(response) = self.relay(call).await {
                return Some(response);
            }
            if Instant::now() >= deadline {
                let problem = ApiError::new(Code::NotReady, "SQLite is being updated, and no replica answers now");
                return Some(error::response(problem.with_hint("try again; d3bctl cluster status shows the releases")));
            }
            tokio::time::sleep(RELEASE_LOOK).await;
        }
        // A stale read can get what is left here.
        if is_served || call.is_stale() { None } else { self.relay(call).await }
    }

    /// Passes a call on. If no replica takes it, it keeps its body.
    async fn relay(&self, call: &mut Call) -> Option<Response> {
        let body = call.body.take()?;
        let passed = self.relays.pass_on(&self.shared.handle, &call.head, &call.caller, body).await;
        passed.map_err(|unsent| call.body = Some(unsent)).ok()
    }

    /// Has another replica answer after the handler has found its database damaged. Nothing was carried out then.
    async fn relay_again(&self, operation: &Route, call: &Call) -> Option<Response> {
        let body = match call.json.get() {
            _ if matches!(Concern::of(operation, call.uri.path()), Concern::Nothing) => return None,
            Some(json) => json.clone(),
            None if matches!(call.method, Method::GET | Method::HEAD | Method::DELETE) => Bytes::new(),
            None => return None,
        };
        self.relays.pass_on(&self.shared.handle, &call.head, &call.caller, complete(body)).await.ok()
    }

    /// Counts a large answer that was made as a whole, such as the rows of a write, until its client has received it.
    /// It does not wait for memory, because a waiting response would hold its own uncharged.
    fn count(&self, response: Response, bytes: u64, caller: &Caller) -> Response {
        let memory = &self.shared.result_memory;
        match memory.take(&caller.client(), bytes.div_ceil(1 << 10)) {
            Ok(share) => streams::holding(share, bytes, response),
            Err(refusal) => {
                let detail = format!("the request was carried out, but its answer cannot be sent: {refusal}");
                error::response(ApiError::new(Code::OutcomeUnknown, detail).with_hint("read earlier answers sooner"))
            }
        }
    }
}

/// The body of a request for the operation at a place of [`ROUTES`].
fn patient(body: Incoming, version: Version, index: Option<usize>) -> RelayedBody {
    Patient::new(body, version, index.is_some_and(|index| ROUTES[index].need != Permission::Nothing)).boxed()
}

fn complete(body: Bytes) -> RelayedBody {
    Full::new(body).map_err(|never| match never {}).boxed()
}

/// Writes the problem of a response out, in the form that its client reads.
fn write_out(response: Response, head: &Head, is_libsql: bool) -> Response {
    let write = if is_libsql { hrana::error::write_out } else { error::write_out };
    write(response, &head.request_id)
}

/// Makes a path relative to that of the request. It is then also right if a proxy serves d3b below a path.
fn make_relative(location: &mut HeaderValue, request_path: &str) {
    let Some(path) = location.as_bytes().strip_prefix(b"/") else { return };
    let up = "../".repeat(request_path.matches('/').count().saturating_sub(1));
    *location = HeaderValue::from_bytes(&[up.as_bytes(), path].concat()).expect("both parts are text of a header");
}
