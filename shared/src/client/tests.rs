//! Tests the client against small servers that fail in various ways.

use std::io::{BufRead as _, BufReader, Read as _, Write as _};
use std::net::{TcpListener, TcpStream};
use std::sync::Mutex;
use std::sync::mpsc::{Receiver, Sender, channel};

use super::*;
use crate::IdempotencyKey;

/// How a test server reacts to a request.
#[derive(Clone)]
enum Action {
    /// Responds with this status and body.
    Respond(u16, String),
    /// Declares this length, sends a shorter body, and closes the connection.
    Truncate(u64, String),
    /// Closes the connection.
    Close,
    /// Does nothing until the test ends.
    Hang,
}

/// A request that a server has received.
#[derive(Debug, Clone, PartialEq)]
struct ReceivedRequest {
    line: String,
    head: String,
    body: Vec<u8>,
}

impl ReceivedRequest {
    fn header(&self, name: &str) -> Option<&str> {
        self.head.lines().find_map(|line| line.strip_prefix(&format!("{name}: ")))
    }
}

struct TestServer {
    endpoint: Endpoint,
    seen: Receiver<ReceivedRequest>,
    /// Keeps the connections of [`Action::Hang`] open.
    _open: Arc<Mutex<Vec<TcpStream>>>,
}

impl TestServer {
    /// Starts a server that performs one action per request, repeating the last one indefinitely.
    fn start(actions: &[Action]) -> TestServer {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let endpoint = listener.local_addr().unwrap().to_string().parse().unwrap();
        let (sender, seen) = channel();
        let open = Arc::new(Mutex::new(Vec::new()));
        let actions = actions.to_vec();
        let open_streams = Arc::clone(&open);
        std::thread::spawn(move || {
            for number in 0.. {
                let Ok((stream, _)) = listener.accept() else { return };
                let action = actions[usize::min(number, actions.len() - 1)].clone();
                if serve(stream, action, &sender, &open_streams).is_none() {
                    return;
                }
            }
        });
        TestServer { endpoint, seen, _open: open }
    }

    fn responding(status: u16, body: &str) -> TestServer {
        TestServer::start(&[Action::Respond(status, body.to_owned())])
    }

    fn seen(&self) -> Vec<ReceivedRequest> {
        self.seen.try_iter().collect()
    }
}

/// Serves one request. Returns `None` when the test has ended.
fn serve(
    stream: TcpStream,
    action: Action,
    seen: &Sender<ReceivedRequest>,
    open: &Mutex<Vec<TcpStream>>,
) -> Option<()> {
    let mut reader = BufReader::new(stream.try_clone().unwrap());
    let mut head = String::new();
    while !head.ends_with("\r\n\r\n") {
        if reader.read_line(&mut head).ok()? == 0 {
            return Some(());
        }
    }
    let head = head.replace("\r\n", "\n");
    let line = head.lines().next().unwrap().to_owned();
    let mut request = ReceivedRequest { line, head, body: Vec::new() };
    let length = request.header("content-length").map_or(0, |length| length.parse().unwrap());
    let mut stream = stream;
    if request.header("expect").is_some() {
        stream.write_all(b"HTTP/1.1 100 Continue\r\n\r\n").unwrap();
    }
    request.body = vec![0; length];
    reader.read_exact(&mut request.body).ok()?;
    seen.send(request).ok()?;
    match action {
        Action::Respond(status, body) => {
            let length = body.len();
            let text = format!(
                "HTTP/1.1 {status} X\r\nConnection: close\r\nContent-Length: {length}\r\nD3b-Slot: 7\r\n\r\n{body}"
            );
            stream.write_all(text.as_bytes()).ok();
        }
        Action::Truncate(length, body) => {
            let text = format!("HTTP/1.1 200 X\r\nConnection: close\r\nContent-Length: {length}\r\n\r\n{body}");
            stream.write_all(text.as_bytes()).ok();
        }
        Action::Close => {}
        Action::Hang => open.lock().unwrap().push(stream),
    }
    Some(())
}

