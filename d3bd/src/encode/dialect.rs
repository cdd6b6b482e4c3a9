//! The encodings of the protocol Hrana.

use hyper::HeaderMap;
use hyper::header::USER_AGENT;

/// The clients of libsql for Go and Rust send this header, and so do those that are built on them, such as Python's.
pub(crate) const CLIENT_VERSION: &str = "x-libsql-client-version";

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Dialect {
    /// JSON has no infinity, but most readers make one of `1e999`.
    Json,
    /// The readers of Go and Rust refuse a whole answer with `1e999`. They get the greatest finite number.
    FiniteJson,
    Protobuf,
}

impl Dialect {
    /// The JSON that the client of a request can read.
    pub(crate) fn json_for(headers: &HeaderMap) -> Dialect {
        let is_go = headers.get(USER_AGENT).is_some_and(|agent| agent.as_bytes().starts_with(b"Go-http-client"));
        if is_go || headers.contains_key(CLIENT_VERSION) { Dialect::FiniteJson } else { Dialect::Json }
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
