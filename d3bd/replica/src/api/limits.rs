//! What the clients of a replica share, and how much there is of it.

use std::time::{Duration, Instant};

use d3b::ApiError;

use super::client::current_client;
use crate::api::fair_share::{Share, Shares};
use crate::storage::copies::OneAtATime;

/// One client gets half of each of the [`Shares`].
pub(crate) struct Limits {
    /// Reads that run in SQLite.
    pub reads: Shares,
    /// Those of them that stream their results. A streamed read lasts as long as its client takes to receive it.
    pub streams: Shares,
    /// KiB of commands that wait for their outcomes. The driver refuses more than it can hold.
    pub writes: Shares,
    /// Files that are being uploaded. Each needs some MiB of memory.
    pub uploads: Shares,
    /// Checks of uploaded databases. Each keeps one processor busy.
    pub checks: Shares,
    /// Copies of databases that are made for clients, or sent to them. Each takes as much disk space as its database.
    pub exports: Shares,
    /// Requests to other replicas on behalf of clients. Each has a connection.
    pub remote: Shares,
    /// Requests that read the store of the backup.
    pub stores: Shares,
    /// Media files that are read from the bucket, and those that are sent there. Each needs a thread and some MiB of memory.
    pub bucket_reads: Shares,
    pub bucket_uploads: Shares,
    /// Reads of changes for sinks. Each may need the memory of a large entry.
    pub sink_reads: Shares,
    pub backup: OneAtATime,
    pub restore: OneAtATime,
    pub log_check: OneAtATime,
}

impl Default for Limits {
    fn default() -> Limits {
        Limits {
            reads: Shares::new("places for reads", 96),
            streams: Shares::new("places for streamed reads", 64),
            writes: Shares::new("KiB of writes under way", 128 << 10),
            uploads: Shares::new("places for uploads", 512),
            checks: Shares::new("places for checks of uploaded databases", 4),
            exports: Shares::new("places for copies of databases", 16),
            remote: Shares::new("places for requests to other replicas", 256),
            stores: Shares::new("places for requests to the store of the backup", 4),
            bucket_reads: Shares::new("places for reads from the bucket", 128),
            bucket_uploads: Shares::new("places for uploads to the bucket", 32),
            sink_reads: Shares::new("places for reads of sinks", 8),
            backup: OneAtATime::default(),
            restore: OneAtATime::default(),
            log_check: OneAtATime::default(),
        }
    }
}

/// The largest command that takes no share of [`Limits::writes`], in bytes.
pub(crate) const SMALL_WRITE: usize = 16 << 10;

/// How long a request waits for a place if its own deadline is later or unknown.
const PATIENCE: Duration = Duration::from_secs(10);

/// Waits for a place for the client of this task.
pub(crate) async fn place(of: &Shares, deadline: Option<Instant>) -> Result<Share, ApiError> {
    let deadline = deadline.unwrap_or_else(|| Instant::now() + PATIENCE);
    of.wait(&current_client(), 1, deadline).await
}
