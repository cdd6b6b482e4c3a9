//! Answers to requests.

use std::io::{self, Cursor, Read};

use serde::de::DeserializeOwned;
use ureq::http;

use super::endpoint::Endpoint;
use super::error::{ClientError, describe_io};
use crate::{ApiError, Digest};

/// A body up to this size is received within the attempt, so that the client tries again if it breaks off.
const SMALL_MAX: u64 = 1 << 20;
/// The largest body that [`Response::read_all`] returns.
const WHOLE_MAX: u64 = 256 << 20;

/// An answer. Reading from it gives the body.
#[derive(derive_more::Debug)]
#[debug("status {status} from {endpoint}")]
pub struct Response {
    endpoint: Endpoint,
    status: u16,
    headers: http::HeaderMap,
    body: ResponseBody,
}

enum ResponseBody {
    Whole(Cursor<Vec<u8>>),
    Stream(ureq::BodyReader<'static>),
}

impl Response {
    /// Receives the body if it is small. The error is a few words about the cause.
    pub(super) fn receive(endpoint: &Endpoint, answer: http::Response<ureq::Body>) -> Result<Response, String> {
        let (parts, body) = answer.into_parts();
        let status = parts.status.as_u16();
        let length = body.content_length();
        let mut reader = body.into_reader();
        let small = length.is_some_and(|length| length <= SMALL_MAX) || status >= 400;
        let body = if small {
            let mut bytes = Vec::new();
            (&mut reader).take(SMALL_MAX).read_to_end(&mut bytes).map_err(|error| describe_io(&error))?;
            ResponseBody::Whole(Cursor::new(bytes))
        } else {
            ResponseBody::Stream(reader)
        };
        Ok(Response { endpoint: endpoint.clone(), status, headers: parts.headers, body })
    }

    /// The endpoint that answered.
    pub fn endpoint(&self) -> &Endpoint {
        &self.endpoint
    }

    /// The HTTP status.
    pub fn status(&self) -> u16 {
        self.status
    }

    /// The value of a header, if it is there and ASCII.
    pub fn header(&self, name: &str) -> Option<&str> {
        self.headers.get(name)?.to_str().ok()
    }

    /// The value of a header, if it is there and a whole number.
    pub fn number(&self, name: &str) -> Option<u64> {
        self.header(name)?.parse().ok()
    }

    /// The SHA-256 in the header `Repr-Digest`: that of the whole resource, even if this is only a range of it.
    pub fn digest(&self) -> Option<Digest> {
        Digest::from_repr_digest(self.header("repr-digest")?).ok().flatten()
    }

    pub(super) fn problem(&self) -> Option<ApiError> {
        match &self.body {
            ResponseBody::Whole(bytes) => ApiError::from_json(bytes.get_ref()),
            ResponseBody::Stream(_) => None,
        }
    }

    /// The whole body.
    ///
    /// # Errors
    /// The body broke off, or is larger than 256 MiB.
    pub fn read_all(&mut self) -> Result<Vec<u8>, ClientError> {
        let mut bytes = Vec::new();
        let read = self.take(WHOLE_MAX + 1).read_to_end(&mut bytes);
        read.map_err(|error| self.broken_off(&error))?;
        if bytes.len() as u64 > WHOLE_MAX {
            return Err(self.malformed(format!("it is larger than {} MiB", WHOLE_MAX >> 20)));
        }
        Ok(bytes)
    }

    /// The body, parsed.
    ///
    /// # Errors
    /// The body broke off, or is not a `T`.
    pub fn json<T: DeserializeOwned>(self) -> Result<T, ClientError> {
        self.json_and_bytes().map(|(value, _)| value)
    }

    /// The body, parsed and as it was received.
    ///
    /// # Errors
    /// The body broke off, or is not a `T`.
    pub fn json_and_bytes<T: DeserializeOwned>(mut self) -> Result<(T, Vec<u8>), ClientError> {
        let bytes = self.read_all()?;
        Ok((serde_json::from_slice(&bytes).map_err(|error| self.malformed(error))?, bytes))
    }

    /// The error to return when reading the body has failed.
    pub fn broken_off(&self, error: &io::Error) -> ClientError {
        ClientError::BrokenOff { endpoint: self.endpoint.clone(), cause: describe_io(error) }
    }

    /// The error to return when the answer does not have the expected form.
    pub fn malformed(&self, detail: impl ToString) -> ClientError {
        ClientError::Malformed { endpoint: self.endpoint.clone(), detail: detail.to_string() }
    }
}

impl Read for Response {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        match &mut self.body {
            ResponseBody::Whole(bytes) => bytes.read(buffer),
            ResponseBody::Stream(reader) => reader.read(buffer),
        }
    }
}
