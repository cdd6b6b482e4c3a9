//! Metrics of this replica, for monitoring.

use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;

use d3b::api::WaitState;
use d3b::lock;

use super::history::SampleRing;
use crate::services::driver::DriverClient;
use crate::services::reads::Reads;
use crate::services::transactions::Transactions;
use crate::storage::blobs::BlobStore;
use crate::storage::log::LogReader;

/// A snapshot of this replica's metrics. The process-wide counters and histograms are in [`crate::metrics`].
#[derive(Debug)]
pub struct Measurements {
    /// Number of running reads, excluding those fast enough to run inline.
    pub reads_running: u64,
    /// Name and length of each queue.
    pub queues: [(&'static str, usize); 3],
    pub transactions_open: usize,
    /// Number of writes and transactions that are waiting for a lock.
    pub lock_waiters: usize,
    /// The sum of all pauses of clients that had used their share of CPU time.
    pub cpu_throttled: std::time::Duration,
    /// Free and total space of the file system in bytes, if it reports them.
    pub disk: Option<(u64, u64)>,
    /// Size of the retained log in bytes. Excludes older entries until they have been measured, shortly after startup.
    pub log_bytes: u64,
    /// Number of large media files missing from the bucket. Zero if there is no bucket.
    pub media_absent: u64,
    pub is_media_failing: bool,
}

/// Measures this replica.
pub struct Monitor {
    pub(crate) driver: Arc<DriverClient>,
    pub(crate) reads: Arc<Reads>,
    pub(crate) transactions: Arc<Transactions>,
    pub(crate) blobs: BlobStore,
    pub(crate) log: LogReader,
    /// The samples of all replicas, as far as this one has received them.
    pub history: SampleRing,
}

impl Monitor {
    #[must_use]
    pub fn measurements(&self) -> Measurements {
        let (writes, reads) = self.driver.replies.waiting();
        Measurements {
            reads_running: self.reads.permits.taken(),
            queues: [("events", self.driver.events.len()), ("writes", writes), ("read_indexes", reads)],
            transactions_open: self.transactions.executor.count(),
            lock_waiters: self.driver.status().lock_waits.len() + self.reads.statements.count(WaitState::LockWait),
            cpu_throttled: self.reads.readers.activity.throttle.paused(),
            disk: self.blobs.space().ok().and_then(|space| space.bytes()),
            log_bytes: self.log.bytes(),
            media_absent: self.blobs.bucket().map_or(0, |bucket| bucket.absent.load(Relaxed)),
            is_media_failing: self.blobs.bucket().is_some_and(|bucket| lock(&bucket.last_error).is_some()),
        }
    }
}
