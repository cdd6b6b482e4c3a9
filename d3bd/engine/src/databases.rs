//! The open databases of the engine: a few of the many that exist.

use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};
use std::fs::File;
use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;

use d3b::{Code, DatabaseId, Digest, Rejection, Slot};
use d3b_sqlite::error::{is_damage, is_full, sqlite_error};
use d3b_sqlite::vfs;
use d3b_sqlite::wal_index::log_path;
use rusqlite::ErrorCode;

use crate::database::{self, Database};
use crate::error::DatabaseError;

/// All databases but the catalogue.
pub(crate) struct Databases {
    directory: PathBuf,
    /// How many databases may be open.
    connections_max: usize,
    /// The open databases, each with the value of `uses` when it was last used.
    open: HashMap<DatabaseId, (u64, Database)>,
    /// Counts uses of databases.
    uses: u64,
    /// The value of `uses` at the last call of [`Databases::close_unused`].
    uses_before: u64,
    /// Databases that were written since the last checkpoint began, open or not, or closed without folding their logs.
    dirty: BTreeSet<DatabaseId>,
    /// Databases that were written before, and that the checkpoint under way makes durable.
    syncing: BTreeSet<DatabaseId>,
    /// Databases that this replica does not serve, with the damage of their files.
    fenced: BTreeMap<DatabaseId, String>,
}

/// A database that was written and is not known to be durable.
#[derive(Debug)]
pub(crate) struct Dirty {
    pub id: DatabaseId,
    pub path: PathBuf,
    /// Whether it is open for writing.
    pub is_open: bool,
}

impl Databases {
    pub fn new(directory: &Path, connections_max: usize, fenced: BTreeMap<DatabaseId, String>) -> Databases {
        Databases {
            directory: directory.to_owned(),
            connections_max: connections_max.max(1),
            open: HashMap::new(),
            uses: 0,
            uses_before: 0,
            dirty: BTreeSet::new(),
            syncing: BTreeSet::new(),
            fenced,
        }
    }

    pub fn directory(&self) -> &Path {
        &self.directory
    }

    pub fn connections_max(&self) -> usize {
        self.connections_max
    }

    /// How many databases are open.
    pub fn count(&self) -> usize {
        self.open.len()
    }

    /// Returns a database, and opens it if necessary. To make room, the database that was idle longest is closed.
    pub fn get(&mut self, id: DatabaseId) -> Result<&mut Database, DatabaseError> {
        self.uses += 1;
        let uses = self.uses;
        if !self.open.contains_key(&id) {
            self.take_idle(1).into_iter().for_each(Database::close_quickly);
            let database = Database::open(&database::path(&self.directory, id), id)?;
            self.open.insert(id, (uses, database));
        }
        let (used, database) = self.open.get_mut(&id).expect("it was open or has just been opened");
        *used = uses;
        Ok(database)
    }

    /// Returns a database that is already open.
    #[cfg(test)]
    pub fn get_open(&mut self, id: DatabaseId) -> Option<&mut Database> {
        self.open.get_mut(&id).map(|(_, database)| database)
    }

    /// Takes a database out, if it is open.
    pub fn take(&mut self, id: DatabaseId) -> Option<Database> {
        self.open.remove(&id).map(|(_, database)| database)
    }

    /// Puts in an open database.
    pub fn put(&mut self, database: Database) {
        self.uses += 1;
        self.open.insert(database.id, (self.uses, database));
    }

    /// Takes out the databases that must be closed to make room for `count` others: those that were idle longest.
    pub fn take_idle(&mut self, count: usize) -> Vec<Database> {
        let surplus = (self.open.len() + count).saturating_sub(self.connections_max);
        if surplus == 0 {
            return Vec::new();
        }
        let mut idle: Vec<(u64, DatabaseId)> = self.idle().collect();
        idle.sort_unstable();
        idle.into_iter().take(surplus).filter_map(|(_, id)| self.take(id)).collect()
    }

