//! Interactive transactions open on this replica. Each runs on a private overlay of its database.
//!
//! Other replicas forward statements over peer connections (see `remote`). A transaction ends when it commits, rolls
//! back, or exceeds its idle or total time limit. It has no effect until it commits.
//!
//! **Locking transactions** get the database's write lock from the leader before their first write. They then move to the
//! state on which the lock was granted, where their earlier reads must have the same results. **Concurrent transactions**
//! take no lock, and use reserved rowids (see `sequences`). Replay at commit validates both kinds.

mod monitor;
mod remote;
mod sequences;

use std::collections::{HashMap, HashSet, VecDeque};
use std::str::FromStr;
use std::sync::atomic::{AtomicU32, Ordering};
use std::sync::{Arc, Mutex, OnceLock};
use std::time::{Duration, Instant};

use bytes::Bytes;
use d3b::api::TransactionMode;
use d3b::entry::WriteLimits;
use d3b::functions::{MissingResults, StepFunctions};
use d3b::sql::Sql;
use d3b::{
    ApiError, Author, Client, Code, Counters, DatabaseName, IdempotencyKey, Operation, Rejection, ReplicaId,
    ResultParts, Slot, Statement, Transaction, lock,
};
use d3b_driver::{Event, LOCK_LEASE, LockGrant, LockOwner, LockUpdate};
use d3b_engine::overlay::{INLINE_TIME_MAX, Overlay, StepResult, StepStamp, recently_locked_by_default};
use d3b_engine::reader::{Inspection, Readers, timed_out};
use futures_util::future::BoxFuture;
use rusqlite::ffi::SQLITE_BUSY_SNAPSHOT;
use serde::{Deserialize, Serialize};
use tokio::sync::OwnedMutexGuard;

use crate::storage::events::Events;
use crate::tasks::blocking::{blocking, blocking_if};
use crate::tasks::fair_share::{Permit, PermitPool};
use monitor::WalResets;
pub(crate) use remote::{PATH, Remote, TransactionAction, TransactionReply, handle_request, unreachable_host};
use sequences::{Sequences, TransactionRowids};

/// A transaction that is idle for this long is rolled back.
pub const IDLE_MAX: Duration = Duration::from_secs(60);
/// Maximum number of open transactions per replica. A single client may use half.
const TRANSACTIONS_MAX: u64 = 4_096;
/// How many of them may use an overlay. Those that wait for a write lock before their first read do not need one.
const OVERLAYS_MAX: u64 = 256;
/// How long a transaction waits for one of those.
const PERMIT_TIMEOUT: Duration = Duration::from_secs(2);
/// How many failed transactions are remembered until their clients roll them back.
const FAILED_MAX: usize = 1_024;
/// A new lock holder executes its predecessors for at most this long. Otherwise it waits for the engine to apply them.
const PREDECESSORS_TIME_MAX: Duration = Duration::from_millis(50);
/// How often to re-interrupt a cancelled statement.
const CANCEL_INTERVAL: Duration = Duration::from_millis(50);
/// How often a write lock's lease is renewed.
const RENEW_INTERVAL: Duration = Duration::from_millis(LOCK_LEASE.0 / 4);

/// Maximum number of rounds of a statement with client functions.
const ROUNDS_MAX: u32 = 1_000;
/// How many unfinished statements keep their time and seed. A function may itself run statements.
const UNFINISHED_MAX: usize = 8;

/// An unguessable identifier for an open transaction and the replica that hosts it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize, derive_more::Display)]
#[display("{replica}-{secret:032x}")]
pub struct TransactionId {
    replica: ReplicaId,
    /// A 48-bit timestamp and 80 random bits. With the timestamp, commits append to the index of idempotency keys.
    secret: u128,
}

impl TransactionId {
    fn new(replica: ReplicaId) -> Result<TransactionId, Rejection> {
        let secret = u128::from(d3b::time::now_ms()) << 80 | u128::from_le_bytes(random()?) >> 48;
        Ok(TransactionId { replica, secret })
    }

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
    /// It must be proposed.
    Writes(Transaction),
}

