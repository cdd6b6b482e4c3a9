//! Interactive transactions open on this replica. Each runs on a private overlay of its database.
//!
//! Other replicas forward statements over peer connections (see `remote`). A transaction ends when it commits, rolls
//! back, or exceeds its idle or total time limit. It has no effect until it commits.
//!
//! **Write locks.** Transactions that insert into the same table, or that read and modify the same rows, would conflict
//! repeatedly. The leader therefore grants write locks (see the `turns` module of `d3b_driver`). A transaction requests
//! the lock before its first write, or before its first statement if the database has had recent conflicts. It then
//! moves to the latest database state: any earlier reads are re-executed, and the transaction continues there if their
//! results are unchanged.

mod remote;
mod wal_limit;

use std::collections::HashMap;
use std::fmt;
use std::str::FromStr;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, OnceLock, Weak};
use std::time::{Duration, Instant};

use d3b::{
    ApiError, Client, Code, Counters, DatabaseName, IdempotencyKey, Rejection, ReplicaId, ResultParts, Slot, Statement,
    Transaction, lock,
};
use d3b_driver::Event;
use d3b_driver::Turn;
use d3b_engine::overlay::{Overlay, StepResult, StepStamp, may_write};
use d3b_engine::reader::{Inspection, Readers, timed_out};
use futures_util::future::BoxFuture;
use serde::{Deserialize, Serialize};
use tokio::sync::OwnedMutexGuard;

use crate::api::fair_share::{Permit, PermitPool};
use crate::tasks::blocking::blocking;
use crate::tasks::event_loop::events::Events;
pub(crate) use remote::{PATH, Remote, TransactionAction, TransactionReply, handle_request};
use wal_limit::Logs;

/// A transaction that is idle for this long is rolled back.
pub const IDLE_MAX: Duration = Duration::from_secs(60);
/// Maximum lifetime of a transaction. While it is open, its database must retain old page versions.
const OPEN_MAX: Duration = Duration::from_secs(600);
/// Maximum number of open transactions per replica. A single client may use half.
const TRANSACTIONS_MAX: u64 = 256;
/// On acquiring the write lock, a transaction re-executes its earlier statements only if they took at most this long.
const REPLAY_TIME_MAX: Duration = Duration::from_millis(250);
/// How soon to recheck an expired transaction that is still running a statement.
const BUSY_POLL_INTERVAL: Duration = Duration::from_secs(1);
/// How often to re-interrupt a cancelled statement.
const CANCEL_INTERVAL: Duration = Duration::from_millis(50);
/// How long after a conflict new transactions on that database take the write lock up front.
const CONTENTION_WINDOW: Duration = Duration::from_secs(2);

/// An unguessable identifier for an open transaction and the replica that hosts it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize, derive_more::Display)]
#[display("{replica}-{secret:032x}")]
pub struct TransactionId {
    replica: ReplicaId,
    secret: u128,
}

impl TransactionId {
    /// Returns the replica that hosts the transaction.
    #[must_use]
    pub fn replica(&self) -> ReplicaId {
        self.replica
    }

    /// Returns the idempotency key that makes the transaction commit at most once.
    pub(crate) fn key(&self) -> IdempotencyKey {
        IdempotencyKey::new(self.to_string()).expect("digits and a dash are printable ASCII")
    }
}

impl FromStr for TransactionId {
    type Err = ApiError;

    fn from_str(text: &str) -> Result<TransactionId, ApiError> {
        let parsed = text.split_once('-').and_then(|(replica, secret)| {
            let replica = ReplicaId(replica.parse().ok()?);
            Some(TransactionId { replica, secret: u128::from_str_radix(secret, 16).ok()? })
        });
        let id = parsed.filter(|id| id.to_string() == text);
        id.ok_or_else(|| {
            ApiError::new(
                Code::TransactionNotFound,
                format!("invalid transaction ID {:?}", d3b::truncate_bytes(text, 64)),
            )
        })
    }
}

/// A transaction whose client has requested a commit.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum Finished {
    /// It was read-only, so there is nothing to commit. It saw the database as of this slot.
    Reads(Slot),
    /// It has writes and must be proposed.
    Writes(Transaction),
}

/// A statement to run in a transaction.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct StatementRequest {
    pub statement: Statement,
    pub shown: ResultParts,
    pub after: Option<u64>,
}

