//! An operation of the HTTP API: who may use it, which function handles it, what it takes, and what it returns.

use std::panic::AssertUnwindSafe;
use std::sync::Arc;

use d3b::{ApiError, Code};
use futures_util::FutureExt as _;
use futures_util::future::BoxFuture;
use schemars::{Schema, SchemaGenerator};
use warp::reply::Response;

use super::context::Call;
use super::parameters::Parameters;
use crate::auth::access::Permission;
use crate::server::error;

pub(crate) struct Route {
    pub(crate) method: &'static str,
    /// With names in braces, such as `{db}`.
    pub(crate) path: &'static str,
    pub(crate) need: Permission,
    pub(crate) summary: &'static str,
    handler: RouteHandler,
    pub(crate) parameters: &'static [&'static [Parameter]],
    /// Whether the query string is not read at all. Browsers and other people's clients add their own.
    ignores_query: bool,
    pub(crate) takes: Content,
    /// The status if the operation succeeds.
    pub(crate) status: u16,
    pub(crate) returns: Content,
}

/// Handles a call. It also gets the segments of the path for which the table has names in braces.
type RouteHandler = for<'a> fn([&str; 2], &'a mut Call) -> Result<BoxFuture<'a, Result<Response, ApiError>>, ApiError>;

/// A parameter of the query.
pub(crate) struct Parameter {
    pub(crate) name: &'static str,
    pub(crate) is_required: bool,
    pub(crate) kind: ParameterKind,
    pub(crate) about: &'static str,
}

#[derive(Debug, Clone, Copy)]
pub(crate) enum ParameterKind {
    Text,
    Number,
    /// `500ms`, `5s`, `2m`.
    Duration,
    /// A time, or how long ago it was.
    Moment,
    Flag,
    OneOf(&'static [&'static str]),
}

/// Makes the schema of a type.
pub(crate) type SchemaOf = fn(&mut SchemaGenerator) -> Schema;

/// The media types of a body, with their schemas.
pub(crate) type Content = &'static [(&'static str, SchemaOf)];

pub(crate) const fn get(
    path: &'static str,
    need: Permission,
    summary: &'static str,
    handler: RouteHandler,
    returns: Content,
) -> Route {
    let method = "GET";
    let status = 200;
    let ignores_query = false;
    Route { method, path, need, summary, handler, parameters: &[], ignores_query, takes: &[], status, returns }
}

pub(crate) const fn post(path: &'static str, need: Permission, summary: &'static str, handler: RouteHandler) -> Route {
    Route { method: "POST", ..get(path, need, summary, handler, &[]) }
}

pub(crate) const fn put(path: &'static str, need: Permission, summary: &'static str, handler: RouteHandler) -> Route {
    Route { method: "PUT", ..get(path, need, summary, handler, &[]) }
}

pub(crate) const fn patch(path: &'static str, need: Permission, summary: &'static str, handler: RouteHandler) -> Route {
    Route { method: "PATCH", ..get(path, need, summary, handler, &[]) }
}

pub(crate) const fn delete(
    path: &'static str,
    need: Permission,
    summary: &'static str,
    handler: RouteHandler,
) -> Route {
    Route { method: "DELETE", ..get(path, need, summary, handler, &[]) }
}

impl Route {
    pub(crate) async fn run(&self, call: &mut Call) -> Response {
        let handled = AssertUnwindSafe(self.handle(call)).catch_unwind().await.unwrap_or_else(|panic| {
            let text = panic.downcast_ref::<&str>().copied().or(panic.downcast_ref::<String>().map(String::as_str));
            tracing::error!(panic = text, "a handler panicked");
            Err(ApiError::new(Code::Internal, "a bug in the server stopped this request"))
        });
        handled.unwrap_or_else(error::response)
    }

    async fn handle(&self, call: &mut Call) -> Result<Response, ApiError> {
        if let Some(query) = call.uri.query().filter(|_| !self.ignores_query) {
            call.parameters = Parameters::parse(query)?;
            call.parameters.check(self.parameters.iter().copied().flatten().map(|parameter| parameter.name))?;
            call.timeout = call.parameters.timeout()?;
        }
        let head = Arc::clone(&call.head);
        (self.handler)(self.arguments(head.uri.path()).unwrap_or_default(), call)?.await
    }

    /// If a path is one of this route: its segments for the names in braces. A slash at the end does not matter.
    pub(crate) fn arguments<'p>(&self, path: &'p str) -> Option<[&'p str; 2]> {
        let mut route = self.path.strip_suffix('/').unwrap_or(self.path).as_bytes();
        let mut path = path.strip_suffix('/').unwrap_or(path);
        let mut arguments = [""; 2];
        let mut places = arguments.iter_mut();
        loop {
            let same =
                route.iter().zip(path.as_bytes()).take_while(|(wanted, byte)| wanted == byte && **byte != b'{').count();
            route = &route[same..];
            path = &path[same..];
            let length = path.bytes().take_while(|byte| route.first() == Some(&b'{') && *byte != b'/').count();
            if length == 0 {
                return (route.is_empty() && path.is_empty()).then_some(arguments);
            }
            (*places.next()?, path) = path.split_at(length);
            route = &route[route.iter().position(|byte| *byte == b'}')? + 1..];
        }
    }

    /// Whether its clients expect errors in the form of the protocol Hrana.
    pub(crate) fn is_hrana(&self) -> bool {
        let rest = self.path.strip_prefix("/v1/db/{db}");
        rest.is_some_and(|rest| {
            ["/v1", "/v2", "/v3"].iter().any(|version| rest.starts_with(version))
                || (rest.is_empty() && self.method == "POST")
        })
    }

    pub(crate) const fn ignoring_query(self) -> Route {
        Route { ignores_query: true, ..self }
    }

    pub(crate) const fn with(self, parameters: &'static [&'static [Parameter]]) -> Route {
        Route { parameters, ..self }
    }

    pub(crate) const fn takes(self, takes: Content) -> Route {
        Route { takes, ..self }
    }

    pub(crate) const fn returns(self, status: u16, returns: Content) -> Route {
        Route { status, returns, ..self }
    }
}

pub(crate) const fn parameter(name: &'static str, kind: ParameterKind, about: &'static str) -> Parameter {
    Parameter { name, is_required: false, kind, about }
}

pub(crate) const fn required(name: &'static str, kind: ParameterKind, about: &'static str) -> Parameter {
    Parameter { name, is_required: true, kind, about }
}
