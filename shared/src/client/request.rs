//! Retryable HTTP requests.

use std::fs::File;
use std::io::{self, Read};
use std::os::unix::fs::FileExt as _;
use std::sync::Arc;
use std::time::{Duration, Instant};

use ureq::http;

use super::endpoint::Endpoint;
use crate::IdempotencyKey;
use crate::util::text::percent_encoded;

pub use ureq::http::Method;

/// Bodies of at least this size are sent with `Expect: 100-continue`.
const EXPECT_BYTES_MIN: u64 = 1 << 20;

/// Callback that receives the number of body bytes sent so far.
pub type SendProgress = dyn Fn(u64) + Send + Sync;

/// A write's idempotency key and the database that stores its outcome.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct WriteKey {
    /// The idempotency key.
    pub key: String,
    /// The database name. This is the catalogue for writes that upload, restore or drop databases.
    pub db: String,
}

impl WriteKey {
    /// Returns a hint that explains how to check whether the write took effect.
    pub fn hint(&self, endpoint: &str) -> String {
        let WriteKey { key, db } = self;
        format!("check with curl {endpoint}/v1/db/{db}/requests/{key}, or retry safely with --idempotency-key {key}")
    }
}

/// How long a response body may make no progress.
#[derive(Clone, Copy, Default)]
pub(super) enum Pauses {
    AtMost(Duration),
    #[default]
    Usual,
    Unlimited,
}

/// A request that can be sent to any replica.
#[derive(Clone, Default)]
#[must_use]
pub struct Request {
    /// The HTTP method.
    pub method: Method,
    /// Path and query string, percent-encoded.
    pub target: String,
    /// Headers, except those that the client sets itself.
    pub headers: Vec<(&'static str, String)>,
    /// The body. Sent only with `PUT`, `POST` and `PATCH`.
    pub body: Arc<Body>,
    /// The idempotency key of a write, or `None` for a read.
    pub key: Option<WriteKey>,
    /// Total timeout across all attempts.
    pub(super) wait: Duration,
    /// Whether each attempt sends a `timeout` query parameter.
    pub(super) sends_timeout: bool,
    /// The health check route to call first.
    pub(super) probe: Option<&'static str>,
    /// See [`Request::reading`].
    pub(super) is_long_read: bool,
    pub(super) once: bool,
    pub(super) pauses: Pauses,
    pub(super) progress: Option<Arc<SendProgress>>,
}

impl Request {
    /// Creates a request from unencoded path segments.
    pub fn new(method: Method, segments: &[&str]) -> Request {
        let segments = segments.iter().map(|segment| match *segment {
            // Escape dot segments, which URL normalization would remove.
            "." | ".." => format!("/{}", segment.replace('.', "%2E")),
            _ => format!("/{}", percent_encoded(segment)),
        });
        Request { method, target: segments.collect(), wait: Duration::from_secs(10), ..Request::default() }
    }

    /// Creates a POST request.
    pub fn post(segments: &[&str]) -> Request {
        Request::new(Method::POST, segments)
    }

    /// Creates a GET request.
    pub fn get(segments: &[&str]) -> Request {
        Request::new(Method::GET, segments)
    }

    /// Adds a parameter to the query string.
    pub fn parameter(mut self, name: &str, value: impl ToString) -> Request {
        add_parameter(&mut self.target, name, &value.to_string());
        self
    }

    /// Adds a parameter to the query string, if it has a value.
    pub fn optional(self, name: &str, value: Option<impl ToString>) -> Request {
        if let Some(value) = value { self.parameter(name, value) } else { self }
    }

    /// Sets a JSON body.
    pub fn json(self, value: &impl serde::Serialize) -> Request {
        self.body("application/json", Body::bytes(serde_json::to_vec(value).expect("request body serializes to JSON")))
    }

    /// Changes the method to HEAD.
    pub fn head_only(self) -> Request {
        Request { method: Method::HEAD, ..self }
    }

    /// Adds a header.
    pub fn header(mut self, name: &'static str, value: impl Into<String>) -> Request {
        self.headers.push((name, value.into()));
        self
    }

    /// Sets the body and its media type.
    pub fn body(mut self, media_type: &str, body: Body) -> Request {
        self.body = Arc::new(body);
        self.header("content-type", media_type)
    }

    /// Marks the request as a write with the given idempotency key. `db` stores the outcome; see [`WriteKey`].
    pub fn write(mut self, key: &IdempotencyKey, db: &str) -> Request {
        self.key = Some(WriteKey { key: key.as_str().to_owned(), db: db.to_owned() });
        self.header("idempotency-key", key.as_str())
    }

    /// Sets the total timeout across all attempts. If `send` is true, each attempt passes its portion as the `timeout`
    /// parameter, and the replica responds when it expires.
    pub fn waiting(self, wait: Duration, send: bool) -> Request {
        Request { wait, sends_timeout: send, ..self }
    }

    /// Checks each replica's health with `route` (`readyz` or `livez`) before sending the request. Use this for slow
    /// requests: a healthy replica is given all the remaining time instead of a portion.
    pub fn probing(self, route: &'static str) -> Request {
        Request { probe: Some(route), ..self }
    }

    /// Like [`Request::probing`], for a read. A read that times out on a healthy replica is not retried elsewhere,
    /// since it would take just as long. This does not apply if the request is also marked as a
    /// [write](Request::write).
    pub fn reading(self, probe: &'static str) -> Request {
        Request { is_long_read: true, ..self.probing(probe) }
    }

    /// Tries each endpoint only once.
    pub fn once(self) -> Request {
        Request { once: true, ..self }
    }

