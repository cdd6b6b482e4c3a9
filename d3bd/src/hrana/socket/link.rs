//! State shared by all streams of a WebSocket: dispatch to the HTTP routes, and the outgoing message queue.

use std::io;
use std::pin::Pin;
use std::sync::Arc;

use bytes::Bytes;
use d3b::{ApiError, Client, Code, Role};
use d3b_replica::Permit;
use futures_util::TryStreamExt as _;
use http_body_util::BodyExt as _;
use hyper::{HeaderMap, Request};
use tokio::io::AsyncBufRead;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc};
use tokio_tungstenite::tungstenite::protocol::CloseFrame;
use tokio_tungstenite::tungstenite::protocol::frame::coding::CloseCode;
use tokio_util::io::StreamReader;
use tokio_util::sync::CancellationToken;

use super::super::baton::Baton;
use super::message::SocketRequest;
use crate::Result;
use crate::auth::access::Permission;
use crate::server::service::AcceptedClient;
use crate::server::upgrade::Upgrade;

/// Maximum length of a close frame's reason, in bytes.
const REASON_MAX: usize = 123;

/// A response body.
pub(super) type ResponseReader = Pin<Box<dyn AsyncBufRead + Send + Sync>>;

/// Held until a message's response is sent: one of the WebSocket's request permits and, except for a hello, a memory
/// reservation.
pub(super) type RequestPermit = (OwnedSemaphorePermit, Option<Permit>);

pub(super) struct SocketLink {
    pub client: Arc<AcceptedClient>,
    pub upgrade: Upgrade,
    /// Limits the number of in-flight requests.
    pub permits: Arc<Semaphore>,
    pub outbox: mpsc::Sender<SocketOutput>,
    /// Cancelled once responses can no longer reach the client. Requests that have not started are then dropped.
    pub ended: CancellationToken,
}

pub(super) enum SocketOutput {
    Response(Bytes, RequestPermit),
    Close(CloseFrame),
}

/// The client that authenticated with a hello message.
pub(super) struct Hello {
    /// Includes the credentials, which are re-checked on every request.
    headers: HeaderMap,
    pub client: Client,
}

impl SocketLink {
    fn path(&self) -> String {
        format!("/v1/db/{}", self.upgrade.db.in_path())
    }

    /// # Errors
    ///
    /// Fails if authentication fails or the caller may not read the database.
    pub async fn admit(&self, headers: HeaderMap) -> Result<Hello> {
        let need = Permission::Database(Role::Reader);
        let uri = self.path().parse().expect("the database name is percent-encoded");
        let authenticator = &self.client.service.shared.authenticator;
        let caller = authenticator.admit(self.upgrade.sender, need, &uri, &headers).await?;
        Ok(Hello { headers, client: caller.client() })
    }

    /// Executes a request through the HTTP pipeline or cursor route.
    ///
    /// # Errors
    ///
    /// Returns the route's error if it responds with an error status.
    pub async fn call(&self, request: &SocketRequest, baton: Baton, hello: &Hello) -> Result<ResponseReader> {
        let Upgrade { dialect, sender, .. } = self.upgrade;
        let version = if dialect.is_protobuf() { "v3-protobuf" } else { "v3" };
        let route = if request.opens_cursor() { "cursor" } else { "pipeline" };
        let body = Bytes::from(request.http_body(&baton.to_baton(), dialect));
        drop(baton);
        let mut request = Request::post(format!("{}/{version}/{route}", self.path()))
            .body(body)
            .expect("the database name is percent-encoded");
        request.headers_mut().clone_from(&hello.headers);
        let (parts, body) =
            Box::pin(self.client.service.handle_websocket(request, sender, self.client.socket)).await.into_parts();
        if parts.status.is_success() {
            return Ok(Box::pin(StreamReader::new(body.into_data_stream().map_err(io::Error::other))));
        }
        let body = body.collect().await.map_err(response_lost)?.to_bytes();
        Err(ApiError::from_json(&body).unwrap_or_else(|| response_lost(parts.status)))
    }

    pub async fn send(&self, response: Bytes, permit: RequestPermit) {
        // Fails only if the connection is already closed.
        let _ = self.outbox.send(SocketOutput::Response(response, permit)).await;
    }

    /// Closes the WebSocket after sending the responses queued so far.
    pub async fn close(&self, code: CloseCode, reason: &str) {
        let reason = d3b::truncate_bytes(reason, REASON_MAX);
        let _ = self.outbox.send(SocketOutput::Close(CloseFrame { code, reason: reason.into() })).await;
        self.ended.cancel();
    }
}

pub(super) fn response_lost(cause: impl std::fmt::Display) -> ApiError {
    ApiError::new(
        Code::OutcomeUnknown,
        format!("the request may have been executed, but its response was lost: {cause}"),
    )
}