/// Options for starting a transaction.
#[derive(Debug, Clone)]
pub struct BeginOptions {
    /// Whether to acquire the write lock immediately rather than on the first write.
    pub immediate: bool,
    /// Whether SQLite enforces foreign keys.
    pub foreign_keys: bool,
    /// Connection state carried over from earlier statements.
    pub counters: Counters,
    /// Whether the client may write to the database.
    pub may_write: bool,
    /// The client whose fair-share limit applies.
    pub client: Client,
    /// When the request times out.
    pub deadline: Instant,
}

/// The replica services that transactions depend on.
pub(crate) trait TransactionHost: Send + Sync {
    /// Waits until the replica has applied every previously acknowledged write to `db`.
    fn wait_until_newest<'a>(&self, db: &'a DatabaseName, deadline: Instant) -> BoxFuture<'a, Result<(), Rejection>>;

    /// Waits for the write lock and for all earlier writes to be applied. Returns `None` if the transaction must
    /// proceed without the lock.
    fn take_turn(&self, turn: Turn, deadline: Instant) -> BoxFuture<'static, Option<HeldTurn>>;

    /// Returns the database readers and the current execution version.
    fn readers(&self) -> Result<(Readers, u32), Rejection>;

    /// Returns the timestamp that the next log entry would have, in milliseconds since the Unix epoch.
    fn log_time_ms(&self) -> Result<u64, Rejection>;
}

/// The open transactions of a replica.
pub(crate) struct Transactions {
    replica: ReplicaId,
    open: Mutex<HashMap<TransactionId, Arc<Open>>>,
    permits: PermitPool,
    /// Time of the most recent conflict on each database.
    conflicts: Mutex<HashMap<DatabaseName, Instant>>,
    /// Set when the replica has started.
    host: OnceLock<Box<dyn TransactionHost>>,
    logs: Logs,
}

pub(crate) struct Open {
    id: TransactionId,
    db: DatabaseName,
    foreign_keys: bool,
    counters: Counters,
    /// Whether the client may write to the database. If not, it is never granted the write lock.
    may_write: bool,
    client: Client,
    stage: Arc<tokio::sync::Mutex<TransactionStage>>,
    started_at: Instant,
    /// When the last statement finished.
    used: Mutex<Instant>,
    /// Number of statements run so far.
    statements: AtomicU64,
    /// Interrupts the running statement, which also aborts the transaction.
    cancel: Mutex<Option<Box<dyn Fn() + Send + Sync>>>,
    /// Whether the transaction is being aborted because the WAL is too large.
    is_outgrown: AtomicBool,
    /// Whether the transaction has requested the write lock.
    lock_requested: AtomicBool,
    turn: Mutex<Option<HeldTurn>>,
    _permit: Permit,
}

enum TransactionStage {
    /// Has not accessed the database yet.
    New,
    Open {
        overlay: Box<Overlay>,
        /// Total execution time of its statements.
        took: Duration,
    },
    /// Committing, or aborted by an error.
    Ended,
    /// Aborted because the WAL grew too large. The client has not been notified yet.
    Outgrown,
}

/// A write lock granted by the leader. Released on drop at the latest.
pub(crate) struct HeldTurn {
    pub turn: Turn,
    pub events: Events,
    /// Whether the client has requested a commit.
    pub committed: bool,
}

impl Drop for HeldTurn {
    fn drop(&mut self) {
        // If the event queue is full, the lock expires instead.
        let _ = self.events.try_send(Event::TurnEnd { turn: self.turn.clone(), committed: self.committed });
    }
}

impl Transactions {
    pub fn new(replica: ReplicaId) -> Arc<Transactions> {
        Arc::new(Transactions {
            replica,
            open: Mutex::default(),
            permits: PermitPool::new("transaction permits", TRANSACTIONS_MAX),
            conflicts: Mutex::default(),
            host: OnceLock::new(),
            logs: Logs::default(),
        })
    }

    pub fn start(&self, host: impl TransactionHost + 'static) {
        // A replica starts only once.
        let _ = self.host.set(Box::new(host));
    }

    fn host(&self) -> Result<&dyn TransactionHost, Rejection> {
        let host = self.host.get().map(AsRef::as_ref);
        host.ok_or_else(|| Rejection::new(Code::NotReady, "this replica is starting"))
    }