/// A statement to run in a transaction.
#[derive(Debug, Serialize, Deserialize)]
pub struct StatementRequest {
    pub statement: Statement,
    /// The client's functions, and the results so far.
    pub functions: Option<Box<StepFunctions>>,
    /// The [`MissingResults::context`] of the previous round.
    pub context: Option<String>,
    /// The parts of the result that the client will see.
    pub shown: ResultParts,
    /// Whether the client still has the right to write. If not, the transaction loses its write lock.
    pub may_write: bool,
    /// The number of statements that the client has seen complete. It prevents a statement from running twice.
    pub after: Option<u64>,
    /// How long to wait for the write lock. Defaults to the request timeout.
    pub busy_timeout: Option<Duration>,
    /// How long the statement may run, or wait for a long write, beyond the request timeout.
    pub extension: Duration,
}

/// Options for starting a transaction.
#[derive(Debug, Clone)]
pub struct BeginOptions {
    pub mode: TransactionMode,
    /// Whether SQLite enforces foreign keys.
    pub foreign_keys: bool,
    /// Connection state carried over from earlier statements.
    pub counters: Counters,
    /// The client's identity if it may write to the database. Other clients never get the write lock.
    pub author: Option<Author>,
    /// The client whose fair-share limit applies.
    pub client: Client,
    /// How long to wait for the write lock. Defaults to the request timeout.
    pub busy_timeout: Option<Duration>,
    /// When the request times out.
    pub deadline: Instant,
    /// How much longer to wait for a long write to finish.
    pub extension: Duration,
}

type HostFuture<'a, T> = BoxFuture<'a, Result<T, Rejection>>;

/// The replica services that transactions depend on.
pub(crate) trait TransactionHost: Send + Sync {
    /// Waits until the replica has applied every previously acknowledged write to `db`.
    fn wait_until_newest<'a>(&self, db: &'a DatabaseName, deadline: Instant, extension: Duration)
    -> HostFuture<'a, ()>;

    /// Waits for a write lock.
    fn acquire_lock(
        &self,
        owner: LockOwner,
        busy_until: Instant,
        deadline: Instant,
    ) -> HostFuture<'static, (HeldLock, LockGrant)>;

    /// Waits until the replica has applied `slot`, which a lock grant has named, or until the leader changes.
    fn wait_for_granted<'a>(
        &self,
        db: &'a DatabaseName,
        slot: Slot,
        deadline: Instant,
        extension: Duration,
    ) -> HostFuture<'a, ()>;

    /// Reserves `count` rowids, and returns the first.
    fn reserve_rowids(
        &self,
        db: DatabaseName,
        table: String,
        count: u32,
        author: Author,
        deadline: Instant,
    ) -> HostFuture<'static, i64>;

    /// Returns the database readers and the current execution version.
    fn readers(&self) -> Result<(Readers, u32), Rejection>;

    /// Returns the timestamp that the next log entry would have, in milliseconds since the Unix epoch.
    fn log_time_ms(&self) -> Result<u64, Rejection>;
}

/// The open transactions of a replica.
pub(crate) struct Transactions {
    replica: ReplicaId,
    /// A transaction that is idle for this long loses its write lock.
    lock_idle_timeout: Duration,
    registry: Mutex<Registry>,
    permits: PermitPool,
    overlay_permits: PermitPool,
    /// Memory for statements, in MiB. Each transaction's first MiB is not charged.
    statement_memory: PermitPool,
    /// Maximum size of one transaction's statements, in bytes.
    statement_bytes_max: u64,
    limits: WriteLimits,
    /// Set when the replica has started.
    host: OnceLock<Arc<dyn TransactionHost>>,
    sequences: Arc<Sequences>,
    wal_resets: WalResets,
}

#[derive(Default)]
struct Registry {
    open: HashMap<TransactionId, Arc<Open>>,
    /// Transactions that can only be rolled back, oldest first. They hold no resources.
    failed: VecDeque<(TransactionId, Instant, DatabaseName, Rejection)>,
    is_monitored: bool,
}

struct Open {
    id: TransactionId,
    db: DatabaseName,
    options: BeginOptions,
    /// Locked while a request uses the transaction.
    state: Arc<tokio::sync::Mutex<State>>,
    started_at: Instant,
    used_at: Mutex<Instant>,
    /// When its overlay was opened, if it has one.
    attached_at: Mutex<Option<Instant>>,
    /// Interrupts the running statement, which also aborts the transaction.
    cancel: Mutex<Option<Box<dyn Fn() + Send + Sync>>>,
    lock: Mutex<Option<HeldLock>>,
    /// Number of commit requests that may take effect.
    commits: AtomicU32,
    _permit: Permit,
}

