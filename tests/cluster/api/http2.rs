//! HTTP/2, negotiated through ALPN.

use bytes::Bytes;
use d3b::api::RequestList;
use d3b_tests::measure::allow_files;
use d3b_tests::{Cluster, ClusterOptions, wait_until};
use h2::client::{ResponseFuture, SendRequest};
use serde_json::json;
use tokio::runtime::Runtime;
use tokio::task::JoinHandle;
use ureq::http::{Request, Response};

use crate::limits::slow_queries::{LASTING, PAUSE, PAUSE_VARIABLE};
use crate::security::tls::Authority;

/// The client's initial flow control window, in bytes.
const WINDOW: u32 = 1 << 20;

struct SecureReplica {
    cluster: Cluster,
    authority: Authority,
    runtime: Runtime,
}

impl SecureReplica {
    fn start(options: ClusterOptions) -> SecureReplica {
        let authority = Authority::new();
        let cluster = Cluster::with(authority.with_https(options));
        cluster.create_with("shop", "t(n)");
        SecureReplica { cluster, authority, runtime: Runtime::new().unwrap() }
    }

    fn connect(&self, window: u32) -> Http2Client<'_> {
        let address = self.cluster.replica(1).address();
        let config = self.authority.alpn_client(&["h2", "http/1.1"]);
        self.runtime.block_on(async {
            let stream = tokio::net::TcpStream::connect(address).await.unwrap();
            let stream = tokio_rustls::TlsConnector::from(config).connect(address.ip().into(), stream);
            let mut builder = h2::client::Builder::new();
            let handshake = builder.initial_window_size(window).handshake(stream.await.unwrap());
            let (sender, connection) = handshake.await.unwrap();
            Http2Client { server: self, sender, connection: tokio::spawn(connection) }
        })
    }
}

struct Http2Client<'s> {
    server: &'s SecureReplica,
    sender: SendRequest<Bytes>,
    connection: JoinHandle<Result<(), h2::Error>>,
}

impl Http2Client<'_> {
    /// Sends a request with an `Origin` header, like a browser.
    fn send_from(&self, origin: &str, method: &str, path: &str, body: &[u8]) -> ResponseFuture {
        let request = Request::builder().method(method).uri(self.server.cluster.replica(1).url(path));
        let mut sender = self.server.runtime.block_on(self.sender.clone().ready()).unwrap();
        let (response, mut stream) =
            sender.send_request(request.header("origin", origin).body(()).unwrap(), false).unwrap();
        // The server may already have responded.
        let _ = stream.send_data(Bytes::copy_from_slice(body), true);
        response
    }

    fn send(&self, method: &str, path: &str, body: &[u8]) -> ResponseFuture {
        self.send_from(&self.server.cluster.replica(1).url(""), method, path, body)
    }

    fn receive(&self, response: ResponseFuture) -> Response<Vec<u8>> {
        self.server.runtime.block_on(async {
            let (parts, mut body) = response.await.unwrap().into_parts();
            let mut bytes = Vec::new();
            while let Some(piece) = body.data().await.transpose().unwrap() {
                body.flow_control().release_capacity(piece.len()).unwrap();
                bytes.extend(piece);
            }
            Response::from_parts(parts, bytes)
        })
    }

    fn request(&self, method: &str, path: &str, body: &[u8]) -> Response<Vec<u8>> {
        self.receive(self.send(method, path, body))
    }
}

