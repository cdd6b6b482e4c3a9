//! A bounded pool of read connections. Idle connections stay open for reuse.

pub(crate) mod cancel_token;
pub(crate) mod closer;
pub(crate) mod connection;
pub mod filter_functions;

use std::collections::{BTreeMap, VecDeque};
use std::path::Path;
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use d3b::{Code, DatabaseId, Reason, Rejection, lock};
use d3b_sqlite::error::{OperationError, describe, is_checksum_mismatch, is_corruption, split_error, sqlite_error};
use d3b_sqlite::heap::{Retained, SqliteBaseline};
use foldhash::HashMap;
use rusqlite::ErrorCode;

use crate::database;
use crate::database::storage::files::fenced_rejection;
use crate::database::storage::watermarks::Watermarks;
use crate::error::DatabaseError;
use crate::reader::activity::Activity;
use cancel_token::CancelToken;
use closer::Closer;
use connection::ReadConnection;

/// Idle timeout.
const IDLE_MAX: Duration = Duration::from_secs(30);

/// Minimum interval between sweeps for expired idle connections.
const CLOSE_INTERVAL: Duration = Duration::from_secs(1);

/// How long a read of the catalogue waits for a connection.
const CATALOGUE_TIMEOUT: Duration = Duration::from_secs(10);

/// An idle connection is *large* if it retains more than this many bytes, which a page cache alone does not.
const SMALL_BYTES_MAX: usize = 4 << 20;

/// What all large idle connections may retain together, in bytes.
const LARGE_IDLE_BYTES_MAX: usize = 2 * Retained::IDLE_BYTES_MAX;

/// Maximum number of databases queued for a priority scrub.
const SUSPECTS_MAX: usize = 64;

/// Hands out connections to the databases that this replica serves.
pub struct Pool {
    /// Databases queued for a priority scrub, without duplicates.
    suspects: Mutex<VecDeque<DatabaseId>>,
    pub(crate) watermarks: Arc<Watermarks>,
    pub(crate) activity: Arc<Activity>,
    /// Maximum number of open connections, including idle ones. Each holds three file descriptors.
    connections_max: usize,
    state: Mutex<PoolState>,
    /// Notified when a connection becomes idle or is closed.
    freed: Condvar,
    pub(crate) closer: Closer,
    pub streams: crate::Streams,
    /// The fenced databases that a replay of the log may still repair.
    pub(crate) replayable: Mutex<Vec<DatabaseId>>,
}

#[derive(Default)]
struct PoolState {
    /// Idle connections by database, least recently used first.
    idle: HashMap<DatabaseId, Vec<Idle>>,
    /// Number of open connections, in use or idle.
    open: usize,
    /// Fenced databases, each with the reason.
    fenced: BTreeMap<DatabaseId, (Fence, String)>,
    /// When a database was last fenced.
    fenced_at: Option<Instant>,
    /// When one was last fenced because it had diverged.
    diverged_at: Option<Instant>,
    /// Incremented when a database's file may be replaced or deleted. Connections that were in use then are not reused.
    epoch: u64,
    /// Time of the last sweep for expired idle connections.
    closed_at: Option<Instant>,
}

/// What may still be done with a database that is out of service.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Fence {
    /// Its file may be neither read nor copied.
    Corrupt,
    /// Its intact parts may be read. See [`Pool::allow_degraded_reads`].
    Degraded,
    /// Its file is intact, and may be read and copied. Its queue has entries that it cannot apply yet.
    Behind {
        /// Whether the cause is in this machine rather than in an entry.
        is_local: bool,
        /// Whether a repair is running, which may delete the file.
        is_repairing: bool,
    },
}

struct Idle {
    since: Instant,
    connection: ReadConnection,
    retained: Retained,
}

impl Pool {
    pub(crate) fn new(directory: &Path, connections_max: usize) -> Pool {
        Pool {
            suspects: Mutex::default(),
            streams: crate::Streams::default(),
            replayable: Mutex::default(),
            watermarks: Arc::new(Watermarks::new(directory)),
            activity: Arc::default(),
            connections_max: connections_max.max(1),
            state: Mutex::default(),
            freed: Condvar::new(),
            closer: Closer::default(),
        }
    }