struct State {
    stage: Stage,
    overlay_permit: Option<Permit>,
    /// Whether the transaction is concurrent. `None` until the database's default is known.
    is_concurrent: Option<bool>,
    /// Whether it has moved to the state of a lock grant. It may have lost the lock since.
    has_locked: bool,
    /// Number of statements run so far.
    statements: u64,
    /// Their memory size in bytes, and the permits for it.
    statement_bytes: u64,
    statement_memory: Option<Permit>,
    /// The stamps of statements that are between rounds, oldest first.
    unfinished: VecDeque<StepStamp>,
}

enum Stage {
    /// Has not accessed the database yet.
    New,
    Attached(Box<Overlay>),
    /// Has given up its overlay for a commit. If the database is locked, it can continue on a new one.
    Detached(Transaction),
    Aborted,
}

/// A requested or granted write lock. Released on drop.
pub(crate) struct HeldLock {
    /// `None` if the leader has released the lock already.
    owner: Option<LockOwner>,
    events: Events,
    renewed_at: Instant,
}

impl HeldLock {
    pub fn new(owner: LockOwner, events: Events) -> HeldLock {
        HeldLock { owner: Some(owner), events, renewed_at: Instant::now() }
    }

    /// Renews the lease if that is due.
    fn renew(&mut self) {
        if self.renewed_at.elapsed() >= RENEW_INTERVAL && self.send(LockUpdate::Renew) {
            self.renewed_at = Instant::now();
        }
    }

    fn send(&self, update: LockUpdate) -> bool {
        self.owner.clone().is_some_and(|owner| self.events.try_send(Event::LockUpdate(owner, update)).is_ok())
    }
}

impl Drop for HeldLock {
    fn drop(&mut self) {
        // If the event queue is full, the lease expires instead.
        self.send(LockUpdate::Release);
    }
}

/// Ends a transaction whose `BEGIN` fails or is abandoned.
struct Unstarted<'t>(&'t Transactions, TransactionId);

impl Drop for Unstarted<'_> {
    fn drop(&mut self) {
        self.0.end(&self.1);
    }
}

impl Transactions {
    pub fn new(replica: ReplicaId, lock_idle_timeout: Duration, memory: u64, limits: WriteLimits) -> Arc<Transactions> {
        Arc::new(Transactions {
            replica,
            lock_idle_timeout,
            registry: Mutex::default(),
            permits: PermitPool::new("transaction permits", TRANSACTIONS_MAX),
            overlay_permits: PermitPool::new("active transaction permits", OVERLAYS_MAX),
            statement_memory: PermitPool::new("MiB of transaction memory", memory >> 20),
            statement_bytes_max: memory.min(Operation::LARGE_BYTES_MAX) / 2,
            limits,
            host: OnceLock::new(),
            sequences: Arc::default(),
            wal_resets: WalResets::default(),
        })
    }

    pub fn start(&self, host: impl TransactionHost + 'static) {
        // A replica starts only once.
        let _ = self.host.set(Arc::new(host));
    }

    fn host(&self) -> Result<&(dyn TransactionHost + 'static), Rejection> {
        let host = self.host.get().map(AsRef::as_ref);
        host.ok_or_else(|| Rejection::new(Code::NotReady, "this replica is starting"))
    }

