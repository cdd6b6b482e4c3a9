//! Reads `multipart/form-data` with the parts `json` and `file`, in either order. The file is streamed into the blob
//! store as it arrives. It is made durable only if everything else is valid.

use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::task::{Context, Poll};

use bytes::Bytes;
use d3b::{ApiError, BlobReference};
use futures_util::{Stream, StreamExt as _};
use hyper::header::CONTENT_TYPE;
use multer::Multipart;

use super::context::{Call, essence};
use crate::server::body::{
    self, BodyError, JSON_BYTES_MAX, announced_digest, arrival_problem, check_digest, media_type,
};
use crate::server::error::bad_request;

/// How many bytes the parser may read without producing a part or a piece of one. Without this bound, a missing
/// boundary or endless headers would fill the memory.
const UNPARSED_MAX: u64 = 1 << 20;

/// The content of a form.
pub(crate) struct Received<T> {
    /// The result of reading the part `json`.
    pub(crate) json: T,
    /// The text of the part `json`, for the request's digest.
    pub(crate) text: Bytes,
    /// The part `file`, in the blob store.
    pub(crate) blob: BlobReference,
    /// The media type of the part `file`.
    pub(crate) media_type: String,
}

/// Whether the body of a request is a form.
pub(crate) fn is_form(call: &Call) -> bool {
    matches!(call.header(&CONTENT_TYPE), Ok(Some(value)) if essence(value) == "multipart/form-data")
}

/// Reads a form. `read` checks the part `json` as soon as it has arrived, so that an error is reported before a file
/// after it is received.
pub(crate) async fn receive<T>(
    call: &mut Call,
    read: impl Fn(&str) -> Result<T, ApiError>,
) -> Result<Received<T>, ApiError> {
    body::check_encoding(&call.headers)?;
    if announced_digest(&call.headers)?.is_some() {
        return Err(bad_request("with multipart, Repr-Digest is a header of the part \"file\""));
    }
    let bytes_max = call.shared.upload_max.saturating_add(JSON_BYTES_MAX);
    body::check_length(&call.headers, bytes_max)?;
    let boundary = call.header(&CONTENT_TYPE)?.and_then(|value| multer::parse_boundary(value).ok());
    let boundary = boundary.ok_or_else(|| bad_request("the Content-Type has no valid boundary"))?;
    let unparsed = Arc::new(AtomicU64::new(0));
    let stream = Bounded { stream: call.take_body().into_stream(), unparsed: Arc::clone(&unparsed), pause: false };
    let mut parser = Multipart::new(stream, boundary);
    let produced = |piece: multer::Result<Bytes>| {
        unparsed.store(0, Ordering::Relaxed);
        piece.map_err(|error| form_problem(&error))
    };
    let mut json: Option<(T, Bytes)> = None;
    let mut file = None;
    while let Some(field) = parser.next_field().await.map_err(|error| form_problem(&error))? {
        unparsed.store(0, Ordering::Relaxed);
        match field.name() {
            Some("json") if json.is_none() => {
                let text = body::gather(field.map(produced), None, JSON_BYTES_MAX, &mut call.body_memory).await?;
                json = Some((read(&body::utf8(&text)?)?, text));
            }
            Some("file") if file.is_none() => {
                body::check_encoding(field.headers())?;
                let media_type = media_type(field.headers())?;
                let announced = announced_digest(field.headers())?;
                let upload = body::upload(field.map(produced), call.handle(), call.shared.upload_max).await?;
                file = Some((upload, media_type, announced));
            }
            Some(name @ ("json" | "file")) => return Err(bad_request(format!("the part {name:?} is given twice"))),
            other => {
                let problem = bad_request(format!("this route has no part {:?}", other.unwrap_or_default()));
                return Err(problem.with_hint("the parts are \"json\" and \"file\", in either order"));
            }
        }
    }
    let (json, text) = json.ok_or_else(|| bad_request("the part \"json\" is missing"))?;
    let (upload, media_type, announced) = file.ok_or_else(|| bad_request("the part \"file\" is missing"))?;
    let blob = upload.finish().await?;
    check_digest(announced, blob.digest)?;
    Ok(Received { json, text, blob, media_type })
}

/// The request's body on its way into the parser. The parser reads everything that is ready before it produces
/// anything. So this stream pauses after each piece, and fails once the parser holds too much.
struct Bounded<S> {
    stream: S,
    unparsed: Arc<AtomicU64>,
    pause: bool,
}

#[derive(Debug, thiserror::Error)]
#[error("no part of the form was found in {UNPARSED_MAX} bytes")]
struct Unparsed;

impl<S: Stream<Item = Result<Bytes, BodyError>> + Unpin> Stream for Bounded<S> {
    type Item = Result<Bytes, Box<dyn std::error::Error + Send + Sync>>;

    fn poll_next(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        if std::mem::take(&mut self.pause) {
            cx.waker().wake_by_ref();
            return Poll::Pending;
        }
        let Poll::Ready(piece) = Pin::new(&mut self.stream).poll_next(cx) else { return Poll::Pending };
        self.pause = true;
        Poll::Ready(piece.map(|piece| {
            let bytes = piece?;
            let held = self.unparsed.fetch_add(bytes.len() as u64, Ordering::Relaxed);
            if held > UNPARSED_MAX { Err(Unparsed.into()) } else { Ok(bytes) }
        }))
    }
}

/// The problem for a form that cannot be read.
fn form_problem(error: &multer::Error) -> ApiError {
    match error {
        multer::Error::StreamReadFailed(cause) if cause.is::<Unparsed>() => bad_request(cause.to_string()),
        multer::Error::StreamReadFailed(cause) => arrival_problem(cause.as_ref()),
        multer::Error::IncompleteFieldData { .. }
        | multer::Error::IncompleteHeaders
        | multer::Error::IncompleteStream => {
            bad_request("the multipart body is cut short: its closing boundary is missing")
        }
        other => bad_request(format!("the multipart body cannot be read: {other}")),
    }
}
