//! Database files on disk: listing, syncing and WAL checkpoints.

use std::collections::BTreeSet;
use std::fs::File;
use std::io;
use std::path::Path;
use std::time::{Duration, Instant};

use d3b::fs::{if_exists, sync_directory};
use d3b::{Code, DatabaseId, Rejection, Slot};
use d3b_sqlite::error::{describe, is_checksum_mismatch, is_corruption, is_full, sqlite_error};
use d3b_sqlite::wal::{self, log_path};
use d3b_sqlite::{checksum, connection, vfs};
use rusqlite::ErrorCode;

use crate::database;
use crate::database::storage::watermarks::Watermarks;
use crate::error::{FailureKind, Fatal, file_failed};

/// The slow part of a checkpoint, which runs between [`Engine::begin_checkpoint`](crate::Engine::begin_checkpoint) and
/// [`Engine::end_checkpoint`](crate::Engine::end_checkpoint).
#[derive(Debug)]
#[must_use = "pass it back to the engine: after a failed fsync, a second one may succeed although data was lost"]
pub struct Checkpoint {
    pub(crate) number: u64,
    /// Every database was committed up to this slot when the checkpoint started.
    pub(crate) slot: Slot,
    /// Every entry up to this slot was committed too, except for those in `waiting`.
    pub(crate) upto: Slot,
    /// The entries after `slot` that were waiting for slow databases.
    pub(crate) waiting: BTreeSet<Slot>,
    pub(crate) directory: std::sync::Arc<Path>,
    /// The databases to sync, and whether each is open for writing.
    pub(crate) databases: Vec<(DatabaseId, bool)>,
    /// `None` until it has run.
    pub(crate) synced: Option<Result<(), Fatal>>,
    /// The databases whose sync failed.
    pub(crate) unsynced: Vec<DatabaseId>,
}

impl Checkpoint {
    /// Syncs the WALs and checkpoints the large ones. Later calls do nothing.
    pub fn run(&mut self) {
        self.synced = self.synced.take().or_else(|| Some(self.sync()));
    }

    fn sync(&mut self) -> Result<(), Fatal> {
        for &(id, is_open) in &self.databases {
            let path = database::path(&self.directory, id);
            if let Err(error) = sync_database(&path, is_open) {
                tracing::error!(database = %id, %error, "failed to sync database to disk");
                self.unsynced.push(id);
            }
        }
        sync_directory(&self.directory).map_err(file_failed(self.slot, &self.directory))
    }
}

/// Syncs a database's WAL, and checkpoints it if it is large. Only a failed sync is an error: the data is safe in the
/// WAL.
fn sync_database(path: &Path, is_open: bool) -> io::Result<()> {
    sync_log(path)?;
    match is_log_long(path, is_open).then(|| checkpoint_wal(path, is_open)) {
        Some(Err(error)) if FailureKind::of(&error) == FailureKind::Sync => return Err(io::Error::other(error)),
        Some(Err(error)) => tracing::warn!(path = %path.display(), %error, "background WAL checkpoint failed"),
        Some(Ok(_)) | None => {}
    }
    Ok(())
}

/// Verifies the checksum of every page in a database and describes the first mismatch. Other errors surface when the
/// database is next used.
pub fn find_corruption(path: &Path) -> Option<String> {
    let read = connection::open_reader(path).and_then(|(connection, _)| checksum::read_all_pages(&connection));
    // The reports have the details. Reports for other databases can be dropped, because their next read repeats them.
    let reports = checksum::take_corrupt(path.parent()?);
    let report = reports.into_iter().find(|report| report.path.file_name() == path.file_name());
    let error = read.err().filter(is_checksum_mismatch)?;
    Some(report.map_or_else(|| describe(&error), |report| report.reason))
}

/// Runs [`find_corruption`] on the catalogue in `directory`.
pub fn find_catalogue_corruption(directory: &Path) -> Option<String> {
    find_corruption(&database::path(directory, DatabaseId::catalogue()))
}

/// Whether this process has found a corrupt page in `directory` that no engine has dealt with. Takes the reports.
#[must_use]
pub fn is_corruption_reported(directory: &Path) -> bool {
    !checksum::take_corrupt(directory).is_empty()
}

/// Checkpoints the WALs in a directory until a deadline. Call it after a clean shutdown. Otherwise any other program that reads a
/// database would checkpoint it on close, without updating the checksums.
pub fn checkpoint_all(directory: &Path, deadline: Instant) {
    let ids = list(directory, ".sqlite3-wal").unwrap_or_default();
    for file in ids.into_iter().take_while(|_| Instant::now() < deadline).map(|id| database::path(directory, id)) {
        if let Err(error) = checkpoint_wal(&file, false) {
            tracing::warn!(path = %file.display(), %error, "final WAL checkpoint failed");
        }
    }
}

/// The error that this replica returns for a fenced database.
pub(crate) fn fenced_rejection(reason: impl std::fmt::Display) -> Rejection {
    Rejection::new(Code::DatabaseFenced, format!("the database is out of service on this replica: {reason}")).with_hint(
        "try another replica; if none serves it, level=stale may still read the intact data; see \
             d3b-recovery(7)",
    )
}

