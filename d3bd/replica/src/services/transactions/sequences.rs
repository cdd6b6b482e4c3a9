//! This replica's cache of reserved rowids, with one [`RowidBlock`] per table.

use std::collections::{HashMap, HashSet};
use std::sync::{Arc, Mutex, Weak, mpsc};
use std::time::{Duration, Instant};

use d3b::{Author, DatabaseId, DatabaseName, lock};
use d3b_driver::transactions::RowidBlock;
use d3b_engine::overlay::RowidSource;
use d3b_paxos::types::Ticks;

use crate::services::{Handle, Inner};

/// How long an insert waits for a reservation. It then uses an unreserved rowid, which may conflict.
const RESERVE_TIMEOUT: Duration = Duration::from_secs(5);

#[derive(Default)]
pub(super) struct Sequences(Mutex<HashMap<(DatabaseId, String), SharedBlock>>);

/// Locked while the next block is being reserved.
type SharedBlock = Arc<Mutex<RowidBlock>>;

impl Sequences {
    /// Forgets the tables without recent inserts.
    pub fn prune(&self, now: Ticks) {
        lock(&self.0).retain(|_, block| Arc::strong_count(block) > 1 || lock(block).is_recent(now));
    }
}

/// One transaction's access to the cache.
pub(super) struct TransactionRowids {
    sequences: Arc<Sequences>,
    /// The replica owns the transaction.
    replica: Weak<Inner>,
    runtime: tokio::runtime::Handle,
    db: DatabaseName,
    author: Author,
    /// Tables whose reservation failed, for example because this transaction created them.
    unavailable: HashSet<String>,
}

impl TransactionRowids {
    pub fn new(sequences: Arc<Sequences>, handle: &Handle, db: DatabaseName, author: Author) -> TransactionRowids {
        let replica = Arc::downgrade(&handle.inner);
        let runtime = tokio::runtime::Handle::current();
        TransactionRowids { sequences, replica, runtime, db, author, unavailable: HashSet::new() }
    }

    /// Reserves `count` rowids through the log, and returns the first.
    fn reserve(&self, handle: Handle, table: &str, count: u32, deadline: Instant) -> Option<i64> {
        let db = self.db.clone();
        let table = table.to_owned();
        let author = self.author.clone();
        // The write runs on another thread: this one is inside SQLite, with a statement's limits and clock.
        let (sender, reply) = mpsc::sync_channel(1);
        self.runtime.spawn(async move {
            sender.send(handle.transactions().reserve_rowids(db, table, count, author, deadline).await.ok())
        });
        reply.recv_timeout(deadline.saturating_duration_since(Instant::now())).ok()?
    }
}

impl RowidSource for TransactionRowids {
    fn take(&mut self, database: DatabaseId, table: &str, deadline: Option<Instant>) -> Option<i64> {
        if self.unavailable.contains(table) {
            return None;
        }
        let handle = Handle { inner: self.replica.upgrade()? };
        let now = || handle.parts().ticks(Instant::now());
        let block = Arc::clone(lock(&self.sequences.0).entry((database, table.to_owned())).or_default());
        let mut block = if deadline.is_some() { lock(&block) } else { block.try_lock().ok()? };
        if let Some(rowid) = block.take(now()) {
            return Some(rowid);
        }
        let deadline = deadline?.min(Instant::now() + RESERVE_TIMEOUT);
        let size = block.next_size(now());
        let Some(first) = self.reserve(handle.clone(), table, size, deadline) else {
            self.unavailable.insert(table.to_owned());
            return None;
        };
        block.refill(now(), first, size);
        block.take(now())
    }
}
