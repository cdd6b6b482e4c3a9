//! A load generator in which a few threads drive many clients, each with its own connection.
//!
//! The generator may run on the same machine as the servers it measures, so requests must be cheap. Each thread runs
//! one event loop over non-blocking sockets and reuses its buffers. The generator also reports its own CPU time.
//!
//! The event loop ([`load`]) handles only HTTP/1.1 and timing. A [`Workload`] builds requests and checks responses.
//! [`d3b::D3b`] is the workload for d3bd, and `tests/bench/peers` has workloads for other systems. [`command`] is
//! the `d3b-bench` program.
//!
//! * In a *closed loop*, each client sends its next request when the previous one completes.
//! * In an *open loop*, requests are scheduled at a fixed rate regardless of response times. Latency is measured from
//!   the scheduled time, so a server stall shows up in every request it delays. This avoids coordinated omission.
//!
//! Latency includes retries, and is recorded for operations that start, or are due, within the measurement window.
//! Throughput counts the operations that complete within it.

pub mod command;
pub mod d3b;
pub mod ledger;
pub mod load;
pub mod measure;
pub mod mix;
pub mod tpcb;
pub mod verify;
pub mod work;

mod connection;
mod response;
mod schedule;
mod timer;

pub use connection::{LoadTarget, Tls};
pub use ledger::{Ledger, Tally};
pub use load::{LoadPlan, run};
pub use measure::{Latency, LoadOutcome};
pub use response::HttpResponse;
pub use work::{Lost, ResponseVerdict, WorkKind, Workload};
