//! The server's warp filter: routes a request, applies CORS, authorizes it, and runs its handler or relays it.

use std::convert::Infallible;
use std::future::ready;
use std::panic::AssertUnwindSafe;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use d3b::{ApiError, Code};
use d3b_replica::client::{self, ClientRequest};
use futures_util::FutureExt as _;
use hyper::body::Body as _;
use hyper::{Method, StatusCode};
use warp::filters::BoxedFilter;
use warp::reply::{Reply as _, Response};
use warp::{Filter as _, Rejection};

use super::addressing::wants_websocket;
use super::cors::{self, AllowedPages, Cors};
use super::inbound::{self, Inbound, Source, complete};
use super::memory::SMALL;
use super::relay::{Concern, Relays};
use super::{error, streams, upgrade};
use crate::api::context::{Call, Shared};
use crate::api::route::Route;
use crate::api::router::{self, Endpoint};
use crate::api::routes::API;
use crate::auth::access::{Caller, Permission};

/// How long a request waits for a replica whose release of SQLite counts, and how often it looks for one.
const RELEASE_TIMEOUT: Duration = Duration::from_secs(10);
const RELEASE_LOOK: Duration = Duration::from_millis(25);

pub(super) fn filter(shared: Arc<Shared>, pages: AllowedPages) -> BoxedFilter<(Response,)> {
    let dispatcher = Arc::new(Dispatcher { relays: Relays::new(shared.handle.clone()), shared });
    let matched = API.filter.clone().map(Ok).or_else(|rejection| ready(Ok::<_, Infallible>((Err(rejection),))));
    let respond = move |matched, Cors { response, origin }, inbound: Arc<Inbound>| {
        let dispatcher = Arc::clone(&dispatcher);
        // Boxed because warp would otherwise move this large future several times.
        Box::pin(async move { cors::allow_origin(dispatcher.dispatch(matched, response, &inbound).await, origin) })
    };
    matched.and(cors::filter(pages)).and(inbound::filter()).then(respond).boxed()
}

struct Dispatcher {
    shared: Arc<Shared>,
    relays: Relays,
}

impl Dispatcher {
    /// `cors_response` is a preflight response or a rejection. It takes precedence over routing errors.
    async fn dispatch(
        &self,
        matched: Result<Endpoint, Rejection>,
        cors_response: Option<Box<Response>>,
        inbound: &Inbound,
    ) -> Response {
        let head = &inbound.head;
        let route = matched.as_ref().ok().map(|endpoint| endpoint.route);
        let address_error = match &inbound.source {
            Source::Client { is_libsql: Err(error), .. } => Some(error),
            _ => None,
        };
        if let (Some(route), None) = (route, address_error) {
            inbound.route.get_or_init(|| route.index);
        }
        if let Some(response) = cors_response {
            return *response;
        }
        let (body, link) = inbound.take(route.is_some_and(|route| route.permission != Permission::Nothing));
        if let Some(error) = address_error {
            return error::response((**error).clone());
        }
        let (sender, may_relay) = match inbound.source {
            Source::Client { sender, is_libsql: Ok(true), .. }
                if route.is_some() && wants_websocket(&head.method, &head.headers) =>
            {
                return upgrade::accept(head, inbound.version, sender).unwrap_or_else(error::response);
            }
            Source::Client { sender, .. } | Source::WebSocket(sender) => (sender, true),
            Source::Relay(sender) => (sender, false),
            Source::RelayProbe => return Box::pin(self.probe(route, head.uri.path())).await,
        };
        let endpoint = match matched {
            Ok(endpoint) => endpoint,
            Err(rejection) => return router::unmatched(API.routes, &rejection, &head.method, head.uri.path()),
        };
        let route = endpoint.route;
        let caller = match self.shared.gate.admit(sender, route.permission, &head.uri, &head.headers).await {
            Ok(caller) => caller,
            Err(error) => return error::response(error),
        };
        let rights = (route.permission != Permission::Nothing).then(|| caller.rights().clone());
        let request = ClientRequest::new(head.request_id.clone(), caller.author(), caller.client(), rights, link);
        let mut call = Call::new(Arc::clone(&self.shared), Arc::clone(head), caller, route.permission, body);
        client::serve(request, async {
            let handle = &self.shared.handle;
            // The rare paths are boxed, so that they do not make the future of every request large.
            if may_relay
                && !(handle.takes_requests() && handle.relay().serves_all())
                && let Some(response) = Box::pin(self.relay_first(route, &mut call)).await
            {
                return response;
            }
            let response = run(endpoint, &mut call).await;
            if may_relay && error::code(&response) == Some(Code::DatabaseFenced) {
                return Box::pin(self.relay_again(route, &call)).await.unwrap_or(response);
            }
            match response.body().size_hint().exact() {
                Some(bytes) if bytes > SMALL as u64 => self.count(response, bytes, &call.caller),
                Some(_) | None => response,
            }
        })
        .await
    }

    /// Tells a peer whether this replica would serve a relayed request: 204 if so, otherwise 503.
    async fn probe(&self, route: Option<&Route>, path: &str) -> Response {
        let is_stopping = *self.shared.drain.borrow();
        let would_serve = match route.map(|route| Concern::of(route, path)) {
            Some(Concern::Database(db)) => self.shared.handle.relay().can_serve_relayed(Some(&db)).await,
            Some(Concern::All) => self.shared.handle.relay().can_serve_relayed(None).await,
            Some(Concern::Nothing) | None => false,
        };
        if would_serve && !is_stopping { StatusCode::NO_CONTENT } else { StatusCode::SERVICE_UNAVAILABLE }
            .into_response()
    }

    /// Has another replica answer if this one does not serve the database. `None` if this one shall try.
    async fn relay_first(&self, route: &Route, call: &mut Call) -> Option<Response> {
        let handle = &self.shared.handle;
        let is_served = match Concern::of(route, call.uri.path()) {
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
    async fn relay_again(&self, route: &Route, call: &Call) -> Option<Response> {
        let body = match call.json.get() {
            _ if matches!(Concern::of(route, call.uri.path()), Concern::Nothing) => return None,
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

/// Runs the handler, and converts an error or a panic into a response.
async fn run(endpoint: Endpoint, call: &mut Call) -> Response {
    let handled = async { (endpoint.handler)((), call).map_err(|error| *error)?.await };
    let result = AssertUnwindSafe(handled).catch_unwind().await.unwrap_or_else(|panic| {
        let message = panic.downcast_ref::<&str>().copied().or(panic.downcast_ref::<String>().map(String::as_str));
        tracing::error!(panic = message, "request handler panicked");
        Err(ApiError::new(Code::Internal, "the request failed because of a bug in the server"))
    });
    result.unwrap_or_else(error::response)
}
