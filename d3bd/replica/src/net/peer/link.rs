//! The outgoing connection to one peer, which carries this replica's messages.

use std::io::ErrorKind;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use d3b::ReplicaId;
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _, WriteHalf};
use tokio::net::TcpStream;
use tokio::net::tcp::OwnedWriteHalf;
use tokio::sync::mpsc;
use tokio_util::either::Either;

use super::handshake::{ConnectionPurpose, HandshakeError};
use super::rejections::Who;
use super::{FrameSink, LineEnd, NetworkState, PeerEvent, PeerStream};

/// How many messages, and about how many bytes of them, are copied into one write. Much more may wait for a peer that
/// was away, and must not be copied as a whole.
const WRITTEN_AT_ONCE: usize = 1_024;
const WRITTEN_BYTES: usize = 1 << 20;
/// A peer that takes not a single byte for this long is disconnected.
const WRITE_TIMEOUT: Duration = Duration::from_secs(10);
/// Back-off between attempts to connect: the first pause, and the longest. The longest is short, because nothing tells
/// us when the peer is back, and an attempt costs only a few packets.
const RECONNECT_MIN: Duration = Duration::from_millis(25);
const RECONNECT_MAX: Duration = Duration::from_millis(250);

/// The receiving end of the queue of one peer.
pub(super) struct QueueReceiver {
    pub(super) waiting: mpsc::UnboundedReceiver<Vec<u8>>,
    pub(super) bytes: Arc<AtomicUsize>,
    pub(super) line: Arc<Mutex<FrameSink>>,
}

impl QueueReceiver {
    /// Tells senders how to write to the new connection, or with `None` that there is none.
    fn open(&self, connection: Option<LineEnd>) {
        self.line.lock().expect("no panic while held").connection = connection;
    }

    fn drain(&mut self) {
        while let Ok(frames) = self.waiting.try_recv() {
            self.bytes.fetch_sub(frames.len(), Ordering::AcqRel);
        }
    }
}

/// Keeps a connection to one peer, and writes to it what is in the queue.
pub(super) async fn keep_connected(shared: Arc<NetworkState>, to: ReplicaId, address: String, mut end: QueueReceiver) {
    let mut pause = RECONNECT_MIN;
    loop {
        let connected = shared.connect(to, ConnectionPurpose::Messages).await;
        // A new link may have taken the place of this one. And after a refused version, the next attempt tells more.
        if !end.waiting.is_closed() && !matches!(connected, Err(HandshakeError::Version { .. })) {
            // The other side may have chosen the text, which reaches terminals.
            let failure = connected.as_ref().err().map(|error| error.to_string().replace(char::is_control, " "));
            (shared.events)(PeerEvent::Dialed { peer: to, address: address.clone(), failure });
        }
        match connected {
            Ok(stream) => {
                tracing::debug!(peer = %to, "connected");
                pause = RECONNECT_MIN;
                // Messages that waited for a connection are stale. The driver repeats what is still needed.
                end.drain();
                if !write_all(stream, &mut end).await {
                    return;
                }
                tracing::debug!(peer = %to, "disconnected");
                // The peer's process may be replaced by one of another version.
                shared.forget_version(to);
                (shared.events)(PeerEvent::Reset { replica: to });
            }
            Err(error) => {
                match &error {
                    HandshakeError::Frame(error) => tracing::debug!(peer = %to, %error, "cannot connect"),
                    error => shared.complain(Who::Replica(to), None, error),
                }
                if !error.is_silence() {
                    (shared.events)(PeerEvent::Reset { replica: to });
                }
            }
        }
        tokio::select! {
            () = tokio::time::sleep(jittered(pause)) => {}
            () = shared.came(to) => {}
        }
        end.drain();
        if end.waiting.is_closed() {
            return;
        }
        pause = (pause * 2).min(RECONNECT_MAX);
    }
}

/// A random time between half of the pause and all of it, so that replicas that lost a peer together do not all dial it
/// at the same moment.
fn jittered(pause: Duration) -> Duration {
    let mut chance = [0];
    // Without randomness, the longest.
    let part = getrandom::fill(&mut chance).map_or(u32::from(u8::MAX), |()| u32::from(chance[0]));
    pause / 2 + pause / 2 * part / u32::from(u8::MAX)
}

