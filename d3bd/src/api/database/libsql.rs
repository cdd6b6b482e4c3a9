//! The routes of libsql's [Hrana](https://github.com/tursodatabase/libsql/blob/main/docs/HRANA_3_SPEC.md) protocol.

use crate::api::openapi::{AnyObject, Binary};
use crate::api::route::{NDJSON, Route};
use crate::api::router::{DatabaseRouter, READ, path};
use crate::hrana::{cursor, legacy, pipeline, version};

const PROTOBUF: &str = "application/x-protobuf";

/// Declares the route that carries every statement of a linked program.
pub(crate) fn first_route(api: &mut DatabaseRouter) {
    json(api.post(path!("v3" / "pipeline"), READ, pipeline, "Execute a Hrana 3 pipeline"));
}

pub(crate) fn routes(api: &mut DatabaseRouter) {
    json(api.post(path!("v2" / "pipeline"), READ, pipeline, "Execute a Hrana 2 pipeline"));
    protobuf(api.post(path!("v3-protobuf" / "pipeline"), READ, pipeline, "Execute a pipeline"));
    protobuf(api.post(path!("v3-protobuf" / "cursor"), READ, cursor::post, "Stream a batch's rows"));
    api.post(path!("v3" / "cursor"), READ, cursor::post, "Stream a Hrana 3 batch's rows")
        .hrana()
        .takes::<AnyObject>()
        .returns_as::<String>(NDJSON);
    json(api.post(path!("v1" / "execute"), READ, legacy::execute, "Execute a Hrana 1 statement"));
    json(api.post(path!("v1" / "batch"), READ, legacy::batch, "Execute a Hrana 1 batch"));
    api.post(path!(), READ, legacy::plain, "Execute statements with libsql's pre-Hrana API")
        .hrana()
        .takes::<AnyObject>()
        .returns::<Vec<Option<AnyObject>>>();
    for path in [path!("v3"), path!("v3-protobuf"), path!("v2"), path!("v1")] {
        api.get(path, READ, version, "Check that this Hrana version is supported").hrana().lenient();
    }
}

fn json(route: &mut Route) {
    route.hrana().takes::<AnyObject>().returns::<AnyObject>();
}

fn protobuf(route: &mut Route) {
    route.hrana().takes_as::<Binary>(PROTOBUF).returns_as::<Binary>(PROTOBUF);
}
