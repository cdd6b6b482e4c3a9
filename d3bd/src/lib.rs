//! The `d3bd` daemon: the HTTP server, configuration and signal handling around one replica (`d3b_replica`), plus the
//! demo cluster.

mod alerts;
mod api;
mod auth;
pub mod cert;
pub mod cli;
pub mod config;
pub mod daemon;
mod default_key;
pub mod demo;
mod encode;
mod hrana;
pub mod kubernetes;
pub mod logging;
pub mod membership;
mod reload;
pub mod server;
mod shapes;
mod systemd;
mod webhooks;

/// The result of handling a request, unless another error type is given.
type Result<T, E = d3b::ApiError> = std::result::Result<T, E>;

/// The error for invalid input from a client.
fn bad_request(detail: impl std::fmt::Display) -> d3b::ApiError {
    d3b::ApiError::new(d3b::Code::BadRequest, detail)
}
