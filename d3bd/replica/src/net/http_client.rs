//! Adapters for hyper-util's pooling HTTP client: a connector for authenticated peer connections, and an executor that
//! closes a client's connections on demand.

use std::error::Error;
use std::io;
use std::task::{Context, Poll};

use bytes::Bytes;
use d3b::ReplicaId;
use futures_util::future::BoxFuture;
use http_body_util::{BodyExt as _, Full, Limited};
use hyper::body::{Body, Incoming};
use hyper::{Request, Response, Uri};
use hyper_util::client::legacy::Client;
use hyper_util::client::legacy::connect::{Connected, Connection};
use hyper_util::rt::TokioIo;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio_util::sync::{CancellationToken, DropGuard};

use super::peer::{Connect, PeerStream};

/// Returns a URI with the path and query of `uri` that [`PeerConnector`] routes to replica `to`.
#[must_use]
pub fn peer_uri(to: ReplicaId, uri: &Uri) -> Uri {
    let path = uri.path_and_query().map_or("/", |path| path.as_str());
    let uri = Uri::builder().scheme("http").authority(to.to_string()).path_and_query(path).build();
    uri.expect("a replica ID is a valid host, and the path comes from a valid URI")
}

/// Describes the root cause of a client error. The outer errors only name the phase that failed.
#[must_use]
pub fn describe(mut error: &(dyn Error + 'static)) -> String {
    loop {
        if let Some(error) = error.downcast_ref() {
            return d3b::tls::describe(error);
        }
        // `io::Error::source` skips the error that it wraps.
        let wrapped = error.downcast_ref().and_then(io::Error::get_ref).map(|inner| inner as &(dyn Error + 'static));
        match wrapped.or_else(|| error.source()) {
            Some(cause) => error = cause,
            None => return error.to_string(),
        }
    }
}

/// Runs a client's connection tasks until a guard is dropped. hyper on its own closes connections gracefully, which can
/// take forever if the other side has stopped reading.
#[derive(Debug, Clone)]
pub struct ScopedExecutor(CancellationToken);

impl ScopedExecutor {
    #[must_use]
    pub fn new() -> (ScopedExecutor, DropGuard) {
        let token = CancellationToken::new();
        (ScopedExecutor(token.clone()), token.drop_guard())
    }
}

impl<F: Future<Output = ()> + Send + 'static> hyper::rt::Executor<F> for ScopedExecutor {
    fn execute(&self, task: F) {
        tokio::spawn(self.0.clone().run_until_cancelled_owned(task));
    }
}

/// Connects to the replica named by a [`peer_uri`].
#[derive(Clone)]
pub struct PeerConnector(pub Connect);

impl PeerConnector {
    /// Sends one request to a peer over a new connection. Dropping the future closes the connection.
    pub(crate) async fn send<B>(&self, to: ReplicaId, mut request: Request<B>) -> Result<Response<Incoming>, String>
    where
        B: Body<Data: Send, Error: Error + Send + Sync> + Send + Unpin + 'static,
    {
        *request.uri_mut() = peer_uri(to, request.uri());
        let (executor, guard) = ScopedExecutor::new();
        let client = Client::builder(executor).pool_max_idle_per_host(0).build(self.clone());
        let response = client.request(request).await.map_err(|error| describe(&error))?;
        // The connection must stay open for the response body.
        guard.disarm();
        Ok(response)
    }

    /// Posts `body` to a peer and returns the response body, of at most `bytes_max` bytes. The caller must set a timeout.
    pub(crate) async fn call(&self, to: ReplicaId, path: &str, body: Bytes, bytes_max: usize) -> io::Result<Bytes> {
        let request = Request::post(path).body(Full::new(body)).map_err(io::Error::other)?;
        let response = self.send(to, request).await.map_err(io::Error::other)?;
        if !response.status().is_success() {
            return Err(io::Error::other(format!("unexpected HTTP status {}", response.status())));
        }
        Ok(Limited::new(response.into_body(), bytes_max).collect().await.map_err(io::Error::other)?.to_bytes())
    }
}

impl tower_service::Service<Uri> for PeerConnector {
    type Response = TokioIo<Box<dyn PeerIo>>;
    type Error = io::Error;
    type Future = BoxFuture<'static, io::Result<Self::Response>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, uri: Uri) -> Self::Future {
        let connect = Connect::clone(&self.0);
        Box::pin(async move {
            let to = uri.host().unwrap_or_default().parse().map_err(io::Error::other)?;
            Ok(TokioIo::new(Box::new(connect(to).await?) as Box<dyn PeerIo>))
        })
    }
}

/// A peer stream as a local type, so that [`Connection`] can be implemented for it.
pub trait PeerIo: AsyncRead + AsyncWrite + Send + Unpin {}

impl PeerIo for PeerStream {}

impl Connection for Box<dyn PeerIo> {
    fn connected(&self) -> Connected {
        Connected::new()
    }
}
