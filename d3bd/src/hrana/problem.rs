//! Problems of a whole request, and which problems are refusals.

use d3b::{ApiError, Code};
use warp::reply::Response;

use crate::encode::hrana_error::Error;
use crate::server::error::write_out_as;

/// Writes out the problem of a request that no stream could take. Clients of libsql show an error only if it is
/// `application/json`.
pub(crate) fn write_out(response: Response, request_id: &str) -> Response {
    write_out_as(response, request_id, "application/json", |problem| {
        let (mut body, Error { message, code, .. }) = (problem.to_json(), Error::from(problem));
        // The clients for Go and Java show `error`, and the others `message`.
        (body["error"], body["message"], body["code"]) = (message.clone().into(), message.into(), code.into());
        body
    })
}

/// Whether an operation was refused, so that nothing of it took effect. Other problems are those of the cluster.
pub(super) fn is_refusal(problem: &ApiError) -> bool {
    let status = problem.code.status();
    status < 500 && !matches!(problem.code, Code::Overloaded | Code::RequestTimeout)
}
