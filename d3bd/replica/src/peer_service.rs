//! Serves the streams that peers open: membership requests, relayed requests, databases, and HTTP for blobs, locally
//! hosted transactions, the backup status and log, and metrics history.

use std::sync::Arc;
use std::time::{Duration, Instant};

use futures_util::{FutureExt as _, TryFutureExt as _};
use http_body_util::{BodyExt as _, Full, Limited};
use hyper::body::Incoming;
use hyper::{Request, Response, StatusCode};
use hyper_util::rt::{TokioIo, TokioTimer};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::sync::mpsc;

use crate::membership::enroll::Enroller;
use crate::net::peer::{ConnectionPurpose, PeerStream};
use crate::services::cluster::backup_status::{BackupState, LOG_PATH, STATUS_PATH};
use crate::services::cluster::comparison;
use crate::services::cluster::history::HISTORY_PATH;
use crate::services::cluster::metrics::Monitor;
use crate::services::reads::Reads;
use crate::services::transactions::executor::Executor;
use crate::services::transactions::remote;
use crate::storage::blobs::{self, BlobBody, BlobStore};
use crate::storage::snapshot::transfer::DatabaseSender;
use crate::tasks::blocking::blocking;

/// Timeout for receiving a request's headers.
const HEADER_TIMEOUT: Duration = Duration::from_secs(10);

pub(crate) struct PeerService {
    pub blobs: BlobStore,
    pub transactions: Arc<Executor>,
    pub databases: DatabaseSender,
    pub reads: Arc<Reads>,
    pub backup: Arc<BackupState>,
    pub monitor: Arc<Monitor>,
    pub enroller: Arc<Enroller>,
    /// Passes streams of relayed requests to the HTTP server.
    pub relays: mpsc::Sender<PeerStream>,
}

impl PeerService {
    /// Serves a stream until the peer closes it.
    pub async fn serve(self: Arc<Self>, purpose: ConnectionPurpose, peer: d3b::ReplicaId, stream: PeerStream) {
        match purpose {
            ConnectionPurpose::Database => self.databases.serve(peer, stream).await,
            ConnectionPurpose::Http => serve_http(stream, |request| Arc::clone(&self).handle_request(request)).await,
            ConnectionPurpose::Membership => crate::membership::server::serve(&self.enroller, stream).await,
            // If the queue is full, the stream is closed and the peer tries another replica.
            ConnectionPurpose::Relay => drop(self.relays.try_send(stream)),
            ConnectionPurpose::Messages => unreachable!("the transport receives messages itself"),
        }
    }

    async fn handle_request(self: Arc<Self>, request: Request<Incoming>) -> Result<Response<BlobBody>, StatusCode> {
        let body = match request.uri().path() {
            remote::PATH => remote::handle_request(request, &self.transactions).await,
            comparison::PATH => {
                let body = Limited::new(request.into_body(), comparison::BYTES_MAX).collect();
                let body = tokio::time::timeout(HEADER_TIMEOUT, body).await.ok().and_then(Result::ok);
                let body = body.ok_or(StatusCode::BAD_REQUEST)?.to_bytes();
                comparison::fingerprints_at(&self.reads, &body).await.map_err(|_| StatusCode::SERVICE_UNAVAILABLE)
            }
            STATUS_PATH => Ok(serde_json::json!(self.backup.status()).to_string().into()),
            path if path.starts_with(LOG_PATH) => {
                let slot = path[LOG_PATH.len()..].parse().ok();
                let lent = blocking(move || self.backup.lend(d3b::Slot(slot?))).await;
                lent.ok().flatten().map(Into::into).ok_or(StatusCode::NOT_FOUND)
            }
            path if path.starts_with(HISTORY_PATH) => {
                let history =
                    path[HISTORY_PATH.len()..].parse().ok().map(|time_ms| self.monitor.history.since(time_ms));
                history.and_then(|it| serde_json::to_vec(&it).ok()).map(Into::into).ok_or(StatusCode::NOT_FOUND)
            }
            _ => {
                let on_served = |digest: &_| self.databases.published.fetched(digest, Instant::now());
                return blobs::handle_request(request, self.blobs.clone(), on_served).await;
            }
        };
        Ok(Response::new(Full::new(body?).map_err(|never| match never {}).boxed_unsync()))
    }
}

/// Serves HTTP requests on a stream until the peer closes it.
pub(crate) async fn serve_http<F: Future<Output = Result<Response<BlobBody>, StatusCode>>>(
    stream: impl AsyncRead + AsyncWrite + Unpin,
    handle: impl Fn(Request<Incoming>) -> F,
) {
    let respond = move |request| handle(request).unwrap_or_else(blobs::status).never_error();
    let connection = hyper::server::conn::http1::Builder::new()
        .timer(TokioTimer::new())
        .header_read_timeout(HEADER_TIMEOUT)
        .serve_connection(TokioIo::new(stream), hyper::service::service_fn(respond));
    if let Err(error) = connection.await {
        tracing::debug!(%error, "incoming peer HTTP connection failed");
    }
}
