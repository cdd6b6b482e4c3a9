//! The blob store, for data that is too large for the log, such as uploaded databases and media files. Blobs are
//! immutable and content-addressed by SHA-256, so identical content is stored once.

mod bucket;
mod buffers;
mod checksums;
mod fetcher;
mod prefetch;
mod server;
mod store;
mod stream;
mod writeback;
mod writer;

pub(crate) use bucket::{Census, MediaBucket};
pub(crate) use checksums::ChunkHasher;
pub use fetcher::{FetchError, Fetcher};
pub use prefetch::Prefetcher;
pub use server::{BlobBody, handle_request, status};
pub use store::{BlobPin, BlobStore};
pub use stream::blob_stream;
pub use writer::{AsyncBlobWriter, BlobWriter};
