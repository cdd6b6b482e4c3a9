//! Reads beside the engine: from snapshots of the databases, on any thread.
//!
//! A read never waits for a write, and never delays one. It sees its database as of some applied slot. A caller that
//! needs a certain slot waits until [`CommitProgress::ask`] is true for it.
//!
//! * `query` runs users' statements, `describe` reads what d3b knows about databases, `accounts` who may use them,
//!   `changes` which rows entries have changed, and `outcomes` how the last entries ended. `export` copies a database for
//!   a user.
//! * `summaries` keeps what a list shows of each database.
//! * [`shape`] reads the rows of which clients keep live copies.
//! * `pool` has the connections, each a `connection::ReadConnection`.
//! * `quick` decides which statements may run on threads that must not block.

mod accounts;
mod cache;
mod cancel_token;
mod changes;
mod compare;
mod connection;
mod describe;
mod export;
mod inspect;
mod outcomes;
pub mod overlay;
mod pool;
pub(crate) mod progress;
mod query;
mod quick;
pub mod release;
pub mod scrub;
pub mod shape;
mod sinks;
pub mod snapshot;
mod summaries;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, VecDeque};
use std::path::Path;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use d3b::api::Complaint;
use d3b::entry::Applied;
use d3b::{DatabaseId, DatabaseName, Rejection, RowSink, Slot, Statement, StatementResult};
use d3b_sqlite::error::OperationError;
use d3b_sqlite::text;
use d3b_sqlite::wal_index::log_path;

use crate::catalogue::{id_of, not_found};
use crate::database;
use crate::database::complaint::Complaints;
use crate::database::files::{self, fenced_rejection};
use crate::database::watermarks::Watermarks;
use cache::Cache;
use connection::ReadConnection;
use outcomes::LastOutcomes;
use pool::Pool;
use summaries::Summaries;

pub use cache::Kind;
pub use cancel_token::CancelToken;
pub use changes::{ChangedEntry, ChangesPage};
pub use compare::{Comparisons, PinnedSnapshot};
pub use describe::{DatabasePage, Describer, StoredRequest};
pub use inspect::Inspection;
pub(crate) use pool::failed;
pub use pool::timed_out;
pub use progress::{CommitProgress, Demand};
pub use sinks::{SinkPage, SinkReader};

/// How long a read without a deadline waits for a connection.
const CONNECTION_TIMEOUT: Duration = Duration::from_secs(10);

/// How long a check or a copy waits for the entries of a database.
const COMMIT_TIMEOUT: Duration = Duration::from_secs(2);

/// How many databases may wait for a check out of turn.
const SUSPECTS_MAX: usize = 64;

/// The largest result of a read on a thread that must not block, in bytes of values.
const QUICK_BYTES: u64 = 64 << 10;

/// Reads the databases of an engine. Clones share their connections. All calls may block, unless they say otherwise.
#[derive(Clone)]
pub struct Readers {
    shared: Arc<ReadersState>,
    pub(crate) watermarks: Arc<Watermarks>,
    pub comparisons: Arc<Comparisons>,
}

struct ReadersState {
    pool: Pool,
    cache: Cache,
    progress: CommitProgress,
    outcomes: LastOutcomes,
    summaries: Summaries,
    complaints: Mutex<Complaints>,
    /// The databases that the scrubber checks out of turn, each once.
    suspects: Mutex<VecDeque<DatabaseId>>,
}

impl std::fmt::Debug for Readers {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Readers").finish_non_exhaustive()
    }
}

/// What the engine tells its readers.
impl Readers {
    pub(crate) fn new(directory: &Path, connections_max: usize) -> Readers {
        let pool = Pool::new(directory, connections_max);
        let cache = Cache::default();
        let progress = CommitProgress::default();
        let outcomes = LastOutcomes::default();
        Readers {
            watermarks: Arc::clone(&pool.watermarks),
            comparisons: Arc::default(),
            shared: Arc::new(ReadersState {
                pool,
                cache,
                progress,
                outcomes,
                summaries: Summaries::default(),
                complaints: Mutex::default(),
                suspects: Mutex::default(),
            }),
        }
    }

    /// Adds the results of entries. Called before their slots are published.
    pub(crate) fn add_outcomes(&self, results: &[Applied]) {
        self.shared.outcomes.add(results);
    }

