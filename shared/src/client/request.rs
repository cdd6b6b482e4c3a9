//! Requests, which can be sent more than once.

use std::fs::File;
use std::io::{self, Read};
use std::os::unix::fs::FileExt as _;
use std::sync::Arc;
use std::time::{Duration, Instant};

use ureq::http;

use super::endpoint::Endpoint;
use crate::IdempotencyKey;
use crate::text::percent_encoded;

pub use ureq::http::Method;

/// A body of this size or more is sent after the server has accepted the head (`Expect: 100-continue`).
const EXPECT_BYTES_MIN: u64 = 1 << 20;

/// Called with the number of bytes of a body that have been sent so far.
pub type SendProgress = dyn Fn(u64) + Send + Sync;

/// The key of a write, and the database that keeps its outcome.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct WriteKey {
    /// The idempotency key.
    pub key: String,
    /// The name of the database. It is the catalogue if the write uploads, restores or drops databases.
    pub db: String,
}

impl WriteKey {
    /// How the user of `d3bctl` finds out at an endpoint whether the write took effect.
    pub fn hint(&self, endpoint: &str) -> String {
        let WriteKey { key, db } = self;
        format!(
            "ask with curl {endpoint}/v1/db/{db}/requests/{key}, or run the command again with \
             --idempotency-key {key}: it is not executed twice"
        )
    }
}

