//! Interactive transactions. A transaction is hosted by the replica that started it and can be used through any
//! replica. [`d3b_driver::transactions`] makes the decisions.

pub(crate) mod executor;
pub(crate) mod remote;
mod retry;
mod sequences;

use std::collections::HashMap;
use std::sync::atomic::Ordering;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use d3b::api::TransactionMode;
use d3b::functions::{Round, StepFunctions};
use d3b::sql::Sql;
use d3b::{
    ApiError, Author, Client, Code, Counters, DatabaseName, DatabaseOperation, Digest, Effect, IdempotencyKey,
    Rejection, ReplicaId, ResultParts, Slot, Statement, Transaction,
};
use d3b_driver::transactions::{Commit, Finished, Settlement, TransactionId, not_found};
use d3b_engine::overlay::StepResult;
use d3b_engine::reader::Inspection;
use serde::{Deserialize, Serialize};

use super::driver::DriverClient;
use super::reads::Reads;
use super::request::client::{self, acquire_permit};
use super::request::errors::about;
use super::request::options::{ReadOptions, WriteOptions};
use super::request::statements::{StatementKind, listed_text};
use super::writes::Writes;
use crate::metrics;
use crate::net::http_client::PeerConnector;
use crate::tasks::fair_share::PermitPool;
use executor::{Executor, Thread};
use remote::unreachable_host;

/// A transaction that is idle for this long is rolled back.
pub const IDLE_MAX: Duration = Duration::from_millis(d3b_driver::transactions::IDLE_MAX.0);
/// How long the hosting replica may take to record the outcome of a commit.
const NOTIFY_TIMEOUT: Duration = Duration::from_secs(1);
/// Clients are asked to send heartbeats at least this often.
const HEARTBEAT_INTERVAL_MAX: Duration = Duration::from_millis(500);
/// How often a stopping replica checks whether its transactions have ended.
const DRAIN_POLL_INTERVAL: Duration = Duration::from_millis(20);

/// A statement to run in a transaction.
#[derive(Debug, Serialize, Deserialize)]
pub struct StatementRequest {
    pub statement: Statement,
    /// The client's functions, and the results so far.
    pub functions: Option<Box<StepFunctions>>,
    /// The [context](d3b::functions::MissingResults::context) of the previous round.
    pub context: Option<String>,
    /// The parts of the result that the client will see.
    pub shown: ResultParts,
    /// Whether the client still has the right to write. If not, the transaction loses its write lock.
    pub may_write: bool,
    /// The number of statements that the client has seen complete. It prevents a statement from running twice.
    pub after: Option<u64>,
    /// The idempotency key and digest of the client's request. A retry of the transaction's last statement gets the same reply,
    /// unless that was large.
    pub key: Option<(IdempotencyKey, Digest)>,
    /// How long to wait for the write lock. Defaults to the request timeout.
    pub busy_timeout: Option<Duration>,
    /// How long the statement may run, or wait for a long write, beyond the request timeout.
    pub extension: Duration,
}

/// The response to a [`StatementRequest`].
#[derive(Debug, Serialize, Deserialize)]
pub struct StatementReply {
    pub round: Round<StepResult>,
    /// The slot in which the database that the statement saw got its name.
    pub named: Slot,
    /// Whether the transaction is concurrent, which may be the default of its database.
    pub is_concurrent: bool,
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

/// An operation on an open transaction.
#[derive(Debug, Serialize, Deserialize)]
enum TransactionAction {
    Run(StatementRequest),
    Inspect { sql: Sql },
    Heartbeat { may_write: bool },
    Finish { after: Option<u64> },
    Settle(Settlement),
    RollBack,
}

/// The response to a [`TransactionAction`].
#[derive(Debug, Serialize, Deserialize)]
enum TransactionReply {
    Ran(StatementReply),
    Inspected(Option<Inspection>),
    Finished(Finished),
    RolledBack { may_commit: bool },
    Done,
}

/// Runs interactive transactions.
#[derive(Clone)]
pub struct Transactions {
    pub(crate) driver: Arc<DriverClient>,
    pub(crate) reads: Arc<Reads>,
    pub(crate) writes: Arc<Writes>,
    pub(crate) executor: Arc<Executor>,
    pub(crate) peers: PeerConnector,
    /// Requests to other replicas on behalf of clients. Each uses a connection.
    pub(crate) remote: PermitPool,
    /// The transactions with a commit request in progress. Repeated requests take turns, because each copies the statements.
    pub(crate) committing: Arc<Mutex<HashMap<TransactionId, Arc<tokio::sync::Mutex<()>>>>>,
}

impl Transactions {
    /// Starts a transaction on this replica. Its first statement sees every previously acknowledged write.
    ///
    /// # Errors
    ///
    /// Returns `overloaded` or `db-not-found`, or fails if the cluster is unavailable.
    pub async fn begin(&self, db: DatabaseName, options: BeginOptions) -> Result<TransactionId, ApiError> {
        self.driver.check_quarantine()?;
        self.check_transactions_supported(&db, options.deadline).await?;
        self.executor.begin(db.clone(), options).await.map_err(|rejection| about(&db, rejection))
    }

