//! The HTTP service for peers. It serves blobs, locally hosted transactions, database copies, the backup status and
//! log, and metrics history.

use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use http_body_util::{BodyExt as _, Full};
use hyper::body::Incoming;
use hyper::{Request, Response, StatusCode};
use hyper_util::rt::{TokioIo, TokioTimer};
use tokio::io::{AsyncRead, AsyncWrite};

use crate::apply::repair::{self, Copier};
use crate::services::cluster::backup_status::{BackupState, LOG_PATH, STATUS_PATH};
use crate::services::cluster::history::{HISTORY_PATH, SampleRing};
use crate::services::transactions::remote::{self, TransactionService};
use crate::storage::blobs::{self, BlobStore, OnServed};
use crate::tasks::blocking::blocking;

/// Timeout for receiving a request's headers.
const HEADER_TIMEOUT: Duration = Duration::from_secs(10);

#[derive(Clone)]
pub(crate) struct PeerService {
    pub blobs: BlobStore,
    pub on_served: OnServed,
    pub transactions: TransactionService,
    /// `None` in tests without an engine.
    pub copier: Option<Copier>,
    pub backup: Option<Arc<BackupState>>,
    pub history: Arc<SampleRing>,
}

impl PeerService {
    /// Serves requests on a stream until the peer closes it.
    pub async fn serve(self, stream: impl AsyncRead + AsyncWrite + Unpin + Send + 'static) {
        let service = hyper::service::service_fn(move |request| {
            let service = self.clone();
            async move { Ok::<_, Infallible>(service.handle_request(request).await) }
        });
        let connection = hyper::server::conn::http1::Builder::new()
            .timer(TokioTimer::new())
            .header_read_timeout(HEADER_TIMEOUT)
            .serve_connection(TokioIo::new(stream), service);
        if let Err(error) = connection.await {
            tracing::debug!(%error, "incoming peer HTTP connection failed");
        }
    }

    async fn handle_request(self, request: Request<Incoming>) -> Response<blobs::BlobBody> {
        if let Some(copy) = request.uri().path().strip_prefix(repair::PATH) {
            return self.copier.map_or_else(|| blobs::status(StatusCode::NOT_FOUND), |copier| copier.respond(copy));
        }
        let body = match request.uri().path() {
            remote::PATH => remote::handle_request(request, &self.transactions).await,
            STATUS_PATH => Ok(serde_json::json!(self.backup.and_then(|it| it.status())).to_string().into()),
            path if path.starts_with(LOG_PATH) => {
                let slot = path[LOG_PATH.len()..].parse().ok();
                let lent = blocking(move || self.backup?.lend(d3b::Slot(slot?))).await;
                lent.ok().flatten().map(Into::into).ok_or(StatusCode::NOT_FOUND)
            }
            path if path.starts_with(HISTORY_PATH) => {
                let history = path[HISTORY_PATH.len()..].parse().ok().map(|time_ms| self.history.since(time_ms));
                history.and_then(|it| serde_json::to_vec(&it).ok()).map(Into::into).ok_or(StatusCode::NOT_FOUND)
            }
            _ => return blobs::handle_request(request, self.blobs, self.on_served).await,
        };
        match body {
            Ok(body) => Response::new(Full::new(body).map_err(|never| match never {}).boxed_unsync()),
            Err(status) => blobs::status(status),
        }
    }
}
