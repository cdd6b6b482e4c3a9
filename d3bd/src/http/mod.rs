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

mod access;
mod accounts;
mod address;
mod admin;
mod backup;
mod body;
mod call;
mod changes;
mod cluster;
mod console;
mod db;
mod encode;
mod feeds;
mod follow;
mod hrana;
mod http2;
mod idle;
mod io;
mod log;
mod media;
mod memory;
mod metrics;
mod multipart;
mod openapi;
mod operation;
mod operations;
mod pages;
mod parameters;
mod passwords;
mod problem;
mod protobuf;
mod proxies;
mod query;
mod range;
mod raw;
mod relay;
mod results;
mod routes;
mod server;
mod service;
mod shape;
mod shape_token;
mod sinks;
mod statement;
mod streams;
mod tls;
mod transactions;
mod upgrade;

pub use self::address::Addressing;
pub use self::pages::AllowedPages;
pub use self::proxies::Proxies;
pub use self::server::{HttpOptions, serve};
