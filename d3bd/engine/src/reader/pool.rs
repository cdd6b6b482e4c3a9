//! The connections of all reads. Idle connections stay open for the next read, and their number is bounded.

use std::collections::{BTreeMap, HashSet};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use d3b::{Code, DatabaseId, Rejection};
use d3b_sqlite::error::{describe, is_corruption, sqlite_error};
use foldhash::HashMap;
use rusqlite::ErrorCode;

use super::connection::ReadConnection;
use crate::database;
use crate::database::files::fenced_rejection;
use crate::database::watermarks::Watermarks;
use crate::error::DatabaseError;

/// How long an idle connection stays open.
const IDLE_MAX: Duration = Duration::from_secs(30);

/// Reads look for such connections at most this often.
const CLOSE_INTERVAL: Duration = Duration::from_secs(1);

pub(super) struct Pool {
    directory: PathBuf,
    pub watermarks: Arc<Watermarks>,
    /// How many connections may be open, idle ones included. Each has three files open.
    connections_max: usize,
    state: Mutex<PoolState>,
    /// Notified when a connection becomes idle or is closed.
    freed: Condvar,
}

struct PoolState {
    /// Idle connections, for each database the longest idle one first.
    idle: HashMap<DatabaseId, Vec<Idle>>,
    /// How many connections are open, in use or idle.
    open: usize,
    /// Databases that this replica does not serve, with the damage of their files.
    fenced: BTreeMap<DatabaseId, String>,
    /// When the last one of them was found damaged.
    fenced_at: Option<Instant>,
    /// Those of them of which clients can read what is left, see [`Readers::serve_remains`](super::Readers::serve_remains).
    remains: HashSet<DatabaseId>,
    /// When a read last looked for connections that were idle for too long.
    closed_at: Instant,
}

struct Idle {
    since: Instant,
    connection: ReadConnection,
}

impl Pool {
    pub fn new(directory: &Path, connections_max: usize) -> Pool {
        Pool {
            directory: directory.to_owned(),
            watermarks: Arc::new(Watermarks::new(directory)),
            connections_max: connections_max.max(1),
            state: Mutex::new(PoolState {
                idle: HashMap::default(),
                open: 0,
                fenced: BTreeMap::new(),
                fenced_at: None,
                remains: HashSet::new(),
                closed_at: Instant::now(),
            }),
            freed: Condvar::new(),
        }
    }

    pub fn directory(&self) -> &Path {
        &self.directory
    }

    /// Stops serving a damaged database.
    pub fn fence(&self, id: DatabaseId, problem: &str) {
        let mut state = self.lock();
        state.fenced.insert(id, problem.to_owned());
        state.fenced_at = Some(Instant::now());
        state.remains.remove(&id);
        state.close_all(id);
        self.freed.notify_all();
    }

    pub fn serve_remains(&self, id: DatabaseId) {
        let mut state = self.lock();
        if state.fenced.contains_key(&id) {
            state.remains.insert(id);
        }
    }

    pub fn fenced(&self, id: DatabaseId) -> Option<String> {
        self.lock().fenced.get(&id).cloned()
    }

    pub fn fenced_at(&self) -> Option<Instant> {
        self.lock().fenced_at
    }

    pub fn all_fenced(&self) -> BTreeMap<DatabaseId, String> {
        self.lock().fenced.clone()
    }

    /// Forgets a dropped database.
    pub fn forget(&self, id: DatabaseId) {
        let mut state = self.lock();
        state.fenced.remove(&id);
        state.remains.remove(&id);
        state.close_all(id);
        self.freed.notify_all();
    }

    /// Closes connections that were idle for too long. Reads do so too, if there are any.
    pub fn close_stale(&self) {
        self.lock().close_stale(Instant::now());
    }

