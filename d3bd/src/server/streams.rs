//! Streaming response bodies.

use std::sync::Mutex;

use bytes::Bytes;
use d3b_replica::Permit;
use d3b_replica::client::StreamContext;
use futures_util::{Stream, StreamExt as _};
use http_body_util::BodyExt as _;
use hyper::header::{CONTENT_LENGTH, CONTENT_TYPE, HeaderValue};
use warp::reply::{Reply, Response};

use super::memory::{Memory, SMALL, held};
use crate::api::context::respond;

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
