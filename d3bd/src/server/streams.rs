//! Streaming response bodies.

use std::sync::Mutex;

use bytes::Bytes;
use d3b::session::{KEEP_ALIVE_HEADER, KEEP_ALIVE_INTERVAL};
use d3b_replica::client::StreamContext;
use d3b_replica::{Permit, blocking_future};
use futures_util::future::BoxFuture;
use futures_util::{FutureExt as _, Stream, StreamExt as _};
use http_body_util::BodyExt as _;
use hyper::body::Body as _;
use hyper::header::{CONTENT_LENGTH, CONTENT_TYPE, HeaderValue};
use warp::reply::{Reply, Response};

use super::memory::{Memory, SMALL, held};
use crate::api::message::{ResponseExt as _, respond};

/// Returns a streaming response. An error aborts the connection, which is the only way to signal an incomplete body
/// after a 200 status.
pub(crate) fn response(stream: impl Stream<Item = std::io::Result<Bytes>> + Send + 'static) -> Response {
    // Makes the stream `Sync`, as warp requires. It is only accessed through `&mut`.
    let mut stream = Mutex::new(Box::pin(stream));
    // Attributes the work of producing the body to the client's fair-share limit.
    let request = StreamContext::begin();
    let body = futures_util::stream::poll_fn(move |cx| {
        let stream = stream.get_mut().expect("the mutex is never locked, so it cannot be poisoned");
        request.work(|| stream.poll_next_unpin(cx))
    });
    warp::reply::stream(body).into_response()
}

/// Returns a buffered response whose memory is released as soon as it has been sent.
pub(crate) fn whole(content_type: &'static str, bytes: Vec<u8>, mut memory: Memory) -> Response {
    let length = bytes.len();
    // For a plain response, the dispatcher charges the memory or substitutes an error.
    if length <= SMALL || memory.grow(length).is_err() {
        return respond(content_type, bytes);
    }
    let mut response = self::response(futures_util::stream::once(std::future::ready(Ok(held(bytes, memory)))));
    response.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static(content_type));
    response.headers_mut().insert(CONTENT_LENGTH, length.into());
    response
}

/// Awaits a [`whole`] response whose body starts with JSON. If that takes long, responds early, and sends a space every
/// [`KEEP_ALIVE_INTERVAL`] until the body is ready. The work on a [large](crate::api::message::Head::is_large) request stays off the
/// async threads.
pub(crate) async fn with_keep_alive(
    content_type: &'static str,
    is_large: bool,
    mut pending: BoxFuture<'static, Response>,
) -> Response {
    if let Ok(response) = tokio::time::timeout(KEEP_ALIVE_INTERVAL, &mut pending).await {
        return response;
    }
    let request = StreamContext::begin();
    let pending = std::future::poll_fn(move |cx| request.work(|| pending.poll_unpin(cx)));
    let body = async move {
        let response = if is_large { blocking_future(pending).await? } else { pending.await };
        // `whole` has found no memory for it, and the dispatcher can no longer substitute an error.
        if response.body().size_hint().lower() > SMALL as u64 {
            return Err(std::io::ErrorKind::OutOfMemory.into());
        }
        Ok(response.into_body().collect().await.map_err(std::io::Error::other)?.to_bytes())
    };
    let chunks = futures_util::stream::unfold(Some(body.boxed()), |body| async {
        let mut body = body?;
        Some(match tokio::time::timeout(KEEP_ALIVE_INTERVAL, &mut body).await {
            Ok(bytes) => (bytes, None),
            Err(_) => (Ok(Bytes::from_static(b" ")), Some(body)),
        })
    });
    self::response(chunks)
        .with_header("content-type", content_type)
        .with_header(KEEP_ALIVE_HEADER, "1")
        .with_header("x-accel-buffering", "no")
}

/// Holds `permit` until the response, whose length is known, has been sent.
pub(crate) fn holding(permit: Permit, length: u64, response: Response) -> Response {
    let (mut parts, body) = response.into_parts();
    // HTTP/2 drops the body as soon as it has queued the last chunk.
    let permit = std::sync::Arc::new(permit);
    let hold = move |bytes| held(bytes, std::sync::Arc::clone(&permit));
    let chunks = body.into_data_stream().map(move |chunk| chunk.map(&hold).map_err(std::io::Error::other));
    parts.headers.insert(CONTENT_LENGTH, length.into());
    Response::from_parts(parts, self::response(chunks).into_body())
}

#[cfg(test)]
mod tests {
    use d3b::Client;
    use d3b_replica::PermitPool;

    use super::*;

    #[tokio::test]
    async fn queued_chunk_holds_the_permit_after_its_body_is_dropped() {
        let pool = PermitPool::new("KiB of memory", 512);
        let mut body = holding(pool.take(&Client::Host, 8).unwrap(), 4, "rows".into_response()).into_body();
        let chunk = body.frame().await.unwrap().unwrap();
        drop(body);
        assert_eq!(pool.taken(), 8);
        drop(chunk);
        assert_eq!(pool.taken(), 0);
    }
}
