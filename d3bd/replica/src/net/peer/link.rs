//! The outgoing message connection to one peer.

use std::os::fd::AsFd as _;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use d3b::ReplicaId;
use d3b::backoff::Backoff;
use d3b_driver::DialFailure;
use tokio::io::{AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _};
use tokio::sync::mpsc;
use tokio_util::either::Either;

use super::handshake::{ConnectionPurpose, HandshakeError};
use super::rejections::{Subject, warn};
use super::{LinkState, PeerEvent, PeerNetwork, PeerStream};

/// Maximum number of messages, and approximate number of bytes, per write. The backlog for a peer that was unreachable
/// can be much larger and must not be copied all at once.
const BATCH_MESSAGES_MAX: usize = 1_024;
const BATCH_BYTES: usize = 1 << 20;
/// A peer that accepts no data for this long is disconnected.
const WRITE_TIMEOUT: Duration = Duration::from_secs(10);
/// Initial and maximum reconnect backoff. The maximum is short because there is no signal when the peer comes back, and
/// an attempt costs only a few packets.
const RECONNECT_MIN: Duration = Duration::from_millis(25);
const RECONNECT_MAX: Duration = Duration::from_millis(250);

/// The receiving end of a peer's send queue.
pub(super) struct QueueReceiver {
    pub(super) waiting: mpsc::UnboundedReceiver<Vec<u8>>,
    pub(super) state: Arc<LinkState>,
}

impl QueueReceiver {
    /// Publishes the new connection to senders, or `None` when disconnected.
    fn open(&self, connection: Option<&PeerStream>) {
        let mut line = self.state.line.lock().expect("mutex poisoned");
        debug_assert_ne!(line.is_connected, connection.is_some(), "a link has one connection at a time");
        line.is_connected = connection.is_some();
        line.direct = match connection {
            Some(Either::Left(plain)) => plain.as_fd().try_clone_to_owned().ok().map(Into::into),
            Some(Either::Right(_)) | None => None,
        };
    }

    fn drain(&mut self) {
        while let Ok(frames) = self.waiting.try_recv() {
            let queued = self.state.bytes.fetch_sub(frames.len(), Ordering::AcqRel);
            debug_assert!(queued >= frames.len(), "frames are counted before they are queued");
        }
    }
}

/// Maintains a connection to one peer and writes queued frames to it.
pub(super) async fn keep_connected(network: Arc<PeerNetwork>, to: ReplicaId, address: String, mut end: QueueReceiver) {
    let mut backoff = Backoff::new(RECONNECT_MIN, RECONNECT_MAX);
    loop {
        let connected = network.connect(to, ConnectionPurpose::Messages).await;
        // Do not report if this link has been replaced, or after a version mismatch, where the next attempt is more
        // informative.
        if !end.waiting.is_closed() && !matches!(connected, Err(HandshakeError::Version { .. })) {
            // The text may be peer-controlled and ends up on terminals.
            let failure = connected.as_ref().err().map(|error| DialFailure {
                reason: error.to_string().replace(char::is_control, " "),
                is_duplicate: matches!(error, HandshakeError::Duplicate(_)),
            });
            (network.events)(PeerEvent::Dialed { peer: to, address: address.clone(), failure });
        }
        match connected {
            Ok((stream, reached)) => {
                tracing::debug!(peer = %to, "connected");
                backoff.reset();
                // Messages queued while disconnected are stale. The driver resends what is still needed.
                end.drain();
                end.open(Some(&stream));
                end.state.reached.send_replace(Some(reached));
                let is_open = write_queued(stream, &mut end).await;
                end.state.reached.send_replace(None);
                end.open(None);
                if !is_open {
                    return;
                }
                tracing::debug!(peer = %to, "disconnected");
                // The peer may restart with a different version.
                network.forget_version(to);
                (network.events)(PeerEvent::Reset(to));
            }
            Err(error) => {
                match &error {
                    HandshakeError::Frame(error) => tracing::debug!(peer = %to, %error, "cannot connect"),
                    // Another process has one of the two addresses. The driver reports this once if it lasts.
                    HandshakeError::Unassigned | HandshakeError::Unexpected(_) | HandshakeError::Duplicate(_) => {}
                    error => warn(Subject::Replica(to), error),
                }
                if !error.is_silence() {
                    (network.events)(PeerEvent::Reset(to));
                }
            }
        }
        tokio::select! {
            () = tokio::time::sleep(backoff.next_delay()) => {}
            () = network.came(to) => {}
        }
        end.drain();
        if end.waiting.is_closed() {
            return;
        }
    }
}

/// Writes until the connection ends. Returns `false` if the link itself was closed.
async fn write_queued(mut stream: PeerStream, end: &mut QueueReceiver) -> bool {
    let mut frames = Vec::new();
    let mut buffer = Vec::new();
    loop {
        let mut nothing = [0; 1];
        tokio::select! {
            count = end.waiting.recv_many(&mut frames, BATCH_MESSAGES_MAX) => {
                if count == 0 {
                    return false;
                }
            }
            // The peer never writes on this connection, so the read completes only when it disconnects.
            _ = stream.read(&mut nothing) => return true,
            () = end.state.doubted.notified() => return true,
        }
        let mut taken = frames.drain(..).peekable();
        while let Some(frame) = taken.next() {
            buffer.extend_from_slice(&frame);
            drop(frame);
            if buffer.len() < BATCH_BYTES && taken.peek().is_some() {
                continue;
            }
            let written = write_steadily(&mut stream, &buffer).await;
            let queued = end.state.bytes.fetch_sub(buffer.len(), Ordering::AcqRel);
            debug_assert!(
                queued >= buffer.len(),
                "frames are counted until written, or a direct write could pass them"
            );
            if !written {
                end.state.bytes.fetch_sub(taken.map(|frame| frame.len()).sum(), Ordering::AcqRel);
                return true;
            }
            buffer.clear();
        }
        if buffer.capacity() > 4 << 20 {
            buffer = Vec::new();
        }
    }
}

/// Writes all bytes, as long as the peer accepts some within each [`WRITE_TIMEOUT`]. An overall timeout would
/// disconnect peers on slow networks. Returns `false` if the connection is no longer usable.
async fn write_steadily(connection: &mut (impl AsyncWrite + Unpin), mut bytes: &[u8]) -> bool {
    while !bytes.is_empty() {
        match tokio::time::timeout(WRITE_TIMEOUT, connection.write(bytes)).await {
            Ok(Ok(written)) if written > 0 => bytes = &bytes[written..],
            Ok(_) | Err(_) => return false,
        }
    }
    // At most a few TLS records remain buffered.
    matches!(tokio::time::timeout(WRITE_TIMEOUT, connection.flush()).await, Ok(Ok(())))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn tolerates_slow_peer_and_detects_closed_connection() {
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let mut here = tokio::net::TcpStream::connect(listener.local_addr().unwrap()).await.unwrap();
        let mut there = listener.accept().await.unwrap().0;
        // Larger than the kernel's socket buffers.
        let bytes = vec![7; 32 << 20];
        let length = bytes.len();
        let slow = async move {
            let mut received = 0;
            let mut chunk = vec![0; 100_000];
            while received < length {
                tokio::task::yield_now().await;
                received += there.read(&mut chunk).await.unwrap();
            }
            drop(there);
        };
        let (written, ()) = tokio::join!(write_steadily(&mut here, &bytes), slow);
        assert!(written);
        assert!(!write_steadily(&mut here, &bytes).await);
    }
}
