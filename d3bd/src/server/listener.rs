//! Accepts HTTP connections, enforces connection limits and timeouts, and drains connections on shutdown.

use std::net::SocketAddr;
use std::os::fd::{AsRawFd, RawFd};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use d3b::fair_share::Capacity;
use d3b::sink::StoredSink;
use d3b::{ApiError, Client, Code, Identity};
use hyper::Request;
use hyper::body::Incoming;
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper_util::rt::{TokioIo, TokioTimer};
use tokio::io::{AsyncRead, AsyncWrite, AsyncWriteExt};
use tokio::net::{TcpListener, UnixListener, UnixStream};
use tokio::sync::{OwnedSemaphorePermit, Semaphore, watch};
use tokio::task::JoinSet;
use tokio_io_timeout::TimeoutWriter;
use tokio_util::either::Either;
use tokio_util::io::InspectWriter;
use tokio_util::sync::CancellationToken;

use super::http2;
use super::idle::{Connections, LINGER, STALL_MAX};
use super::metrics::RequestCounters;
use super::options::HttpOptions;
use super::relay::Relays;
use super::repoll::repolling;
use super::service::{AcceptedClient, HEADER_BYTES_MAX, HttpService, close_after};
use super::tls::{Negotiated, TlsAcceptor};
use super::upgrade::Upgrade;
use crate::api::context::Shared;
use crate::api::routes::API;
use crate::auth::access::{Authenticator, Sender};
use crate::hrana;
use crate::shapes::feeds::Feeds;
use d3b_replica::client::ClientLink;
use d3b_replica::{Admission, PeerStream, PermitPool, Services};

/// Upper bound for [`HttpServer::spare`], which is otherwise a quarter of the connection limit.
const SPARE_MAX: u64 = 1_024;
/// Maximum number of rejected connections concurrently being sent an error. Any more are closed without a response.
const REJECTIONS_MAX: usize = 64;
/// Shortens [`LINGER`] during shutdown, which idle clients would otherwise delay.
const LINGER_DRAINING: Duration = Duration::from_millis(200);
/// The memory for request bodies is at least this large.
const BODY_KIB_MIN: u64 = 256 << 10;
/// Maximum number of queued connections to accept per listener at shutdown.
const BACKLOG_MAX: usize = 4_096;
/// Backoff after an `accept` error that is not specific to one connection, such as too many open files.
const ACCEPT_PAUSE: Duration = Duration::from_millis(50);

/// A TCP, TLS or Unix socket stream. Using one type avoids compiling the serving code three times.
type ClientStream = Either<PeerStream, UnixStream>;

