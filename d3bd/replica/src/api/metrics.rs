//! Metrics of this replica, for monitoring.

use std::sync::atomic::Ordering::Relaxed;

use super::AdminApi;
use crate::metrics::{self, Histogram};

/// Numbers of this process and its replica. Counters and histograms begin with the process.
#[derive(Debug)]
pub struct Measurements {
    /// The time from the proposal of a write to its outcome.
    pub proposals: &'static Histogram,
    /// Writes that were proposed and got no outcome.
    pub proposals_failed: u64,
    /// The time to write a batch to the log, with its fsync.
    pub log_writes: &'static Histogram,
    /// The time to apply a batch of entries.
    pub applies: &'static Histogram,
    /// Commits that were refused because something that the transaction had read was changed.
    pub conflicts: u64,
    /// Reads that run and take longer than microseconds.
    pub reads_running: u64,
    /// What waits, and how many of it.
    pub queues: [(&'static str, usize); 3],
    pub transactions_open: usize,
    /// Databases that are open for writing.
    pub databases_open: u64,
    /// The free space and the size of the file system, in bytes. `None` if it does not tell.
    pub disk: Option<(u64, u64)>,
    /// Bytes of the log that are kept. This leaves out older entries until they are counted, soon after the start.
    pub log_bytes: u64,
    /// How many large media files the bucket lacks, and whether moving them fails. Without a bucket, none and no.
    pub media_absent: u64,
    pub is_media_failing: bool,
}

impl AdminApi<'_> {
    #[must_use]
    pub fn measurements(self) -> Measurements {
        let parts = self.handle.parts();
        let (writes, reads) = parts.replies.waiting();
        Measurements {
            proposals: &metrics::PROPOSALS,
            proposals_failed: metrics::PROPOSALS_FAILED.load(Relaxed),
            log_writes: &metrics::LOG_WRITES,
            applies: &metrics::APPLIES,
            conflicts: metrics::CONFLICTS.load(Relaxed),
            reads_running: self.handle.inner.limits.reads.taken(),
            queues: [("events", parts.events.len()), ("writes", writes), ("read_indexes", reads)],
            transactions_open: parts.transactions.count(),
            databases_open: metrics::DATABASES_OPEN.load(Relaxed),
            disk: parts.blobs.room().ok().and_then(|room| room.bytes()),
            log_bytes: parts.log.bytes(),
            media_absent: parts.blobs.bucket().map_or(0, |bucket| bucket.absent.load(Relaxed)),
            is_media_failing: parts.blobs.bucket().is_some_and(|bucket| bucket.problem().is_some()),
        }
    }
}