    /// Starts a transaction once a permit is available. The database snapshot is taken at the first statement, or now
    /// if the transaction is immediate.
    ///
    /// # Errors
    ///
    /// Returns `overloaded`, or fails if this replica is unavailable.
    pub async fn begin(self: &Arc<Self>, db: DatabaseName, options: BeginOptions) -> Result<TransactionId, ApiError> {
        let BeginOptions { immediate, foreign_keys, counters, may_write, client, deadline } = options;
        let permit = self.permits.wait(&client, 1, deadline).await?;
        let id = TransactionId { replica: self.replica, secret: u128::from_le_bytes(random()?) };
        let now = Instant::now();
        let open = Arc::new(Open {
            id,
            db,
            foreign_keys,
            counters,
            may_write,
            client,
            stage: Arc::new(tokio::sync::Mutex::new(TransactionStage::New)),
            started_at: now,
            used: Mutex::new(now),
            statements: AtomicU64::new(0),
            cancel: Mutex::new(None),
            is_outgrown: AtomicBool::new(false),
            lock_requested: AtomicBool::new(false),
            turn: Mutex::new(None),
            _permit: permit,
        });
        if immediate && may_write {
            let host = self.host()?;
            let mut stage = open.lock_stage(deadline).await?;
            open.prepare(host, true, deadline).await?;
            let source = open.source(host)?;
            blocking(move || stage.renew(&source)).await??;
        }
        lock(&self.open).insert(id, open);
        tokio::spawn(expire(Arc::downgrade(self), id));
        self.watch_logs();
        Ok(id)
    }

    fn find(&self, id: &TransactionId, db: &DatabaseName) -> Result<Arc<Open>, Rejection> {
        let open = lock(&self.open).get(id).filter(|open| open.db == *db).map(Arc::clone);
        open.ok_or_else(not_found)
    }

    /// Runs a statement until it finishes or is cancelled. Statements in the same transaction run one at a time.
    /// `after` is the number of statements that the client has seen complete.
    ///
    /// # Errors
    ///
    /// Fails if the transaction does not exist, the wait times out, or the statement count differs from `after`.
    pub async fn run(
        &self,
        id: &TransactionId,
        db: &DatabaseName,
        request: StatementRequest,
        time_max: Duration,
        cancelled: impl Future<Output = ()>,
    ) -> Result<StepResult, Rejection> {
        let StatementRequest { statement, shown, after } = request;
        let open = self.find(id, db)?;
        let deadline = Instant::now() + time_max;
        let mut stage = open.lock_stage(deadline).await?;
        if matches!(*stage, TransactionStage::Outgrown) {
            return Err(wal_limit::outgrown());
        }
        let statements = open.statements.load(Ordering::Relaxed);
        if after.is_some_and(|after| after != statements) {
            let detail = format!("statement out of sequence: the transaction has already run {statements} statements");
            return Err(Rejection::new(Code::BadRequest, detail)
                .with_hint("a request was duplicated or its response was lost; roll back the transaction"));
        }
        let host = self.host()?;
        let wants_lock = open.wants_lock(&stage, &statement.sql, || self.is_contended(db));
        let mut cancelled = std::pin::pin!(cancelled);
        let is_first = matches!(*stage, TransactionStage::New);
        let mut needs_refresh = is_first;
        if is_first || wants_lock {
            needs_refresh |= tokio::select! {
                biased;
                has_lock = open.prepare(host, wants_lock, deadline) => has_lock?,
                () = &mut cancelled => return Err(timed_out()),
            };
        }
        open.statements.store(statements + 1, Ordering::Relaxed);
        let stamp = StepStamp { time_ms: host.log_time_ms()?, seed: u64::from_le_bytes(random()?) };
        if needs_refresh {
            self.logs.pass(db, deadline).await;
        }
        let source = open.source(host)?;
        let running = Arc::clone(&open);
        // If the client disconnects, the statement still finishes and leaves the overlay consistent.
        let mut outcome = blocking(move || {
            let is_newest = !needs_refresh || stage.renew(&source)?;
            let TransactionStage::Open { overlay, took } = &mut *stage else { return Err(not_found()) };
            *lock(&running.cancel) = Some(Box::new(overlay.canceller()));
            let started_at = Instant::now();
            let outcome = overlay.run(statement, shown, stamp, deadline.saturating_duration_since(started_at));
            *took += started_at.elapsed();
            *lock(&running.cancel) = None;
            if !outcome.open {
                let is_outgrown = running.is_outgrown.load(Ordering::Relaxed);
                *stage = if is_outgrown { TransactionStage::Outgrown } else { TransactionStage::Ended };
                if is_outgrown {
                    return Err(wal_limit::outgrown());
                }
            }
            Ok((outcome, is_newest))
        });
        let outcome = tokio::select! {
            biased;
            outcome = &mut outcome => outcome,
            () = cancelled => loop {
                // Cancel repeatedly, because the statement may not have started yet.
                open.cancel();
                if let Ok(outcome) = tokio::time::timeout(CANCEL_INTERVAL, &mut outcome).await {
                    break outcome;
                }
            },
        };
        let (outcome, is_newest): (StepResult, bool) = outcome??;
        *lock(&open.used) = Instant::now();
        if !is_newest {
            // The commit will probably conflict. Make the retry take the write lock up front.
            open.end_turn();
            self.note_conflict(db);
        }
        if !outcome.open {
            self.end(id);
        }
        Ok(outcome)
    }