#[test]
fn subscriptions_and_requests_share_a_connection() {
    let mut server = SecureReplica::start(ClusterOptions::replicas(1));
    let client = server.connect(WINDOW);
    assert_eq!(client.request("PUT", "/v1/db/shop/changes", b"").status(), 200);
    let subscribe = |_| server.runtime.block_on(client.send("GET", "/v1/db/shop/changes", b"")).unwrap().into_body();
    let mut subscribers: Vec<_> = (0..20).map(subscribe).collect();
    assert_eq!(client.request("POST", "/v1/db/shop/query", br#"{"sql":"INSERT INTO t VALUES('news')"}"#).status(), 200);
    for subscriber in &mut subscribers {
        let mut pieces = std::iter::from_fn(|| server.runtime.block_on(subscriber.data()));
        assert!(pieces.any(|piece| String::from_utf8_lossy(&piece.unwrap()).contains("news")));
    }

    let path = "/v1/db/shop/media/film";
    let film = (0..3_000_000_u32).map(|n| (n % 251) as u8).collect::<Vec<_>>();
    assert_eq!(client.request("PUT", path, &film).status(), 201);
    assert!(*client.request("GET", path, b"").body() == film);
    for (path, length) in [(path, film.len()), ("/version", client.request("GET", "/version", b"").body().len())] {
        let head = client.request("HEAD", path, b"");
        assert_eq!((head.body().len(), &head.headers()["content-length"]), (0, &length.into()));
    }
    assert_eq!(
        client.request("PUT", "/v1/db/empty/file", b"").status(),
        201,
        "an empty DATA frame must count as no body"
    );
    assert_eq!(client.receive(client.send_from("https://other.example", "GET", "/v1/db", b"")).status(), 403);
    let _open = client.sender;
    server.cluster.replica_mut(1).stop();
}

#[test]
fn shutdown_delay_serves_requests_and_sends_goaway() {
    let server = SecureReplica::start(ClusterOptions::replicas(1).flag("--shutdown-delay", "10min"));
    let replica = server.cluster.replica(1);
    let used = server.connect(WINDOW);
    assert_eq!(used.request("GET", "/readyz", b"").status(), 200);
    let unused = server.connect(WINDOW);
    replica.request_stop();
    wait_until("the readiness check fails", || replica.get("/readyz").status == 503);
    wait_until("the used connection is closed", || used.connection.is_finished());
    for client in [unused, server.connect(WINDOW)] {
        assert_eq!(client.request("POST", "/v1/db/shop/query", br#"{"sql":"INSERT INTO t VALUES(1)"}"#).status(), 200);
        wait_until("the connection is closed", || client.connection.is_finished());
        server.runtime.block_on(client.connection).unwrap().expect("expected a graceful close");
    }
}

#[test]
fn stream_reset_cancels_read() {
    let server = SecureReplica::start(ClusterOptions::replicas(1).environment(PAUSE_VARIABLE, PAUSE));
    let running = || server.cluster.replica(1).get("/v1/requests").expect(200).json::<RequestList>().requests.len();
    let client = server.connect(WINDOW);
    let read = client.send("POST", "/v1/db/shop/query?timeout=600s", json!({ "sql": LASTING }).to_string().as_bytes());
    wait_until("the read is running", || running() == 1);
    assert_eq!(client.request("GET", "/v1/db/shop/query?sql=SELECT+1", b"").status(), 200);
    drop(read);
    wait_until("the read has stopped", || running() == 0);
    assert_eq!(client.request("GET", "/livez", b"").status(), 200);
}

#[test]
fn request_with_aborted_body_is_not_executed() {
    let server = SecureReplica::start(ClusterOptions::replicas(1));
    let replica = server.cluster.replica(1);
    let client = server.connect(WINDOW);
    let start_request = |method, path| {
        let request = Request::builder().method(method).uri(replica.url(path)).body(()).unwrap();
        server.runtime.block_on(client.sender.clone().ready()).unwrap().send_request(request, false).unwrap()
    };
    for _ in 0..20 {
        let (_response, mut body) = start_request("POST", "/v1/db/shop/query");
        body.send_data(Bytes::from_static(br#"{"sql":"INSERT INTO t VALUES(1)"}"#), false).unwrap();
        // Once a later request has completed, the first handler has started.
        assert_eq!(client.request("GET", "/readyz", b"").status(), 200);
        body.send_reset(h2::Reason::NO_ERROR);
    }
    assert_eq!(client.request("GET", "/readyz", b"").status(), 200);
    assert_eq!(replica.value("shop", "SELECT count(*) FROM t"), 0);
}

#[test]
fn streams_count_toward_connection_limit_until_timeout() {
    allow_files(4 * 4_096);
    let options = ClusterOptions::replicas(1).flag("--keep-alive", "5s").flag("--connections-max", "4096");
    let server = SecureReplica::start(options.environment(PAUSE_VARIABLE, PAUSE));
    let idle = server.connect(WINDOW);
    let mixed = server.connect(0);
    let _read = mixed.send("POST", "/v1/db/shop/query?timeout=600s", json!({ "sql": LASTING }).to_string().as_bytes());
    let _paused = server.runtime.block_on(mixed.send("GET", "/livez", b"")).unwrap();
    // These clients receive response headers but never read the bodies.
    let clients: Vec<_> = (0..9).map(|_| server.connect(0)).collect();
    let mut unread = Vec::new();
    for _ in 0..250 {
        let responses: Vec<_> = clients.iter().map(|client| client.send("GET", "/livez", b"")).collect();
        unread.extend(responses.into_iter().map(|response| server.runtime.block_on(response).unwrap()));
    }
    let served = unread.iter().filter(|response| response.status() == 200).count();
    assert!((2_000..2_048).contains(&served) && unread.last().unwrap().status() == 429, "{served}");
    wait_until("all connections are closed", || clients.iter().chain([&idle]).all(|it| it.connection.is_finished()));
    assert_eq!(server.connect(WINDOW).request("GET", "/livez", b"").status(), 200);
    assert!(!mixed.connection.is_finished(), "an unread response must not abort other requests");
}
