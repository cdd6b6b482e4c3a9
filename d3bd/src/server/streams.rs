//! Responses whose bodies are streams.

use std::pin::Pin;
use std::sync::Mutex;
use std::task::{Context, Poll};

use bytes::Bytes;
use d3b_replica::Share;
use d3b_replica::client::Answering;
use futures_util::{Stream, StreamExt as _};
use http_body_util::BodyExt as _;
use hyper::StatusCode;
use hyper::header::{CONTENT_LENGTH, CONTENT_TYPE, HeaderValue};
use warp::reply::{Reply, Response};

use super::memory::{Memory, SMALL, held};
use crate::api::context::respond;

/// A response whose body is produced while it is sent. An error cuts the connection. After a status of 200, that is the
/// only way to tell the client that the body is incomplete.
pub(crate) fn response(stream: impl Stream<Item = std::io::Result<Bytes>> + Send + 'static) -> Response {
    warp::reply::stream(StreamedBody { stream: Mutex::new(Box::pin(stream)), request: Answering::begin() })
        .into_response()
}

/// A response whose body is complete, and is freed as soon as it was sent.
pub(crate) fn whole(content_type: &'static str, bytes: Vec<u8>, mut memory: Memory) -> Response {
    let length = bytes.len();
    // The service charges a plain response itself, or replaces it with an error.
    if length <= SMALL || memory.grow(length).is_err() {
        return respond(StatusCode::OK, content_type, bytes);
    }
    let mut response = self::response(futures_util::stream::once(std::future::ready(Ok(held(bytes, memory)))));
    response.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static(content_type));
    response.headers_mut().insert(CONTENT_LENGTH, length.into());
    response
}

/// Keeps a share until the whole answer is sent, which has a known length.
pub(crate) fn holding(share: Share, length: u64, response: Response) -> Response {
    let (mut parts, body) = response.into_parts();
    let pieces = body.into_data_stream().map(move |piece| {
        let _ = &share;
        piece.map_err(std::io::Error::other)
    });
    parts.headers.insert(CONTENT_LENGTH, length.into());
    let mut response = self::response(pieces);
    (*response.status_mut(), *response.headers_mut()) = (parts.status, parts.headers);
    response
}

struct StreamedBody<S> {
    /// Makes the stream `Sync`, as warp demands. Only one thread at a time uses it, through an exclusive borrow, so the mutex
    /// is never locked.
    stream: Mutex<Pin<Box<S>>>,
    /// What is done for the rest of an answer uses the share of its client, too.
    request: Answering,
}

impl<S: Stream> Stream for StreamedBody<S> {
    type Item = S::Item;

    fn poll_next(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<S::Item>> {
        let StreamedBody { stream, request } = &mut *self;
        let stream = stream.get_mut().expect("a panic would have ended the body").as_mut();
        request.work(|| stream.poll_next(cx))
    }
}