    /// Inspects a statement against the transaction's overlay. Returns `None` if there is no overlay.
    async fn inspect(
        &self,
        id: &TransactionId,
        db: &DatabaseName,
        sql: String,
        time_max: Duration,
    ) -> Result<Option<Inspection>, Rejection> {
        let mut stage = self.find(id, db)?.lock_stage(Instant::now() + time_max).await?;
        blocking(move || {
            let TransactionStage::Open { overlay, .. } = &mut *stage else { return Ok(None) };
            overlay.inspect(&sql, time_max).inspect_err(|_| *stage = TransactionStage::Ended)?.map(Some)
        })
        .await?
    }

    /// Closes a transaction for commit. Its write lock is held until [`Transactions::end`].
    ///
    /// # Errors
    ///
    /// Fails if the transaction does not exist, or if a deferred foreign key is violated. In the latter case it stays
    /// open.
    pub async fn finish(
        &self,
        id: &TransactionId,
        db: &DatabaseName,
        time_max: Duration,
    ) -> Result<Finished, Rejection> {
        let open = self.find(id, db)?;
        let mut stage = open.lock_stage(Instant::now() + time_max).await?;
        let overlay = match std::mem::replace(&mut *stage, TransactionStage::Ended) {
            TransactionStage::New => return Ok(Finished::Reads(self.host()?.readers()?.0.progress().queued())),
            TransactionStage::Open { overlay, took } => match overlay.check_commit() {
                Ok(()) => overlay,
                Err(rejection) => {
                    *stage = TransactionStage::Open { overlay, took };
                    return Err(rejection);
                }
            },
            TransactionStage::Ended => return Err(not_found()),
            TransactionStage::Outgrown => {
                *stage = TransactionStage::Outgrown;
                return Err(wal_limit::outgrown());
            }
        };
        if let Some(turn) = &mut *lock(&open.turn) {
            turn.committed = true;
        }
        let only_reads = overlay.only_reads();
        let transaction = blocking(move || overlay.into_transaction()).await?;
        Ok(if only_reads { Finished::Reads(transaction.began) } else { Finished::Writes(transaction) })
    }

    /// Discards a transaction and releases its write lock.
    pub fn end(&self, id: &TransactionId) {
        if let Some(ended) = lock(&self.open).remove(id) {
            ended.end_turn();
            // Dropping an overlay can free a lot of memory, so do it off the async threads.
            drop(blocking(move || drop(ended)));
        }
    }

    /// Returns the number of open transactions.
    pub fn count(&self) -> usize {
        lock(&self.open).len()
    }

    /// Records a conflict on `db`.
    pub fn note_conflict(&self, db: &DatabaseName) {
        let mut conflicts = lock(&self.conflicts);
        conflicts.retain(|_, at| at.elapsed() < CONTENTION_WINDOW);
        conflicts.insert(db.clone(), Instant::now());
    }

    fn is_contended(&self, db: &DatabaseName) -> bool {
        lock(&self.conflicts).get(db).is_some_and(|at| at.elapsed() < CONTENTION_WINDOW)
    }
}

impl Open {
    async fn lock_stage(&self, deadline: Instant) -> Result<OwnedMutexGuard<TransactionStage>, Rejection> {
        let stage = tokio::time::timeout_at(deadline.into(), Arc::clone(&self.stage).lock_owned()).await;
        stage.map_err(|_| {
            Rejection::new(
                Code::RequestTimeout,
                "timed out waiting for another statement in this transaction to finish",
            )
        })
    }

    /// Returns whether to acquire the write lock before this statement: before the first write, or before the very
    /// first statement if there have been recent conflicts.
    fn wants_lock(&self, stage: &TransactionStage, sql: &str, is_contended: impl FnOnce() -> bool) -> bool {
        let may_request = self.may_write && !self.lock_requested.load(Ordering::Relaxed);
        may_request
            && match stage {
                TransactionStage::New => may_write(sql) || is_contended(),
                TransactionStage::Open { took, .. } => *took <= REPLAY_TIME_MAX && may_write(sql),
                TransactionStage::Ended | TransactionStage::Outgrown => false,
            }
    }

