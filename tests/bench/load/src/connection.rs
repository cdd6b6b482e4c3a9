//! A load client's non-blocking keep-alive connection.

use std::io::{self, Read as _, Write as _};
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use mio::net::TcpStream;
use mio::{Interest, Registry, Token};
use rustls::pki_types::ServerName;
use rustls::{ClientConfig, ClientConnection};

use super::response::Incoming;

/// Connections idle for this long are replaced. Must be shorter than d3bd's idle timeout.
const IDLE_MAX: Duration = Duration::from_secs(5);

/// A server to send load to.
#[derive(Debug, Clone)]
pub struct LoadTarget {
    pub address: SocketAddr,
    /// The value of the `Host` header.
    pub host: String,
    /// Path prefix for a reverse proxy. Usually empty.
    pub prefix: String,
    /// `None` for plain HTTP.
    pub tls: Option<Tls>,
}

/// TLS settings for a connection.
#[derive(Debug, Clone)]
pub struct Tls {
    pub config: Arc<ClientConfig>,
    /// The name to verify the server's certificate against.
    pub name: ServerName<'static>,
}

#[derive(Debug, Default)]
pub(super) struct LoadConnection {
    /// `None` while disconnected.
    stream: Option<TcpStream>,
    /// TLS session, or `None` for plain HTTP.
    tls: Option<Box<ClientConnection>>,
    /// Whether the TCP connection is established.
    connected: bool,
    /// The request, of which the first `sent` bytes have been sent.
    pub(super) out: Vec<u8>,
    pub(super) sent: usize,
    pub(super) incoming: Incoming,
    /// When the last bytes were received.
    used: Option<Instant>,
}

impl LoadConnection {
    /// Whether the next request can use this connection.
    pub(super) fn is_usable(&self, now: Instant) -> bool {
        self.stream.is_some() && self.used.is_some_and(|used| now.saturating_duration_since(used) < IDLE_MAX)
    }

    /// Closes any existing connection and starts a new one.
    pub(super) fn connect(&mut self, target: &LoadTarget, registry: &Registry, token: Token) -> io::Result<()> {
        self.close();
        let mut stream = TcpStream::connect(target.address)?;
        if let Some(Tls { config, name }) = &target.tls {
            let session = ClientConnection::new(Arc::clone(config), name.clone()).map_err(io::Error::other)?;
            self.tls = Some(Box::new(session));
        }
        registry.register(&mut stream, token, Interest::READABLE | Interest::WRITABLE)?;
        self.stream = Some(stream);
        Ok(())
    }

    pub(super) fn close(&mut self) {
        // Dropping the stream also deregisters it.
        self.stream = None;
        self.tls = None;
        self.connected = false;
        self.sent = 0;
        self.incoming.clear();
    }

    /// Whether the TCP connection is established.
    fn is_connected(&mut self) -> io::Result<bool> {
        let Some(stream) = &self.stream else { return Ok(false) };
        if self.connected {
            return Ok(true);
        }
        if let Some(error) = stream.take_error()? {
            return Err(error);
        }
        match stream.peer_addr() {
            Ok(_) => {
                stream.set_nodelay(true)?;
                self.connected = true;
                Ok(true)
            }
            Err(error) if error.kind() == io::ErrorKind::NotConnected => Ok(false),
            Err(error) => Err(error),
        }
    }

    /// Sends as much of the request as the socket accepts.
    pub(super) fn send(&mut self) -> io::Result<()> {
        if !self.is_connected()? {
            return Ok(());
        }
        let Some(stream) = &mut self.stream else { return Ok(()) };
        while self.sent < self.out.len() {
            let rest = &self.out[self.sent..];
            let written = match &mut self.tls {
                None => stream.write(rest),
                Some(tls) => rustls::Stream::new(&mut **tls, stream).write(rest),
            };
            match written {
                Ok(0) => return Err(io::ErrorKind::WriteZero.into()),
                Ok(count) => self.sent += count,
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => return Ok(()),
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                Err(error) => return Err(error),
            }
        }
        Ok(())
    }

    /// Reads the available bytes and returns true if the response is complete. Fails if the server closes the
    /// connection first.
    pub(super) fn receive(&mut self, now: Instant) -> io::Result<bool> {
        let Some(stream) = self.stream.as_mut().filter(|_| self.connected) else { return Ok(false) };
        loop {
            let spare = self.incoming.spare();
            let size = spare.len();
            let malformed = |error| io::Error::new(io::ErrorKind::InvalidData, error);
            let read = match &mut self.tls {
                None => stream.read(spare),
                Some(tls) => rustls::Stream::new(&mut **tls, stream).read(spare),
            };
            match read {
                Ok(0) if self.incoming.is_empty() => return Err(io::ErrorKind::UnexpectedEof.into()),
                Ok(0) => return self.incoming.parse(true).map_err(malformed),
                Ok(count) => {
                    self.used = Some(now);
                    self.incoming.filled(count);
                    if self.incoming.parse(false).map_err(malformed)? {
                        return Ok(true);
                    }
                    // A short read means the socket is drained. With TLS, only `WouldBlock` proves that.
                    if count < size && self.tls.is_none() {
                        return Ok(false);
                    }
                }
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => return Ok(false),
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                Err(error) => return Err(error),
            }
        }
    }

    /// Resets the connection for the next request.
    pub(super) fn finish_response(&mut self) {
        if self.incoming.closes() {
            self.close();
        } else {
            self.incoming.clear();
        }
        self.sent = 0;
    }
}
