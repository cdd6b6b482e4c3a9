//! Accepts HTTP connections, bounds their number and their waiting times, and closes them when the daemon stops.

use std::convert::Infallible;
use std::os::fd::{AsRawFd, RawFd};
use std::pin::pin;
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use d3b::sink::StoredSink;
use d3b::{ApiError, Client, Code, Identity};
use hyper::Request;
use hyper::body::Incoming;
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper_util::rt::{TokioIo, TokioTimer};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::net::{TcpListener, UnixListener, UnixStream};
use tokio::sync::{OwnedSemaphorePermit, Semaphore, watch};
use tokio::task::JoinSet;
use tokio_util::either::Either;

use super::addressing::Addressing;
use super::cors::AllowedPages;
use super::http2;
use super::idle::Connections;
use super::io::{Impatient, LINGER};
use super::metrics::RequestCounters;
use super::proxies::Proxies;
use super::service::{AcceptedClient, HEADER_BYTES_MAX, Layer};
use super::tls::{Securing, Spoken};
use super::upgrade::Upgrade;
use crate::api::context::{Shared, draining};
use crate::api::routes::API;
use crate::auth::access::{Authenticator, Sender};
use crate::hrana;
use crate::shapes::feeds::Feeds;
use d3b_replica::client::ClientLink;
use d3b_replica::tls::Certificates;
use d3b_replica::{Handle, PeerStream, PermitPool};

/// If a client may open fewer further connections than this, or than a quarter of all, each new one closes an idle one.
const SPARE_MAX: u64 = 1_024;
/// How many connections are refused with an answer at a time. Further ones are closed without an answer.
const REFUSALS_MAX: usize = 64;
/// [`LINGER`] while the daemon stops: idle clients would otherwise delay the end.
const LINGER_DRAINING: Duration = Duration::from_millis(200);
/// The pause after an error of `accept` that does not concern a single connection, such as too many open files.
const ACCEPT_PAUSE: Duration = Duration::from_millis(50);
/// Such errors are logged once in this time.
const COMPLAINT_INTERVAL: Duration = Duration::from_secs(10);

/// A connection: plain TCP, the Unix socket, or TLS. One type for all, so that the code that serves them is compiled once.
type ClientStream = Either<PeerStream, UnixStream>;

#[derive(Debug, Clone)]
pub struct HttpOptions {
    /// The largest file that may be uploaded.
    pub upload_max: u64,
    pub pages: AllowedPages,
    pub addressing: Addressing,
    pub proxies: Proxies,
    /// The certificates with which HTTPS is served on TCP; `None` for plain HTTP.
    pub tls: Option<Arc<Certificates>>,
    /// Whether a cluster without accounts serves clients on other machines.
    pub insecure: bool,
    /// The time from the opening of a connection, or from the end of a response, to the end of the next request's headers.
    pub keep_alive: Duration,
    /// How many connections are served at a time, if the process may open enough files. Further ones are answered with 429.
    pub connections_max: u64,
    /// A description of all settings, for bug reports.
    pub settings: String,
}

impl HttpOptions {
    /// Returns `connections_max`, lowered to what the open file limit allows.
    pub(crate) fn connection_limit(&self, handle: &Handle) -> u64 {
        handle.admin().clients_max().min(self.connections_max)
    }
}

