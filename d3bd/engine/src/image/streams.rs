//! Bounds the WAL of databases that are being sent to a peer, a bucket or a client.
//!
//! All writes to such a database accumulate in its WAL. The receiver may be slow or stalled, so the limit is not checked by
//! the sender: [`Streams::enforce_limits`] ends the read transaction from outside.

use std::path::PathBuf;
use std::sync::{Arc, Mutex, Weak};

use d3b::api::ByteSize;
use d3b::{DatabaseId, lock};
use rusqlite::Connection;

use super::{Contents, DatabaseImage};

/// A stream may let the WAL of its database grow by this many bytes, or by the size of the database if that is more.
const GROWTH_BYTES_MAX: u64 = 1 << 30;
/// The limit while disk space is scarce, in bytes.
const SCARCE_GROWTH_BYTES_MAX: u64 = 1 << 20;

/// Why a stream was aborted. Has the growth in bytes.
#[derive(Debug, Clone, Copy, thiserror::Error)]
#[error("the WAL of a database grew by {} while it was being sent", ByteSize(*.0))]
pub struct Overgrown(u64);

/// A WAL that a read transaction keeps from restarting.
#[derive(Debug)]
pub(super) struct WalPin {
    database: DatabaseId,
    path: PathBuf,
    /// Its size when the transaction started, in bytes.
    bytes_at_start: u64,
}

impl WalPin {
    pub(super) fn new(database: DatabaseId, path: PathBuf) -> WalPin {
        WalPin { database, bytes_at_start: path.metadata().map_or(0, |wal| wal.len()), path }
    }
}

/// The read transaction of a [`Contents`].
pub(super) struct Held {
    pub(super) connection: Mutex<Result<Connection, Overgrown>>,
    wal: Arc<WalPin>,
    /// The size of the database, in bytes.
    pub(super) size: u64,
}

impl Held {
    pub(super) fn new(connection: Connection, wal: Arc<WalPin>, size: u64) -> Held {
        Held { connection: Mutex::new(Ok(connection)), wal, size }
    }
}

struct Stream {
    wal: Weak<WalPin>,
    /// Empty while the database is being checked, which is not interrupted.
    held: Weak<Held>,
    database: DatabaseId,
    /// The size of the WAL when it could last restart, in bytes. Otherwise overlapping streams could let it grow forever.
    wal_bytes_at_start: u64,
}

/// The open streams of a replica.
#[derive(Default)]
pub struct Streams(Mutex<Vec<Stream>>);

impl Streams {
    /// Counts an image as a stream, until it or its contents are dropped.
    pub(super) fn add(&self, DatabaseImage { wal, .. }: &DatabaseImage) {
        let WalPin { database, bytes_at_start, .. } = **wal;
        let mut streams = lock(&self.0);
        streams.retain(|stream| stream.wal.strong_count() > 0);
        let overlapping = streams.iter().filter(|stream| stream.database == database);
        let wal_bytes_at_start = overlapping.map(|stream| stream.wal_bytes_at_start).fold(bytes_at_start, u64::min);
        streams.push(Stream { wal: Arc::downgrade(wal), held: Weak::new(), database, wal_bytes_at_start });
    }

    /// Subjects the contents of such an image to the limits.
    pub(super) fn limit(&self, Contents { held, .. }: &Contents) {
        for stream in lock(&self.0).iter_mut().filter(|stream| stream.wal.as_ptr() == Arc::as_ptr(&held.wal)) {
            stream.held = Arc::downgrade(held);
        }
    }

    /// Whether a stream keeps the WAL of a database from restarting.
    pub(crate) fn pins(&self, database: DatabaseId) -> bool {
        lock(&self.0).iter().any(|stream| stream.database == database && stream.wal.strong_count() > 0)
    }

    /// Aborts the streams whose WAL has grown too much, and returns the reasons. Their next read fails. Blocks.
    pub fn enforce_limits(&self, is_space_scarce: bool) -> Vec<Overgrown> {
        let open: Vec<(Arc<Held>, u64)> =
            lock(&self.0).iter().filter_map(|it| Some((it.held.upgrade()?, it.wal_bytes_at_start))).collect();
        let enforce = |(held, bytes_at_start): (Arc<Held>, u64)| {
            let growth = held.wal.path.metadata().ok()?.len().saturating_sub(bytes_at_start);
            let growth_max = if is_space_scarce { SCARCE_GROWTH_BYTES_MAX } else { GROWTH_BYTES_MAX.max(held.size) };
            (growth > growth_max).then(|| {
                *lock(&held.connection) = Err(Overgrown(growth));
                lock(&self.0).retain(|stream| stream.held.as_ptr() != Arc::as_ptr(&held));
                Overgrown(growth)
            })
        };
        open.into_iter().filter_map(enforce).collect()
    }
}
