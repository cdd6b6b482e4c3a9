//! The head of a request, and the basics of a response.

use std::sync::OnceLock;

use bytes::Bytes;
use d3b::position::History;
use d3b::{DatabaseName, IdempotencyKey, Slot};
use d3b_replica::{Level, WriteResponse};
use hyper::header::{CONTENT_TYPE, HeaderName, HeaderValue};
use hyper::{HeaderMap, Method, StatusCode, Uri};
use warp::reply::Response;

use super::parameters::{ConsistencyQuery, QuerySpec};
use crate::server::body::JSON_BYTES_MAX;

static D3B_SLOT: HeaderName = HeaderName::from_static("d3b-slot");
static D3B_HISTORY: HeaderName = HeaderName::from_static("d3b-history");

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

/// Chainable setters for the status and headers of a response.
pub(crate) trait ResponseExt {
    fn with_status(self, status: StatusCode) -> Response;

    /// Sets a header to a value that the server generated or validated.
    fn with_header(self, name: &'static str, value: impl AsRef<str>) -> Response;

    fn with_optional_header(self, name: &'static str, value: Option<impl AsRef<str>>) -> Response;

    /// Sets the `D3b-Slot` header for a slot that concerns no particular database.
    fn with_slot(self, slot: Slot) -> Response;

    /// Sets the `D3b-History` header.
    fn with_history(self, history: History) -> Response;

    /// Sets the `D3b-Slot` and `D3b-History` headers for a slot of a database.
    fn with_position(self, history: History, slot: Slot) -> Response;

    /// Adds a write's position, and the idempotency key under which its outcome is stored.
    fn with_write_headers(self, write: &WriteResponse, history: History) -> Response;

    /// Marks a response as user-uploaded content, so that browsers neither sniff its type nor run it with this server's
    /// origin.
    fn untrusted(self) -> Response;
}

impl ResponseExt for Response {
    fn with_status(mut self, status: StatusCode) -> Response {
        *self.status_mut() = status;
        self
    }

    fn with_header(self, name: &'static str, value: impl AsRef<str>) -> Response {
        self.with_optional_header(name, Some(value))
    }

    fn with_optional_header(mut self, name: &'static str, value: Option<impl AsRef<str>>) -> Response {
        // Omit an invalid value, such as a media type stored long ago, rather than fail the response.
        if let Some(Ok(value)) = value.map(|value| HeaderValue::from_str(value.as_ref())) {
            self.headers_mut().insert(name, value);
        }
        self
    }

    fn with_slot(mut self, slot: Slot) -> Response {
        self.headers_mut().insert(&D3B_SLOT, slot.0.into());
        self
    }

    fn with_history(mut self, history: History) -> Response {
        if let Some(id) = history.id {
            let mut buffer = [0; 16];
            let id = HeaderValue::from_str(data_encoding::HEXLOWER.encode_mut_str(&id.0, &mut buffer));
            self.headers_mut().insert(&D3B_HISTORY, id.expect("hexadecimal digits are a valid header value"));
        }
        self
    }

    fn with_position(mut self, history: History, slot: Slot) -> Response {
        self.headers_mut().insert(&D3B_SLOT, history.position(slot).0.into());
        self.with_history(history)
    }

    fn with_write_headers(self, write: &WriteResponse, history: History) -> Response {
        let key = write.key.as_ref().map(IdempotencyKey::as_str);
        self.with_optional_header("idempotency-key", key).with_position(history, write.slot)
    }

    fn untrusted(self) -> Response {
        self.with_header("x-content-type-options", "nosniff")
            .with_header("content-security-policy", "sandbox; default-src 'none'")
    }
}
