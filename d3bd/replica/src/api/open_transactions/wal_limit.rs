//! Aborts transactions that prevent a WAL from being reset.
//!
//! SQLite keeps appending to a database's WAL while any reader uses an older snapshot, so a client that always has a
//! transaction open could fill the disk. When the WAL is over the limit and still growing, all transactions on the
//! database are aborted together, since any one of them would block the reset. See
//! <https://www.sqlite.org/wal.html#avoiding_excessively_large_wal_files>.

use std::collections::HashMap;
use std::collections::hash_map::Entry;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, LazyLock, Mutex};
use std::time::{Duration, Instant};

use d3b::{Code, DatabaseName, Rejection};

use super::{Open, TransactionHost, TransactionStage, Transactions, lock};
use crate::tasks::blocking::blocking;

/// Maximum WAL size while transactions are open. Must exceed the 64 MiB that a WAL file retains after a reset.
const LOG_BYTES_MAX: u64 = 128 << 20;
/// How often to check WAL sizes.
const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// How long new transactions wait for a WAL reset.
const RESET_TIMEOUT: Duration = Duration::from_millis(500);

/// `SQLITE_BUSY`, which makes SQLite clients retry the transaction.
const BUSY: i32 = 5;

#[derive(Default)]
pub(super) struct Logs {
    is_watching: AtomicBool,
    /// Databases whose WAL is being reset. Each mutex is held until the reset finishes.
    closed: Mutex<HashMap<DatabaseName, Arc<tokio::sync::Mutex<()>>>>,
}

/// Returns the WAL size limit. Tests can override it in builds with debug assertions.
fn log_bytes_max() -> u64 {
    static OVERRIDE: LazyLock<Option<u64>> = LazyLock::new(|| d3b::test_override("D3B_TEST_LOG_MAX"));
    OVERRIDE.unwrap_or(LOG_BYTES_MAX)
}

/// Returns the error for a transaction aborted by this limit.
pub(super) fn outgrown() -> Rejection {
    let detail = format!(
        "transaction aborted: the write-ahead log grew beyond {} MiB while transactions were open",
        log_bytes_max() >> 20
    );
    let rejection = Rejection::new(Code::Conflict, detail);
    let hint = "nothing was changed; retry the transaction, and keep transactions short";
    Rejection { sqlite_code: Some(BUSY), ..rejection.with_hint(hint) }
}

impl Logs {
    /// Waits for any WAL reset in progress on `db`.
    pub async fn pass(&self, db: &DatabaseName, deadline: Instant) {
        let closed = lock(&self.closed).get(db).cloned();
        if let Some(closed) = closed {
            let _ = tokio::time::timeout_at(deadline.into(), closed.lock()).await;
        }
    }
}

impl Transactions {
    /// Starts the WAL monitor if it is not already running.
    pub(super) fn watch_logs(self: &Arc<Self>) {
        if self.logs.is_watching.swap(true, Ordering::Relaxed) {
            return;
        }
        let transactions = Arc::downgrade(self);
        tokio::spawn(async move {
            let mut before = HashMap::new();
            loop {
                tokio::time::sleep(POLL_INTERVAL).await;
                let Some(transactions) = transactions.upgrade() else { return };
                let Ok((readers, _)) = transactions.host().and_then(TransactionHost::readers) else { return };
                let databases = lock(&transactions.open).values().map(|open| open.db.clone()).collect::<Vec<_>>();
                let lengths: HashMap<DatabaseName, u64> =
                    databases.into_iter().map(|db| (db.clone(), readers.log_bytes(&db))).collect();
                for (db, length) in &lengths {
                    // A large WAL is harmless as long as it does not grow.
                    if *length > log_bytes_max() && before.get(db).is_some_and(|before| before < length) {
                        tokio::spawn(Arc::clone(&transactions).reset_wal(db.clone(), *length));
                    }
                }
                before = lengths;
            }
        });
    }

    /// Aborts all transactions on a database and resets its WAL before admitting new ones.
    async fn reset_wal(self: Arc<Self>, db: DatabaseName, length: u64) {
        let closed = Arc::new(tokio::sync::Mutex::new(()));
        let _closed = closed.lock().await;
        match lock(&self.logs.closed).entry(db.clone()) {
            Entry::Vacant(entry) => _ = entry.insert(Arc::clone(&closed)),
            // Another task is already resetting it.
            Entry::Occupied(_) => return,
        }
        let open: Vec<Arc<Open>> = lock(&self.open).values().filter(|open| open.db == db).map(Arc::clone).collect();
        tracing::warn!(%db, bytes = length, "aborting transactions that prevent a large write-ahead log from being reset");
        for open in &open {
            open.is_outgrown.store(true, Ordering::Relaxed);
            open.cancel();
        }
        for open in &open {
            let Ok(mut stage) = open.lock_stage(Instant::now() + RESET_TIMEOUT).await else { continue };
            match std::mem::replace(&mut *stage, TransactionStage::Outgrown) {
                ended @ TransactionStage::Open { .. } => {
                    open.end_turn();
                    let _ = blocking(move || drop(ended)).await;
                }
                other => {
                    open.is_outgrown.store(false, Ordering::Relaxed);
                    *stage = other;
                }
            }
        }
        if let Ok((readers, _)) = self.host().and_then(TransactionHost::readers) {
            let checkpointer = readers.clone();
            let name = db.clone();
            let _ = blocking(move || checkpointer.checkpoint_wal(&name)).await;
            let until = Instant::now() + RESET_TIMEOUT;
            while readers.log_bytes(&db) >= length && Instant::now() < until {
                tokio::time::sleep(RESET_TIMEOUT / 20).await;
            }
        }
        lock(&self.logs.closed).remove(&db);
    }
}
