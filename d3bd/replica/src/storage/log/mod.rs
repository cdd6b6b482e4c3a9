//! The durable Paxos log, and the lock on the data directory.
//!
//! `DATA/log.sqlite3` is a SQLite database in WAL mode with `synchronous=FULL`, because SQLite's crash recovery is
//! better tested than a custom format could be. One thread writes each batch from the consensus core in a single
//! transaction; whatever arrives during a write forms the next batch. Another thread runs WAL checkpoints off the
//! commit path, so that SQLite can reset the WAL and reuse its blocks.
//!
//! A [`Durable`] is proof that a batch is on disk. Only this module can create one, and it is required to send any
//! message that depends on the write.

mod check;
pub(crate) mod corruption;
mod directory;
mod extent;
mod preallocate;
mod reader;
mod recovery;
mod reserve;
mod store;
mod writer;

use std::path::{Path, PathBuf};
use std::sync::Arc;

use d3b::{DiskId, ReplicaId, Slot};
use d3b_driver::DurabilityProof;
use d3b_paxos::types::{Configuration, PersistId};

pub(crate) use directory::{is_locked, move_aside};
pub use reader::LogReader;
pub use recovery::Survivor;
pub(crate) use reserve::Reserve;
pub use store::{LogMeta, LogStart};
pub use writer::Log;
pub(crate) use writer::LogEraser;

use directory::Directory;
use reader::RecordCache;
use store::{Access, Store};

/// Proof that a batch, and every batch before it, is on disk.
#[derive(Debug, PartialEq, Eq)]
pub struct Durable {
    id: PersistId,
}

impl DurabilityProof for Durable {
    fn id(&self) -> PersistId {
        self.id
    }
}

/// Called on the log thread after each batch, in order. Not called again after an error.
pub type OnDurable = Box<dyn Fn(Result<Durable, LogError>) + Send>;

/// An open log and the replica state stored in it.
#[derive(Debug)]
pub struct OpenLog {
    pub log: Log,
    pub reader: LogReader,
    pub meta: LogMeta,
    /// The last slot in the log, or 0 if it is empty.
    pub last: Slot,
}

/// An error opening, reading or writing the log.
#[derive(Debug, Clone, thiserror::Error)]
pub enum LogError {
    /// Another process holds the lock.
    #[error("the data directory {} is in use by {holder} (hint: stop that process first, or use a different \
         directory)", path.display())]
    Locked {
        path: PathBuf,
        /// For example "process 17", or "another process".
        holder: String,
    },
    #[error("the data directory {} belongs to replica {found}, but this is replica {wanted} (hint: check --id and \
         --data-dir)", path.display())]
    ForeignReplica {
        path: PathBuf,
        /// The replica ID stored in the log.
        found: ReplicaId,
        /// The configured replica ID.
        wanted: ReplicaId,
    },
    #[error("the data directory {} has format version {found}, but this build supports version {known} (hint: use \
         the version of d3bd that wrote it, or a newer one)", path.display())]
    UnknownVersion {
        path: PathBuf,
        found: String,
        /// The only version that this build reads.
        known: u32,
    },
    /// The directory has no log but contains a file that d3bd did not create.
    #[error("the data directory {} is not empty: it contains {entry:?} but no d3b log (hint: use an empty or new \
         directory)", path.display())]
    NotOurs {
        path: PathBuf,
        /// The name of that file.
        entry: String,
    },
    #[error("there is no d3b log in {} (hint: specify a replica's data directory)", path.display())]
    Missing { path: PathBuf },
    /// A record or metadata value on disk is corrupt.
    #[error("the log is corrupt {location}: {reason} (hint: this replica must not vote again; replace it)")]
    InvalidRecord {
        /// For example "at slot 7".
        location: String,
        reason: String,
    },
    #[error(
        "the log is corrupt: {reason} (hint: this replica must never vote again; run d3bd rejoin and start it \
         again, see d3b-recovery(7))"
    )]
    Corrupt { reason: String },
    #[error("SQLite error while {doing}: {message}")]
    Sqlite {
        doing: &'static str,
        /// SQLite's error message.
        message: String,
    },
    /// Nothing was written. The write can be retried once space is available.
    #[error("out of disk space while {doing}")]
    Full { doing: &'static str },
    #[error("I/O error on {} while {doing}: {message}", path.display())]
    Io {
        /// The file or directory.
        path: PathBuf,
        doing: &'static str,
        /// The operating system's error message.
        message: String,
    },
    /// The slot has been compacted.
    #[error("slot {slot} has been compacted; the log starts at slot {base}")]
    Compacted {
        /// The requested slot.
        slot: Slot,
        /// The log base.
        base: Slot,
    },
}

