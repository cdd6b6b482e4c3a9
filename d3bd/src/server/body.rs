//! Request bodies, with size limits and read timeouts.

use std::borrow::Cow;
use std::future::Future;
use std::pin::Pin;
use std::sync::{Arc, Mutex};
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use d3b::{ApiError, Code, Digest, lock};
use futures_util::{Stream, TryStreamExt as _};
use http_body_util::BodyExt as _;
use http_body_util::combinators::BoxBody;
use hyper::body::{Body, Frame, Incoming, SizeHint};
use hyper::header::{CONTENT_ENCODING, CONTENT_LENGTH, CONTENT_TYPE, EXPECT, HeaderName};
use hyper::{HeaderMap, Version};
use tokio::time::{Instant, Sleep};

use super::error::header_text;
use super::idle::LINGER;
use super::memory::Memory;
use crate::{Result, bad_request};
use d3b_replica::{BlobUpload, Services};

/// Maximum JSON body size, except on the routes that execute SQL.
pub(crate) const JSON_BYTES_MAX: u64 = 8 << 20;
/// Maximum JSON body size for unauthenticated clients. Small enough not to be charged to the body memory budget.
pub(crate) const UNAUTHENTICATED_BYTES_MAX: u64 = 16 << 10;
/// Maximum gap between two chunks of a body.
const PAUSE_MAX: Duration = Duration::from_secs(10);
/// Minimum average transfer rate, enforced once the gaps add up to [`PAUSE_MAX`].
const BYTES_PER_SECOND_MIN: u64 = 1 << 10;

/// Limits for discarding an unread HTTP/1 body, which delays the response. A chunked one is limited only by time.
const DISCARD_BYTES_MAX: u64 = 64 << 10;
const DISCARD_TIMEOUT: Duration = Duration::from_millis(100);

/// Maximum length of a media type.
const MEDIA_TYPE_MAX: usize = 255;

/// A body that times out if the client is too slow. Only time spent waiting for the client is counted.
pub(crate) struct TimeoutBody {
    /// `None` after the end.
    body: Option<(Incoming, UnreadBody)>,
    is_http2: bool,
    /// Whether the time allowance grows with the bytes received.
    is_long: bool,
    has_failed: bool,
    received: u64,
    waited: Duration,
    waiting: Option<(Instant, Pin<Box<Sleep>>)>,
}

impl TimeoutBody {
    /// With `is_long`, larger bodies get more time. Otherwise the whole body must arrive within [`PAUSE_MAX`].
    pub(crate) fn new(body: Incoming, version: Version, is_long: bool, unread: &UnreadBody) -> TimeoutBody {
        let body = (!body.is_end_stream()).then(|| (body, unread.clone()));
        let is_http2 = version == Version::HTTP_2;
        TimeoutBody { body, is_http2, is_long, has_failed: false, received: 0, waited: Duration::ZERO, waiting: None }
    }

    /// Returns the timeout for the next chunk.
    fn timeout(&self) -> Duration {
        let earned = Duration::from_secs(if self.is_long { self.received / BYTES_PER_SECOND_MIN } else { 0 });
        (PAUSE_MAX + earned).saturating_sub(self.waited).min(PAUSE_MAX)
    }
}

impl Body for TimeoutBody {
    type Data = Bytes;
    type Error = ApiError;

