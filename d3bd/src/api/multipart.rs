//! Parses `multipart/form-data` with the parts `json` and `file`, in either order. The file is streamed into the blob
//! store, and is made durable only if the rest of the form is valid.

use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::task::{Context, Poll};

use bytes::Bytes;
use d3b::{ApiError, BlobReference};
use futures_util::{Stream, StreamExt as _};
use hyper::header::CONTENT_TYPE;
use multer::Multipart;

use super::context::{RequestContext, essence};
use crate::Result;
use crate::server::body::{self, BodyError, JSON_BYTES_MAX, announced_digest, check_digest, media_type, read_error};
use crate::server::error::bad_request;

/// Maximum number of bytes that the parser may consume without producing output. Without this limit, a missing boundary
/// or endless headers would exhaust memory.
const UNPARSED_MAX: u64 = 1 << 20;

/// A parsed form.
pub(crate) struct Received<T> {
    /// The parsed `json` part.
    pub(crate) json: T,
    /// The raw `json` part, for the request digest.
    pub(crate) text: Bytes,
    /// The stored `file` part.
    pub(crate) blob: BlobReference,
    /// The media type of the `file` part.
    pub(crate) media_type: String,
}

/// Whether the request body is a multipart form.
pub(crate) fn is_form(ctx: &RequestContext) -> bool {
    matches!(ctx.header(&CONTENT_TYPE), Ok(Some(value)) if essence(value) == "multipart/form-data")
}

/// Receives a form. `read` validates the `json` part as soon as it arrives, so that an error is reported before a
/// subsequent file is uploaded.
pub(crate) async fn receive<T>(ctx: &mut RequestContext, read: impl Fn(&str) -> Result<T>) -> Result<Received<T>> {
    body::check_encoding(&ctx.headers)?;
    if announced_digest(&ctx.headers)?.is_some() {
        return Err(bad_request("in a multipart request, Repr-Digest must be set on the \"file\" part"));
    }
    let bytes_max = ctx.shared.upload_max.saturating_add(JSON_BYTES_MAX);
    body::check_length(&ctx.headers, bytes_max)?;
    let boundary = ctx.header(&CONTENT_TYPE)?.and_then(|value| multer::parse_boundary(value).ok());
    let boundary = boundary.ok_or_else(|| bad_request("the Content-Type header has no valid boundary"))?;
    let unparsed = Arc::new(AtomicU64::new(0));
    let stream = Bounded { stream: ctx.take_body().into_stream(), unparsed: Arc::clone(&unparsed), pause: false };
    let mut parser = Multipart::new(stream, boundary);
    let produced = |chunk: multer::Result<Bytes>| {
        unparsed.store(0, Ordering::Relaxed);
        chunk.map_err(|error| form_error(&error))
    };
    let mut json: Option<(T, Bytes)> = None;
    let mut file = None;
    while let Some(field) = parser.next_field().await.map_err(|error| form_error(&error))? {
        unparsed.store(0, Ordering::Relaxed);
        match field.name() {
            Some("json") if json.is_none() => {
                let text = body::buffer_chunks(field.map(produced), None, JSON_BYTES_MAX, &mut ctx.body_memory).await?;
                json = Some((read(&body::utf8(&text)?)?, text));
            }
            Some("file") if file.is_none() => {
                body::check_encoding(field.headers())?;
                let media_type = media_type(field.headers())?;
                let announced = announced_digest(field.headers())?;
                let upload = body::upload(field.map(produced), ctx.services(), ctx.shared.upload_max).await?;
                file = Some((upload, media_type, announced));
            }
            Some(name @ ("json" | "file")) => return Err(bad_request(format!("duplicate form part {name:?}"))),
            other => {
                let error = bad_request(format!("unknown form part {:?}", other.unwrap_or_default()));
                return Err(error.with_hint("expected the parts \"json\" and \"file\", in either order"));
            }
        }
    }
    let (json, text) = json.ok_or_else(|| bad_request("missing form part \"json\""))?;
    let (upload, media_type, announced) = file.ok_or_else(|| bad_request("missing form part \"file\""))?;
    let blob = upload.finish().await?;
    check_digest(announced, blob.digest)?;
    Ok(Received { json, text, blob, media_type })
}

/// Limits how much of the body the parser buffers. The parser drains all ready input before producing output, so this
/// stream yields after every chunk, and fails once the parser holds too much.
struct Bounded<S> {
    stream: S,
    unparsed: Arc<AtomicU64>,
    pause: bool,
}

#[derive(Debug, thiserror::Error)]
#[error("no form part found within {UNPARSED_MAX} bytes")]
struct Unparsed;

impl<S: Stream<Item = Result<Bytes, BodyError>> + Unpin> Stream for Bounded<S> {
    type Item = Result<Bytes, Box<dyn std::error::Error + Send + Sync>>;

    fn poll_next(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        if std::mem::take(&mut self.pause) {
            cx.waker().wake_by_ref();
            return Poll::Pending;
        }
        let chunk = std::task::ready!(Pin::new(&mut self.stream).poll_next(cx));
        self.pause = true;
        Poll::Ready(chunk.map(|chunk| {
            let bytes = chunk?;
            let buffered = self.unparsed.fetch_add(bytes.len() as u64, Ordering::Relaxed);
            if buffered > UNPARSED_MAX { Err(Unparsed.into()) } else { Ok(bytes) }
        }))
    }
}

fn form_error(error: &multer::Error) -> ApiError {
    match error {
        multer::Error::StreamReadFailed(cause) if cause.is::<Unparsed>() => bad_request(cause.to_string()),
        multer::Error::StreamReadFailed(cause) => read_error(cause.as_ref()),
        multer::Error::IncompleteFieldData { .. }
        | multer::Error::IncompleteHeaders
        | multer::Error::IncompleteStream => bad_request("truncated multipart body: the closing boundary is missing"),
        other => bad_request(format!("invalid multipart body: {other}")),
    }
}