/// Serves until `drain` becomes true or its sender is dropped, then waits for the requests under way. Dropping the
/// future closes every connection.
pub async fn serve(
    listener: TcpListener,
    unix: Option<UnixListener>,
    handle: Handle,
    options: HttpOptions,
    sinks: watch::Receiver<Vec<StoredSink>>,
    drain: watch::Receiver<bool>,
) {
    let mut relayed = handle.relay().take_relayed();
    let connections_max = options.connection_limit(&handle);
    let shared = Shared {
        sinks,
        gate: Arc::new(Authenticator::new(handle.clone(), options.insecure)),
        handle,
        upload_max: options.upload_max,
        settings: options.settings,
        drain: drain.clone(),
        connections: PermitPool::new("connections", connections_max),
        body_memory: PermitPool::new("KiB of memory for bodies", 256 << 10),
        result_memory: PermitPool::new("KiB of memory for results", 1 << 20),
        socket_memory: PermitPool::new("KiB of memory for WebSockets", 512 << 10),
        followers: PermitPool::new("places for clients that follow changes or the log", 1_024),
        shapes: Feeds::default(),
        requests: RequestCounters::new(API.routes.iter().map(|route| (route.method.as_str(), route.path.as_str()))),
    };
    let mut server = HttpServer {
        layer: Arc::new(Layer::new(shared, options.pages.clone(), options.proxies.clone(), options.addressing.clone())),
        spare: SPARE_MAX.min(connections_max / 4),
        refusals: Arc::new(Semaphore::new(REFUSALS_MAX)),
        connections: Connections::default(),
        keep_alive: options.keep_alive,
        tasks: JoinSet::new(),
    };
    let mut draining = pin!(draining(drain));
    let mut logged = None;
    let mut securing = Securing::new();
    loop {
        tokio::select! {
            () = &mut draining => break,
            accepted = listener.accept() => match accepted {
                Ok((stream, address)) => {
                    prepare(&stream);
                    match &options.tls {
                        None => server.connect_tcp(Either::Left(stream), false),
                        Some(certificates) => securing.begin(stream, address, certificates),
                    }
                }
                Err(error) => pause_after(&error, &mut logged).await,
            },
            accepted = accept_unix(unix.as_ref()) => match accepted {
                Ok(stream) => server.connect_unix(stream),
                Err(error) => pause_after(&error, &mut logged).await,
            },
            client = securing.next() => match client {
                Spoken::Tls(stream) => server.connect_tcp(Either::Right(stream), false),
                Spoken::Plain(stream) => server.refuse(
                    Either::Left(Either::Left(stream)),
                    ApiError::new(Code::BadRequest, "this port serves HTTPS, and the request came without TLS")
                        .with_hint("use https:// instead of http://"),
                ),
            },
            Some(stream) = relayed.recv() => server.connect_tcp(stream, true),
            // Removes finished tasks.
            Some(_) = server.tasks.join_next() => {}
        }
    }
    drop((listener, unix, relayed, securing));
    while server.tasks.join_next().await.is_some() {}
}

async fn accept_unix(listener: Option<&UnixListener>) -> std::io::Result<tokio::net::UnixStream> {
    match listener {
        Some(listener) => listener.accept().await.map(|(stream, _)| stream),
        None => std::future::pending().await,
    }
}

/// Pauses after an error of `accept`. `logged` is when such an error was last logged.
async fn pause_after(error: &std::io::Error, logged: &mut Option<Instant>) {
    use std::io::ErrorKind;
    if matches!(error.kind(), ErrorKind::ConnectionAborted | ErrorKind::ConnectionReset | ErrorKind::Interrupted) {
        return;
    }
    if logged.is_none_or(|last| last.elapsed() >= COMPLAINT_INTERVAL) {
        *logged = Some(Instant::now());
        tracing::warn!(%error, "cannot accept connections");
    }
    tokio::time::sleep(ACCEPT_PAUSE).await;
}

/// Disables delays of small packets, and enables keep-alive, which finds clients that have vanished.
fn prepare(stream: &tokio::net::TcpStream) {
    use rustix::net::sockopt;
    let set = stream.set_nodelay(true).and_then(|()| {
        sockopt::set_socket_keepalive(stream, true)?;
        sockopt::set_tcp_keepidle(stream, Duration::from_secs(60))?;
        sockopt::set_tcp_keepintvl(stream, Duration::from_secs(10))?;
        sockopt::set_tcp_keepcnt(stream, 3)?;
        Ok(())
    });
    if let Err(error) = set {
        // The client has closed the connection already; the next read reports it.
        tracing::debug!(%error, "cannot set the options of a connection");
    }
}

struct HttpServer {
    layer: Arc<Layer>,
    /// If a client may open fewer further connections than this, each new one closes an idle one.
    spare: u64,
    refusals: Arc<Semaphore>,
    connections: Connections,
    keep_alive: Duration,
    tasks: JoinSet<()>,
}

impl HttpServer {
    /// Serves a client, or another replica, which passes requests of its clients on.
    fn connect_tcp(&mut self, stream: PeerStream, is_replica: bool) {
        let (socket, is_encrypted) = match &stream {
            Either::Left(stream) => (stream, false),
            Either::Right(stream) => (stream.get_ref().0, true),
        };
        // Without an address, the client has gone.
        if let Ok(sender) = Sender::from_tcp(socket, is_encrypted) {
            self.connect(socket.as_raw_fd(), Either::Left(stream), sender, is_replica);
        }
    }

    fn connect_unix(&mut self, stream: UnixStream) {
        let sender = Sender::from_unix_socket(&stream);
        self.connect(stream.as_raw_fd(), Either::Right(stream), sender, false);
    }

