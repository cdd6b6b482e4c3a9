//! Concurrency and memory limits shared by a replica's clients.

use std::time::{Duration, Instant};

use d3b::ApiError;

use crate::services::request::client::current_client;
use crate::storage::copies::OneAtATime;
use crate::tasks::fair_share::{Permit, PermitPool};

/// A single client may hold at most half of each [`PermitPool`] pool.
pub(crate) struct Limits {
    /// Reads executing in SQLite.
    pub reads: PermitPool,
    /// The subset of reads that stream their results. These last as long as the client takes to receive them.
    pub streams: PermitPool,
    /// Size of in-flight commands, in KiB. The driver also rejects commands beyond its own capacity.
    pub writes: PermitPool,
    /// File uploads. Each needs a few MiB of memory.
    pub uploads: PermitPool,
    /// Validations of uploaded databases. Each keeps one CPU busy.
    pub checks: PermitPool,
    /// Database exports being created or sent. Each uses as much disk space as its database.
    pub exports: PermitPool,
    /// Requests to other replicas on behalf of clients. Each uses a connection.
    pub remote: PermitPool,
    /// Requests that read from the backup store.
    pub stores: PermitPool,
    /// Media downloads from and uploads to the bucket. Each needs a thread and a few MiB of memory.
    pub bucket_reads: PermitPool,
    pub bucket_uploads: PermitPool,
    /// Change reads for sinks. Each may hold a large entry in memory.
    pub sink_reads: PermitPool,
    pub backup: OneAtATime,
    pub restore: OneAtATime,
    pub log_check: OneAtATime,
}

impl Default for Limits {
    fn default() -> Limits {
        Limits {
            reads: PermitPool::new("read permits", 96),
            streams: PermitPool::new("streaming read permits", 64),
            writes: PermitPool::new("KiB of in-flight writes", 128 << 10),
            uploads: PermitPool::new("upload permits", 512),
            checks: PermitPool::new("database validation permits", 4),
            exports: PermitPool::new("export permits", 16),
            remote: PermitPool::new("peer request permits", 256),
            stores: PermitPool::new("backup store permits", 4),
            bucket_reads: PermitPool::new("bucket read permits", 128),
            bucket_uploads: PermitPool::new("bucket upload permits", 32),
            sink_reads: PermitPool::new("sink read permits", 8),
            backup: OneAtATime::default(),
            restore: OneAtATime::default(),
            log_check: OneAtATime::default(),
        }
    }
}

/// Commands up to this size, in bytes, are exempt from [`Limits::writes`].
pub(crate) const SMALL_WRITE: usize = 16 << 10;

/// How long to wait for a permit if the request has no deadline.
const PERMIT_TIMEOUT: Duration = Duration::from_secs(10);

/// Acquires one permit for the current task's client.
pub(crate) async fn acquire_permit(pool: &PermitPool, deadline: Option<Instant>) -> Result<Permit, ApiError> {
    let deadline = deadline.unwrap_or_else(|| Instant::now() + PERMIT_TIMEOUT);
    pool.wait(&current_client(), 1, deadline).await
}
