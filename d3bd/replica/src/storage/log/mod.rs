//! The durable Paxos log of a replica, and the lock on its data directory.
//!
//! `DATA/log.sqlite3` is a SQLite database in WAL mode with `synchronous=FULL`. SQLite's behaviour after a crash is
//! tested better than ours could be. One thread writes the log, in
//! one transaction for each batch that the core hands out; what arrives during a write becomes the core's next batch.
//! Another thread runs checkpoints off the commit path, so that SQLite starts the WAL over and reuses its blocks.
//!
//! A [`Durable`] proves that a batch is on disk. Only this module makes one, and sending a message that depends on the
//! write requires one.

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
use d3b_paxos::starts::Starts;
use d3b_paxos::types::{Ballot, Configuration, PersistId};

pub use check::LogCheck;
pub use reader::LogReader;
pub use recovery::Survivor;
pub(crate) use reserve::Spare;
pub use store::Beginning;
pub use writer::Log;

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

/// Called on the log thread after each batch, in order. After an error it is not called again.
pub type OnDurable = Box<dyn Fn(Result<Durable, LogError>) + Send>;

/// An open log, and the state of this replica that it holds.
#[derive(Debug)]
pub struct OpenLog {
    pub log: Log,
    pub reader: LogReader,
    /// The disk id, made when the directory was formatted.
    pub disk: DiskId,
    /// The cluster's configuration; `None` before the cluster is formed.
    pub configuration: Option<Configuration>,
    /// Every slot up to this one is known to be chosen, and the log holds its chosen value.
    pub commit_durable: Slot,
    /// The highest ballot that this replica has promised.
    pub promised: Ballot,
    /// What this replica knows about starts of replicas, its own included.
    pub starts: Starts,
    /// The log base: the first slot that the log holds, or will hold if it is empty.
    pub base: Slot,
    /// The last slot that the log holds; 0 if it is empty.
    pub last: Slot,
    /// The last slot that a database may have applied although the log does not reach it yet. Such databases came with
    /// a snapshot.
    pub snapshot_applied_max: Slot,
}

/// Why the log cannot be used.
#[derive(Debug, Clone, thiserror::Error)]
pub enum LogError {
    /// Another process holds the lock.
    #[error("the data directory {} is in use by {holder} (hint: one directory serves one replica; stop that process first)", path.display())]
    Locked {
        path: PathBuf,
        /// For example "process 17", or "another process".
        holder: String,
    },
    #[error("the data directory {} belongs to replica {found}, and this is replica {wanted} (hint: check --id and --data-dir)", path.display())]
    ForeignReplica {
        path: PathBuf,
        /// The replica that the log names as its owner.
        found: String,
        /// This replica.
        wanted: ReplicaId,
    },
    #[error("the data directory {} has format version {found}, and this build knows version {known} (hint: use the version of d3bd that wrote it, or a newer one)", path.display())]
    UnknownVersion {
        path: PathBuf,
        found: String,
        /// The only version that this build reads.
        known: u32,
    },
    /// The directory has no log, but a file that d3bd did not make.
    #[error("the data directory {} is not empty and holds no d3b log, but {entry:?} (hint: name an empty or new directory)", path.display())]
    NotOurs {
        path: PathBuf,
        /// The name of that file.
        entry: String,
    },
    #[error("there is no d3b log in {} (hint: name the directory that a replica was started with)", path.display())]
    Missing { path: PathBuf },
    /// The bytes on disk are not the bytes that were written.
    #[error("the log is damaged {place}: {problem} (hint: this replica must not vote with it; replace the replica)")]
    InvalidRecord {
        /// For example "at slot 7".
        place: String,
        problem: String,
    },
    #[error(
        "the log is corrupt: {problem} (hint: this replica must never vote again; replace it with a new ID and an empty data \
         directory, see d3b-recovery(7))"
    )]
    Corrupt { problem: String },
    #[error("the log failed while {doing}: {message}")]
    Sqlite {
        doing: &'static str,
        /// The text of SQLite's error.
        message: String,
    },
    /// Nothing was written. The same write succeeds when there is room.
    #[error("the disk has no room for the log while {doing}")]
    Full { doing: &'static str },
    #[error("the data directory {} failed while {doing}: {message}", path.display())]
    Io {
        /// The file or directory.
        path: PathBuf,
        doing: &'static str,
        /// The text of the system's error.
        message: String,
    },
    /// The slot was cut off the log.
    #[error("slot {slot} is not held any more: the log begins at slot {base}")]
    Compacted {
        /// The slot that was asked for.
        slot: Slot,
        /// The log base.
        base: Slot,
    },
}

