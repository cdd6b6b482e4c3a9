//! Ends transactions that keep a write-ahead log from starting over.
//!
//! SQLite appends to the log of a database as long as anybody reads an older state from it. So a client that always has some
//! transaction open would let the log grow until the disk is full. When the log is too long and still grows, all transactions
//! on the database end at once, because any of them would be enough to keep it.

use std::collections::HashMap;
use std::collections::hash_map::Entry;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, LazyLock, Mutex};
use std::time::{Duration, Instant};

use d3b::{Code, DatabaseName, Rejection};

use super::{Open, TransactionHost, TransactionStage, Transactions, lock};
use crate::tasks::blocking::blocking;

/// How long a write-ahead log may become while transactions are open. It is longer than a log that has started over, which
/// keeps 64 MiB of its file.
const LOG_BYTES_MAX: u64 = 128 << 20;
/// How often the logs are looked at.
const LOOK: Duration = Duration::from_millis(250);
/// How long new transactions wait for a log to start over.
const START_OVER_MAX: Duration = Duration::from_millis(500);

/// SQLITE_BUSY, after which clients of SQLite run a transaction again.
const BUSY: i32 = 5;

#[derive(Default)]
pub(super) struct Logs {
    is_watching: AtomicBool,
    /// The databases whose logs are to start over. Each mutex is held until then.
    closed: Mutex<HashMap<DatabaseName, Arc<tokio::sync::Mutex<()>>>>,
}

/// The limit. In a build with debug assertions, tests can set another one.
fn log_bytes_max() -> u64 {
    static TOLD: LazyLock<Option<u64>> = LazyLock::new(|| {
        let told = if cfg!(debug_assertions) { std::env::var("D3B_TEST_LOG_MAX").ok() } else { None };
        told.and_then(|told| told.parse().ok())
    });
    TOLD.unwrap_or(LOG_BYTES_MAX)
}

/// The answer to a client whose transaction was ended.
pub(super) fn outgrown() -> Rejection {
    let detail = format!(
        "the transaction was ended: while transactions were open, the database changed so much that its write-ahead log grew \
         beyond {} MiB",
        log_bytes_max() >> 20
    );
    let rejection = Rejection::new(Code::Conflict, detail);
    let hint = "nothing was changed; run the transaction again, and end transactions sooner";
    Rejection { sqlite_code: Some(BUSY), ..rejection.with_hint(hint) }
}

impl Logs {
    /// Waits while the log of a database is to start over.
    pub async fn pass(&self, db: &DatabaseName, deadline: Instant) {
        let closed = lock(&self.closed).get(db).cloned();
        if let Some(closed) = closed {
            let _ = tokio::time::timeout_at(deadline.into(), closed.lock()).await;
        }
    }
}

impl Transactions {
    /// Begins to look at the logs, if that has not begun yet.
    pub(super) fn watch_logs(self: &Arc<Self>) {
        if self.logs.is_watching.swap(true, Ordering::Relaxed) {
            return;
        }
        let transactions = Arc::downgrade(self);
        tokio::spawn(async move {
            let mut before = HashMap::new();
            loop {
                tokio::time::sleep(LOOK).await;
                let Some(transactions) = transactions.upgrade() else { return };
                let Ok((readers, _)) = transactions.host().and_then(TransactionHost::readers) else { return };
                let databases = lock(&transactions.open).values().map(|open| open.db.clone()).collect::<Vec<_>>();
                let lengths: HashMap<DatabaseName, u64> =
                    databases.into_iter().map(|db| (db.clone(), readers.log_bytes(&db))).collect();
                for (db, length) in &lengths {
                    // A long log that no client writes to does no harm.
                    if *length > log_bytes_max() && before.get(db).is_some_and(|before| before < length) {
                        tokio::spawn(Arc::clone(&transactions).start_over(db.clone(), *length));
                    }
                }
                before = lengths;
            }
        });
    }

    /// Ends all transactions on a database, and has its log start over before new ones look at it.
    async fn start_over(self: Arc<Self>, db: DatabaseName, length: u64) {
        let closed = Arc::new(tokio::sync::Mutex::new(()));
        let _closed = closed.lock().await;
        match lock(&self.logs.closed).entry(db.clone()) {
            Entry::Vacant(entry) => _ = entry.insert(Arc::clone(&closed)),
            // Another task is at it.
            Entry::Occupied(_) => return,
        }
        let open: Vec<Arc<Open>> = lock(&self.open).values().filter(|open| open.db == db).map(Arc::clone).collect();
        tracing::warn!(%db, bytes = length, "transactions end, because they keep a long write-ahead log from starting over");
        for open in &open {
            open.is_outgrown.store(true, Ordering::Relaxed);
            open.cancel();
        }
        for open in &open {
            let Ok(mut stage) = open.lock_stage(Instant::now() + START_OVER_MAX).await else { continue };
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
            let folded = readers.clone();
            let name = db.clone();
            let _ = blocking(move || folded.fold_log(&name)).await;
            let until = Instant::now() + START_OVER_MAX;
            while readers.log_bytes(&db) >= length && Instant::now() < until {
                tokio::time::sleep(START_OVER_MAX / 20).await;
            }
        }
        lock(&self.logs.closed).remove(&db);
    }
}
