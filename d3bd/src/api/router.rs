//! Turns route declarations into a tree of warp filters.
//!
//! Each route is a path filter, a method filter and a query filter. A match extracts an [`Endpoint`] instead of running the
//! handler, because the server must first authorize the request, and may relay it to another replica. For the same reason, an
//! invalid parameter is not a warp rejection: the error is kept in the endpoint, and only an authorized client sees it.

use std::future::ready;

use d3b::{ApiError, Code, DatabaseName, Role};
use futures_util::future::BoxFuture;
use hyper::header::{ALLOW, HeaderValue};
use hyper::{Method, StatusCode};
use warp::filters::BoxedFilter;
use warp::reply::{Reply as _, Response};
use warp::{Filter, Rejection};

use super::context::RequestContext;
use super::parameters::{self, Parsed, QueryArgument, QuerySpec, TimeoutQuery};
use super::route::Route;
use crate::Result;
use crate::auth::access::Permission;
use crate::server::error;

pub(crate) const READ: Permission = Permission::Database(Role::Reader);
pub(crate) const WRITE: Permission = Permission::Database(Role::Writer);

/// Builds a [`Path`]: `path!("media" / { file_id: FileId })`. Unlike `warp::path!`, it also yields the OpenAPI template, and
/// percent-decodes the parameter. A path has at most one parameter in addition to its router's prefix.
macro_rules! route_path {
    () => {
        $crate::api::router::Path { template: "", filter: $crate::api::router::no_parameter(warp::path::end()) }
    };
    ($first:literal $(/ $rest:literal)*) => {{
        let filter = warp::path($first);
        $(let filter = warp::Filter::and(filter, warp::path($rest));)*
        let filter = $crate::api::router::no_parameter(filter);
        $crate::api::router::Path { template: concat!("/", $first $(, "/", $rest)*), filter }
    }};
    ($($before:literal /)+ { $name:ident: $type:ty } $(/ $after:literal)*) => {{
        use warp::Filter as _;
        let parameter = $crate::api::parameters::segment::<$type>();
        let filter = warp::any()$(.and(warp::path($before)))+.and(parameter)$(.and(warp::path($after)))*;
        let template = concat!($("/", $before,)+ "/{", stringify!($name), "}" $(, "/", $after)*);
        $crate::api::router::Path { template, filter }
    }};
}
pub(crate) use route_path as path;

/// A path filter and its OpenAPI template.
pub(crate) struct Path<F> {
    pub(crate) template: &'static str,
    pub(crate) filter: F,
}

/// A filter that extracts the path parameters `A`: `()` or `(T,)`.
pub(crate) trait PathFilter<A>:
    Filter<Extract = (Parsed<A>,), Error = Rejection> + Copy + Send + Sync + 'static
{
}

impl<A, F: Filter<Extract = (Parsed<A>,), Error = Rejection> + Copy + Send + Sync + 'static> PathFilter<A> for F {}

pub(crate) fn no_parameter(
    filter: impl Filter<Extract = (), Error = Rejection> + Copy + Send + Sync + 'static,
) -> impl PathFilter<()> {
    filter.map(|| Ok(()))
}

type HandlerFuture<'a> = BoxFuture<'a, Result<Response>>;