    /// Starts a transaction once a permit is available. The database snapshot is taken at the first statement, or now
    /// if the transaction is immediate.
    ///
    /// # Errors
    ///
    /// Returns `overloaded` or `busy`, or fails if this replica is unavailable.
    pub async fn begin(self: &Arc<Self>, db: DatabaseName, options: BeginOptions) -> Result<TransactionId, ApiError> {
        let BeginOptions { mode, busy_timeout, deadline, extension, .. } = options;
        let permit = self.permits.wait(&options.client, 1, deadline).await?;
        let id = TransactionId::new(self.replica)?;
        let is_concurrent = (mode != TransactionMode::Deferred).then_some(mode == TransactionMode::Concurrent);
        let state = State {
            stage: Stage::New,
            overlay_permit: None,
            is_concurrent,
            has_locked: false,
            statements: 0,
            statement_bytes: 0,
            statement_memory: None,
            unfinished: VecDeque::new(),
        };
        let now = Instant::now();
        let open = Arc::new(Open {
            id,
            db,
            options,
            state: Arc::new(tokio::sync::Mutex::new(state)),
            started_at: now,
            used_at: Mutex::new(now),
            attached_at: Mutex::new(None),
            cancel: Mutex::new(None),
            lock: Mutex::new(None),
            commits: AtomicU32::new(0),
            _permit: permit,
        });
        {
            let mut registry = lock(&self.registry);
            registry.open.insert(id, Arc::clone(&open));
            self.monitor(&mut registry.is_monitored);
        }
        if mode == TransactionMode::Immediate && open.options.author.is_some() {
            let unstarted = Unstarted(self, id);
            let mut state = open.lock_state(deadline).await?;
            self.prepare(&open, &mut state, true, busy_timeout, deadline, extension).await?;
            open.touch();
            std::mem::forget(unstarted);
        }
        Ok(id)
    }

    /// # Errors
    ///
    /// Returns `transaction-not-found`, or the error with which the transaction has failed.
    fn find(&self, id: &TransactionId, db: &DatabaseName) -> Result<Arc<Open>, Rejection> {
        let registry = lock(&self.registry);
        if let Some(open) = registry.open.get(id).filter(|open| open.db == *db) {
            return Ok(Arc::clone(open));
        }
        let failed = registry.failed.iter().rfind(|failed| failed.0 == *id && failed.2 == *db);
        Err(failed.map_or_else(not_found, |(.., rejection)| rejection.clone()))
    }

    /// Runs a statement until it finishes or is cancelled. Statements in the same transaction run one at a time.
    ///
    /// # Errors
    ///
    /// Fails if the statement did not run. The transaction then stays open, but after `conflict` it can only be rolled back.
    pub async fn run(
        &self,
        id: &TransactionId,
        db: &DatabaseName,
        request: StatementRequest,
        time_max: Duration,
        cancelled: impl Future<Output = ()>,
    ) -> Result<Result<StepResult, MissingResults>, Rejection> {
        let StatementRequest {
            statement,
            functions,
            context,
            shown,
            may_write: is_writer,
            after,
            busy_timeout,
            extension,
        } = request;
        let open = self.find(id, db)?;
        let deadline = Instant::now() + time_max;
        let mut state = open.lock_state(deadline).await?;
        if open.commits.load(Ordering::SeqCst) > 0 {
            return Err(Rejection::new(Code::BadRequest, "the transaction is being committed")
                .with_hint("repeat the commit to learn its outcome"));
        }
        if after.is_some_and(|after| after != state.statements) {
            let detail =
                format!("statement out of sequence: the transaction has already run {} statements", state.statements);
            return Err(Rejection::new(Code::BadRequest, detail)
                .with_hint("a request was duplicated or its response was lost; roll back the transaction"));
        }
        let mut cancelled = std::pin::pin!(cancelled);
        if !is_writer {
            drop(lock(&open.lock).take());
        }
        let writes = is_writer && open.options.author.is_some() && statement.sql.info().may_write();
        if state.needs_lock(writes) || !matches!(state.stage, Stage::Attached(_)) {
            let prepared = tokio::select! {
                biased;
                prepared = Box::pin(self.prepare(&open, &mut state, writes, busy_timeout, deadline, extension)) => prepared,
                () = &mut cancelled => Err(timed_out()),
            };
            open.touch();
            if let Err(rejection) = prepared {
                if rejection.code == Code::Conflict {
                    state.abort();
                    self.fail(id, rejection.clone());
                }
                return Err(rejection);
            }
        }
        let stamp = StepStamp { time_ms: self.host()?.log_time_ms()?, seed: u64::from_le_bytes(random()?) };
        let (stamp, round) = context.and_then(|context| state.resume(&context, stamp)).unwrap_or((stamp, 0));
        if round >= ROUNDS_MAX {
            let detail = format!("the statement needs more than {ROUNDS_MAX} rounds of function calls");
            return Err(Rejection::new(Code::TooLarge, detail)
                .with_hint("each call that depends on an earlier result takes a round"));
        }
        let bytes_before = state.statement_bytes;
        self.charge(&open, &mut state, statement.memory_size() + functions.as_ref().map_or(0, |it| it.memory_size()))?;
        state.statements += 1;
        // Most statements finish faster than another thread could be woken.
        let quick = if functions.is_none() { state.overlay()?.run_now(&statement, shown, stamp) } else { None };
        let outcome = match quick {
            Some(outcome) => {
                if !outcome.open {
                    state.abort();
                }
                Ok(outcome)
            }
            None => {
                *lock(&open.cancel) = Some(Box::new(state.overlay()?.canceller()));
                let running = Arc::clone(&open);
                // If the client disconnects, the statement still finishes and leaves the overlay consistent.
                let mut outcome = blocking(move || {
                    let overlay = state.overlay()?;
                    let time_max = time_max + extension;
                    let outcome = match functions {
                        None => Ok(overlay.run(statement, shown, stamp, time_max)),
                        Some(functions) => overlay.run_round(&statement, *functions, round, shown, stamp, time_max),
                    };
                    *lock(&running.cancel) = None;
                    let outcome = outcome.map_err(|calls| {
                        state.statements -= 1;
                        state.statement_bytes = bytes_before;
                        MissingResults { calls, context: state.suspend(stamp, round) }
                    });
                    if outcome.as_ref().is_ok_and(|outcome| !outcome.open) {
                        state.abort();
                    }
                    Ok::<_, Rejection>(outcome)
                });
                tokio::select! {
                    biased;
                    outcome = &mut outcome => outcome??,
                    () = cancelled => loop {
                        // Cancel repeatedly, because the statement may not have started yet.
                        open.cancel();
                        if let Ok(outcome) = tokio::time::timeout(CANCEL_INTERVAL, &mut outcome).await {
                            break outcome??;
                        }
                    },
                }
            }
        };
        open.touch();
        if outcome.as_ref().is_ok_and(|outcome| !outcome.open) {
            // The monitor may have interrupted the statement.
            self.find(id, db)?;
            self.end(id);
        }
        Ok(outcome)
    }