    /// The catalogue has changed. Called before the slot of the change is published.
    pub(crate) fn forget_names(&self) {
        self.shared.cache.forget_names();
        self.shared.summaries.set_catalogue_changed();
    }

    /// The engine has stopped serving a damaged database.
    pub(crate) fn fence(&self, id: DatabaseId, problem: &str) {
        self.shared.pool.fence(id, problem);
        self.complaints().set(id, None);
        self.shared.cache.forget_statements(id);
        self.shared.summaries.forget(id);
    }

    /// The engine has removed a dropped database.
    pub(crate) fn forget(&self, id: DatabaseId) {
        self.shared.pool.forget(id);
        self.complaints().set(id, None);
        self.shared.cache.forget_statements(id);
        self.shared.summaries.forget(id);
    }

    /// Closes connections that were idle for too long.
    pub(crate) fn close_stale(&self) {
        self.shared.pool.close_stale();
    }
}

impl Readers {
    pub(crate) fn directory(&self) -> &Path {
        self.shared.pool.directory()
    }

    #[must_use]
    pub fn progress(&self) -> &CommitProgress {
        &self.shared.progress
    }

    /// Waits until an existing database has committed its entries up to a slot. Returns its name; `None` if that takes too long.
    pub(crate) fn wait_committed(&self, id: DatabaseId, slot: Slot) -> Option<DatabaseName> {
        let name = DatabaseName::new(self.name_of(id).ok()??).ok()?;
        self.progress().wait(Demand::All(Some(&name)), slot, Instant::now() + COMMIT_TIMEOUT).then_some(name)
    }

    /// The damage of a database that this replica does not serve.
    pub(crate) fn fenced(&self, id: DatabaseId) -> Option<String> {
        self.shared.pool.fenced(id)
    }

    /// Lets clients read what is left of a database that is not served, because it is damaged on every replica. The caller
    /// ensures that they accept old data, see [`Readers::check_served`].
    pub fn serve_remains(&self, id: DatabaseId) {
        self.shared.pool.serve_remains(id);
    }

    /// Makes every read fail that needs the catalogue.
    pub fn refuse_catalogue(&self, problem: &str) {
        self.fence(DatabaseId::catalogue(), problem);
    }

    /// Checks that this replica serves a database, if it exists.
    ///
    /// # Errors
    /// `database-fenced`, or the catalogue cannot be read.
    pub fn check_served(&self, db: &DatabaseName) -> Result<(), Rejection> {
        let problem = self.resolve(db)?.and_then(|id| self.fenced(id));
        problem.map_or(Ok(()), |problem| Err(fenced_rejection(&problem)))
    }

    /// Has the scrubber check a database out of turn: a read has met damage in it, here or on another replica.
    pub fn suspect(&self, id: DatabaseId) {
        let mut suspects = self.shared.suspects.lock().unwrap_or_else(PoisonError::into_inner);
        if suspects.len() < SUSPECTS_MAX && !suspects.contains(&id) {
            suspects.push_back(id);
        }
    }

    #[must_use]
    pub fn take_suspect(&self) -> Option<DatabaseId> {
        self.shared.suspects.lock().unwrap_or_else(PoisonError::into_inner).pop_front()
    }

    /// When a database was last found damaged.
    #[must_use]
    pub fn corrupt_at(&self) -> Option<Instant> {
        self.shared.pool.fenced_at()
    }

    /// The databases that this replica does not serve, with the damage of their files.
    #[must_use]
    pub fn corrupt(&self) -> BTreeMap<DatabaseId, String> {
        self.shared.pool.all_fenced()
    }

    /// What the scrubber has found in databases that are served.
    pub(crate) fn complaints(&self) -> MutexGuard<'_, Complaints> {
        self.shared.complaints.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// What SQLite finds wrong with databases that are served, by their names.
    #[must_use]
    pub fn all_complaints(&self) -> BTreeMap<String, Complaint> {
        self.complaints().by_name()
    }