/// An async function that takes the parameter of the path prefix (`P`), the path parameter (`A`), the query struct (`Q`) and
/// the request context, in that order. Each of the first three is `(T,)`, or `()` if absent.
pub(crate) trait Handler<'a, P, A, Q>: Copy + Send + Sync + 'static {
    fn invoke(self, prefix: P, path: A, query: Q, ctx: &'a mut RequestContext) -> HandlerFuture<'a>;
}

macro_rules! impl_handler {
    ($([$($p:ident: $P:ident)?, $($a:ident: $A:ident)?, $($q:ident: $Q:ident)?])+) => {$(
        impl<'a, F, R, $($P,)? $($A,)? $($Q)?> Handler<'a, ($($P,)?), ($($A,)?), ($($Q,)?)> for F
        where
            F: Fn($($P,)? $($A,)? $($Q,)? &'a mut RequestContext) -> R + Copy + Send + Sync + 'static,
            R: Future<Output = Result<Response>> + Send + 'a,
        {
            fn invoke(
                self, ($($p,)?): ($($P,)?), ($($a,)?): ($($A,)?), ($($q,)?): ($($Q,)?), ctx: &'a mut RequestContext,
            ) -> HandlerFuture<'a> {
                Box::pin(self($($p,)? $($a,)? $($q,)? ctx))
            }
        }
    )+};
}
impl_handler!([,,] [,, q: Q] [, a: A,] [, a: A, q: Q] [p: P,,] [p: P,, q: Q] [p: P, a: A,] [p: P, a: A, q: Q]);

/// A matched route, with its handler bound to all arguments except the prefix parameter `P`.
pub(crate) struct Endpoint<P = ()> {
    pub(crate) route: &'static Route,
    pub(crate) handler: BoundHandler<P>,
}

/// Fails if a path or query parameter is invalid.
type BoundHandler<P> = Box<dyn for<'a> FnOnce(P, &'a mut RequestContext) -> Parsed<HandlerFuture<'a>> + Send>;

/// Builds a filter from the completed list of routes.
type BuildFilter<P> = Box<dyn FnOnce(&'static [Route]) -> BoxedFilter<(Endpoint<P>,)>>;

/// Collects the routes under a path prefix. They are tried in declaration order.
pub(crate) struct Router<P = ()> {
    prefix: String,
    routes: Vec<Route>,
    filters: Vec<BuildFilter<P>>,
}

/// The router for `/v1/db/{db}`. Its handlers take the database name as their first argument.
pub(crate) type DatabaseRouter = Router<(DatabaseName,)>;

macro_rules! route_methods {
    ($($name:ident $method:ident),+) => {$(
        /// Declares a route. The returned [`Route`] takes further options.
        pub(crate) fn $name<A: Send + 'static, Q: QueryArgument>(
            &mut self,
            path: Path<impl PathFilter<A>>,
            permission: Permission,
            handler: impl for<'a> Handler<'a, P, A, Q>,
            summary: &'static str,
        ) -> &mut Route {
            // Erasing the handler's type lets routes with the same argument types share the compiled filter code.
            let handler: Box<DynHandler<P, A, Q>> =
                Box::new(move |prefix, path, query, ctx| handler.invoke(prefix, path, query, ctx));
            self.filters.push(route_filter(self.routes.len(), path.filter, Box::leak(handler)));
            self.push(Method::$method, path.template, permission, summary, Q::spec())
        }
    )+};
}

impl<P: Send + 'static> Router<P> {
    route_methods!(get GET, post POST, put PUT, patch PATCH, delete DELETE);

    fn push(
        &mut self,
        method: Method,
        template: &str,
        permission: Permission,
        summary: &'static str,
        query: QuerySpec,
    ) -> &mut Route {
        let index = self.routes.len();
        let path = format!("{}{template}", self.prefix);
        let path = if path.is_empty() { "/".to_owned() } else { path };
        let query = QuerySpec { has_timeout: method != Method::GET, ..query };
        self.routes.push(Route { index, method, path, permission, summary, query, status: 200, ..Route::default() });
        &mut self.routes[index]
    }
}

impl Router {
    /// Declares the routes under a prefix. A request that does not match the prefix skips all of them.
    pub(crate) fn nest<P: Send + 'static>(&mut self, prefix: Path<impl PathFilter<P>>, declare: fn(&mut Router<P>)) {
        let routes = std::mem::take(&mut self.routes);
        let mut nested = Router { prefix: format!("{}{}", self.prefix, prefix.template), routes, filters: Vec::new() };
        declare(&mut nested);
        self.routes = nested.routes;
        self.filters.push(Box::new(move |routes| {
            let bind = |prefix: Parsed<P>, Endpoint { route, handler }| Endpoint {
                route,
                handler: Box::new(move |(), ctx| handler(prefix?, ctx)),
            };
            prefix.filter.and(first_match(nested.filters, routes)).map(bind).boxed()
        }));
    }

    /// Returns all routes and the filter that matches them. The routes are never freed.
    pub(crate) fn build(declare: fn(&mut Router)) -> (&'static [Route], BoxedFilter<(Endpoint,)>) {
        let mut router = Router { prefix: String::new(), routes: Vec::new(), filters: Vec::new() };
        declare(&mut router);
        let routes = router.routes.leak();
        for route in routes.iter_mut().filter(|route| route.query.has_timeout) {
            route.query.declare::<TimeoutQuery>();
        }
        (routes, first_match(router.filters, routes))
    }
}

