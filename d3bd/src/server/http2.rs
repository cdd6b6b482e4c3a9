//! Serves a connection of HTTP/2, which clients choose in the handshake of TLS.
//!
//! A browser opens only six connections of HTTP/1.1 to a host, and each follower of changes holds one. Here they are streams.
//! A stream takes the place of a connection until its answer is sent, so the limits on connections count streams too.

use std::convert::Infallible;
use std::pin::pin;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use bytes::{Buf, Bytes};
use d3b::{ApiError, Code};
use d3b_replica::Share;
use d3b_replica::client::ClientLink;
use http_body_util::BodyExt as _;
use hyper::body::{Body, Incoming};
use hyper::header::{CONTENT_LENGTH, HOST, HeaderValue};
use hyper::server::conn::http2;
use hyper::service::service_fn;
use hyper::{Method, Request, Response, Uri};
use hyper_util::rt::{TokioExecutor, TokioIo};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio_util::sync::CancellationToken;

use super::error;
use super::idle::Connection;
use super::io::STALL_MAX;
use super::service::{AcceptedClient, HEADER_BYTES_MAX};
use crate::api::context::draining;

/// How many requests a connection may have at a time. Further ones wait in the client.
const STREAMS_MAX: u32 = 256;
/// How often the server looks whether a connection is idle or stalled.
const LOOK: Duration = Duration::from_millis(500);

/// Serves until the client goes away, is idle or does not read, or the daemon stops.
pub(crate) async fn serve(stream: impl AsyncRead + AsyncWrite + Unpin + Send + 'static, client: Arc<AcceptedClient>) {
    let counts = Mutex::new(TrafficCounts { streams: 0, unread: 0, moved_at: Instant::now() });
    let traffic = Arc::new(Traffic { connection: Arc::clone(&client.connection), counts });
    let service = service_fn(|request| answer(request, Arc::clone(&client), Arc::clone(&traffic)));
    let connection = http2::Builder::new(TokioExecutor::new())
        .max_concurrent_streams(STREAMS_MAX)
        .max_header_list_size(HEADER_BYTES_MAX.into())
        .serve_connection(TokioIo::new(stream), service);
    let mut connection = pin!(connection);
    let mut draining = pin!(draining(client.layer.shared.drain.clone()));
    let mut is_closing = false;
    loop {
        tokio::select! {
            served = &mut connection => {
                return served.unwrap_or_else(|error| tracing::debug!(%error, "a connection ended early"));
            }
            () = client.connection.evicted() => return,
            () = &mut draining, if !is_closing => {}
            () = tokio::time::sleep(LOOK) => {
                let TrafficCounts { streams, unread, moved_at } = *traffic.counts();
                // hyper cannot end one stream whose answer waits. So that ends with its connection, when no other one would suffer.
                if unread > 0 && unread == streams && moved_at.elapsed() >= STALL_MAX || is_closing && streams == 0 {
                    return;
                }
                if streams > 0 || moved_at.elapsed() < client.keep_alive {
                    continue;
                }
            }
        }
        is_closing = true;
        connection.as_mut().graceful_shutdown();
    }
}