    /// Takes a database out of service.
    pub(crate) fn fence(&self, id: DatabaseId, fence: Fence, reason: &str) {
        let mut state = self.lock();
        state.fenced.insert(id, (fence, reason.to_owned()));
        state.fenced_at = Some(Instant::now());
        self.close_all(state, id);
    }

    /// Allows reads of the intact parts of a fenced database, for when it is corrupt on every replica. The caller must
    /// ensure that clients accept stale data.
    pub fn allow_degraded_reads(&self, id: DatabaseId) {
        if let Some((fence @ Fence::Corrupt, _)) = self.lock().fenced.get_mut(&id) {
            *fence = Fence::Degraded;
        }
    }

    /// Like [`Pool::fenced`], unless the database is only [behind](Fence::Behind).
    pub(crate) fn distrusted(&self, id: DatabaseId) -> Option<String> {
        let state = self.lock();
        let (fence, reason) = state.fenced.get(&id)?;
        (!matches!(fence, Fence::Behind { .. })).then(|| reason.clone())
    }

    /// Returns the reason if this replica has fenced the database.
    pub fn fenced(&self, id: DatabaseId) -> Option<String> {
        self.lock().fenced.get(&id).map(|(_, reason)| reason.clone())
    }

    /// When any database was last taken out of service.
    pub fn fenced_at(&self) -> Option<Instant> {
        self.lock().fenced_at
    }

    pub(crate) fn note_divergence(&self) {
        self.lock().diverged_at = Some(Instant::now());
    }

    /// When a database was last found to differ from the other replicas. A snapshot that started earlier is discarded.
    pub fn diverged_at(&self) -> Option<Instant> {
        self.lock().diverged_at
    }

    /// Queues a database for a priority scrub, because a read found corruption in it on this or another replica.
    pub fn suspect(&self, id: DatabaseId) {
        let mut suspects = lock(&self.suspects);
        if suspects.len() < SUSPECTS_MAX && !suspects.contains(&id) {
            suspects.push_back(id);
        }
    }

    #[must_use]
    pub fn take_suspect(&self) -> Option<DatabaseId> {
        lock(&self.suspects).pop_front()
    }

    /// Runs `read` with exclusive use of a connection. Its CPU time and memory, including those for the schema, are charged to
    /// the client of `token`, and it is interrupted when that is cancelled.
    pub(crate) fn read<T>(
        &self,
        id: DatabaseId,
        token: &CancelToken,
        read: impl FnOnce(&mut ReadConnection) -> Result<T, OperationError>,
    ) -> Result<T, Rejection> {
        let lease = self.take(id, token.deadline())?;
        let read = |connection: &mut ReadConnection| connection.run_cancellable(&self.watermarks, token, read);
        self.activity.run(id, &token.account, false, || token.run_metered(lease.retained, || lease.run(read)))
    }

    /// Within [`Pool::read`], replaces the connection with a new one and runs `read` on that.
    pub(crate) fn reopen<T>(
        &self,
        connection: &mut ReadConnection,
        token: &CancelToken,
        read: impl FnOnce(&mut ReadConnection) -> Result<T, OperationError>,
    ) -> Result<T, OperationError> {
        *connection = self.open(connection.id)?;
        connection.run_cancellable(&self.watermarks, token, read)
    }

    /// Runs d3b's own statements on the catalogue, without limits.
    pub(crate) fn read_catalogue<T>(
        &self,
        read: impl FnOnce(&mut ReadConnection) -> Result<T, OperationError>,
    ) -> Result<T, Rejection> {
        self.take(DatabaseId::catalogue(), Instant::now() + CATALOGUE_TIMEOUT)?.run(|connection| {
            connection.load(&self.watermarks)?;
            read(connection)
        })
    }

    /// Queues a database for a priority scrub if a read has failed because of corruption.
    fn report(&self, id: DatabaseId, rejection: &Rejection) {
        if rejection.code == Code::DatabaseFenced && self.fenced(id).is_none() {
            self.suspect(id);
        }
    }

