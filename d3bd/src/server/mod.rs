//! The HTTP server. It depends only on the `d3b` types and a replica's [`Services`](d3b_replica::Services), not on Paxos or
//! SQLite.
//!
//! A request passes through these stages:
//!
//! 1. `listener` accepts the connection and enforces connection limits. For HTTPS, `tls` performs the handshake, and
//!    `http2` serves clients that negotiate HTTP/2.
//! 2. `service` identifies the client (`proxies`), rewrites libsql URLs (`addressing`) and assigns a request ID. It
//!    later formats errors and records metrics.
//! 3. The warp filter in `dispatch` matches a route from `api`, applies the `cors` checks, and authorizes the request
//!    with `auth`.
//! 4. The route's handler runs. If this replica cannot currently serve the database, `relay` forwards the request to a
//!    peer.
//!
//! `upgrade` turns a connection into a WebSocket. `hrana::socket` then converts each message into a request that starts
//! at stage 3.

pub(crate) mod addressing;
pub(crate) mod body;
pub(crate) mod cors;
mod dispatch;
pub(crate) mod error;
pub(crate) mod http2;
pub(crate) mod idle;
mod inbound;
pub(crate) mod listener;
pub(crate) mod memory;
pub(crate) mod metrics;
pub(crate) mod options;
pub(crate) mod proxies;
pub(crate) mod relay;
mod repoll;
pub(crate) mod service;
pub(crate) mod streams;
pub(crate) mod tls;
pub(crate) mod upgrade;

pub use self::addressing::Addressing;
pub use self::cors::CorsPolicy;
pub use self::options::HttpOptions;
pub use self::proxies::Proxies;
