//! Networking between replicas: the peer transport, its HTTP client and TLS.

pub(crate) mod addresses;
pub mod handshakes;
pub mod http_client;
pub(crate) mod peer;
pub mod tls;
