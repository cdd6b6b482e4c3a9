//! What the streams of a WebSocket share: the way to the routes of HTTP, and the way back to the client.

use std::io;
use std::os::fd::RawFd;
use std::pin::Pin;
use std::sync::Arc;

use bytes::Bytes;
use d3b::{ApiError, Client, Code, Role};
use d3b_replica::Share;
use futures_util::TryStreamExt as _;
use http_body_util::BodyExt as _;
use hyper::{HeaderMap, Request};
use tokio::io::AsyncBufRead;
use tokio::sync::{OwnedSemaphorePermit, mpsc};
use tokio_tungstenite::tungstenite::protocol::CloseFrame;
use tokio_tungstenite::tungstenite::protocol::frame::coding::CloseCode;
use tokio_util::io::StreamReader;
use tokio_util::sync::CancellationToken;

use super::message::SocketRequest;
use crate::auth::access::Permission;
use crate::server::service::Layer;
use crate::server::upgrade::Upgrade;

/// The longest reason that fits into a close frame, in bytes.
const REASON_MAX: usize = 123;

/// The body of an answer.
pub(super) type AnswerReader = Pin<Box<dyn AsyncBufRead + Send + Sync>>;

/// What a message holds until its answer is sent: one of the places of its WebSocket, and memory unless it is a hello.
pub(super) type RequestPlace = (OwnedSemaphorePermit, Option<Share>);

pub(super) struct SocketLink {
    pub layer: Arc<Layer>,
    pub upgrade: Upgrade,
    pub socket: RawFd,
    pub outbox: mpsc::Sender<SocketOutput>,
    /// Cancelled when no more answers reach the client. Requests that have not begun are dropped then.
    pub ended: CancellationToken,
}

pub(super) enum SocketOutput {
    Answer(Bytes, RequestPlace),
    Close(CloseFrame),
}

/// Who has said hello.
pub(super) struct Greeting {
    /// With the credentials, which are checked again for each request.
    headers: HeaderMap,
    pub client: Client,
}

impl SocketLink {
    fn path(&self) -> String {
        format!("/v1/db/{}", self.upgrade.db.in_path())
    }

    pub async fn admit(&self, headers: HeaderMap) -> Result<Greeting, ApiError> {
        let need = Permission::Database(Role::Reader);
        let uri = self.path().parse().expect("a name in a path is percent-encoded");
        let caller = self.layer.shared.gate.admit(self.upgrade.sender, need, &uri, &headers).await?;
        Ok(Greeting { headers, client: caller.client() })
    }

    /// Has a request carried out as a pipeline or a cursor.
    pub async fn call(
        &self,
        request: &SocketRequest,
        baton: String,
        greeting: &Greeting,
    ) -> Result<AnswerReader, ApiError> {
        let Upgrade { dialect, sender, .. } = self.upgrade;
        let version = if dialect.is_protobuf() { "v3-protobuf" } else { "v3" };
        let route = if request.opens_cursor() { "cursor" } else { "pipeline" };
        let body = Bytes::from(request.http_body(&baton, dialect));
        drop(baton);
        let mut request =
            Request::post(format!("{}/{version}/{route}", self.path())).body(body).expect("the name is encoded");
        request.headers_mut().clone_from(&greeting.headers);
        let (parts, body) = Box::pin(self.layer.answer_socket(request, sender, self.socket)).await.into_parts();
        if parts.status.is_success() {
            return Ok(Box::pin(StreamReader::new(body.into_data_stream().map_err(io::Error::other))));
        }
        let body = body.collect().await.map_err(answer_lost)?.to_bytes();
        Err(ApiError::from_json(&body).unwrap_or_else(|| answer_lost(parts.status)))
    }

    pub async fn send(&self, answer: Bytes, place: RequestPlace) {
        // An error means that the connection has ended.
        let _ = self.outbox.send(SocketOutput::Answer(answer, place)).await;
    }

    /// Closes the WebSocket after the answers so far.
    pub async fn close(&self, code: CloseCode, reason: &str) {
        let reason = (0..=REASON_MAX).rev().find_map(|end| reason.get(..end)).unwrap_or_default();
        let _ = self.outbox.send(SocketOutput::Close(CloseFrame { code, reason: reason.into() })).await;
        self.ended.cancel();
    }
}

pub(super) fn answer_lost(cause: impl std::fmt::Display) -> ApiError {
    ApiError::new(
        Code::OutcomeUnknown,
        format!("the request may have been carried out, but its answer is lost: {cause}"),
    )
}