    /// The databases that this replica has fenced, each with the reason.
    pub fn corrupt(&self) -> BTreeMap<DatabaseId, String> {
        self.lock().fenced.iter().map(|(id, (_, reason))| (*id, reason.clone())).collect()
    }

    /// Returns whether a database is corrupt, and only a copy from elsewhere can repair it.
    pub fn needs_copy(&self, id: DatabaseId) -> bool {
        self.distrusted(id).is_some() && !lock(&self.replayable).contains(&id)
    }

    /// Returns whether a database is [behind](Fence::Behind) because of this machine.
    pub fn has_local_fault(&self, id: DatabaseId) -> bool {
        matches!(self.lock().fenced.get(&id), Some((Fence::Behind { is_local: true, .. }, _)))
    }

    /// Updates that after another failure.
    pub(crate) fn set_local_fault(&self, id: DatabaseId, has_one: bool) {
        if let Some((Fence::Behind { is_local, .. }, _)) = self.lock().fenced.get_mut(&id) {
            *is_local = has_one;
        }
    }

    /// Returns whether a database is [behind](Fence::Behind), and a repair may delete its intact file.
    pub(crate) fn is_repairing(&self, id: DatabaseId) -> bool {
        matches!(self.lock().fenced.get(&id), Some((Fence::Behind { is_repairing: true, .. }, _)))
    }

    /// Updates that when a repair starts or ends.
    pub(crate) fn set_repairing(&self, id: DatabaseId, is_running: bool) {
        if let Some((Fence::Behind { is_repairing, .. }, _)) = self.lock().fenced.get_mut(&id) {
            *is_repairing = is_running;
        }
    }

    /// Forgets a dropped database.
    pub(crate) fn forget(&self, id: DatabaseId) {
        let mut state = self.lock();
        state.fenced.remove(&id);
        self.close_all(state, id);
    }

    /// Closes all connections to a database: idle ones now, and the others when they are released.
    fn close_all(&self, mut state: MutexGuard<'_, PoolState>, id: DatabaseId) {
        state.epoch += 1;
        let idle = state.idle.remove(&id).unwrap_or_default();
        // A read may be waiting for this database.
        self.freed.notify_all();
        self.close(state, idle);
    }

    /// Closes connections that have left the pool, after unlocking it. No read waits while one is idle.
    fn close(&self, mut state: MutexGuard<'_, PoolState>, idle: Vec<Idle>) {
        state.open -= idle.len();
        debug_assert!(state.idle.values().map(Vec::len).sum::<usize>() <= state.open, "idle connections count as open");
        drop(state);
        self.closer.close(idle, |idle| idle.retained.bytes());
    }

    /// Closes expired idle connections. Reads also do this when they return their connection.
    pub(crate) fn close_stale(&self) {
        let mut state = self.lock();
        let stale = state.remove_stale(Instant::now());
        self.close(state, stale);
    }

    fn lock(&self) -> MutexGuard<'_, PoolState> {
        lock(&self.state)
    }

    /// Takes an idle connection or opens a new one. If all connections are in use, waits until the deadline.
    ///
    /// # Errors
    ///
    /// Fails if the database is fenced or cannot be opened, or if no connection is available before the deadline.
    fn take(&self, id: DatabaseId, deadline: Instant) -> Result<Lease<'_>, Rejection> {
        let mut state = self.lock();
        let evicted = loop {
            if let Some((Fence::Corrupt, reason)) = state.fenced.get(&id) {
                return Err(fenced_rejection(reason));
            }
            if let Some(idle) = state.idle.get_mut(&id).and_then(Vec::pop) {
                return Ok(Lease::new(self, Some(idle), state.epoch));
            }
            if state.open < self.connections_max {
                state.open += 1;
                break None;
            }
            if let Some(oldest) = state.remove_least_recently_used() {
                break Some(oldest);
            }
            let Some(left) = deadline.checked_duration_since(Instant::now()).filter(|left| !left.is_zero()) else {
                return Err(Rejection::new(Code::Overloaded, "too many concurrent reads"));
            };
            state = self.freed.wait_timeout(state, left).unwrap_or_else(PoisonError::into_inner).0;
        };
        debug_assert!(state.open <= self.connections_max, "the pool is bounded");
        let epoch = state.epoch;
        drop((state, evicted));
        // From here on, dropping the lease releases the pool slot.
        let mut lease = Lease::new(self, None, epoch);
        lease.connection = Some(self.open(id).inspect_err(|rejection| self.report(id, rejection))?);
        Ok(lease)
    }

    /// Opens a connection, for which the caller holds a lease.
    ///
    /// # Errors
    ///
    /// Fails if the database was dropped, is corrupt or cannot be opened.
    fn open(&self, id: DatabaseId) -> Result<ReadConnection, Rejection> {
        let path = self.watermarks.path(id);
        if !path.exists() {
            if self.watermarks.is_lost(id) {
                return Err(fenced_rejection(database::FILE_MISSING));
            }
            return Err(Rejection::new(Code::DatabaseNotFound, "the database was dropped concurrently"));
        }
        Ok(ReadConnection::open(&path, id)?)
    }

    /// Takes an idle connection, if there is one. Does not block.
    pub(crate) fn take_idle(&self, id: DatabaseId) -> Option<Lease<'_>> {
        let mut state = self.lock();
        if state.fenced.contains_key(&id) {
            return None;
        }
        let idle = state.idle.get_mut(&id).and_then(Vec::pop)?;
        Some(Lease::new(self, Some(idle), state.epoch))
    }
}

