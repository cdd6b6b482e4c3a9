//! Request-level error responses and error classification.

use d3b::{ApiError, Code, Effect};
use warp::reply::Response;

use crate::encode::hrana_error::Error;
use crate::server::error::write_out_as;

/// Encodes an error that fails the whole request. libsql clients only display errors sent as `application/json`.
pub(crate) fn write_out(response: Response, request_id: &str) -> Response {
    write_out_as(response, request_id, "application/json", |error| {
        let mut body = error.to_json();
        let Error { message, code, .. } = Error::from(error);
        // The Go and Java clients display `error`; the others display `message`.
        body["error"] = message.clone().into();
        body["message"] = message.into();
        body["code"] = code.into();
        body
    })
}

/// Whether the operation was definitely rejected, as opposed to a cancellation or a cluster or availability failure.
pub(super) fn is_rejection(error: &ApiError) -> bool {
    let status = error.code.status();
    status < 500
        && error.effect != Effect::Unknown
        && !matches!(error.code, Code::Overloaded | Code::RequestTimeout | Code::Cancelled)
}
