//! Detects database files that have lost committed entries.
//!
//! SQLite's recovery silently drops everything after a corrupt WAL frame, and a deleted WAL or an old copy of the file looks
//! like any other database. So each database has a watermark: the last state that this replica is known to have committed. Every
//! new connection is checked against it. A file that opens below its watermark has *regressed*: it serves nothing until it is
//! replayed from the log or repaired from a peer.
//!
//! A commit raises the watermark in memory. A checkpoint stores the watermarks of the databases that it has synced in the
//! catalogue, in the same transaction as the durable mark. They are loaded on first use, so idle databases cost nothing.
//!
//! The same check finds the opposite fault, a log that has lost entries which a database has applied. That database must not
//! be used, because it would skip the new entries in those slots.
//!
//! A watermark also carries the [`Summary`] of that state, if it is known. `sqlite_d3b_with_media` lists the databases
//! whose stored watermark does not prove that they have no media files, so that media scans can skip all others.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard};

use d3b::{DatabaseId, Slot, lock};
use d3b_sqlite::{checksum, connection, wal};
use foldhash::{HashMap, HashSet};
use rusqlite::{Connection, Row, params};

use crate::database::fingerprint::Fingerprint;
use crate::database::storage::summary::Summary;
use crate::database::{self, Database, InternalSql as _, State};
use crate::error::{Corruption, CorruptionKind, DatabaseError};

/// Maximum number of stored watermarks that are cached.
const CACHED_MAX: usize = 32 * 1024;

pub(crate) const ADD_WITH_MEDIA: &str = "/*d3b*/INSERT OR IGNORE INTO sqlite_d3b_with_media(id) VALUES(?)";

/// A committed state of a database.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Watermark {
    pub slot: Slot,
    pub fingerprint: Fingerprint,
    pub summary: Option<Summary>,
}

impl Watermark {
    /// Reads the columns `slot`, `fingerprint` and `summary`, starting at `first`. They are NULL if there is no watermark.
    ///
    /// # Errors
    ///
    /// Fails if a column has the wrong type.
    pub fn from_row(row: &Row<'_>, first: usize) -> rusqlite::Result<Option<Watermark>> {
        let Some(slot) = row.get(first)? else { return Ok(None) };
        let summary = row.get_ref(first + 2)?.as_blob_or_null()?.and_then(|bytes| postcard::from_bytes(bytes).ok());
        Ok(Some(Watermark { slot: Slot(slot), fingerprint: row.get(first + 1)?, summary }))
    }

    pub fn may_have_media(&self) -> bool {
        self.summary.is_none_or(|summary| summary.media > 0)
    }

    pub fn is_at(&self, state: State) -> bool {
        (self.slot, self.fingerprint) == (state.slot, state.fingerprint)
    }
}

impl From<State> for Watermark {
    fn from(state: State) -> Watermark {
        Watermark { slot: state.slot, fingerprint: state.fingerprint, summary: None }
    }
}

/// The watermarks of all databases in a directory, shared by the writer and the readers.
pub(crate) struct Watermarks {
    pub directory: PathBuf,
    /// Loads stored watermarks. It is not from the read pool, whose connections are checked while they hold a permit.
    catalogue: Mutex<Option<Connection>>,
    table: Mutex<Table>,
}

#[derive(Default)]
struct Table {
    /// Watermarks that the catalogue does not have yet. They take precedence over `cached`.
    unsaved: HashMap<DatabaseId, Watermark>,
    /// Watermarks that can be loaded again; `None` for a database without one.
    cached: HashMap<DatabaseId, Option<Watermark>>,
    /// The states that the running checkpoint makes durable.
    syncing: BTreeMap<DatabaseId, Watermark>,
    /// Durable states, to be stored with the next durable mark.
    synced: BTreeMap<DatabaseId, Watermark>,
    /// Databases that failed a check since the last [`Watermarks::take_regressed`].
    regressed: BTreeSet<DatabaseId>,
    /// The existing databases that this process has opened for writing.
    written: HashSet<DatabaseId>,
    /// Where the log ended when this process started.
    log_end: Option<Slot>,
    /// A later slot that an earlier process has applied.
    beyond_log: Option<Slot>,
}

