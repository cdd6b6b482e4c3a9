//! One replica of d3b: threads, files and connections around the driver, which makes every decision.
//!
//! A process opens a replica ([`OpenReplica::open`]), starts it ([`OpenReplica::start`]), and sends requests to it through its
//! [`Handle`]. [`offline`] holds the commands that work directly on a data directory.

mod api;
mod apply;
mod backup;
mod blobs;
mod blocking;
mod catalogue;
mod copies;
mod describe;
mod disk;
mod entry_files;
mod error;
mod event_loop;
mod events;
mod fullness;
pub mod handshakes;
mod history;
mod join;
mod log;
mod log_page;
mod mailbox;
pub mod measure;
pub mod offline;
mod peer;
mod peer_service;
mod process;
mod quarantine;
mod rate;
mod releases;
mod removal;
mod repair;
mod replies;
mod resources;
mod scrub;
mod settings;
mod shares;
mod snapshot;
mod start;
mod steps;
pub mod tls;
mod transactions;

pub use d3b_engine::STACK_BYTES;
pub use d3b_engine::branch::Answered;
pub use d3b_engine::reader::shape::{ShapeChange, ShapeColumn, ShapePage, ShapePlan, ShapeRow};
pub use d3b_engine::reader::{ChangedEntry, ChangesPage, DatabasePage, Inspection, SinkPage};
pub use d3b_engine::{ChangedRow, ChangedTable, Changes};

pub use api::{
    BackupStream, BlobUpload, Executed, Handle, Level, Measurements, MediaFile, ReadOptions, Recorded, RestoreAnswer,
    SinkSlots, WriteAnswer, WriteOptions, client,
};
pub use backup::RestoreWish;
pub use blocking::{BlockingTask, NoResult, blocking};
pub use describe::EntryForm;
pub use disk::lacks_room;
pub use error::ReplicaError;
pub use log_page::{LogQuery, PageAnchor};
pub use peer::{ClusterKey, KeyTooShort, PeerStream};
pub use settings::{BackupSettings, MediaSettings, ReplicaSettings, is_address};
pub use shares::{Share, Shares};
pub use start::{Host, OpenReplica, ReplicaEnd, RunningReplica};
pub use transactions::{BeginOptions, IDLE_MAX as TRANSACTION_IDLE_MAX, TransactionId};
