//! The server's warp filter: routes a request, applies CORS, authorizes it, and runs its handler or relays it.

use std::future::ready;
use std::panic::AssertUnwindSafe;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use d3b::{ApiError, Client, Code, Effect, Identity};
use d3b_replica::client::{self, ClientRequest};
use futures_util::FutureExt as _;
use hyper::body::Body as _;
use hyper::{Method, StatusCode};
use warp::filters::BoxedFilter;
use warp::reply::{Reply as _, Response};
use warp::{Filter as _, Rejection};

use super::addressing::wants_websocket;
use super::body::check_length;
use super::cors::allow_origin;
use super::inbound::{Inbound, Source, complete};
use super::memory::SMALL;
use super::relay::RelayScope;
use super::{error, streams, upgrade};
use crate::api::context::{RequestContext, Shared};
use crate::api::route::Route;
use crate::api::router::{self, Endpoint};
use crate::api::routes::API;
use crate::auth::access::Permission;

/// How long a request waits for a replica that runs the active SQLite version, and the poll interval.
const UPGRADE_TIMEOUT: Duration = Duration::from_secs(10);
const UPGRADE_POLL_INTERVAL: Duration = Duration::from_millis(25);

pub(super) fn filter(shared: Arc<Shared>) -> BoxedFilter<(Response,)> {
    let matched = API.filter.clone().map(Ok).or_else(|rejection| ready(Ok::<_, !>((Err(rejection),))));
    let respond = move |matched, inbound: Arc<Inbound>| {
        let shared = Arc::clone(&shared);
        // Boxed because warp would otherwise move this large future several times.
        Box::pin(async move {
            let is_client = matches!(inbound.source, Source::Client { .. });
            let origin = shared.options.cors.allowed_origin(&inbound.head.headers).filter(|_| is_client);
            let response = dispatch(&shared, matched, &inbound).await;
            allow_origin(response, origin.cloned())
        })
    };
    matched.and(warp::ext::get()).then(respond).boxed()
}

async fn dispatch(shared: &Arc<Shared>, matched: Result<Endpoint, Rejection>, inbound: &Inbound) -> Response {
    let head = &inbound.head;
    let route = matched.as_ref().ok().map(|endpoint| endpoint.route);
    let address_error = match &inbound.source {
        Source::Client { is_libsql: Err(error), .. } => Some(error),
        _ => None,
    };
    if let (Some(route), None) = (route, address_error) {
        inbound.route.get_or_init(|| route.index);
    }
    let (body, link) = inbound.take(route.is_some_and(|route| route.permission != Permission::Nothing));
    // CORS takes precedence over routing errors. A browser can reach the Unix socket only through a proxy.
    if let Source::Client { sender, uri, .. } = &inbound.source
        && !sender.is_on_socket()
    {
        let policy = &shared.options.cors;
        let rejection = policy.check(uri, &head.headers, sender.is_encrypted).err().map(error::response);
        if let Some(response) = rejection.or_else(|| policy.preflight(&head.method, &head.headers)) {
            shared.admission.count();
            return response;
        }
    }
    if let Some(error) = address_error {
        shared.admission.count();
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
        Source::RelayProbe => return Box::pin(probe(shared, route, head.uri.path())).await,
    };
    let deny = async |response| {
        shared.admission.deny(&Client::of(&Identity::Anyone, sender.address)).await;
        response
    };
    let endpoint = match matched {
        Ok(endpoint) => endpoint,
        Err(rejection) => {
            return Box::pin(deny(router::unmatched(API.routes, &rejection, &head.method, head.uri.path()))).await;
        }
    };
    let route = endpoint.route;
    let caller = match shared.authenticator.admit(sender, route.permission, &head.uri, &head.headers).await {
        Ok(caller) => caller,
        Err(error) => return Box::pin(deny(error::response(error))).await,
    };
    let rights = (route.permission != Permission::Nothing).then(|| caller.rights().clone());
    let request = ClientRequest::new(head.request_id.clone(), caller.author(), caller.client(), rights, link);
    let mut ctx = RequestContext::new(Arc::clone(shared), Arc::clone(head), caller, route.permission, body);
    client::serve(request, async {
        let services = &shared.services;
        // Probes and static files are always served.
        let arrived_at = if route.permission == Permission::Nothing && route.method == Method::GET {
            shared.admission.count();
            None
        } else {
            match shared.admission.admit().await {
                Ok(arrived_at) => arrived_at,
                Err(error) => return error::response(error),
            }
        };
        // The relay paths are rare, and boxed so that they do not enlarge every request's future.
        if may_relay
            && !(services.driver.takes_requests() && services.reads.serves_all())
            && let Some(response) = Box::pin(relay_if_unavailable(route, &mut ctx)).await
        {
            return response;
        }
        let response = run(endpoint, &mut ctx).await;
        // A long poll waits for changes, not for the server.
        if let Some(arrived_at) = arrived_at.filter(|_| route.permission != Permission::Shape) {
            shared.admission.note_response(arrived_at);
        }
        let is_refused = |error: &ApiError| error.code == Code::DatabaseFenced && error.effect != Effect::Kept;
        if may_relay && error::attached(&response).is_some_and(is_refused) {
            return Box::pin(relay_after_corruption(route, &ctx)).await.unwrap_or(response);
        }
        match response.body().size_hint().exact() {
            Some(bytes) if bytes <= SMALL as u64 => response,
            Some(bytes) => {
                shared.admission.charge_response(bytes);
                charge_memory(response, bytes, &ctx)
            }
            None => {
                let declared = check_length(response.headers(), u64::MAX).unwrap_or_default();
                shared.admission.charge_response(declared.unwrap_or(0));
                response
            }
        }
    })
    .await
}

