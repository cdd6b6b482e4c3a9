//! This replica's cache of reserved rowids, from which concurrent transactions number their new rows.
//!
//! A block starts with one rowid and doubles each time it is used up, so a table with few inserts gets few gaps. Blocks
//! expire quickly, which keeps rowids roughly in commit order across replicas.

use std::collections::{HashMap, HashSet};
use std::ops::Range;
use std::sync::{Arc, Mutex, mpsc};
use std::time::{Duration, Instant};

use d3b::{DatabaseId, lock};
use d3b_engine::overlay::RowidSource;
use futures_util::future::BoxFuture;

/// How long a block is used.
const BLOCK_AGE_MAX: Duration = Duration::from_secs(1);
/// Maximum number of rowids per block.
const BLOCK_MAX: u32 = 1 << 16;
/// How long an insert waits for a reservation. It then uses an unreserved rowid, which may conflict.
const RESERVE_TIMEOUT: Duration = Duration::from_secs(5);

#[derive(Default)]
pub(super) struct Sequences(Mutex<HashMap<(DatabaseId, String), SharedBlock>>);

/// Locked while the next block is being reserved.
type SharedBlock = Arc<Mutex<Block>>;

#[derive(Default)]
struct Block {
    unused: Range<i64>,
    size: u32,
    reserved_at: Option<Instant>,
}

impl Block {
    fn is_fresh(&self) -> bool {
        self.reserved_at.is_some_and(|at| at.elapsed() < BLOCK_AGE_MAX)
    }

    fn next_size(&self) -> u32 {
        let unused = u32::try_from(self.unused.end - self.unused.start).unwrap_or(u32::MAX);
        if self.is_fresh() { 2 * self.size } else { self.size.saturating_sub(unused) }.clamp(1, BLOCK_MAX)
    }
}

impl Sequences {
    /// Forgets the tables without recent inserts.
    pub fn prune(&self) {
        let is_recent = |block: &Block| block.reserved_at.is_some_and(|at| at.elapsed() < 2 * BLOCK_AGE_MAX);
        lock(&self.0).retain(|_, block| Arc::strong_count(block) > 1 || is_recent(&lock(block)));
    }
}

/// Reserves rowids through the log: a table, a count and a deadline. Resolves to the first rowid.
pub(super) type Reserve = Box<dyn Fn(&str, u32, Instant) -> BoxFuture<'static, Option<i64>> + Send>;

/// One transaction's access to the cache.
pub(super) struct TransactionRowids {
    pub sequences: Arc<Sequences>,
    pub reserve: Reserve,
    pub runtime: tokio::runtime::Handle,
    /// Tables whose reservation failed, for example because this transaction created them.
    pub unavailable: HashSet<String>,
}

impl RowidSource for TransactionRowids {
    fn take(&mut self, database: DatabaseId, table: &str, deadline: Option<Instant>) -> Option<i64> {
        if self.unavailable.contains(table) {
            return None;
        }
        let block = Arc::clone(lock(&self.sequences.0).entry((database, table.to_owned())).or_default());
        let mut block = if deadline.is_some() { lock(&block) } else { block.try_lock().ok()? };
        if !block.is_fresh() || block.unused.is_empty() {
            let deadline = deadline?.min(Instant::now() + RESERVE_TIMEOUT);
            let size = block.next_size();
            // The write runs on another thread: this one is inside SQLite, with a statement's limits and clock.
            let (sender, reply) = mpsc::sync_channel(1);
            let reserved = (self.reserve)(table, size, deadline);
            self.runtime.spawn(async move { sender.send(reserved.await) });
            let Ok(Some(first)) = reply.recv_timeout(deadline.saturating_duration_since(Instant::now())) else {
                self.unavailable.insert(table.to_owned());
                return None;
            };
            *block = Block { unused: first..first + i64::from(size), size, reserved_at: Some(Instant::now()) };
        }
        block.unused.next()
    }
}
