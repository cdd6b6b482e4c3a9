//! The head of a request, and the basics of a response.

use std::sync::OnceLock;

use bytes::Bytes;
use d3b::DatabaseName;
use d3b_replica::Level;
use hyper::header::{CONTENT_TYPE, HeaderValue};
use hyper::{HeaderMap, Method, Uri};
use warp::reply::Response;

use super::parameters::{ConsistencyQuery, QuerySpec};
use crate::server::body::JSON_BYTES_MAX;

/// A request without its body.
pub(crate) struct Head {
    pub(crate) method: Method,
    pub(crate) uri: Uri,
    pub(crate) headers: HeaderMap,
    /// Included in the response and in log messages.
    pub(crate) request_id: String,
    /// The default database on the replica that first received the request.
    pub(crate) default_database: Option<DatabaseName>,
    /// The JSON body, once a handler has read it.
    pub(crate) json: OnceLock<Bytes>,
}

impl Head {
    /// Whether the body is so large that handling it would stall an async thread.
    pub(crate) fn is_large(&self) -> bool {
        self.json.get().is_some_and(|body| body.len() as u64 > JSON_BYTES_MAX)
    }

    /// Whether the request has `level=stale`.
    pub(crate) fn is_stale(&self) -> bool {
        let level = QuerySpec::default().parse(self.uri.query().unwrap_or_default()).and_then(ConsistencyQuery::level);
        matches!(level, Ok(Some(Level::Stale { .. })))
    }
}

/// Builds a `200 OK` response.
pub(crate) fn respond(content_type: &'static str, body: impl Into<Bytes>) -> Response {
    let mut response = Response::new(body.into().into());
    response.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static(content_type));
    response
}

/// Sets a header to a value that the server generated or validated.
pub(crate) fn set_header(response: &mut Response, name: &'static str, value: &str) {
    // Omit an invalid value, such as a media type stored long ago, rather than fail the response.
    if let Ok(value) = HeaderValue::from_str(value) {
        response.headers_mut().insert(name, value);
    }
}