/// Serves HTTP until `drain` is cancelled, then waits for in-flight requests. Dropping the
/// future closes all connections. Once `lame_duck` is cancelled, each connection is closed after its next response.
pub(crate) async fn serve(
    listener: TcpListener,
    unix: Option<UnixListener>,
    services: Arc<Services>,
    options: HttpOptions,
    sinks: watch::Receiver<Vec<StoredSink>>,
    lame_duck: CancellationToken,
    drain: CancellationToken,
) {
    let mut relayed = services.relay.incoming.lock().await;
    let connections_max = options.connection_limit(&services);
    // A client gets half, which must hold the largest request.
    let body_kib = ((options.request_max >> 10) * 5 / 2).max(BODY_KIB_MIN);
    let shared = Shared {
        sinks,
        authenticator: Authenticator::new(Arc::clone(&services), options.insecure, options.initial_admin.is_some()),
        services: Arc::clone(&services),
        relays: Relays::new(services.relay.connector.clone()),
        options,
        lame_duck,
        drain: drain.clone(),
        // Evicting idle connections frees capacity for newcomers.
        connections: PermitPool::new("connections", Capacity { shared: connections_max, reserve: 0 }),
        admission: Admission::new(&services.reads, connections_max),
        body_memory: PermitPool::new("KiB of request body memory", body_kib),
        result_memory: PermitPool::new("KiB of result memory", d3b::pools::RESULT_KIB),
        socket_memory: PermitPool::new("KiB of WebSocket memory", 2 * body_kib),
        subscribers: PermitPool::new("change and log subscriptions", d3b::pools::SUBSCRIPTIONS),
        shapes: Feeds::default(),
        requests: RequestCounters::new(API.routes.iter().map(|route| (route.method.as_str(), route.path.as_str()))),
    };
    let mut server = HttpServer {
        service: Arc::new(HttpService::new(shared)),
        spare: SPARE_MAX.min(connections_max / 4),
        rejections: Arc::new(Semaphore::new(REJECTIONS_MAX)),
        connections: Connections::default(),
        acceptor: TlsAcceptor::new(drain.clone()),
        tasks: JoinSet::new(),
    };
    loop {
        // Evicted connections hold their permits until they have closed, so a burst could use up the spare ones.
        let accepts = server.connections.closing() <= server.spare / 2;
        tokio::select! {
            () = drain.cancelled() => break,
            accepted = listener.accept(), if accepts => match accepted {
                Ok((stream, address)) => server.accept_tcp(stream, address),
                Err(error) => pause_after(&error).await,
            },
            Some(accepted) = async { Some(unix.as_ref()?.accept().await) }, if accepts => match accepted {
                Ok((stream, _)) => server.connect_unix(stream),
                Err(error) => pause_after(&error).await,
            },
            Some(client) = server.acceptor.next(), if accepts => server.connect_negotiated(client),
            Some(stream) = relayed.recv(), if accepts => server.connect_tcp(stream, true),
            // Reap finished tasks.
            Some(_) = server.tasks.join_next() => {}
        }
    }
    drop(relayed);
    server.close_listeners(listener, unix);
    while let Some(client) = server.acceptor.next().await {
        server.connect_negotiated(client);
    }
    while server.tasks.join_next().await.is_some() {}
}

/// Backs off after an `accept` error.
async fn pause_after(error: &std::io::Error) {
    use std::io::ErrorKind;
    if matches!(error.kind(), ErrorKind::ConnectionAborted | ErrorKind::ConnectionReset | ErrorKind::Interrupted) {
        return;
    }
    let hint = "raise the open file limit, or lower http.connections_max";
    tracing::warn!(%error, hint, recurring = true, "failed to accept connection");
    tokio::time::sleep(ACCEPT_PAUSE).await;
}

/// Disables Nagle's algorithm, and enables TCP keep-alive to detect dead clients.
fn configure_socket(stream: &tokio::net::TcpStream) {
    use rustix::net::sockopt;
    let set = stream.set_nodelay(true).and_then(|()| {
        sockopt::set_socket_keepalive(stream, true)?;
        sockopt::set_tcp_keepidle(stream, Duration::from_secs(60))?;
        sockopt::set_tcp_keepintvl(stream, Duration::from_secs(10))?;
        sockopt::set_tcp_keepcnt(stream, 3)?;
        Ok(())
    });
    if let Err(error) = set {
        // The client has already disconnected, which the next read will report.
        tracing::debug!(%error, "failed to set socket options");
    }
}

struct HttpServer {
    service: Arc<HttpService>,
    /// When a client has fewer permits left than this, each of its new connections evicts an idle one.
    spare: u64,
    rejections: Arc<Semaphore>,
    connections: Connections,
    acceptor: TlsAcceptor,
    tasks: JoinSet<()>,
}

impl HttpServer {
    fn accept_tcp(&mut self, stream: tokio::net::TcpStream, address: SocketAddr) {
        configure_socket(&stream);
        match &self.service.shared.options.tls {
            None => self.connect_tcp(Either::Left(stream), false),
            Some(certificates) => self.acceptor.begin(stream, address, certificates),
        }
    }

    /// Accepts the connections in the listeners' backlogs, which closing would reset. Bypasses tokio, which may not have
    /// noticed them yet.
    fn close_listeners(&mut self, tcp: TcpListener, unix: Option<UnixListener>) {
        if let Ok(listener) = tcp.into_std() {
            let backlog: Vec<_> = (0..BACKLOG_MAX).map_while(|_| listener.accept().ok()).collect();
            drop(listener);
            for (stream, address) in backlog {
                if let Ok(stream) = stream.set_nonblocking(true).and_then(|()| stream.try_into()) {
                    self.accept_tcp(stream, address);
                }
            }
        }
        if let Some(Ok(listener)) = unix.map(UnixListener::into_std) {
            for stream in listener.incoming().take(BACKLOG_MAX).map_while(Result::ok) {
                if let Ok(stream) = stream.set_nonblocking(true).and_then(|()| stream.try_into()) {
                    self.connect_unix(stream);
                }
            }
        }
    }

