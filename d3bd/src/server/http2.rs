//! Serves HTTP/2 connections, which clients negotiate through TLS ALPN.
//!
//! Browsers open at most six HTTP/1.1 connections per host, and every change subscription occupies one. HTTP/2
//! multiplexes them as streams. Each stream holds a connection permit until its response is sent, so connection limits
//! also apply to streams.

use std::pin::pin;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use bytes::{Buf, Bytes};
use d3b::{ApiError, Code, lock};
use d3b_replica::Permit;
use d3b_replica::client::ClientLink;
use http_body_util::BodyExt as _;
use hyper::body::{Body, Incoming};
use hyper::header::{CONTENT_LENGTH, HOST, HeaderValue};
use hyper::server::conn::http2;
use hyper::service::service_fn;
use hyper::{Method, Request, Response, Uri};
use hyper_util::rt::{TokioExecutor, TokioIo};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::sync::Notify;
use tokio_util::sync::CancellationToken;

use super::error;
use super::idle::{Connection, STALL_MAX, grace_period};
use super::service::{AcceptedClient, HEADER_BYTES_MAX};

/// Maximum concurrent streams per connection. The client queues further requests.
const STREAMS_MAX: u32 = 256;
/// How often to check for an idle or stalled connection.
const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// Serves a connection until the client disconnects, goes idle or stops reading, or the daemon shuts down. Returns whether it ended
/// gracefully.
pub(crate) async fn serve(stream: impl AsyncRead + AsyncWrite + Unpin, client: Arc<AcceptedClient>) -> bool {
    let counts = Mutex::new(TrafficCounts { streams: 0, unread: 0, last_progress: Instant::now() });
    let traffic = Arc::new(Traffic { connection: Arc::clone(&client.connection), counts });
    let first_request = Notify::new();
    let hyper_service = service_fn(|request| {
        first_request.notify_one();
        // The stream counts from here on, although its task may start much later.
        let permit = client.service.shared.connections.take(&client.connection.client, 1);
        handle_stream(request, Arc::clone(&client), Arc::new(OpenStream::new(Arc::clone(&traffic), permit)))
    });
    let connection = http2::Builder::new(TokioExecutor::new())
        .max_concurrent_streams(STREAMS_MAX)
        .max_header_list_size(HEADER_BYTES_MAX.into())
        .serve_connection(TokioIo::new(stream), hyper_service);
    let mut connection = pin!(connection);
    let mut closing = pin!(closing(&client, &first_request));
    let mut is_closing = false;
    loop {
        tokio::select! {
            biased;
            () = client.connection.evicted() => return false,
            // This precedes the timer, because the response of a stream that has ended may still need to be written.
            served = &mut connection => {
                return served.inspect_err(|error| tracing::debug!(%error, "connection closed with an error")).is_ok();
            }
            () = &mut closing, if !is_closing => {}
            () = grace_period(client.socket, POLL_INTERVAL) => {
                let TrafficCounts { streams, unread, last_progress } = *lock(&traffic.counts);
                // hyper cannot abort a single stalled stream, so close the whole connection, but only if all of its
                // streams are stalled.
                if unread > 0 && unread == streams && last_progress.elapsed() >= STALL_MAX || is_closing && streams == 0 {
                    return false;
                }
                if streams > 0 || last_progress.elapsed() < client.service.shared.options.keep_alive {
                    continue;
                }
            }
        }
        is_closing = true;
        connection.as_mut().graceful_shutdown();
    }
}

/// Waits until GOAWAY is due for shutdown. A new connection first gets to send a request, because a client that receives
/// GOAWAY instead may treat the connection attempt as failed.
async fn closing(client: &AcceptedClient, first_request: &Notify) {
    let shared = &client.service.shared;
    shared.lame_duck.child_token().cancelled().await;
    let unused = async {
        shared.drain.cancelled().await;
        client.connection.wait_for_next_request(client.socket).await;
    };
    tokio::select! {
        () = first_request.notified() => {}
        () = unused => {}
    }
}

