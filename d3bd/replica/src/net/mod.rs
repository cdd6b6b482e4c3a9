//! Networking between replicas: the peer transport, its HTTP service, TLS and joining a cluster.

pub mod handshakes;
pub mod http_client;
pub(crate) mod peer;
pub mod tls;