    fn connect_negotiated(&mut self, client: Negotiated) {
        match client {
            Negotiated::Tls(stream) => self.connect_tcp(Either::Right(stream), false),
            Negotiated::Plain(stream) => self.reject(
                Either::Left(Either::Left(stream)),
                ApiError::new(Code::BadRequest, "received a request without TLS on an HTTPS port")
                    .with_hint("use https:// instead of http://"),
            ),
        }
    }

    /// Serves a client, or a peer that relays its clients' requests.
    fn connect_tcp(&mut self, stream: PeerStream, is_replica: bool) {
        let (socket, is_encrypted) = match &stream {
            Either::Left(stream) => (stream, false),
            Either::Right(stream) => (stream.get_ref().0, true),
        };
        // This fails only if the client has already disconnected.
        if let Ok(sender) = Sender::from_tcp(socket, is_encrypted) {
            self.connect(socket.as_raw_fd(), Either::Left(stream), sender, is_replica);
        }
    }

    fn connect_unix(&mut self, stream: UnixStream) {
        let sender = Sender::from_unix_socket(&stream);
        self.connect(stream.as_raw_fd(), Either::Right(stream), sender, false);
    }

    fn connect(&mut self, socket: RawFd, stream: ClientStream, sender: Sender, is_replica: bool) {
        let is_proxy = self.service.shared.options.proxies.include(sender.address);
        let client = if is_proxy { Client::Proxy } else { Client::of(&Identity::Anyone, sender.address) };
        let pool = &self.service.shared.connections;
        if !pool.has_room(&client, self.spare) {
            self.connections.evict();
        }
        let permit = match pool.take(&client, 1) {
            Ok(permit) => permit,
            Err(error) => return self.reject(stream, error),
        };
        let is_http2 =
            matches!(&stream, Either::Left(Either::Right(tls)) if tls.get_ref().1.alpn_protocol() == Some(b"h2"));
        let connection = self.connections.add(client);
        let service = Arc::clone(&self.service);
        let activity = Arc::clone(&connection);
        let mut stream = Box::pin(TimeoutWriter::new(InspectWriter::new(stream, move |_| activity.sent())));
        stream.as_mut().set_timeout_pinned(Some(STALL_MAX));
        let client = Arc::new(AcceptedClient { service, sender, socket, connection: Arc::clone(&connection) });
        self.tasks.spawn(connection.run(repolling(Box::pin(async move {
            if is_http2 && !is_replica {
                if Box::pin(http2::serve(&mut stream, Arc::clone(&client))).await {
                    linger(stream, &client.service.shared.drain).await;
                }
            } else {
                serve_http1(stream, &client, is_replica).await;
            }
            drop(permit);
        }))));
    }

    fn reject(&mut self, stream: ClientStream, error: ApiError) {
        if let Ok(permit) = Arc::clone(&self.rejections).try_acquire_owned() {
            self.tasks.spawn(reject(stream, error, permit, self.service.shared.drain.clone()));
        }
    }
}