    /// Accounts for the memory of a statement, which the transaction retains until it commits.
    fn charge(&self, open: &Open, state: &mut State, size: usize) -> Result<(), Rejection> {
        let bytes = state.statement_bytes + size as u64;
        if bytes > self.statement_bytes_max {
            let mib = self.statement_bytes_max >> 20;
            let detail = format!("transaction too large: its statements and arguments need more than {mib} MiB");
            return Err(Rejection::new(Code::TooLarge, detail)
                .with_hint("commit it and start a new transaction, or raise transactions.memory"));
        }
        let more = (bytes >> 20).saturating_sub(state.statement_memory.as_ref().map_or(0, Permit::amount));
        match &mut state.statement_memory {
            _ if more == 0 => {}
            Some(permit) => permit.grow(more)?,
            None => state.statement_memory = Some(self.statement_memory.take(&open.options.client, more)?),
        }
        state.statement_bytes = bytes;
        Ok(())
    }

    /// Gives a transaction the overlay, and the write lock, that its next statement needs.
    async fn prepare(
        &self,
        open: &Open,
        state: &mut State,
        writes: bool,
        busy_timeout: Option<Duration>,
        deadline: Instant,
        extension: Duration,
    ) -> Result<(), Rejection> {
        let host = self.host()?;
        let started_at = Instant::now();
        // Only a snapshot can show that the database is concurrent by default.
        let may_be_concurrent =
            state.is_concurrent.is_none() && !recently_locked_by_default(&host.readers()?.0, &open.db);
        if !matches!(state.stage, Stage::Attached(_)) && (may_be_concurrent || !state.needs_lock(writes)) {
            host.wait_until_newest(&open.db, deadline, extension).await?;
            self.attach(open, state, Vec::new(), deadline + extension).await?;
        }
        if !state.needs_lock(writes) {
            return Ok(());
        }
        if state.statements == 0 {
            // Wait without the overlay that was only opened to find the database's default.
            state.stage = Stage::New;
            state.overlay_permit = None;
            *lock(&open.attached_at) = None;
        }
        let owner = LockOwner { db: open.db.clone(), key: open.id.key(), client: open.options.client.clone() };
        let busy_until = busy_timeout.map_or(deadline, |timeout| started_at + timeout);
        let acquire = async {
            // An abandoned request may have left the lock behind.
            drop(lock(&open.lock).take());
            let (held, grant) = host.acquire_lock(owner, busy_until, deadline).await?;
            *lock(&open.lock) = Some(held);
            Ok(grant)
        };
        // The grant covers all earlier writes, unless it comes from a deposed leader.
        let is_new = matches!(state.stage, Stage::New);
        let confirm = async {
            if is_new { host.wait_until_newest(&open.db, deadline.max(busy_until), extension).await } else { Ok(()) }
        };
        let locked = async {
            let (grant, ()) = tokio::try_join!(acquire, confirm)?;
            // The wait for the lock does not count toward the timeout.
            let deadline = deadline + started_at.elapsed();
            let last = grant.last();
            host.wait_for_granted(&open.db, grant.base, deadline, extension).await?;
            if !self.attach(open, state, grant.predecessors, deadline + extension).await? {
                host.wait_for_granted(&open.db, last, deadline, extension).await?;
                self.attach(open, state, Vec::new(), deadline + extension).await?;
            }
            Ok(())
        };
        let locked: Result<(), Rejection> = locked.await;
        state.has_locked = locked.is_ok();
        if !state.has_locked || state.is_concurrent == Some(true) {
            drop(lock(&open.lock).take());
        }
        locked
    }