    fn lock(&self) -> MutexGuard<'_, PoolState> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Takes an idle connection or opens one. Waits until the deadline if all connections are in use.
    pub fn take(&self, id: DatabaseId, deadline: Instant) -> Result<Lease<'_>, Rejection> {
        let mut state = self.lock();
        loop {
            if let Some(problem) = state.fenced.get(&id).filter(|_| !state.remains.contains(&id)) {
                return Err(fenced_rejection(problem));
            }
            if let Some(idle) = state.idle.get_mut(&id).and_then(Vec::pop) {
                return Ok(Lease { pool: self, connection: Some(idle.connection), kept: false });
            }
            if state.open < self.connections_max || state.close_idlest() {
                break;
            }
            let Some(left) = deadline.checked_duration_since(Instant::now()).filter(|left| !left.is_zero()) else {
                return Err(Rejection::new(Code::Overloaded, "too many reads are under way"));
            };
            state = self.freed.wait_timeout(state, left).unwrap_or_else(PoisonError::into_inner).0;
        }
        state.open += 1;
        drop(state);
        // From here on the lease gives the place back.
        let mut lease = Lease { pool: self, connection: None, kept: false };
        let path = database::path(&self.directory, id);
        if !path.exists() {
            return Err(Rejection::new(Code::DatabaseNotFound, "the database was dropped just now"));
        }
        lease.connection = Some(ReadConnection::open(&self.watermarks, id).map_err(|error| match error {
            DatabaseError::Corrupt(problem) => fenced_rejection(&problem),
            DatabaseError::Failed(error) => failed(&error),
        })?);
        Ok(lease)
    }

    /// Takes an idle connection, if there is one. Does not block.
    pub fn take_idle(&self, id: DatabaseId) -> Option<Lease<'_>> {
        let mut state = self.lock();
        if state.fenced.contains_key(&id) {
            return None;
        }
        let idle = state.idle.get_mut(&id).and_then(Vec::pop)?;
        Some(Lease { pool: self, connection: Some(idle.connection), kept: false })
    }
}

impl PoolState {
    /// Closes all idle connections to a database.
    fn close_all(&mut self, id: DatabaseId) {
        self.open -= self.idle.remove(&id).map_or(0, |idle| idle.len());
    }

    /// Closes the connection that was idle longest; `false` if all are in use.
    fn close_idlest(&mut self) -> bool {
        let idlest = self.idle.iter().filter_map(|(id, idle)| Some((idle.first()?.since, *id))).min();
        let Some((_, id)) = idlest else { return false };
        if let Some(idle) = self.idle.get_mut(&id) {
            idle.remove(0);
            self.open -= 1;
        }
        true
    }

    fn close_stale(&mut self, now: Instant) {
        let mut closed = 0;
        self.idle.retain(|_, idle| {
            let before = idle.len();
            idle.retain(|idle| now.duration_since(idle.since) < IDLE_MAX);
            closed += before - idle.len();
            !idle.is_empty()
        });
        self.open -= closed;
    }
}

/// A connection that one read has for itself. It is closed when the lease is dropped, unless it is given back.
pub(super) struct Lease<'p> {
    pool: &'p Pool,
    /// `None` until it is open, and after it was given back.
    connection: Option<ReadConnection>,
    /// Whether it was given back.
    kept: bool,
}

impl Lease<'_> {
    pub fn connection(&mut self) -> &mut ReadConnection {
        self.connection.as_mut().expect("a lease is returned with an open connection, and given back by value")
    }

    /// Keeps the connection for the next read.
    pub fn give_back(mut self) {
        let Some(connection) = self.connection.take() else { return };
        let now = Instant::now();
        let mut state = self.pool.lock();
        if now.duration_since(state.closed_at) >= CLOSE_INTERVAL {
            state.closed_at = now;
            state.close_stale(now);
        }
        if state.fenced.contains_key(&connection.id) {
            state.open -= 1;
        } else {
            state.idle.entry(connection.id).or_default().push(Idle { since: now, connection });
        }
        self.kept = true;
        drop(state);
        self.pool.freed.notify_one();
    }
}

impl Drop for Lease<'_> {
    fn drop(&mut self) {
        if self.kept {
            return;
        }
        // The connection is closed before another one may take its place.
        drop(self.connection.take());
        self.pool.lock().open -= 1;
        self.pool.freed.notify_one();
    }
}

/// The answer to a client whose read failed on this replica.
pub(crate) fn failed(error: &rusqlite::Error) -> Rejection {
    let code = match sqlite_error(error).map(|error| error.code) {
        _ if is_corruption(error) => return fenced_rejection(&describe(error)),
        Some(ErrorCode::DiskFull) => Code::DiskFull,
        Some(ErrorCode::DatabaseBusy) => Code::Overloaded,
        Some(ErrorCode::OperationInterrupted) => return timed_out(),
        Some(ErrorCode::SystemIoFailure | ErrorCode::CannotOpen | ErrorCode::OutOfMemory) => {
            let text = format!("the database cannot be read here: {error}");
            return Rejection::new(Code::NotReady, text).with_hint("ask another replica");
        }
        _ => Code::Internal,
    };
    Rejection::new(code, format!("the database cannot be read: {error}"))
}

/// The answer to a client whose read took too long.
#[must_use]
pub fn timed_out() -> Rejection {
    Rejection::new(Code::RequestTimeout, "the read did not come to its end within its timeout")
        .with_hint("allow more time, or ask for less")
}
