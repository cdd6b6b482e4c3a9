//! Graceful shutdown fails no request, even for clients that never retry.

use std::io::{BufRead as _, BufReader, ErrorKind, Read, Write as _};
use std::net::{SocketAddr, TcpStream};
use std::sync::{Arc, RwLock};
use std::time::{Duration, Instant};

use d3b_tests::raw::{connect, read_to_end};
use d3b_tests::wait::{WAIT_TIMEOUT, back_off};
use d3b_tests::workers::{WorkerControl, Workers};
use d3b_tests::{Cluster, ClusterOptions, TestReplica, wait_for, wait_until};
use rustls::{ClientConnection, StreamOwned};

use crate::security::tls::Authority;

type TlsStream = StreamOwned<ClientConnection, TcpStream>;

const WRITE: &str = "INSERT INTO t VALUES(1)";

fn request(sql: &str) -> String {
    let body = serde_json::json!({ "sql": sql }).to_string();
    format!("POST /v1/db/shop/query HTTP/1.1\r\nHost: localhost\r\nContent-Length: {}\r\n\r\n{body}", body.len())
}

/// Runs a statement that must succeed. Returns whether the connection may be reused.
fn execute(connection: &mut BufReader<TcpStream>, sql: &str) -> bool {
    connection.get_mut().write_all(request(sql).as_bytes()).expect("failed to send request");
    let lines = connection.lines().map(|line| line.expect("failed to read response"));
    let head: Vec<String> = lines.take_while(|line| !line.is_empty()).collect();
    let length = head.iter().find_map(|line| line.strip_prefix("content-length: ")?.parse().ok());
    let mut body = vec![0; length.expect("connection closed without a response")];
    connection.read_exact(&mut body).expect("failed to read response");
    assert_eq!(head[0], "HTTP/1.1 200 OK", "{}", String::from_utf8_lossy(&body));
    !head.iter().any(|line| line == "connection: close")
}

/// Like kube-proxy, the load balancer routes only new connections, so a keep-alive client stays with its replica.
#[test]
fn rolling_restart_fails_no_request() {
    let mut cluster = Cluster::with(ClusterOptions::default().flag("--shutdown-delay", "3s"));
    cluster.create_with("shop", "t(n)");
    let addresses: Vec<SocketAddr> = cluster.ids().iter().map(|id| cluster.replica(*id).address()).collect();
    let backends = Arc::new(RwLock::new(addresses));
    let clients = Workers::start((0..6).map(|client| {
        let backends = Arc::clone(&backends);
        move |control: &WorkerControl| {
            let mut writes = 0;
            let mut open = None;
            while !control.is_stopped() {
                let mut connection = open.take().unwrap_or_else(|| {
                    let backends = backends.read().expect("lock poisoned");
                    BufReader::new(connect(backends[(client + writes) % backends.len()]))
                });
                let is_reusable = execute(&mut connection, WRITE) && execute(&mut connection, "SELECT count(*) FROM t");
                writes += 1;
                control.record_response();
                open = (is_reusable && client < 4).then_some(connection);
                back_off();
            }
            writes
        }
    }));
    for _ in 0..3 {
        clients.wait_for_more(20);
        let leader = cluster.leader();
        let replica = cluster.replica_mut(leader);
        replica.request_stop();
        wait_until("the readiness check fails", || replica.get("/readyz").status == 503);
        assert!(!execute(&mut BufReader::new(connect(replica.address())), "SELECT 1"));
        backends.write().expect("lock poisoned").retain(|address| *address != replica.address());
        assert!(replica.wait_for_exit().success());
        replica.start_ready();
        backends.write().expect("lock poisoned").push(replica.address());
    }
    let writes: usize = clients.finish().into_iter().sum();
    assert_eq!(cluster.replica(1).value("shop", "SELECT count(*) FROM t"), writes);
}

#[test]
fn serves_connections_in_accept_backlog() {
    let mut cluster = Cluster::with(ClusterOptions::replicas(1));
    cluster.create_with("shop", "t(n)");
    let replica = cluster.replica_mut(1);
    replica.pause();
    let mut queued: Vec<TcpStream> = (0..100).map(|_| connect(replica.address())).collect();
    for stream in &mut queued {
        stream.write_all(request(WRITE).as_bytes()).expect("failed to send request");
    }
    replica.request_stop();
    replica.resume();
    for stream in &mut queued {
        assert_eq!(read_to_end(stream, WAIT_TIMEOUT).status(), Some(200));
    }
    drop(queued);
    assert!(replica.wait_for_exit().success());
}

