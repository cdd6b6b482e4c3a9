//! The interactive transactions that are open on this replica, each on a branch of its database.
//!
//! Other replicas send statements for them over the connections between replicas (`remote`). A transaction ends when
//! it is committed or rolled back, or when it was idle or open for too long. Nothing of it has taken effect until then.
//!
//! **Turns.** Transactions that insert into one table, or that read and change the same rows, would refuse each other again
//! and again. So the leader gives turns to those that write, see `d3b_driver`'s module `turns`. A transaction asks for its
//! turn before its first statement that writes, and after a conflict before its first statement. Then it looks at the
//! database as it is now. If it has read something before, it reads that again, and goes on if the answers are the same.

mod remote;
mod wal_limit;

use std::collections::HashMap;
use std::fmt;
use std::str::FromStr;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError, Weak};
use std::time::{Duration, Instant};

use d3b::{
    ApiError, Client, Code, Counters, DatabaseName, IdempotencyKey, Rejection, ReplicaId, Shown, Slot, Statement,
    Transaction,
};
use d3b_driver::Event;
use d3b_driver::Turn;
use d3b_engine::overlay::{Answered, Branch, StepStamp, may_write};
use d3b_engine::reader::{Inspection, Readers, timed_out};
use futures_util::future::BoxFuture;
use serde::{Deserialize, Serialize};
use tokio::sync::OwnedMutexGuard;

use crate::api::fair_share::{Share, Shares};
use crate::tasks::blocking::blocking;
use crate::tasks::event_loop::events::Events;
pub(crate) use remote::{PATH, Remote, TransactionAction, TransactionReply, answer};
use wal_limit::Logs;

/// A transaction that gets no statement for this long is rolled back.
pub const IDLE_MAX: Duration = Duration::from_secs(60);
/// A transaction is rolled back this long after its beginning. Until then its database keeps all older pages.
const OPEN_MAX: Duration = Duration::from_secs(600);
/// How many transactions may be open on a replica. One client gets half of the places.
const TRANSACTIONS_MAX: u64 = 256;
/// When a transaction gets its turn, it repeats its statements before if they have taken no longer than this.
const REPEATED_MAX: Duration = Duration::from_millis(250);
/// A transaction that is to end is looked at again this long after one of its statements was running.
const BUSY_AGAIN: Duration = Duration::from_secs(1);
/// How often a cancelled statement is told to end.
const CANCEL_AGAIN: Duration = Duration::from_millis(50);
/// For this long after a conflict, transactions on the same database take turns.
const CONTENDED: Duration = Duration::from_secs(2);

/// Names an open transaction and the replica that holds it. It cannot be guessed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct TransactionId {
    replica: ReplicaId,
    secret: u128,
}

impl TransactionId {
    /// The replica that holds the transaction.
    #[must_use]
    pub fn replica(&self) -> ReplicaId {
        self.replica
    }

    /// The key under which the transaction is committed, so that it is committed once.
    pub(crate) fn key(&self) -> IdempotencyKey {
        IdempotencyKey::new(self.to_string()).expect("digits and a dash are printable ASCII")
    }
}

impl fmt::Display for TransactionId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}-{:032x}", self.replica, self.secret)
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
        id.ok_or_else(|| ApiError::new(Code::TransactionNotFound, "this is no id of a transaction"))
    }
}

/// What is left of a transaction when its client commits it.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum Finished {
    /// It has only read, so the commit is done. It saw the database after this slot.
    Reads(Slot),
    /// It must be proposed.
    Writes(Transaction),
}

/// How a transaction begins.
#[derive(Debug, Clone)]
pub struct BeginOptions {
    /// Whether it has its turn from the beginning, and not only from its first statement that writes.
    pub immediate: bool,
    /// Whether SQLite enforces foreign keys in it.
    pub foreign_keys: bool,
    /// What the client's connection remembers of earlier statements.
    pub counters: Counters,
    /// Whether the client may write to the database.
    pub may_write: bool,
    /// Whose place it takes.
    pub client: Client,
    /// When the client gives up.
    pub deadline: Instant,
}

