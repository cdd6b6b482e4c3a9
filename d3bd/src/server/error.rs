//! Turns problems into responses. A handler that fails attaches its [`ApiError`] to an empty response. The outermost
//! layer writes it out, because only that layer knows the request id.

use d3b::{ApiError, Code};
use hyper::StatusCode;
use hyper::header::{CONTENT_TYPE, HeaderValue, RETRY_AFTER};
use warp::reply::{Reply, Response};

/// A response that carries a problem until [`write_out`].
pub(crate) fn response(problem: ApiError) -> Response {
    let mut response = StatusCode::INTERNAL_SERVER_ERROR.into_response();
    response.extensions_mut().insert(problem);
    response
}

/// The code of an attached problem.
pub(crate) fn code(response: &Response) -> Option<Code> {
    response.extensions().get::<ApiError>().map(|problem| problem.code)
}

/// Writes an attached problem into the status, headers and body of its response.
pub(crate) fn write_out(response: Response, request_id: &str) -> Response {
    write_out_as(response, request_id, "application/problem+json", ApiError::to_json)
}

/// The same with another form of the body.
pub(crate) fn write_out_as(
    mut response: Response,
    request_id: &str,
    content_type: &'static str,
    body: fn(&ApiError) -> serde_json::Value,
) -> Response {
    let Some(mut problem) = response.extensions_mut().remove::<ApiError>() else { return response };
    problem.request_id = Some(request_id.to_owned());
    if problem.code == Code::Internal {
        tracing::error!(request_id, detail = problem.detail, "internal error");
    }
    let (mut parts, _) = response.into_parts();
    parts.status = status(&problem);
    parts.headers.insert(CONTENT_TYPE, HeaderValue::from_static(content_type));
    if let Some(seconds) = problem.retry_after {
        parts.headers.insert(RETRY_AFTER, seconds.into());
    }
    Response::from_parts(parts, format!("{}\n", body(&problem)).into_response().into_body())
}

pub(crate) fn bad_request(detail: impl Into<String>) -> ApiError {
    ApiError::new(Code::BadRequest, detail)
}

pub(crate) fn status(problem: &ApiError) -> StatusCode {
    StatusCode::from_u16(problem.code.status()).expect("the table of codes has valid statuses")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_problem_is_written_out_with_its_request_id() {
        let response = write_out(response(ApiError::new(Code::NoQuorum, "nobody is there")), "r-1");
        assert_eq!(response.status(), 503);
        assert_eq!(response.headers()[CONTENT_TYPE], "application/problem+json");
        assert_eq!(response.headers()[RETRY_AFTER], "1");
        let body = http_body_util::BodyExt::collect(response.into_body()).await.unwrap().to_bytes();
        let problem = ApiError::from_json(&body).unwrap();
        assert_eq!(problem.request_id.as_deref(), Some("r-1"));
        assert_eq!(problem.code, Code::NoQuorum);
    }
}
