//! SQLite as d3b needs it: deterministic, resource-limited, and strict about disk failures. This crate does not know
//! d3b's internal tables; it only keeps users away from their reserved name prefix.
//!
//! * [`connection`] opens files, and `storage` reads and writes them.
//! * `statement` prepares, authorizes and binds statements. [`text`] inspects SQL before SQLite parses it. [`rejection`]
//!   and [`error`] classify errors.
//! * [`context`] holds the state around running SQL: its limits, clock and random values.
//! * [`functions`] adds SQL functions, and replaces those that are nondeterministic or unbounded.
//! * `schema` handles schema objects that need special care.
//!
//! The SQLite patches add hooks to the bundled SQLite that call into this crate.

pub mod connection;
pub mod context;
pub mod error;
pub mod functions;
pub mod patches;
pub mod rejection;
mod schema;
mod statement;
mod storage;
#[cfg(feature = "testing")]
pub mod testing;
pub mod text;

pub use context::{client_functions, heap, limits, metered, random, reservation, rowids, runs, time_slice, txid};
pub use schema::{full_text, indexes, missing};
pub use statement::{arguments, commit_check, counters, guard, modules, prepare, program, quick};
pub use storage::{checksum, disk_space, pages, records, vfs, wal};

// Some limits count the sizes of SQLite's structures, and every replica must reach them at the same point.
const _: () = assert!(usize::BITS == 64, "d3bd needs a 64-bit target");

/// Whether the limits are lowered so that ordinary test statements reach them.
fn has_low_limits() -> bool {
    #[cfg(feature = "testing")]
    return testing::LOW_LIMITS.load(std::sync::atomic::Ordering::Relaxed);
    #[cfg(not(feature = "testing"))]
    false
}