fn route_filter<P: Send + 'static, A: Send + 'static, Q: QueryArgument>(
    index: usize,
    path: impl PathFilter<A>,
    handler: &'static DynHandler<P, A, Q>,
) -> BuildFilter<P> {
    Box::new(move |routes| {
        let route = &routes[index];
        let bind = move |path: Parsed<A>, query: Parsed<_>| Endpoint {
            route,
            handler: Box::new(move |prefix, ctx| {
                let (query, options) = query?;
                ctx.options = options;
                ctx.options.timeout = ctx.options.timeout.or(ctx.shared.options.timeout);
                ctx.limit_timeout();
                if !route.continues_transactions {
                    ctx.admit()?;
                }
                Ok(handler(prefix, path?, query, ctx))
            }),
        };
        path.and(warp::path::end()).and(method(route)).and(parameters::query::<Q>(&route.query)).map(bind).boxed()
    })
}

type DynHandler<P, A, Q> = dyn for<'a> Fn(P, A, Q, &'a mut RequestContext) -> HandlerFuture<'a> + Send + Sync;

/// Joins filters with `or`. The chain nests to the right, so an early match never instantiates the later filters.
fn first_match<P: Send + 'static>(
    filters: Vec<BuildFilter<P>>,
    routes: &'static [Route],
) -> BoxedFilter<(Endpoint<P>,)> {
    let filters = filters.into_iter().rev().map(|build| build(routes));
    filters.reduce(|rest, filter| filter.or(rest).unify().boxed()).expect("a router has at least one route")
}

/// The request matched this route's path but not its method.
#[derive(Debug)]
struct WrongMethod(&'static str);

impl warp::reject::Reject for WrongMethod {}

/// Like `warp::get()` and its siblings, whose rejection omits the path that is needed for the `Allow` header. A `GET`
/// route also matches `HEAD`.
fn method(route: &'static Route) -> impl Filter<Extract = (), Error = Rejection> + Copy {
    let check = move |method: Method| {
        let matches = method == route.method || (method == Method::HEAD && route.method == Method::GET);
        ready(if matches { Ok(()) } else { Err(warp::reject::custom(WrongMethod(&route.path))) })
    };
    warp::method().and_then(check).untuple_one()
}

/// Returns the response to a request that matched no route: 404, 405, or 204 for `OPTIONS`.
pub(crate) fn unmatched(routes: &[Route], rejection: &Rejection, method: &Method, path: &str) -> Response {
    let Some(WrongMethod(template)) = rejection.find() else {
        let error = ApiError::new(Code::NotFound, "no such route");
        return error::response(error.with_hint("see d3b-http(7) for the list of routes"));
    };
    let mut allowed: Vec<&str> =
        routes.iter().filter(|route| route.path == *template).map(|route| route.method.as_str()).collect();
    if allowed.contains(&"GET") {
        allowed.push("HEAD");
    }
    allowed.push("OPTIONS");
    let allowed = allowed.join(", ");
    let mut response = if method == Method::OPTIONS {
        StatusCode::NO_CONTENT.into_response()
    } else {
        let error = ApiError::new(Code::MethodNotAllowed, format!("method {method} is not allowed for {path}"));
        error::response(error.with_hint(format!("allowed methods: {allowed}")))
    };
    response.headers_mut().insert(ALLOW, HeaderValue::from_str(&allowed).expect("method names are ASCII"));
    response
}