async fn handle_stream(
    mut request: Request<Incoming>,
    client: Arc<AcceptedClient>,
    stream: Arc<OpenStream>,
) -> Result<Response<impl Body<Data = ResponseChunk, Error: Into<Box<dyn std::error::Error + Send + Sync>>>>, !> {
    let is_head = request.method() == Method::HEAD;
    let result = match &stream.permit {
        Err(rejection) => Err(rejection.clone()),
        Ok(_) => {
            move_host_to_header(&mut request);
            // hyper drops this future if the client resets the stream. Handlers must run to completion, as with
            // HTTP/1.1, so they run in their own task and are only notified of the reset.
            let reset = CancellationToken::new();
            let held = Arc::clone(&stream);
            let link = ClientLink::resettable(client.socket, reset.clone());
            let reset = reset.drop_guard();
            let work = async move { (client.service.handle(request, client.sender, link).await, held) };
            let result = tokio::spawn(work).await;
            reset.disarm();
            result.map(|(response, _)| response).map_err(|error| ApiError::new(Code::Internal, error.to_string()))
        }
    };
    let mut response = result.unwrap_or_else(|error| error::write_out(error::response(error), ""));
    if let Some(length) = response.body().size_hint().exact().filter(|length| *length > 0) {
        response.headers_mut().entry(CONTENT_LENGTH).or_insert(length.into());
    }
    if is_head {
        *response.body_mut() = Default::default();
    }
    Ok(response.map(|body| body.map_frame(move |frame| frame.map_data(|bytes| ResponseChunk::new(bytes, &stream)))))
}

/// Converts the request to HTTP/1.1 form, which the CORS checks and relay targets expect.
fn move_host_to_header(request: &mut Request<Incoming>) {
    let uri = std::mem::take(request.uri_mut()).into_parts();
    if let Some(host) = uri.authority.and_then(|host| HeaderValue::from_str(host.as_str()).ok()) {
        request.headers_mut().insert(HOST, host);
    }
    *request.uri_mut() = uri.path_and_query.map(Uri::from).unwrap_or_default();
}

/// Tracks a connection's in-flight streams. Socket activity is not enough, because a client can keep reading the socket
/// while leaving responses unread.
struct Traffic {
    connection: Arc<Connection>,
    counts: Mutex<TrafficCounts>,
}

#[derive(Clone, Copy)]
struct TrafficCounts {
    streams: usize,
    /// Number of streams with a chunk waiting for the client.
    unread: usize,
    /// When a stream last finished, started waiting, or sent data.
    last_progress: Instant,
}

/// Lives until the request's handler has finished and its response is sent or dropped.
struct OpenStream {
    traffic: Arc<Traffic>,
    /// An error if the request was rejected.
    permit: Result<Permit, ApiError>,
    /// Number of response chunks waiting to be sent. Modified only while the counts are locked.
    chunks: AtomicUsize,
}

impl OpenStream {
    fn new(traffic: Arc<Traffic>, permit: Result<Permit, ApiError>) -> OpenStream {
        lock(&traffic.counts).streams += 1;
        traffic.connection.begin();
        OpenStream { traffic, permit, chunks: AtomicUsize::new(0) }
    }
}

impl Drop for OpenStream {
    fn drop(&mut self) {
        let mut counts = lock(&self.traffic.counts);
        counts.streams -= 1;
        counts.last_progress = Instant::now();
        if counts.streams == 0 {
            self.traffic.connection.end();
        }
    }
}

struct ResponseChunk {
    bytes: Bytes,
    stream: Arc<OpenStream>,
}

impl ResponseChunk {
    fn new(bytes: Bytes, stream: &Arc<OpenStream>) -> ResponseChunk {
        let mut counts = lock(&stream.traffic.counts);
        if stream.chunks.fetch_add(1, Relaxed) == 0 {
            counts.unread += 1;
            counts.last_progress = Instant::now();
        }
        ResponseChunk { bytes, stream: Arc::clone(stream) }
    }
}

impl Buf for ResponseChunk {
    fn remaining(&self) -> usize {
        self.bytes.len()
    }

    fn chunk(&self) -> &[u8] {
        &self.bytes
    }

    fn advance(&mut self, count: usize) {
        self.bytes.advance(count);
        lock(&self.stream.traffic.counts).last_progress = Instant::now();
    }
}

impl Drop for ResponseChunk {
    fn drop(&mut self) {
        let mut counts = lock(&self.stream.traffic.counts);
        if self.stream.chunks.fetch_sub(1, Relaxed) == 1 {
            counts.unread -= 1;
        }
    }
}