/// Tells a peer whether this replica would serve a relayed request: 204 if so, otherwise 503.
async fn probe(shared: &Shared, route: Option<&Route>, path: &str) -> Response {
    let is_stopping = shared.drain.is_cancelled();
    let would_serve = match route.map(|route| RelayScope::of(route, path)) {
        Some(RelayScope::Database(db)) => shared.services.relay.can_serve_relayed(Some(&db)).await,
        Some(RelayScope::All) => shared.services.relay.can_serve_relayed(None).await,
        Some(RelayScope::Nothing) | None => false,
    };
    if would_serve && !is_stopping { StatusCode::NO_CONTENT } else { StatusCode::SERVICE_UNAVAILABLE }.into_response()
}

/// Relays the request if this replica cannot serve its database. Returns `None` if it should be handled locally.
async fn relay_if_unavailable(route: &Route, ctx: &mut RequestContext) -> Option<Response> {
    let is_served = match RelayScope::of(route, ctx.uri.path()) {
        RelayScope::Nothing => return None,
        RelayScope::Database(db) => ctx.services().reads.serves(Some(&db)).await,
        RelayScope::All => ctx.services().reads.serves(None).await,
    };
    let deadline = Instant::now() + UPGRADE_TIMEOUT;
    while !ctx.services().driver.takes_requests() {
        if let Some(response) = relay(ctx).await {
            return Some(response);
        }
        if Instant::now() >= deadline {
            let error = ApiError::new(Code::NotReady, "no replica can serve requests while SQLite is being upgraded")
                .with_hint("retry later; d3bctl cluster status shows each replica's SQLite version");
            return Some(error::response(error));
        }
        tokio::time::sleep(UPGRADE_POLL_INTERVAL).await;
    }
    // A stale read may use whatever data remains on this replica.
    if is_served || ctx.is_stale() { None } else { relay(ctx).await }
}

/// Relays the request. If no replica accepts it, the body is put back.
async fn relay(ctx: &mut RequestContext) -> Option<Response> {
    let body = ctx.body.take()?;
    let relayed = ctx.shared.relays.forward(&ctx.services().relay, &ctx.head, &ctx.caller, body).await;
    relayed.map_err(|unsent| ctx.body = Some(unsent)).ok()
}

/// Relays the request after the handler found its database corrupt. The request has had no effect at that point.
async fn relay_after_corruption(route: &Route, ctx: &RequestContext) -> Option<Response> {
    let body = match ctx.json.get() {
        _ if matches!(RelayScope::of(route, ctx.uri.path()), RelayScope::Nothing) => return None,
        Some(json) => json.clone(),
        None if matches!(ctx.method, Method::GET | Method::HEAD | Method::DELETE) => Bytes::new(),
        None => return None,
    };
    ctx.shared.relays.forward(&ctx.services().relay, &ctx.head, &ctx.caller, complete(body)).await.ok()
}

/// Charges a large buffered response, such as rows returned by a write, to the result memory budget until the
/// client has received it. Does not wait for memory, because a waiting response would hold its buffer uncharged.
fn charge_memory(response: Response, bytes: u64, ctx: &RequestContext) -> Response {
    match ctx.shared.result_memory.take(&ctx.caller.client(), bytes.div_ceil(1 << 10)) {
        Ok(permit) => streams::holding(permit, bytes, response),
        Err(error) => {
            let detail = format!("the request was executed, but its response cannot be sent: {error}");
            let hint = "read pending responses before sending more requests";
            error::response(ApiError::new(Code::OutcomeUnknown, detail).with_hint(hint))
        }
    }
}

/// Runs the handler, and converts an error or a panic into a response.
async fn run(endpoint: Endpoint, ctx: &mut RequestContext) -> Response {
    let handled = async { (endpoint.handler)((), ctx).map_err(|error| *error)?.await };
    let result = AssertUnwindSafe(handled).catch_unwind().await.unwrap_or_else(|panic| {
        let message = panic.downcast_ref::<&str>().copied().or(panic.downcast_ref::<String>().map(String::as_str));
        tracing::error!(panic = message, "request handler panicked");
        Err(ApiError::new(Code::Internal, "the request failed because of a bug in the server"))
    });
    result.unwrap_or_else(|error| error::response(ctx.options.timeout.explain(error)))
}
