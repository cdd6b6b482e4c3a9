//! One replica of d3b: threads, files and connections around the driver, which makes every decision.
//!
//! A process opens a replica ([`OpenReplica::open`]), starts it ([`OpenReplica::start`]), and sends requests to it through its
//! [`Handle`]. [`offline`] holds the commands that work directly on a data directory.

mod api;
mod apply;
mod backup;
mod error;
pub mod metrics;
mod net;
mod resources;
mod settings;
mod start;
mod storage;
mod tasks;

pub use d3b_engine::{STACK_BYTES, ensure_patched_sqlite};
pub use d3b_engine::overlay::Answered;
pub use d3b_engine::reader::shape::{ShapeChange, ShapeColumn, ShapePage, ShapePlan, ShapeRow};
pub use d3b_engine::reader::{ChangedEntry, ChangesPage, DatabasePage, Inspection, SinkPage};
pub use d3b_engine::{ChangedRow, ChangedTable, Changes};

pub use api::fair_share::{Share, Shares};
pub use api::log::describe::EntryForm;
pub use api::log::page::{LogQuery, PageAnchor};
pub use api::open_transactions::{BeginOptions, IDLE_MAX as TRANSACTION_IDLE_MAX, TransactionId};
pub use api::{
    BlobUpload, Executed, Handle, Level, Measurements, MediaFile, ReadOptions, Recorded, SinkSlots, WriteAnswer,
    WriteOptions, client, offline,
};
pub use backup::RestoreWish;
pub use backup::api::{BackupStream, RestoreAnswer};
pub use error::ReplicaError;
pub use net::peer::{ClusterKey, KeyTooShort, PeerStream};
pub use net::{handshakes, tls};
pub use settings::{BackupSettings, MediaSettings, ReplicaSettings, is_address};
pub use start::{Host, OpenReplica, ReplicaEnd, RunningReplica};
pub use storage::disk::lacks_room;
pub use tasks::blocking::{BlockingTask, NoResult, blocking};