    /// Moves a transaction to a new overlay: the replica's current state, followed by `predecessors`. Returns false, with no
    /// effect, if those cannot be executed there.
    ///
    /// # Errors
    ///
    /// Returns `conflict` if an earlier statement would now have a different result.
    async fn attach(
        &self,
        open: &Open,
        state: &mut State,
        predecessors: Vec<(Slot, Bytes)>,
        deadline: Instant,
    ) -> Result<bool, Rejection> {
        if state.overlay_permit.is_none() {
            state.overlay_permit = Some(
                self.overlay_permits
                    .wait(&open.options.client, 1, deadline.min(Instant::now() + PERMIT_TIMEOUT))
                    .await?,
            );
        }
        if !matches!(state.stage, Stage::Attached(_)) {
            self.wal_resets.wait(&open.db, deadline).await;
        }
        let (readers, execution) = self.host()?.readers()?;
        let BeginOptions { foreign_keys, counters, .. } = open.options;
        let quick = Overlay::reuse(&readers, &open.db, foreign_keys, counters, execution);
        let mut overlay = match quick.and_then(|overlay| overlay.after(&predecessors, INLINE_TIME_MAX)) {
            Some(overlay) => overlay,
            None => {
                let db = open.db.clone();
                let opened = blocking(move || {
                    let overlay = readers.overlay(&db, foreign_keys, counters, execution);
                    overlay.map(|overlay| overlay.after(&predecessors, PREDECESSORS_TIME_MAX))
                });
                let Some(overlay) = opened.await?? else { return Ok(false) };
                overlay
            }
        };
        overlay.set_limits(self.limits);
        let began = match &state.stage {
            Stage::Attached(older) => older.began(),
            Stage::Detached(transaction) => transaction.began,
            Stage::New | Stage::Aborted => overlay.began(),
        };
        let steps = match &state.stage {
            Stage::New => Vec::new(),
            Stage::Aborted => return Err(not_found()),
            Stage::Attached(older) if older.began() == overlay.began() && !overlay.is_speculative() => return Ok(true),
            Stage::Attached(older) => older.transaction().steps.clone(),
            Stage::Detached(transaction) => transaction.steps.clone(),
        };
        if !steps.is_empty() {
            let time_max = deadline.saturating_duration_since(Instant::now());
            let replayed = blocking(move || overlay.take_over(began, steps, time_max).map(|()| overlay)).await?;
            overlay = replayed.map_err(|rejection| match rejection.code {
                Code::Conflict => Rejection { sqlite_code: Some(SQLITE_BUSY_SNAPSHOT), ..stale_snapshot() },
                _ => rejection,
            })?;
        }
        if *state.is_concurrent.get_or_insert(overlay.is_concurrent_by_default())
            && let (Some(host), Some(author)) = (self.host.get().cloned(), open.options.author.clone())
        {
            let db = open.db.clone();
            let reserve = move |table: &str, count, deadline| -> BoxFuture<'static, Option<i64>> {
                let reserved = host.reserve_rowids(db.clone(), table.to_owned(), count, author.clone(), deadline);
                Box::pin(async { reserved.await.ok() })
            };
            overlay.reserve_rowids_from(Box::new(TransactionRowids {
                sequences: Arc::clone(&self.sequences),
                reserve: Box::new(reserve),
                runtime: tokio::runtime::Handle::current(),
                unavailable: HashSet::new(),
            }));
        }
        discard(std::mem::replace(&mut state.stage, Stage::Attached(Box::new(overlay))));
        *lock(&open.attached_at) = Some(Instant::now());
        Ok(true)
    }

    /// Inspects a statement against the transaction's overlay. Returns `None` if there is no overlay.
    async fn inspect(
        &self,
        id: &TransactionId,
        db: &DatabaseName,
        sql: Sql,
        time_max: Duration,
    ) -> Result<Option<Inspection>, Rejection> {
        let mut state = self.find(id, db)?.lock_state(Instant::now() + time_max).await?;
        if !matches!(state.stage, Stage::Attached(_)) {
            return Ok(None);
        }
        let inspected =
            blocking(move || state.overlay()?.inspect(&sql, time_max).inspect_err(|_| state.abort())).await?;
        inspected.inspect_err(|_| self.end(id))?.map(Some)
    }

    /// Closes a transaction for commit. It keeps its write lock until it ends.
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
        let mut state = open.lock_state(Instant::now() + time_max).await?;
        let read_at = match &state.stage {
            Stage::New => Some(self.host()?.readers()?.0.progress().queued()),
            Stage::Attached(overlay) if !overlay.needs_commit() => Some(overlay.began()),
            Stage::Attached(overlay) => overlay.check_commit().map(|()| None)?,
            Stage::Detached(_) | Stage::Aborted => None,
        };
        if let Some(slot) = read_at {
            state.abort();
            return Ok(Finished::Reads(slot));
        }
        let detached = blocking_if(state.statement_bytes > Operation::INLINE_BYTES_MAX as u64, move || {
            if let Stage::Attached(overlay) = &state.stage {
                let detached = Stage::Detached(overlay.transaction().clone());
                discard(std::mem::replace(&mut state.stage, detached));
            }
            let Stage::Detached(transaction) = &state.stage else { return Err(not_found()) };
            Ok((transaction.clone(), state))
        });
        let (transaction, _state) = detached.await??;
        // From here on the monitor and a rollback see the commit, but either may just have ended the transaction.
        open.commits.fetch_add(1, Ordering::SeqCst);
        *lock(&open.attached_at) = None;
        self.find(id, db)?;
        Ok(Finished::Writes(transaction))
    }

    /// Lets a transaction continue after a commit that was never proposed.
    fn reopen(&self, id: &TransactionId, db: &DatabaseName) -> Result<(), Rejection> {
        let commits = &self.find(id, db)?.commits;
        let _ = commits.fetch_update(Ordering::SeqCst, Ordering::SeqCst, |commits| commits.checked_sub(1));
        Ok(())
    }

    /// Discards a transaction. Until it is rolled back, all its requests fail with `rejection`.
    fn fail(&self, id: &TransactionId, rejection: Rejection) {
        self.fail_if(id, rejection, || true);
    }

    fn fail_if(&self, id: &TransactionId, rejection: Rejection, condition: impl FnOnce() -> bool) {
        let mut registry = lock(&self.registry);
        if !condition() {
            return;
        }
        let Some(failed) = registry.open.remove(id) else { return };
        if registry.failed.len() == FAILED_MAX {
            registry.failed.pop_front();
        }
        registry.failed.push_back((*id, Instant::now(), failed.db.clone(), Rejection { statement: None, ..rejection }));
        drop(registry);
        failed.close();
    }

    /// Discards a transaction and releases its write lock.
    fn end(&self, id: &TransactionId) {
        let ended = lock(&self.registry).open.remove(id);
        ended.inspect(|ended| ended.close());
    }

    /// Discards a committed transaction. The leader released its lock when it proposed the commit.
    fn committed(&self, id: &TransactionId) {
        let ended = lock(&self.registry).open.remove(id);
        if let Some(ended) = ended {
            lock(&ended.lock).iter_mut().for_each(|held| held.owner = None);
            ended.close();
        }
    }

    /// Discards an open or failed transaction. Returns whether a commit request may still take effect.
    fn roll_back(&self, id: &TransactionId, db: &DatabaseName) -> Result<bool, Rejection> {
        match self.find(id, db) {
            Ok(open) => {
                self.end(id);
                Ok(open.commits.load(Ordering::SeqCst) > 0)
            }
            Err(rejection) => {
                let failed = &mut lock(&self.registry).failed;
                failed.remove(failed.iter().rposition(|failed| failed.0 == *id && failed.2 == *db).ok_or(rejection)?);
                Ok(false)
            }
        }
    }

    /// Returns the number of open transactions.
    pub fn count(&self) -> usize {
        lock(&self.registry).open.len()
    }
}

