//! Client TLS handshakes. They have their own concurrency limit and timeout, and do not hold a connection permit.

use std::io;
use std::net::SocketAddr;
use std::os::fd::AsRawFd as _;
use std::sync::Arc;
use std::time::Duration;

use d3b_replica::handshakes::Handshakes;
use d3b_replica::tls::Certificates;
use tokio::net::TcpStream;
use tokio::task::JoinSet;
use tokio_rustls::TlsStream;
use tokio_util::sync::CancellationToken;

use super::idle::{REQUEST_GRACE, grace_period};

/// Maximum concurrent handshakes. Beyond that, the oldest is aborted.
const HANDSHAKES_MAX: usize = 512;
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);
/// The first byte of every TLS connection: the handshake record type.
const TLS_FIRST_BYTE: u8 = 22;

/// The protocol that a client turned out to use.
pub(crate) enum Negotiated {
    Tls(Box<TlsStream<TcpStream>>),
    /// Not TLS, probably plain HTTP. No bytes have been consumed.
    Plain(TcpStream),
}

/// Runs handshakes concurrently.
pub(crate) struct TlsAcceptor {
    limiter: Handshakes,
    tasks: JoinSet<io::Result<Negotiated>>,
    /// Once this is cancelled, handshakes have [`REQUEST_GRACE`] left.
    drain: CancellationToken,
}

impl TlsAcceptor {
    pub(crate) fn new(drain: CancellationToken) -> TlsAcceptor {
        TlsAcceptor { limiter: Handshakes::new(HANDSHAKES_MAX), tasks: JoinSet::new(), drain }
    }

    pub(crate) fn begin(&mut self, stream: TcpStream, address: SocketAddr, certificates: &Arc<Certificates>) {
        if let Some(address) = self.limiter.evict_if_full() {
            tracing::debug!(%address, "too many concurrent TLS handshakes; aborted the oldest");
        }
        let certificates = Arc::clone(certificates);
        let drain = self.drain.clone();
        let handshake = async move {
            let socket = stream.as_raw_fd();
            let closing = async {
                drain.cancelled().await;
                grace_period(socket, REQUEST_GRACE).await;
            };
            tokio::select! {
                biased;
                negotiated = tokio::time::timeout(HANDSHAKE_TIMEOUT, negotiate(stream, &certificates)) => negotiated?,
                () = closing => Err(io::ErrorKind::TimedOut.into()),
            }
        };
        self.limiter.add(address, self.tasks.spawn(handshake));
    }

    /// Waits for the next completed handshake. Clients whose handshake fails are dropped. Returns `None` if no handshake
    /// is in progress.
    pub(crate) async fn next(&mut self) -> Option<Negotiated> {
        loop {
            match self.tasks.join_next().await? {
                Ok(Ok(client)) => return Some(client),
                Ok(Err(error)) => {
                    let reason = d3b::tls::error_in(&error).map_or_else(|| error.to_string(), d3b::tls::describe);
                    tracing::debug!(reason, "TLS handshake failed");
                }
                // The handshake was aborted.
                Err(_) => {}
            }
        }
    }
}

async fn negotiate(stream: TcpStream, certificates: &Certificates) -> io::Result<Negotiated> {
    let mut first = [0];
    if stream.peek(&mut first).await? == 1 && first[0] != TLS_FIRST_BYTE {
        return Ok(Negotiated::Plain(stream));
    }
    Ok(Negotiated::Tls(Box::new(certificates.accept(stream).await?)))
}
