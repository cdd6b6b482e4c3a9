//! Idle and slow connections.

use std::io::{Read as _, Write as _};
use std::net::{SocketAddr, TcpStream};
use std::time::{Duration, Instant};

use d3b::effort;
use d3b_tests::measure::allow_files;
use d3b_tests::raw::{RawResponse, connect, exchange, read_to_end};
use d3b_tests::wait::wait_until;
use d3b_tests::{Cluster, ClusterOptions};
use serde_json::json;

/// Longer than any daemon timeout, even on a busy machine.
const LIMIT: Duration = Duration::from_secs(60);

/// Sends one byte at a time, with pauses, until the server closes the connection.
fn drip(address: SocketAddr, head: &[u8]) -> RawResponse {
    let mut stream = connect(address);
    stream.write_all(head).expect("failed to send request");
    let started = Instant::now();
    let mut response = RawResponse { bytes: Vec::new(), closed: false };
    // Waiting for a response doubles as the pause between bytes.
    while !response.closed && started.elapsed() < LIMIT {
        if stream.write_all(b"x").is_err() {
            let rest = read_to_end(&mut stream, Duration::from_secs(1));
            response.bytes.extend(rest.bytes);
            response.closed = true;
            break;
        }
        let more = read_to_end(&mut stream, Duration::from_millis(500));
        response.bytes.extend(more.bytes);
        response.closed = more.closed;
    }
    response
}

#[test]
fn closes_slow_and_silent_connections() {
    let cluster = Cluster::with(ClusterOptions::replicas(1).flag("--keep-alive", "5s"));
    cluster.create("shop");
    let replica = cluster.replica(1);
    let address = replica.address();
    let head = |body: &str| format!("POST /v1/db/shop/query HTTP/1.1\r\nHost: {address}\r\n{body}");
    std::thread::scope(|scope| {
        let silent = scope.spawn(|| exchange(address, b"", false, LIMIT));
        let half_a_head = scope.spawn(|| exchange(address, head("Conte").as_bytes(), false, LIMIT));
        let slow_head = scope.spawn(|| drip(address, head("X: ").as_bytes()));
        let no_body = scope.spawn(|| exchange(address, head("Content-Length: 100\r\n\r\n").as_bytes(), false, LIMIT));
        let slow_body = scope.spawn(|| drip(address, head("Content-Length: 100000\r\n\r\n").as_bytes()));
        let slow_upload = scope.spawn(|| {
            let head = format!("PUT /v1/db/slow/file HTTP/1.1\r\nHost: {address}\r\nContent-Length: 100000\r\n\r\n");
            drip(address, head.as_bytes())
        });
        // A keep-alive connection that goes idle after one response.
        let idle = scope.spawn(|| {
            let request = format!("GET /livez HTTP/1.1\r\nHost: {address}\r\n\r\n");
            exchange(address, request.as_bytes(), false, LIMIT)
        });
        let many: Vec<TcpStream> = (0..200).map(|_| connect(address)).collect();
        // Other clients are still served.
        for n in 0..20 {
            assert_eq!(replica.sql("shop", "SELECT ?", json!([n])), json!([[n]]));
        }
        drop(many);
        let check_closed = |name: &str, response: RawResponse, allowed: &[Option<u16>]| {
            let text = String::from_utf8_lossy(&response.bytes).into_owned();
            assert!(response.closed, "{name}: still open: {text}");
            assert!(allowed.contains(&response.status()), "{name}: {text}");
        };
        check_closed("silent", silent.join().expect("a thread panicked"), &[None, Some(408)]);
        check_closed("partial headers", half_a_head.join().expect("a thread panicked"), &[None, Some(408)]);
        check_closed("slow headers", slow_head.join().expect("a thread panicked"), &[None, Some(408)]);
        check_closed("no body", no_body.join().expect("a thread panicked"), &[Some(408)]);
        check_closed("slow body", slow_body.join().expect("a thread panicked"), &[Some(408)]);
        check_closed("slow upload", slow_upload.join().expect("a thread panicked"), &[Some(408)]);
        check_closed("idle", idle.join().expect("a thread panicked"), &[Some(200)]);
    });
    assert!(replica.databases().iter().all(|info| info.name != "slow"));
}