impl Watermarks {
    pub fn new(directory: &Path) -> Watermarks {
        Watermarks { directory: directory.to_owned(), catalogue: Mutex::default(), table: Mutex::default() }
    }

    pub fn path(&self, id: DatabaseId) -> PathBuf {
        database::path(&self.directory, id)
    }

    fn lock(&self) -> MutexGuard<'_, Table> {
        lock(&self.table)
    }

    /// Opens a database for writing. Its commits raise the watermark.
    ///
    /// # Errors
    ///
    /// Fails if the database or its watermark cannot be read, or if the database has regressed.
    pub fn open_writer(self: &Arc<Self>, id: DatabaseId) -> Result<Database, DatabaseError> {
        let watermark = self.get(id)?;
        let mut database = Database::open(&self.path(id), id)?;
        if let Err(error) = self.compare(id, watermark, database.state) {
            // A checkpoint of the truncated WAL could overwrite newer pages.
            database.close_quickly();
            return Err(error);
        }
        self.lock().written.insert(id);
        let summary = watermark.filter(|watermark| watermark.is_at(database.state)).and_then(|it| it.summary);
        self.raise(id, database.state, summary);
        database.media_count.set(summary.map(|summary| summary.media));
        database.file = wal::identity(&self.path(id));
        database.watermarks = Some(Arc::clone(self));
        Ok(database)
    }

    /// Opens a read-only connection. Returns it with the state of the database.
    ///
    /// # Errors
    ///
    /// Fails if the database or its watermark cannot be read, or if the database has regressed.
    pub fn open_reader(&self, id: DatabaseId) -> Result<(Connection, State), DatabaseError> {
        let (connection, _) = connection::open_reader(&self.path(id))?;
        let state = self.check(id, &connection)?;
        Ok((connection, state))
    }

    /// Like [`Watermarks::open_reader`], for a thread that other databases wait for. The connection has only d3b's own tables,
    /// and is in a read transaction.
    ///
    /// # Errors
    ///
    /// Same as [`Watermarks::check`].
    pub fn open_own_tables(&self, id: DatabaseId) -> Result<(Connection, State), DatabaseError> {
        let (connection, _) = connection::open_reader(&self.path(id))?;
        connection::skip_user_schema(&connection)?;
        connection.execute_batch("BEGIN")?;
        let state = self.check(id, &connection)?;
        Ok((connection, state))
    }

    /// Reads the state of a database on a connection that has no snapshot yet, and checks that it has not regressed.
    ///
    /// # Errors
    ///
    /// Fails if the state or the watermark cannot be read, or if the database has regressed.
    pub fn check(&self, id: DatabaseId, connection: &Connection) -> Result<State, DatabaseError> {
        // In this order, a concurrent commit cannot look like a regression.
        let watermark = self.get(id)?;
        let state = database::read_state(connection, id)?;
        self.compare(id, watermark, state).map(|()| state)
    }

    fn compare(&self, id: DatabaseId, watermark: Option<Watermark>, state: State) -> Result<(), DatabaseError> {
        let Some(Watermark { slot, .. }) = watermark.filter(|watermark| state.slot < watermark.slot) else {
            return self.compare_with_log(id, state);
        };
        self.lock().regressed.insert(id);
        let reason = format!(
            "its file has lost committed entries: it opens at slot {}, but had reached slot {slot} \
             (a corrupt or deleted WAL, or an old copy)",
            state.slot
        );
        Err(DatabaseError::Corrupt(Corruption { kind: CorruptionKind::Regressed, reason }))
    }

    fn compare_with_log(&self, id: DatabaseId, state: State) -> Result<(), DatabaseError> {
        let mut table = self.lock();
        let is_beyond = table.log_end.is_some_and(|end| state.slot > end) && !table.written.contains(&id);
        // A peer's copy may be ahead of the log, but its WAL stays empty until this replica applies an entry to it.
        if !is_beyond || wal::written_at(&self.path(id)).is_none() {
            return Ok(());
        }
        table.beyond_log = Some(state.slot);
        Err(io::Error::other(format!("the database has applied slot {}, which the log has lost", state.slot)).into())
    }

    /// See [`Engine::set_log_end`](crate::Engine::set_log_end).
    pub fn set_log_end(&self, slot: Slot) {
        let mut table = self.lock();
        table.log_end = Some(slot);
        table.written.insert(DatabaseId::catalogue());
    }

    /// The slot of a database that was found beyond the end of the log.
    pub fn beyond_log(&self) -> Option<Slot> {
        self.lock().beyond_log
    }

    /// The watermark of a database, or `None` if it has none.
    ///
    /// # Errors
    ///
    /// Fails if the watermark is not in memory and cannot be loaded from the catalogue.
    pub fn get(&self, id: DatabaseId) -> rusqlite::Result<Option<Watermark>> {
        if let Some(known) = self.lock().known(id) {
            return Ok(known);
        }
        let loaded = self.load(id)?;
        let mut table = self.lock();
        Ok(table.known(id).unwrap_or_else(|| {
            table.cache(id, loaded);
            loaded
        }))
    }

    /// The watermark that the catalogue has stored. The database is durable up to it.
    ///
    /// # Errors
    ///
    /// Fails if the catalogue cannot be read.
    pub fn load(&self, id: DatabaseId) -> rusqlite::Result<Option<Watermark>> {
        let sql = "/*d3b*/SELECT slot, fingerprint, summary FROM sqlite_d3b_watermarks WHERE id = ?";
        Ok(self.query(sql, id, |row| Watermark::from_row(row, 0))?.flatten())
    }

    /// Whether a database exists and was durable, but has no file. If so, it is reported like a regressed one.
    pub fn is_lost(&self, id: DatabaseId) -> bool {
        let sql = "/*d3b*/SELECT 1 FROM sqlite_d3b_history \
                   WHERE id = ? AND until_slot IS NULL AND from_slot <= (SELECT max(slot, parked) FROM sqlite_d3b_checkpoint) \
                   AND NOT EXISTS(SELECT 1 FROM sqlite_d3b_parked WHERE slot = from_slot)";
        let is_missing = || matches!(self.path(id).try_exists(), Ok(false));
        let is_durable = || matches!(self.query(sql, id, |_| Ok(())), Ok(Some(())));
        // The file may be built or dropped concurrently. It must exist between two reads that both list it.
        let is_lost = is_missing() && is_durable() && is_missing() && is_durable();
        if is_lost {
            self.lock().regressed.insert(id);
        }
        is_lost
    }

    /// Reads a database's row from the catalogue.
    fn query<T>(
        &self,
        sql: &str,
        id: DatabaseId,
        read: impl FnOnce(&Row<'_>) -> rusqlite::Result<T>,
    ) -> rusqlite::Result<Option<T>> {
        let mut catalogue = lock(&self.catalogue);
        let connection = match catalogue.take() {
            Some(open) => open,
            None => connection::open_reader(&self.path(DatabaseId::catalogue()))?.0,
        };
        let found = connection.find(sql, [id.to_string()], read)?;
        *catalogue = Some(connection);
        Ok(found)
    }

    /// The databases that may have media files according to a watermark that is not stored yet.
    pub fn unsaved_with_media(&self) -> Vec<DatabaseId> {
        self.lock().unsaved.iter().filter(|(_, watermark)| watermark.may_have_media()).map(|(id, _)| *id).collect()
    }

    /// Records a commit.
    pub fn raise(&self, id: DatabaseId, state: State, summary: Option<Summary>) {
        let previous = self.lock().unsaved.insert(id, Watermark { summary, ..state.into() });
        debug_assert!(previous.is_none_or(|it| it.slot <= state.slot), "only a repair may lower a watermark");
    }

    /// Like [`Watermarks::get`], for a caller that has just read the `stored` watermark from the catalogue.
    pub fn get_or(&self, id: DatabaseId, stored: Option<Watermark>) -> Option<Watermark> {
        self.lock().known(id).unwrap_or(stored)
    }

    /// Reads the state and summary of a database, and remembers them unless it has changed since.
    ///
    /// # Errors
    ///
    /// Same as [`Watermarks::check`].
    pub fn summarize(&self, id: DatabaseId) -> Result<Watermark, DatabaseError> {
        let (connection, state) = self.open_own_tables(id)?;
        let read = Watermark { summary: Some(Summary::read(&connection)?), ..state.into() };
        checksum::check(&connection)?;
        let Table { unsaved, cached, syncing, synced, .. } = &mut *self.lock();
        // A new file is durable as soon as it exists.
        let is_durable = |stored: &Option<Watermark>| stored.map_or(state.created, |it| it.slot) == state.slot;
        if !unsaved.contains_key(&id) && cached.get(&id).is_some_and(is_durable) {
            unsaved.insert(id, read);
            synced.insert(id, read);
        }
        let pending = [unsaved.get_mut(&id), syncing.get_mut(&id), synced.get_mut(&id)];
        pending.into_iter().flatten().filter(|watermark| watermark.is_at(state)).for_each(|it| *it = read);
        Ok(read)
    }

    /// Records that a durable copy has replaced the file. The copy may be at an earlier slot, if the engine has yet to queue the
    /// entries in between.
    pub fn reset(&self, id: DatabaseId, state: State) {
        let mut table = self.lock();
        table.syncing.remove(&id);
        table.unsaved.insert(id, state.into());
        table.synced.insert(id, state.into());
    }

    /// Forgets a dropped database.
    pub fn forget(&self, id: DatabaseId) {
        let mut table = self.lock();
        table.unsaved.remove(&id);
        table.cached.remove(&id);
        table.written.remove(&id);
        table.syncing.remove(&id);
        table.synced.remove(&id);
    }

    /// The databases that failed a check since the last call.
    pub fn take_regressed(&self) -> BTreeSet<DatabaseId> {
        std::mem::take(&mut self.lock().regressed)
    }

    /// Records that a checkpoint is about to sync these databases.
    pub fn begin_sync(&self, databases: impl Iterator<Item = DatabaseId>) {
        let mut table = self.lock();
        table.syncing = databases.filter_map(|id| Some((id, *table.unsaved.get(&id)?))).collect();
    }

    /// Records that the checkpoint has synced all of them except `failed`.
    pub fn end_sync(&self, failed: &[DatabaseId]) {
        let Table { syncing, synced, .. } = &mut *self.lock();
        syncing.retain(|id, _| !failed.contains(id));
        synced.append(syncing);
    }

    /// Stores the durable watermarks in the catalogue's open transaction. Call [`Watermarks::stored`] after the commit.
    ///
    /// # Errors
    ///
    /// Fails if the catalogue cannot be written.
    pub fn store(&self, catalogue: &Database) -> rusqlite::Result<()> {
        debug_assert!(!catalogue.connection.is_autocommit(), "watermarks commit together with the durable mark");
        let synced = self.lock().synced.clone();
        let mut insert = catalogue.own(
            "/*d3b*/INSERT OR REPLACE INTO sqlite_d3b_watermarks(id, slot, fingerprint, summary) VALUES(?, ?, ?, ?)",
        )?;
        for (id, watermark) in synced {
            let summary = watermark.summary.and_then(|summary| postcard::to_vec(&summary).ok());
            insert.execute(params![id.to_string(), watermark.slot.0, watermark.fingerprint, summary])?;
            let sql = if watermark.may_have_media() {
                ADD_WITH_MEDIA
            } else {
                "/*d3b*/DELETE FROM sqlite_d3b_with_media WHERE id = ?"
            };
            catalogue.own(sql)?.execute([id.to_string()])?;
        }
        Ok(())
    }

    pub fn stored(&self) {
        let mut table = self.lock();
        for (id, watermark) in std::mem::take(&mut table.synced) {
            if table.unsaved.get(&id) == Some(&watermark) {
                table.unsaved.remove(&id);
                table.cache(id, Some(watermark));
            }
        }
    }
}

impl Table {
    /// The outer `None` means that the watermark is not in memory.
    #[expect(clippy::option_option, reason = "a cache lookup of an optional value")]
    fn known(&self, id: DatabaseId) -> Option<Option<Watermark>> {
        self.unsaved.get(&id).copied().map(Some).or(self.cached.get(&id).copied())
    }

    fn cache(&mut self, id: DatabaseId, watermark: Option<Watermark>) {
        if self.cached.len() >= CACHED_MAX {
            self.cached.clear();
        }
        self.cached.insert(id, watermark);
    }
}
