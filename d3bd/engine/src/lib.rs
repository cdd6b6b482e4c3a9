//! The replicated state machine of d3b: deterministic SQL over many SQLite files.
//!
//! [`Engine::apply`] takes the entries of the log in the order of their slots, and changes the databases. The same
//! entries give the same rows and the same answers on every replica, whenever they are applied and however they are
//! divided into batches. The engine knows nothing of consensus, sockets and HTTP.
//!
//! * `schedule` decides which entries are applied when. `engine` is what its owner calls.
//! * `catalogue` knows which databases exist and who may use them, and creates their files.
//! * `database` is one database that is open for writing. It applies one entry.
//! * [`reader`] reads beside the engine: queries, private branches for transactions, snapshots, and the search for damage.
//! * `entry` and `error` are plain types. [`planted`] has bugs that tests switch on.
//!
//! The crate `d3b-sqlite` makes SQLite itself deterministic and bounded.

mod catalogue;
mod database;
mod engine;
mod entry;
mod error;
pub mod planted;
pub mod reader;
mod schedule;
#[cfg(test)]
mod tests;

use std::path::PathBuf;

use d3b::{Digest, ReplicaId};

pub use catalogue::check::{CheckError, check_upload};
pub use catalogue::install::{check_restorable, delete_file};
pub use d3b_sqlite::limits::WRITTEN_BYTES_MAX;
pub use d3b_sqlite::room::{Sizes, keep_free};
pub use d3b_sqlite::time_slice::ThreadPriority;
pub use d3b_sqlite::{checksum, error::is_checksum_mismatch, vfs};
pub use database::changed_rows::{ChangedRow, ChangedTable, Changes};
pub use database::files::{Checkpoint, checkpoint_all, find_catalogue_corruption, find_corruption};
pub use database::fingerprint::Fingerprint;
pub use database::media::media_of_file;
pub use engine::Engine;
pub use entry::ApplyResult;
pub use error::Fatal;
pub use reader::snapshot::{SnapshotError, SnapshotSource};
pub use reader::{Readers, overlay, release, scrub, snapshot};
pub use schedule::EngineLoad;
pub use schedule::job::Job;
pub use schedule::replay::{Replay, ReplayError};

/// The newest version of the SQL semantics that this build has. Leaders write it into entries.
///
/// It covers everything that an outcome depends on, but for the [release] of SQLite: limits of memory and steps, and the rules
/// of this crate. An entry of an older version is applied with the rules of that version, see `entry::set_clock`.
///
/// Version 2 has added sinks.
pub const EXECUTION: u32 = 2;

/// The stack that a thread needs to run SQL, in bytes. SQLite recurses over triggers that fire triggers, nested
/// expressions and views. This is bounded, and takes up to 4 MiB.
pub const STACK_BYTES: usize = 8 << 20;

/// The settings of an [`Engine`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Options {
    /// How many databases may be open for writing. To open another one, the one that was idle longest is closed.
    pub connections_max: usize,
    /// How many connections for reads may be open.
    pub readers_max: usize,
    /// When open databases take about this many bytes, connections cache no more pages. It holds for all engines of the process.
    pub memory: u64,
    /// How many jobs may be out at once, beside that of the catalogue. One client gets half of them.
    pub jobs_max: usize,
    /// The most entries in a transaction that stays open after they are answered. With 0, every job commits.
    pub open_entries_max: usize,
    /// This replica, if it may defer the entries that other replicas answer.
    pub defers_on: Option<ReplicaId>,
    /// The newest execution version that the engine applies. Tests of updates set it to [`EXECUTION`] + 1, which has
    /// one other rule.
    pub execution: u32,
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
        }
    }
}

/// The files that commands refer to by digest.
pub trait Blobs: Send + Sync {
    /// The path of a complete and durable file; `None` if this replica does not have it yet.
    fn path(&self, digest: &Digest) -> Option<PathBuf>;

    /// The file does not match its digest. From now on this replica counts as not having it.
    fn set_aside(&self, digest: &Digest);
}
