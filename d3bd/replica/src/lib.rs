//! A d3b replica: the threads, files and connections that execute the driver's decisions.
//!
//! Open a replica with [`OpenReplica::open`], start it with [`OpenReplica::start`], and send it requests through its
//! [`Services`]. The [`offline`] module operates directly on a data directory.
//!
//! Each module imports only from those below it in this table.
//!
//! | Module | Responsibility |
//! |---|---|
//! | `start` | Opening, wiring and stopping the replica |
//! | `offline` | Commands that operate directly on a data directory |
//! | `peer_service` | Serving the streams that peers open |
//! | `membership` | Replica identity: joining, bootstrapping and leaving |
//! | `backup` | Backup, restore and continuous backup |
//! | `workers` | Background work |
//! | `services` | Reads, writes, transactions and administration |
//! | `event_loop` | Running the driver and executing its effects |
//! | `apply` | Applying chosen entries, checkpoints, repairs and garbage collection |
//! | `fatal` | Errors that end the replica |
//! | `storage` | The Paxos log, the blob store, snapshots and disk space |
//! | `tasks` | Primitives for threads and async tasks |
//! | `settings` | The replica's settings |
//! | `net` | The peer transport and TLS |
//! | `error` | Error conversions for clients and logs |
//! | `metrics` | Counters and histograms |
//! | `resources` | Limits on open files and connections |

mod apply;
mod backup;
mod error;
mod event_loop;
mod fatal;
pub mod membership;
pub mod metrics;
mod net;
pub mod offline;
mod peer_service;
mod resources;
mod services;
mod settings;
mod start;
mod storage;
mod tasks;
mod workers;

pub use d3b_driver::transactions::TransactionId;
pub use d3b_engine::overlay::StepResult;
pub use d3b_engine::reader::{
    CancelToken, ChangedEntry, ChangesPage, DatabasePage, Inspection, SinkPage, StoredRequest,
};
pub use d3b_engine::{ChangedRow, ChangedTable, Changes};
pub use d3b_engine::{CountingAllocator, SQL_BYTES_MAX, STACK_BYTES, ensure_patched_sqlite};
pub use d3b_shapes::{ShapeChange, ShapeColumn, ShapePage, ShapePlan, ShapeRow};

pub use backup::api::RestoreSource;
pub use backup::branches::NewName;
pub use backup::{BackupStream, RestoreTarget};
pub use fatal::ReplicaError;
pub use net::peer::{ClusterKey, KeyTooShort, PeerStream};
pub use net::{handshakes, http_client, tls};
pub use services::admission::Admission;
pub use services::cluster::metrics::Measurements;
pub use services::cluster::relay::Relay;
pub use services::files::media::MediaFile;
pub use services::files::upload::BlobUpload;
pub use services::log::page::{EntryFilter, LogQuery, PageAnchor};
pub use services::queries::Executed;
pub use services::request::client;
pub use services::request::describe::EntryForm;
pub use services::request::options::{Level, ReadOptions, WriteOptions};
pub use services::transactions::{BeginOptions, IDLE_MAX as TRANSACTION_IDLE_MAX, StatementReply, StatementRequest};
pub use services::writes::WriteResponse;
pub use settings::{BackupSettings, Enrollment, MediaSettings, ReplicaSettings, is_address, is_wildcard};
pub use start::services::Services;
pub use start::{Host, OpenReplica, ReplicaEnd, RunningReplica, listen};
pub use storage::disk::is_out_of_space;
pub use tasks::blocking::{BlockingTask, NoResult, blocking, blocking_future, blocking_if};
pub use tasks::fair_share::{Permit, PermitPool};
pub use tasks::worker::{Next, Step, StepFailure, Worker};
