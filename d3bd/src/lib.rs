//! The daemon `d3bd`: HTTP, settings and signals around one replica (`d3b_replica`), and a demo cluster.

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
pub mod logging;
pub mod server;
mod shapes;
mod systemd;
mod webhooks;