/// A request to any replica.
#[derive(Clone, Default)]
#[must_use]
pub struct Request {
    /// The HTTP method.
    pub method: Method,
    /// Path and query string, percent-encoded.
    pub target: String,
    /// Headers, except those that the client sets itself.
    pub headers: Vec<(&'static str, String)>,
    /// The body; only `PUT`, `POST` and `PATCH` send it.
    pub body: Arc<Body>,
    /// The key of a write; `None` for a read.
    pub key: Option<WriteKey>,
    /// How long to wait for an answer, over all attempts.
    pub(super) wait: Duration,
    /// Whether each attempt sends the parameter `timeout`.
    pub(super) sends_timeout: bool,
    /// A route that tells whether a replica can serve.
    pub(super) probe: Option<&'static str>,
    /// See [`Request::reading`].
    pub(super) is_long_read: bool,
    pub(super) once: bool,
    pub(super) endless: bool,
    pub(super) progress: Option<Arc<SendProgress>>,
}

impl Request {
    /// Creates a request. `segments` are the parts of the path, not encoded.
    pub fn new(method: Method, segments: &[&str]) -> Request {
        let segments = segments.iter().map(|segment| match *segment {
            // URLs treat these as directories.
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
    pub fn parameter(self, name: &str, value: impl ToString) -> Request {
        self.optional(name, Some(value))
    }

    /// Adds a parameter to the query string, if it has a value.
    pub fn optional(mut self, name: &str, value: Option<impl ToString>) -> Request {
        if let Some(value) = value {
            add_parameter(&mut self.target, name, &value.to_string());
        }
        self
    }

    /// Sets the body to the JSON of a value.
    pub fn json(self, value: &impl serde::Serialize) -> Request {
        self.body("application/json", Body::bytes(serde_json::to_vec(value).expect("the types of d3b are JSON")))
    }

    /// Makes it a HEAD request.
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

    /// Makes it a write with this idempotency key. `db` is the database that keeps the outcome, see [`WriteKey`].
    pub fn write(mut self, key: &IdempotencyKey, db: &str) -> Request {
        self.key = Some(WriteKey { key: key.as_str().to_owned(), db: db.to_owned() });
        self.header("idempotency-key", key.as_str())
    }

    /// Sets how long to wait for an answer, over all attempts. With `send`, each attempt sends its share of that time as the
    /// parameter `timeout`, and the replica answers when it is over.
    pub fn waiting(mut self, wait: Duration, send: bool) -> Request {
        self.wait = wait;
        self.sends_timeout = send;
        self
    }

    /// Asks `route` (`readyz` or `livez`) whether a replica can serve, before it gets the request. For requests that take
    /// long: a replica that can serve gets all the time left, and not only its share.
    pub fn probing(self, route: &'static str) -> Request {
        Request { probe: Some(route), ..self }
    }

    /// As [`Request::probing`], for a read. If it runs out of time on a replica that can serve, no other replica gets it: it
    /// would take as long there. This does not hold if the request is made a [write](Request::write).
    pub fn reading(self, probe: &'static str) -> Request {
        Request { is_long_read: true, ..self.probing(probe) }
    }

    /// Tries each endpoint only once.
    pub fn once(self) -> Request {
        Request { once: true, ..self }
    }

    /// Allows any pause within the body of the answer.
    pub fn endless(self) -> Request {
        Request { endless: true, ..self }
    }

    /// Reports the progress of sending the body.
    pub fn reporting(self, progress: Arc<SendProgress>) -> Request {
        Request { progress: Some(progress), ..self }
    }

    /// Whether the replica answers by itself when the time is over.
    pub(super) fn is_limited_by_replica(&self) -> bool {
        self.sends_timeout || self.probe.is_some()
    }

    /// How long to wait for a replica that has answered the probe, when `left` is the time left. A replica that gets no
    /// `timeout` has its own limit, so it gets the whole time.
    pub(super) fn long_wait(&self, left: Duration) -> Duration {
        if self.sends_timeout { left } else { self.wait }
    }

    pub(super) fn has_body(&self) -> bool {
        [Method::PUT, Method::POST, Method::PATCH].contains(&self.method)
    }

    /// The request to one endpoint, without its body.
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

/// The body of a request, of known length. It can be sent again. Files are read while they are sent.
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

    fn read_at(&self, buffer: &mut [u8], offset: u64) -> io::Result<usize> {
        match self {
            Piece::Bytes(bytes) => {
                bytes.as_slice().split_at(usize::try_from(offset).unwrap_or(bytes.len())).1.read(buffer)
            }
            Piece::File { file, .. } => match file.read_at(buffer, offset)? {
                0 if !buffer.is_empty() => {
                    Err(io::Error::new(io::ErrorKind::UnexpectedEof, "the file became shorter while it was sent"))
                }
                read => Ok(read),
            },
        }
    }
}

impl Body {
    /// A body in memory.
    pub fn bytes(bytes: impl Into<Vec<u8>>) -> Body {
        Body { pieces: vec![Piece::Bytes(bytes.into())] }
    }

    /// The first `length` bytes of a file.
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

    /// The bytes, unless a part of them is in a file.
    pub fn in_memory(&self) -> Option<Vec<u8>> {
        let pieces = self.pieces.iter().map(|piece| match piece {
            Piece::Bytes(bytes) => Some(bytes.as_slice()),
            Piece::File { .. } => None,
        });
        pieces.collect::<Option<Vec<_>>>().map(|pieces| pieces.concat())
    }

    pub(super) fn reader<'a>(&'a self, progress: Option<&'a SendProgress>) -> BodyReader<'a> {
        BodyReader { body: self, piece: 0, offset: 0, sent: 0, first: None, last: None, error: None, progress }
    }
}

/// Reads a body from its beginning, for one attempt.
pub(super) struct BodyReader<'a> {
    body: &'a Body,
    /// The index of the piece that is being read, and the position in it.
    piece: usize,
    offset: u64,
    /// The number of bytes read so far.
    sent: u64,
    /// The times of the first and the last read.
    first: Option<Instant>,
    last: Option<Instant>,
    /// The error of a file. For ureq it looks like an error of the connection.
    pub(super) error: Option<io::Error>,
    progress: Option<&'a SendProgress>,
}

impl BodyReader<'_> {
    /// How long it took to send the body.
    pub(super) fn duration(&self) -> Duration {
        self.first.zip(self.last).map_or(Duration::ZERO, |(first, last)| last.duration_since(first))
    }
}

impl Read for BodyReader<'_> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let now = Instant::now();
        self.first.get_or_insert(now);
        self.last = Some(now);
        while let Some(piece) = self.body.pieces.get(self.piece) {
            let left = piece.length() - self.offset;
            if left == 0 {
                self.piece = self.piece + 1;
                self.offset = 0;
                continue;
            }
            let length = buffer.len().min(usize::try_from(left).unwrap_or(usize::MAX));
            let read =
                piece.read_at(&mut buffer[..length], self.offset).map_err(|error| self.error.insert(error).kind())?;
            self.offset += read as u64;
            self.sent += read as u64;
            if let Some(progress) = self.progress {
                progress(self.sent);
            }
            return Ok(read);
        }
        Ok(0)
    }
}
