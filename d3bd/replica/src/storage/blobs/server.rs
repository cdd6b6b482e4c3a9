//! The peer endpoint for blobs: `GET /blobs/SHA256`, optionally with `Range: bytes=FROM-` or `bytes=FROM-LAST`.

use std::io;

use bytes::Bytes;
use d3b::{BlobReference, Digest};
use futures_util::TryStreamExt as _;
use http_body_util::combinators::UnsyncBoxBody;
use http_body_util::{BodyExt as _, Empty, StreamBody};
use hyper::body::Frame;
use hyper::header::{CONTENT_LENGTH, CONTENT_RANGE, RANGE};
use hyper::{Method, Request, Response, StatusCode};

use super::{BlobStore, blob_stream};
use crate::tasks::blocking::blocking;

pub type BlobBody = UnsyncBoxBody<Bytes, io::Error>;

pub fn status(status: StatusCode) -> Response<BlobBody> {
    let body = Empty::new().map_err(|never| match never {}).boxed_unsync();
    let mut response = Response::new(body);
    *response.status_mut() = status;
    response
}

/// Handles a blob request, and passes its digest to `on_served`.
pub async fn handle_request(
    request: Request<hyper::body::Incoming>,
    store: BlobStore,
    on_served: impl FnOnce(&Digest),
) -> Result<Response<BlobBody>, StatusCode> {
    if request.method() != Method::GET {
        return Err(StatusCode::METHOD_NOT_ALLOWED);
    }
    let digest = request.uri().path().strip_prefix("/blobs/").and_then(|name| name.parse::<Digest>().ok());
    let digest = digest.ok_or(StatusCode::NOT_FOUND)?;
    on_served(&digest);
    let opening = store.clone();
    let failed = |error: io::Error| match error.kind() {
        // A blob that turns out to be corrupt has been set aside.
        io::ErrorKind::NotFound | io::ErrorKind::InvalidData => StatusCode::NOT_FOUND,
        _ => StatusCode::INTERNAL_SERVER_ERROR,
    };
    let opened = blocking(move || opening.open_file(&digest).and_then(|file| Ok((file.metadata()?.len(), file))));
    let (size, file) = opened.await.map_err(io::Error::from).flatten().map_err(failed)?;
    let (from, length) = range(&request, size).ok_or(StatusCode::RANGE_NOT_SATISFIABLE)?;
    assert!(from + length <= size, "reading past the end would set an intact blob aside");
    let stream = blob_stream(&store, file, BlobReference { digest, size }, from, length).await.map_err(failed)?;
    let body = StreamBody::new(stream.map_ok(Frame::data)).boxed_unsync();
    let mut response = Response::new(body);
    response.headers_mut().insert(CONTENT_LENGTH, length.into());
    if length < size {
        let last = (from + length).saturating_sub(1);
        *response.status_mut() = StatusCode::PARTIAL_CONTENT;
        let value = format!("bytes {from}-{last}/{size}");
        response.headers_mut().insert(CONTENT_RANGE, value.try_into().expect("digits are a valid header value"));
    }
    Ok(response)
}

/// Returns the offset and length of the requested range, defaulting to the whole blob. Returns `None` if the range is
/// not satisfiable.
fn range(request: &Request<hyper::body::Incoming>, size: u64) -> Option<(u64, u64)> {
    let Some(value) = request.headers().get(RANGE) else { return Some((0, size)) };
    let (from, last) = value.to_str().ok()?.strip_prefix("bytes=")?.split_once('-')?;
    let from: u64 = from.parse().ok()?;
    let end = if last.is_empty() { size } else { last.parse::<u64>().ok()?.checked_add(1)?.min(size) };
    (from <= end).then(|| (from, end - from))
}
