//! Assembles the routes of all resources into one warp filter.

use std::sync::LazyLock;

use d3b::DatabaseName;
use warp::filters::BoxedFilter;
use warp::reply::Response;

use super::cluster::{accounts, activity, admin, backup, log, members, status};
use super::context::{RequestContext, respond};
use super::database::{
    branches, changes, db, import, libsql, limits, media, query, quotas, settings, shape, sinks, transactions,
};
use super::openapi::{self, AnyObject};
use super::route::{JSON, Route};
use super::router::{Endpoint, Router, path};
use super::{console, raw};
use crate::Result;
use crate::auth::access::Permission;

pub(crate) struct Api {
    pub(crate) routes: &'static [Route],
    pub(crate) filter: BoxedFilter<(Endpoint,)>,
}

pub(crate) static API: LazyLock<Api> = LazyLock::new(|| {
    let (routes, filter) = Router::build(declare);
    Api { routes, filter }
});

/// Warp tries routes in order, so the most frequent ones come first.
fn declare(root: &mut Router) {
    root.nest(path!("v1" / "db" / { db: DatabaseName }), |api| {
        query::first_route(api);
        libsql::first_route(api);
        query::routes(api);
        libsql::routes(api);
        transactions::routes(api);
        media::routes(api);
        shape::routes(api);
        db::routes(api);
        changes::routes(api);
        settings::routes(api);
        quotas::database_routes(api);
        limits::database_routes(api);
        branches::routes(api);
        import::routes(api);
        sinks::database_routes(api);
    });
    raw::routes(root);
    root.nest(path!("v1"), |api| {
        db::list_routes(api);
        members::routes(api);
        activity::routes(api);
        log::routes(api);
        accounts::routes(api);
        sinks::routes(api);
        quotas::routes(api);
        limits::routes(api);
        admin::routes(api);
        backup::routes(api);
    });
    status::routes(root);
    console::routes(root);
    root.get(path!("openapi.json"), Permission::Nothing, document, "Get this OpenAPI document").returns::<AnyObject>();
}

async fn document(_ctx: &mut RequestContext) -> Result<Response> {
    static DOCUMENT: LazyLock<String> = LazyLock::new(|| openapi::describe(API.routes).to_string());
    Ok(respond(JSON, DOCUMENT.as_str()))
}

#[cfg(test)]
mod tests {

    use hyper::Method;
    use hyper::header::ALLOW;
    use tower_service::Service as _;
    use warp::Filter as _;

    use super::*;
    use crate::api::router::unmatched;
    use crate::server::error;

    /// Returns the matched route as `METHOD template`, or the status and the `Allow` header.
    async fn find(method: &Method, path: &str) -> String {
        let request = hyper::Request::builder().method(method).uri(path).body(String::new()).unwrap();
        let method = method.clone();
        let matched = |Endpoint { route, .. }| {
            warp::reply::with_header(warp::reply(), "route", format!("{} {}", route.method, route.path))
        };
        let filter = API.filter.clone().map(matched).recover(move |rejection| {
            let response = error::write_out(unmatched(API.routes, &rejection, &method, ""), "");
            std::future::ready(Ok::<_, !>(response))
        });
        let Ok(response) = warp::service(filter).call(request).await;
        let header = |name| response.headers().get(name).map(|value| value.to_str().unwrap().to_owned());
        header("route").unwrap_or(format!(
            "{} {}",
            response.status().as_u16(),
            header(ALLOW.as_str()).unwrap_or_default()
        ))
    }

    #[tokio::test]
    async fn matches_paths_and_methods() {
        for (method, path, expected) in [
            (Method::GET, "/", "GET /"),
            (Method::POST, "/", "POST /"),
            (Method::HEAD, "/v1/db/", "GET /v1/db"),
            (Method::PUT, "/v1/db/shop/media/a%2Fb/", "PUT /v1/db/{db}/media/{file_id}"),
            (Method::DELETE, "/v1/db/query", "DELETE /v1/db/{db}"),
            (Method::GET, "/v1/db/{db}x/media/{", "GET /v1/db/{db}/media/{file_id}"),
            // Invalid parameters are reported after authorization.
            (Method::GET, "/v1/db/%ff/query?unknown", "GET /v1/db/{db}/query"),
            (Method::OPTIONS, "/v1/backup", "204 GET, HEAD, OPTIONS"),
            (Method::PATCH, "/v1/db/shop", "405 POST, GET, DELETE, HEAD, OPTIONS"),
        ] {
            assert_eq!(find(&method, path).await, expected, "{method} {path}");
        }
        for unknown in ["//", "/v1", "/v1//db", "/v1/db//query", "/v1/db/shop/query/x", "/V1/db", "/v1/backup//"] {
            assert_eq!(find(&Method::GET, unknown).await, "404 ", "{unknown}");
        }
    }

    #[tokio::test]
    async fn no_route_shadows_another() {
        for Route { method, path, .. } in API.routes {
            assert_eq!(find(method, path).await, format!("{method} {path}"));
        }
    }

    #[test]
    fn openapi_references_resolve() {
        let document = openapi::describe(API.routes);
        let mut values = vec![&document];
        let mut references = 0;
        while let Some(value) = values.pop() {
            match value {
                serde_json::Value::Object(members) => {
                    if let Some(target) = members.get("$ref").and_then(serde_json::Value::as_str) {
                        references += 1;
                        assert!(document.pointer(target.trim_start_matches('#')).is_some(), "{target}");
                    }
                    values.extend(members.values());
                }
                serde_json::Value::Array(elements) => values.extend(elements),
                serde_json::Value::Null
                | serde_json::Value::Bool(_)
                | serde_json::Value::Number(_)
                | serde_json::Value::String(_) => {}
            }
        }
        assert!(references > 50, "{references}");
    }
}
