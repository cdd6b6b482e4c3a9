//! Accounts for a message's memory while it is being received.

use std::io;
use std::pin::Pin;
use std::sync::OnceLock;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::task::{Context, Poll, ready};

use d3b::Client;
use d3b_replica::PermitPool;
use tokio::io::{AsyncRead, ReadBuf};

use crate::server::memory::{Memory, SMALL};

/// Header size of a client's ping or pong frame.
const CONTROL_HEAD: usize = 6;

#[derive(Default)]
pub(super) struct MessageMeter {
    /// Bytes read since the last complete message.
    received: AtomicUsize,
    /// Set by the first hello. Until then, only small messages are accepted.
    pub client: OnceLock<Client>,
}

impl MessageMeter {
    pub fn end_message(&self) {
        self.received.store(0, Ordering::Relaxed);
    }

    /// Discounts a ping or pong, which may be interleaved with the fragments of a message.
    pub fn end_control(&self, payload: &[u8]) {
        let rest = self.received.load(Ordering::Relaxed).saturating_sub(CONTROL_HEAD + payload.len());
        self.received.store(rest, Ordering::Relaxed);
    }
}

/// A reader that fails once the client reaches its memory limit.
pub(super) struct MeteredReader<'m, R> {
    pub inner: R,
    pub meter: &'m MessageMeter,
    pub pool: PermitPool,
    /// Covers the largest message so far, because the WebSocket read buffer never shrinks.
    pub memory: Option<Memory>,
}

impl<R: AsyncRead + Unpin> AsyncRead for MeteredReader<'_, R> {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buffer: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let MeteredReader { inner, meter, pool, memory } = &mut *self;
        let received = meter.received.load(Ordering::Relaxed);
        if received > SMALL {
            let client =
                meter.client.get().ok_or_else(|| io::Error::other("the first message must be a small hello"))?;
            memory.get_or_insert_with(|| Memory::new(pool, client.clone())).grow(received).map_err(io::Error::other)?;
        }
        let before = buffer.filled().len();
        ready!(Pin::new(inner).poll_read(cx, buffer))?;
        meter.received.fetch_add(buffer.filled().len() - before, Ordering::Relaxed);
        Poll::Ready(Ok(()))
    }
}
