//! `d3bctl`, the d3b command-line client. It talks to d3bd only through the HTTP API.
//!
//! [`cli`] parses the command line, [`config`] resolves the global options, and [`cmd`] runs the command. The load
//! generator in `tests/bench/load` shares the global options, the session and the output formats.

pub mod cli;
pub mod cmd;
pub mod completion;
pub mod config;
pub mod error;
pub mod output;
pub mod session;
pub mod signals;

mod sql;
mod transfer;

pub use sql::location::explain;

#[cfg(test)]
mod tests;