    /// The database that has a name now.
    ///
    /// # Errors
    /// The catalogue cannot be read.
    pub fn resolve(&self, name: &DatabaseName) -> Result<Option<DatabaseId>, Rejection> {
        if name.is_catalogue() {
            return Ok(Some(DatabaseId::catalogue()));
        }
        let generation = match self.shared.cache.id(name) {
            Ok(id) => return Ok(Some(id)),
            Err(generation) => generation,
        };
        let committed = self.progress().committed(name);
        let history = self.on_catalogue(|catalogue| {
            let sql =
                "/*d3b*/SELECT id, from_slot, until_slot FROM sqlite_d3b_history WHERE name = ? ORDER BY from_slot DESC";
            let read = |row: &rusqlite::Row<'_>| Ok((id_of(row, 0)?, Slot(row.get(1)?), row.get::<_, Option<u64>>(2)?));
            catalogue.own(sql)?.query_map([name.as_str()], read)?.collect::<rusqlite::Result<Vec<_>>>()
        })?;
        // Until the file of a replacement is built, reads see the database that it replaces.
        let mut replaced_at = None;
        for (id, from, until) in history {
            if until != replaced_at {
                break;
            }
            if from <= committed || database::path(self.directory(), id).exists() || self.fenced(id).is_some() {
                if until.is_none() {
                    self.shared.cache.set_id(name, id, generation);
                }
                return Ok(Some(id));
            }
            replaced_at = Some(from.0);
        }
        Ok(None)
    }

    /// The database that has a name now, if that is cached. Does not block.
    #[must_use]
    pub fn known_id(&self, db: &DatabaseName) -> Option<DatabaseId> {
        if db.is_catalogue() { Some(DatabaseId::catalogue()) } else { self.shared.cache.id(db).ok() }
    }

    /// The length of a database's write-ahead log in bytes; 0 if the database is not known here. Does not wait.
    #[must_use]
    pub fn log_bytes(&self, db: &DatabaseName) -> u64 {
        let log = self.known_id(db).map(|id| log_path(&database::path(self.directory(), id)));
        log.and_then(|log| log.metadata().ok()).map_or(0, |log| log.len())
    }

    /// Folds a database's write-ahead log into the database, as far as reads and transactions allow. When all of it is folded
    /// in, the next write starts the log over.
    ///
    /// # Errors
    /// The database cannot be written.
    pub fn fold_log(&self, db: &DatabaseName) -> Result<(), Rejection> {
        let id = self.existing(db)?;
        files::fold_beside(&database::path(self.directory(), id), true).map_err(|error| failed(&error))
    }

    /// Whether a statement reads or writes, without running it. Does not look for errors in what begins like a write: the
    /// engine finds them, and a connection for each database that is written would take time and memory.
    ///
    /// # Errors
    /// The statement is wrong or not allowed, or the database does not exist.
    pub fn classify(&self, db: &DatabaseName, sql: &str, token: &CancelToken) -> Result<Kind, Rejection> {
        let id = self.existing(db)?;
        if text::writes_rows(sql) {
            return Ok(Kind::Write);
        }
        if let Some(kind) = self.shared.cache.kind(id, sql) {
            return Ok(kind);
        }
        let kind = self.on_database(id, token.deadline(), |connection| {
            let kind = connection.run_cancellable(token, |connection| query::classify(connection, sql));
            if token.is_cancelled() { Err(timed_out().into()) } else { kind }
        })?;
        self.shared.cache.set_kind(id, sql, kind);
        Ok(kind)
    }

    /// What [`Readers::classify`] returns, if that needs no connection. Does not block.
    #[must_use]
    pub fn known_kind(&self, db: &DatabaseName, sql: &str) -> Option<Kind> {
        let id = self.known_id(db)?;
        if text::writes_rows(sql) { Some(Kind::Write) } else { self.shared.cache.kind(id, sql) }
    }

    /// Runs a read, and passes its rows to the sink as they come. Returns a slot up to which the read saw all effects
    /// on the database.
    ///
    /// # Errors
    /// The statement cannot be run; `request-timeout` if it is cancelled; `too-large` if the result exceeds
    /// `result_bytes_max`, or the sink is closed.
    pub fn query(
        &self,
        db: &DatabaseName,
        statement: &Statement,
        token: &CancelToken,
        result_bytes_max: Option<u64>,
        sink: &mut dyn RowSink,
    ) -> Result<Slot, Rejection> {
        let applied = self.progress().committed(db);
        let id = self.existing(db)?;
        self.on_database(id, token.deadline(), |connection| {
            let query = |connection: &mut _| query::query(connection, statement, applied, result_bytes_max, sink);
            connection.run_cancellable(token, query)
        })
    }