/// What transactions need of their replica.
pub(crate) trait TransactionHost: Send + Sync {
    /// Waits until the replica has applied every write to a database that was acknowledged before.
    fn wait_until_newest<'a>(&self, db: &'a DatabaseName, deadline: Instant) -> BoxFuture<'a, Result<(), Rejection>>;

    /// Waits until a transaction has its turn, and until the replica has applied the writes before it. Returns `None` if the
    /// transaction must go on without.
    fn take_turn(&self, turn: Turn, deadline: Instant) -> BoxFuture<'static, Option<HeldTurn>>;

    /// Opens databases, for entries of an execution version.
    fn readers(&self) -> Result<(Readers, u32), Rejection>;

    /// The time that the next entry of the log would have, in milliseconds since 1970.
    fn log_time_ms(&self) -> Result<u64, Rejection>;
}

/// The open transactions of a replica.
pub(crate) struct Transactions {
    replica: ReplicaId,
    open: Mutex<HashMap<TransactionId, Arc<Open>>>,
    places: Shares,
    /// When transactions on a database were last in conflict with other writes.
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
    /// Whether its client may write to the database. If not, it gets no turn.
    may_write: bool,
    client: Client,
    stage: Arc<tokio::sync::Mutex<TransactionStage>>,
    began: Instant,
    /// When a statement of it was last answered.
    used: Mutex<Instant>,
    /// How many statements were run.
    statements: AtomicU64,
    /// Ends the statement that runs now, and the transaction with it.
    cancel: Mutex<Option<Box<dyn Fn() + Send + Sync>>>,
    /// Whether it is to end because of the write-ahead log.
    is_outgrown: AtomicBool,
    /// Whether it has asked for a turn.
    has_asked: AtomicBool,
    turn: Mutex<Option<HeldTurn>>,
    _place: Share,
}

enum TransactionStage {
    /// It has not looked at the database yet.
    New,
    Open {
        branch: Box<Branch>,
        /// How long its statements have taken.
        took: Duration,
    },
    /// It is being committed, or an error has ended it.
    Ended,
    /// It was ended because of the write-ahead log, and its client does not know that yet.
    Outgrown,
}

/// A turn that the leader has given. It ends when this is dropped, if not before.
pub(crate) struct HeldTurn {
    pub turn: Turn,
    pub events: Events,
    /// Whether the client has asked for the commit.
    pub committed: bool,
}

impl Drop for HeldTurn {
    fn drop(&mut self) {
        // If the queue of events is full, the turn ends by itself.
        let _ = self.events.try_send(Event::TurnEnd { turn: self.turn.clone(), committed: self.committed });
    }
}

impl Transactions {
    pub fn new(replica: ReplicaId) -> Arc<Transactions> {
        Arc::new(Transactions {
            replica,
            open: Mutex::default(),
            places: Shares::new("places for transactions", TRANSACTIONS_MAX),
            conflicts: Mutex::default(),
            host: OnceLock::new(),
            logs: Logs::default(),
        })
    }

    pub fn start(&self, host: impl TransactionHost + 'static) {
        // A replica starts once.
        let _ = self.host.set(Box::new(host));
    }

    fn host(&self) -> Result<&dyn TransactionHost, Rejection> {
        let host = self.host.get().map(AsRef::as_ref);
        host.ok_or_else(|| Rejection::new(Code::NotReady, "this replica is starting"))
    }