    /// Checks that a database supports transactions. If it is not found, catches up and checks again.
    async fn check_transactions_supported(&self, db: &DatabaseName, deadline: Instant) -> Result<(), ApiError> {
        let readers = &self.reads.readers;
        if readers.catalogue.known_id(db).is_some() {
            return readers.overlays.check_supported(db).map(drop).map_err(|rejection| about(db, rejection));
        }
        let check = || {
            let db = db.clone();
            self.reads.look_up(move |readers| readers.overlays.check_supported(&db))
        };
        let checked = match check().await {
            Err(rejection) if rejection.code == Code::DatabaseNotFound => {
                let options = ReadOptions::linearizable(deadline);
                self.reads.wait_until_fresh(options, Some(db)).await?;
                check().await
            }
            checked => checked,
        };
        checked.map(|_| ()).map_err(|rejection| about(db, rejection))
    }

    /// Runs a statement in a transaction, on the replica that hosts it.
    ///
    /// # Errors
    ///
    /// Fails if the statement did not run: with `busy`, `transaction-not-found`, or because the hosting replica is
    /// unreachable. After `conflict`, the transaction can only be rolled back.
    pub async fn run(
        &self,
        db: DatabaseName,
        id: &TransactionId,
        request: StatementRequest,
        deadline: Instant,
    ) -> Result<StatementReply, ApiError> {
        let running =
            self.reads.statements.begin(&db, StatementKind::InTransaction, listed_text(&request.statement.sql));
        let reply = self.act(&db, id, TransactionAction::Run(request), deadline).await;
        if let Err(cancelled) = client::check(client::current().as_deref()) {
            self.notify(&db, id, TransactionAction::RollBack).await;
            return Err(about(&db, cancelled));
        }
        match reply.map_err(|rejection| about(&db, rejection))? {
            TransactionReply::Ran(reply) => {
                if let Round::Complete(StepResult { result: Ok(result), .. }) = &reply.round {
                    running.set_rows(result.rows_affected.max(result.rows.len() as u64));
                }
                Ok(reply)
            }
            other => Err(unexpected(&other)),
        }
    }

    /// Like [`Reads::inspect`], but sees the transaction's uncommitted schema changes.
    ///
    /// # Errors
    ///
    /// Fails if the statement is invalid or not allowed, or if the transaction is lost.
    pub async fn inspect(
        &self,
        db: DatabaseName,
        id: &TransactionId,
        sql: Sql,
        options: ReadOptions,
    ) -> Result<Inspection, ApiError> {
        let reply = self.act(&db, id, TransactionAction::Inspect { sql: sql.clone() }, options.deadline).await;
        if let TransactionReply::Inspected(Some(found)) = reply.map_err(|rejection| about(&db, rejection))? {
            return Ok(found);
        }
        self.reads.inspect(db, sql, options).await
    }

