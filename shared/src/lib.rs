//! Types shared by the d3b daemon, CLI and tests: IDs, operations and their outcomes, HTTP API bodies, and error codes.
//!
//! Only [`client`] and [`tls`] do I/O. Both require the `client` feature.

#![warn(missing_docs)]

#[cfg(feature = "client")]
pub mod client;
#[cfg(feature = "client")]
pub mod tls;

pub mod access;
pub mod api;
pub mod command;
pub mod csv;
pub mod entry;
pub mod json;
pub mod operation;
pub mod pragma;
pub mod restore;
pub mod script;
pub mod shape;
pub mod fair_share;
pub mod sink;
pub mod sql;
pub mod time;

mod digest;
mod error;
mod hex;
mod ids;
mod rows;
mod splitmix;
mod text;

pub use access::{AccessChange, Author, Identity, Rights, Role};
pub use command::{Command, Origin, Serial, Ticket};
pub use digest::{Digest, Hasher};
pub use error::{ApiError, ApiErrorBody, Code, InvalidId, Retry};
pub use ids::{
    AccountName, ClusterId, DatabaseId, DatabaseName, DiskId, FileId, IdempotencyKey, SqliteVersion, ReplicaId, Slot,
};
pub use operation::{
    OperationResult, ResultDigest, Arguments, BlobReference, CatalogueChange, Counters, Expectation, InsertMode, KeyedOperation,
    MediaChange, Operation, Outcome, Rejection, ResultParts, Statement, StatementResult, Transaction, TransactionStep,
};
pub use rows::{RowSink, SinkClosed, Value, ValueRef};
pub use fair_share::Client;
pub use splitmix::splitmix64;
pub use text::{truncate_bytes, parse_duration, percent_encoded, shortened};