    /// Begins a transaction as soon as there is a place for it. It looks at the database with its first statement, or now if
    /// it is immediate.
    ///
    /// # Errors
    /// `overloaded`, or this replica cannot answer.
    pub async fn begin(self: &Arc<Self>, db: DatabaseName, options: BeginOptions) -> Result<TransactionId, ApiError> {
        let BeginOptions { immediate, foreign_keys, counters, may_write, client, deadline } = options;
        let place = self.places.wait(&client, 1, deadline).await?;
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
            began: now,
            used: Mutex::new(now),
            statements: AtomicU64::new(0),
            cancel: Mutex::new(None),
            is_outgrown: AtomicBool::new(false),
            has_asked: AtomicBool::new(false),
            turn: Mutex::new(None),
            _place: place,
        });
        if immediate && may_write {
            let host = self.host()?;
            let mut stage = open.lock_stage(deadline).await?;
            open.prepare(host, true, deadline).await?;
            let source = open.source(host)?;
            blocking(move || stage.renew(&source)).await??;
        }
        lock(&self.open).insert(id, open);
        tokio::spawn(watch(Arc::downgrade(self), id));
        self.watch_logs();
        Ok(id)
    }

    fn find(&self, id: &TransactionId, db: &DatabaseName) -> Result<Arc<Open>, Rejection> {
        let open = lock(&self.open).get(id).filter(|open| open.db == *db).map(Arc::clone);
        open.ok_or_else(not_found)
    }

    /// Runs a statement in a transaction, until it ends or is cancelled. A second one waits until the first has ended.
    /// `after` is the number of statements that the client knows to have run.
    ///
    /// # Errors
    /// There is no such transaction, the statement waited too long, or more statements were run than `after`.
    pub async fn run(
        &self,
        id: &TransactionId,
        db: &DatabaseName,
        (statement, shown, after): (Statement, Shown, Option<u64>),
        (time_max, cancelled): (Duration, impl Future<Output = ()>),
    ) -> Result<Answered, Rejection> {
        let open = self.find(id, db)?;
        let deadline = Instant::now() + time_max;
        let mut stage = open.lock_stage(deadline).await?;
        if matches!(*stage, TransactionStage::Outgrown) {
            return Err(wal_limit::outgrown());
        }
        let statements = open.statements.load(Ordering::Relaxed);
        if after.is_some_and(|after| after != statements) {
            let detail = format!("the transaction has run {statements} statements, and the client knows of fewer");
            return Err(Rejection::new(Code::BadRequest, detail)
                .with_hint("a request was sent twice, or its answer was lost; roll the transaction back"));
        }
        let host = self.host()?;
        let wants_turn = open.wants_turn(&stage, &statement.sql, || self.is_contended(db));
        let mut cancelled = std::pin::pin!(cancelled);
        let is_first = matches!(*stage, TransactionStage::New);
        let mut looks_anew = is_first;
        if is_first || wants_turn {
            looks_anew |= tokio::select! {
                biased;
                has_turn = open.prepare(host, wants_turn, deadline) => has_turn?,
                () = &mut cancelled => return Err(timed_out()),
            };
        }
        open.statements.store(statements + 1, Ordering::Relaxed);
        let moment = StepStamp { time_ms: host.log_time_ms()?, seed: u64::from_le_bytes(random()?) };
        if looks_anew {
            self.logs.pass(db, deadline).await;
        }
        let source = open.source(host)?;
        let running = Arc::clone(&open);
        // If the client goes away, the statement still ends and leaves the branch in order.
        let mut answered = blocking(move || {
            let is_newest = !looks_anew || stage.renew(&source)?;
            let TransactionStage::Open { branch, took } = &mut *stage else { return Err(not_found()) };
            *lock(&running.cancel) = Some(Box::new(branch.canceller()));
            let began = Instant::now();
            let answered = branch.run(statement, shown, moment, deadline.saturating_duration_since(began));
            *took += began.elapsed();
            *lock(&running.cancel) = None;
            if !answered.open {
                let is_outgrown = running.is_outgrown.load(Ordering::Relaxed);
                *stage = if is_outgrown { TransactionStage::Outgrown } else { TransactionStage::Ended };
                if is_outgrown {
                    return Err(wal_limit::outgrown());
                }
            }
            Ok((answered, is_newest))
        });
        let answered = tokio::select! {
            biased;
            answered = &mut answered => answered,
            () = cancelled => loop {
                // Repeated, because the statement may not have begun yet.
                open.cancel();
                if let Ok(answered) = tokio::time::timeout(CANCEL_AGAIN, &mut answered).await {
                    break answered;
                }
            },
        };
        let (answered, is_newest): (Answered, bool) = answered??;
        *lock(&open.used) = Instant::now();
        if !is_newest {
            // The commit will probably be refused. The next attempt has its turn from its beginning.
            open.end_turn();
            self.note_conflict(db);
        }
        if !answered.open {
            self.end(id);
        }
        Ok(answered)
    }

    /// Inspects a statement on the branch of a transaction. `None` if it has no branch.
    async fn inspect(
        &self,
        id: &TransactionId,
        db: &DatabaseName,
        sql: String,
        time_max: Duration,
    ) -> Result<Option<Inspection>, Rejection> {
        let mut stage = self.find(id, db)?.lock_stage(Instant::now() + time_max).await?;
        blocking(move || {
            let TransactionStage::Open { branch, .. } = &mut *stage else { return Ok(None) };
            branch.inspect(&sql, time_max).inspect_err(|_| *stage = TransactionStage::Ended)?.map(Some)
        })
        .await?
    }

    /// Takes a transaction that its client commits. Its turn lasts until [`Transactions::end`].
    ///
    /// # Errors
    /// There is no such transaction; or a deferred foreign key is violated, and it goes on.
    pub async fn finish(
        &self,
        id: &TransactionId,
        db: &DatabaseName,
        time_max: Duration,
    ) -> Result<Finished, Rejection> {
        let open = self.find(id, db)?;
        let mut stage = open.lock_stage(Instant::now() + time_max).await?;
        let branch = match std::mem::replace(&mut *stage, TransactionStage::Ended) {
            TransactionStage::New => return Ok(Finished::Reads(self.host()?.readers()?.0.progress().queued())),
            TransactionStage::Open { branch, took } => match branch.check_commit() {
                Ok(()) => branch,
                Err(rejection) => {
                    *stage = TransactionStage::Open { branch, took };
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
        let only_reads = branch.only_reads();
        let transaction = blocking(move || branch.into_transaction()).await?;
        Ok(if only_reads { Finished::Reads(transaction.began) } else { Finished::Writes(transaction) })
    }

    /// Forgets a transaction. Nothing more of it takes effect.
    pub fn end(&self, id: &TransactionId) {
        if let Some(ended) = lock(&self.open).remove(id) {
            ended.end_turn();
            // Closing a branch frees much memory at once.
            drop(blocking(move || drop(ended)));
        }
    }

    /// How many transactions are open.
    pub fn count(&self) -> usize {
        lock(&self.open).len()
    }

    /// Notes that a transaction was in conflict with another write.
    pub fn note_conflict(&self, db: &DatabaseName) {
        let mut conflicts = lock(&self.conflicts);
        conflicts.retain(|_, at| at.elapsed() < CONTENDED);
        conflicts.insert(db.clone(), Instant::now());
    }

    fn is_contended(&self, db: &DatabaseName) -> bool {
        lock(&self.conflicts).get(db).is_some_and(|at| at.elapsed() < CONTENDED)
    }
}

impl Open {
    async fn lock_stage(&self, deadline: Instant) -> Result<OwnedMutexGuard<TransactionStage>, Rejection> {
        let stage = tokio::time::timeout_at(deadline.into(), Arc::clone(&self.stage).lock_owned()).await;
        stage.map_err(|_| {
            Rejection::new(Code::RequestTimeout, "another statement of this transaction was running all the time")
        })
    }

    /// Whether the transaction should have a turn before it runs a statement: the first one that writes, or if there were
    /// conflicts lately, the first one of all.
    fn wants_turn(&self, stage: &TransactionStage, sql: &str, is_contended: impl FnOnce() -> bool) -> bool {
        let may_ask = self.may_write && !self.has_asked.load(Ordering::Relaxed);
        may_ask
            && match stage {
                TransactionStage::New => may_write(sql) || is_contended(),
                TransactionStage::Open { took, .. } => *took <= REPEATED_MAX && may_write(sql),
                TransactionStage::Ended | TransactionStage::Outgrown => false,
            }
    }

    fn cancel(&self) {
        lock(&self.cancel).iter().for_each(|cancel| cancel());
    }

    /// Waits until the transaction may look at the database. Returns whether it has got a turn.
    async fn prepare(
        &self,
        host: &dyn TransactionHost,
        wants_turn: bool,
        deadline: Instant,
    ) -> Result<bool, Rejection> {
        let fresh = host.wait_until_newest(&self.db, deadline);
        if !wants_turn {
            return fresh.await.map(|()| false);
        }
        self.has_asked.store(true, Ordering::Relaxed);
        let turn = Turn { db: self.db.clone(), key: self.id.key(), client: self.client.clone() };
        let (turn, fresh) = tokio::join!(host.take_turn(turn, deadline), fresh);
        let has_turn = turn.is_some();
        *lock(&self.turn) = turn;
        fresh.map(|()| has_turn)
    }

    fn source(&self, host: &dyn TransactionHost) -> Result<BranchSource, Rejection> {
        let (readers, execution) = host.readers()?;
        Ok(BranchSource {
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

    /// How long the transaction may stay open if it gets no more statements.
    fn time_left(&self) -> Duration {
        let used = *lock(&self.used);
        (used + IDLE_MAX).min(self.began + OPEN_MAX).saturating_duration_since(Instant::now())
    }
}

/// What it takes to open a branch.
struct BranchSource {
    readers: Readers,
    db: DatabaseName,
    foreign_keys: bool,
    counters: Counters,
    execution: u32,
}

impl TransactionStage {
    /// Opens a branch of the database as it is now. If the transaction has read other answers than it would get now, it keeps
    /// its older branch, and this returns false.
    fn renew(&mut self, source: &BranchSource) -> Result<bool, Rejection> {
        let newest = source.readers.branch(&source.db, source.foreign_keys, source.counters, source.execution);
        if let TransactionStage::Open { branch: older, .. } = self {
            let Ok(mut newest) = newest else { return Ok(false) };
            if older.began() == newest.began() {
                return Ok(true);
            }
            let is_equal = newest.replace(older, REPEATED_MAX);
            if is_equal {
                **older = newest;
            }
            return Ok(is_equal);
        }
        *self = TransactionStage::Open { branch: Box::new(newest?), took: Duration::ZERO };
        Ok(true)
    }
}

/// Ends a transaction that takes too long.
async fn watch(transactions: Weak<Transactions>, id: TransactionId) {
    let mut wait = IDLE_MAX;
    loop {
        tokio::time::sleep(wait).await;
        let Some(transactions) = transactions.upgrade() else { return };
        let Some(open) = lock(&transactions.open).get(&id).map(Arc::clone) else { return };
        wait = open.time_left();
        if wait.is_zero() {
            let Ok(_idle) = open.stage.try_lock() else {
                wait = BUSY_AGAIN;
                continue;
            };
            return transactions.end(&id);
        }
    }
}

fn not_found() -> Rejection {
    Rejection::new(Code::TransactionNotFound, "there is no such open transaction").with_hint(
        "it was committed, rolled back or idle for a minute, or its replica stopped; ask for its commit to know",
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

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ids_are_read_as_they_are_written() {
        let id = TransactionId { replica: ReplicaId(12), secret: 7 };
        assert_eq!(id.to_string().parse::<TransactionId>().unwrap(), id);
        for wrong in ["", "1", "1-", "1-7", "x-00000000000000000000000000000007", "1-+0000000000000000000000000000007"]
        {
            assert_eq!(wrong.parse::<TransactionId>().unwrap_err().code, Code::TransactionNotFound, "{wrong}");
        }
    }
}
