//! Interactive transactions. A transaction is hosted by the replica that started it and can be used through any
//! replica. [`d3b_driver::transactions`] makes the decisions.

mod executor;
pub(crate) mod remote;
mod sequences;

use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use d3b::api::TransactionMode;
use d3b::functions::{MissingResults, Round, StepFunctions};
use d3b::sql::Sql;
use d3b::{
    ApiError, Author, Client, Code, Counters, DatabaseName, DatabaseOperation, Digest, OperationResult, Rejection,
    ReplicaId, ResultParts, Slot, Statement, StatementResult, Value,
};
use d3b_driver::transactions::{Commit, Finished, Settlement, TransactionId};
use d3b_driver::{Event, LockFailure, LockGrant, LockOwner, LockRequest};
use d3b_engine::overlay::StepResult;
use d3b_engine::reader::{Demand, Inspection, timed_out};
use d3b_paxos::types::Ticks;
use serde::{Deserialize, Serialize};

use super::{
    Handle, Level, ReadOptions, StatementKind, WriteOptions, about, acquire_permit, busy, client, stopping, unavailable,
};
use crate::metrics;
use crate::tasks::blocking::blocking;
pub(crate) use executor::Transactions;
use remote::unreachable_host;

/// A transaction that is idle for this long is rolled back.
pub const IDLE_MAX: Duration = Duration::from_millis(d3b_driver::transactions::IDLE_MAX.0);
/// How long the hosting replica may take to record the outcome of a commit.
const NOTIFY_TIMEOUT: Duration = Duration::from_secs(1);
/// How long a rowid reservation waits for the write lock. It then goes ahead, and leaves [`LOCK_HOLDER_ROWIDS`].
const RESERVE_BUSY_TIMEOUT: Duration = Duration::from_millis(100);
/// How many rowids such a reservation skips, because the lock holder may have used them.
const LOCK_HOLDER_ROWIDS: u32 = 10_000;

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

/// An operation on an open transaction.
#[derive(Debug, Serialize, Deserialize)]
enum TransactionAction {
    Run(StatementRequest),
    Inspect { sql: Sql },
    Finish,
    Settle(Settlement),
    RollBack,
}

/// The response to a [`TransactionAction`].
#[derive(Debug, Serialize, Deserialize)]
enum TransactionReply {
    Ran { result: Result<StatementResult, Rejection>, open: bool },
    Incomplete(MissingResults),
    Inspected(Option<Inspection>),
    Finished(Finished),
    RolledBack { may_commit: bool },
    Done,
}

/// Runs interactive transactions.
#[derive(Clone, Copy)]
pub struct TransactionApi<'h> {
    pub(super) handle: &'h Handle,
}