/// Maximum number of databases that [`newest_slot`] reads. A killed process may leave any number of non-empty WALs.
const NEWEST_READ_MAX: usize = 64;

/// Returns the highest applied slot among the most recently written databases. Unreadable files are skipped; their next
/// use reports the corruption. It must list the whole directory: any database may be the one that is ahead of the log.
///
/// # Errors
///
/// Fails if the directory cannot be listed.
pub(crate) fn newest_slot(directory: &Path, watermarks: &Watermarks) -> io::Result<Slot> {
    // A database with an empty WAL is durable, so its slot is not above the durable mark.
    let ids = list(directory, ".sqlite3-wal")?.into_iter();
    let mut written: Vec<_> = ids.filter_map(|id| Some((wal::written_at(&watermarks.path(id))?, id))).collect();
    written.sort_unstable_by(|one, other| other.cmp(one));
    let opened = written.iter().take(NEWEST_READ_MAX).filter_map(|(_, id)| watermarks.open_own_tables(*id).ok());
    Ok(opened.map(|(_, state)| state.slot).max().unwrap_or(Slot::ZERO))
}

/// Checkpoints a database's WAL on a separate connection. A busy, corrupt or deleted database is skipped; its next use
/// reports any corruption.
///
/// If the database is not open, the WAL is also truncated. Otherwise the next connection would append after the
/// checkpointed frames, and the WAL would grow with every use. Truncation takes the write lock only briefly: all frames
/// are already checkpointed and synced, and it does not wait for readers. The WAL of an open database is left to its
/// writer.
pub(crate) fn checkpoint_wal(path: &Path, is_open: bool) -> rusqlite::Result<bool> {
    let checkpoint = |connection: &rusqlite::Connection| -> rusqlite::Result<bool> {
        let is_complete = connection.query_row("PRAGMA wal_checkpoint(PASSIVE)", [], |row| {
            Ok(!row.get::<_, bool>(0)? && row.get::<_, i64>(1)? == row.get::<_, i64>(2)?)
        })?;
        if !is_open {
            // The engine may have opened the database in the meantime.
            connection.busy_timeout(Duration::ZERO)?;
            connection.query_row("PRAGMA wal_checkpoint(TRUNCATE)", [], |_| Ok(()))?;
        }
        Ok(is_complete)
    };
    let flags = rusqlite::OpenFlags::SQLITE_OPEN_READ_WRITE;
    let checkpointed = rusqlite::Connection::open_with_flags_and_vfs(path, flags, vfs::VFS).and_then(|connection| {
        // The database may have been dropped concurrently, and closing the connection must not recreate its file.
        connection.set_db_config(rusqlite::config::DbConfig::SQLITE_DBCONFIG_NO_CKPT_ON_CLOSE, true)?;
        connection::skip_user_schema(&connection)?;
        let checkpointed = checkpoint(&connection);
        vfs::check_syncs(&connection).and(checkpointed)
    });
    match checkpointed {
        // On a full disk, the data is still safe in the WAL.
        Err(error) if path.exists() && !is_corruption(&error) && !is_busy(&error) && !is_full(&error) => Err(error),
        Err(error) => {
            tracing::debug!(path = %path.display(), %error, "background WAL checkpoint skipped");
            Ok(false)
        }
        Ok(is_complete) => Ok(is_complete),
    }
}

fn is_busy(error: &rusqlite::Error) -> bool {
    sqlite_error(error).is_some_and(|error| matches!(error.code, ErrorCode::DatabaseBusy | ErrorCode::DatabaseLocked))
}

/// Smaller WALs are not checkpointed, because a checkpoint costs more than many small writes.
const OPEN_WAL_BYTES_MIN: u64 = 1 << 20;

/// The same threshold for closed databases, of which there may be very many.
const CLOSED_WAL_BYTES_MIN: u64 = 64 << 10;

/// Whether a WAL is large enough to checkpoint. The WALs of closed databases take at most about as much disk space as
/// the databases themselves. They are also short, because a media scan recovers them while all databases wait.
pub(crate) fn is_log_long(path: &Path, is_open: bool) -> bool {
    let length = |path: &Path| std::fs::metadata(path).map_or(0, |file| file.len());
    let log = length(&log_path(path));
    log >= if is_open { OPEN_WAL_BYTES_MIN } else { length(path).clamp(CLOSED_WAL_BYTES_MIN, OPEN_WAL_BYTES_MIN) }
}

/// Makes the commits in a database's WAL durable. If there is no WAL, everything is in the main file, which SQLite
/// syncs before it removes or restarts the WAL.
pub(crate) fn sync_log(path: &Path) -> io::Result<()> {
    if_exists(File::open(log_path(path)))?.map_or(Ok(()), |file| file.sync_data())
}

/// Lists the databases that have a file with the given suffix. After a crash, the catalogue may not list all of them yet.
pub(crate) fn list(directory: &Path, suffix: &str) -> io::Result<BTreeSet<DatabaseId>> {
    let id = |file: std::fs::DirEntry| file.file_name().to_str()?.strip_suffix(suffix)?.parse().ok();
    std::fs::read_dir(directory)?.filter_map(|file| file.map(id).transpose()).collect()
}