impl Open {
    async fn lock_state(&self, deadline: Instant) -> Result<OwnedMutexGuard<State>, Rejection> {
        self.touch();
        let state = tokio::time::timeout_at(deadline.into(), Arc::clone(&self.state).lock_owned()).await;
        let state = state.map_err(|_| {
            Rejection::new(
                Code::RequestTimeout,
                "timed out waiting for another statement in this transaction to finish",
            )
        })?;
        if matches!(state.stage, Stage::Aborted) { Err(not_found()) } else { Ok(state) }
    }

    fn touch(&self) {
        *lock(&self.used_at) = Instant::now();
    }

    fn idle(&self) -> Duration {
        lock(&self.used_at).elapsed()
    }

    fn snapshot_age(&self) -> Option<Duration> {
        lock(&self.attached_at).map(|at| at.elapsed())
    }

    fn cancel(&self) {
        lock(&self.cancel).iter().for_each(|cancel| cancel());
    }

    /// Releases the write lock and, unless a statement is still running, the overlay.
    fn close(&self) {
        drop(lock(&self.lock).take());
        if let Ok(mut state) = self.state.try_lock() {
            state.abort();
        }
    }
}

impl State {
    /// Keeps the stamp of an incomplete round, and returns the context for the next one.
    fn suspend(&mut self, stamp: StepStamp, round: u32) -> String {
        if self.unfinished.len() == UNFINISHED_MAX {
            self.unfinished.pop_front();
        }
        self.unfinished.push_back(stamp);
        format!("{}-{}", stamp.seed, round + 1)
    }

