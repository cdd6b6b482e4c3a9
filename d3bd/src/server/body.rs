//! Request bodies, with bounds for their size and for how slowly they may arrive.

use std::borrow::Cow;
use std::future::Future;
use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use d3b::{ApiError, BlobReference, Code, Digest};
use futures_util::{Stream, StreamExt, TryStreamExt as _};
use http_body_util::combinators::BoxBody;
use http_body_util::{BodyDataStream, BodyExt as _};
use hyper::body::{Body, Frame, Incoming, SizeHint};
use hyper::header::{CONTENT_ENCODING, CONTENT_LENGTH, CONTENT_RANGE, CONTENT_TYPE, HeaderName};
use hyper::{HeaderMap, Version};
use tokio::time::{Instant, Sleep};

use super::error::bad_request;
use super::io::LINGER;
use super::memory::Memory;
use d3b_replica::{BlobUpload, Handle};

/// The largest JSON body.
pub(crate) const JSON_BYTES_MAX: u64 = 8 << 20;
/// The largest JSON body of a client that has not said who it is. It takes no share of the memory for bodies.
pub(crate) const STRANGERS_BYTES_MAX: u64 = 16 << 10;
/// The longest pause that a client may make within a body.
const PAUSE_MAX: Duration = Duration::from_secs(10);
/// The slowest rate at which a body may arrive, once its pauses have used up one [`PAUSE_MAX`].
const BYTES_PER_SECOND_MIN: u64 = 1 << 10;

/// The longest media type.
const MEDIA_TYPE_MAX: usize = 255;

/// Why a body did not arrive.
#[derive(Debug, thiserror::Error)]
pub(crate) enum BodyError {
    #[error("the request's body came too slowly: nothing for {} s, or less than {BYTES_PER_SECOND_MIN} bytes a second", PAUSE_MAX.as_secs())]
    TooSlow,
    #[error("the request's body broke off")]
    BrokenOff(#[source] hyper::Error),
    #[error("the client has reset the request before the end of its body")]
    Reset,
}

/// A body that fails if its client is too slow. Only time spent waiting for the client counts.
pub(crate) struct Patient {
    /// `None` only while it is dropped.
    body: Option<Incoming>,
    is_http2: bool,
    /// Whether more bytes earn more time.
    is_long: bool,
    received: u64,
    waited: Duration,
    waiting: Option<(Instant, Pin<Box<Sleep>>)>,
}

impl Patient {
    /// With `is_long`, a body may take longer if it has more bytes. Otherwise all of it must come in [`PAUSE_MAX`].
    pub(crate) fn new(body: Incoming, version: Version, is_long: bool) -> Patient {
        Patient {
            body: Some(body),
            is_http2: version == Version::HTTP_2,
            is_long,
            received: 0,
            waited: Duration::ZERO,
            waiting: None,
        }
    }

    /// How long the next piece may take.
    fn patience(&self) -> Duration {
        let earned = Duration::from_secs(if self.is_long { self.received / BYTES_PER_SECOND_MIN } else { 0 });
        (PAUSE_MAX + earned).saturating_sub(self.waited).min(PAUSE_MAX)
    }
}

impl Body for Patient {
    type Data = Bytes;
    type Error = BodyError;

    fn poll_frame(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, BodyError>>> {
        match self.body.as_mut().map_or(Poll::Ready(None), |body| Pin::new(body).poll_frame(cx)) {
            // hyper also ends a body without an error if the client resets its stream with the code NO_ERROR.
            Poll::Ready(None) if self.is_http2 && !self.is_end_stream() => Poll::Ready(Some(Err(BodyError::Reset))),
            Poll::Ready(frame) => {
                if let Some((since, _)) = self.waiting.take() {
                    self.waited += since.elapsed();
                }
                if let Some(Ok(data)) = frame.as_ref().map(|frame| frame.as_ref().map(Frame::data_ref)) {
                    self.received += data.map_or(0, |data| data.len() as u64);
                }
                Poll::Ready(frame.map(|frame| frame.map_err(BodyError::BrokenOff)))
            }
            Poll::Pending => {
                let patience = self.patience();
                let now = Instant::now();
                let (_, sleep) =
                    self.waiting.get_or_insert_with(|| (now, Box::pin(tokio::time::sleep_until(now + patience))));
                sleep.as_mut().poll(cx).map(|()| Some(Err(BodyError::TooSlow)))
            }
        }
    }

    fn is_end_stream(&self) -> bool {
        self.body.as_ref().is_none_or(Body::is_end_stream)
    }

    fn size_hint(&self) -> SizeHint {
        self.body.as_ref().map(Body::size_hint).unwrap_or_default()
    }
}

/// In HTTP/2, an unread body resets its stream, and curl then loses the answer that says why it was refused.
impl Drop for Patient {
    fn drop(&mut self) {
        if let Some(mut body) = self.body.take().filter(|body| self.is_http2 && !body.is_end_stream()) {
            tokio::spawn(tokio::time::timeout(LINGER, async move { while let Some(Ok(_)) = body.frame().await {} }));
        }
    }
}

/// The body of a request that may be passed on.
pub(crate) type RelayedBody = BoxBody<Bytes, BodyError>;

/// The body of a request, as handlers read it.
pub(crate) struct RequestBody {
    stream: BodyDataStream<RelayedBody>,
}

impl RequestBody {
    pub(crate) fn new(body: RelayedBody) -> RequestBody {
        RequestBody { stream: body.into_data_stream() }
    }