impl PoolState {
    /// Returns `None` if all connections are in use.
    fn remove_least_recently_used(&mut self) -> Option<Idle> {
        let lists = self.idle.values_mut().filter(|idle| !idle.is_empty());
        Some(lists.min_by_key(|idle| idle[0].since)?.remove(0))
    }

    /// Removes connections of the databases that have the most memory in large idle ones, until the total is within its limit.
    fn remove_large(&mut self, removed: &mut Vec<Idle>) {
        let held = |list: &[Idle]| -> usize {
            list.iter().map(|idle| idle.retained.bytes()).filter(|bytes| *bytes > SMALL_BYTES_MAX).sum()
        };
        while self.idle.values().map(|list| held(list)).sum::<usize>() > LARGE_IDLE_BYTES_MAX
            && let Some(list) = self.idle.values_mut().max_by_key(|list| held(list))
        {
            removed.push(list.remove(0));
        }
    }

    fn remove_stale(&mut self, now: Instant) -> Vec<Idle> {
        let mut stale = Vec::new();
        self.idle.retain(|_, idle| {
            stale.extend(idle.extract_if(.., |idle| now.duration_since(idle.since) >= IDLE_MAX));
            !idle.is_empty()
        });
        stale
    }
}

/// Exclusive use of a connection. Dropping the lease closes the connection, unless it was returned to the pool.
pub(crate) struct Lease<'p> {
    pool: &'p Pool,
    /// `None` until it is opened, and after it is returned.
    connection: Option<ReadConnection>,
    /// [`PoolState::epoch`] at the start of the lease.
    epoch: u64,
    /// The connection's memory at `start`.
    retained: Retained,
    start: SqliteBaseline,
}

impl Lease<'_> {
    fn new(pool: &Pool, idle: Option<Idle>, epoch: u64) -> Lease<'_> {
        let retained = idle.as_ref().map_or_else(Retained::default, |idle| idle.retained);
        Lease { pool, connection: idle.map(|idle| idle.connection), epoch, retained, start: SqliteBaseline::now() }
    }

    pub fn connection(&mut self) -> &mut ReadConnection {
        self.connection.as_mut().expect("a lease has a connection until it is consumed")
    }

    /// Runs `read`, and releases the connection unless it has failed.
    fn run<T>(mut self, read: impl FnOnce(&mut ReadConnection) -> Result<T, OperationError>) -> Result<T, Rejection> {
        let connection = self.connection();
        let id = connection.id;
        let result = read(connection);
        let result = connection.check().map_err(OperationError::Failed).and(result);
        let is_reusable = connection.is_loaded && !matches!(result, Err(OperationError::Failed(_)));
        let result = split_error(result).unwrap_or_else(|error| Err(failed(&error)));
        if is_reusable {
            self.release();
        } else if let Err(rejection) = &result {
            self.pool.report(id, rejection);
        }
        result
    }

    /// Returns the connection to the pool, unless it retains much memory.
    pub fn release(mut self) {
        let mut retained = self.retained;
        retained.update(self.start);
        let Some(connection) = self.connection.take_if(|_| retained.bytes() <= Retained::IDLE_BYTES_MAX) else {
            return;
        };
        let now = Instant::now();
        let mut state = self.pool.lock();
        let mut unwanted = Vec::new();
        if state.closed_at.is_none_or(|closed_at| now - closed_at >= CLOSE_INTERVAL) {
            state.closed_at = Some(now);
            unwanted = state.remove_stale(now);
        }
        let is_outdated = state.epoch != self.epoch || state.fenced.contains_key(&connection.id);
        let list = if is_outdated { &mut unwanted } else { state.idle.entry(connection.id).or_default() };
        list.push(Idle { since: now, connection, retained });
        if retained.bytes() > SMALL_BYTES_MAX {
            state.remove_large(&mut unwanted);
        }
        self.pool.freed.notify_one();
        self.pool.close(state, unwanted);
        // Its place in the pool is accounted for.
        std::mem::forget(self);
    }
}

