//! The background task that watches open transactions. It renews write locks, evicts idle lock holders, ends expired
//! transactions and keeps the WAL bounded.
//!
//! SQLite keeps appending to a database's WAL while any reader uses an older snapshot, so overlapping transactions could
//! fill the disk (<https://www.sqlite.org/wal.html#avoiding_excessively_large_wal_files>). If the WAL is large and still
//! growing, new transactions wait briefly while the short ones finish. At a higher limit, the remaining ones are aborted.

use std::collections::HashMap;
use std::sync::atomic::Ordering;
use std::sync::{Arc, LazyLock, Mutex};
use std::time::{Duration, Instant};

use d3b::{Code, DatabaseName, Rejection, lock};
use rusqlite::ffi::SQLITE_BUSY;

use super::{IDLE_MAX, Open, TransactionHost, Transactions};
use crate::tasks::blocking::blocking;

const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// Maximum lifetime of a transaction. While it is open, its database must retain old page versions.
const OPEN_MAX: Duration = Duration::from_secs(600);
/// WAL size at which transactions are aborted. They are drained at half of it, the size that a WAL file keeps after a reset.
const WAL_BYTES_MAX: u64 = 128 << 20;
/// How long short transactions get to finish.
const DRAIN_TIMEOUT: Duration = Duration::from_millis(200);
/// How long new transactions then wait for a complete checkpoint.
const RESET_TIMEOUT: Duration = Duration::from_millis(500);
/// Poll interval during these waits.
const RESET_POLL_INTERVAL: Duration = Duration::from_millis(2);

/// The databases whose WAL is being reset. Each mutex is held until the reset finishes.
#[derive(Default)]
pub(super) struct WalResets(Mutex<HashMap<DatabaseName, Arc<tokio::sync::Mutex<()>>>>);

impl WalResets {
    /// Waits for any WAL reset in progress on `db`.
    pub async fn wait(&self, db: &DatabaseName, deadline: Instant) {
        let reset = lock(&self.0).get(db).cloned();
        if let Some(reset) = reset {
            let _ = tokio::time::timeout_at(deadline.into(), reset.lock()).await;
        }
    }
}

/// Returns the WAL size limit. Tests can override it in builds with debug assertions.
fn wal_bytes_max() -> u64 {
    static OVERRIDE: LazyLock<Option<u64>> = LazyLock::new(|| d3b::test_override("D3B_TEST_LOG_MAX"));
    OVERRIDE.unwrap_or(WAL_BYTES_MAX)
}

fn outgrown() -> Rejection {
    let detail = format!(
        "transaction aborted: the write-ahead log grew beyond {} MiB while transactions were open",
        wal_bytes_max() >> 20
    );
    let hint = "nothing was changed; roll back and retry the transaction, and keep transactions short";
    Rejection { sqlite_code: Some(SQLITE_BUSY), ..Rejection::new(Code::Conflict, detail).with_hint(hint) }
}

impl Transactions {
    /// Starts the monitor, unless it is running. It stops when it has nothing left to watch.
    pub(super) fn monitor(self: &Arc<Self>, is_running: &mut bool) {
        if std::mem::replace(is_running, true) {
            return;
        }
        let transactions = Arc::downgrade(self);
        tokio::spawn(async move {
            // For each database, the WAL size beyond which to try the next reset.
            let mut thresholds = HashMap::new();
            let mut busy_at = Instant::now();
            loop {
                tokio::time::sleep(POLL_INTERVAL).await;
                let Some(transactions) = transactions.upgrade() else { return };
                transactions.sequences.prune();
                let open: Vec<Arc<Open>> = {
                    let mut registry = lock(&transactions.registry);
                    registry.failed.retain(|(_, at, ..)| at.elapsed() < IDLE_MAX);
                    if !registry.open.is_empty() {
                        busy_at = Instant::now();
                    } else if busy_at.elapsed() > IDLE_MAX && registry.failed.is_empty() {
                        registry.is_monitored = false;
                        return;
                    }
                    registry.open.values().cloned().collect()
                };
                open.iter().for_each(|open| transactions.check_idle(open));
                thresholds = transactions.check_wals(&open, &thresholds);
            }
        });
    }