    /// The next piece; `None` at the end.
    ///
    /// # Errors
    /// `request-timeout`, or `bad-request` for a body that was cut short.
    pub(crate) async fn next(&mut self) -> Result<Option<Bytes>, ApiError> {
        self.pieces().try_next().await
    }

    fn pieces(&mut self) -> impl BodyPieces {
        // HTTP/2 may end a body with an empty frame.
        (&mut self.stream)
            .try_filter(|piece| std::future::ready(!piece.is_empty()))
            .map_err(|error| arrival_problem(&error))
    }

    /// Reads the whole body, of at most `bytes_max` bytes.
    pub(crate) async fn collect(
        mut self,
        headers: &HeaderMap,
        bytes_max: u64,
        memory: &mut Memory,
    ) -> Result<Bytes, ApiError> {
        check_encoding(headers)?;
        let announced = check_length(headers, bytes_max)?;
        let whole = gather(self.pieces(), announced, bytes_max, memory).await?;
        if let Some(digest) = announced_digest(headers)? {
            check_digest(Some(digest), Digest::of(&whole))?;
        }
        Ok(whole)
    }

    /// Streams the body into the blob store, and checks its digest if the request announces one. Returns `None` for an
    /// empty body, which is stored only if `keep_empty` is true.
    pub(crate) async fn store(
        mut self,
        headers: &HeaderMap,
        handle: &Handle,
        bytes_max: u64,
        keep_empty: bool,
    ) -> Result<Option<BlobReference>, ApiError> {
        check_encoding(headers)?;
        // `curl -C` continues an upload that was cut off. The part would replace the whole file.
        if headers.contains_key(CONTENT_RANGE) {
            return Err(bad_request("Content-Range is not supported: a file is only replaced as a whole"));
        }
        check_length(headers, bytes_max)?;
        let announced = announced_digest(headers)?;
        let mut pieces = self.pieces().peekable();
        let mut blob = None;
        if Pin::new(&mut pieces).peek().await.is_some() || keep_empty {
            blob = Some(upload(pieces, handle, bytes_max).await?.finish().await?);
        }
        let digest = blob.map_or_else(|| Digest::of(b""), |blob| blob.digest);
        check_digest(announced, digest)?;
        Ok(blob)
    }