    /// Commits a transaction and returns the slot at which it took effect. Safe to retry on any replica, because the
    /// transaction's own idempotency key replaces that of `options`. For `after`, see [`StatementRequest::after`].
    ///
    /// # Errors
    ///
    /// * `outcome-unknown`: this request or an earlier one may have taken effect.
    /// * `constraint` for a violated deferred foreign key, and [transient](ApiError::is_transient) errors: the transaction stays open.
    /// * `conflict` and other rejections: the transaction can only be rolled back.
    /// * `transaction-not-found`: the transaction did not take effect and never will.
    pub async fn commit(
        &self,
        db: DatabaseName,
        id: &TransactionId,
        after: Option<u64>,
        options: WriteOptions,
    ) -> Result<Slot, ApiError> {
        let turns = Arc::clone(d3b::lock(&self.committing).entry(*id).or_default());
        let turns = scopeguard::guard(turns, |turns| {
            let mut committing = d3b::lock(&self.committing);
            drop(turns);
            if committing.get(id).is_some_and(|turns| Arc::strong_count(turns) == 1) {
                committing.remove(id);
            }
        });
        let Ok(_turn) = tokio::time::timeout_at((options.deadline + options.extension).into(), turns.lock()).await
        else {
            let error = ApiError::new(Code::OutcomeUnknown, "an earlier commit of this transaction is still running");
            let error = error.with_hint("repeat the commit").with_db(db.as_str());
            return Err(ApiError { idempotency_key: Some(id.key().as_str().to_owned()), ..error });
        };
        // After a long wait, the earlier commit's outcome must still be looked up.
        let options = with_time_left(options);
        let (commit, transaction) = match self.act(&db, id, TransactionAction::Finish { after }, options.deadline).await
        {
            Ok(TransactionReply::Finished(Finished::Reads(slot))) => return Ok(slot),
            Ok(TransactionReply::Finished(Finished::Writes(commit, transaction))) => (commit, transaction),
            Ok(other) => return Err(unexpected(&other)),
            Err(rejection) => Commit::without_statements(rejection).map_err(|error| error.with_db(db.as_str()))?,
        };
        self.propose(db, id, commit, transaction, options).await
    }

    /// Proposes a transaction under its idempotency key, and reports the outcome to its host.
    async fn propose(
        &self,
        db: DatabaseName,
        id: &TransactionId,
        commit: Commit,
        transaction: Transaction,
        options: WriteOptions,
    ) -> Result<Slot, ApiError> {
        let request = Digest::of(id.to_string().as_bytes());
        // An unreachable host has used up the time.
        let options =
            WriteOptions { key: Some(id.key()), request, counters: Counters::default(), ..with_time_left(options) };
        let operation = DatabaseOperation::Transaction(transaction).on(db.clone());
        let committed = match commit {
            Commit::First => self.writes.propose(operation, options).await,
            // This client cannot propose anything. If it has lost that right, the log rejects its earlier requests from now on.
            Commit::Abort if options.author.is_err() => {
                let stored = Box::pin(self.writes.stored(db.clone(), db.clone(), &options, options.deadline)).await;
                stored.and_then(|stored| stored.unwrap_or(Err(ApiError { settled: true, ..about(&db, not_found()) })))
            }
            Commit::Repeat | Commit::Abort => self.writes.write(operation, options).await,
        };
        if let Some(settlement) = commit.settlement(committed.as_ref().err()) {
            if matches!(settlement, Settlement::Conflict(_)) {
                metrics::CONFLICTS.fetch_add(1, Ordering::Relaxed);
            }
            self.notify(&db, id, TransactionAction::Settle(settlement)).await;
        }
        committed.map(|response| response.slot).map_err(|error| commit.error(error))
    }

    /// Ensures that a transaction has not taken effect and never will. Unless its host confirms that, the log decides. Returns
    /// false if the host no longer had it.
    ///
    /// # Errors
    ///
    /// Returns `precondition` with [`Effect::Kept`] if the transaction was committed. After any other error its outcome is
    /// unknown.
    pub async fn roll_back(
        &self,
        db: DatabaseName,
        id: &TransactionId,
        options: WriteOptions,
    ) -> Result<bool, ApiError> {
        let was_open = match self.act(&db, id, TransactionAction::RollBack, options.deadline).await {
            Ok(TransactionReply::RolledBack { may_commit: false }) => return Ok(true),
            reply => !reply.is_err_and(|rejection| rejection.code == Code::TransactionNotFound),
        };
        let (abort, empty) = Commit::abort();
        match Box::pin(self.propose(db, id, abort, empty, options)).await {
            Ok(_) => {
                let error = ApiError::new(Code::Precondition, "cannot roll back: the transaction was committed");
                Err(ApiError { effect: Effect::Kept, settled: true, ..error })
            }
            Err(error) if error.effect == Effect::Unknown => Err(error),
            Err(_) => Ok(was_open),
        }
    }

    /// Frees a transaction whose client does not ask for its outcome. If the host is unreachable, it times out there.
    pub async fn discard(&self, db: &DatabaseName, id: &TransactionId, deadline: Instant) {
        let _ = self.act(db, id, TransactionAction::RollBack, deadline).await;
    }

