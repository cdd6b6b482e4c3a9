//! Snapshot reads, which run on any thread concurrently with the engine.
//!
//! Reads and writes never block each other. A read sees its database as of some applied slot. A caller that needs a
//! particular slot waits until [`CommitProgress::ask`] returns true for it.
//!
//! * `pool` manages the read connections, and knows which databases are in service.
//! * `catalogue` reads names, accounts, lineages, quotas and sinks.
//! * `query` runs user statements, [`changes`] reads change feeds, and `describe` reads metadata.
//! * [`scrub`] verifies whole databases.
//! * `progress`, `outcomes` and `activity` hold what the engine publishes: commits, recent outcomes and the work done.

pub(crate) mod activity;
pub(crate) mod catalogue;
pub mod changes;
mod describe;
mod outcomes;
pub(crate) mod pool;
pub(crate) mod progress;
pub(crate) mod query;
pub mod scrub;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, VecDeque};
use std::path::Path;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::{Duration, Instant};

use d3b::api::IntegrityWarning;
use d3b::entry::Applied;
use d3b::sql::Sql;
use d3b::{DatabaseId, DatabaseName, Rejection, RowSink, Slot, Statement, StatementResult, lock};
use d3b_sqlite::error::OperationError;
use d3b_sqlite::wal::log_path;

use crate::catalogue::not_found;
use crate::database;
use crate::database::storage::files::{self, fenced_rejection};
use crate::database::storage::integrity::IntegrityWarnings;
use crate::database::storage::watermarks::Watermarks;
use crate::image::DatabaseImage;
use crate::overlay::OverlayPool;
use activity::{Activity, CpuTimer};
use catalogue::cache::Cache;
use outcomes::LastOutcomes;
use pool::Pool;

pub use crate::database::sql::statement::size as value_bytes;
pub use catalogue::cache::{Kind, Origin};
pub use catalogue::lineage::LineageReader;
pub use catalogue::names::NameReader;
pub use catalogue::sinks::{SinkPage, SinkReader};
pub use catalogue::usage::UsageReader;
pub use changes::{ChangedEntry, ChangesPage};
pub use describe::{DatabasePage, Describer, StoredRequest};
pub use pool::cancel_token::CancelToken;
pub use pool::connection::{ReadConnection, STEPS_PER_CALL};
pub(crate) use pool::failed;
pub use pool::{filter_functions, timed_out};
pub use progress::{CommitProgress, Demand};
pub use query::failure;
pub use query::inspect::Inspection;
pub use scrub::compare::{Comparisons, PinnedSnapshot};

/// How long a read without a deadline waits for a connection.
const CONNECTION_TIMEOUT: Duration = Duration::from_secs(10);

/// How long a check or copy waits for a database's entries to commit.
const COMMIT_TIMEOUT: Duration = Duration::from_secs(2);

/// Maximum number of databases queued for a priority scrub.
const SUSPECTS_MAX: usize = 64;

/// Maximum result size of a non-blocking read, in bytes of values.
const QUICK_BYTES: u64 = 64 << 10;

/// Read access to an engine's databases. Clones share a connection pool. Calls may block unless documented otherwise.
#[derive(Clone, derive_more::Debug)]
#[debug("Readers {{ .. }}")]
pub struct Readers {
    pub(crate) shared: Arc<ReadersState>,
    pub(crate) watermarks: Arc<Watermarks>,
    pub comparisons: Arc<Comparisons>,
    pub(crate) activity: Arc<Activity>,
}

pub(crate) struct ReadersState {
    pool: Pool,
    pub overlays: Arc<OverlayPool>,
    cache: Cache,
    progress: CommitProgress,
    outcomes: LastOutcomes,
    warnings: Mutex<IntegrityWarnings>,
    /// Databases queued for a priority scrub, without duplicates.
    suspects: Mutex<VecDeque<DatabaseId>>,
}

/// Notifications from the engine.
impl Readers {
    pub(crate) fn new(directory: &Path, connections_max: usize) -> Readers {
        let pool = Pool::new(directory, connections_max);
        let cache = Cache::default();
        let progress = CommitProgress::default();
        let outcomes = LastOutcomes::default();
        Readers {
            watermarks: Arc::clone(&pool.watermarks),
            comparisons: Arc::default(),
            activity: Arc::default(),
            shared: Arc::new(ReadersState {
                pool,
                overlays: Arc::default(),
                cache,
                progress,
                outcomes,
                warnings: Mutex::default(),
                suspects: Mutex::default(),
            }),
        }
    }

