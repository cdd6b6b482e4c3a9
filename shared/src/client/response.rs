//! HTTP responses.

use std::io::{self, Cursor, Read};

use serde::de::DeserializeOwned;
use ureq::http;

use super::endpoint::Endpoint;
use super::error::{ClientError, describe_io};
use crate::{ApiError, Digest};

/// Bodies up to this size are buffered during the attempt, so that an interrupted one can be retried.
const SMALL_MAX: u64 = 1 << 20;
/// Maximum body size for [`Response::read_all`].
const READ_ALL_MAX: u64 = 256 << 20;

/// An HTTP response. Implements [`Read`] for the body.
#[derive(derive_more::Debug)]
#[debug("status {status} from {endpoint}")]
pub struct Response {
    endpoint: Endpoint,
    status: u16,
    headers: http::HeaderMap,
    body: ResponseBody,
    follows_lost_attempt: bool,
}

enum ResponseBody {
    Buffered(Cursor<Vec<u8>>),
    Stream(ureq::BodyReader<'static>),
}

impl Response {
    /// Buffers the body if it is small. On failure, returns a short description.
    pub(super) fn receive(endpoint: &Endpoint, response: http::Response<ureq::Body>) -> Result<Response, String> {
        let (parts, body) = response.into_parts();
        let status = parts.status.as_u16();
        let length = body.content_length();
        let mut reader = body.into_reader();
        let small = length.is_some_and(|length| length <= SMALL_MAX) || status >= 400;
        let body = if small {
            let mut bytes = Vec::new();
            (&mut reader).take(SMALL_MAX).read_to_end(&mut bytes).map_err(|error| describe_io(&error))?;
            ResponseBody::Buffered(Cursor::new(bytes))
        } else {
            ResponseBody::Stream(reader)
        };
        Ok(Response { endpoint: endpoint.clone(), status, headers: parts.headers, body, follows_lost_attempt: false })
    }

    pub(super) fn after_lost_attempt(self, follows_lost_attempt: bool) -> Response {
        Response { follows_lost_attempt, ..self }
    }

    /// Whether a replica may also have received an earlier attempt of the request.
    pub fn follows_lost_attempt(&self) -> bool {
        self.follows_lost_attempt
    }

    /// Returns the endpoint that responded.
    pub fn endpoint(&self) -> &Endpoint {
        &self.endpoint
    }

    /// The HTTP status.
    pub fn status(&self) -> u16 {
        self.status
    }

    /// Returns a header value, if present and ASCII.
    pub fn header(&self, name: &str) -> Option<&str> {
        self.headers.get(name)?.to_str().ok()
    }

    /// Returns a header value, if present and an unsigned integer.
    pub fn number(&self, name: &str) -> Option<u64> {
        self.header(name)?.parse().ok()
    }

    /// Returns the SHA-256 from the `Repr-Digest` header. It covers the whole resource, even in a range response.
    pub fn digest(&self) -> Option<Digest> {
        Digest::from_repr_digest(self.header("repr-digest")?).ok().flatten()
    }

    pub(super) fn error(&self) -> Option<ApiError> {
        match &self.body {
            ResponseBody::Buffered(bytes) => ApiError::from_json(bytes.get_ref()),
            ResponseBody::Stream(_) => None,
        }
    }

    /// Reads the entire body.
    ///
    /// # Errors
    ///
    /// Fails if the body is interrupted or exceeds 256 MiB.
    pub fn read_all(&mut self) -> Result<Vec<u8>, ClientError> {
        let mut bytes = Vec::new();
        let read = self.take(READ_ALL_MAX + 1).read_to_end(&mut bytes);
        read.map_err(|error| self.interrupted(&error))?;
        if bytes.len() as u64 > READ_ALL_MAX {
            return Err(self.malformed(format!("body exceeds {} MiB", READ_ALL_MAX >> 20)));
        }
        Ok(bytes)
    }

    /// Parses the body as JSON.
    ///
    /// # Errors
    ///
    /// Fails if the body is interrupted or cannot be parsed as `T`.
    pub fn json<T: DeserializeOwned>(self) -> Result<T, ClientError> {
        self.json_and_bytes().map(|(value, _)| value)
    }

    /// Parses the body as JSON, and also returns the raw bytes.
    ///
    /// # Errors
    ///
    /// Fails if the body is interrupted or cannot be parsed as `T`.
    pub fn json_and_bytes<T: DeserializeOwned>(mut self) -> Result<(T, Vec<u8>), ClientError> {
        let bytes = self.read_all()?;
        Ok((serde_json::from_slice(&bytes).map_err(|error| self.malformed(error))?, bytes))
    }

    /// Builds the error for a failed body read.
    pub fn interrupted(&self, error: &io::Error) -> ClientError {
        ClientError::Interrupted { endpoint: self.endpoint.clone(), cause: describe_io(error) }
    }

    /// Builds the error for a response in an unexpected format.
    pub fn malformed(&self, detail: impl ToString) -> ClientError {
        ClientError::Malformed { endpoint: self.endpoint.clone(), detail: detail.to_string() }
    }
}

impl Read for Response {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        match &mut self.body {
            ResponseBody::Buffered(bytes) => bytes.read(buffer),
            ResponseBody::Stream(reader) => reader.read(buffer),
        }
    }
}