/// Returns an endpoint that nothing listens on. Its port belongs to a connection that stays open, so no other test's server can get it.
fn dead_endpoint() -> Endpoint {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let client = std::net::TcpStream::connect(listener.local_addr().unwrap()).unwrap();
    let address = client.local_addr().unwrap();
    std::mem::forget((client, listener.accept().unwrap()));
    address.to_string().parse().unwrap()
}

fn client(endpoints: &[&Endpoint]) -> HttpClient {
    HttpClient::new(endpoints.iter().map(|endpoint| (*endpoint).clone()).collect(), &ClientTls::default(), "test")
}

fn fail(code: Code) -> Action {
    Action::Respond(code.status(), ApiError::new(code, "test error").to_json().to_string())
}

fn read(wait: u64) -> Request {
    Request::get(&["v1", "db"]).waiting(Duration::from_millis(wait), false)
}

fn write(wait: u64) -> Request {
    Request::new(Method::POST, &["v1", "db", "shop", "query"])
        .body("application/json", Body::bytes("{}"))
        .write(&IdempotencyKey::new("key-1").unwrap(), "shop")
        .waiting(Duration::from_millis(wait), true)
}

fn body(response: Result<Response, ClientError>) -> String {
    String::from_utf8(response.unwrap().read_all().unwrap()).unwrap()
}

#[test]
fn paths_and_parameters_are_encoded() {
    let request = Request::get(&["v1", "db", "a/b", "media", ".."]).parameter("sql", "a=1&b").parameter("n", "2");
    assert_eq!(request.target, "/v1/db/a%2Fb/media/%2E%2E?sql=a%3D1%26b&n=2");
}

#[test]
fn fails_over_from_dead_endpoint() {
    let server = TestServer::responding(200, "[]");
    let response = client(&[&dead_endpoint(), &server.endpoint]).send(&read(5_000)).unwrap();
    assert_eq!(response.endpoint(), &server.endpoint);
    assert_eq!(response.number("d3b-slot"), Some(7));
    assert_eq!(body(Ok(response)), "[]");
}

#[test]
fn fails_fast_when_all_endpoints_are_dead() {
    let first = dead_endpoint();
    let second = dead_endpoint();
    let start = Instant::now();
    let error = client(&[&first, &second]).send(&write(60_000)).unwrap_err();
    let ClientError::Unreachable(failures) = &error else { panic!("{error}") };
    assert_eq!(failures.iter().map(|failure| &failure.endpoint).collect::<Vec<_>>(), [&first, &second]);
    assert_eq!(error.exit_code(), 3);
    assert!(error.to_string().contains("connection refused"), "{error}");
    assert!(start.elapsed() < Duration::from_secs(30), "the client waited for dead endpoints");
}

#[test]
fn long_read_fails_over_only_if_replica_is_down() {
    let ready = || Action::Respond(200, String::new());
    let send = |actions: &[Action]| {
        let first = TestServer::start(actions);
        let second = TestServer::responding(200, "done");
        let result = client(&[&first.endpoint, &second.endpoint]).send(&read(1_000).reading("readyz"));
        (result.map(|_| ()), second.seen().len())
    };
    let slow = send(&[ready(), Action::Hang, ready()]);
    assert!(matches!(slow, (Err(ClientError::SlowRead { .. }), 0)), "{slow:?}");
    let ended = send(&[ready(), fail(Code::RequestTimeout)]);
    assert!(matches!(ended, (Err(ClientError::ApiError { .. }), 0)), "{ended:?}");
    let stopped = send(&[ready(), Action::Hang, Action::Close]);
    assert!(matches!(stopped, (Ok(()), 1)), "{stopped:?}");
}