    /// The pieces as a stream, for the multipart parser.
    pub(crate) fn into_stream(self) -> impl Stream<Item = Result<Bytes, BodyError>> + Send {
        self.stream
    }
}

/// The bytes of a body, or of a part of a form.
pub(crate) trait BodyPieces: Stream<Item = Result<Bytes, ApiError>> + Unpin {}

impl<S: Stream<Item = Result<Bytes, ApiError>> + Unpin> BodyPieces for S {}

/// Collects at most `bytes_max` bytes. `announced` is their number, if it is known.
pub(crate) async fn gather(
    mut pieces: impl BodyPieces,
    announced: Option<u64>,
    bytes_max: u64,
    memory: &mut Memory,
) -> Result<Bytes, ApiError> {
    let mut whole = BytesMut::new();
    while let Some(piece) = pieces.try_next().await? {
        if (whole.len() + piece.len()) as u64 > bytes_max {
            return Err(too_large(bytes_max));
        }
        memory.grow(whole.len() + piece.len())?;
        if whole.is_empty() && announced == Some(piece.len() as u64) {
            return Ok(piece);
        }
        whole.extend_from_slice(&piece);
    }
    Ok(whole.freeze())
}

/// Streams at most `bytes_max` bytes into the blob store. They are not durable yet.
pub(crate) async fn upload(
    mut pieces: impl BodyPieces,
    handle: &Handle,
    bytes_max: u64,
) -> Result<BlobUpload, ApiError> {
    let mut upload = handle.begin_blob(bytes_max).await?;
    let mut length = 0;
    while let Some(piece) = pieces.try_next().await? {
        length += piece.len() as u64;
        if length > bytes_max {
            return Err(too_large(bytes_max));
        }
        upload.write(piece).await?;
    }
    Ok(upload)
}

/// The problem for a body that did not arrive.
pub(crate) fn arrival_problem(error: &(dyn std::error::Error + 'static)) -> ApiError {
    let mut cause = Some(error);
    while let Some(error) = cause {
        match error.downcast_ref::<BodyError>() {
            Some(BodyError::TooSlow) => return ApiError::new(Code::RequestTimeout, BodyError::TooSlow.to_string()),
            Some(error @ BodyError::BrokenOff(source)) => return bad_request(format!("{error}: {source}")),
            Some(error @ BodyError::Reset) => return bad_request(error.to_string()),
            None => cause = error.source(),
        }
    }
    bad_request(format!("the request's body cannot be read: {error}"))
}

/// The announced length, if there is one. An error if it is above the bound.
pub(crate) fn check_length(headers: &HeaderMap, bytes_max: u64) -> Result<Option<u64>, ApiError> {
    let length = headers.get(CONTENT_LENGTH).and_then(|length| length.to_str().ok()?.parse::<u64>().ok());
    if length.is_some_and(|length| length > bytes_max) { Err(too_large(bytes_max)) } else { Ok(length) }
}

pub(crate) fn too_large(bytes_max: u64) -> ApiError {
    ApiError::new(Code::TooLarge, format!("the body is larger than {bytes_max} bytes, the limit of this route"))
}

/// Refuses compressed bodies. They would be stored compressed, which no client intends.
pub(crate) fn check_encoding(headers: &HeaderMap) -> Result<(), ApiError> {
    match headers.get(CONTENT_ENCODING) {
        Some(encoding) if !encoding.as_bytes().eq_ignore_ascii_case(b"identity") => {
            let detail = format!("Content-Encoding {encoding:?} is not supported; send the bytes themselves");
            Err(ApiError::new(Code::UnsupportedMediaType, detail))
        }
        Some(_) | None => Ok(()),
    }
}

/// The SHA-256 that the headers announce for the body (`Repr-Digest` or `Content-Digest`, RFC 9530).
pub(crate) fn announced_digest(headers: &HeaderMap) -> Result<Option<Digest>, ApiError> {
    static NAMES: [HeaderName; 2] = [HeaderName::from_static("repr-digest"), HeaderName::from_static("content-digest")];
    for name in &NAMES {
        for value in headers.get_all(name) {
            let value = value.to_str().map_err(|_| bad_request(format!("the header {name} is not plain text")))?;
            if let Some(digest) = Digest::from_repr_digest(value)? {
                return Ok(Some(digest));
            }
        }
    }
    Ok(None)
}

/// Compares the announced digest with that of the received body.
pub(crate) fn check_digest(announced: Option<Digest>, found: Digest) -> Result<(), ApiError> {
    match announced {
        Some(announced) if announced != found => {
            let detail = format!("the body has the SHA-256 {found}, not {announced} as its header says");
            Err(ApiError::new(Code::DigestMismatch, detail).with_hint("it was damaged on the way; send it again"))
        }
        Some(_) | None => Ok(()),
    }
}

/// The text of a JSON body, which must not be empty.
pub(crate) fn utf8(body: &Bytes) -> Result<Cow<'_, str>, ApiError> {
    if body.is_empty() {
        return Err(bad_request("the body is empty; a JSON object is expected"));
    }
    std::str::from_utf8(body)
        .map(d3b::json::well_formed)
        .map_err(|error| bad_request(format!("the body is not UTF-8: byte {} is invalid", error.valid_up_to())))
}

/// The media type of a body or part. The file will be served with it.
pub(crate) fn media_type(headers: &HeaderMap) -> Result<String, ApiError> {
    let Some(value) = headers.get(CONTENT_TYPE) else {
        return Ok("application/octet-stream".to_owned());
    };
    match value.to_str() {
        Ok(text) if text.len() <= MEDIA_TYPE_MAX && text.contains('/') => Ok(text.trim().to_owned()),
        Ok(_) | Err(_) => {
            Err(bad_request(format!("the Content-Type {value:?} is not a media type such as image/jpeg")))
        }
    }
}

#[cfg(test)]
mod tests {
    use hyper::header::HeaderValue;

    use super::*;

    #[test]
    fn media_types_are_checked() {
        let mut headers = HeaderMap::new();
        assert_eq!(media_type(&headers).unwrap(), "application/octet-stream");
        headers.insert(CONTENT_TYPE, HeaderValue::from_static("image/jpeg"));
        assert_eq!(media_type(&headers).unwrap(), "image/jpeg");
        headers.insert(CONTENT_TYPE, HeaderValue::from_static("jpeg"));
        assert!(media_type(&headers).is_err());
    }

    #[test]
    fn digests_are_read_and_compared() {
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
    fn lengths_and_encodings_are_checked_before_a_byte_is_read() {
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
    fn bodies_are_text() {
        assert!(utf8(&Bytes::new()).unwrap_err().detail.contains("empty"));
        assert!(utf8(&Bytes::from_static(b"ab\xff")).unwrap_err().detail.contains("byte 2"));
    }
}
