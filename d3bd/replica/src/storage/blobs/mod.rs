//! Blobs: all data that is too large for the log, such as uploaded databases and media files. A blob is immutable and
//! named by its SHA-256, so equal content is stored once. All of them are transferred between replicas in the same way.

use std::sync::Arc;

use d3b::ReplicaId;

mod bucket;
mod buffers;
mod checksums;
mod fetcher;
mod forward;
mod partial;
mod prefetch;
mod server;
mod store;
mod stream;
mod writeback;

pub(crate) use bucket::{Census, MediaBucket};
pub(crate) use fetcher::send;
pub use fetcher::{Connect, FetchError, Fetcher};
pub use forward::Forwarder;
pub use prefetch::Prefetcher;
pub use server::{BlobBody, OnServed, answer, status};
pub use store::{BlobStore, BlobWriter, Kept};
pub use stream::{blob_stream, file_stream};

/// Returns the replicas to ask for a blob, in this order.
pub type Sources = Arc<dyn Fn() -> Vec<ReplicaId> + Send + Sync>;