    fn connect(&mut self, socket: RawFd, stream: ClientStream, sender: Sender, is_replica: bool) {
        let client = Client::of(&Identity::Anyone, sender.address);
        let places = &self.layer.shared.connections;
        if places.take(&client, self.spare).is_err() {
            self.connections.evict();
        }
        let place = match places.take(&client, 1) {
            Ok(place) => place,
            Err(problem) => return self.refuse(stream, problem),
        };
        let is_http2 =
            matches!(&stream, Either::Left(Either::Right(tls)) if tls.get_ref().1.alpn_protocol() == Some(b"h2"));
        let connection = self.connections.add(client);
        let layer = Arc::clone(&self.layer);
        let stream = Impatient::new(stream, Arc::clone(&connection));
        let client = Arc::new(AcceptedClient { layer, sender, socket, connection, keep_alive: self.keep_alive });
        self.tasks.spawn(async move {
            if is_http2 && !is_replica {
                Box::pin(http2::serve(stream, client)).await;
            } else {
                serve_http1(stream, &client, is_replica).await;
            }
            drop(place);
        });
    }

    fn refuse(&mut self, stream: ClientStream, problem: ApiError) {
        if let Ok(permit) = Arc::clone(&self.refusals).try_acquire_owned() {
            self.tasks.spawn(refuse(stream, problem, permit));
        }
    }
}

async fn serve_http1(stream: Impatient<ClientStream>, client: &AcceptedClient, is_replica: bool) {
    let AcceptedClient { layer, sender, socket, connection: state, keep_alive } = client;
    let drain = &layer.shared.drain;
    let upgrade = &OnceLock::<Upgrade>::new();
    let service = service_fn(move |request: Request<Incoming>| async move {
        state.begin();
        let link = ClientLink::new(*socket);
        let response = if is_replica {
            Box::pin(layer.answer_replica(request, link)).await
        } else {
            layer.answer(request, *sender, link).await
        };
        if let Some(accepted) = response.extensions().get::<Upgrade>() {
            upgrade.get_or_init(|| accepted.clone());
        }
        state.end();
        Ok::<_, Infallible>(response)
    });
    let mut connection = http1::Builder::new()
        .timer(TokioTimer::new())
        .header_read_timeout(*keep_alive)
        .max_header_size(HEADER_BYTES_MAX.into())
        .half_close(true)
        .serve_connection(TokioIo::new(stream), service);
    let mut draining = pin!(draining(drain.clone()));
    let served = tokio::select! {
        served = &mut connection => served,
        () = state.evicted() => return,
        () = &mut draining => {
            std::pin::Pin::new(&mut connection).graceful_shutdown();
            (&mut connection).await
        }
    };
    match served {
        Ok(()) => {
            let http1::Parts { io, read_buf, .. } = connection.into_parts();
            let mut stream = io.into_inner();
            if let Some(upgrade) = upgrade.get().cloned() {
                // Boxed, so that other connections do not have its size.
                Box::pin(hrana::socket::serve(*socket, &mut stream, read_buf, upgrade, Arc::clone(layer), state)).await;
            }
            linger(stream, if *drain.borrow() { LINGER_DRAINING } else { LINGER }).await;
        }
        // The client sent nothing, sent no valid HTTP, or went away: no fault of the server.
        Err(error) => tracing::debug!(%error, "a connection ended early"),
    }
}

/// Closes a connection in such a way that its client can read the last answer.
async fn linger(mut stream: impl AsyncRead + AsyncWrite + Unpin, patience: Duration) {
    let drained = async {
        stream.shutdown().await?;
        let mut dropped = vec![0; 16 << 10];
        while stream.read(&mut dropped).await? > 0 {}
        std::io::Result::Ok(())
    };
    // An error means that the client has closed the connection.
    let _ = tokio::time::timeout(patience, drained).await;
}

/// Answers a connection with a problem and closes it.
async fn refuse(mut stream: ClientStream, problem: ApiError, permit: OwnedSemaphorePermit) {
    let status = super::error::status(&problem);
    let retry_after = problem.retry_after.map(|seconds| format!("Retry-After: {seconds}\r\n")).unwrap_or_default();
    let body = problem.to_json().to_string();
    let response = format!(
        "HTTP/1.1 {status}\r\nContent-Type: application/problem+json\r\n{retry_after}\
         Content-Length: {}\r\nConnection: close\r\n\r\n{body}",
        body.len()
    );
    let told = tokio::time::timeout(LINGER, stream.write_all(response.as_bytes())).await;
    if matches!(told, Ok(Ok(()))) {
        linger(stream, LINGER).await;
    }
    drop(permit);
}