impl TransactionApi<'_> {
    /// Starts a transaction on this replica. Its first statement sees every previously acknowledged write.
    ///
    /// # Errors
    ///
    /// Returns `overloaded` or `db-not-found`, or fails if the cluster is unavailable.
    pub async fn begin(self, db: DatabaseName, options: BeginOptions) -> Result<TransactionId, ApiError> {
        self.handle.check_quarantine()?;
        self.check_transactions_supported(&db, options.deadline).await?;
        let begun = self.handle.parts().transactions.begin(self.handle, db.clone(), options).await;
        begun.map_err(|rejection| about(&db, rejection))
    }

    /// Checks that a database supports transactions. If it is not found, catches up and checks again.
    async fn check_transactions_supported(self, db: &DatabaseName, deadline: Instant) -> Result<(), ApiError> {
        let readers = &self.handle.parts().readers;
        if readers.known_id(db).is_some() {
            return readers.check_transactions_supported(db).map(drop).map_err(|rejection| about(db, rejection));
        }
        let check = || {
            let readers = readers.clone();
            let db = db.clone();
            blocking(move || readers.check_transactions_supported(&db))
        };
        let checked = match check().await? {
            Err(rejection) if rejection.code == Code::DatabaseNotFound => {
                let options = ReadOptions { level: Level::Linearizable, deadline, result_bytes_max: None };
                self.handle.wait_until_fresh(options, Some(db)).await?;
                check().await?
            }
            checked => checked,
        };
        checked.map(|_| ()).map_err(|rejection| about(db, rejection))
    }

    /// Waits until the replica has applied every previously acknowledged write to `db`.
    async fn catch_up(self, db: &DatabaseName, deadline: Instant, extension: Duration) -> Result<(), ApiError> {
        self.handle.check_quarantine()?;
        let slot = self.handle.read_index(deadline).await?;
        self.wait_for_slot(db, slot, deadline, extension).await
    }

    /// Waits until `db` has applied `slot`. The slot must be chosen by the deadline, but long writes get `extension` to finish.
    async fn wait_for_slot(
        self,
        db: &DatabaseName,
        slot: Slot,
        deadline: Instant,
        extension: Duration,
    ) -> Result<(), ApiError> {
        self.handle.check_served(db, deadline).await?;
        if !self.handle.parts().readers.progress().ask(Demand::All(Some(db)), slot) {
            self.handle.wait(Demand::Accounts, slot, deadline).await?;
            let deadline = if self.handle.has_full_disk() { deadline } else { deadline + extension };
            self.handle.wait(Demand::All(Some(db)), slot, deadline).await?;
        }
        self.handle.databases().recheck_tenant().await
    }

    /// Estimates the current log time, in milliseconds since the Unix epoch, from the leader's last timestamp and the
    /// time elapsed since.
    ///
    /// # Errors
    ///
    /// Returns `not-ready` if this replica has not heard from a leader yet.
    pub(crate) fn log_time_ms(self) -> Result<u64, Rejection> {
        // The published status will do. A fresh one has to wait for the driver.
        let published = self.handle.parts().status.borrow().log_time;
        let Some((time, at)) = published.or_else(|| self.handle.status().log_time) else {
            return Err(Rejection::new(Code::NotReady, "this replica has not heard from a leader yet"));
        };
        // Both instants are rounded, and the estimate must not be ahead of the leader.
        let elapsed = self.handle.parts().ticks(Instant::now()).0.saturating_sub(at.0).saturating_sub(1);
        Ok(time.after(Ticks(elapsed)))
    }

    async fn acquire_lock(self, owner: LockOwner, busy_until: Ticks, deadline: Ticks) -> Result<LockGrant, ApiError> {
        let ticket = self.handle.ticket();
        let parts = self.handle.parts();
        let reply = parts.replies.locks.expect(ticket);
        parts.send(Event::Lock(LockRequest { ticket, owner, busy_until, deadline }))?;
        match reply.await.ok_or_else(stopping)? {
            Ok(grant) => Ok(grant),
            Err(LockFailure::Busy) => Err(busy()),
            Err(LockFailure::Unavailable(reason)) => Err(unavailable(reason)),
        }
    }

    /// Waits until the replica has applied `slot`, which a lock grant has named, or until the leader changes.
    async fn wait_for_granted(
        self,
        db: &DatabaseName,
        slot: Slot,
        deadline: Instant,
        extension: Duration,
    ) -> Result<(), ApiError> {
        self.handle.check_quarantine()?;
        self.handle.note_local_read();
        let mut status = self.handle.parts().status.clone();
        let ballot = status.borrow().ballot;
        tokio::select! {
            biased;
            applied = self.wait_for_slot(db, slot, deadline, extension) => applied,
            _ = status.wait_for(|status| status.ballot != ballot) => Ok(()),
        }
    }

    /// Reserves `count` rowids, and returns the first.
    async fn reserve_rowids(
        self,
        db: DatabaseName,
        table: String,
        count: u32,
        author: Author,
        deadline: Instant,
    ) -> Result<i64, ApiError> {
        let options = WriteOptions {
            key: None,
            request: Digest([0; 32]),
            author: Ok(author),
            busy_timeout: Some(RESERVE_BUSY_TIMEOUT),
            deadline,
            extension: Duration::ZERO,
            counters: Counters::default(),
        };
        let reserve = |gap| {
            self.handle.write(
                DatabaseOperation::ReserveRowids { table: table.clone(), count, gap }.on(db.clone()),
                options.clone(),
            )
        };
        let response = match reserve(0).await {
            Err(error) if error.code == Code::Busy => reserve(LOCK_HOLDER_ROWIDS).await,
            response => response,
        };
        if let OperationResult::Results(results) = response?.result
            && let Some(Value::Integer(first)) = results.iter().flat_map(|result| &result.rows).flatten().next()
        {
            return Ok(*first);
        }
        Err(ApiError::new(Code::Internal, "a rowid reservation returned no rowid"))
    }

    /// Runs a statement in a transaction, on the replica that hosts it.
    ///
    /// # Errors
    ///
    /// Fails if the statement did not run: with `busy`, `transaction-not-found`, or because the hosting replica is
    /// unreachable. After `conflict`, the transaction can only be rolled back.
    pub async fn run(
        self,
        db: DatabaseName,
        id: &TransactionId,
        request: StatementRequest,
        deadline: Instant,
    ) -> Result<Round<StepResult>, ApiError> {
        let running = self.handle.inner.running.begin(&db, StatementKind::read(&request.statement.sql));
        let reply = self.act(&db, id, TransactionAction::Run(request), deadline).await;
        if let Err(cancelled) = client::check(client::current().as_deref()) {
            self.notify(&db, id, TransactionAction::RollBack).await;
            return Err(about(&db, cancelled));
        }
        match reply {
            Ok(TransactionReply::Ran { result, open }) => {
                if let Ok(result) = &result {
                    running.statement.set_rows(result.rows_affected.max(result.rows.len() as u64));
                }
                Ok(Round::Complete(StepResult { result, open }))
            }
            Ok(TransactionReply::Incomplete(missing)) => Ok(Round::Incomplete(missing)),
            Ok(other) => Err(unexpected(&other)),
            Err(rejection) => Err(about(&db, rejection)),
        }
    }

    /// Like [`Handle::inspect`], but sees the transaction's uncommitted schema changes.
    ///
    /// # Errors
    ///
    /// Fails if the statement is invalid or not allowed, or if the transaction is lost.
    pub async fn inspect(
        self,
        db: DatabaseName,
        id: &TransactionId,
        sql: Sql,
        options: ReadOptions,
    ) -> Result<Inspection, ApiError> {
        if !sql.info().involves_pragma() {
            let reply = self.act(&db, id, TransactionAction::Inspect { sql: sql.clone() }, options.deadline).await;
            if let TransactionReply::Inspected(Some(found)) = reply.map_err(|rejection| about(&db, rejection))? {
                return Ok(found);
            }
        }
        self.handle.inspect(db, sql, options).await
    }

    /// Commits a transaction and returns the slot at which it took effect. Safe to retry on any replica.
    ///
    /// # Errors
    ///
    /// * `constraint` for a violated deferred foreign key, `busy`, `overloaded` and `no-quorum`: the transaction stays open.
    /// * `conflict` and other rejections: the transaction can only be rolled back.
    /// * `transaction-not-found`: the transaction did not take effect and never will.
    pub async fn commit(
        self,
        db: DatabaseName,
        id: &TransactionId,
        author: Result<Author, Box<ApiError>>,
        busy_timeout: Option<Duration>,
        deadline: Instant,
        extension: Duration,
    ) -> Result<Slot, ApiError> {
        let statements = match self.act(&db, id, TransactionAction::Finish, deadline).await {
            Ok(TransactionReply::Finished(Finished::Reads(slot))) => return Ok(slot),
            Ok(TransactionReply::Finished(Finished::Writes(transaction))) => Ok(transaction),
            Ok(other) => return Err(unexpected(&other)),
            Err(rejection) => Err(rejection),
        };
        let (commit, transaction) = Commit::new(statements).map_err(|rejection| about(&db, rejection))?;
        let request = Digest::of(id.to_string().as_bytes());
        let key = Some(id.key());
        let options =
            WriteOptions { key, request, author, busy_timeout, deadline, extension, counters: Counters::default() };
        let committed = self.handle.write(DatabaseOperation::Transaction(transaction).on(db.clone()), options).await;
        if let Some(settlement) = commit.settlement(committed.as_ref().err().cloned().map(Rejection::from)) {
            if matches!(settlement, Settlement::Conflict(_)) {
                metrics::CONFLICTS.fetch_add(1, Ordering::Relaxed);
            }
            self.notify(&db, id, TransactionAction::Settle(settlement)).await;
        }
        committed.map(|response| response.slot)
    }

    /// Rolls back a transaction. Returns true if an earlier commit request may still take effect. Repeating the commit then
    /// either prevents that, or shows that it has.
    ///
    /// # Errors
    ///
    /// Fails if the hosting replica is unreachable. That replica rolls the transaction back when it times out.
    pub async fn roll_back(self, db: DatabaseName, id: &TransactionId, deadline: Instant) -> Result<bool, ApiError> {
        let reply = self.act(&db, id, TransactionAction::RollBack, deadline).await;
        Ok(matches!(
            reply.map_err(|rejection| about(&db, rejection))?,
            TransactionReply::RolledBack { may_commit: true }
        ))
    }

    /// Sends an action whose failure only delays cleanup. Waits for it only if the client's next request depends on it.
    async fn notify(self, db: &DatabaseName, id: &TransactionId, action: TransactionAction) {
        let deadline = Instant::now() + NOTIFY_TIMEOUT;
        if id.replica() == self.handle.replica()
            || matches!(action, TransactionAction::Settle(Settlement::NotProposed | Settlement::Conflict(_)))
        {
            let _ = Box::pin(self.act(db, id, action, deadline)).await;
            return;
        }
        let handle = self.handle.clone();
        let db = db.clone();
        let id = *id;
        tokio::spawn(async move { handle.transactions().act(&db, &id, action, deadline).await });
    }

    async fn act(
        self,
        db: &DatabaseName,
        id: &TransactionId,
        action: TransactionAction,
        deadline: Instant,
    ) -> Result<TransactionReply, Rejection> {
        let time_max = deadline.saturating_duration_since(Instant::now());
        let parts = self.handle.parts();
        // Only statements can be cancelled. The other actions finish quickly.
        let request = client::current().filter(|_| matches!(action, TransactionAction::Run(_)));
        let cancelled = client::cancelled(request.as_deref());
        if id.replica() == parts.replica {
            return parts.transactions.act(self.handle, *id, db, time_max, cancelled, action).await;
        }
        let _permit = acquire_permit(&self.handle.inner.limits.remote, None).await.map_err(Rejection::from)?;
        tokio::select! {
            reply = parts.remote_transactions.act(id, db, time_max, action) => reply,
            // The rollback that follows interrupts the statement on the remote replica.
            () = cancelled => Err(timed_out()),
            () = self.lose(id.replica(), deadline) => Err(unreachable_host(id, &"it has stopped responding")),
        }
    }

    /// Completes when `deadline` has passed and `replica` is unreachable. A statement may outlast its deadline.
    async fn lose(self, replica: ReplicaId, deadline: Instant) {
        tokio::time::sleep_until(deadline.into()).await;
        let mut status = self.handle.parts().status.clone();
        let _ = status.wait_for(|status| !status.members.iter().any(|it| it.id == replica && it.reachable)).await;
    }
}

fn unexpected(reply: &TransactionReply) -> ApiError {
    ApiError::new(Code::Internal, format!("unexpected response from another replica: {reply:?}"))
}
