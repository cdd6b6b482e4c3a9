//! The sizes of a replica's pools, where no setting decides them. A test compares them with `docs/reference/fair-shares.md`.

use crate::fair_share::Capacity;

/// Running reads.
pub const READS: Capacity = Capacity { shared: 96, reserve: 256 };
/// Streamed results.
pub const STREAMS: Capacity = Capacity { shared: 64, reserve: 128 };
/// Open transactions.
pub const TRANSACTIONS: Capacity = Capacity::new(4_096);
/// Transactions with an overlay. Those that wait for a write lock before their first read do not need one.
pub const OVERLAYS: Capacity = Capacity { shared: 256, reserve: 128 };
/// Requests to a peer for a transaction or a media file.
pub const PEER_REQUESTS: Capacity = Capacity { shared: 256, reserve: 128 };
/// Uploads in progress.
pub const UPLOADS: Capacity = Capacity::new(512);
/// Relayed requests.
pub const RELAYS: Capacity = Capacity::new(512);
/// Change and log subscriptions.
pub const SUBSCRIPTIONS: Capacity = Capacity::new(1_024);
/// Downloads and copies of databases.
pub const EXPORTS: Capacity = Capacity::new(16);
/// Validations of uploaded databases.
pub const VALIDATIONS: Capacity = Capacity::new(4);
/// Reads of the media bucket.
pub const BUCKET_READS: Capacity = Capacity::new(128);
/// Uploads to the media bucket.
pub const BUCKET_UPLOADS: Capacity = Capacity::new(32);
/// Buffered results, in KiB.
pub const RESULT_KIB: Capacity = Capacity::new(1 << 20);
/// Large writes in flight, in KiB.
pub const WRITE_KIB: Capacity = Capacity::new(128 << 10);
/// Shapes with live subscribers.
pub const SHAPES: Capacity = Capacity::new(16_384);
/// Their recent changes, including those that slow subscribers have yet to receive, in KiB.
pub const SHAPE_KIB: Capacity = Capacity::new(512 << 10);
/// Requests that read the continuous backup, such as branches of the past.
pub const BACKUP_STORES: Capacity = Capacity::new(4);