    /// Runs reads that see the same state of a database. Returns their results, and a slot as [`Readers::query`] does.
    ///
    /// # Errors
    /// Those of [`Readers::query`].
    pub fn batch(
        &self,
        db: &DatabaseName,
        statements: &[Statement],
        token: &CancelToken,
    ) -> Result<(Vec<StatementResult>, Slot), Rejection> {
        let applied = self.progress().committed(db);
        let id = self.existing(db)?;
        self.on_database(id, token.deadline(), |connection| {
            connection
                .run_cancellable(token, |connection| query::batch(connection, statements, applied, token.reservation()))
        })
    }

    /// Like [`Readers::query`], but does not block. It only runs statements that certainly take microseconds: they are
    /// prepared, and `quick` knows their programs. Returns `None` if it has not run the read to its end. Then the rows
    /// in the sink are invalid, and the caller uses [`Readers::query`].
    #[must_use]
    pub fn query_now(&self, db: &DatabaseName, statement: &Statement, sink: &mut dyn RowSink) -> Option<Slot> {
        let applied = self.progress().committed(db);
        let id = self.known_id(db)?;
        if self.shared.cache.is_slow(id, &statement.sql) {
            return None;
        }
        let mut lease = self.shared.pool.take_idle(id)?;
        let connection = lease.connection();
        let answer = if connection.quick.get(&statement.sql).is_some() {
            let answer =
                connection.at_once(|connection| query::query_quick(connection, statement, QUICK_BYTES, sink))?;
            if answer.is_none() {
                self.shared.cache.set_slow(id, &statement.sql);
            }
            answer.flatten().map(|slot| slot.max(applied))
        } else {
            None
        };
        lease.give_back();
        answer
    }

    /// Copies a database to a file for a user: as of one moment, without d3b's own tables, with a header for rollback
    /// mode, and with no other file beside it. Rowids stay the same. Returns the indexes that are
    /// [suspended](d3b_sqlite::indexes) in the copy.
    ///
    /// # Errors
    /// `db-not-found`; `request-timeout` if it is cancelled; `disk-full`, or the copy cannot be written.
    pub fn export(&self, db: &DatabaseName, to: &Path, token: &CancelToken) -> Result<Vec<String>, Rejection> {
        self.on_database(self.existing(db)?, token.deadline(), |connection| {
            export::copy(connection.connection(), to, token)
        })
    }

    /// The database that has a name now, or `db-not-found`.
    pub(crate) fn existing(&self, db: &DatabaseName) -> Result<DatabaseId, Rejection> {
        self.resolve(db)?.ok_or_else(|| not_found(db))
    }

    fn on_catalogue<T>(&self, read: impl Fn(&ReadConnection) -> rusqlite::Result<T>) -> Result<T, Rejection> {
        self.on_database(DatabaseId::catalogue(), deadline(), |connection| Ok(read(connection)?))
    }

    /// Runs a read that has a connection for itself.
    fn on_database<T>(
        &self,
        id: DatabaseId,
        deadline: Instant,
        read: impl FnOnce(&mut ReadConnection) -> Result<T, OperationError>,
    ) -> Result<T, Rejection> {
        let note = |rejection: &Rejection| {
            if rejection.code == d3b::Code::DatabaseFenced && self.fenced(id).is_none() {
                self.suspect(id);
            }
        };
        let mut lease = self.shared.pool.take(id, deadline).inspect_err(note)?;
        let result = read(lease.connection());
        let result = match lease.connection().check().map_err(OperationError::Failed).and(result) {
            Ok(value) => Ok(value),
            Err(OperationError::Rejected(rejection)) => Err(rejection),
            // The lease closes the connection.
            Err(OperationError::Failed(error)) => return Err(pool::failed(&error)).inspect_err(note),
        };
        lease.give_back();
        result
    }
}

/// The deadline of a read that the caller gave none.
fn deadline() -> Instant {
    Instant::now() + CONNECTION_TIMEOUT
}
