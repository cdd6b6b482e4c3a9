//! Bounds the WAL of databases that are being copied, or sent to a peer, a bucket or a client.
//!
//! All writes to such a database accumulate in its WAL. The receiver may be slow or stalled, so the limit is not checked by
//! the sender: [`Streams::enforce_limits`] ends the read transaction from outside.

use std::path::PathBuf;
use std::sync::{Arc, Mutex, OnceLock, Weak};

use d3b::api::ByteSize;
use d3b::{DatabaseId, lock};
use d3b_sqlite::wal::log_path;
use rusqlite::Connection;

use super::DatabaseImage;
use crate::database::storage::watermarks::Watermarks;
use crate::error::DatabaseError;

/// A stream may let the WAL of its database grow by this many bytes, or by the size of the database if that is more.
const GROWTH_BYTES_MAX: u64 = 1 << 30;
/// The limit while disk space is scarce, in bytes.
const SCARCE_GROWTH_BYTES_MAX: u64 = 1 << 20;

/// Why a stream was aborted. Has the growth in bytes.
#[derive(Debug, Clone, Copy, thiserror::Error)]
#[error("the WAL of a database grew by {} while it was being copied", ByteSize(*.0))]
pub struct Overgrown(u64);

impl Overgrown {
    /// What the client or the operator can do about it.
    pub const HINT: &str =
        "free disk space, or retry when the database has fewer writes; a transfer may need a faster connection";
}

/// The read transaction of a [`Contents`](super::Contents).
#[derive(Debug)]
pub(super) struct Held {
    pub(super) connection: Mutex<Result<Connection, Overgrown>>,
    /// The size of the database, in bytes.
    pub(super) size: u64,
}

/// Belongs to an image, and then to its contents.
#[derive(Debug)]
pub(super) struct Stream {
    database: DatabaseId,
    wal: PathBuf,
    /// The size of the WAL when it could last restart, in bytes. Otherwise overlapping streams could let it grow forever.
    wal_bytes_at_start: u64,
    /// Empty while the image is being checked, which is not interrupted.
    pub(super) held: OnceLock<Weak<Held>>,
}

/// The open streams of a replica.
#[derive(Default)]
pub struct Streams(Mutex<Vec<Weak<Stream>>>);

impl Streams {
    /// Takes an image, which counts as a stream until it or its contents are dropped.
    pub(super) fn open(&self, watermarks: &Watermarks, database: DatabaseId) -> Result<DatabaseImage, DatabaseError> {
        let image = DatabaseImage::open(watermarks, database)?;
        let wal = log_path(&watermarks.path(database));
        let wal_bytes = wal.metadata().map_or(0, |wal| wal.len());
        let overlapping = self.all().into_iter().filter(|stream| stream.database == database);
        let wal_bytes_at_start = overlapping.map(|stream| stream.wal_bytes_at_start).fold(wal_bytes, u64::min);
        let stream = Arc::new(Stream { database, wal, wal_bytes_at_start, held: OnceLock::new() });
        lock(&self.0).push(Arc::downgrade(&stream));
        Ok(DatabaseImage { stream: Some(stream), ..image })
    }

    fn all(&self) -> Vec<Arc<Stream>> {
        let mut streams = lock(&self.0);
        streams.retain(|stream| stream.strong_count() > 0);
        streams.iter().filter_map(Weak::upgrade).collect()
    }

    /// Whether a stream keeps the WAL of a database from restarting.
    pub(crate) fn pins(&self, database: DatabaseId) -> bool {
        self.all().iter().any(|stream| stream.database == database)
    }

    /// Aborts the streams whose WAL has grown too much, and returns the reasons. Their next read fails. Blocks.
    pub fn enforce_limits(&self, is_space_scarce: bool) -> Vec<Overgrown> {
        let enforce = |stream: Arc<Stream>| {
            let held = stream.held.get()?.upgrade()?;
            let growth = stream.wal.metadata().ok()?.len().saturating_sub(stream.wal_bytes_at_start);
            let growth_max = if is_space_scarce { SCARCE_GROWTH_BYTES_MAX } else { GROWTH_BYTES_MAX.max(held.size) };
            (growth > growth_max).then(|| {
                *lock(&held.connection) = Err(Overgrown(growth));
                lock(&self.0).retain(|other| other.as_ptr() != Arc::as_ptr(&stream));
                Overgrown(growth)
            })
        };
        self.all().into_iter().filter_map(enforce).collect()
    }
}
