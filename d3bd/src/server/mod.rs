//! The HTTP API: routes, bodies and encodings. It uses the common vocabulary of the crate `d3b` and the
//! [`Handle`](d3b_replica::Handle) of a replica, and knows nothing of Paxos, SQLite or peers.
//!
//! A request passes through these steps:
//!
//! 1. `server` accepts connections, bounds their number, and closes them when the daemon stops. With HTTPS, `tls` runs
//!    the handshake before, and `http2` serves the clients that choose that protocol.
//! 2. `service` finds out with `proxies` who has sent the request, checks with `pages` that no foreign web page did,
//!    assigns a request id, and writes out problems.
//! 3. `address` completes the path for clients of libsql, `routes` finds the operation, and
//!    `access` refuses it to those who may not use it.
//! 4. The handler of the operation runs, in the module of the resource. If this replica must not answer for the database now,
//!    `relay` has another replica do that.
//!
//! After `upgrade`, a connection is a WebSocket. Each of its requests begins at step 3, see `hrana::socket`.

pub(crate) mod addressing;
pub(crate) mod body;
pub(crate) mod cors;
mod dispatch;
pub(crate) mod error;
pub(crate) mod http2;
pub(crate) mod idle;
mod inbound;
pub(crate) mod io;
pub(crate) mod listener;
pub(crate) mod memory;
pub(crate) mod metrics;
pub(crate) mod proxies;
pub(crate) mod relay;
pub(crate) mod service;
pub(crate) mod streams;
pub(crate) mod tls;
pub(crate) mod upgrade;

pub use self::addressing::Addressing;
pub use self::cors::AllowedPages;
pub use self::listener::{HttpOptions, serve};
pub use self::proxies::Proxies;
