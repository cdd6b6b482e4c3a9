//! Raw socket helpers for sending requests that an HTTP client would not produce.

use std::io::{ErrorKind, Read as _, Write as _};
use std::net::{Shutdown, SocketAddr, TcpStream};
use std::time::{Duration, Instant};

#[derive(Debug, Clone)]
pub struct RawResponse {
    pub bytes: Vec<u8>,
    /// Whether the server closed the connection before the timeout.
    pub closed: bool,
}

impl RawResponse {
    /// The status code of the first response, if any.
    pub fn status(&self) -> Option<u16> {
        let text = String::from_utf8_lossy(&self.bytes);
        text.strip_prefix("HTTP/1.")?.get(2..5)?.parse().ok()
    }

    /// The error code of the first response, if any.
    pub fn code(&self) -> Option<String> {
        let text = String::from_utf8_lossy(&self.bytes).into_owned();
        let (_, rest) = text.split_once("urn:d3b:problem:")?;
        Some(rest.split('"').next()?.to_owned())
    }
}

pub fn connect(address: SocketAddr) -> TcpStream {
    let stream = TcpStream::connect(address).expect("failed to connect to replica");
    stream.set_nodelay(true).expect("failed to set socket option");
    stream
}

/// Sends `request` and reads until the server closes the connection or `limit` elapses. If `end` is set, shuts down the
/// write half first.
pub fn exchange(address: SocketAddr, request: &[u8], end: bool, limit: Duration) -> RawResponse {
    let mut stream = connect(address);
    // If the server has already closed the connection, its response explains why.
    let _ = stream.write_all(request);
    if end {
        let _ = stream.shutdown(Shutdown::Write);
    }
    read_to_end(&mut stream, limit)
}

/// Reads until the server closes the connection or `limit` elapses.
pub fn read_to_end(stream: &mut TcpStream, limit: Duration) -> RawResponse {
    let deadline = Instant::now() + limit;
    let mut bytes = Vec::new();
    let mut buffer = [0; 4096];
    loop {
        let left = deadline.saturating_duration_since(Instant::now());
        if left.is_zero() {
            return RawResponse { bytes, closed: false };
        }
        stream.set_read_timeout(Some(left)).expect("failed to set timeout");
        match stream.read(&mut buffer) {
            Ok(0) => return RawResponse { bytes, closed: true },
            Ok(length) => bytes.extend_from_slice(&buffer[..length]),
            Err(error) if error.kind() == ErrorKind::Interrupted => {}
            Err(error) if matches!(error.kind(), ErrorKind::WouldBlock | ErrorKind::TimedOut) => {}
            // A connection reset also counts as closed.
            Err(_) => return RawResponse { bytes, closed: true },
        }
    }
}
