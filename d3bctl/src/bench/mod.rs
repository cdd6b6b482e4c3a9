//! A load generator: a few threads drive many clients, each with its own connection.
//!
//! The generator may share the machine with the servers that it measures, so a request must cost little: each thread has one
//! event loop over non-blocking sockets, and buffers are used again. The generator measures its own processor time too.
//!
//! The event loop ([`load`]) knows only HTTP/1.1 and time. A [`Workload`] makes the requests and checks the answers. That of d3bd is
//! [`d3b::D3b`]; the benchmarks in `tests/bench/peers` have others.
//!
//! * In a *closed loop*, each client sends its next request after the answer to the last one.
//! * In an *open loop*, requests are due at fixed times, however slow the answers are. The latency of a request counts from the
//!   time when it was due, so a stall of the server shows in all requests that it delays.
//!
//! The latency of an operation includes its retries. It is recorded for operations that begin, or are due, within the measured
//! time. The throughput counts operations that end within it.

pub mod d3b;
pub mod ledger;
pub mod load;
pub mod measure;
pub mod mix;
pub mod verify;
pub mod work;

mod answer;
mod connection;
mod schedule;
mod timer;

pub use answer::HttpAnswer;
pub use connection::{LoadTarget, Tls};
pub use ledger::{Ledger, Tally};
pub use load::{LoadPlan, run};
pub use measure::{Latency, LoadOutcome};
pub use work::{AnswerVerdict, Lost, WorkKind, Workload};