    /// Restarts a transaction's idle timeouts. See [`StatementRequest::may_write`].
    ///
    /// # Errors
    ///
    /// Fails if the transaction has ended or failed, or if its host is unreachable.
    pub async fn heartbeat(
        &self,
        db: &DatabaseName,
        id: &TransactionId,
        may_write: bool,
        deadline: Instant,
    ) -> Result<(), ApiError> {
        let reply = self.act(db, id, TransactionAction::Heartbeat { may_write }, deadline).await;
        reply.map(drop).map_err(|rejection| about(db, rejection))
    }

    /// How often a client must send a [heartbeat](Transactions::heartbeat). Losing one does no harm.
    #[must_use]
    pub fn heartbeat_interval(&self) -> Duration {
        HEARTBEAT_INTERVAL_MAX.min(self.executor.lock_idle_timeout / 4)
    }

    /// Waits while clients finish the transactions of this stopping replica through its peers. Returns false at the deadline.
    pub async fn drain(&self, deadline: Instant) -> bool {
        let has_peers = || self.driver.status().members.iter().any(|it| it.id != self.driver.replica && it.reachable);
        while self.executor.is_in_use() && has_peers() {
            if Instant::now() >= deadline {
                return false;
            }
            tokio::time::sleep(DRAIN_POLL_INTERVAL).await;
        }
        true
    }

    /// Sends an action whose failure only delays cleanup. Waits for it only if the client's next request depends on it.
    async fn notify(&self, db: &DatabaseName, id: &TransactionId, action: TransactionAction) {
        let deadline = Instant::now() + NOTIFY_TIMEOUT;
        if id.replica() == self.driver.replica
            || matches!(action, TransactionAction::Settle(Settlement::NotProposed | Settlement::Conflict(_)))
        {
            let _ = Box::pin(self.act(db, id, action, deadline)).await;
            return;
        }
        let transactions = self.clone();
        let db = db.clone();
        let id = *id;
        tokio::spawn(async move { transactions.act(&db, &id, action, deadline).await });
    }

    async fn act(
        &self,
        db: &DatabaseName,
        id: &TransactionId,
        action: TransactionAction,
        deadline: Instant,
    ) -> Result<TransactionReply, Rejection> {
        let time_max = deadline.saturating_duration_since(Instant::now());
        // Only statements can be cancelled. The other actions finish quickly.
        let request = client::current().filter(|_| matches!(action, TransactionAction::Run(_)));
        if id.replica() == self.driver.replica {
            let cancelled = client::cancelled(request.as_deref());
            return self.executor.act(*id, db, time_max, cancelled, Thread::Client, action).await;
        }
        let _permit = acquire_permit(&self.remote, None).await.map_err(Rejection::from)?;
        tokio::select! {
            reply = remote::act(&self.peers, id, db, time_max, action) => reply,
            // Closing the connection ends any wait on the host. A running statement finishes, so that a retry can get its
            // reply, unless the rollback after a cancellation interrupts it.
            () = client::gone(request.as_deref()) => Err(Rejection { effect: Effect::Unknown, ..client::stopped_waiting() }),
            () = self.lose(id.replica(), deadline) => Err(unreachable_host(id, &"it has stopped responding")),
        }
    }

    /// Completes when `deadline` has passed and `replica` is unreachable. A statement may outlast its deadline.
    async fn lose(&self, replica: ReplicaId, deadline: Instant) {
        tokio::time::sleep_until(deadline.into()).await;
        self.driver.unreachable(replica).await;
    }
}

/// Gives a request whose deadline has passed a little time to ask the log.
fn with_time_left(options: WriteOptions) -> WriteOptions {
    let now = Instant::now();
    if now < options.deadline { options } else { WriteOptions { deadline: now + NOTIFY_TIMEOUT, ..options } }
}

/// Encodes `value`, or returns `None` without allocating if it exceeds `bytes_max`.
fn encode_within(value: &impl Serialize, bytes_max: usize) -> Option<Vec<u8>> {
    let size = postcard::serialized_size(value).ok().filter(|size| *size <= bytes_max)?;
    postcard::serialize_with_flavor(value, Vec::with_capacity(size)).ok()
}

fn unexpected(reply: &TransactionReply) -> ApiError {
    ApiError::new(Code::Internal, format!("unexpected response from another replica: {reply:?}"))
}
