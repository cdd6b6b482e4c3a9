//! TLS handshakes of clients. They are bounded in number and time, and take no place of a connection.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use d3b_replica::handshakes::Handshakes;
use d3b_replica::tls::Certificates;
use tokio::net::TcpStream;
use tokio::task::JoinSet;
use tokio_rustls::TlsStream;

/// How many handshakes may be under way. For a further one, the oldest is given up.
const HANDSHAKES_MAX: usize = 512;
/// How long a handshake may take.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);
/// The first byte of every TLS connection: the type of a record with a handshake.
const TLS_FIRST_BYTE: u8 = 22;

/// What a client has turned out to speak.
pub(crate) enum Spoken {
    Tls(Box<TlsStream<TcpStream>>),
    /// It speaks something else, probably plain HTTP. Nothing was read from it.
    Plain(TcpStream),
}

/// The handshakes under way.
pub(crate) struct Securing {
    bounds: Handshakes,
    tasks: JoinSet<io::Result<Spoken>>,
}

impl Securing {
    pub(crate) fn new() -> Securing {
        Securing { bounds: Handshakes::new(HANDSHAKES_MAX), tasks: JoinSet::new() }
    }

    pub(crate) fn begin(&mut self, stream: TcpStream, address: SocketAddr, certificates: &Arc<Certificates>) {
        if let Some(address) = self.bounds.make_room() {
            tracing::debug!(%address, "too many TLS handshakes are under way, so the oldest one was given up");
        }
        let certificates = Arc::clone(certificates);
        let handshake = async move {
            tokio::time::timeout(HANDSHAKE_TIMEOUT, secure(stream, &certificates))
                .await
                .unwrap_or_else(|late| Err(late.into()))
        };
        self.bounds.add(address, self.tasks.spawn(handshake));
    }

    /// Waits for the next client that is ready. Clients whose handshake fails are gone.
    pub(crate) async fn next(&mut self) -> Spoken {
        loop {
            match self.tasks.join_next().await {
                Some(Ok(Ok(client))) => return client,
                Some(Ok(Err(error))) => {
                    let problem = d3b::tls::error_in(&error).map_or_else(|| error.to_string(), d3b::tls::describe);
                    tracing::debug!(problem, "a TLS handshake failed");
                }
                // It was given up.
                Some(Err(_)) => {}
                None => std::future::pending().await,
            }
        }
    }
}

async fn secure(stream: TcpStream, certificates: &Certificates) -> io::Result<Spoken> {
    let mut first = [0];
    if stream.peek(&mut first).await? == 1 && first[0] != TLS_FIRST_BYTE {
        return Ok(Spoken::Plain(stream));
    }
    Ok(Spoken::Tls(Box::new(certificates.accept(stream).await?)))
}