#[test]
fn retries_write_with_same_key_after_lost_response() {
    let first = TestServer::start(&[Action::Close]);
    let second = TestServer::responding(200, "done");
    assert_eq!(body(client(&[&first.endpoint, &second.endpoint]).send(&write(5_000))), "done");
    let first = first.seen();
    let second = second.seen();
    assert_eq!((first.len(), second.len()), (1, 1));
    assert_eq!(first[0].header("idempotency-key"), Some("key-1"));
    assert_eq!(second[0].header("idempotency-key"), Some("key-1"));
    assert_eq!((&*first[0].body, &*second[0].body), (&b"{}"[..], &b"{}"[..]));
}

#[test]
fn refused_retry_has_an_unknown_outcome() {
    for (code, settled, exit_code) in [(Code::Busy, false, 8), (Code::Exists, false, 8), (Code::Exists, true, 6)] {
        let error = ApiError { settled, ..ApiError::new(code, "refused") };
        let first = TestServer::start(&[Action::Close]);
        let second = TestServer::responding(code.status(), &error.to_json().to_string());
        let error = client(&[&first.endpoint, &second.endpoint]).send(&write(5_000)).unwrap_err();
        assert_eq!(error.exit_code(), exit_code, "{error}");
    }
}

#[test]
fn stop_aborts_requests() {
    let server = TestServer::start(&[Action::Hang, Action::Respond(200, "[]".to_owned())]);
    let client = client(&[&server.endpoint]);
    let waiting = client.clone();
    let request = read(3_600_000);
    let thread = std::thread::spawn(move || waiting.send(&request));
    server.seen.recv().unwrap();
    client.stop();
    assert!(thread.join().unwrap().is_err());
    assert!(client.send(&read(3_600_000)).is_err());
    assert_eq!(body(client.renewed().send(&read(5_000))), "[]");
}

#[test]
fn write_without_response_has_unknown_outcome() {
    let server = TestServer::start(&[Action::Close]);
    let error = client(&[&server.endpoint]).send(&write(400)).unwrap_err();
    let ClientError::OutcomeUnknown { key, .. } = &error else { panic!("{error}") };
    assert_eq!((key.key.as_str(), key.db.as_str()), ("key-1", "shop"));
    assert_eq!(error.exit_code(), 8);
    let hint = error.hint().unwrap();
    assert!(hint.contains("/v1/db/shop/requests/key-1") && hint.contains("--idempotency-key key-1"), "{hint}");
    assert!(server.seen().len() > 1, "the client did not try again");
}

#[test]
fn outcome_stays_unknown_when_other_replicas_are_unavailable() {
    let first = TestServer::start(&[Action::Close]);
    let second = TestServer::start(&[fail(Code::NoQuorum)]);
    let error = client(&[&first.endpoint, &second.endpoint]).send(&write(300)).unwrap_err();
    assert!(matches!(error, ClientError::OutcomeUnknown { .. }), "{error}");
    let unknown = TestServer::start(&[fail(Code::OutcomeUnknown)]);
    let error = client(&[&unknown.endpoint]).send(&write(300)).unwrap_err();
    assert!(matches!(error, ClientError::OutcomeUnknown { .. }), "{error}");
}

#[test]
fn request_without_a_key_reports_an_unknown_outcome() {
    let first = TestServer::start(&[fail(Code::OutcomeUnknown)]);
    let second = TestServer::start(&[fail(Code::NoQuorum)]);
    let request = Request { key: None, ..write(300) };
    let error = client(&[&first.endpoint, &second.endpoint]).send(&request).unwrap_err();
    assert_eq!(error.exit_code(), 8, "{error}");
}

#[test]
fn write_rejected_everywhere_has_known_outcome() {
    let server = TestServer::start(&[fail(Code::NoQuorum)]);
    let error = client(&[&dead_endpoint(), &server.endpoint]).send(&write(300)).unwrap_err();
    assert_eq!(error.exit_code(), 7, "{error}");
}

