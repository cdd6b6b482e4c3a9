//! Tests the client against small servers that fail in various ways.

use std::io::{BufRead as _, BufReader, Read as _, Write as _};
use std::net::{TcpListener, TcpStream};
use std::sync::Mutex;
use std::sync::mpsc::{Receiver, Sender, channel};

use super::*;
use crate::IdempotencyKey;

/// What a server does after it has read a request.
#[derive(Clone)]
enum Act {
    /// Answers with this status and body.
    Answer(u16, String),
    /// Answers with this length and a shorter body, then closes the connection.
    Cut(u64, String),
    /// Closes the connection.
    Close,
    /// Does nothing until the test ends.
    Hang,
}

/// A request that a server has received.
#[derive(Debug, Clone, PartialEq)]
struct Seen {
    line: String,
    head: String,
    body: Vec<u8>,
}

impl Seen {
    fn header(&self, name: &str) -> Option<&str> {
        self.head.lines().find_map(|line| line.strip_prefix(&format!("{name}: ")))
    }
}

struct TestServer {
    endpoint: Endpoint,
    seen: Receiver<Seen>,
    /// Keeps the connections of [`Act::Hang`] open.
    _open: Arc<Mutex<Vec<TcpStream>>>,
}

impl TestServer {
    /// Starts a server that does one act for each request, and repeats the last one.
    fn start(acts: &[Act]) -> TestServer {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let endpoint = listener.local_addr().unwrap().to_string().parse().unwrap();
        let (sender, seen) = channel();
        let open = Arc::new(Mutex::new(Vec::new()));
        let acts = acts.to_vec();
        let kept = Arc::clone(&open);
        std::thread::spawn(move || {
            for number in 0.. {
                let Ok((stream, _)) = listener.accept() else { return };
                let act = acts[usize::min(number, acts.len() - 1)].clone();
                if serve(stream, act, &sender, &kept).is_none() {
                    return;
                }
            }
        });
        TestServer { endpoint, seen, _open: open }
    }

    fn answering(status: u16, body: &str) -> TestServer {
        TestServer::start(&[Act::Answer(status, body.to_owned())])
    }

    fn seen(&self) -> Vec<Seen> {
        self.seen.try_iter().collect()
    }
}

/// Serves one request. Returns `None` when the test has ended.
fn serve(stream: TcpStream, act: Act, seen: &Sender<Seen>, open: &Mutex<Vec<TcpStream>>) -> Option<()> {
    let mut reader = BufReader::new(stream.try_clone().unwrap());
    let mut head = String::new();
    while !head.ends_with("\r\n\r\n") {
        if reader.read_line(&mut head).ok()? == 0 {
            return Some(());
        }
    }
    let head = head.replace("\r\n", "\n");
    let line = head.lines().next().unwrap().to_owned();
    let mut request = Seen { line, head, body: Vec::new() };
    let length = request.header("content-length").map_or(0, |length| length.parse().unwrap());
    let mut stream = stream;
    if request.header("expect").is_some() {
        stream.write_all(b"HTTP/1.1 100 Continue\r\n\r\n").unwrap();
    }
    request.body = vec![0; length];
    reader.read_exact(&mut request.body).ok()?;
    seen.send(request).ok()?;
    match act {
        Act::Answer(status, body) => {
            let length = body.len();
            let text = format!(
                "HTTP/1.1 {status} X\r\nConnection: close\r\nContent-Length: {length}\r\nD3b-Slot: 7\r\n\r\n{body}"
            );
            stream.write_all(text.as_bytes()).ok();
        }
        Act::Cut(length, body) => {
            let text = format!("HTTP/1.1 200 X\r\nConnection: close\r\nContent-Length: {length}\r\n\r\n{body}");
            stream.write_all(text.as_bytes()).ok();
        }
        Act::Close => {}
        Act::Hang => open.lock().unwrap().push(stream),
    }
    Some(())
}

/// An endpoint without a server.
fn dead_endpoint() -> Endpoint {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    listener.local_addr().unwrap().to_string().parse().unwrap()
}