    /// Records entry outcomes. Called before their slots are published.
    pub(crate) fn add_outcomes(&self, results: &[Applied]) {
        self.shared.outcomes.add(results);
    }

    /// Invalidates caches after a catalogue change. Called before the change's slot is published.
    pub(crate) fn catalogue_changed(&self, has_changed_accounts: bool) {
        self.shared.cache.forget_names();
        if has_changed_accounts {
            self.shared.cache.forget_accounts();
        }
    }

    /// Stops serving reads from a corrupt database.
    pub(crate) fn fence(&self, id: DatabaseId, reason: &str) {
        self.shared.pool.fence(id, reason);
        self.shared.overlays.close(id);
        self.warnings().set(id, None);
        self.shared.cache.forget_statements(id);
    }

    /// Discards all state for a dropped database.
    pub(crate) fn forget(&self, id: DatabaseId) {
        self.shared.pool.forget(id);
        self.shared.overlays.close(id);
        self.warnings().set(id, None);
        self.shared.cache.forget_statements(id);
    }

    /// Closes connections that have been idle for too long.
    pub(crate) fn close_stale(&self) {
        self.shared.pool.close_stale();
        self.shared.overlays.close_stale();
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

    /// Waits until an existing database has committed its entries up to `slot`. Returns its name, or `None` on timeout.
    pub(crate) fn wait_committed(&self, id: DatabaseId, slot: Slot) -> Option<DatabaseName> {
        let name = DatabaseName::new(self.name_of(id).ok()??).ok()?;
        self.progress().wait(id, slot, Instant::now() + COMMIT_TIMEOUT).then_some(name)
    }

    /// Returns the reason if this replica has fenced the database.
    pub(crate) fn fenced(&self, id: DatabaseId) -> Option<String> {
        self.shared.pool.fenced(id)
    }

    /// Allows reads of the intact parts of a fenced database, for when it is corrupt on every replica. The caller must
    /// ensure that clients accept stale data, see [`Readers::check_served`].
    pub fn allow_degraded_reads(&self, id: DatabaseId) {
        self.shared.pool.allow_degraded_reads(id);
    }

    /// Makes every read that needs the catalogue fail.
    pub fn fence_catalogue(&self, reason: &str) {
        self.fence(DatabaseId::catalogue(), reason);
    }

    /// Checks that this replica serves a database, if it exists.
    ///
    /// # Errors
    ///
    /// Fails with `database-fenced`, or if the catalogue cannot be read.
    pub fn check_served(&self, db: &DatabaseName) -> Result<(), Rejection> {
        let reason = self.resolve(db)?.and_then(|id| self.fenced(id));
        reason.map_or(Ok(()), |reason| Err(fenced_rejection(reason)))
    }

    /// Queues a database for a priority scrub, because a read found corruption in it on this or another replica.
    pub fn suspect(&self, id: DatabaseId) {
        let mut suspects = lock(&self.shared.suspects);
        if suspects.len() < SUSPECTS_MAX && !suspects.contains(&id) {
            suspects.push_back(id);
        }
    }

    #[must_use]
    pub fn take_suspect(&self) -> Option<DatabaseId> {
        lock(&self.shared.suspects).pop_front()
    }

    /// When corruption was last detected in any database.
    #[must_use]
    pub fn corrupt_at(&self) -> Option<Instant> {
        self.shared.pool.fenced_at()
    }

    /// The databases that this replica has fenced, each with the reason.
    #[must_use]
    pub fn corrupt(&self) -> BTreeMap<DatabaseId, String> {
        self.shared.pool.all_fenced()
    }

    /// The scrubber's integrity warnings for databases that are in service.
    pub(crate) fn warnings(&self) -> MutexGuard<'_, IntegrityWarnings> {
        lock(&self.shared.warnings)
    }

    /// Integrity warnings for databases that are in service, by database name.
    #[must_use]
    pub fn integrity_warnings(&self) -> BTreeMap<String, IntegrityWarning> {
        self.warnings().by_name()
    }

    /// Resolves a name to the database that currently has it.
    ///
    /// # Errors
    ///
    /// Fails if the catalogue cannot be read.
    pub fn resolve(&self, name: &DatabaseName) -> Result<Option<DatabaseId>, Rejection> {
        Ok(NameReader(self).origin(name)?.map(|(id, _)| id))
    }

