//! `/v1/db/{db}/shape`: the routes of Electric's sync protocol. Its clients add their own query parameters.

use crate::api::openapi::AnyObject;
use crate::api::route::EVENT_STREAM;
use crate::api::router::{DatabaseRouter, path};
use crate::auth::access::Permission;
use crate::shapes;

pub(crate) fn routes(api: &mut DatabaseRouter) {
    api.get(path!("shape"), Permission::Shape, shapes::get, "Sync a table with Electric's protocol")
        .lenient()
        .returns::<serde_json::Value>()
        .returns_as::<String>(EVENT_STREAM);
    api.post(path!("shape"), Permission::Shape, shapes::get, "Read a subset of a shape")
        .without_timeout()
        .lenient()
        .takes::<AnyObject>()
        .returns::<AnyObject>();
}
