//! d3b's replicated state machine: deterministic SQL over many SQLite files.
//!
//! [`Engine::apply`] applies log entries to the databases in slot order. The same entries produce the same rows and
//! results on every replica, regardless of when they are applied or how they are batched. The engine is independent of
//! consensus, networking and HTTP.
//!
//! * `engine` is the public API, and `schedule` decides when each entry is applied.
//! * `catalogue` tracks which databases exist and who may access them, and creates their files.
//! * `database` applies entries to one database that is open for writing.
//! * [`reader`] runs concurrently with the engine: queries, change feeds and scrubbing. [`overlay`] adds interactive
//!   transactions.
//! * `image` copies, verifies and installs whole database files.
//! * `entry` and `error` define plain data types.
//!
//! The `d3b-sqlite` crate makes SQLite itself deterministic and bounds its resource use.

mod catalogue;
mod database;
mod engine;
mod entry;
mod error;
mod image;
mod mutants;
pub mod overlay;
pub mod reader;
mod schedule;
#[cfg(test)]
mod tests;

use std::path::PathBuf;

use d3b::{Digest, ReplicaId};

pub use catalogue::lineage::LiveDatabase;
pub use catalogue::parked::ParkedEntry;
pub use d3b_sqlite::disk_space::{Sizes, set_disk_reserve};
pub use d3b_sqlite::heap::CountingAllocator;
pub use d3b_sqlite::limits::{SQL_BYTES_MAX, STACK_BYTES};
pub use d3b_sqlite::patches::ensure_patched_sqlite;
pub use d3b_sqlite::time_slice::{ThreadPriority, TimeSlice, thread_cpu_time};
pub use d3b_sqlite::{checksum, error::is_checksum_mismatch, error::is_full, vfs};
pub use database::changes::changed_rows::{ChangedRow, ChangedTable, Changes};
pub use database::fingerprint::Fingerprint;
pub use database::size::{MEDIA_ROW_BYTES, size_of_file};
pub use database::storage::files::{
    Checkpoint, checkpoint_all, find_catalogue_corruption, find_corruption, is_corruption_reported,
};
pub use engine::Engine;
pub use engine::local_repair::LocalRepair;
pub use engine::media_scan::MediaScan;
pub use engine::replay::{Replay, ReplayError};
pub use entry::ApplyResult;
pub use error::{Corruption, DatabaseError, Fatal};
pub use image::check::{CheckError, CheckedUpload, check_upload};
pub use image::install::{check_restorable, delete_file};
pub use image::snapshot::SnapshotSource;
pub use image::streams::{Overgrown, Streams};
pub use image::{Contents, DatabaseImage, Export, Pace, snapshot};
pub use reader::Readers;
pub use reader::scrub::{self, release};
pub use schedule::failure::Failures;
pub use schedule::job::Job;
pub use schedule::{EngineLoad, ReplayScope, Scheduler};

/// The newest execution version (version of the SQL semantics) that this build supports. Leaders record it in entries.
///
/// It covers everything that an outcome depends on except the [SQLite version](release): memory and step limits, and
/// the rules of this crate. An entry with an older version is applied under that version's rules, see
/// `entry::source`.
///
/// Version 2 added sinks.
pub const EXECUTION: u32 = 2;

/// The settings of an [`Engine`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Options {
    /// Maximum number of databases open for writing. Beyond that, the least recently used one is closed.
    pub connections_max: usize,
    /// Maximum number of open read connections.
    pub readers_max: usize,
    /// Approximate memory budget for open databases, in bytes. Page caches stop growing at this size. The limit is
    /// process-wide.
    pub memory: u64,
    /// Maximum number of concurrent jobs, not counting the catalogue's. One client may use half of them.
    pub jobs_max: usize,
    /// Maximum number of acknowledged entries in a transaction that is left open. With 0, every job commits.
    pub open_entries_max: usize,
    /// This replica's ID, if it may defer entries whose responses come from other replicas.
    pub defers_on: Option<ReplicaId>,
    /// The newest execution version that the engine applies. Upgrade tests set it to [`EXECUTION`] + 1, which differs
    /// in one rule.
    pub execution: u32,
    /// Whether this is the temporary engine of a [`Replay`]. Its log may omit the entries of other databases, and it
    /// leaves the process-wide memory limit alone.
    pub is_replay: bool,
}

impl Default for Options {
    fn default() -> Options {
        Options {
            connections_max: 64,
            readers_max: 128,
            memory: 200 << 20,
            jobs_max: 128,
            open_entries_max: 0,
            defers_on: None,
            execution: EXECUTION,
            is_replay: false,
        }
    }
}

/// Content-addressed files that commands refer to by digest.
pub trait Blobs: Send + Sync {
    /// Returns the path of a complete, durable file, or `None` if this replica does not have it yet.
    fn path(&self, digest: &Digest) -> Option<PathBuf>;

    /// Quarantines a file that does not match its digest. The replica treats it as missing from then on.
    fn set_aside(&self, digest: &Digest);
}

// The shape tests need this crate's test build. As a dependency, `d3b-shapes` would link to the normal one.
#[cfg(test)]
#[path = "../../shapes/src/lib.rs"]
pub mod d3b_shapes;
#[cfg(test)]
extern crate self as d3b_engine;