    /// Resolves a name from the cache only. Does not block.
    #[must_use]
    pub fn known_id(&self, db: &DatabaseName) -> Option<DatabaseId> {
        NameReader(self).known_origin(db).map(|(id, _)| id)
    }

    /// The size of a database's WAL in bytes, or 0 if its name is not cached. Does not block.
    #[must_use]
    pub fn log_bytes(&self, db: &DatabaseName) -> u64 {
        let log = self.known_id(db).map(|id| log_path(&database::path(self.directory(), id)));
        log.and_then(|log| log.metadata().ok()).map_or(0, |log| log.len())
    }

    /// Checkpoints a database's WAL as far as open reads and transactions allow. Returns whether the checkpoint is
    /// complete, in which case the next write restarts the WAL.
    ///
    /// # Errors
    ///
    /// Fails if the database does not exist or cannot be written.
    pub fn checkpoint_wal(&self, db: &DatabaseName) -> Result<bool, Rejection> {
        let id = self.existing(db)?;
        files::checkpoint_wal(&database::path(self.directory(), id), true).map_err(|error| failed(&error))
    }

    /// Classifies a statement as a read or a write without running it. Statements that start like a write are not
    /// validated: the engine does that, and opening a read connection for every written database would cost time and
    /// memory.
    ///
    /// # Errors
    ///
    /// Fails if the statement is invalid or not allowed, or the database does not exist.
    pub fn classify(&self, db: &DatabaseName, sql: &Sql, token: &CancelToken) -> Result<Kind, Rejection> {
        let id = self.existing(db)?;
        if sql.info().is_dml() {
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

    /// Like [`Readers::classify`], if no connection is needed. Does not block.
    #[must_use]
    pub fn known_kind(&self, db: &DatabaseName, sql: &Sql) -> Option<Kind> {
        let id = self.known_id(db)?;
        if sql.info().is_dml() { Some(Kind::Write) } else { self.shared.cache.kind(id, sql) }
    }

    /// Runs a read and streams its rows to `sink`. Returns a slot up to which the read saw all of the database's
    /// writes.
    ///
    /// # Errors
    ///
    /// Fails if the statement cannot be run; with `request-timeout` if cancelled; or with `too-large` if the result
    /// exceeds `result_bytes_max` or the sink is closed.
    pub fn query(
        &self,
        db: &DatabaseName,
        statement: &Statement,
        token: &CancelToken,
        result_bytes_max: Option<u64>,
        sink: &mut dyn RowSink,
    ) -> Result<Slot, Rejection> {
        let applied = self.progress().committed(db);
        let (id, named) = self.origin(db)?;
        self.on_database(id, token.deadline(), |connection| {
            if query::lists_registrations(&statement.sql) {
                *connection = self.shared.pool.open(id)?;
            }
            let query = |connection: &mut _| query::query(connection, statement, named, result_bytes_max, sink);
            let timer = CpuTimer::start(true);
            let result = connection.run_cancellable(token, query);
            self.activity.add(id, 1, 0, timer);
            result.map(|slot| slot.max(applied))
        })
    }

    /// Runs several reads on the same snapshot. Returns their results, and a slot as for [`Readers::query`].
    ///
    /// # Errors
    ///
    /// Same as [`Readers::query`].
    pub fn batch(
        &self,
        db: &DatabaseName,
        statements: &[Statement],
        token: &CancelToken,
    ) -> Result<(Vec<StatementResult>, Slot), Rejection> {
        let applied = self.progress().committed(db);
        let (id, named) = self.origin(db)?;
        self.on_database(id, token.deadline(), |connection| {
            if statements.iter().any(|statement| query::lists_registrations(&statement.sql)) {
                *connection = self.shared.pool.open(id)?;
            }
            let batch = |connection: &mut _| query::batch(connection, statements, named, token.reservation());
            let timer = CpuTimer::start(true);
            let result = connection.run_cancellable(token, batch);
            self.activity.add(id, statements.len() as u64, 0, timer);
            result.map(|(results, slot)| (results, slot.max(applied)))
        })
    }

    /// Like [`Readers::query`], but does not block. Only runs statements that are guaranteed to take microseconds: they
    /// are already prepared, and `quick` has analyzed their programs. Returns `None` if the read did not complete; the
    /// caller must then discard the rows in the sink and fall back to [`Readers::query`].
    #[must_use]
    pub fn query_now(&self, db: &DatabaseName, statement: &Statement, sink: &mut dyn RowSink) -> Option<Slot> {
        let applied = self.progress().committed(db);
        let (id, named) = NameReader(self).known_origin(db)?;
        if self.shared.cache.is_slow(id, &statement.sql) {
            return None;
        }
        let mut lease = self.shared.pool.take_idle(id)?;
        let connection = lease.connection();
        let timer = CpuTimer::start(false);
        let result = if connection.quick.get(&statement.sql).is_some() {
            let result =
                connection.at_once(|connection| query::query_quick(connection, statement, named, QUICK_BYTES, sink))?;
            if result.is_none() {
                self.shared.cache.set_slow(id, &statement.sql);
            }
            result.flatten().map(|slot| slot.max(applied))
        } else {
            None
        };
        lease.release();
        if result.is_some() {
            self.activity.add(id, 1, 0, timer);
        }
        result
    }

    /// Exports a consistent snapshot of a database to a standalone file in rollback journal mode, without d3b's
    /// internal tables. Rowids are preserved. Returns the indexes that are [suspended](d3b_sqlite::indexes) in the
    /// copy.
    ///
    /// # Errors
    ///
    /// Fails with `db-not-found`, `request-timeout` if cancelled, or `disk-full`, or if the copy cannot be written.
    pub fn export(&self, db: &DatabaseName, to: &Path, token: &CancelToken) -> Result<Vec<String>, Rejection> {
        let (id, named) = self.origin(db)?;
        self.on_database(id, token.deadline(), |connection| {
            let exported = DatabaseImage::open(&self.watermarks, id).and_then(|image| image.export(to, token.clone()));
            let suspended = exported.map_err(|error| if token.is_cancelled() { timed_out() } else { error.into() })?;
            connection.slot_if_named(named).map(|_| suspended)
        })
    }

    /// Runs `read` on one snapshot of a database. Its SQL is interrupted when `token` is cancelled.
    ///
    /// # Errors
    ///
    /// Fails with `db-not-found`, if the database cannot be read, or if `read` fails.
    pub fn in_snapshot<T>(
        &self,
        db: &DatabaseName,
        token: &CancelToken,
        read: impl FnOnce(&mut ReadConnection) -> Result<T, OperationError>,
    ) -> Result<T, Rejection> {
        self.on_database(self.existing(db)?, token.deadline(), |connection| {
            connection.run_cancellable(token, |connection| connection.snapshot(read))
        })
    }

    /// Like [`Readers::resolve`], but fails with `db-not-found`.
    pub(crate) fn existing(&self, db: &DatabaseName) -> Result<DatabaseId, Rejection> {
        self.origin(db).map(|(id, _)| id)
    }

    fn origin(&self, db: &DatabaseName) -> Result<Origin, Rejection> {
        NameReader(self).origin(db)?.ok_or_else(|| not_found(db))
    }

    fn on_catalogue<T>(&self, read: impl Fn(&ReadConnection) -> rusqlite::Result<T>) -> Result<T, Rejection> {
        self.on_database(DatabaseId::catalogue(), deadline(), |connection| Ok(read(connection)?))
    }

    /// Runs `read` with exclusive use of a connection.
    fn on_database<T>(
        &self,
        id: DatabaseId,
        deadline: Instant,
        read: impl FnOnce(&mut ReadConnection) -> Result<T, OperationError>,
    ) -> Result<T, Rejection> {
        let report_corruption = |rejection: &Rejection| {
            if rejection.code == d3b::Code::DatabaseFenced && self.fenced(id).is_none() {
                self.suspect(id);
            }
        };
        let mut lease = self.shared.pool.take(id, deadline).inspect_err(report_corruption)?;
        let result = read(lease.connection());
        let result = match lease.connection().check().map_err(OperationError::Failed).and(result) {
            Ok(value) => Ok(value),
            Err(OperationError::Rejected(rejection)) => Err(rejection),
            // Dropping the lease closes the connection.
            Err(OperationError::Failed(error)) => return Err(pool::failed(&error)).inspect_err(report_corruption),
        };
        lease.release();
        result
    }
}

/// The default deadline for reads that have none.
fn deadline() -> Instant {
    Instant::now() + CONNECTION_TIMEOUT
}