    fn poll_frame(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>>>> {
        match self.body.as_mut().map_or(Poll::Ready(None), |(body, _)| Pin::new(body).poll_frame(cx)) {
            // hyper reports a clean end of body even if the client reset the stream with NO_ERROR.
            Poll::Ready(None) if self.is_http2 && !self.is_end_stream() => {
                Poll::Ready(Some(Err(bad_request("the client reset the stream before the request body was complete"))))
            }
            Poll::Ready(frame) => {
                if let Some((since, _)) = self.waiting.take() {
                    self.waited += since.elapsed();
                }
                self.has_failed |= matches!(frame, Some(Err(_)));
                let frame =
                    frame.transpose().map_err(|error| bad_request(format!("request body was truncated: {error}")))?;
                self.received += frame.as_ref().and_then(Frame::data_ref).map_or(0, |data| data.len() as u64);
                let is_complete = frame.is_none() && !self.has_failed;
                self.body.take_if(|_| is_complete);
                Poll::Ready(frame.map(Ok))
            }
            Poll::Pending => {
                let timeout = self.timeout();
                let now = Instant::now();
                let (_, sleep) =
                    self.waiting.get_or_insert_with(|| (now, Box::pin(tokio::time::sleep_until(now + timeout))));
                sleep.as_mut().poll(cx).map(|()| Some(Err(too_slow())))
            }
        }
    }

    fn is_end_stream(&self) -> bool {
        self.body.as_ref().is_none_or(|(body, _)| body.is_end_stream())
    }

    fn size_hint(&self) -> SizeHint {
        self.body.as_ref().map_or(SizeHint::with_exact(0), |(body, _)| body.size_hint())
    }
}

fn too_slow() -> ApiError {
    let limits =
        format!("no data for {} s, or slower than {BYTES_PER_SECOND_MIN} bytes per second", PAUSE_MAX.as_secs());
    ApiError::new(Code::RequestTimeout, format!("request body timed out: {limits}"))
}

impl Drop for TimeoutBody {
    fn drop(&mut self) {
        let Some((body, unread)) = self.body.take().filter(|(body, _)| !body.is_end_stream()) else { return };
        if self.is_http2 {
            // Dropping it would reset the stream, and curl would then discard the error response.
            tokio::spawn(drain(body, LINGER));
        } else {
            *lock(&unread.0) = Some(if self.has_failed { Remainder::Malformed } else { Remainder::Unread(body) });
        }
    }
}

/// Receives the rest of an HTTP/1 body that its handler did not read, which precedes the connection's next request.
#[derive(Clone, Default)]
pub(crate) struct UnreadBody(Arc<Mutex<Option<Remainder>>>);

enum Remainder {
    Unread(Incoming),
    /// The start of the next request is unknown.
    Malformed,
}

impl UnreadBody {
    /// Discards the rest if that is quick. Returns whether the connection can carry another request.
    pub(crate) async fn discard(&self, headers: &HeaderMap) -> bool {
        // A relay may still be sending it.
        if Arc::strong_count(&self.0) > 1 {
            return false;
        }
        let body = match lock(&self.0).take() {
            None => return true,
            Some(Remainder::Malformed) => return false,
            Some(Remainder::Unread(body)) => body,
        };
        // With `Expect`, reading would ask the client for the body.
        let is_quick = !headers.contains_key(EXPECT) && body.size_hint().lower() <= DISCARD_BYTES_MAX;
        is_quick && Box::pin(drain(body, DISCARD_TIMEOUT)).await
    }
}

/// Returns whether the body ended in time.
async fn drain(body: Incoming, timeout: Duration) -> bool {
    let drained = body.into_data_stream().try_for_each(|_| std::future::ready(Ok(())));
    matches!(tokio::time::timeout(timeout, drained).await, Ok(Ok(())))
}

/// A request body that can still be relayed to another replica. Reading fails with `request-timeout` if the client is too
/// slow, and with `bad-request` if the body is truncated.
pub(crate) type RelayedBody = BoxBody<Bytes, ApiError>;

/// The chunks of a body or of a form part.
pub(crate) trait BodyChunks: Stream<Item = Result<Bytes>> + Unpin {}

impl<S: Stream<Item = Result<Bytes>> + Unpin> BodyChunks for S {}

/// Buffers up to `bytes_max` bytes. `announced` is the declared length, if any.
pub(crate) async fn buffer_chunks(
    mut chunks: impl BodyChunks,
    announced: Option<u64>,
    bytes_max: u64,
    memory: &mut Memory,
) -> Result<Bytes> {
    let mut buffer = BytesMut::new();
    while let Some(chunk) = chunks.try_next().await? {
        if (buffer.len() + chunk.len()) as u64 > bytes_max {
            return Err(too_large(bytes_max));
        }
        memory.grow(buffer.len() + chunk.len())?;
        if buffer.is_empty() && announced == Some(chunk.len() as u64) {
            return Ok(chunk);
        }
        buffer.extend_from_slice(&chunk);
    }
    Ok(buffer.freeze())
}

/// Streams up to `bytes_max` bytes into the blob store, without making them durable. They are charged to `db`.
pub(crate) async fn upload(
    mut chunks: impl BodyChunks,
    services: &Services,
    db: Option<&d3b::DatabaseName>,
    bytes_max: u64,
) -> Result<BlobUpload> {
    let mut upload = services.uploads.begin(db, bytes_max).await?;
    let mut length = 0;
    while let Some(chunk) = chunks.try_next().await? {
        length += chunk.len() as u64;
        if length > bytes_max {
            return Err(too_large(bytes_max));
        }
        upload.write(chunk).await?;
    }
    Ok(upload)
}

/// Returns the declared `Content-Length`, if any. Fails if it exceeds `bytes_max`.
pub(crate) fn check_length(headers: &HeaderMap, bytes_max: u64) -> Result<Option<u64>> {
    let length = headers.get(CONTENT_LENGTH).and_then(|length| length.to_str().ok()?.parse::<u64>().ok());
    if length.is_some_and(|length| length > bytes_max) { Err(too_large(bytes_max)) } else { Ok(length) }
}

pub(crate) fn too_large(bytes_max: u64) -> ApiError {
    ApiError::new(Code::TooLarge, format!("request body exceeds this route's limit of {bytes_max} bytes"))
}

/// Rejects compressed bodies, which would otherwise be stored compressed.
pub(crate) fn check_encoding(headers: &HeaderMap) -> Result<()> {
    match headers.get(CONTENT_ENCODING) {
        Some(encoding) if !encoding.as_bytes().eq_ignore_ascii_case(b"identity") => {
            let detail = format!("Content-Encoding {encoding:?} is not supported; send the body uncompressed");
            Err(ApiError::new(Code::UnsupportedMediaType, detail))
        }
        Some(_) | None => Ok(()),
    }
}

/// Returns the SHA-256 declared in `Repr-Digest` or `Content-Digest` ([RFC
/// 9530](https://www.rfc-editor.org/rfc/rfc9530)).
pub(crate) fn announced_digest(headers: &HeaderMap) -> Result<Option<Digest>> {
    static NAMES: [HeaderName; 2] = [HeaderName::from_static("repr-digest"), HeaderName::from_static("content-digest")];
    for name in &NAMES {
        for value in headers.get_all(name) {
            if let Some(digest) = Digest::from_repr_digest(header_text(name, value)?)? {
                return Ok(Some(digest));
            }
        }
    }
    Ok(None)
}

/// Verifies the received body's digest against the declared one.
pub(crate) fn check_digest(announced: Option<Digest>, found: Digest) -> Result<()> {
    match announced {
        Some(announced) if announced != found => {
            let detail = format!("digest mismatch: the body's SHA-256 is {found}, but the header declares {announced}");
            Err(ApiError::new(Code::DigestMismatch, detail)
                .with_hint("the body was corrupted in transit; retry the request"))
        }
        Some(_) | None => Ok(()),
    }
}

/// Decodes a JSON body as UTF-8. Fails if it is empty.
pub(crate) fn utf8(body: &Bytes) -> Result<Cow<'_, str>> {
    if body.is_empty() {
        return Err(bad_request("request body is empty; expected a JSON object"));
    }
    std::str::from_utf8(body)
        .map(d3b::json::well_formed)
        .map_err(|error| bad_request(format!("request body is not valid UTF-8 at byte {}", error.valid_up_to())))
}

