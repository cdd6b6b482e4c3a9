//! Converts errors into responses. A failing handler attaches its [`ApiError`] to an empty response, and the outermost
//! layer, which knows the request ID, serializes it.

use d3b::{ApiError, Code};
use hyper::StatusCode;
use hyper::header::{CONTENT_TYPE, HeaderName, HeaderValue, RETRY_AFTER};
use warp::reply::{Reply, Response};

use crate::{Result, bad_request};

/// Returns a placeholder response that carries `error` until [`write_out`].
pub(crate) fn response(error: ApiError) -> Response {
    let mut response = StatusCode::INTERNAL_SERVER_ERROR.into_response();
    response.extensions_mut().insert(error);
    response
}

/// Returns the attached error, if any.
pub(crate) fn attached(response: &Response) -> Option<&ApiError> {
    response.extensions().get()
}

/// Serializes the attached error, if any, into the response's status, headers and body.
pub(crate) fn write_out(response: Response, request_id: &str) -> Response {
    write_out_as(response, request_id, "application/problem+json", ApiError::to_json)
}

/// Like [`write_out`], with a custom body format.
pub(crate) fn write_out_as(
    mut response: Response,
    request_id: &str,
    content_type: &'static str,
    body: fn(&ApiError) -> serde_json::Value,
) -> Response {
    let Some(mut error) = response.extensions_mut().remove::<ApiError>() else { return response };
    error.request_id = Some(request_id.to_owned());
    if error.code == Code::Internal {
        tracing::error!(request_id, detail = error.detail, "internal error");
    }
    let (mut parts, _) = response.into_parts();
    parts.status = status(&error);
    parts.headers.insert(CONTENT_TYPE, HeaderValue::from_static(content_type));
    if let Some(seconds) = error.retry_after {
        parts.headers.insert(RETRY_AFTER, seconds.into());
    }
    Response::from_parts(parts, format!("{}\n", body(&error)).into_response().into_body())
}

/// Returns a header value as a string, or a bad request error if it is not printable ASCII.
pub(crate) fn header_text<'a>(name: &HeaderName, value: &'a HeaderValue) -> Result<&'a str> {
    value.to_str().map_err(|_| bad_request(format!("the {name} header contains non-ASCII or control characters")))
}

pub(crate) fn status(error: &ApiError) -> StatusCode {
    StatusCode::from_u16(error.code.status()).expect("every error code has a valid HTTP status")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn serializes_error_with_request_id() {
        let response = write_out(response(ApiError::new(Code::NoQuorum, "no quorum")), "r-1");
        assert_eq!(response.status(), 503);
        assert_eq!(response.headers()[CONTENT_TYPE], "application/problem+json");
        assert_eq!(response.headers()[RETRY_AFTER], "1");
        let body = http_body_util::BodyExt::collect(response.into_body()).await.unwrap().to_bytes();
        let error = ApiError::from_json(&body).unwrap();
        assert_eq!(error.request_id.as_deref(), Some("r-1"));
        assert_eq!(error.code, Code::NoQuorum);
    }
}
