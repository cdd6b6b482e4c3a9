//! `d3bctl`, the command line of d3b. It uses the HTTP API of d3bd and nothing else of it.
//!
//! [`cli`] parses the command line, [`config`] validates the global options, and [`cmd`] runs the command. [`bench`] is the
//! load generator, which the benchmarks in `tests/` use too.

pub mod bench;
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

#[cfg(test)]
mod tests;