/// Opens the log in a data directory, formatting the directory if it is empty.
///
/// # Errors
///
/// See [`lock`] and [`Locked::start`].
#[cfg(test)]
pub fn open(
    directory: &Path,
    replica: ReplicaId,
    fresh_disk: DiskId,
    on_durable: OnDurable,
) -> Result<OpenLog, LogError> {
    lock(directory, replica, fresh_disk)?.start(on_durable)
}

/// Locks the data directory and opens the log, formatting the directory if it is empty. A log without a configuration has
/// never voted, so it takes on the ID `replica`. The log's threads are not
/// started yet, because a snapshot may have to be installed first.
///
/// # Errors
///
/// Fails if the directory is locked, belongs to another replica, has an unsupported version, is not a d3b directory, or
/// is corrupt or unreadable. It is left unchanged in all these cases.
pub fn lock(directory: &Path, replica: ReplicaId, fresh_disk: DiskId) -> Result<Locked, LogError> {
    let lock = Directory::open(directory)?;
    if lock.is_fresh {
        store::format(directory, replica, fresh_disk)?;
    }
    let store = Store::open(directory, replica)?;
    Ok(Locked { path: directory.to_owned(), lock, store })
}

/// A log that is locked by this process but not yet in use.
#[derive(Debug)]
pub struct Locked {
    path: PathBuf,
    lock: Directory,
    store: Store,
}

impl Locked {
    #[must_use]
    pub fn directory(&self) -> &Path {
        &self.path
    }

    /// Atomically moves the log base to a snapshot's slot. Idempotent. The promise and any records accepted above that
    /// slot are kept. Returns `false` and does nothing if the base is already higher.
    ///
    /// # Errors
    ///
    /// Fails if the log cannot be read or written.
    pub fn begin_at(&mut self, beginning: &LogStart) -> Result<bool, LogError> {
        self.store.begin_at(beginning)
    }

    /// Starts the log's threads.
    ///
    /// # Errors
    ///
    /// Fails if the log is corrupt or unreadable.
    pub fn start(self, on_durable: OnDurable) -> Result<OpenLog, LogError> {
        let Locked { path, lock, store } = self;
        let meta = store.meta()?;
        let base = meta.base;
        let last = store.last()?;
        if last < base && base > Slot(1) {
            // A compacted log always keeps the record at its base.
            return Err(store::missing(base));
        }
        let cache = Arc::new(RecordCache::new(base, last));
        let reader = LogReader::new(&path, Access::Verified, Arc::clone(&cache))?;
        let log = Log::start(store, lock, cache, on_durable)?;
        Ok(OpenLog { log, reader, meta, last })
    }
}

/// Returns the replica ID and the configuration stored in `directory`, or `None` if it has never belonged to a cluster.
///
/// # Errors
///
/// Fails if the log has an unsupported version or cannot be read.
pub fn membership_of(directory: &Path) -> Result<Option<(ReplicaId, Configuration)>, LogError> {
    if !directory.join(store::FILE).exists() || directory::is_moving(directory) {
        return Ok(None);
    }
    // The log may be locked, so this read is not verified. If it fails, corruption is the more useful diagnosis.
    let opened = Store::open_reader(directory, Access::Unverified);
    let (_, meta) = opened.map_err(|error| match Store::open_reader(directory, Access::Verified) {
        Err(corrupt @ LogError::Corrupt { .. }) => corrupt,
        _ => error,
    })?;
    Ok(meta.configuration.map(|configuration| (meta.replica, configuration)))
}

/// Opens a log read-only, whether or not its replica is running.
///
/// # Errors
///
/// Fails if the log is missing, has an unsupported version or cannot be read.
pub fn open_offline(directory: &Path) -> Result<LogReader, LogError> {
    let (store, LogMeta { base, .. }) = Store::open_reader(directory, Access::Unverified)?;
    LogReader::new(directory, Access::Unverified, Arc::new(RecordCache::new(base, store.last()?)))
}

/// Converts a SQLite error to a [`LogError`]. `doing` names the operation, such as "opening the log".
fn sqlite(doing: &'static str) -> impl FnOnce(rusqlite::Error) -> LogError {
    move |error| match error.sqlite_error_code() {
        Some(rusqlite::ErrorCode::DiskFull) => LogError::Full { doing },
        _ if d3b_engine::is_checksum_mismatch(&error) => {
            LogError::Corrupt { reason: format!("checksum mismatch while {doing}") }
        }
        _ => LogError::Sqlite { doing, message: error.to_string() },
    }
}

/// Like [`sqlite`], for I/O errors.
pub(crate) fn io(path: &Path, doing: &'static str) -> impl Fn(std::io::Error) -> LogError {
    move |error| LogError::Io { path: path.to_owned(), doing, message: error.to_string() }
}

#[cfg(test)]
mod tests;
