//! The files of all databases: which exist, and how they become durable.

use std::collections::HashSet;
use std::fs::File;
use std::io;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use d3b::{Code, DatabaseId, Digest, Rejection, Slot};
use d3b_sqlite::error::{describe, is_checksum_mismatch, is_corruption, is_full, sqlite_error};
use d3b_sqlite::guard::Mode;
use d3b_sqlite::wal_index::log_path;
use d3b_sqlite::{checksum, connection, vfs};
use rusqlite::ErrorCode;

use crate::database;
use crate::database::watermarks::Watermarks;
use crate::error::{Fatal, file_failed};

/// The slow part of a checkpoint, between [`Engine::begin_checkpoint`](crate::Engine::begin_checkpoint) and its end.
#[derive(Debug)]
#[must_use = "the engine must see a failure: a second sync may succeed although bytes are lost"]
pub struct Checkpoint {
    pub(crate) number: u64,
    /// Every database was committed up to this slot at the beginning.
    pub(crate) slot: Slot,
    pub(crate) directory: PathBuf,
    /// The databases to sync, and whether each is open for writing.
    pub(crate) databases: Vec<(DatabaseId, bool)>,
    /// `None` until it has run.
    pub(crate) synced: Option<Result<(), Fatal>>,
    /// The databases whose sync has failed.
    pub(crate) unsynced: Vec<DatabaseId>,
}

impl Checkpoint {
    /// Syncs the write-ahead logs, and folds long ones into their databases. Later calls do nothing.
    pub fn run(&mut self) {
        self.synced = self.synced.take().or_else(|| Some(self.sync()));
    }

    fn sync(&mut self) -> Result<(), Fatal> {
        for &(id, is_open) in &self.databases {
            let path = database::path(&self.directory, id);
            if let Err(error) = sync_database(&path, is_open) {
                tracing::error!(database = %id, %error, "database could not be synced to disk");
                self.unsynced.push(id);
            }
        }
        sync_directory(&self.directory).map_err(file_failed(self.slot, &self.directory))
    }
}

/// Syncs a database's WAL, and checkpoints it if it is long. Only a failed sync is an error: the data is safe in the WAL.
fn sync_database(path: &Path, is_open: bool) -> io::Result<()> {
    sync_log(path)?;
    if is_log_long(path, is_open)
        && let Err(error) = fold_beside(path, is_open)
    {
        tracing::warn!(path = %path.display(), %error, "background WAL checkpoint failed");
    }
    if vfs::take_sync_failed() { Err(io::Error::other("fsync failed during a WAL checkpoint")) } else { Ok(()) }
}

/// Verifies the checksums of all pages of a database, and describes the first mismatch. Other errors are left to its next use.
pub fn find_corruption(path: &Path) -> Option<String> {
    let read = connection::open_reader(path).and_then(|(connection, guard)| {
        guard.set(Mode::Internal);
        checksum::read_all_pages(&connection)
    });
    // The reports have the details. Those about other databases are repeated by their next read.
    let reports = checksum::take_corrupt(path.parent()?);
    let report = reports.into_iter().find(|report| report.path.file_name() == path.file_name());
    let error = read.err().filter(is_checksum_mismatch)?;
    Some(report.map_or_else(|| describe(&error), |report| report.problem))
}

/// [`find_corruption`] for the catalogue in a directory of databases.
pub fn find_catalogue_corruption(directory: &Path) -> Option<String> {
    find_corruption(&database::path(directory, DatabaseId::catalogue()))
}

/// Checkpoints the WALs in a directory until a deadline. Call it after a clean shutdown. Otherwise any other program that reads a
/// database would checkpoint it on close, without updating the checksums.
pub fn checkpoint_all(directory: &Path, deadline: Instant) {
    let files = std::fs::read_dir(directory).into_iter().flatten().flatten();
    for file in files.take_while(|_| Instant::now() < deadline).map(|file| file.path()) {
        if file.extension().is_some_and(|extension| extension == "sqlite3-wal")
            && let Err(error) = fold_beside(&file.with_extension("sqlite3"), false)
        {
            tracing::warn!(path = %file.display(), %error, "final WAL checkpoint failed");
        }
    }
}

/// Makes renames and deletions in a directory durable.
pub(crate) fn sync_directory(directory: &Path) -> io::Result<()> {
    File::open(directory)?.sync_all()
}

/// The answer of this replica for a fenced database.
pub(crate) fn fenced_rejection(problem: &str) -> Rejection {
    Rejection::new(Code::DatabaseFenced, format!("the database is out of service on this replica: {problem}"))
        .with_hint("try another replica; if none serves it, level=stale may read what is intact; see d3b-recovery(7)")
}