    /// Disables the inactivity timeout for the response body.
    pub fn endless(self) -> Request {
        Request { pauses: Pauses::Unlimited, ..self }
    }

    /// Sets the inactivity timeout for the response, including its headers.
    pub fn read_timeout(self, timeout: Duration) -> Request {
        Request { pauses: Pauses::AtMost(timeout), ..self }
    }

    /// Sets an upload progress callback.
    pub fn reporting(self, progress: Arc<SendProgress>) -> Request {
        Request { progress: Some(progress), ..self }
    }

    /// Returns true if the replica enforces the timeout itself.
    pub(super) fn is_limited_by_replica(&self) -> bool {
        self.sends_timeout || self.probe.is_some()
    }

    /// Returns the timeout for a replica that passed the health check. If no `timeout` parameter is sent, the replica
    /// applies its own limit, so the full timeout is used.
    pub(super) fn long_wait(&self, remaining: Duration) -> Duration {
        if self.sends_timeout { remaining } else { self.wait }
    }

    pub(super) fn has_body(&self) -> bool {
        [Method::PUT, Method::POST, Method::PATCH].contains(&self.method)
    }

    /// Builds the request head for one endpoint.
    pub(super) fn head(&self, endpoint: &Endpoint, wait: Duration) -> Result<http::Request<()>, http::Error> {
        let mut target = self.target.clone();
        if self.sends_timeout {
            add_parameter(&mut target, "timeout", &format!("{}ms", wait.as_millis().max(1)));
        }
        let mut builder = http::Request::builder().method(self.method.clone()).uri(format!("{endpoint}{target}"));
        for (name, value) in &self.headers {
            builder = builder.header(*name, value);
        }
        if self.has_body() {
            let length = self.body.length();
            builder = builder.header("content-length", length);
            if length >= EXPECT_BYTES_MIN {
                builder = builder.header("expect", "100-continue");
            }
        }
        builder.body(())
    }
}

fn add_parameter(target: &mut String, name: &str, value: &str) {
    let sign = if target.contains('?') { '&' } else { '?' };
    target.push_str(&format!("{sign}{name}={}", percent_encoded(value)));
}

/// A replayable request body of known length. Files are streamed.
#[derive(Debug, Default)]
pub struct Body {
    pieces: Vec<Piece>,
}

#[derive(Debug)]
enum Piece {
    Bytes(Vec<u8>),
    File { file: File, length: u64 },
}

impl Piece {
    fn length(&self) -> u64 {
        match self {
            Piece::Bytes(bytes) => bytes.len() as u64,
            Piece::File { length, .. } => *length,
        }
    }

    /// `offset` must be less than the length.
    fn read_at(&self, buffer: &mut [u8], offset: u64) -> io::Result<usize> {
        let wanted = (self.length() - offset).min(buffer.len() as u64) as usize;
        match self {
            Piece::Bytes(bytes) => (&bytes[offset as usize..]).read(buffer),
            Piece::File { file, .. } => match file.read_at(&mut buffer[..wanted], offset)? {
                0 if wanted > 0 => Err(io::Error::other("the file was truncated during the upload")),
                read => Ok(read),
            },
        }
    }
}

impl Body {
    /// Creates an in-memory body.
    pub fn bytes(bytes: impl Into<Vec<u8>>) -> Body {
        Body { pieces: vec![Piece::Bytes(bytes.into())] }
    }

    /// Creates a body from the first `length` bytes of a file.
    pub fn file(file: File, length: u64) -> Body {
        Body { pieces: vec![Piece::File { file, length }] }
    }

    /// Appends another body.
    #[must_use]
    pub fn then(mut self, other: Body) -> Body {
        self.pieces.extend(other.pieces);
        self
    }

    /// The length in bytes.
    pub fn length(&self) -> u64 {
        self.pieces.iter().map(Piece::length).sum()
    }

    /// Returns the bytes, or `None` if any part is backed by a file.
    pub fn in_memory(&self) -> Option<Vec<u8>> {
        let pieces = self.pieces.iter().map(|piece| match piece {
            Piece::Bytes(bytes) => Some(bytes.as_slice()),
            Piece::File { .. } => None,
        });
        pieces.collect::<Option<Vec<_>>>().map(|pieces| pieces.concat())
    }

    pub(super) fn reader<'a>(&'a self, progress: Option<&'a SendProgress>) -> BodyReader<'a> {
        BodyReader { pieces: &self.pieces, progress, ..BodyReader::default() }
    }
}

/// Reads a body from the start, for one attempt.
#[derive(Default)]
pub(super) struct BodyReader<'a> {
    /// The remaining pieces, and the offset within the first.
    pieces: &'a [Piece],
    offset: u64,
    /// The number of bytes read so far.
    sent: u64,
    started: Option<Instant>,
    /// The time from the first read to the last.
    pub(super) duration: Duration,
    /// A file read error, stored here because ureq would report it as a connection error.
    pub(super) error: Option<io::Error>,
    progress: Option<&'a SendProgress>,
}

impl Read for BodyReader<'_> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        self.duration = self.started.get_or_insert_with(Instant::now).elapsed();
        while self.pieces.first().is_some_and(|piece| piece.length() == self.offset) {
            self.pieces = &self.pieces[1..];
            self.offset = 0;
        }
        let Some(piece) = self.pieces.first() else { return Ok(0) };
        let read = piece.read_at(buffer, self.offset).map_err(|error| self.error.insert(error).kind())?;
        self.offset += read as u64;
        self.sent += read as u64;
        if let Some(progress) = self.progress {
            progress(self.sent);
        }
        Ok(read)
    }
}
