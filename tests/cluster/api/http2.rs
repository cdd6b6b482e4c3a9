//! HTTP/2, which clients choose in the handshake of TLS.

use std::sync::Arc;

use bytes::Bytes;
use d3b::api::RequestList;
use d3b::tls::ClientTls;
use d3b_tests::measure::allow_files;
use d3b_tests::{Cluster, ClusterOptions, wait_until};
use h2::client::{ResponseFuture, SendRequest};
use serde_json::json;
use tokio::runtime::Runtime;
use tokio::task::JoinHandle;
use ureq::http::{Request, Response};

use crate::limits::slow_queries::{LASTING, PAUSE};
use crate::security::tls::Authority;

/// How many bytes of an answer a client takes before it has read some.
const WINDOW: u32 = 1 << 20;

struct SecureReplica {
    cluster: Cluster,
    authority: Authority,
    runtime: Runtime,
}

impl SecureReplica {
    fn start(options: ClusterOptions) -> SecureReplica {
        let authority = Authority::new();
        let mut options = ClusterOptions { tls: Some(authority.client()), ..options };
        options.flags.extend(authority.flags("tls"));
        let cluster = Cluster::with(options);
        cluster.create_with("shop", "t(n)");
        SecureReplica { cluster, authority, runtime: Runtime::new().unwrap() }
    }