/// Opens the log in a data directory. An empty directory is formatted for this replica.
///
/// # Errors
/// The directory is locked, of another replica, of another version, not a d3b directory, damaged, or unreadable. In all
/// these cases nothing in it was changed.
#[cfg(test)]
pub fn open(
    directory: &Path,
    replica: ReplicaId,
    fresh_disk: DiskId,
    on_durable: OnDurable,
) -> Result<OpenLog, LogError> {
    lock(directory, replica, fresh_disk)?.start(on_durable)
}

/// Like [`open`], but does not start the threads of the log yet: a snapshot may have to be installed first.
///
/// # Errors
/// Those of [`open`].
pub fn lock(directory: &Path, replica: ReplicaId, fresh_disk: DiskId) -> Result<Locked, LogError> {
    let lock = Directory::open(directory)?;
    let store = Store::open(directory, replica, fresh_disk, lock.is_fresh())?;
    Ok(Locked { path: directory.to_owned(), lock, store })
}

/// A log that this process has locked, and that is not in use yet.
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

    /// Makes the log begin where a snapshot ends, in one transaction. Doing it again changes nothing. The promise, and
    /// the records that this replica has accepted above that slot, stay. Returns false, and changes nothing, if the log
    /// base is higher already.
    pub fn begin_at(&mut self, beginning: &Beginning) -> Result<bool, LogError> {
        self.store.begin_at(beginning)
    }

    /// Starts the threads of the log.
    ///
    /// # Errors
    /// The log is damaged or cannot be read.
    pub fn start(self, on_durable: OnDurable) -> Result<OpenLog, LogError> {
        let Locked { path, lock, store } = self;
        let identity = store.identity()?;
        let base = store.base()?;
        let last = store.last()?;
        let snapshot_applied_max = store.snapshot_applied_max()?;
        if last < base && base > Slot(1) {
            // A log that was cut always keeps the record at its base.
            return Err(store::missing(base));
        }
        let cache = Arc::new(RecordCache::new(base, last));
        let reader = LogReader::new(&path, Access::Verified, Arc::clone(&cache))?;
        let log = Log::start(store, lock, cache, on_durable)?;
        let covered = identity.configuration.as_ref().filter(|adopted| adopted.covered_by_log);
        let commit_durable = covered.map_or(Slot::ZERO, |adopted| adopted.configuration.slot);
        Ok(OpenLog {
            log,
            reader,
            disk: identity.disk,
            configuration: identity.configuration.map(|adopted| adopted.configuration),
            commit_durable,
            promised: identity.promised,
            starts: identity.starts,
            base,
            last,
            snapshot_applied_max,
        })
    }
}

/// The replica that the log in a directory belongs to; `None` if the directory has no log.
///
/// # Errors
/// The log is of another version, or cannot be read.
pub fn replica_of(directory: &Path) -> Result<Option<ReplicaId>, LogError> {
    if !directory.join(store::FILE).exists() {
        return Ok(None);
    }
    // The log may be locked, so this read is not verified. If it fails, corruption is the more useful diagnosis.
    store::replica_id(directory).map(Some).map_err(|error| match store::open_reader(directory, Access::Verified) {
        Err(corrupt @ LogError::Corrupt { .. }) => corrupt,
        _ => error,
    })
}

/// Removes the log, so that the data directory counts as new. Only for a replica that has never belonged to a cluster.
pub fn forget(directory: &Path) -> Result<(), LogError> {
    // A directory without a log may only contain its checksums.
    for suffix in ["-wal", "-shm", "", "-sums"] {
        let path = directory.join(format!("{}{suffix}", store::FILE));
        crate::storage::disk::remove_file(&path).map_err(io(&path, "removing it"))?;
    }
    Ok(())
}

/// Opens the log of a data directory for reading only, whether or not its replica runs.
///
/// # Errors
/// There is no log, it is of another version, or it cannot be read.
pub fn open_offline(directory: &Path) -> Result<LogReader, LogError> {
    let (base, last) = store::ends_offline(directory)?;
    LogReader::new(directory, Access::Unverified, Arc::new(RecordCache::new(base, last)))
}

/// Turns a SQLite error into a [`LogError`]; `doing` completes "the log failed while".
fn sqlite(doing: &'static str) -> impl FnOnce(rusqlite::Error) -> LogError {
    move |error| match error.sqlite_error_code() {
        Some(rusqlite::ErrorCode::DiskFull) => LogError::Full { doing },
        _ if d3b_engine::is_checksum_mismatch(&error) => {
            LogError::Corrupt { problem: format!("checksum mismatch while {doing}") }
        }
        _ => LogError::Sqlite { doing, message: error.to_string() },
    }
}

/// The same for an error of the file system.
fn io(path: &Path, doing: &'static str) -> impl Fn(std::io::Error) -> LogError {
    move |error| LogError::Io { path: path.to_owned(), doing, message: error.to_string() }
}

#[cfg(test)]
mod tests;
