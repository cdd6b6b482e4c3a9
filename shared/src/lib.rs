//! Types shared by the d3b daemon, CLI and tests: IDs, operations and their outcomes, HTTP API bodies, and error codes.
//!
//! Only [`fs`], [`backoff`], [`thread`], [`client`], [`links`], [`marker`] and [`tls`] do I/O or wait. The last four require the `client` feature.

#![warn(missing_docs)]

#[cfg(feature = "client")]
pub mod client;
#[cfg(feature = "mutants")]
pub mod mutants;

pub mod api;
pub mod operation;
pub mod script;
pub mod session;
pub mod sql;

mod error;
mod ids;
mod util;
mod values;

pub use api::shape;
#[cfg(feature = "client")]
pub use client::{links, marker, tls};
pub use ids::position;
pub use operation::{access, command, entry, lineage, restore, sink};
pub use util::{backoff, effort, fair_share, fs, pools, sync, thread, time};
pub use values::{csv, functions, json};

pub use error::rejection::{Effect, Reason, Rejection};
pub use error::{ApiError, ApiErrorBody, Code, InvalidId, Retry};
pub use ids::digest::{Digest, Hasher, first_fingerprint};
pub use ids::{
    AccountName, ClusterId, DatabaseId, DatabaseName, DiskId, FileId, IdempotencyKey, ReplicaId, Slot, SqliteVersion,
};
pub use operation::access::{AccessChange, Author, Identity, Rights, Role};
pub use operation::command::{Command, Origin, Serial, Ticket};
pub use operation::{
    Arguments, Batch, BlobReference, CatalogueChange, CatalogueOperation, Counters, DatabaseOperation, Expectation,
    InsertMode, KeyedOperation, MediaChange, NamedTimeZone, Operation, OperationResult, Outcome, ResultDigest,
    ResultParts, RowidRule, SettingsChange, Statement, StatementResult, Transaction, TransactionStep,
};
pub use util::encoding::EncodingError;
pub use util::fair_share::Client;
pub use util::random::random_bytes;
pub use util::splitmix::splitmix64;
pub use util::sync::lock;
pub use util::test_override::test_override;
pub use util::text::{percent_encoded, shortened, shortened_bytes, truncate_bytes};
pub use util::time::parse_duration;
pub use values::rows::{RowSink, RowUsage, SinkClosed, Value, ValueRef};
pub use values::time_zone::{TimeZone, TimeZoneTooLarge};

/// Marks a mutation point: evaluates to `true` if a test has enabled the named [`mutants::Mutant`].
///
/// `mutant!(any GROUP)` checks for any mutant in a group, such as `PAXOS`.
#[cfg(feature = "mutants")]
#[macro_export]
macro_rules! mutant {
    (any $group:ident) => {
        $crate::mutants::enabled().is_some_and(|mutant| $crate::mutants::Mutant::$group.contains(&mutant))
    };
    ($name:ident) => {
        matches!($crate::mutants::enabled(), Some($crate::mutants::Mutant::$name))
    };
}

/// Marks a mutation point, where tests can inject a bug. Always `false` without the `mutants` feature.
#[cfg(not(feature = "mutants"))]
#[macro_export]
macro_rules! mutant {
    ($($name:ident)+) => {
        false
    };
}

/// The write and read version in the SQLite header of a marker. SQLite must not read a file whose read version is above 2.
pub const MARKER_FORMAT_VERSION: u8 = 0xd3;
