//! Idle overlay connections. Opening one parses the schema twice, which takes longer than a short transaction.

use std::ops::{Deref, DerefMut};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::{Duration, Instant};

use d3b::{DatabaseId, lock};
use d3b_sqlite::connection;
use d3b_sqlite::heap::SqliteBaseline;

use super::pages::{Full, Pages};
use super::vfs;
use crate::database::Database;
use crate::database::storage::watermarks::Watermarks;
use crate::error::DatabaseError;
use crate::reader::pool::closer::Closer;

/// Maximum number of idle connections, over all databases.
const IDLE_MAX: usize = 32;

/// The memory that a connection may retain free of charge, in bytes. Its caches and journals take up to 10 MiB.
const RETAINED_BYTES_FREE: usize = 24 << 20;

const IDLE_TIMEOUT: Duration = Duration::from_secs(30);

#[derive(Default)]
pub(crate) struct OverlayPool(Mutex<PoolState>);

#[derive(Default)]
struct PoolState {
    /// Least recently used first.
    idle: Vec<(Instant, Box<Database>)>,
    /// Incremented when a database file may be replaced. Connections that were in use by then are not reused.
    generation: u64,
}

impl OverlayPool {
    /// Opens a connection to a snapshot of a database's current state.
    pub(super) fn open(self: &Arc<Self>, watermarks: &Watermarks, id: DatabaseId) -> Result<Pooled, DatabaseError> {
        let generation = lock(&self.0).generation;
        let pages = Pages::new(watermarks.open_reader(id)?.0)?;
        let (connection, guard) = vfs::with_pages(pages, || connection::open_overlay(vfs::VFS))?;
        Ok(self.lend(Box::new(Database::with(connection, guard, id)?), generation))
    }

    /// Like [`OverlayPool::open`], if there is an idle connection that has the current schema.
    pub(super) fn take(self: &Arc<Self>, id: DatabaseId) -> Option<Pooled> {
        let mut state = lock(&self.0);
        let at = state.idle.iter().rposition(|(_, database)| database.id == id)?;
        let (_, mut database) = state.idle.remove(at);
        let generation = state.generation;
        drop(state);
        let has_same_schema = vfs::pages_of(&mut database).begin().unwrap_or(false);
        has_same_schema.then(|| self.lend(database, generation))
    }

    fn lend(self: &Arc<Self>, database: Box<Database>, generation: u64) -> Pooled {
        Pooled { database: Some(database), pool: Arc::clone(self), generation, is_reusable: true }
    }

    /// Returns a database's default transaction mode as its last transaction saw it, if a connection is idle.
    pub(super) fn was_concurrent(&self, id: DatabaseId) -> Option<bool> {
        let state = lock(&self.0);
        let (_, database) = state.idle.iter().rfind(|(_, database)| database.id == id)?;
        Some(database.settings.begin_concurrent)
    }

    /// Closes the connections to a database whose file is about to be replaced or removed.
    pub fn close(&self, id: DatabaseId, closer: &Closer) {
        let mut state = lock(&self.0);
        state.generation += 1;
        close_if(state, closer, |_, database| database.id == id);
    }

    pub fn close_stale(&self, closer: &Closer) {
        close_if(lock(&self.0), closer, |since, _| since.elapsed() >= IDLE_TIMEOUT);
    }
}

fn close_if(mut state: MutexGuard<'_, PoolState>, closer: &Closer, is_unwanted: impl Fn(Instant, &Database) -> bool) {
    let unwanted = state.idle.extract_if(.., |(since, database)| is_unwanted(*since, database)).collect();
    drop(state);
    closer.close(unwanted, |(_, database)| database.retained.bytes());
}

/// An overlay connection that returns to the pool when it is dropped.
pub(super) struct Pooled {
    /// `None` only while it is dropped.
    database: Option<Box<Database>>,
    pool: Arc<OverlayPool>,
    generation: u64,
    /// Cleared after a local failure, or if compiling may have changed the schema in memory.
    pub is_reusable: bool,
}

impl Pooled {
    /// Whether the connection will behave like a new one after a rollback. Schema changes and PRAGMAs leave state behind.
    pub fn is_clean(&self) -> bool {
        self.is_reusable && !self.touched_schema && !self.has_temporary && self.retained.bytes() <= RETAINED_BYTES_FREE
    }

    /// Charges the memory that the connection has kept since `start`.
    pub fn charge(&mut self, start: SqliteBaseline) -> Result<(), Full> {
        self.retained.update(start);
        let extra = self.retained.bytes().saturating_sub(RETAINED_BYTES_FREE);
        vfs::pages_of(self).set_extra(extra)
    }
}

impl Drop for Pooled {
    fn drop(&mut self) {
        let is_clean = self.is_clean() && !std::thread::panicking();
        let Some(mut database) = self.database.take().filter(|_| is_clean) else { return };
        let start = SqliteBaseline::now();
        let reset = database.roll_back().and_then(|()| database.parts().0.release_memory());
        if reset.and_then(|()| vfs::pages_of(&mut database).end()).is_err() {
            return;
        }
        database.retained.update(start);
        let mut state = lock(&self.pool.0);
        if state.generation == self.generation {
            state.idle.push((Instant::now(), database));
            let _evicted = (state.idle.len() > IDLE_MAX).then(|| state.idle.remove(0));
            drop(state);
        }
    }
}

impl Deref for Pooled {
    type Target = Database;

    fn deref(&self) -> &Database {
        self.database.as_ref().expect("the connection is present until it is dropped")
    }
}

impl DerefMut for Pooled {
    fn deref_mut(&mut self) -> &mut Database {
        self.database.as_mut().expect("the connection is present until it is dropped")
    }
}