    fn check_idle(&self, open: &Open) {
        if open.state.try_lock().is_err() {
            open.touch();
        } else if open.idle() >= IDLE_MAX || open.started_at.elapsed() >= OPEN_MAX {
            return self.end(&open.id);
        }
        let is_committing = open.commits.load(Ordering::SeqCst) > 0;
        let mut held = lock(&open.lock);
        if held.take_if(|_| open.idle() >= self.lock_idle_timeout && !is_committing).is_some() {
            tracing::info!(db = %open.db, "released the write lock of an idle transaction");
        }
        held.iter_mut().for_each(|held| held.renew());
    }

    /// Resets the WALs that have outgrown their thresholds, and returns the new thresholds.
    fn check_wals(
        self: &Arc<Self>,
        open: &[Arc<Open>],
        before: &HashMap<DatabaseName, u64>,
    ) -> HashMap<DatabaseName, u64> {
        let mut thresholds = HashMap::new();
        let Ok((readers, _)) = self.host().and_then(TransactionHost::readers) else { return thresholds };
        for db in open.iter().map(|open| &open.db) {
            if thresholds.contains_key(db) {
                continue;
            }
            let length = readers.log_bytes(db);
            // A large WAL is harmless as long as it does not grow.
            let mut threshold = before.get(db).map_or(length, |threshold| *threshold);
            if length <= wal_bytes_max() / 2 {
                threshold = wal_bytes_max() / 2;
            } else if length > threshold {
                threshold = if length > wal_bytes_max() { length } else { wal_bytes_max().min(length + length / 4) };
                tokio::spawn(Arc::clone(self).reset_wal(db.clone(), length));
            }
            thresholds.insert(db.clone(), threshold);
        }
        thresholds
    }

    /// Keeps new transactions out of a database until its WAL can restart.
    async fn reset_wal(self: Arc<Self>, db: DatabaseName, length: u64) {
        let reset = Arc::new(tokio::sync::Mutex::new(()));
        let _reset = reset.lock().await;
        if !Arc::ptr_eq(lock(&self.wal_resets.0).entry(db.clone()).or_insert_with(|| Arc::clone(&reset)), &reset) {
            return;
        }
        if self.drain(&db, length > wal_bytes_max()).await
            && let Ok((readers, _)) = self.host().and_then(TransactionHost::readers)
        {
            let until = Instant::now() + RESET_TIMEOUT;
            while Instant::now() < until && readers.log_bytes(&db) >= length {
                let checkpointer = readers.clone();
                let name = db.clone();
                if !matches!(blocking(move || checkpointer.checkpoint_wal(&name)).await, Ok(Ok(false))) {
                    break;
                }
                tokio::time::sleep(RESET_POLL_INTERVAL).await;
            }
        }
        lock(&self.wal_resets.0).remove(&db);
    }

    /// Waits for the transactions that use a snapshot of `db`. With `aborts`, ends those that remain, except for the lock
    /// holder, which keeps the WAL from growing anyway. Returns false if a checkpoint would be pointless.
    async fn drain(&self, db: &DatabaseName, aborts: bool) -> bool {
        let readers = || -> Vec<Arc<Open>> {
            let registry = lock(&self.registry);
            registry.open.values().filter(|open| open.db == *db && open.snapshot_age().is_some()).cloned().collect()
        };
        let until = Instant::now() + DRAIN_TIMEOUT;
        loop {
            let readers = readers();
            if readers.is_empty() {
                return true;
            }
            if Instant::now() < until && readers.iter().all(|open| open.snapshot_age() < Some(2 * DRAIN_TIMEOUT)) {
                tokio::time::sleep(RESET_POLL_INTERVAL).await;
                continue;
            }
            for open in readers.iter().filter(|open| aborts && lock(&open.lock).is_none()) {
                tracing::warn!(%db, "aborting a transaction that prevents a large write-ahead log from being reset");
                self.fail_if(&open.id, outgrown(), || open.snapshot_age().is_some());
                open.cancel();
            }
            return aborts;
        }
    }
}
