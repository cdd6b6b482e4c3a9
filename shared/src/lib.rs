//! Types shared by the d3b daemon, CLI and tests: IDs, operations and their outcomes, HTTP API bodies, and error codes.
//!
//! Only [`fs`], [`backoff`], [`client`], [`marker`] and [`tls`] do I/O or wait. The last four require the `client` feature.

#![warn(missing_docs)]

#[cfg(feature = "client")]
pub mod backoff;
#[cfg(feature = "client")]
pub mod client;
#[cfg(feature = "client")]
pub mod marker;
#[cfg(feature = "mutants")]
pub mod mutants;
#[cfg(feature = "client")]
pub mod tls;

pub mod access;
pub mod api;
pub mod command;
pub mod csv;
pub mod entry;
pub mod fair_share;
pub mod fs;
pub mod functions;
pub mod json;
pub mod lineage;
pub mod operation;
pub mod position;
pub mod restore;
pub mod script;
pub mod session;
pub mod shape;
pub mod sink;
pub mod sql;
pub mod sync;
pub mod time;

mod digest;
mod error;
mod hex;
mod ids;
mod rejection;
mod rows;
mod splitmix;
mod test_override;
mod text;

pub use access::{AccessChange, Author, Identity, Rights, Role};
pub use command::{Command, Origin, Serial, Ticket};
pub use digest::{Digest, Hasher, first_fingerprint};
pub use error::{ApiError, ApiErrorBody, Code, InvalidId, Retry};
pub use fair_share::Client;
pub use ids::{
    AccountName, ClusterId, DatabaseId, DatabaseName, DiskId, FileId, IdempotencyKey, ReplicaId, Slot, SqliteVersion,
};
pub use operation::{
    Arguments, Batch, BlobReference, CatalogueChange, CatalogueOperation, Counters, DatabaseOperation, Expectation,
    InsertMode, KeyedOperation, MediaChange, Operation, OperationResult, Outcome, ResultDigest, ResultParts, RowidRule,
    Statement, StatementResult, Transaction, TransactionStep,
};
pub use rejection::{Effect, Reason, Rejection};
pub use rows::{RowSink, SinkClosed, Value, ValueRef};
pub use splitmix::splitmix64;
pub use sync::lock;
pub use test_override::test_override;
pub use text::{percent_encoded, shortened, truncate_bytes};
pub use time::parse_duration;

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
