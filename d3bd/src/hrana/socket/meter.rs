//! Counts the memory of a message while it arrives.

use std::io;
use std::pin::Pin;
use std::sync::OnceLock;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::task::{Context, Poll, ready};

use d3b::Client;
use d3b_replica::Shares;
use tokio::io::{AsyncRead, ReadBuf};

use crate::server::memory::{Memory, SMALL};

/// The bytes before the payload of a client's ping or pong.
const CONTROL_HEAD: usize = 6;

#[derive(Default)]
pub(super) struct MessageMeter {
    /// Bytes that were read since the last complete message.
    received: AtomicUsize,
    /// Set by the first hello. Until then a message must be small.
    pub client: OnceLock<Client>,
}

impl MessageMeter {
    pub fn end_message(&self) {
        self.received.store(0, Ordering::Relaxed);
    }

    /// Forgets a ping or pong. It may have come between the parts of a message.
    pub fn end_control(&self, payload: &[u8]) {
        let rest = self.received.load(Ordering::Relaxed).saturating_sub(CONTROL_HEAD + payload.len());
        self.received.store(rest, Ordering::Relaxed);
    }
}

/// A reader that fails if its client has no memory left.
pub(super) struct MeteredReader<'m, R> {
    pub inner: R,
    pub meter: &'m MessageMeter,
    pub shares: Shares,
    /// For the largest message so far, because the buffer of a WebSocket never shrinks.
    pub memory: Option<Memory>,
}

impl<R: AsyncRead + Unpin> AsyncRead for MeteredReader<'_, R> {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buffer: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let MeteredReader { inner, meter, shares, memory } = &mut *self;
        let received = meter.received.load(Ordering::Relaxed);
        if received > SMALL {
            let client =
                meter.client.get().ok_or_else(|| io::Error::other("the first message must be a small hello"))?;
            memory
                .get_or_insert_with(|| Memory::new(shares, client.clone()))
                .grow(received)
                .map_err(io::Error::other)?;
        }
        let before = buffer.filled().len();
        ready!(Pin::new(inner).poll_read(cx, buffer))?;
        meter.received.fetch_add(buffer.filled().len() - before, Ordering::Relaxed);
        Poll::Ready(Ok(()))
    }
}
