//! Hrana over WebSocket: access control, limits and shutdown. `tests/compat/clients/js/protocols.mjs` covers all
//! request types.

use std::net::TcpStream;
use std::time::Duration;

use d3b::api::RequestList;
use d3b_tests::{Cluster, ClusterOptions, TestReplica, wait_for, wait_until};
use serde_json::{Value, json};
use tokio_tungstenite::tungstenite::client::IntoClientRequest as _;
use tokio_tungstenite::tungstenite::{self, Error, HandshakeError, Message, WebSocket};

use crate::security::access::AuthCluster;

const ENDLESS: &str = "WITH n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n) SELECT i FROM n";

pub(crate) struct TestSocket(WebSocket<TcpStream>);

impl TestSocket {
    /// Returns the HTTP status as the error if the handshake is rejected.
    fn open(replica: &TestReplica, path: &str, headers: &[(&'static str, &str)]) -> Result<TestSocket, u16> {
        let mut request = format!("ws://{}{path}", replica.address()).into_client_request().unwrap();
        for (name, value) in headers {
            request.headers_mut().insert(*name, value.parse().unwrap());
        }
        let stream = TcpStream::connect(replica.address()).unwrap();
        stream.set_read_timeout(Some(Duration::from_secs(120))).unwrap();
        match tungstenite::client(request, stream) {
            Ok((socket, _)) => Ok(TestSocket(socket)),
            Err(HandshakeError::Failure(Error::Http(response))) => Err(response.status().as_u16()),
            Err(error) => panic!("{error}"),
        }
    }

    /// Connects to the `shop` database, sends `hello` and opens stream 0.
    pub(crate) fn greeted(replica: &TestReplica, token: &str) -> TestSocket {
        let mut socket = TestSocket::open(replica, "/v1/db/shop", &[("sec-websocket-protocol", "hrana3")]).unwrap();
        assert_eq!(socket.hello(token), "hello_ok");
        assert_eq!(code(&socket.call(json!({"type": "open_stream", "stream_id": 0}))), "response_ok");
        socket
    }

    fn hello(&mut self, token: &str) -> String {
        self.0.send(json!({"type": "hello", "jwt": token}).to_string().into()).unwrap();
        code(&self.next().unwrap())
    }

    fn send(&mut self, request: Value) {
        self.0.send(json!({"type": "request", "request_id": 1, "request": request}).to_string().into()).unwrap();
    }

    /// Returns the next response, or the close code as the error.
    fn next(&mut self) -> Result<Value, u16> {
        // Skip the pings that the server sends while idle.
        for _ in 0..5 {
            match self.0.read().unwrap() {
                Message::Text(text) => return Ok(serde_json::from_str(&text).unwrap()),
                Message::Close(frame) => return Err(frame.unwrap().code.into()),
                _ => {}
            }
        }
        panic!("no response");
    }

    pub(crate) fn call(&mut self, request: Value) -> Value {
        self.send(request);
        self.next().unwrap()
    }

    /// Runs a statement that must succeed and returns its first value.
    #[track_caller]
    pub(crate) fn value(&mut self, sql: &str) -> Value {
        let response = self.call(execute(0, sql));
        assert_eq!(response["type"], "response_ok", "{response}");
        response["response"]["result"]["rows"][0][0]["value"].clone()
    }
}

fn execute(stream: u32, sql: &str) -> Value {
    json!({"type": "execute", "stream_id": stream, "stmt": {"sql": sql}})
}

/// The error code of a response, or its type if it is not an error.
fn code(response: &Value) -> String {
    response["error"]["code"].as_str().or(response["type"].as_str()).unwrap().to_owned()
}

fn with_shop() -> Cluster {
    let cluster = Cluster::with(ClusterOptions::replicas(1).flag("--request-max", "8MiB"));
    cluster.create_with("shop", "t(n)");
    cluster
}

#[test]
fn checks_origin_host_and_permissions() {
    let options = ClusterOptions::replicas(1).flag("--origins", "https://app.example").flag("--domain", "db.example");
    let auth = AuthCluster::with(options);
    let replica = auth.cluster.replica(1);
    let reader = auth.account("reader", "reader", &["shop"]);
    let bearer = format!("Bearer {reader}");
    let cookie = format!("d3b_session={reader}");
    let origin = ("origin", "https://app.example");
    for (path, headers, token, expected) in [
        ("/v1/db/shop", &[][..], "", Ok("UNAUTHORIZED")),
        ("/v1/db/shop", &[], "wrong", Ok("UNAUTHORIZED")),
        ("/v1/db/other/", &[], &reader, Ok("FORBIDDEN")),
        ("/", &[("host", "other.db.example")], &reader, Ok("FORBIDDEN")),
        ("/", &[("host", "shop.db.example"), origin], &reader, Ok("hello_ok")),
        ("/v1/db/shop", &[("authorization", &bearer)], "", Ok("hello_ok")),
        ("/v1/db/shop", &[origin, ("authorization", &bearer), ("cookie", &cookie)], "", Ok("UNAUTHORIZED")),
        ("/v1/db/shop", &[("origin", "https://evil.example")], "", Err(403)),
        ("/v1/db/shop", &[("host", "evil.example")], "", Err(421)),
        ("/v1/db/shop", &[("sec-websocket-protocol", "chat")], "", Err(400)),
        ("/", &[], "", Err(404)),
    ] {
        let found = TestSocket::open(replica, path, headers).map(|mut socket| socket.hello(token));
        assert_eq!(found, expected.map(str::to_owned), "{path} {headers:?}");
    }
    let mut socket = TestSocket::greeted(replica, &reader);
    assert_eq!(socket.value("SELECT 1"), "1");
    assert_eq!(code(&socket.call(execute(0, "CREATE TABLE new(n)"))), "FORBIDDEN");
    auth.send(1, &auth.root, "DELETE", "/v1/accounts/reader", &Value::Null).expect(200);
    assert_eq!(code(&socket.call(execute(0, "SELECT 1"))), "UNAUTHORIZED");
    assert_eq!((socket.hello(&auth.root).as_str(), socket.next()), ("FORBIDDEN", Err(1008)));
}

#[test]
fn queued_statements_do_not_run_after_a_disconnect_has_failed_their_begin() {
    let cluster = Cluster::with(ClusterOptions::replicas(1).flag("--lock-idle-timeout", "50s"));
    cluster.create_with("shop", "t(n)");
    let [mut holder, mut socket] = [(); 2].map(|()| TestSocket::greeted(cluster.replica(1), ""));
    holder.value("BEGIN IMMEDIATE");
    // With this many requests in flight, the server stops reading before it reaches the end of the connection.
    for sql in ["BEGIN IMMEDIATE", "INSERT INTO t VALUES(1)", "ROLLBACK"].into_iter().chain(["SELECT 1"; 200]) {
        socket.send(execute(0, sql));
    }
    socket.0.get_ref().shutdown(std::net::Shutdown::Write).unwrap();
    // The server may reset the connection instead of responding.
    let _failed_begin = socket.0.read();
    holder.value("COMMIT");
    let _rest = std::io::copy(socket.0.get_mut(), &mut std::io::sink());
    assert_eq!(holder.value("SELECT count(*) FROM t"), "0");
}

#[test]
fn rejects_bad_messages_and_enforces_limits() {
    let cluster = with_shop();
    let replica = cluster.replica(1);
    let unauthenticated = || TestSocket::open(replica, "/v1/db/shop", &[]).unwrap();
    let mut silent = unauthenticated();
    let request = json!({"type": "request", "request_id": 1, "request": execute(0, "SELECT 1")}).to_string();
    for (message, expected) in [("{".to_owned(), 1002), (request, 1002), (" ".repeat(100_000), 1009)] {
        let mut socket = unauthenticated();
        socket.0.send(message.into()).unwrap();
        assert_eq!(socket.next(), Err(expected));
    }
    let mut socket = TestSocket::greeted(replica, "");
    for request in [
        json!({"type": "dance"}),
        json!({"type": "open_stream", "stream_id": 0}),
        json!({"type": "execute", "stream_id": 0, "stmt": 7}),
        json!({"type": "execute", "stream_id": 0, "stmt": {"sql_id": 7}}),
        json!({"type": "fetch_cursor", "cursor_id": 7, "max_count": 1}),
        execute(7, "SELECT 1"),
    ] {
        assert_eq!(code(&socket.call(request.clone())), "BAD_REQUEST", "{request}");
    }
    let mut first_rejected =
        |request: fn(u32) -> Value| (1..2_000).find(|id| code(&socket.call(request(*id))) != "response_ok");
    assert_eq!(first_rejected(|id| json!({"type": "open_stream", "stream_id": id})), Some(1_024));
    assert_eq!(first_rejected(|id| json!({"type": "store_sql", "sql_id": id, "sql": " ".repeat(1_000_000)})), Some(5));
    assert_eq!(
        code(&socket.call(json!({"type": "execute", "stream_id": 0, "stmt": {"sql_id": 4}}))),
        "SQL_NO_STATEMENT"
    );
    assert_eq!(socket.value("SELECT 1"), "1");
    // The server may close the connection before reading the whole message.
    let _ = socket.0.send(" ".repeat(9 << 20).into());
    assert_eq!(socket.next(), Err(1009));
    assert_eq!(silent.next(), Err(1008));
}

#[test]
fn requests_are_charged_for_the_stored_sql_that_they_reference() {
    let cluster = with_shop();
    let mut socket = TestSocket::greeted(cluster.replica(1), "");
    socket.call(json!({"type": "store_sql", "sql_id": 1, "sql": " ".repeat(4_000_000)}));
    // The others wait for this request.
    socket.send(execute(0, &format!("{ENDLESS} WHERE i < 0")));
    (0..30).for_each(|_| socket.send(json!({"type": "execute", "stream_id": 0, "stmt": {"sql_id": 1}})));
    assert_eq!(code(&socket.next().unwrap()), "SQLITE_BUSY");
}

#[test]
fn slow_stream_blocks_no_others_and_stops_on_disconnect() {
    let cluster = with_shop();
    let replica = cluster.replica(1);
    let running = || replica.get("/v1/requests").json::<RequestList>().requests;
    let mut socket = TestSocket::greeted(replica, "");
    socket.call(json!({"type": "open_stream", "stream_id": 1}));
    socket.send(execute(1, &format!("{ENDLESS} WHERE i < 0")));
    let slow = wait_for("the read runs", || running().pop());
    assert_eq!(socket.value("SELECT 7"), "7");
    replica.delete(&format!("/v1/requests/{}", slow.id)).expect(200);
    assert_eq!(code(&socket.next().unwrap()), "SQLITE_INTERRUPT");

    // A cursor produces rows lazily.
    socket.call(json!({"type": "open_cursor", "stream_id": 1, "cursor_id": 5, "batch": {"steps": [{"stmt": {"sql": ENDLESS}}]}}));
    let fetched = socket.call(json!({"type": "fetch_cursor", "cursor_id": 5, "max_count": 3}))["response"].take();
    assert_eq!(
        (&fetched["entries"][2]["row"][0]["value"], &fetched["entries"][3], &fetched["done"]),
        (&json!("2"), &Value::Null, &json!(false))
    );
    socket.value("BEGIN");
    socket.value("INSERT INTO t VALUES(1)");
    drop(socket);
    wait_until("no request is running", || running().is_empty());
    assert_eq!(replica.value("shop", "SELECT count(*) FROM t"), 0);
}

#[test]
fn shutdown_completes_received_requests() {
    let mut cluster = with_shop();
    let mut socket = TestSocket::greeted(cluster.replica(1), "");
    (0..50).for_each(|_| socket.send(execute(0, "INSERT INTO t VALUES(1)")));
    socket.send(json!({"type": "open_stream", "stream_id": 1}));
    for _ in 0..51 {
        let response = socket.next().unwrap();
        assert_eq!(code(&response), "response_ok");
        if response["response"]["type"] == "open_stream" {
            cluster.replica(1).request_stop();
        }
    }
    assert_eq!(socket.next(), Err(1001));
    assert!(cluster.replica_mut(1).wait_for_exit().success());
}

#[test]
fn closing_a_stream_between_function_rounds_releases_the_write_lock() {
    let cluster = Cluster::with(ClusterOptions::replicas(1).flag("--lock-idle-timeout", "600s"));
    cluster.create_with("shop", "t(n)");
    let [mut holder, mut writer] = [(); 2].map(|()| TestSocket::greeted(cluster.replica(1), ""));
    let mut insert = execute(0, "INSERT INTO t VALUES(next())");
    insert["stmt"]["functions"] = json!({"declared": [{"name": "next", "arity": 0}], "results": []});
    assert_eq!(code(&holder.call(insert)), d3b::functions::RESULTS_MISSING);
    assert_eq!(code(&holder.call(json!({"type": "close_stream", "stream_id": 0}))), "response_ok");
    writer.value("INSERT INTO t VALUES(1)");
    assert_eq!(writer.value("SELECT count(*) FROM t"), "1");
}