    /// Closes the durable databases that were not used since the last call. The next checkpoint folds their long write-ahead
    /// logs into them, which may take seconds for a thousand databases.
    pub fn close_unused(&mut self) {
        let before = std::mem::replace(&mut self.uses_before, self.uses);
        let unused = self.idle().filter(|(used, id)| *used <= before && !self.is_dirty(*id));
        let unused: Vec<DatabaseId> = unused.map(|(_, id)| id).collect();
        for id in unused {
            self.take(id).into_iter().for_each(Database::close_quickly);
            self.dirty.insert(id);
        }
    }

    /// The databases without an open transaction, with their last uses.
    fn idle(&self) -> impl Iterator<Item = (u64, DatabaseId)> {
        let idle = self.open.iter().filter(|(_, (_, database))| !database.in_transaction());
        idle.map(|(id, (used, _))| (*used, *id))
    }

    /// Closes a database. An open transaction is rolled back.
    fn close(&mut self, id: DatabaseId) {
        self.open.remove(&id);
    }

    /// The databases that are not known to be durable. The caller syncs them on another thread, and calls
    /// [`Databases::end_sync`] afterwards.
    pub fn begin_sync(&mut self) -> Vec<Dirty> {
        self.syncing.append(&mut self.dirty);
        let dirty = |id: &DatabaseId| Dirty {
            id: *id,
            path: database::path(&self.directory, *id),
            is_open: self.open.contains_key(id),
        };
        self.syncing.iter().map(dirty).collect()
    }

    /// Whether a checkpoint has anything to do.
    pub fn any_dirty(&self) -> bool {
        !self.dirty.is_empty()
    }

    /// Notes that what [`Databases::begin_sync`] has returned is durable.
    pub fn end_sync(&mut self) {
        self.syncing.clear();
    }

    /// Notes that a database was written.
    pub fn set_dirty(&mut self, id: DatabaseId) {
        self.dirty.insert(id);
    }

    /// Whether a database was written and is not known to be durable.
    pub fn is_dirty(&self, id: DatabaseId) -> bool {
        self.dirty.contains(&id) || self.syncing.contains(&id)
    }

    /// Makes all dirty databases durable, and folds long write-ahead logs into them.
    pub fn sync(&mut self) -> Result<(), (DatabaseId, io::Error)> {
        self.syncing.append(&mut self.dirty);
        for id in std::mem::take(&mut self.syncing) {
            let path = database::path(&self.directory, id);
            sync_log(&path).map_err(|error| (id, error))?;
            if let Some((_, database)) = self.open.get(&id)
                && is_log_long(&path, true)
                && let Err(error) = database.checkpoint()
            {
                // The content of the log is durable. If the file itself has a fault, its next use reports it.
                tracing::warn!(database = %id, %error, "a write-ahead log could not be folded into its database");
            }
        }
        Ok(())
    }

    /// The damage of a database that this replica does not serve.
    pub fn fenced(&self, id: DatabaseId) -> Option<&str> {
        self.fenced.get(&id).map(String::as_str)
    }

    /// All databases that this replica does not serve, with their damage.
    pub fn all_fenced(&self) -> &BTreeMap<DatabaseId, String> {
        &self.fenced
    }

    /// Stops serving a damaged database.
    pub fn fence(&mut self, id: DatabaseId, problem: String) {
        self.close(id);
        self.dirty.remove(&id);
        self.syncing.remove(&id);
        self.fenced.entry(id).or_insert(problem);
    }

    /// Forgets a dropped database, whose files are deleted next.
    pub fn forget(&mut self, id: DatabaseId) {
        self.take(id).into_iter().for_each(Database::close_quickly);
        self.dirty.remove(&id);
        self.syncing.remove(&id);
        self.fenced.remove(&id);
    }
}

/// The answer of this replica for a fenced database.
pub(crate) fn fenced_rejection(problem: &str) -> Rejection {
    Rejection::new(
        Code::DatabaseFenced,
        format!("this replica does not serve the database, whose file is damaged: {problem}"),
    )
    .with_hint("other replicas may have it whole; if none has, level=stale reads what is left")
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
pub(crate) fn newest_slot(directory: &Path) -> io::Result<Slot> {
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
        let database = Database::open(&database::path(directory, *id), *id).ok()?;
        Some(database.state.slot)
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
        Err(error) if path.exists() && !is_damage(&error) && !is_busy(&error) && !is_full(&error) => Err(error),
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