#[test]
fn retries_transient_errors() {
    for code in [Code::NoQuorum, Code::NotReady, Code::Overloaded, Code::Quarantined, Code::DiskFull] {
        let first = TestServer::start(&[fail(code)]);
        let second = TestServer::responding(200, "done");
        assert_eq!(body(client(&[&first.endpoint, &second.endpoint]).send(&write(5_000))), "done", "{code}");
    }
    let server = TestServer::start(&[fail(Code::NotReady), fail(Code::NoQuorum), Action::Respond(200, "done".into())]);
    assert_eq!(body(client(&[&server.endpoint]).send(&write(5_000))), "done");
}

#[test]
fn tries_quarantined_replica_once() {
    let server = TestServer::start(&[fail(Code::Quarantined)]);
    let error = client(&[&server.endpoint]).send(&write(60_000)).unwrap_err();
    assert_eq!(error.exit_code(), 10);
    assert_eq!(server.seen().len(), 1);
}

#[test]
fn does_not_retry_client_errors() {
    let first = TestServer::start(&[fail(Code::Constraint)]);
    let second = TestServer::responding(200, "done");
    let error = client(&[&first.endpoint, &second.endpoint]).send(&write(5_000)).unwrap_err();
    let ClientError::ApiError { endpoint, error: api_error } = &error else { panic!("{error}") };
    assert_eq!((endpoint, api_error.code), (&first.endpoint, Code::Constraint));
    assert_eq!((error.exit_code(), error.to_string().as_str()), (1, "test error"));
    assert!(second.seen().is_empty());
}

#[test]
fn hung_replica_uses_only_part_of_timeout() {
    let first = TestServer::start(&[Action::Hang]);
    let second = TestServer::responding(200, "done");
    assert_eq!(body(client(&[&first.endpoint, &second.endpoint]).send(&read(1_000))), "done");
    let error = client(&[&first.endpoint]).send(&read(200)).unwrap_err();
    assert!(matches!(error, ClientError::Timeout(_)), "{error}");
    assert_eq!(error.exit_code(), 8);
}

#[test]
fn skips_replica_that_fails_probe() {
    let first = TestServer::start(&[fail(Code::NoQuorum)]);
    let second = TestServer::responding(200, "done");
    let request = write(5_000).probing("readyz");
    assert_eq!(body(client(&[&first.endpoint, &second.endpoint]).send(&request)), "done");
    let lines = |server: &TestServer| server.seen().into_iter().map(|seen| seen.line).collect::<Vec<_>>();
    assert_eq!(lines(&first), ["GET /readyz HTTP/1.1"]);
    // The last endpoint is not probed.
    let second = lines(&second);
    assert!(second.len() == 1 && second[0].starts_with("POST /v1/db/shop/query?timeout="), "{second:?}");
}

#[test]
fn failed_probe_does_not_count_as_sent() {
    let first = TestServer::start(&[Action::Close]);
    let second = dead_endpoint();
    let error = client(&[&first.endpoint, &second]).send(&write(300).probing("readyz").once()).unwrap_err();
    assert!(matches!(error, ClientError::Unreachable(_)), "{error}");
}

#[test]
fn retries_interrupted_small_response() {
    let first = TestServer::start(&[Action::Truncate(100, "do".into())]);
    let second = TestServer::responding(200, "done");
    assert_eq!(body(client(&[&first.endpoint, &second.endpoint]).send(&write(5_000))), "done");
}

#[test]
fn interrupted_large_response_is_an_error() {
    let server = TestServer::start(&[Action::Truncate(10 << 20, "do".into())]);
    let error = client(&[&server.endpoint]).send(&read(5_000)).unwrap().read_all().unwrap_err();
    assert!(matches!(&error, ClientError::Interrupted { endpoint, .. } if *endpoint == server.endpoint), "{error}");
}