/// Writes until the connection ends. False if the link was closed, so that there is nothing left to write.
async fn write_all(stream: PeerStream, end: &mut QueueReceiver) -> bool {
    let is_open = match stream {
        Either::Left(stream) => {
            let (incoming, outgoing) = stream.into_split();
            let outgoing = Arc::new(outgoing);
            end.open(Some(LineEnd::Direct(Arc::clone(&outgoing))));
            let outgoing: Either<_, WriteHalf<TcpStream>> = Either::Left(outgoing);
            write_what_waits(incoming, outgoing, end).await
        }
        Either::Right(stream) => {
            let (incoming, outgoing) = tokio::io::split(stream);
            end.open(Some(LineEnd::Queue));
            write_what_waits(incoming, Either::Right(outgoing), end).await
        }
    };
    end.open(None);
    is_open
}

async fn write_what_waits(
    mut incoming: impl AsyncRead + Unpin,
    mut outgoing: Either<Arc<OwnedWriteHalf>, impl AsyncWrite + Unpin>,
    end: &mut QueueReceiver,
) -> bool {
    let mut frames = Vec::new();
    let mut buffer = Vec::new();
    loop {
        let mut nothing = [0; 1];
        tokio::select! {
            count = end.waiting.recv_many(&mut frames, WRITTEN_AT_ONCE) => {
                if count == 0 {
                    return false;
                }
            }
            // The peer never sends anything on this connection. A read ends as soon as its process dies.
            _ = incoming.read(&mut nothing) => return true,
        }
        let mut taken = frames.drain(..).peekable();
        while let Some(frame) = taken.next() {
            buffer.extend_from_slice(&frame);
            drop(frame);
            if buffer.len() < WRITTEN_BYTES && taken.peek().is_some() {
                continue;
            }
            let written = match &mut outgoing {
                Either::Left(connection) => write_steadily(connection, &buffer).await,
                Either::Right(connection) => encrypt_steadily(connection, &buffer).await,
            };
            end.bytes.fetch_sub(buffer.len(), Ordering::AcqRel);
            if !written {
                end.bytes.fetch_sub(taken.map(|frame| frame.len()).sum(), Ordering::AcqRel);
                return true;
            }
            buffer.clear();
        }
        if buffer.capacity() > 4 << 20 {
            buffer = Vec::new();
        }
    }
}

/// Writes everything, however long it takes, as long as the peer accepts some bytes within each [`WRITE_TIMEOUT`]. A
/// bound for the whole would disconnect peers behind a slow network. False if the connection cannot be used any more.
async fn write_steadily(connection: &OwnedWriteHalf, mut bytes: &[u8]) -> bool {
    while !bytes.is_empty() {
        match tokio::time::timeout(WRITE_TIMEOUT, connection.writable()).await {
            Ok(Ok(())) => {}
            Ok(Err(_)) | Err(_) => return false,
        }
        match connection.try_write(bytes) {
            Ok(written) if written > 0 => bytes = &bytes[written..],
            Err(error) if error.kind() == ErrorKind::WouldBlock => {}
            Ok(_) | Err(_) => return false,
        }
    }
    true
}

/// The same for a connection with TLS.
async fn encrypt_steadily(connection: &mut (impl AsyncWrite + Unpin), mut bytes: &[u8]) -> bool {
    while !bytes.is_empty() {
        match tokio::time::timeout(WRITE_TIMEOUT, connection.write(bytes)).await {
            Ok(Ok(written)) if written > 0 => bytes = &bytes[written..],
            Ok(_) | Err(_) => return false,
        }
    }
    // What is encrypted and not sent yet is at most a few records.
    matches!(tokio::time::timeout(WRITE_TIMEOUT, connection.flush()).await, Ok(Ok(())))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_slow_peer_stays_connected_and_a_closed_connection_is_noticed() {
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let here = TcpStream::connect(listener.local_addr().unwrap()).await.unwrap();
        let mut there = listener.accept().await.unwrap().0;
        // More than the buffers of the kernel hold.
        let bytes = vec![7; 32 << 20];
        let length = bytes.len();
        let slow = async move {
            let mut heard = 0;
            let mut piece = vec![0; 100_000];
            while heard < length {
                tokio::task::yield_now().await;
                heard += there.read(&mut piece).await.unwrap();
            }
            drop(there);
        };
        let (_incoming, outgoing) = here.into_split();
        let (written, ()) = tokio::join!(write_steadily(&outgoing, &bytes), slow);
        assert!(written);
        assert!(!write_steadily(&outgoing, &bytes).await);
    }
}