impl Drop for Lease<'_> {
    fn drop(&mut self) {
        // Close the connection before releasing its pool slot.
        drop(self.connection.take());
        self.pool.lock().open -= 1;
        self.pool.freed.notify_one();
    }
}

impl From<DatabaseError> for Rejection {
    fn from(error: DatabaseError) -> Rejection {
        match error {
            DatabaseError::Corrupt(corruption) => fenced_rejection(corruption),
            DatabaseError::Failed(error) => failed(&error),
            DatabaseError::Io(error) => {
                let code = if d3b::fs::is_disk_full(&error) { Code::DiskFull } else { Code::NotReady };
                Rejection::new(code, format!("cannot copy the database: {error}")).with_hint("try another replica")
            }
        }
    }
}

/// Converts a local read failure into the error for the client.
pub(crate) fn failed(error: &rusqlite::Error) -> Rejection {
    let code = match sqlite_error(error).map(|error| error.code) {
        _ if is_checksum_mismatch(error) => return fenced_rejection(describe(error)),
        // The file may be intact. The scrubber decides whether the database is taken out of service.
        _ if is_corruption(error) => {
            let detail = format!("the statement found inconsistent data on this replica: {}", describe(error));
            return Rejection::new(Code::DatabaseFenced, detail).with_hint(
                "try another replica; if all fail, an index may not match its definition, so run REINDEX or drop it",
            );
        }
        Some(ErrorCode::DiskFull) => Code::DiskFull,
        Some(ErrorCode::DatabaseBusy) => Code::Overloaded,
        Some(ErrorCode::OperationInterrupted) => return timed_out(),
        Some(ErrorCode::SystemIoFailure | ErrorCode::CannotOpen | ErrorCode::OutOfMemory) => {
            let text = format!("this replica cannot read the database: {error}");
            return Rejection::new(Code::NotReady, text).with_hint("try another replica");
        }
        _ => Code::Internal,
    };
    Rejection::new(code, format!("cannot read the database: {error}"))
}

/// The error for a read whose database has lost the name under which it was found.
pub(crate) fn renamed() -> Rejection {
    Rejection::new(Code::DatabaseNotFound, "the database was renamed during the request")
}

/// The error for a read that timed out.
#[must_use]
pub fn timed_out() -> Rejection {
    Rejection::new(Code::RequestTimeout, "the read timed out")
        .with_reason(Reason::DeadlineExceeded)
        .with_hint("increase the timeout, or query less data")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn database_that_is_behind_does_not_count_as_corruption() {
        let pool = Pool::new(Path::new("unused"), 1);
        pool.fence(DatabaseId::catalogue(), Fence::Behind { is_local: false, is_repairing: false }, "an entry failed");
        assert!(pool.fenced_at().is_some() && pool.distrusted(DatabaseId::catalogue()).is_none());
        pool.fence(DatabaseId::catalogue(), Fence::Corrupt, "a page is corrupt");
        assert!(pool.distrusted(DatabaseId::catalogue()).is_some());
    }
}