/// Those of some databases that have no file.
///
/// # Errors
/// The directory cannot be listed.
pub(crate) fn without_file(directory: &Path, mut databases: Vec<DatabaseId>) -> io::Result<Vec<DatabaseId>> {
    let files =
        std::fs::read_dir(directory)?.map(|entry| Ok(entry?.path())).collect::<io::Result<HashSet<PathBuf>>>()?;
    databases.retain(|id| !files.contains(&database::path(directory, *id)));
    Ok(databases)
}

/// How many databases [`newest_slot`] reads at most. A process that was killed may have left any number of them with a log.
const NEWEST_READ_MAX: usize = 64;

/// The highest applied slot in the databases that were written last. A file that cannot be read is skipped: its next
/// use reports the damage.
///
/// # Errors
/// The directory cannot be listed.
pub(crate) fn newest_slot(directory: &Path, watermarks: &Watermarks) -> io::Result<Slot> {
    let mut written = Vec::new();
    for entry in std::fs::read_dir(directory)? {
        let entry = entry?;
        let name = entry.file_name().to_string_lossy().into_owned();
        let id = name.strip_suffix(".sqlite3-wal").and_then(|id| id.parse::<Digest>().ok()).map(DatabaseId);
        // A database with an empty write-ahead log is durable, so its slot is not above the durable mark.
        if let Some(id) = id
            && let Ok(metadata) = entry.metadata()
            && metadata.len() > 0
        {
            written.push((metadata.modified()?, id));
        }
    }
    written.sort_unstable_by(|one, other| other.cmp(one));
    let slots = written.iter().take(NEWEST_READ_MAX).filter_map(|(_, id)| {
        let (_, _, state) = watermarks.open_reader(*id).ok()?;
        Some(state.slot)
    });
    Ok(slots.max().unwrap_or(Slot::ZERO))
}

/// Folds a database's write-ahead log into it, on a separate connection. A database that is busy, damaged or gone is
/// skipped: its next use reports the damage.
///
/// The log of a database that is not open is emptied too. The next connection would append to the part that is already
/// folded in, so the log would grow with every use. Emptying it takes the lock of the writer, but only briefly:
/// everything is folded in and synced before, and no reader is waited for. The log of an open database is left to its
/// writer.
pub(crate) fn fold_beside(path: &Path, is_open: bool) -> rusqlite::Result<()> {
    let fold = || -> rusqlite::Result<()> {
        let flags = rusqlite::OpenFlags::SQLITE_OPEN_READ_WRITE;
        let connection = rusqlite::Connection::open_with_flags_and_vfs(path, flags, vfs::VFS)?;
        connection.query_row("PRAGMA wal_checkpoint(PASSIVE)", [], |_| Ok(()))?;
        if !is_open {
            // The engine may have opened the database meanwhile.
            connection.busy_timeout(Duration::ZERO)?;
            connection.query_row("PRAGMA wal_checkpoint(TRUNCATE)", [], |_| Ok(()))?;
        }
        // The file may have been dropped meanwhile, and closing the connection must not create it again.
        connection.set_db_config(rusqlite::config::DbConfig::SQLITE_DBCONFIG_NO_CKPT_ON_CLOSE, true)?;
        Ok(())
    };
    match fold() {
        // On a full disk everything is still safe in the log.
        Err(error) if path.exists() && !is_corruption(&error) && !is_busy(&error) && !is_full(&error) => Err(error),
        Err(error) => {
            tracing::debug!(path = %path.display(), %error, "a write-ahead log could not be folded ahead");
            Ok(())
        }
        Ok(()) => Ok(()),
    }
}

fn is_busy(error: &rusqlite::Error) -> bool {
    sqlite_error(error).is_some_and(|error| matches!(error.code, ErrorCode::DatabaseBusy | ErrorCode::DatabaseLocked))
}

/// A shorter write-ahead log is not folded into its database: that would take longer than many small writes. The second
/// one is for databases that are not open, of which there may be very many.
const FOLDED_BYTES_MIN: (u64, u64) = (1 << 20, 64 << 10);

/// Whether a write-ahead log is worth folding into its database. The logs of databases that are not open take about as
/// much of the disk as the databases at most.
pub(crate) fn is_log_long(path: &Path, is_open: bool) -> bool {
    let length = |path: &Path| std::fs::metadata(path).map_or(0, |file| file.len());
    let log = length(&log_path(path));
    if is_open { log >= FOLDED_BYTES_MIN.0 } else { log >= FOLDED_BYTES_MIN.1 && log >= length(path) }
}

/// Makes the commits in a database's write-ahead log durable. Without a log everything is in the file: SQLite syncs the
/// file before it removes or restarts the log.
pub(crate) fn sync_log(path: &Path) -> io::Result<()> {
    match File::open(log_path(path)) {
        Ok(file) => file.sync_data(),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        Err(error) => Err(error),
    }
}
