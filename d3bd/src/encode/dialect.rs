//! Hrana encodings.

use hyper::HeaderMap;
use hyper::header::{HeaderName, USER_AGENT};

/// Sent by the Go and Rust libsql clients, and by clients built on them, such as Python's.
pub(crate) static CLIENT_VERSION: HeaderName = HeaderName::from_static("x-libsql-client-version");
/// Selects [`Dialect::Extended`].
static EXTENSIONS: HeaderName = HeaderName::from_static("d3b-extensions");

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Dialect {
    /// JSON has no infinity, but most parsers read `1e999` as one.
    Json,
    /// The Go and Rust parsers reject a response containing `1e999`, so infinity is clamped to the largest finite
    /// number.
    FiniteJson,
    /// JSON with the additions that the SQLite-compatible library needs: infinity as a string, unabridged errors, the
    /// connection state and idempotent writes.
    Extended,
    Protobuf,
}

impl Dialect {
    /// Selects the JSON variant that the requesting client can parse.
    pub(crate) fn json_for(headers: &HeaderMap) -> Dialect {
        if headers.get(&EXTENSIONS).is_some_and(|value| value == "library") {
            return Dialect::Extended;
        }
        let is_go = headers.get(USER_AGENT).is_some_and(|agent| agent.as_bytes().starts_with(b"Go-http-client"));
        if is_go || headers.contains_key(&CLIENT_VERSION) { Dialect::FiniteJson } else { Dialect::Json }
    }

    pub(crate) fn is_protobuf(self) -> bool {
        self == Dialect::Protobuf
    }

    pub(crate) fn content_type(self) -> &'static str {
        if self.is_protobuf() { "application/x-protobuf" } else { "application/json" }
    }

    pub(crate) fn cursor_type(self) -> &'static str {
        if self.is_protobuf() { self.content_type() } else { "application/x-ndjson" }
    }
}