async fn serve_http1(stream: impl AsyncRead + AsyncWrite + Unpin, client: &Arc<AcceptedClient>, is_replica: bool) {
    let AcceptedClient { service, sender, socket, connection: state } = &**client;
    // Connections would contend for the lock of the shared token whenever they are polled.
    let drain = service.shared.drain.child_token();
    let upgrade = &OnceLock::<Upgrade>::new();
    let hyper_service = service_fn(move |request: Request<Incoming>| async move {
        state.begin();
        let version = request.version();
        let link = ClientLink::new(*socket);
        let mut response = if is_replica {
            Box::pin(service.handle_peer(request, link)).await
        } else {
            service.handle(request, *sender, link).await
        };
        if let Some(accepted) = response.extensions().get::<Upgrade>() {
            upgrade.get_or_init(|| accepted.clone());
        } else if service.shared.lame_duck.is_cancelled() {
            close_after(&mut response, version);
        }
        state.end();
        Ok::<_, !>(response)
    });
    let mut connection = http1::Builder::new()
        .timer(TokioTimer::new())
        .header_read_timeout(service.shared.options.keep_alive)
        .max_header_size(HEADER_BYTES_MAX.into())
        .half_close(true)
        .serve_connection(TokioIo::new(stream), hyper_service);
    let closing = async {
        drain.cancelled().await;
        state.wait_for_next_request(*socket).await;
    };
    let served = tokio::select! {
        biased;
        () = state.evicted() => return,
        // This precedes `closing`, which cannot see a request that the TLS handshake has taken from the socket.
        served = &mut connection => served,
        () = closing => {
            std::pin::Pin::new(&mut connection).graceful_shutdown();
            (&mut connection).await
        }
    };
    match served {
        Ok(()) => {
            let http1::Parts { io, read_buf, .. } = connection.into_parts();
            let mut stream = io.into_inner();
            if let Some(upgrade) = upgrade.get().cloned() {
                // Boxed so that the WebSocket state does not enlarge every connection's future.
                Box::pin(hrana::socket::serve(&mut stream, read_buf, upgrade, Arc::clone(client))).await;
            }
            linger(stream, &drain).await;
        }
        // Not a server error: the client sent nothing, sent invalid HTTP, or disconnected.
        Err(error) => tracing::debug!(%error, "connection closed with an error"),
    }
}

/// Closes a connection gracefully, so that the client can read the last response.
async fn linger(mut stream: impl AsyncRead + AsyncWrite + Unpin, drain: &CancellationToken) {
    let closed = async {
        stream.shutdown().await?;
        tokio::io::copy(&mut stream, &mut tokio::io::sink()).await
    };
    let shutting_down = async {
        drain.cancelled().await;
        tokio::time::sleep(LINGER_DRAINING).await;
    };
    tokio::select! {
        // An error means that the client has already closed the connection.
        _ = tokio::time::timeout(LINGER, closed) => {}
        () = shutting_down => {}
    }
}

/// Sends an error response and closes the connection.
async fn reject(mut stream: ClientStream, error: ApiError, permit: OwnedSemaphorePermit, drain: CancellationToken) {
    let status = super::error::status(&error);
    let retry_after = error.retry_after.map(|seconds| format!("Retry-After: {seconds}\r\n")).unwrap_or_default();
    let body = error.to_json().to_string();
    let response = format!(
        "HTTP/1.1 {status}\r\nContent-Type: application/problem+json\r\n{retry_after}\
         Content-Length: {}\r\nConnection: close\r\n\r\n{body}",
        body.len()
    );
    let written = tokio::time::timeout(LINGER, stream.write_all(response.as_bytes())).await;
    if matches!(written, Ok(Ok(()))) {
        linger(stream, &drain).await;
    }
    drop(permit);
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt as _;

    use super::*;

    #[tokio::test]
    async fn lingers_for_an_idle_client() {
        let (stream, _idle_client) = tokio::io::duplex(1);
        let timer = tokio::time::sleep(LINGER / 2);
        let drain = CancellationToken::new();
        tokio::select! {
            biased;
            () = timer => {}
            () = linger(stream, &drain) => panic!("the connection was closed early"),
        }
    }

    #[tokio::test]
    async fn shutdown_shortens_a_linger_that_has_begun() {
        let (stream, _idle_client) = tokio::io::duplex(1);
        let drain = CancellationToken::new();
        let mut lingering = std::pin::pin!(linger(stream, &drain));
        assert_eq!(lingering.as_mut().now_or_never(), None);
        drain.cancel();
        assert_eq!(lingering.as_mut().now_or_never(), None, "the client needs time to read its response");
        // This timer starts later, so it cannot fire first, however slow the machine is.
        tokio::time::timeout(LINGER_DRAINING, lingering).await.unwrap();
    }
}
