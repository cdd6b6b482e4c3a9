//! The options of reads and writes.

use std::time::{Duration, Instant};

use d3b::{ApiError, Author, Counters, Digest, IdempotencyKey, Slot};

/// Read consistency level.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Level {
    /// The read sees every write that any replica acknowledged before the read started.
    Linearizable,
    /// The read sees whatever this replica has applied. It fails if the replica has not heard from the leader within
    /// `max_staleness`.
    Stale {
        /// Maximum time since the last contact with the leader, or `None` for no limit.
        max_staleness: Option<Duration>,
    },
    /// The read sees every entry up to this slot.
    AtLeast(Slot),
    /// The read sees every entry up to a client's position, which must be in the database's current history.
    Position(d3b::position::ClientPosition),
}

#[derive(Debug, Clone, Copy)]
pub struct ReadOptions {
    pub level: Level,
    /// When the request times out.
    pub deadline: Instant,
    /// Maximum total size of the values in a result, in bytes. Larger results fail with `too-large`. `None` for
    /// streamed results.
    pub result_bytes_max: Option<u64>,
}

impl ReadOptions {
    /// Options for a linearizable read without a size limit.
    #[must_use]
    pub fn linearizable(deadline: Instant) -> ReadOptions {
        ReadOptions { level: Level::Linearizable, deadline, result_bytes_max: None }
    }

    /// Options for reading whatever this replica has applied, without a size limit.
    #[must_use]
    pub fn stale(deadline: Instant) -> ReadOptions {
        ReadOptions { level: Level::Stale { max_staleness: None }, deadline, result_bytes_max: None }
    }
}

#[derive(Debug, Clone)]
pub struct WriteOptions {
    /// The client's idempotency key.
    pub key: Option<IdempotencyKey>,
    /// Digest of the route, database and body. Distinguishes a retry from a different request that reuses the key.
    pub request: Digest,
    /// The authenticated author, or the reason why the client may not write.
    pub author: Result<Author, Box<ApiError>>,
    /// How long to wait for the database's write lock. Defaults to the request timeout.
    pub busy_timeout: Option<Duration>,
    /// When the request times out.
    pub deadline: Instant,
    /// How much longer to wait for the outcome of a write that is chosen by the deadline.
    pub extension: Duration,
    /// Connection state carried over from earlier operations.
    pub counters: Counters,
    /// The connection's [`d3b::Batch::named`], for a statement that turns out to write.
    pub named: Option<Slot>,
}

impl WriteOptions {
    /// Options for a write without an idempotency key or connection state.
    #[must_use]
    pub fn new(author: Author, deadline: Instant) -> WriteOptions {
        WriteOptions {
            key: None,
            request: Digest([0; 32]),
            author: Ok(author),
            busy_timeout: None,
            deadline,
            extension: Duration::ZERO,
            counters: Counters::default(),
            named: None,
        }
    }
}
