//! Hrana over a WebSocket: who is let in, what is bounded, and how it ends. `tests/compat/clients/js/protocols.mjs` tries all its requests.

use std::net::TcpStream;
use std::time::Duration;

use d3b::api::RequestList;
use d3b_tests::{Cluster, ClusterOptions, TestReplica, wait_for, wait_until};
use serde_json::{Value, json};
use tokio_tungstenite::tungstenite::client::IntoClientRequest as _;
use tokio_tungstenite::tungstenite::{self, Error, HandshakeError, Message, WebSocket};

use crate::security::access::Guarded;

const ENDLESS: &str = "WITH n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n) SELECT i FROM n";

pub(crate) struct TestSocket(WebSocket<TcpStream>);

impl TestSocket {
    /// The error is the status of a refusal.
    fn open(replica: &TestReplica, path: &str, headers: &[(&'static str, &str)]) -> Result<TestSocket, u16> {
        let mut request = format!("ws://{}{path}", replica.address()).into_client_request().unwrap();
        for (name, value) in headers {
            request.headers_mut().insert(*name, value.parse().unwrap());
        }
        let stream = TcpStream::connect(replica.address()).unwrap();
        stream.set_read_timeout(Some(Duration::from_secs(120))).unwrap();
        match tungstenite::client(request, stream) {
            Ok((socket, _)) => Ok(TestSocket(socket)),
            Err(HandshakeError::Failure(Error::Http(refusal))) => Err(refusal.status().as_u16()),
            Err(error) => panic!("{error}"),
        }
    }

    /// Has the stream 0 of the database `shop` open.
    pub(crate) fn greeted(replica: &TestReplica, token: &str) -> TestSocket {
        let mut socket = TestSocket::open(replica, "/v1/db/shop", &[("sec-websocket-protocol", "hrana3")]).unwrap();
        assert_eq!(socket.hello(token), "hello_ok");
        assert_eq!(code(&socket.ask(json!({"type": "open_stream", "stream_id": 0}))), "response_ok");
        socket
    }

    fn hello(&mut self, token: &str) -> String {
        self.0.send(json!({"type": "hello", "jwt": token}).to_string().into()).unwrap();
        code(&self.next().unwrap())
    }

    fn send(&mut self, request: Value) {
        self.0.send(json!({"type": "request", "request_id": 1, "request": request}).to_string().into()).unwrap();
    }

    /// The next answer, or the code with which the server closes.
    fn next(&mut self) -> Result<Value, u16> {
        // The server pings while it has nothing to say.
        for _ in 0..5 {
            match self.0.read().unwrap() {
                Message::Text(text) => return Ok(serde_json::from_str(&text).unwrap()),
                Message::Close(frame) => return Err(frame.unwrap().code.into()),
                _ => {}
            }
        }
        panic!("no answer");
    }

    fn ask(&mut self, request: Value) -> Value {
        self.send(request);
        self.next().unwrap()
    }

    /// Runs a statement that must succeed, and returns its first value.
    #[track_caller]
    pub(crate) fn value(&mut self, sql: &str) -> Value {
        let answer = self.ask(execute(0, sql));
        assert_eq!(answer["type"], "response_ok", "{answer}");
        answer["response"]["result"]["rows"][0][0]["value"].clone()
    }
}

fn execute(stream: u32, sql: &str) -> Value {
    json!({"type": "execute", "stream_id": stream, "stmt": {"sql": sql}})
}

/// The code of an error, or else the type of the answer.
fn code(answer: &Value) -> String {
    answer["error"]["code"].as_str().or(answer["type"].as_str()).unwrap().to_owned()
}

fn with_shop() -> Cluster {
    let cluster = Cluster::with(ClusterOptions::replicas(1));
    cluster.create_with("shop", "t(n)");
    cluster
}

#[test]
fn pages_hosts_and_rights_are_checked() {
    let options = ClusterOptions::replicas(1).flag("--origins", "https://app.example").flag("--domain", "db.example");
    let guarded = Guarded::with(options);
    let replica = guarded.cluster.replica(1);
    let reader = guarded.account("reader", "reader", &["shop"]);
    let bearer = format!("Bearer {reader}");
    let cookie = format!("d3b_session={reader}");
    let page = ("origin", "https://app.example");
    for (path, headers, token, expected) in [
        ("/v1/db/shop", &[][..], "", Ok("UNAUTHORIZED")),
        ("/v1/db/shop", &[], "wrong", Ok("UNAUTHORIZED")),
        ("/v1/db/other/", &[], &reader, Ok("FORBIDDEN")),
        ("/", &[("host", "other.db.example")], &reader, Ok("FORBIDDEN")),
        ("/", &[("host", "shop.db.example"), page], &reader, Ok("hello_ok")),
        ("/v1/db/shop", &[("authorization", &bearer)], "", Ok("hello_ok")),
        ("/v1/db/shop", &[page, ("authorization", &bearer), ("cookie", &cookie)], "", Ok("UNAUTHORIZED")),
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
    assert_eq!(code(&socket.ask(execute(0, "CREATE TABLE new(n)"))), "FORBIDDEN");
    guarded.send(1, &guarded.root, "DELETE", "/v1/accounts/reader", &Value::Null).expect(200);
    assert_eq!(code(&socket.ask(execute(0, "SELECT 1"))), "UNAUTHORIZED");
    assert_eq!((socket.hello(&guarded.root).as_str(), socket.next()), ("FORBIDDEN", Err(1008)));
}

#[test]
fn bad_messages_are_refused_and_everything_is_bounded() {
    let cluster = with_shop();
    let replica = cluster.replica(1);
    let stranger = || TestSocket::open(replica, "/v1/db/shop", &[]).unwrap();
    let mut silent = stranger();
    let request = json!({"type": "request", "request_id": 1, "request": execute(0, "SELECT 1")}).to_string();
    for (message, expected) in [("{".to_owned(), 1002), (request, 1002), (" ".repeat(100_000), 1009)] {
        let mut socket = stranger();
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
        assert_eq!(code(&socket.ask(request.clone())), "BAD_REQUEST", "{request}");
    }
    let mut first_refused =
        |request: fn(u32) -> Value| (1..2_000).find(|id| code(&socket.ask(request(*id))) != "response_ok");
    assert_eq!(first_refused(|id| json!({"type": "open_stream", "stream_id": id})), Some(1_024));
    assert_eq!(first_refused(|id| json!({"type": "store_sql", "sql_id": id, "sql": " ".repeat(1_000_000)})), Some(5));
    assert_eq!(socket.value("SELECT 1"), "1");
    // The server may close before it has read everything.
    let _ = socket.0.send(" ".repeat(9 << 20).into());
    assert_eq!(socket.next(), Err(1009));
    assert_eq!(silent.next(), Err(1008));
}

#[test]
fn a_slow_stream_holds_up_no_other_and_ends_with_its_client() {
    let cluster = with_shop();
    let replica = cluster.replica(1);
    let running = || replica.get("/v1/requests").json::<RequestList>().requests;
    let mut socket = TestSocket::greeted(replica, "");
    socket.ask(json!({"type": "open_stream", "stream_id": 1}));
    socket.send(execute(1, &format!("{ENDLESS} WHERE i < 0")));
    let slow = wait_for("the read runs", || running().pop());
    assert_eq!(socket.value("SELECT 7"), "7");
    replica.delete(&format!("/v1/requests/{}", slow.id)).expect(200);
    assert_eq!(code(&socket.next().unwrap()), "SQLITE_INTERRUPT");

    // A cursor makes its rows when they are fetched.
    socket.ask(json!({"type": "open_cursor", "stream_id": 1, "cursor_id": 5, "batch": {"steps": [{"stmt": {"sql": ENDLESS}}]}}));
    let fetched = socket.ask(json!({"type": "fetch_cursor", "cursor_id": 5, "max_count": 3}))["response"].take();
    assert_eq!(
        (&fetched["entries"][2]["row"][0]["value"], &fetched["entries"][3], &fetched["done"]),
        (&json!("2"), &Value::Null, &json!(false))
    );
    socket.value("BEGIN");
    socket.value("INSERT INTO t VALUES(1)");
    drop(socket);
    wait_until("nothing runs", || running().is_empty());
    assert_eq!(replica.value("shop", "SELECT count(*) FROM t"), 0);
}

#[test]
fn a_replica_that_stops_answers_what_has_arrived() {
    let mut cluster = with_shop();
    let mut socket = TestSocket::greeted(cluster.replica(1), "");
    (0..50).for_each(|_| socket.send(execute(0, "INSERT INTO t VALUES(1)")));
    socket.send(json!({"type": "open_stream", "stream_id": 1}));
    for _ in 0..51 {
        let answer = socket.next().unwrap();
        assert_eq!(code(&answer), "response_ok");
        if answer["response"]["type"] == "open_stream" {
            cluster.replica(1).ask_to_stop();
        }
    }
    assert_eq!(socket.next(), Err(1001));
    assert!(cluster.replica_mut(1).wait_for_end().success());
}