fn client(endpoints: &[&Endpoint]) -> HttpClient {
    HttpClient::new(endpoints.iter().map(|endpoint| (*endpoint).clone()).collect(), &ClientTls::default(), "test")
}

fn problem(code: Code) -> Act {
    Act::Answer(code.status(), ApiError::new(code, "so it is").to_json().to_string())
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
fn after_a_dead_endpoint_the_next_one_is_tried() {
    let server = TestServer::answering(200, "[]");
    let response = client(&[&dead_endpoint(), &server.endpoint]).send(&read(5_000)).unwrap();
    assert_eq!(response.endpoint(), &server.endpoint);
    assert_eq!(response.number("d3b-slot"), Some(7));
    assert_eq!(body(Ok(response)), "[]");
}

#[test]
fn the_client_gives_up_at_once_when_all_endpoints_are_dead() {
    let first = dead_endpoint();
    let second = dead_endpoint();
    let began = Instant::now();
    let error = client(&[&first, &second]).send(&write(60_000)).unwrap_err();
    let ClientError::Unreachable(failures) = &error else { panic!("{error}") };
    assert_eq!(failures.iter().map(|failure| &failure.endpoint).collect::<Vec<_>>(), [&first, &second]);
    assert_eq!(error.exit_code(), 3);
    assert!(error.to_string().contains("connection refused"), "{error}");
    assert!(began.elapsed() < Duration::from_secs(30), "the client waited for dead endpoints");
}

#[test]
fn a_long_read_goes_to_another_replica_only_if_the_first_one_has_stopped() {
    let ready = || Act::Answer(200, String::new());
    let send = |acts: &[Act]| {
        let first = TestServer::start(acts);
        let second = TestServer::answering(200, "done");
        let result = client(&[&first.endpoint, &second.endpoint]).send(&read(1_000).reading("readyz"));
        (result.map(|_| ()), second.seen().len())
    };
    let slow = send(&[ready(), Act::Hang, ready()]);
    assert!(matches!(slow, (Err(ClientError::SlowRead { .. }), 0)), "{slow:?}");
    let ended = send(&[ready(), problem(Code::RequestTimeout)]);
    assert!(matches!(ended, (Err(ClientError::ApiError { .. }), 0)), "{ended:?}");
    let stopped = send(&[ready(), Act::Hang, Act::Close]);
    assert!(matches!(stopped, (Ok(()), 1)), "{stopped:?}");
}

#[test]
fn a_write_whose_answer_is_lost_is_sent_again_with_its_key() {
    let first = TestServer::start(&[Act::Close]);
    let second = TestServer::answering(200, "done");
    assert_eq!(body(client(&[&first.endpoint, &second.endpoint]).send(&write(5_000))), "done");
    let first = first.seen();
    let second = second.seen();
    assert_eq!((first.len(), second.len()), (1, 1));
    assert_eq!(first[0].header("idempotency-key"), Some("key-1"));
    assert_eq!(second[0].header("idempotency-key"), Some("key-1"));
    assert_eq!((&*first[0].body, &*second[0].body), (&b"{}"[..], &b"{}"[..]));
}

#[test]
fn stopping_a_client_ends_its_requests() {
    let server = TestServer::start(&[Act::Hang, Act::Answer(200, "[]".to_owned())]);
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
fn the_outcome_of_a_write_without_an_answer_is_unknown() {
    let server = TestServer::start(&[Act::Close]);
    let error = client(&[&server.endpoint]).send(&write(400)).unwrap_err();
    let ClientError::OutcomeUnknown { key, .. } = &error else { panic!("{error}") };
    assert_eq!((key.key.as_str(), key.db.as_str()), ("key-1", "shop"));
    assert_eq!(error.exit_code(), 8);
    let hint = error.hint().unwrap();
    assert!(hint.contains("/v1/db/shop/requests/key-1") && hint.contains("--idempotency-key key-1"), "{hint}");
    assert!(server.seen().len() > 1, "the client did not try again");
}

#[test]
fn an_unknown_outcome_stays_unknown_when_other_replicas_cannot_serve() {
    let first = TestServer::start(&[Act::Close]);
    let second = TestServer::start(&[problem(Code::NoQuorum)]);
    let error = client(&[&first.endpoint, &second.endpoint]).send(&write(300)).unwrap_err();
    assert!(matches!(error, ClientError::OutcomeUnknown { .. }), "{error}");
    let unknown = TestServer::start(&[problem(Code::OutcomeUnknown)]);
    let error = client(&[&unknown.endpoint]).send(&write(300)).unwrap_err();
    assert!(matches!(error, ClientError::OutcomeUnknown { .. }), "{error}");
}

#[test]
fn the_outcome_of_a_write_that_every_replica_refused_is_known() {
    let server = TestServer::start(&[problem(Code::NoQuorum)]);
    let error = client(&[&dead_endpoint(), &server.endpoint]).send(&write(300)).unwrap_err();
    assert_eq!(error.exit_code(), 7, "{error}");
}

#[test]
fn refused_requests_are_sent_to_other_replicas_and_again() {
    for code in [Code::NoQuorum, Code::NotReady, Code::Overloaded, Code::Quarantined, Code::DiskFull] {
        let first = TestServer::start(&[problem(code)]);
        let second = TestServer::answering(200, "done");
        assert_eq!(body(client(&[&first.endpoint, &second.endpoint]).send(&write(5_000))), "done", "{code}");
    }
    let server =
        TestServer::start(&[problem(Code::NotReady), problem(Code::NoQuorum), Act::Answer(200, "done".into())]);
    assert_eq!(body(client(&[&server.endpoint]).send(&write(5_000))), "done");
}

#[test]
fn a_quarantined_replica_is_tried_once() {
    let server = TestServer::start(&[problem(Code::Quarantined)]);
    let error = client(&[&server.endpoint]).send(&write(60_000)).unwrap_err();
    assert_eq!(error.exit_code(), 10);
    assert_eq!(server.seen().len(), 1);
}

#[test]
fn an_error_of_the_request_is_final() {
    let first = TestServer::start(&[problem(Code::Constraint)]);
    let second = TestServer::answering(200, "done");
    let error = client(&[&first.endpoint, &second.endpoint]).send(&write(5_000)).unwrap_err();
    let ClientError::ApiError { endpoint, problem } = &error else { panic!("{error}") };
    assert_eq!((endpoint, problem.code), (&first.endpoint, Code::Constraint));
    assert_eq!((error.exit_code(), error.to_string().as_str()), (1, "so it is"));
    assert!(second.seen().is_empty());
}

#[test]
fn a_replica_that_hangs_uses_only_its_share_of_the_time() {
    let first = TestServer::start(&[Act::Hang]);
    let second = TestServer::answering(200, "done");
    assert_eq!(body(client(&[&first.endpoint, &second.endpoint]).send(&read(1_000))), "done");
    let error = client(&[&first.endpoint]).send(&read(200)).unwrap_err();
    assert!(matches!(error, ClientError::Timeout(_)), "{error}");
    assert_eq!(error.exit_code(), 8);
}

#[test]
fn a_replica_that_fails_the_probe_does_not_get_the_request() {
    let first = TestServer::start(&[problem(Code::NoQuorum)]);
    let second = TestServer::answering(200, "done");
    let request = write(5_000).probing("readyz");
    assert_eq!(body(client(&[&first.endpoint, &second.endpoint]).send(&request)), "done");
    let lines = |server: &TestServer| server.seen().into_iter().map(|seen| seen.line).collect::<Vec<_>>();
    assert_eq!(lines(&first), ["GET /readyz HTTP/1.1"]);
    // The last endpoint gets no probe.
    let second = lines(&second);
    assert!(second.len() == 1 && second[0].starts_with("POST /v1/db/shop/query?timeout="), "{second:?}");
}

#[test]
fn after_a_failed_probe_the_write_was_not_sent() {
    let first = TestServer::start(&[Act::Close]);
    let second = dead_endpoint();
    let error = client(&[&first.endpoint, &second]).send(&write(300).probing("readyz").once()).unwrap_err();
    assert!(matches!(error, ClientError::Unreachable(_)), "{error}");
}

#[test]
fn the_client_tries_again_after_a_small_answer_that_broke_off() {
    let first = TestServer::start(&[Act::Cut(100, "do".into())]);
    let second = TestServer::answering(200, "done");
    assert_eq!(body(client(&[&first.endpoint, &second.endpoint]).send(&write(5_000))), "done");
}

#[test]
fn a_large_answer_that_breaks_off_is_an_error() {
    let server = TestServer::start(&[Act::Cut(10 << 20, "do".into())]);
    let error = client(&[&server.endpoint]).send(&read(5_000)).unwrap().read_all().unwrap_err();
    assert!(matches!(&error, ClientError::BrokenOff { endpoint, .. } if *endpoint == server.endpoint), "{error}");
}

#[test]
fn each_attempt_sends_the_whole_file() {
    let content: Vec<u8> = (0..3_000_000_u32).map(|n| n as u8).collect();
    let path = std::env::temp_dir().join(format!("d3b-client-test-{}", std::process::id()));
    std::fs::write(&path, &content).unwrap();
    let file = std::fs::File::open(&path).unwrap();
    std::fs::remove_file(&path).unwrap();
    let first = TestServer::start(&[Act::Close]);
    let second = TestServer::answering(200, "done");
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
fn a_file_that_became_shorter_is_not_an_error_of_the_connection() {
    let server = TestServer::answering(200, "done");
    let path = std::env::temp_dir().join(format!("d3b-client-test-short-{}", std::process::id()));
    std::fs::write(&path, b"short").unwrap();
    let file = std::fs::File::open(&path).unwrap();
    std::fs::remove_file(&path).unwrap();
    let request = Request::new(Method::PUT, &["file"]).body("application/octet-stream", Body::file(file, 6));
    let error = client(&[&server.endpoint]).send(&request).unwrap_err();
    assert!(matches!(error, ClientError::Source(_)), "{error}");
}

#[test]
fn an_empty_body_is_sent_with_its_length() {
    let server = TestServer::answering(200, "done");
    let request = Request::new(Method::PUT, &["file"]).body("application/octet-stream", Body::bytes(""));
    assert_eq!(body(client(&[&server.endpoint]).send(&request)), "done");
    assert_eq!(server.seen()[0].header("content-length"), Some("0"));
}

#[test]
fn after_a_failed_head_a_get_fetches_the_problem() {
    let server = TestServer::start(&[Act::Answer(404, String::new()), problem(Code::MediaNotFound)]);
    let error = client(&[&server.endpoint]).send(&read(5_000).head_only()).unwrap_err();
    assert!(matches!(&error, ClientError::ApiError { problem, .. } if problem.code == Code::MediaNotFound), "{error}");
    let lines: Vec<String> = server.seen().into_iter().map(|seen| seen.line).collect();
    assert_eq!(lines, ["HEAD /v1/db HTTP/1.1", "GET /v1/db HTTP/1.1"]);
}

#[test]
fn answers_of_other_servers_are_recognised() {
    let first = TestServer::answering(404, "<html>");
    let second = TestServer::answering(200, "done");
    let error = client(&[&first.endpoint, &second.endpoint]).send(&read(5_000)).unwrap_err();
    assert!(matches!(&error, ClientError::Foreign { status: 404, .. }), "{error}");
    // This may be a proxy whose replica is down, so the next endpoint is tried.
    let proxy = TestServer::answering(502, "<html>");
    assert_eq!(body(client(&[&proxy.endpoint, &second.endpoint]).send(&read(5_000))), "done");
    let error = TestServer::answering(200, "<html>");
    let error = client(&[&error.endpoint]).send(&read(5_000)).unwrap().json::<crate::api::Version>().unwrap_err();
    assert!(matches!(error, ClientError::Malformed { .. }), "{error}");
}