#[test]
fn idle_connections_do_not_block_clients() {
    let count = effort::size(600, 10_000);
    let connections_max = effort::size("128", "4096");
    allow_files(count + 1_000);
    let cluster = Cluster::with(ClusterOptions::replicas(1).flag("--connections-max", connections_max));
    cluster.create("shop");
    let replica = cluster.replica(1);
    let mut idle = Vec::new();
    for n in 0..count {
        idle.push(TcpStream::connect(replica.address()));
        if n % (count / 20) == 0 {
            assert_eq!(replica.sql("shop", "SELECT ?", json!([n])), json!([[n]]));
        }
    }
    assert_eq!(replica.sql("shop", "SELECT 7", json!([])), json!([[7]]));
    let open = std::fs::read_dir(format!("/proc/{}/fd", replica.pid())).expect("failed to list open files").count();
    assert!((open as u64) < count / 2, "{open} files are open");
}

#[test]
fn burst_of_idle_connections_is_evicted_and_never_rejected() {
    let mut cluster = Cluster::with(ClusterOptions::replicas(1).flag("--connections-max", "32"));
    let replica = cluster.replica_mut(1);
    replica.pause();
    let burst: Vec<_> = (0..100).map(|_| TcpStream::connect(replica.address()).unwrap()).collect();
    replica.resume();
    replica.get("/v1/db").expect(200);
    replica.kill();
    for mut stream in burst {
        assert_eq!(stream.read(&mut [0]).unwrap_or(0), 0, "an idle connection got an error response");
    }
}

/// A proxy may send another client's request on the same connection, and cannot repeat it if it is lost.
#[test]
fn early_response_keeps_the_connection_or_announces_its_end() {
    let cluster = Cluster::with(ClusterOptions::replicas(1));
    let next = "GET /livez HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n\r\n";
    // The end of the headers, the part of the body that is sent, and whether that is all of it.
    let bodies = [
        ("Content-Length: 2", "{}", true),
        ("Transfer-Encoding: chunked", "1\r\n{\r\n1\r\n}\r\n0\r\n\r\n", true),
        ("Content-Length: 2", "", false),
        ("Content-Length: 1000000", "{", false),
        ("Content-Length: 2\r\nExpect: 100-continue", "", false),
        ("Transfer-Encoding: chunked", "1\r\n{\r\n", false),
    ];
    for (start, status) in [
        ("POST /v1/missing HTTP/1.1\r\nHost: localhost", 404),
        ("POST /v1/db/shop/query HTTP/1.1\r\nHost: localhost\r\nOrigin: http://other.example", 403),
        ("GET /livez HTTP/1.1\r\nHost: localhost", 200),
    ] {
        for (framing, body, is_complete) in bodies {
            let request = format!("{start}\r\n{framing}\r\n\r\n{body}{}", if is_complete { next } else { "" });
            // A busy server may give up on a complete body too.
            wait_until(&format!("the request after {request:?} is served"), || {
                let response = exchange(cluster.replica(1).address(), request.as_bytes(), false, LIMIT);
                let text = String::from_utf8_lossy(&response.bytes);
                assert_eq!(response.status(), Some(status), "{request:?}: {text}");
                let (head, rest) = text.split_once("\r\n\r\n").unwrap();
                let is_reused = rest.contains("HTTP/1.1 200");
                assert_ne!(is_reused, head.contains("connection: close"), "{request:?}: {text}");
                is_reused == is_complete
            });
        }
    }
    for request in [
        "GET /livez HTTP/1.0\r\nHost: localhost\r\nConnection: keep-alive\r\nContent-Length: 2\r\n\r\n",
        "POST /v1/db/shop/query HTTP/1.1\r\nHost: localhost\r\nTransfer-Encoding: chunked\r\n\r\nZZ\r\n",
    ] {
        let response = exchange(cluster.replica(1).address(), request.as_bytes(), false, LIMIT);
        let text = String::from_utf8(response.bytes).unwrap();
        assert!(text.contains("connection: close") && !text.contains("keep-alive"), "{text}");
    }
}