async fn answer(
    mut request: Request<Incoming>,
    client: Arc<AcceptedClient>,
    traffic: Arc<Traffic>,
) -> Result<Response<impl Body<Data = AnswerPiece, Error: Into<Box<dyn std::error::Error + Send + Sync>>>>, Infallible>
{
    let is_head = request.method() == Method::HEAD;
    let place = client.layer.shared.connections.take(&client.connection.client, 1);
    let refusal = place.as_ref().err().cloned();
    let stream = Arc::new(OpenStream::new(traffic, place.ok()));
    let answered = match refusal {
        Some(refusal) => Err(refusal),
        None => {
            move_host_to_header(&mut request);
            // hyper drops this future if the client resets the stream. Handlers must run to their end, as with HTTP/1.1, so
            // they have a task of their own, and are only told.
            let reset = CancellationToken::new();
            let held = Arc::clone(&stream);
            let link = ClientLink::resettable(client.socket, reset.clone());
            let reset = reset.drop_guard();
            let work = async move { (client.layer.answer(request, client.sender, link).await, held) };
            let answered = tokio::spawn(work).await;
            reset.disarm();
            answered.map(|(response, _)| response).map_err(|error| ApiError::new(Code::Internal, error.to_string()))
        }
    };
    let mut response = answered.unwrap_or_else(|problem| error::write_out(error::response(problem), ""));
    if let Some(length) = response.body().size_hint().exact().filter(|length| *length > 0) {
        response.headers_mut().entry(CONTENT_LENGTH).or_insert(length.into());
    }
    if is_head {
        *response.body_mut() = Default::default();
    }
    Ok(response.map(|body| body.map_frame(move |frame| frame.map_data(|bytes| AnswerPiece::new(bytes, &stream)))))
}

/// Gives a request the form that it has in HTTP/1.1, which the checks of pages and other replicas read.
fn move_host_to_header(request: &mut Request<Incoming>) {
    let uri = std::mem::take(request.uri_mut()).into_parts();
    if let Some(host) = uri.authority.and_then(|host| HeaderValue::from_str(host.as_str()).ok()) {
        request.headers_mut().insert(HOST, host);
    }
    *request.uri_mut() = uri.path_and_query.map(Uri::from).unwrap_or_default();
}

/// What a connection has under way. A client can leave answers unread and still read its socket, so the socket does not tell.
struct Traffic {
    connection: Arc<Connection>,
    counts: Mutex<TrafficCounts>,
}

#[derive(Clone, Copy)]
struct TrafficCounts {
    streams: usize,
    /// How many of them have a piece that waits for the client.
    unread: usize,
    /// When a stream last ended or began to wait, or bytes of a piece were sent.
    moved_at: Instant,
}

impl Traffic {
    fn counts(&self) -> MutexGuard<'_, TrafficCounts> {
        self.counts.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// A request, until its handler has ended and its answer is sent or dropped.
struct OpenStream {
    traffic: Arc<Traffic>,
    /// `None` if the request is refused.
    _place: Option<Share>,
    /// How many pieces of its answer wait. It only changes while the counts are locked.
    pieces: AtomicUsize,
}

impl OpenStream {
    fn new(traffic: Arc<Traffic>, place: Option<Share>) -> OpenStream {
        traffic.counts().streams += 1;
        traffic.connection.begin();
        OpenStream { traffic, _place: place, pieces: AtomicUsize::new(0) }
    }
}

impl Drop for OpenStream {
    fn drop(&mut self) {
        let mut counts = self.traffic.counts();
        counts.streams = counts.streams - 1;
        counts.moved_at = Instant::now();
        if counts.streams == 0 {
            self.traffic.connection.end();
        }
    }
}

struct AnswerPiece {
    bytes: Bytes,
    stream: Arc<OpenStream>,
}

impl AnswerPiece {
    fn new(bytes: Bytes, stream: &Arc<OpenStream>) -> AnswerPiece {
        let mut counts = stream.traffic.counts();
        if stream.pieces.fetch_add(1, Relaxed) == 0 {
            counts.unread = counts.unread + 1;
            counts.moved_at = Instant::now();
        }
        AnswerPiece { bytes, stream: Arc::clone(stream) }
    }
}

impl Buf for AnswerPiece {
    fn remaining(&self) -> usize {
        self.bytes.len()
    }

    fn chunk(&self) -> &[u8] {
        &self.bytes
    }

    fn advance(&mut self, count: usize) {
        self.bytes.advance(count);
        self.stream.traffic.counts().moved_at = Instant::now();
    }
}

impl Drop for AnswerPiece {
    fn drop(&mut self) {
        let mut counts = self.stream.traffic.counts();
        if self.stream.pieces.fetch_sub(1, Relaxed) == 1 {
            counts.unread -= 1;
        }
    }
}