/// Returns the media type of a body or form part. The stored file is later served with this type.
pub(crate) fn media_type(headers: &HeaderMap) -> Result<String> {
    let Some(value) = headers.get(CONTENT_TYPE) else {
        return Ok("application/octet-stream".to_owned());
    };
    match value.to_str() {
        Ok(text) if text.len() <= MEDIA_TYPE_MAX && text.contains('/') => Ok(text.trim().to_owned()),
        Ok(_) | Err(_) => {
            Err(bad_request(format!("invalid Content-Type {value:?}: expected a media type such as image/jpeg")))
        }
    }
}

#[cfg(test)]
mod tests {
    use hyper::header::HeaderValue;

    use super::*;

    #[test]
    fn validates_media_type() {
        let mut headers = HeaderMap::new();
        assert_eq!(media_type(&headers).unwrap(), "application/octet-stream");
        headers.insert(CONTENT_TYPE, HeaderValue::from_static("image/jpeg"));
        assert_eq!(media_type(&headers).unwrap(), "image/jpeg");
        headers.insert(CONTENT_TYPE, HeaderValue::from_static("jpeg"));
        assert!(media_type(&headers).is_err());
    }

    #[test]
    fn verifies_declared_digest() {
        let digest = Digest::of(b"abc");
        let mut headers = HeaderMap::new();
        assert_eq!(announced_digest(&headers).unwrap(), None);
        headers.insert("repr-digest", HeaderValue::from_str(&digest.to_repr_digest()).unwrap());
        assert_eq!(announced_digest(&headers).unwrap(), Some(digest));
        assert_eq!(check_digest(Some(digest), Digest::of(b"abd")).unwrap_err().code, Code::DigestMismatch);
        assert!(check_digest(Some(digest), digest).is_ok());
        headers.insert("repr-digest", HeaderValue::from_static("sha-256=:AAAA:"));
        assert_eq!(announced_digest(&headers).unwrap_err().code, Code::BadRequest);
    }

    #[test]
    fn validates_length_and_encoding_headers() {
        let mut headers = HeaderMap::new();
        assert_eq!(check_length(&headers, 10).unwrap(), None);
        headers.insert(CONTENT_LENGTH, HeaderValue::from_static("11"));
        assert_eq!(check_length(&headers, 10).unwrap_err().code, Code::TooLarge);
        assert_eq!(check_length(&headers, 11).unwrap(), Some(11));
        assert!(check_encoding(&headers).is_ok());
        headers.insert(CONTENT_ENCODING, HeaderValue::from_static("gzip"));
        assert_eq!(check_encoding(&headers).unwrap_err().code, Code::UnsupportedMediaType);
    }

    #[test]
    fn rejects_empty_and_non_utf8_bodies() {
        assert!(utf8(&Bytes::new()).unwrap_err().detail.contains("empty"));
        assert!(utf8(&Bytes::from_static(b"ab\xff")).unwrap_err().detail.contains("byte 2"));
    }
}
