//! Problems of a whole request, and which problems are refusals.

use d3b::{Code, Problem};
use hyper::header::RETRY_AFTER;
use warp::reply::Response;

use super::super::call::json;
use super::super::encode::hrana_error::Error;
use super::super::problem::status;

/// The answer to a request that no stream could take. The client's stream is closed then.
pub(crate) fn response(problem: &Problem) -> Response {
    let mut body = serde_json::json!(Error::from(problem));
    // The Go client shows this member.
    body["error"] = problem.to_string().into();
    let mut response = json(status(problem), &body);
    if let Some(seconds) = problem.retry_after {
        response.headers_mut().insert(RETRY_AFTER, seconds.into());
    }
    response
}

/// Whether an operation was refused, so that nothing of it took effect. Other problems are those of the cluster.
pub(super) fn is_refusal(problem: &Problem) -> bool {
    let status = problem.code.status();
    status < 500 && !matches!(problem.code, Code::Overloaded | Code::RequestTimeout)
}