    /// Returns the stamp and round that a context stands for. An unknown seed gets `fresh`: clients cannot choose one.
    fn resume(&mut self, context: &str, fresh: StepStamp) -> Option<(StepStamp, u32)> {
        let (seed, round) = context.split_once('-')?;
        let at = self.unfinished.iter().position(|stamp| seed.parse() == Ok(stamp.seed));
        Some((at.and_then(|at| self.unfinished.remove(at)).unwrap_or(fresh), round.parse().ok()?))
    }

    fn needs_lock(&self, writes: bool) -> bool {
        writes && !self.has_locked && self.is_concurrent != Some(true)
    }

    fn overlay(&mut self) -> Result<&mut Overlay, Rejection> {
        if let Stage::Attached(overlay) = &mut self.stage { Ok(overlay) } else { Err(not_found()) }
    }

    /// Ensures that the transaction never continues or commits.
    fn abort(&mut self) {
        discard(std::mem::replace(&mut self.stage, Stage::Aborted));
    }
}

/// Drops a stage. A large overlay takes a while to roll back and free, so that happens off the async threads.
fn discard(stage: Stage) {
    if matches!(&stage, Stage::Attached(overlay) if !overlay.is_short()) {
        drop(blocking(move || drop(stage)));
    }
}

fn stale_snapshot() -> Rejection {
    Rejection::new(
        Code::Conflict,
        "serialization failure: a concurrent write changed the result of an earlier statement",
    )
    .with_hint("roll back and retry the transaction; BEGIN IMMEDIATE prevents this error")
}

fn not_found() -> Rejection {
    Rejection::new(Code::TransactionNotFound, "transaction not found").with_hint(
        "it was committed, rolled back or idle for a minute, or its replica stopped; send a commit to learn the \
         outcome",
    )
}

fn random<const N: usize>() -> Result<[u8; N], Rejection> {
    let mut bytes = [0; N];
    getrandom::fill(&mut bytes).map_err(|error| Rejection::new(Code::Internal, error.to_string()))?;
    Ok(bytes)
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