    fn cancel(&self) {
        lock(&self.cancel).iter().for_each(|cancel| cancel());
    }

    /// Waits until the transaction may access the database. Returns whether it acquired the write lock.
    async fn prepare(
        &self,
        host: &dyn TransactionHost,
        wants_lock: bool,
        deadline: Instant,
    ) -> Result<bool, Rejection> {
        let fresh = host.wait_until_newest(&self.db, deadline);
        if !wants_lock {
            return fresh.await.map(|()| false);
        }
        self.lock_requested.store(true, Ordering::Relaxed);
        let turn = Turn { db: self.db.clone(), key: self.id.key(), client: self.client.clone() };
        let (turn, fresh) = tokio::join!(host.take_turn(turn, deadline), fresh);
        let has_lock = turn.is_some();
        *lock(&self.turn) = turn;
        fresh.map(|()| has_lock)
    }

    fn source(&self, host: &dyn TransactionHost) -> Result<OverlaySource, Rejection> {
        let (readers, execution) = host.readers()?;
        Ok(OverlaySource {
            readers,
            db: self.db.clone(),
            foreign_keys: self.foreign_keys,
            counters: self.counters,
            execution,
        })
    }

    fn end_turn(&self) {
        drop(lock(&self.turn).take());
    }

    /// Returns the time until the transaction expires, assuming no further statements.
    fn time_left(&self) -> Duration {
        let used = *lock(&self.used);
        (used + IDLE_MAX).min(self.started_at + OPEN_MAX).saturating_duration_since(Instant::now())
    }
}

/// Parameters for opening an overlay.
struct OverlaySource {
    readers: Readers,
    db: DatabaseName,
    foreign_keys: bool,
    counters: Counters,
    execution: u32,
}

impl TransactionStage {
    /// Moves to an overlay of the latest database state. If earlier reads would now return different results, keeps the
    /// old overlay and returns `false`.
    fn renew(&mut self, source: &OverlaySource) -> Result<bool, Rejection> {
        let newest = source.readers.overlay(&source.db, source.foreign_keys, source.counters, source.execution);
        if let TransactionStage::Open { overlay: older, .. } = self {
            let Ok(mut newest) = newest else { return Ok(false) };
            if older.began() == newest.began() {
                return Ok(true);
            }
            let is_equal = newest.replace(older, REPLAY_TIME_MAX);
            if is_equal {
                **older = newest;
            }
            return Ok(is_equal);
        }
        *self = TransactionStage::Open { overlay: Box::new(newest?), took: Duration::ZERO };
        Ok(true)
    }
}

/// Rolls back a transaction when it times out.
async fn expire(transactions: Weak<Transactions>, id: TransactionId) {
    let mut wait = IDLE_MAX;
    loop {
        tokio::time::sleep(wait).await;
        let Some(transactions) = transactions.upgrade() else { return };
        let Some(open) = lock(&transactions.open).get(&id).map(Arc::clone) else { return };
        wait = open.time_left();
        if wait.is_zero() {
            let Ok(_idle) = open.stage.try_lock() else {
                wait = BUSY_POLL_INTERVAL;
                continue;
            };
            return transactions.end(&id);
        }
    }
}

fn not_found() -> Rejection {
    Rejection::new(Code::TransactionNotFound, "transaction not found").with_hint(
        "it was committed, rolled back or idle for a minute, or its replica stopped; send a commit to learn the \
         outcome",
    )
}

fn random<const N: usize>() -> Result<[u8; N], Rejection> {
    let mut bytes = [0; N];
    getrandom::fill(&mut bytes).map_err(|error| internal(&error))?;
    Ok(bytes)
}

fn internal(error: &dyn fmt::Display) -> Rejection {
    Rejection::new(Code::Internal, error.to_string())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn id_round_trips_and_rejects_malformed_input() {
        let id = TransactionId { replica: ReplicaId(12), secret: 7 };
        assert_eq!(id.to_string().parse::<TransactionId>().unwrap(), id);
        for wrong in ["", "1", "1-", "1-7", "x-00000000000000000000000000000007", "1-+0000000000000000000000000000007"]
        {
            assert_eq!(wrong.parse::<TransactionId>().unwrap_err().code, Code::TransactionNotFound, "{wrong}");
        }
    }
}
