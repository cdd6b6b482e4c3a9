//! The daemon `d3bd`: HTTP, settings and signals around one replica (`d3b_replica`), and a demo cluster.

pub mod cert;
pub mod cli;
pub mod config;
pub mod daemon;
mod default_key;
pub mod demo;
pub mod http;
pub mod logging;
mod systemd;