#[test]
fn each_attempt_sends_the_whole_file() {
    let content: Vec<u8> = (0..3_000_000_u32).map(|n| n as u8).collect();
    let path = std::env::temp_dir().join(format!("d3b-client-test-{}", std::process::id()));
    std::fs::write(&path, &content).unwrap();
    let file = std::fs::File::open(&path).unwrap();
    std::fs::remove_file(&path).unwrap();
    let first = TestServer::start(&[Action::Close]);
    let second = TestServer::responding(200, "done");
    let sent = Arc::new(Mutex::new(0));
    let progress = Arc::clone(&sent);
    let data = Body::bytes("<").then(Body::file(file, content.len() as u64)).then(Body::bytes(">"));
    let request = Request::new(Method::PUT, &["file"])
        .body("application/octet-stream", data)
        .write(&IdempotencyKey::new("k").unwrap(), "schemas")
        .waiting(Duration::from_secs(5), true)
        .reporting(Arc::new(move |position| *progress.lock().unwrap() = position));
    assert_eq!(body(client(&[&first.endpoint, &second.endpoint]).send(&request)), "done");
    let expected = [b"<", &content[..], b">"].concat();
    for server in [first, second] {
        let seen = server.seen();
        assert!(seen[0].body == expected, "{} bytes instead of {}", seen[0].body.len(), expected.len());
        assert_eq!(seen[0].header("expect"), Some("100-continue"));
    }
    assert_eq!(*sent.lock().unwrap(), expected.len() as u64);
}

#[test]
fn truncated_file_is_not_a_connection_error() {
    let server = TestServer::responding(200, "done");
    let path = std::env::temp_dir().join(format!("d3b-client-test-short-{}", std::process::id()));
    std::fs::write(&path, b"short").unwrap();
    let file = std::fs::File::open(&path).unwrap();
    std::fs::remove_file(&path).unwrap();
    let request = Request::new(Method::PUT, &["file"]).body("application/octet-stream", Body::file(file, 6));
    let error = client(&[&server.endpoint]).send(&request).unwrap_err();
    assert!(matches!(error, ClientError::Source(_)), "{error}");
}

#[test]
fn empty_body_has_content_length() {
    let server = TestServer::responding(200, "done");
    let request = Request::new(Method::PUT, &["file"]).body("application/octet-stream", Body::bytes(""));
    assert_eq!(body(client(&[&server.endpoint]).send(&request)), "done");
    assert_eq!(server.seen()[0].header("content-length"), Some("0"));
}

#[test]
fn failed_head_fetches_error_with_get() {
    let server = TestServer::start(&[Action::Respond(404, String::new()), fail(Code::MediaNotFound)]);
    let error = client(&[&server.endpoint]).send(&read(5_000).head_only()).unwrap_err();
    assert!(matches!(&error, ClientError::ApiError { error, .. } if error.code == Code::MediaNotFound), "{error}");
    let lines: Vec<String> = server.seen().into_iter().map(|seen| seen.line).collect();
    assert_eq!(lines, ["HEAD /v1/db HTTP/1.1", "GET /v1/db HTTP/1.1"]);
}

#[test]
fn detects_responses_from_other_servers() {
    let first = TestServer::responding(404, "<html>");
    let second = TestServer::responding(200, "done");
    let error = client(&[&first.endpoint, &second.endpoint]).send(&read(5_000)).unwrap_err();
    assert!(matches!(&error, ClientError::Foreign { status: 404, .. }), "{error}");
    // A 502 may come from a proxy whose replica is down, so the client tries the next endpoint.
    let proxy = TestServer::responding(502, "<html>");
    assert_eq!(body(client(&[&proxy.endpoint, &second.endpoint]).send(&read(5_000))), "done");
    let error = TestServer::responding(200, "<html>");
    let error = client(&[&error.endpoint]).send(&read(5_000)).unwrap().json::<crate::api::Version>().unwrap_err();
    assert!(matches!(error, ClientError::Malformed { .. }), "{error}");
}