/// Opens a TLS connection, but holds back the client's last handshake message, which travels with the first write.
fn begin_handshake(replica: &TestReplica, authority: &Authority, protocol: &str) -> TlsStream {
    let mut client = ClientConnection::new(authority.alpn_client(&[protocol]), replica.address().ip().into()).unwrap();
    let mut socket = connect(replica.address());
    socket.set_read_timeout(Some(WAIT_TIMEOUT)).unwrap();
    client.write_tls(&mut socket).unwrap();
    while client.is_handshaking() {
        assert_ne!(client.read_tls(&mut socket).unwrap(), 0, "the replica closed the connection");
        client.process_new_packets().unwrap();
    }
    StreamOwned::new(client, socket)
}

/// When the replica resumes, its timers have expired, but it has yet to see the request.
#[test]
fn serves_a_request_that_arrives_while_a_draining_replica_is_stalled() {
    const HTTP1: &[u8] = b"GET /version HTTP/1.1\r\nHost: localhost\r\n\r\n";
    // These frames are raw, because a client library would see the GOAWAY that they are meant to cross (RFC 9113, RFC 7541).
    const PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\0\x04\0\0\0\0\0";
    let headers =
        |stream| [b"\0\0\x17\x01\x05\0\0\0", &[stream][..], b"\x82\x87\x04\x08/version\x01\x09localhost"].concat();
    let authority = Authority::new();
    let mut cluster = Cluster::with(authority.with_https(ClusterOptions::replicas(1)));
    let replica = cluster.replica_mut(1);
    let version = replica.get("/version").expect(200).body;
    let read_response = |stream: &mut TlsStream| {
        let mut received = Vec::new();
        Read::bytes(stream).map_while(Result::ok).any(|byte| {
            received.push(byte);
            received.ends_with(&version)
        })
    };
    for (protocol, earlier, request) in [
        ("http/1.1", None, HTTP1.to_vec()),
        ("http/1.1", Some(HTTP1.to_vec()), HTTP1.to_vec()),
        ("h2", Some([PREFACE, &headers(1)].concat()), headers(3)),
    ] {
        let mut stream = wait_for("the replica stalls before it closes the connection", || {
            let mut stream = begin_handshake(replica, &authority, protocol);
            if let Some(earlier) = &earlier {
                stream.write_all(earlier).unwrap();
                assert!(read_response(&mut stream));
            }
            replica.request_stop();
            wait_until("the listener is closed", || TcpStream::connect(replica.address()).is_err());
            replica.pause();
            stream.sock.set_nonblocking(true).unwrap();
            if stream.read_to_end(&mut Vec::new()).is_err_and(|error| error.kind() == ErrorKind::WouldBlock) {
                stream.sock.set_nonblocking(false).unwrap();
                return Some(stream);
            }
            replica.kill();
            replica.start_ready();
            None
        });
        stream.write_all(&request).unwrap();
        let sent_at = Instant::now();
        wait_until("the grace period is over", || sent_at.elapsed() > Duration::from_secs(1));
        replica.resume();
        assert!(read_response(&mut stream), "no response over {protocol}, after {earlier:?}");
        assert!(replica.wait_for_exit().success());
        replica.start_ready();
    }
}

#[test]
fn sigusr1_sends_clients_away_without_stopping() {
    let cluster = Cluster::with(ClusterOptions::replicas(1));
    cluster.create_with("shop", "t(n)");
    let replica = cluster.replica(1);
    let mut connection = BufReader::new(connect(replica.address()));
    assert!(execute(&mut connection, WRITE));
    replica.process().signal(libc::SIGUSR1);
    wait_until("the readiness check fails", || replica.get("/readyz").status == 503);
    assert!(replica.get("/readyz").error().detail.contains("SIGUSR1"));
    assert!(!execute(&mut connection, WRITE));
    assert_eq!(replica.value("shop", "SELECT count(*) FROM t"), 2);
}
