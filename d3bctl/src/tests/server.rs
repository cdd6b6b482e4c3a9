//! A small HTTP server for tests.

use std::io::{BufRead as _, BufReader, Write as _};
use std::net::TcpListener;
use std::time::Duration;

use d3b::client::{Endpoint, HttpClient, Request, Response};
use d3b::tls::ClientTls;

/// Starts a server that sends these raw responses, one per request.
pub(crate) fn serving(responses: Vec<Vec<u8>>) -> Endpoint {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let endpoint = listener.local_addr().unwrap().to_string().parse().unwrap();
    std::thread::spawn(move || {
        for raw in responses {
            let (mut stream, _) = listener.accept().unwrap();
            let mut reader = BufReader::new(stream.try_clone().unwrap());
            let mut line = String::from("?");
            while !matches!(line.as_str(), "\r\n" | "") {
                line.clear();
                reader.read_line(&mut line).unwrap();
            }
            // The client may disconnect before the end of the response.
            let _ = stream.write_all(&raw);
        }
    });
    endpoint
}

/// Builds a raw response that declares `length` bytes and contains `body`.
pub(crate) fn raw_response(headers: &str, length: usize, body: &[u8]) -> Vec<u8> {
    let head = format!("HTTP/1.1 200 OK\r\nConnection: close\r\nContent-Length: {length}\r\n{headers}\r\n");
    [head.as_bytes(), body].concat()
}

/// Builds a raw chunked response. With `cut`, the final chunk is omitted.
pub(crate) fn chunked(body: &[u8], cut: bool) -> Vec<u8> {
    let head = "HTTP/1.1 200 OK\r\nConnection: close\r\nTransfer-Encoding: chunked\r\n\r\n";
    let end: &[u8] = if cut { b"" } else { b"0\r\n\r\n" };
    [head.as_bytes(), format!("{:x}\r\n", body.len()).as_bytes(), body, b"\r\n", end].concat()
}

/// Serves a raw response and returns it as received by the client.
pub(crate) fn response(raw: Vec<u8>) -> Response {
    let client = HttpClient::new(vec![serving(vec![raw])], &ClientTls::default(), "test");
    client.send(&Request::get(&["x"]).waiting(Duration::from_secs(10), false).once()).unwrap()
}