    fn connect(&self, window: u32) -> Http2Client<'_> {
        let address = self.cluster.replica(1).address();
        let tls = ClientTls::read(Some(&self.authority.path("ca.crt")), None).unwrap();
        let mut config = Arc::unwrap_or_clone(tls.config().unwrap());
        config.alpn_protocols = vec![b"h2".to_vec(), b"http/1.1".to_vec()];
        self.runtime.block_on(async {
            let stream = tokio::net::TcpStream::connect(address).await.unwrap();
            let stream = tokio_rustls::TlsConnector::from(Arc::new(config)).connect(address.ip().into(), stream);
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
    /// Sends a request as a browser does for a page of this origin.
    fn send_from(&self, origin: &str, method: &str, path: &str, body: &[u8]) -> ResponseFuture {
        let request = Request::builder().method(method).uri(self.server.cluster.replica(1).url(path));
        let mut sender = self.server.runtime.block_on(self.sender.clone().ready()).unwrap();
        let (answer, mut stream) =
            sender.send_request(request.header("origin", origin).body(()).unwrap(), false).unwrap();
        // The server may have answered already.
        let _ = stream.send_data(Bytes::copy_from_slice(body), true);
        answer
    }

    fn send(&self, method: &str, path: &str, body: &[u8]) -> ResponseFuture {
        self.send_from(&self.server.cluster.replica(1).url(""), method, path, body)
    }

    fn receive(&self, answer: ResponseFuture) -> Response<Vec<u8>> {
        self.server.runtime.block_on(async {
            let (parts, mut body) = answer.await.unwrap().into_parts();
            let mut bytes = Vec::new();
            while let Some(piece) = body.data().await.transpose().unwrap() {
                body.flow_control().release_capacity(piece.len()).unwrap();
                bytes.extend(piece);
            }
            Response::from_parts(parts, bytes)
        })
    }

    fn ask(&self, method: &str, path: &str, body: &[u8]) -> Response<Vec<u8>> {
        self.receive(self.send(method, path, body))
    }
}

#[test]
fn followers_and_other_requests_share_a_connection() {
    let mut server = SecureReplica::start(ClusterOptions::replicas(1));
    let client = server.connect(WINDOW);
    assert_eq!(client.ask("PUT", "/v1/db/shop/changes", b"").status(), 200);
    let follow = |_| server.runtime.block_on(client.send("GET", "/v1/db/shop/changes", b"")).unwrap().into_body();
    let mut followers: Vec<_> = (0..20).map(follow).collect();
    assert_eq!(client.ask("POST", "/v1/db/shop/query", br#"{"sql":"INSERT INTO t VALUES('news')"}"#).status(), 200);
    for follower in &mut followers {
        let mut pieces = std::iter::from_fn(|| server.runtime.block_on(follower.data()));
        assert!(pieces.any(|piece| String::from_utf8_lossy(&piece.unwrap()).contains("news")));
    }

    let path = "/v1/db/shop/media/film";
    let film = (0..3_000_000_u32).map(|n| (n % 251) as u8).collect::<Vec<_>>();
    assert_eq!(client.ask("PUT", path, &film).status(), 201);
    assert!(*client.ask("GET", path, b"").body() == film);
    for (path, length) in [(path, film.len()), ("/version", client.ask("GET", "/version", b"").body().len())] {
        let head = client.ask("HEAD", path, b"");
        assert_eq!((head.body().len(), &head.headers()["content-length"]), (0, &length.into()));
    }
    assert_eq!(client.ask("PUT", "/v1/db/empty/file", b"").status(), 201, "an empty frame is no file");
    assert_eq!(client.receive(client.send_from("https://other.example", "GET", "/v1/db", b"")).status(), 403);
    let _open = client.sender;
    server.cluster.replica_mut(1).stop();
}

#[test]
fn a_reset_stream_ends_its_read() {
    let server = SecureReplica::start(ClusterOptions::replicas(1).environment(PAUSE));
    let running = || server.cluster.replica(1).get("/v1/requests").expect(200).json::<RequestList>().requests.len();
    let client = server.connect(WINDOW);
    let read = client.send("POST", "/v1/db/shop/query?timeout=600s", json!({ "sql": LASTING }).to_string().as_bytes());
    wait_until("the read runs", || running() == 1);
    assert_eq!(client.ask("GET", "/v1/db/shop/query?sql=SELECT+1", b"").status(), 200);
    drop(read);
    wait_until("the read has ended", || running() == 0);
    assert_eq!(client.ask("GET", "/livez", b"").status(), 200);
}

#[test]
fn a_body_that_is_given_up_is_not_carried_out() {
    let server = SecureReplica::start(ClusterOptions::replicas(1));
    let replica = server.cluster.replica(1);
    let client = server.connect(WINDOW);
    let begin = |method, path| {
        let request = Request::builder().method(method).uri(replica.url(path)).body(()).unwrap();
        server.runtime.block_on(client.sender.clone().ready()).unwrap().send_request(request, false).unwrap()
    };
    for _ in 0..20 {
        let (_answer, mut body) = begin("POST", "/v1/db/shop/query");
        body.send_data(Bytes::from_static(br#"{"sql":"INSERT INTO t VALUES(1)"}"#), false).unwrap();
        // The handler has begun when a later request is answered.
        assert_eq!(client.ask("GET", "/readyz", b"").status(), 200);
        body.send_reset(h2::Reason::NO_ERROR);
    }
    assert_eq!(client.ask("GET", "/readyz", b"").status(), 200);
    assert_eq!(replica.value("shop", "SELECT count(*) FROM t"), 0);
}

#[test]
fn streams_take_the_places_of_connections_until_their_client_counts_as_gone() {
    allow_files(4 * 4_096);
    let options = ClusterOptions::replicas(1).flag("--keep-alive", "5s").flag("--connections-max", "4096");
    let server = SecureReplica::start(options.environment(PAUSE));
    let idle = server.connect(WINDOW);
    let mixed = server.connect(0);
    let _read = mixed.send("POST", "/v1/db/shop/query?timeout=600s", json!({ "sql": LASTING }).to_string().as_bytes());
    let _paused = server.runtime.block_on(mixed.send("GET", "/livez", b"")).unwrap();
    // These clients take the heads of their answers, and no byte of a body.
    let clients: Vec<_> = (0..9).map(|_| server.connect(0)).collect();
    let mut unread = Vec::new();
    for _ in 0..250 {
        let answers: Vec<_> = clients.iter().map(|client| client.send("GET", "/livez", b"")).collect();
        unread.extend(answers.into_iter().map(|answer| server.runtime.block_on(answer).unwrap()));
    }
    let served = unread.iter().filter(|answer| answer.status() == 200).count();
    assert!((2_000..2_048).contains(&served) && unread.last().unwrap().status() == 429, "{served}");
    wait_until("all connections are closed", || clients.iter().chain([&idle]).all(|it| it.connection.is_finished()));
    assert_eq!(server.connect(WINDOW).ask("GET", "/livez", b"").status(), 200);
    assert!(!mixed.connection.is_finished(), "an unread answer ends no other request");
}
