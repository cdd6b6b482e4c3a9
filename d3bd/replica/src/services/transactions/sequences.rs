//! This replica's cache of reserved rowids, with one [`RowidBlock`] per table.

use std::collections::{HashMap, HashSet};
use std::sync::{Arc, Mutex, Weak, mpsc};
use std::time::{Duration, Instant};

use d3b::{Author, Code, DatabaseId, DatabaseName, DatabaseOperation, OperationResult, Value, lock};
use d3b_driver::transactions::RowidBlock;
use d3b_engine::overlay::RowidSource;
use d3b_paxos::types::Ticks;

use crate::services::request::options::WriteOptions;
use crate::services::writes::Writes;

/// How long an insert waits for a reservation. It then uses an unreserved rowid, which may conflict.
const RESERVE_TIMEOUT: Duration = Duration::from_secs(5);
/// How long a rowid reservation waits for the write lock. It then goes ahead, and leaves [`LOCK_HOLDER_ROWIDS`].
const RESERVE_BUSY_TIMEOUT: Duration = Duration::from_millis(100);
/// How many rowids such a reservation skips, because the lock holder may have used them.
const LOCK_HOLDER_ROWIDS: u32 = 10_000;

#[derive(Default)]
pub(super) struct Sequences(Mutex<HashMap<(DatabaseId, String), SharedBlock>>);

/// Locked while the next block is being reserved.
type SharedBlock = Arc<Mutex<RowidBlock>>;

impl Sequences {
    fn block(&self, database: DatabaseId, table: &str) -> SharedBlock {
        Arc::clone(lock(&self.0).entry((database, table.to_owned())).or_default())
    }

    /// Forgets the tables without recent inserts.
    pub fn prune(&self, now: Ticks) {
        lock(&self.0).retain(|_, block| Arc::strong_count(block) > 1 || lock(block).is_recent(now));
    }
}

/// One transaction's access to the cache.
pub(super) struct TransactionRowids {
    sequences: Arc<Sequences>,
    /// Weak, because it holds the readers, which pool overlays.
    writes: Weak<Writes>,
    runtime: tokio::runtime::Handle,
    db: DatabaseName,
    author: Author,
    /// Tables whose reservation failed, for example because this transaction created them.
    unavailable: HashSet<String>,
}

impl TransactionRowids {
    pub fn new(sequences: Arc<Sequences>, writes: &Arc<Writes>, db: DatabaseName, author: Author) -> TransactionRowids {
        let writes = Arc::downgrade(writes);
        let runtime = tokio::runtime::Handle::current();
        TransactionRowids { sequences, writes, runtime, db, author, unavailable: HashSet::new() }
    }

    /// Reserves `count` rowids through the log, and returns the first.
    fn reserve(&self, writes: Arc<Writes>, table: &str, count: u32, deadline: Instant) -> Option<i64> {
        let db = self.db.clone();
        let table = table.to_owned();
        let options = WriteOptions::new(self.author.clone(), deadline);
        let options = WriteOptions { busy_timeout: Some(RESERVE_BUSY_TIMEOUT), ..options };
        // The write runs on another thread: this one is inside SQLite, with a statement's limits and clock.
        let (sender, reply) = mpsc::sync_channel(1);
        self.runtime.spawn(async move {
            let reserve = |gap| DatabaseOperation::ReserveRowids { table: table.clone(), count, gap }.on(db.clone());
            let response = match writes.write(reserve(0), options.clone()).await {
                Err(error) if error.code == Code::Busy => writes.write(reserve(LOCK_HOLDER_ROWIDS), options).await,
                response => response,
            };
            sender.send(response.ok())
        });
        let response = reply.recv_timeout(deadline.saturating_duration_since(Instant::now())).ok()??;
        let OperationResult::Results(results) = response.result else { return None };
        if let Value::Integer(first) = results.first()?.rows.first()?.first()? { Some(*first) } else { None }
    }
}

impl RowidSource for TransactionRowids {
    fn take(&mut self, database: DatabaseId, table: &str, deadline: Instant) -> Option<i64> {
        if self.unavailable.contains(table) {
            return None;
        }
        let writes = self.writes.upgrade()?;
        let now = || writes.driver.clock.ticks(Instant::now());
        let block = self.sequences.block(database, table);
        let mut block = lock(&block);
        if let Some(rowid) = block.take(now()) {
            return Some(rowid);
        }
        let deadline = deadline.min(Instant::now() + RESERVE_TIMEOUT);
        let size = block.next_size(now());
        let Some(first) = self.reserve(Arc::clone(&writes), table, size, deadline) else {
            self.unavailable.insert(table.to_owned());
            return None;
        };
        block.refill(now(), first, size);
        block.take(now())
    }

    fn take_now(&mut self, database: DatabaseId, table: &str) -> Option<i64> {
        let now =
            self.writes.upgrade().filter(|_| !self.unavailable.contains(table))?.driver.clock.ticks(Instant::now());
        self.sequences.block(database, table).try_lock().ok()?.take(now)
    }
}
