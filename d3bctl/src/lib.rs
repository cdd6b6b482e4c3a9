//! `d3bctl`, the command line of d3b. It uses the HTTP API of d3bd and nothing else of it.
//!
//! [`cli`] parses the command line, [`settings`] validates the global options, and [`cmd`] runs the command. [`bench`] is the
//! load generator, which the benchmarks in `tests/` use too.

pub mod bench;
pub mod cli;
pub mod cmd;
pub mod completion;
pub mod contexts;
pub mod error;
pub mod output;
pub mod report;
pub mod session;
pub mod settings;
pub mod signals;

mod arguments;
mod configuration;
mod credentials;
mod curl;
mod keywords;
mod logins;
mod names;
mod place;
mod progress;
mod results;
mod tables;
mod transfer;

#[cfg(test)]
mod tests;
