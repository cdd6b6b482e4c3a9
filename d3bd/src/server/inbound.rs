//! The per-request state that warp filters read from the request's extensions.

use std::sync::{Arc, Mutex, OnceLock};

use bytes::Bytes;
use d3b::{ApiError, lock};
use d3b_replica::client::ClientLink;
use http_body_util::{BodyExt as _, Full};
use hyper::body::Incoming;
use hyper::{Uri, Version};

use super::body::{RelayedBody, TimeoutBody, UnreadBody};
use crate::api::context::Head;
use crate::auth::access::Sender;

/// A request that has not been routed yet. The body bypasses warp, which would hide its size and its error type.
pub(super) struct Inbound {
    pub(super) head: Arc<Head>,
    pub(super) source: Source,
    pub(super) version: Version,
    /// Extensions must be `Clone`, so the parts that are not are taken out of a mutex.
    pub(super) payload: Mutex<Option<(InboundBody, ClientLink)>>,
    pub(super) unread: UnreadBody,
    /// The index of the matched route, for metrics.
    pub(super) route: OnceLock<usize>,
}

pub(super) enum Source {
    /// An HTTP client. `uri` is the URI as sent, and `is_libsql` is the outcome of resolving it as a libsql URL.
    Client { sender: Sender, uri: Uri, is_libsql: Result<bool, Box<ApiError>> },
    /// A message on a WebSocket, whose origin was checked during the handshake.
    WebSocket(Sender),
    /// A peer that relays a client's request.
    Relay(Sender),
    /// A peer that asks whether this replica would serve the request.
    RelayProbe,
}

pub(super) enum InboundBody {
    Streamed(Incoming),
    Complete(Bytes),
}

impl Inbound {
    /// Takes the body and the link to the client. With `is_long`, a larger body is given more time to arrive.
    pub(super) fn take(&self, is_long: bool) -> (RelayedBody, ClientLink) {
        let payload = lock(&self.payload).take();
        match payload.expect("a request is dispatched only once") {
            (InboundBody::Streamed(body), link) => {
                (TimeoutBody::new(body, self.version, is_long, &self.unread).boxed(), link)
            }
            (InboundBody::Complete(body), link) => (complete(body), link),
        }
    }
}

pub(super) fn complete(body: Bytes) -> RelayedBody {
    Full::new(body).map_err(|never| match never {}).boxed()
}
