//! Parses `multipart/form-data` with the parts `json` and `file`, in either order. The file is streamed into the blob
//! store, and is made durable only if the rest of the form is valid.

use std::sync::atomic::{AtomicU64, Ordering};

use bytes::Bytes;
use d3b::{ApiError, BlobReference, Code, DatabaseName, Role};
use futures_util::{StreamExt as _, TryStreamExt as _};
use hyper::header::CONTENT_TYPE;
use multer::Multipart;

use super::context::{RequestContext, essence};
use crate::server::body::{self, JSON_BYTES_MAX, announced_digest, check_digest, media_type};
use crate::{Result, bad_request};

/// Maximum number of bytes that the parser may consume without producing output. Without this limit, a missing boundary
/// or endless headers would exhaust memory.
const UNPARSED_MAX: u64 = 1 << 20;

/// A parsed form.
pub(crate) struct Received<T> {
    /// The database that the form is for.
    pub(crate) db: DatabaseName,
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

/// Rejects a form on a route whose body must be `expected`.
pub(crate) fn reject_form(ctx: &RequestContext, expected: &str, hint: &str) -> Result<()> {
    let detail = format!("the request body must be {expected}, not a multipart form");
    if is_form(ctx) { Err(ApiError::new(Code::UnsupportedMediaType, detail).with_hint(hint)) } else { Ok(()) }
}

/// Receives a form. `read` validates the `json` part as soon as it arrives, and returns the database to write to. So an error or a
/// refusal is reported before a subsequent file is uploaded. A file that comes first is charged to `expected`.
pub(crate) async fn receive<T>(
    ctx: &mut RequestContext,
    expected: Option<&DatabaseName>,
    read: impl Fn(&str) -> Result<(DatabaseName, T)>,
) -> Result<Received<T>> {
    let chunks = ctx.take_body()?;
    if announced_digest(&ctx.headers)?.is_some() {
        return Err(bad_request("in a multipart request, Repr-Digest must be set on the \"file\" part"));
    }
    let bytes_max = ctx.shared.options.upload_max.saturating_add(JSON_BYTES_MAX);
    body::check_length(&ctx.headers, bytes_max)?;
    let boundary = ctx.header(&CONTENT_TYPE)?.and_then(|value| multer::parse_boundary(value).ok());
    let boundary = boundary.ok_or_else(|| bad_request("the Content-Type header has no valid boundary"))?;
    let unparsed = &AtomicU64::new(0);
    let bounded = chunks.and_then(|chunk| async move {
        // The parser drains all ready input before it produces output.
        tokio::task::yield_now().await;
        if unparsed.fetch_add(chunk.len() as u64, Ordering::Relaxed) > UNPARSED_MAX {
            return Err(bad_request(format!("no form part found within {UNPARSED_MAX} bytes")));
        }
        Ok(chunk)
    });
    // It also takes a body for truncated if the first chunk and the end arrive in one poll: findings/multer-ready-end.sh.
    let pause = futures_util::stream::once(tokio::task::yield_now()).filter_map(|()| async { None });
    let mut parser = Multipart::new(bounded.chain(pause), boundary);
    let produced = |chunk: multer::Result<Bytes>| {
        unparsed.store(0, Ordering::Relaxed);
        chunk.map_err(|error| form_error(&error))
    };
    let mut json: Option<(DatabaseName, T, Bytes)> = None;
    let mut file = None;
    while let Some(field) = parser.next_field().await.map_err(|error| form_error(&error))? {
        unparsed.store(0, Ordering::Relaxed);
        match field.name() {
            Some("json") if json.is_none() => {
                let text = body::buffer_chunks(field.map(produced), None, JSON_BYTES_MAX, &mut ctx.body_memory).await?;
                let (db, parsed) = read(&body::utf8(&text)?)?;
                ctx.admit_to(Role::Writer, &db).await?;
                json = Some((db, parsed, text));
            }
            Some("file") if file.is_none() => {
                body::check_encoding(field.headers())?;
                let media_type = media_type(field.headers())?;
                let announced = announced_digest(field.headers())?;
                let db = json.as_ref().map(|(db, ..)| db).or(expected).and_then(|db| ctx.charged(db));
                let upload =
                    body::upload(field.map(produced), ctx.services(), db, ctx.shared.options.upload_max).await?;
                file = Some((upload, media_type, announced));
            }
            Some(name @ ("json" | "file")) => return Err(bad_request(format!("duplicate form part {name:?}"))),
            other => {
                let error = bad_request(format!("unknown form part {:?}", other.unwrap_or_default()));
                return Err(error.with_hint("expected the parts \"json\" and \"file\", in either order"));
            }
        }
    }
    let (db, json, text) = json.ok_or_else(|| bad_request("missing form part \"json\""))?;
    let (upload, media_type, announced) = file.ok_or_else(|| bad_request("missing form part \"file\""))?;
    let blob = upload.finish().await?;
    check_digest(announced, blob.digest)?;
    Ok(Received { db, json, text, blob, media_type })
}

fn form_error(error: &multer::Error) -> ApiError {
    match error {
        multer::Error::StreamReadFailed(cause) if let Some(error) = cause.downcast_ref::<ApiError>() => error.clone(),
        multer::Error::IncompleteFieldData { .. }
        | multer::Error::IncompleteHeaders
        | multer::Error::IncompleteStream => bad_request("truncated multipart body: the closing boundary is missing"),
        other => bad_request(format!("invalid multipart body: {other}")),
    }
}
